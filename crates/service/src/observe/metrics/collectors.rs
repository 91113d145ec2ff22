//! Collectors whose values are computed at scrape time.

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{CounterVec, GaugeVec, Opts};

/// A metric value with its label values.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The label values, in the order of the label names.
    pub labels: Vec<String>,
    pub value: f64,
}

impl Sample {
    /// The samples of a metric that has no labels: a single value.
    pub fn single(value: f64) -> Vec<Self> {
        vec![Self { labels: Vec::new(), value }]
    }
}

type Read = Box<dyn Fn() -> Vec<Sample> + Send + Sync>;

enum Family {
    Gauges(GaugeVec),
    Counters(CounterVec),
}

/// A metric family whose values come from a callback.
pub(super) struct CallbackCollector {
    family: Family,
    read: Read,
    /// Serialises scrapes, so that none sees a partly reset family.
    scrape_lock: Mutex<()>,
}

impl CallbackCollector {
    pub(super) fn gauges(
        name: &str,
        help: &str,
        labels: &[&str],
        read: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<Self, prometheus::Error> {
        let family = Family::Gauges(GaugeVec::new(Opts::new(name, help), labels)?);
        Ok(Self { family, read: Box::new(read), scrape_lock: Mutex::default() })
    }

    pub(super) fn counters(
        name: &str,
        help: &str,
        labels: &[&str],
        read: impl Fn() -> Vec<Sample> + Send + Sync + 'static,
    ) -> Result<Self, prometheus::Error> {
        let family = Family::Counters(CounterVec::new(Opts::new(name, help), labels)?);
        Ok(Self { family, read: Box::new(read), scrape_lock: Mutex::default() })
    }
}

impl Collector for CallbackCollector {
    fn desc(&self) -> Vec<&Desc> {
        match &self.family {
            Family::Gauges(gauges) => gauges.desc(),
            Family::Counters(counters) => counters.desc(),
        }
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let _guard = self.scrape_lock.lock();
        match &self.family {
            Family::Gauges(gauges) => {
                gauges.reset();
                for Sample { labels, value } in (self.read)() {
                    gauges.with_label_values(&labels).set(value);
                }
                gauges.collect()
            }
            Family::Counters(counters) => {
                counters.reset();
                for Sample { labels, value } in (self.read)() {
                    counters.with_label_values(&labels).inc_by(value.max(0.0));
                }
                counters.collect()
            }
        }
    }
}

/// Returns the amount used and the limit.
type Usage = Box<dyn Fn() -> (usize, usize) + Send + Sync>;

/// A process's resource limits and their usage. Clones share the list.
#[derive(Clone)]
pub(super) struct Limits {
    all: Arc<Mutex<Vec<(&'static str, Usage)>>>,
    used: GaugeVec,
    max: GaugeVec,
}

impl Limits {
    pub(super) fn new() -> Result<Self, prometheus::Error> {
        let gauges = |name: &str, help: &str| GaugeVec::new(Opts::new(name, help), &["limit"]);
        Ok(Self {
            all: Arc::default(),
            used: gauges("coffer_limit_used", "Current usage of a limited resource")?,
            max: gauges(
                "coffer_limit_max",
                "Limit of a resource; requests beyond it are rejected or queued",
            )?,
        })
    }

    pub(super) fn add(
        &self,
        name: &'static str,
        usage: impl Fn() -> (usize, usize) + Send + Sync + 'static,
    ) {
        let mut all = self.all.lock();
        all.push((name, Box::new(usage)));
    }
}

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Limits").finish_non_exhaustive()
    }
}

#[allow(clippy::cast_precision_loss)]
fn as_f64(number: usize) -> f64 {
    number as f64
}

impl Collector for Limits {
    fn desc(&self) -> Vec<&Desc> {
        [self.used.desc(), self.max.desc()].concat()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        for (name, usage) in &*self.all.lock() {
            let (used, max) = usage();
            self.max.with_label_values(&[*name]).set(as_f64(max));
            self.used.with_label_values(&[*name]).set(as_f64(used));
        }
        [self.used.collect(), self.max.collect()].concat()
    }
}

#[cfg(test)]
mod tests {

    use std::sync::atomic::{AtomicUsize, Ordering};

    use crate::observe::metrics::{Metrics, Sample};

    #[test]
    fn values_are_computed_per_scrape() {
        let metrics = Metrics::new("worker", [], []).unwrap();
        let number = std::sync::Arc::new(AtomicUsize::new(3));
        let read = |number: &std::sync::Arc<AtomicUsize>| {
            let number = std::sync::Arc::clone(number);
            move || number.load(Ordering::Relaxed)
        };
        let used = read(&number);
        metrics.limit("calls", move || (used(), 64));
        let current = read(&number);
        let sample = move || {
            let labels = vec![current().to_string()];
            vec![Sample { labels, value: 1.0 }]
        };
        metrics.gauges("parts", "parts", &["number"], sample.clone()).unwrap();
        metrics.counted("parts_total", "parts", &["number"], sample).unwrap();
        for expected in [3, 5] {
            number.store(expected, Ordering::Relaxed);
            let text = metrics.text().unwrap();
            for line in [
                format!("coffer_limit_used{{limit=\"calls\"}} {expected}\n"),
                "coffer_limit_max{limit=\"calls\"} 64\n".to_owned(),
                format!("\nparts{{number=\"{expected}\"}} 1\n"),
                format!("\nparts_total{{number=\"{expected}\"}} 1\n"),
            ] {
                assert!(text.contains(&line), "{line} is not in\n{text}");
            }
        }
    }
}
