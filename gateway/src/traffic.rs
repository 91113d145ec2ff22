//! Counters of the bytes that pass through the gateway, by API and direction.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use coffer_files_api::TrafficCounters;
use coffer_service::observe::metrics::{Metrics, MetricsError, Sample};

#[derive(Clone, Default)]
pub(crate) struct Traffic {
    /// Encrypted chunks.
    pub(crate) sealed: Arc<TrafficCounters>,
    /// Plaintext content of the files API.
    pub(crate) files: Arc<TrafficCounters>,
}

impl Traffic {
    /// Creates the counters and registers them in `metrics`.
    pub(crate) fn shown_in(metrics: &Metrics) -> Result<Self, MetricsError> {
        let all = Self::default();
        let counters = all.clone();
        let help = "Content bytes received and sent, by API";
        metrics.counted("coffer_gateway_bytes_total", help, &["api", "direction"], move || {
            let bytes = [
                ("sealed", "in", &counters.sealed.received),
                ("sealed", "out", &counters.sealed.sent),
                ("files", "in", &counters.files.received),
                ("files", "out", &counters.files.sent),
            ];
            let sample = |(api, direction, bytes): (&str, &str, &AtomicU64)| Sample {
                labels: vec![api.to_owned(), direction.to_owned()],
                value: as_f64(bytes.load(Ordering::Relaxed)),
            };
            bytes.into_iter().map(sample).collect()
        })?;
        Ok(all)
    }
}

/// Prometheus samples are floats, which represent byte counts exactly up to nine petabytes.
#[allow(clippy::cast_precision_loss)]
fn as_f64(bytes: u64) -> f64 {
    bytes as f64
}
