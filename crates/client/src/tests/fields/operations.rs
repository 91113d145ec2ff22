//! The catalogue of session operations under test. Each returns its output as rows, without values that differ between
//! honest runs.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coffer_model::name::RemotePath;
use coffer_model::object::Role;
use coffer_model::time::LogTime;
use futures_util::future::LocalBoxFuture;

use super::fixture::{Actor, EARLIER_MS, GUEST, MEMBER, OWNER, give, name, named_put, take};
use super::gateway::{Gateway, Server};
use crate::history::past::Moment;
use crate::history::retention::Retention;
use crate::history::versions::VersionSelector;
use crate::namespace::acl::groups::GroupChange;
use crate::namespace::acl::sharing::AccessChange;
use crate::namespace::find::FindLimits;
use crate::peer::messages::{MessageFilter, Outgoing};
use crate::peer::published::PublishOptions;
use crate::session::Session;
use crate::tests::{noise, path};
use crate::tree::restore::RollbackMode;
use crate::types::error::ClientError;
use crate::types::options::{GetOptions, PutOptions, PutTreeOptions, SyncOptions, WriteOptions};
use crate::types::progress::NoProgress;

pub(super) type Output = Result<Vec<String>, ClientError>;

/// The operations of one test.
pub(super) struct Family {
    pub(super) operations: &'static [Operation],
    /// The entries of [`super::LOOKUPS`] that this family alters.
    pub(super) lookups: &'static [&'static str],
}

pub(super) struct Operation {
    pub(super) name: &'static str,
    pub(super) actors: &'static [Actor],
    /// Files, relative to the actor's folder, whose content the operation builds from server responses.
    pub(super) result: &'static [&'static str],
    pub(super) run: for<'a> fn(&'a Session, &'a Context<'a>) -> LocalBoxFuture<'a, Output>,
}

pub(super) struct Context<'a> {
    pub(super) actor: Actor,
    pub(super) gateway: &'a Gateway,
    /// A local tree to upload, and an unused local path to download to.
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
}

impl Context<'_> {
    fn root(&self) -> RemotePath {
        path(self.actor.root)
    }

    pub(super) fn at(&self, below: &str) -> RemotePath {
        path(&format!("{}/{below}", self.actor.root))
    }
}

const ALL: &[Actor] = &[OWNER, GUEST, MEMBER];
pub(super) const NEW_OWNER: Actor = Actor { remembers: false, ..OWNER };
/// A plain member of the group, and a guest of a nested share, on a new machine.
pub(super) const FAY: Actor = Actor { user: "fay", remembers: false, ..OWNER };
const EARLIER: Moment = Moment::Time(LogTime::from_unix_ms(EARLIER_MS));
pub(super) const PUBLISH: PublishOptions =
    PublishOptions { about: None, moves: false, replace: false };

macro_rules! operations {
    ($session:ident, $context:ident; $($family:ident with $lookups:tt { $($name:literal by $actors:expr $(, into $result:literal)? => $body:expr;)* })*) => {
        $(pub(super) const $family: Family = Family { lookups: &$lookups, operations: &[$(Operation {
            name: $name,
            actors: $actors,
            result: &[$($result)?],
            run: |$session, #[allow(unused_variables)] $context| Box::pin(async move { $body }),
        }),*] };)*
        pub(super) const FAMILIES: &[Family] = &[$($family),*];
    };
}

operations! { s, c;
    READS with ["walk", "record", "object"] {
        "stat" by ALL => rows([s.stat(&c.at("file")).await?]);
        "stat shared file" by &[GUEST] => rows([s.stat(&path("/ada/note")).await?]);
        "stat home" by &[MEMBER] => rows([s.stat(&path("/team")).await?]);
        "list" by ALL => rows(s.list(&c.root(), true).await?);
        "list again" by ALL => {
            s.list(&c.root(), false).await?;
            rows(s.list(&c.root(), false).await?)
        };
        "list homes" by ALL => rows(s.list(&path("/"), false).await?);
        "find" by ALL => {
            let limits = FindLimits { found: 10, looked_at: 100 };
            rows(s.find_page(&c.root(), &|name| name == "inner", limits, None).await?.items)
        };
        "read" by ALL => content(s, &c.at("file"), None).await;
        "read nested" by &[NEW_OWNER, FAY] => content(s, &c.at("sub/inner"), None).await;
        "read shared file" by &[GUEST] => content(s, &path("/ada/note"), None).await;
        "read through group" by &[MEMBER] => content(s, &path("/ada/club/file"), None).await;
        "read with paged keys" by &[OWNER] => {
            *c.gateway.server.lock() = Server::PagesKeys;
            content(s, &c.at("dir/inner"), None).await
        };
    }
    WRITES with ["walk", "shared"] {
        "create" by ALL => done(s.put_bytes(&noise(5000, 3), &c.at("new"), &PutOptions::standard()).await);
        "overwrite" by ALL => done(s.put_bytes(b"new", &c.at("dir/inner"), &PutOptions::standard()).await);
        "repeat put" by &[GUEST] => rows([s.put_bytes(b"named", &c.at("file"), &named_put()).await?]);
        "write shared file" by &[GUEST] => done(s.truncate(&path("/ada/note"), 1, &WriteOptions::standard()).await);
        "write through group" by &[OWNER, MEMBER] => done(s.mkdir(&path("/ada/club/new"), false).await);
        "append" by ALL, into "file" => done(s.append(&c.at("file"), b"more", &WriteOptions::standard()).await);
        "copy" by ALL, into "new" => done(s.copy(&c.at("file"), &c.at("new"), false, &NoProgress).await);
        "mkdir" by ALL => done(s.mkdir(&c.at("sub/new"), false).await);
        "symlink" by ALL => done(s.symlink(&c.at("new"), b"file").await);
        "set mode" by ALL => done(s.set_mode(&c.at("file"), 0o600).await);
        "move" by ALL => done(s.rename(&c.at("file"), &c.at("sub/new")).await);
        "remove" by ALL => done(s.remove(&c.at("dir"), true).await);
    }
    TREES with [] {
        "check" by ALL => complete(s.check(&c.at("sub"), Arc::new(NoProgress)).await?.failures);
        "get tree" by ALL => {
            complete(s.get_tree(&c.root(), &c.target, &GetOptions::standard(), Arc::new(NoProgress)).await?.failures)?;
            Ok(files(&c.target))
        };
        "put tree" by ALL => {
            complete(s.put_tree(&c.source, &c.at("sub"), &PutTreeOptions::standard(), Arc::new(NoProgress)).await?.failures)
        };
        "sync to local" by ALL => {
            complete(s.sync_to_local(&c.at("sub"), &c.target, &mirror(), Arc::new(NoProgress)).await?.failures)?;
            Ok(files(&c.target))
        };
        "sync to remote" by ALL => {
            complete(s.sync_to_remote(&c.source, &c.at("sub"), &mirror(), Arc::new(NoProgress)).await?.failures)
        };
    }
    HISTORY with ["path"] {
        "versions" by ALL => rows(s.versions(&c.at("file")).await?);
        "versions of removed" by ALL => rows(s.versions(&c.at("old")).await?);
        "read version" by ALL => content(s, &c.at("file"), Some(2)).await;
        "list past" by ALL => rows(s.as_of(EARLIER).await?.list(&c.root(), false).await?);
        "retention" by &[OWNER, MEMBER] => {
            let Retention { rules, purges } = s.retention(c.root().home().unwrap()).await?;
            Ok([rows(rules)?, rows(purges)?].concat())
        };
        "history size" by &[OWNER, MEMBER] => rows([s.history_size(&c.root(), Duration::MAX).await?.total]);
        "endings" by &[OWNER] => endings(s, c).await;
        "trash" by ALL => rows(s.trash(&c.root(), true).await?);
        "undelete" by ALL => done(s.undelete(&c.at("dir/gone")).await);
        "restore version" by ALL, into "file" => done(s.restore_version(&c.at("file"), 2).await);
        "restore on older server" by &[OWNER] => {
            *c.gateway.server.lock() = Server::LacksPaths;
            done(s.restore(&c.at("old"), VersionSelector::Version(1), &c.at("new")).await)
        };
        "restore tree" by ALL => {
            complete(s.restore_tree(&c.at("dir"), EARLIER, RollbackMode::Apply, Arc::new(NoProgress)).await?.failures)
        };
    }
    SHARING with ["walk", "vaults", "user"] {
        "first share" by ALL => done(s.change_access(&c.at("file"), &give("fay", Role::Reader)).await);
        "share with group" by ALL => done(s.change_access(&path("/eve/work"), &give("team", Role::Reader)).await);
        "share nested" by &[OWNER, FAY] => done(s.change_access(&c.at("sub"), &give("dan", Role::Reader)).await);
        "unshare" by ALL => done(s.change_access(&c.root(), &take("dan")).await);
        "restrict" by ALL => done(s.change_access(&c.at("sub"), &AccessChange::Restrict(true)).await);
        "rotate keys" by ALL => done(s.rotate_keys(&c.root()).await);
    }
    REPORTS with ["shared"] {
        "access" by ALL => single_row(s.access(&c.at("sub")).await?);
        "shared" by ALL => rows(s.shared().await?);
        "shared by me" by ALL => rows(s.shared_by_me().await?);
        "shared with" by ALL => rows(s.shared_with(&name("dan")).await?);
        "fingerprint" by ALL => rows([s.fingerprint(&name("dan")).await?]);
        "names" by ALL => rows(s.names_of(&BTreeSet::from([s.principal()])).await?);
        "paths" by ALL => rows(s.paths_of(&s.stat(&c.at("dir/inner")).await?.inode.into_iter().collect()).await?);
    }
    GROUPS with [] {
        "groups" by &[MEMBER] => rows(s.groups().await?);
        "members" by &[OWNER, MEMBER, FAY] => single_row(s.group_members(&name("team")).await?);
        "create group" by &[GUEST] => done(s.create_group(&name("crew"), None).await);
        "add member" by &[OWNER, MEMBER] => {
            done(s.change_group(&name("team"), &GroupChange::Add { user: name("dan"), is_admin: false }).await)
        };
        "remove member" by &[MEMBER, FAY] => {
            done(s.change_group(&name("team"), &GroupChange::Remove { user: name("fay") }).await)
        };
        "log out" by &[OWNER] => done(s.close().await);
    }
    MESSAGES with [] {
        "send" by ALL => done(s.send(&name("dan"), Outgoing::Text("hello"), &NoProgress).await);
        "inbox" by ALL => rows(s.inbox(&MessageFilter::All).await?.messages);
        "publish" by ALL => rows([s.publish(&c.at("sub/inner"), &PUBLISH, &NoProgress).await?]);
        "unpublish" by &[OWNER] => rows([s.unpublish("note").await?]);
        "search" by ALL => rows(s.search("note").await?);
    }
}

pub(super) fn operation(name: &str) -> &'static Operation {
    FAMILIES
        .iter()
        .flat_map(|family| family.operations)
        .find(|operation| operation.name == name)
        .unwrap()
}

/// Searches the log for the removal of a file, as `verify` does.
async fn endings(session: &Session, context: &Context<'_>) -> Output {
    let directory = session.directory(&context.root()).await?;
    let tag = directory.secret.name_tag(&"old".parse().unwrap());
    let held = session.metadata.name_history(&directory, tag, 0).await?;
    let known = held.iter().map(|it| (it.found.hash, (Arc::clone(&directory), tag)));
    let found = session.metadata.endings(&known.collect(), 0).await?;
    rows(found.replaced.into_values().map(|(_, gone)| gone))
}

fn rows<T: Debug>(items: impl IntoIterator<Item = T>) -> Output {
    Ok(items.into_iter().map(|item| format!("{item:?}")).collect())
}

/// Formats a signed list as one row, because a server cannot hide a part of it.
fn single_row(list: impl Debug) -> Output {
    rows([list])
}

fn done<T>(result: Result<T, ClientError>) -> Output {
    result.map(|_| Vec::new())
}

fn complete(failures: Vec<(String, ClientError)>) -> Output {
    let worst = failures
        .into_iter()
        .map(|(_, error)| error)
        .max_by_key(ClientError::is_verification_failure);
    worst.map_or(Ok(Vec::new()), Err)
}

pub(super) async fn content(session: &Session, file: &RemotePath, version: Option<u64>) -> Output {
    rows([blake3::hash(&session.read_range(file, version, 0, u64::MAX).await?)])
}

fn files(local: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(local) else {
        return vec![blake3::hash(&fs::read(local).unwrap()).to_string()];
    };
    let below = |entry: fs::DirEntry| {
        files(&entry.path()).into_iter().map(move |row| format!("{:?}/{row}", entry.file_name()))
    };
    entries.flatten().flat_map(below).collect()
}

fn mirror() -> SyncOptions {
    SyncOptions { apply: true, delete: true, ..SyncOptions::standard() }
}
