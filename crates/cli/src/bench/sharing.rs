//! `coffer bench sharing`: times sharing a large directory with several users and revoking one of them. Neither
//! rewrites file content.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coffer_client::{AccessChange, AccountOptions, PutOptions};
use coffer_model::name::UserName;
use coffer_model::object::Role;
use serde_json::{Value, json};

use crate::bench::history::fill;
use crate::bench::{User, path};
use crate::server::dev::TempCluster;
use crate::ui::output;

/// `coffer bench sharing`
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct SharingArgs {
    /// The number of files in the directory
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(64..=10_000_000))]
    files: u64,
    /// The number of users to share it with
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    people: u32,
}

pub(super) struct Measured {
    args: SharingArgs,
    /// Time to grant access to all users, sequentially.
    shared: Duration,
    /// Time to revoke one user.
    revoked: Duration,
    /// Time of the first write after the revocation, which rotates keys.
    next_write: Duration,
}

pub(super) async fn measure(
    args: SharingArgs,
    folder: &Path,
    cluster: &TempCluster,
) -> Result<Measured> {
    let user = User::register(folder, cluster).await?;
    let session = user.log_in("owner").await?;
    let engine = user.engine("people").await?;
    let mut people: Vec<UserName> = Vec::new();
    for number in 0..args.people {
        let name: UserName = format!("person-{number}").parse()?;
        engine.register(&name, &user.password, &AccountOptions::standard()).await?;
        people.push(name);
    }
    output::remark(&format!("creating {} files", args.files));
    let directory = path("/bench/team")?;
    session.mkdir(&directory, false).await?;
    fill(&session, args.files, |number| format!("/bench/team/{number}")).await?;

    output::remark(&format!("sharing them with {} users", args.people));
    let started = Instant::now();
    for user in &people {
        let (user, role, until) = (user.clone(), Role::Writer, None);
        session.change_access(&directory, &AccessChange::Grant { user, role, until }).await?;
    }
    let shared = started.elapsed();
    let target = people[0].clone();
    let target_session = engine.session(engine.login(&target, &user.password).await?)?;
    let file = path("/bench/team/1")?;
    target_session.put_bytes(b"by somebody else", &file, &PutOptions::standard()).await?;
    let started = Instant::now();
    session.change_access(&directory, &AccessChange::Revoke { user: target }).await?;
    let revoked = started.elapsed();
    ensure!(target_session.stat(&file).await.is_err(), "the revoked user still has access");
    let started = Instant::now();
    session.put_bytes(b"afterwards", &file, &PutOptions::standard()).await?;
    Ok(Measured { args, shared, revoked, next_write: started.elapsed() })
}

impl Measured {
    pub(super) fn json(&self) -> Value {
        json!({
            "files": self.args.files,
            "people": self.args.people,
            "share_s": self.shared.as_secs_f64(),
            "unshare_s": self.revoked.as_secs_f64(),
            "next_write_s": self.next_write.as_secs_f64(),
        })
    }

    pub(super) fn text(&self) -> String {
        format!(
            "shared a directory of {} files with {} users in {:.2} s\n\
             revoked one user in {:.2} s\n\
             the next write took {:.0} ms, including key rotation",
            self.args.files,
            self.args.people,
            self.shared.as_secs_f64(),
            self.revoked.as_secs_f64(),
            self.next_write.as_secs_f64() * 1000.0
        )
    }
}
