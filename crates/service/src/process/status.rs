//! Status common to all server roles: certificate validity and free disk space. It is exported as metrics and reported
//! in the cluster status.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::now_ms;
use parking_lot::Mutex;
use prometheus::{IntGauge, IntGaugeVec, Opts};
use rustix::fs::statvfs;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::observe::metrics::{Metrics, MetricsError};
use crate::tls::LiveTls;

/// A server's self-reported status. Unknown values are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessStatus {
    /// The start of the server certificate's validity, in ms since the Unix epoch.
    pub certificate_start_ms: u64,
    /// The server certificate's expiry, in ms since the Unix epoch.
    pub certificate_expiry_ms: u64,
    /// Size of the server's data volume.
    pub volume_size_bytes: u64,
    pub volume_free_bytes: u64,
    /// The server's clock, in ms since the Unix epoch.
    pub clock_ms: u64,
}

/// Samples the certificate and volume status.
pub struct StatusMonitor {
    tls: Arc<LiveTls>,
    volume: Option<PathBuf>,
    gauges: Gauges,
    latest: Mutex<ProcessStatus>,
}

struct Gauges {
    certificate_expiry: IntGauge,
    authority_expiry: IntGauge,
    volume_size: IntGauge,
    volume_free: IntGauge,
}

impl StatusMonitor {
    /// Registers the gauges in `metrics`, which works once per process. `volume` is the data directory, if any.
    pub fn new(
        metrics: &Metrics,
        tls: Arc<LiveTls>,
        volume: Option<PathBuf>,
    ) -> Result<Self, MetricsError> {
        let expiry = IntGaugeVec::new(
            Opts::new(
                "coffer_certificate_expiry_timestamp_seconds",
                "Certificate expiry time, in seconds since the Unix epoch",
            ),
            &["what"],
        )?;
        metrics.add(Box::new(expiry.clone()))?;
        let gauges = Gauges {
            certificate_expiry: expiry.with_label_values(&["own"]),
            authority_expiry: expiry.with_label_values(&["authority"]),
            volume_size: metrics.gauge("coffer_volume_size_bytes", "Size of the volume")?,
            volume_free: metrics.gauge("coffer_volume_free_bytes", "Free space on the volume")?,
        };
        let watch = Self { tls, volume, gauges, latest: Mutex::default() };
        watch.look();
        Ok(watch)
    }

    /// Takes a new sample and updates the gauges.
    pub fn look(&self) -> ProcessStatus {
        let validity = self.tls.validity().unwrap_or_default();
        // If `statvfs` fails, report the volume as unknown; writers report the error.
        let volume = self.volume.as_ref().and_then(|volume| statvfs(volume).ok());
        let bytes = |blocks: Option<u64>, unit: Option<u64>| {
            blocks.unwrap_or(0).saturating_mul(unit.unwrap_or(0))
        };
        let unit = volume.as_ref().map(|volume| volume.f_frsize);
        let status = ProcessStatus {
            certificate_start_ms: validity.start_ms,
            certificate_expiry_ms: validity.end_ms,
            volume_size_bytes: bytes(volume.as_ref().map(|volume| volume.f_blocks), unit),
            volume_free_bytes: bytes(volume.as_ref().map(|volume| volume.f_bavail), unit),
            clock_ms: now_ms(),
        };
        let Gauges { certificate_expiry, authority_expiry, volume_size, volume_free } =
            &self.gauges;
        if let Some(end_ms) = self.tls.authority_end_ms() {
            authority_expiry.set(gauge(end_ms / 1000));
        }
        certificate_expiry.set(gauge(status.certificate_expiry_ms / 1000));
        volume_size.set(gauge(status.volume_size_bytes));
        volume_free.set(gauge(status.volume_free_bytes));
        *self.latest.lock() = status;
        status
    }

    /// The latest sample with the current clock. Never blocks on the volume.
    pub fn latest(&self) -> ProcessStatus {
        let latest = *self.latest.lock();
        ProcessStatus { clock_ms: now_ms(), ..latest }
    }

    /// Samples periodically until `stop`, for servers that do not sample otherwise. Run it as a task.
    pub async fn watch(self: Arc<Self>, period: Duration, stop: CancellationToken) {
        let mut tick = tokio::time::interval(period);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            let watch = Arc::clone(&self);
            // `statvfs` can block for a long time.
            if tokio::task::spawn_blocking(move || watch.look()).await.is_err() {
                return;
            }
        }
    }
}

fn gauge(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::tls::ClientAuth;
    use crate::tls::ca::{BuiltinCa, new_request};
    use crate::tls::process_id::ProcessId;

    #[test]
    fn reports_certificate_and_volume_metrics() {
        let dir = tempfile::tempdir().unwrap();
        let peer = ProcessId::new("storage", [7; 16]).unwrap();
        let files = BuiltinCa::ephemeral().unwrap().issue_into(dir.path(), &[], &peer).unwrap();
        let tls = LiveTls::load(files, ClientAuth::Required).unwrap();
        let metrics = Metrics::new("worker", [], []).unwrap();
        let volume = dir.path().to_owned();
        let status = StatusMonitor::new(&metrics, tls, Some(volume)).unwrap().look();

        let days_left = (status.certificate_expiry_ms - status.clock_ms) / 86_400_000;
        assert!((364..=365).contains(&days_left), "{days_left}");
        assert!(status.certificate_start_ms < status.clock_ms);
        assert!(status.volume_free_bytes > 0);
        assert!(status.volume_free_bytes <= status.volume_size_bytes);
        let text = metrics.text().unwrap();
        let expiry = status.certificate_expiry_ms / 1000;
        let line = format!("coffer_certificate_expiry_timestamp_seconds{{what=\"own\"}} {expiry}");
        assert!(text.contains(&line), "{text}");
        assert!(text.contains("coffer_volume_free_bytes "));
    }

    /// The periodic task picks up a replaced certificate.
    #[tokio::test]
    async fn replaced_certificate_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let peer = ProcessId::new("gateway", [7; 16]).unwrap();
        let ca = BuiltinCa::ephemeral().unwrap();
        let files = ca.issue_into(dir.path(), &[], &peer).unwrap();
        let tls = LiveTls::load(files.clone(), ClientAuth::None).unwrap();
        let metrics = Metrics::new("worker", [], []).unwrap();
        let watch = Arc::new(StatusMonitor::new(&metrics, Arc::clone(&tls), None).unwrap());
        let first = watch.latest();
        assert_eq!((first.volume_size_bytes, first.volume_free_bytes), (0, 0));

        let (request, key) = new_request().unwrap();
        let lifetime = Duration::from_secs(3600);
        std::fs::write(&files.certificate, ca.issue_for(&request, &[], &peer, lifetime).unwrap())
            .unwrap();
        std::fs::write(&files.key, key.as_bytes()).unwrap();
        assert!(tls.reload().unwrap());
        let stop = CancellationToken::new();
        let period = Duration::from_millis(1);
        let watching = tokio::spawn(Arc::clone(&watch).watch(period, stop.clone()));
        let until_detected = async {
            while watch.latest().certificate_expiry_ms == first.certificate_expiry_ms {
                tokio::time::sleep(period).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), until_detected).await.unwrap();
        let latest = watch.latest();
        assert!(latest.certificate_expiry_ms < latest.clock_ms + 3_600_001);
        let expiry = latest.certificate_expiry_ms / 1000;
        assert!(metrics.text().unwrap().contains(&format!("{{what=\"own\"}} {expiry}")));
        stop.cancel();
        watching.await.unwrap();
    }
}
