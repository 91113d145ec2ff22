//! Download links and their progress. A link names a session and a revision, and holds no keys. The cluster checks the
//! session and its access each time the link is used.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coffer_client::{RouteStats, Stat};
use coffer_model::hash::Hash;
use coffer_model::id::PrincipalId;
use coffer_model::name::RemotePath;
use coffer_model::session::CertificateHash;
use coffer_proto::v1 as pb;
use coffer_proto::v1::transfer::State;
use coffer_service::grpc::status::reason_of;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::random::random_bytes;
use crate::semaphore::overloaded;
use crate::uploads::Owner;

const IDLE_MAX: Duration = Duration::from_secs(10 * 60);
/// Beyond either limit, the user's least recently used link is evicted.
const LINKS_PER_USER: usize = 256;
const PATH_BYTES_PER_USER: usize = 4 << 20;
/// Limits for all users together. Beyond them, new links are rejected.
const LINKS_MAX: usize = 16 * 1024;
const PATH_BYTES_MAX: usize = 32 << 20;

/// What a link downloads.
pub(crate) enum Target {
    File(RemotePath, Stat),
    Archive(Vec<RemotePath>),
}

pub(crate) struct Link {
    pub(crate) owner: Owner,
    /// The revision to read; `None` for published items, which have no history.
    pub(crate) revision: Option<u64>,
    pub(crate) target: Target,
    pub(crate) is_inline: bool,
    pub(crate) cancel: CancellationToken,
    path_bytes: usize,
    /// The transfer, and when the link was last used.
    progress: Mutex<(pb::Transfer, Instant)>,
}

impl Link {
    pub(crate) fn new(
        owner: Owner,
        revision: Option<u64>,
        target: Target,
        name: String,
        is_inline: bool,
    ) -> Result<Self, Status> {
        let (length, path_bytes) = match &target {
            Target::File(path, stat) => (Some(stat.length), path.exact().len()),
            Target::Archive(paths) => (None, paths.iter().map(|path| path.exact().len()).sum()),
        };
        let (id, state) = (hex::encode(random_bytes::<16>()?), State::Waiting.into());
        let transfer = pb::Transfer { id, name, length, state, ..Default::default() };
        let (cancel, progress) = (CancellationToken::new(), Mutex::new((transfer, Instant::now())));
        Ok(Self { owner, revision, target, is_inline, cancel, path_bytes, progress })
    }

    fn progress(&self) -> MutexGuard<'_, (pb::Transfer, Instant)> {
        self.progress.lock()
    }

    fn update(&self, change: impl FnOnce(&mut pb::Transfer)) {
        let (transfer, used) = &mut *self.progress();
        *used = Instant::now();
        change(transfer);
    }

    pub(crate) fn transfer(&self) -> pb::Transfer {
        self.progress().0.clone()
    }

    /// Records that everything before `offset` was sent. `before` and `now` are the session's traffic counters.
    pub(crate) fn advance(&self, offset: u64, before: &RouteStats, now: &RouteStats) {
        let routes = [
            ("peers", now.peers.bytes > before.peers.bytes),
            ("nodes", now.direct.bytes > before.direct.bytes),
            ("gateway", now.gateway.bytes > before.gateway.bytes),
        ];
        self.update(|transfer| {
            let is_done = transfer.length == Some(offset);
            transfer.set_state(if is_done { State::Done } else { State::Running });
            (transfer.bytes, transfer.reason, transfer.error) =
                (offset, String::new(), String::new());
            transfer.sources = routes.iter().filter(|it| it.1).map(|it| it.0.to_owned()).collect();
        });
    }

    /// Ends a running transfer in this state.
    pub(crate) fn end(&self, state: State) {
        self.update(|transfer| {
            if transfer.state() == State::Running {
                transfer.set_state(state);
            }
        });
    }

    pub(crate) fn fail(&self, error: &Status) {
        self.update(|transfer| {
            transfer.set_state(State::Failed);
            transfer.reason = reason_of(error).map(|reason| reason.code).unwrap_or_default();
            error.message().clone_into(&mut transfer.error);
        });
    }
}

/// The links of this process, by the hash of their secret.
#[derive(Default)]
pub(crate) struct Links(Mutex<HashMap<Hash, Arc<Link>>>);

fn hash_of(secret: &str) -> Hash {
    Hash::of("coffer/v1/console/link", secret.as_bytes())
}

/// The number of links and the size of their paths, for one user or for all.
fn usage(links: &HashMap<Hash, Arc<Link>>, user: Option<PrincipalId>) -> (usize, usize) {
    let counted = links.values().filter(|link| user.is_none_or(|user| link.owner.user == user));
    counted.fold((0, 0), |(count, bytes), link| (count + 1, bytes + link.path_bytes))
}

impl Links {
    fn lock(&self) -> MutexGuard<'_, HashMap<Hash, Arc<Link>>> {
        self.0.lock()
    }

    /// Stores a link and returns its secret.
    pub(crate) fn insert(&self, link: Link) -> Result<String, Status> {
        let (mut links, user) = (self.lock(), link.owner.user);
        let fits = |(count, bytes), count_max, bytes_max| {
            count < count_max && bytes + link.path_bytes <= bytes_max
        };
        while !fits(usage(&links, Some(user)), LINKS_PER_USER, PATH_BYTES_PER_USER) {
            // Evict running downloads last.
            let age = |link: &Link| {
                let (transfer, used) = &*link.progress();
                (transfer.state() == State::Running, *used)
            };
            let user_links = links.iter().filter(|(_, it)| it.owner.user == user);
            let Some(oldest) = user_links.min_by_key(|(_, it)| age(it)).map(|(hash, _)| *hash)
            else {
                break;
            };
            links.remove(&oldest).inspect(|it| it.cancel.cancel());
        }
        if !fits(usage(&links, None), LINKS_MAX, PATH_BYTES_MAX) {
            return Err(overloaded("too many download links; try again later", IDLE_MAX / 10));
        }
        let secret = hex::encode(random_bytes::<32>()?);
        links.insert(hash_of(&secret), Arc::new(link));
        Ok(secret)
    }

    pub(crate) fn find(&self, secret: &str) -> Option<Arc<Link>> {
        self.lock().get(&hash_of(secret)).cloned()
    }

    pub(crate) fn transfers_of(&self, session: &CertificateHash) -> Vec<pb::Transfer> {
        let links = self.lock();
        let listed =
            links.values().filter(|link| link.owner.session == *session && !link.is_inline);
        listed.map(|link| link.transfer()).collect()
    }

    /// Revokes links, stops their downloads, and returns their number.
    pub(crate) fn revoke(&self, is_revoked: impl Fn(&Link) -> bool) -> usize {
        let mut links = self.lock();
        links.extract_if(|_, link| is_revoked(link)).map(|(_, link)| link.cancel.cancel()).count()
    }

    pub(crate) fn sweep(&self, now: Instant) {
        self.revoke(|link| now.saturating_duration_since(link.progress().1) >= IDLE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(user: u8) -> Link {
        let session = CertificateHash::from_hash(Hash::from_bytes([user; 32]));
        let owner = Owner { session, user: PrincipalId::from_bytes([user; 16]) };
        Link::new(owner, None, Target::Archive(Vec::new()), String::new(), false).unwrap()
    }

    #[test]
    fn eviction_is_per_user_and_idle_links_expire() {
        let links = Links::default();
        let [other, running, idle] = [2, 1, 1].map(|user| links.insert(link(user)).unwrap());
        links.find(&running).unwrap().advance(1, &RouteStats::default(), &RouteStats::default());
        for _ in 0..LINKS_PER_USER {
            links.insert(link(1)).unwrap();
        }
        assert_eq!(
            [&other, &running, &idle].map(|it| links.find(it).is_some()),
            [true, true, false]
        );
        let stopped = links.find(&running).unwrap();
        links.sweep(Instant::now() + IDLE_MAX / 2);
        assert!(!stopped.cancel.is_cancelled());
        links.sweep(Instant::now() + IDLE_MAX);
        assert!(stopped.cancel.is_cancelled() && links.find(&other).is_none());
    }
}
