//! `coffer smoke-test`: uploads a file to a running cluster, reads it back and removes it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coffer_client::{
    AccountOptions, Authority, ClientError, Endpoint, Engine, PutOptions, Session, StateDir,
};
use coffer_model::name::{RemotePath, UserName};
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use crate::command::admin::{Operator, invite};
use crate::ui::args::Global;
use crate::ui::output;

/// Size of the test file: several chunks, the last one partial.
const TEST_BYTES: usize = (5 << 20) + 321;

/// How long to retry, since a new cluster may still be starting.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

const INVITE_MS: u64 = 600_000;

/// The smoke test's credentials.
#[derive(Serialize, Deserialize)]
pub(crate) struct Account {
    pub(super) user: String,
    pub(super) password: Zeroizing<String>,
}

/// `coffer try`
#[derive(Debug, clap::Args)]
pub(crate) struct TryArgs {
    /// A JSON file with the test account, {"user": "…", "password": "…"}; the user is registered if necessary
    #[arg(long, value_name = "FILE")]
    account: PathBuf,
    /// The directory that contains an administrator key; needed if registration requires an invite
    #[arg(long = "admin-key", alias = "admin", value_name = "DIR", env = "COFFER_ADMIN")]
    admin: Option<PathBuf>,
}

pub(crate) async fn run_smoke_test(global: Global, args: TryArgs) -> Result<()> {
    let text = Zeroizing::new(
        std::fs::read(&args.account)
            .with_context(|| format!("cannot read {}", args.account.display()))?,
    );
    let account: Account = serde_json::from_slice(&text).with_context(|| {
        format!(
            "{} is not a valid account file; expected JSON with `user` and `password`",
            args.account.display()
        )
    })?;
    let started = Instant::now();
    let session = loop {
        match open(&global, &account, args.admin.as_deref()).await {
            Ok(session) => break session,
            Err(error) if is_not_ready(&error) && started.elapsed() < READY_TIMEOUT => {
                output::remark(&format!("cluster not ready, retrying: {error:#}"));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(error),
        }
    };
    let name: RemotePath =
        format!("/{}/try-{}", account.user, hex::encode(random::<8>()?)).parse()?;
    let content = content()?;
    let put = Instant::now();
    session.put_bytes(&content, &name, &PutOptions::standard()).await?;
    let put = put.elapsed();
    let get = Instant::now();
    let downloaded = session.read_range(&name, None, 0, content.len() as u64 + 1).await?;
    let get = get.elapsed();
    ensure!(downloaded == content, "the downloaded file differs from the uploaded file");
    session.remove(&name, false).await?;
    match session.read_range(&name, None, 0, 1).await {
        Err(ClientError::NotFound { .. }) => {}
        Ok(_) => bail!("the test file is still readable after deletion"),
        Err(error) => return Err(error.into()),
    }
    session.close().await?;
    let result = json!({
        "bytes": content.len(),
        "put_ms": put.as_millis(),
        "get_ms": get.as_millis(),
    });
    if global.json {
        output::json(&result);
    } else {
        output::line(&format!(
            "smoke test passed: {} bytes uploaded in {put:.1?}, downloaded in {get:.1?}, verified and deleted",
            content.len()
        ));
    }
    Ok(())
}

/// Whether the error may mean that the cluster is still starting.
fn is_not_ready(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref::<ClientError>(),
        Some(ClientError::Unavailable { .. } | ClientError::Connect { .. })
    )
}

async fn open(global: &Global, account: &Account, admin: Option<&Path>) -> Result<Session> {
    let Some(server) = global.server.clone() else {
        bail!("no server specified; pass --server HOST:PORT or set COFFER_SERVER");
    };
    let authority = global.ca.clone().map_or(Authority::Pinned, Authority::PemFile);
    let endpoint = Endpoint { server, server_name: global.server_name.clone(), authority };
    // Keep no local state.
    let engine = Engine::connect(&endpoint, StateDir::in_memory()).await?;
    let user: UserName = account.user.parse()?;
    let state = match engine.login(&user, &account.password).await {
        // An unknown user is indistinguishable from a wrong password, so try to register.
        Err(ClientError::WrongPassword) => {
            let invite = match admin {
                Some(admin) => {
                    let mut operator =
                        Operator::with_admin(global, admin.to_owned(), StateDir::in_memory())
                            .await?;
                    let (invite, submitted) = invite(&mut operator, INVITE_MS).await?;
                    submitted?;
                    Some(hex::decode(invite)?)
                }
                None => None,
            };
            let options = AccountOptions { invite, ..AccountOptions::standard() };
            engine.register(&user, &account.password, &options).await?;
            engine.login(&user, &account.password).await?
        }
        other => other?,
    };
    Ok(engine.session(state)?)
}

pub(crate) fn random<const COUNT: usize>() -> Result<[u8; COUNT]> {
    let mut bytes = [0; COUNT];
    getrandom::fill(&mut bytes).context("cannot get random bytes from the operating system")?;
    Ok(bytes)
}

fn content() -> Result<Vec<u8>> {
    let mut content = vec![0; TEST_BYTES];
    getrandom::fill(&mut content).context("cannot get random bytes from the operating system")?;
    Ok(content)
}
