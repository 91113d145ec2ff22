//! The peer's heartbeat: periodically reports its liveness, addresses and cached files to the cluster.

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

/// Minimum heartbeat interval, whatever the cluster requests.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Timeout of one heartbeat, after which it is retried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// Heartbeat interval when the cluster has not specified one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// The cluster's time from the last response, and when it was received.
#[derive(Default)]
pub(crate) struct Clock(Mutex<Option<(u64, Instant)>>);

impl Clock {
    fn update(&self, time_ms: u64) {
        let last_response = Some((time_ms, Instant::now())).filter(|_| time_ms > 0);
        *self.0.lock() = last_response;
    }

    /// The current time for ticket checks: the local clock, and the cluster's in case the local one is wrong.
    pub(crate) fn present(&self) -> Present {
        let local_time = coffer_service::clock::since_epoch();
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let last_response = *self.0.lock();
        let log_unix_ms = last_response.map(|(time, at)| time.saturating_add(ms(at.elapsed())));
        Present { own_unix_ms: ms(local_time), log_unix_ms }
    }
}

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
    /// Sends heartbeats until shutdown, then deregisters. Fails if the session ends.
    pub(crate) async fn run(mut self, shutdown: Shutdown) -> Result<(), ClientError> {
        loop {
            let network = interfaces();
            tokio::select! {
                () = shutdown.cancelled() => return self.leave().await,
                () = network_changed(&network) => self.session.reconnect(),
                error = self.send_until_error() => return Err(error),
            }
        }
    }

    /// Sends heartbeats with the current addresses until a permanent error.
    async fn send_until_error(&mut self) -> ClientError {
        // The file list that the leader has acknowledged.
        let mut reported = None;
        let mut is_failing = false;
        loop {
            let addresses = reachable(self.address, self.session.is_on_loopback());
            let files = self.files();
            let is_changed = reported.as_ref() != Some(&files);
            let request = self.request(&addresses, is_changed.then_some(&files), false);
            let delay = match timeout(RESPONSE_TIMEOUT, self.session.heartbeat(request)).await {
                Ok(Ok(response)) => {
                    self.clock.update(response.time_ms);
                    (reported, is_failing) = (response.known.then_some(files), false);
                    if !response.known && !is_changed {
                        // A new leader lacks the file list, so resend it immediately.
                        continue;
                    }
                    Duration::from_millis(response.next_ms.into())
                        .clamp(INTERVAL_MIN, DEFAULT_INTERVAL * 12)
                }
                Ok(Err(error)) if error.is_temporary() => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "cannot register this peer with the cluster");
                    }
                    DEFAULT_INTERVAL
                }
                Ok(Err(error)) => return error,
                Err(_) => {
                    // A router may have dropped the connection while this machine was suspended.
                    self.session.reconnect();
                    INTERVAL_MIN
                }
            };
            tokio::select! {
                // Report a cache change immediately.
                Ok(()) = self.cache.changed() => {}
                () = sleep(delay) => {}
            }
        }
    }

    async fn leave(&self) -> Result<(), ClientError> {
        let request = self.request(&[], None, true);
        // Best effort: otherwise the leader expires this peer.
        let _ = timeout(RESPONSE_TIMEOUT, self.session.heartbeat(request)).await;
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
        let lend_bytes = self.options.lend.as_ref().map_or(0, |(bytes, _)| *bytes);
        let capacity = self.options.cache_bytes.saturating_add(lend_bytes);
        pb::HeartbeatRequest {
            device: self.options.device.clone(),
            certificate: self.certificate.clone().into(),
            addresses: addresses.to_vec(),
            visible: self.options.visible,
            hidden: self.options.hidden,
            free_bytes: capacity.saturating_sub(cached).saturating_sub(lent),
            files_changed: files.is_some(),
            files: files.into_iter().flatten().map(file).collect(),
            leaving,
        }
    }
}
