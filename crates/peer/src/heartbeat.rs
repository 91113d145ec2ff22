//! Says again and again that this machine is there, where it is reached, and which files it has.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use coffer_client::{CacheState, ClientError, Session};
use coffer_discovery::{interfaces, network_changed};
use coffer_model::id::InodeId;
use coffer_proto::{FILES_PER_PEER, v1 as pb};
use coffer_service::process::shutdown::Shutdown;
use coffer_tickets::Present;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::PeerOptions;
use crate::addresses::reachable;

/// The shortest pause between two calls, whatever the cluster asks for.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long the cluster may take to answer. Then it is called again.
const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// When to call where nobody has said so.
const NEXT: Duration = Duration::from_secs(5);

/// The cluster's time, as of the last answer.
#[derive(Default)]
pub(crate) struct Clock(Mutex<Option<(u64, Instant)>>);

impl Clock {
    fn learn(&self, time_ms: u64) {
        let known = Some((time_ms, Instant::now())).filter(|_| time_ms > 0);
        *self.0.lock() = known;
    }

    /// What time it is for callers: also that of the cluster, should this machine's clock be wrong.
    pub(crate) fn present(&self) -> Present {
        let own = coffer_service::clock::since_epoch();
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let known = *self.0.lock();
        let log_unix_ms = known.map(|(time, at)| time.saturating_add(ms(at.elapsed())));
        Present { own_unix_ms: ms(own), log_unix_ms }
    }
}

/// What is said.
pub(crate) struct Heartbeat {
    pub(crate) session: Session,
    pub(crate) options: PeerOptions,
    pub(crate) certificate: Vec<u8>,
    pub(crate) address: SocketAddr,
    pub(crate) clock: Arc<Clock>,
    pub(crate) cache: watch::Receiver<CacheState>,
    pub(crate) lent: watch::Receiver<CacheState>,
}

impl Heartbeat {
    /// Calls until it is time to stop, and says goodbye; or until the session has ended.
    pub(crate) async fn run(mut self, shutdown: Shutdown) -> Result<(), ClientError> {
        loop {
            let network = interfaces();
            tokio::select! {
                () = shutdown.cancelled() => return self.leave().await,
                () = network_changed(&network) => self.session.reconnect(),
                refusal = self.repeat() => return Err(refusal),
            }
        }
    }

    /// Calls with the present addresses until the cluster refuses for good.
    async fn repeat(&mut self) -> ClientError {
        // The files that the leader knows of.
        let mut told = None;
        let mut is_refused = false;
        loop {
            let addresses = reachable(self.address, self.session.is_on_loopback());
            let files = self.files();
            let is_changed = told.as_ref() != Some(&files);
            let request = self.request(&addresses, is_changed.then_some(&files), false);
            let next = match timeout(ANSWER_WITHIN, self.session.heartbeat(request)).await {
                Ok(Ok(answer)) => {
                    self.clock.learn(answer.time_ms);
                    (told, is_refused) = (answer.known.then_some(files), false);
                    if !answer.known && !is_changed {
                        // A new leader is told of the files at once.
                        continue;
                    }
                    Duration::from_millis(answer.next_ms.into()).clamp(PAUSE_MIN, NEXT * 12)
                }
                Ok(Err(error)) if error.is_temporary() => {
                    if !std::mem::replace(&mut is_refused, true) {
                        tracing::warn!(%error, "cannot register this peer with the cluster");
                    }
                    NEXT
                }
                Ok(Err(error)) => return error,
                Err(_) => {
                    // A router may have forgotten the connection while this machine slept.
                    self.session.reconnect();
                    PAUSE_MIN
                }
            };
            tokio::select! {
                // A new file is told of at once.
                Ok(()) = self.cache.changed() => {}
                () = sleep(next) => {}
            }
        }
    }

    async fn leave(&self) -> Result<(), ClientError> {
        let request = self.request(&[], None, true);
        // Who does not hear it finds out by itself.
        let _ = timeout(ANSWER_WITHIN, self.session.heartbeat(request)).await;
        Ok(())
    }

    fn files(&self) -> Vec<(InodeId, u64)> {
        let (cached, lent) = (self.cache.borrow().files.clone(), self.lent.borrow().files.clone());
        let mut files: Vec<(InodeId, u64)> = lent.into_iter().chain(cached).collect();
        files.truncate(FILES_PER_PEER);
        files
    }

    fn request(
        &self,
        addresses: &[String],
        files: Option<&Vec<(InodeId, u64)>>,
        leaving: bool,
    ) -> pb::HeartbeatRequest {
        let file = |(inode, version): &(InodeId, u64)| pb::VersionOfFile {
            inode: inode.as_bytes().to_vec().into(),
            version: *version,
        };
        let (cached, lent) = (self.cache.borrow().bytes, self.lent.borrow().bytes);
        let lends = self.options.lend.as_ref().map_or(0, |(bytes, _)| *bytes);
        let room = self.options.cache_bytes.saturating_add(lends);
        pb::HeartbeatRequest {
            device: self.options.device.clone(),
            certificate: self.certificate.clone().into(),
            addresses: addresses.to_vec(),
            visible: self.options.visible,
            hidden: self.options.hidden,
            free_bytes: room.saturating_sub(cached).saturating_sub(lent),
            files_changed: files.is_some(),
            files: files.into_iter().flatten().map(file).collect(),
            leaving,
        }
    }
}
