//! The metrics at `/metrics`. They describe the node and the requests that the API answered.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric, NoLabelSet, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use rustc_hash::FxHashMap;

/// A metric that the node reports. In a list of metrics, entries with the same name must be adjacent and have different
/// labels.
#[derive(Debug, Clone, PartialEq)]
pub struct Metric {
    /// The name follows the rules of Prometheus. It ends with the unit, without `_total`, as in `folkmoot_sent_bytes`.
    pub name: &'static str,
    /// One line that says what is measured.
    pub help: &'static str,
    /// The Prometheus type.
    pub kind: MetricKind,
    /// The name and the value of each label.
    pub labels: Vec<(&'static str, String)>,
    /// The value of the metric. For a histogram, this is the sum of all observed values.
    pub value: f64,
}

/// The Prometheus type of a metric.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum MetricKind {
    /// Only grows while the process lives.
    Counter,
    /// A value that can grow and shrink.
    Gauge,
    /// Each bucket is a pair of its upper bound and its number of observations. The last upper bound is
    /// [`f64::INFINITY`].
    Histogram {
        /// The upper bound and the count of each bucket.
        buckets: Vec<(f64, u64)>,
    },
}

/// A metric that can rise and fall.
pub fn gauge(name: &'static str, help: &'static str, value: f64) -> Metric {
    Metric { name, help, kind: MetricKind::Gauge, labels: Vec::new(), value }
}

/// A metric that only rises.
pub fn counter(name: &'static str, help: &'static str, value: u64) -> Metric {
    Metric { name, help, kind: MetricKind::Counter, labels: Vec::new(), value: value as f64 }
}

/// Replaces the labels of a metric.
pub fn labelled<const N: usize>(metric: Metric, labels: [(&'static str, &str); N]) -> Metric {
    Metric { labels: labels.map(|(label, value)| (label, value.to_owned())).into(), ..metric }
}

/// The registry behind `/metrics`. This handle is cheap to clone.
#[derive(Debug, Clone)]
pub struct Metrics {
    registry: Arc<Registry>,
    requests: Family<RequestLabels, Counter>,
    durations: Family<RouteLabels, Histogram>,
    /// The series of both families. A family uses a slow hash: with it, counting took 1.4 % of a write's instructions.
    series: Arc<Mutex<FxHashMap<RequestLabels, (Counter, Histogram)>>>,
}

/// A weak reference to the metrics registry, which can render the metrics but does not keep them alive. The registry
/// holds the node, so the node can hold this reader without a reference cycle.
#[derive(Debug, Clone, Default)]
pub struct MetricsReader(Weak<Registry>);

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    route: &'static str,
    method: &'static str,
    status: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RouteLabels {
    route: &'static str,
    method: &'static str,
}

/// The buckets cover everything from a read in memory to a write that waits for replicas.
const DURATION_BUCKETS_S: [f64; 12] = [0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.5, 1.0, 5.0, 30.0];

impl Metrics {
    /// Calls `metrics` at each scrape.
    pub fn new(metrics: impl Fn() -> Vec<Metric> + Send + Sync + 'static) -> Self {
        let requests = Family::<RequestLabels, Counter>::default();
        let durations = Family::<RouteLabels, Histogram>::new_with_constructor(|| Histogram::new(DURATION_BUCKETS_S));
        let mut registry = Registry::default();
        registry.register("folkmoot_http_requests", "HTTP requests answered", requests.clone());
        registry.register(
            "folkmoot_http_request_duration_seconds",
            "Time from the last byte of the request head to the first byte of the answer",
            durations.clone(),
        );
        registry.register_collector(Box::new(MetricsCollector(Box::new(metrics))));
        Self { registry: Arc::new(registry), requests, durations, series: Arc::default() }
    }

    /// Counts one answered request. `route` and `method` come from fixed sets, so that clients cannot create an
    /// unlimited number of time series.
    pub fn on_request(&self, route: &'static str, method: &'static str, status: u16, took: Duration) {
        let mut series = self.series.lock();
        let (count, durations) = series.entry(RequestLabels { route, method, status }).or_insert_with_key(|labels| {
            let count = self.requests.get_or_create(labels).clone();
            (count, self.durations.get_or_create(&RouteLabels { route, method }).clone())
        });
        count.inc();
        durations.observe(took.as_secs_f64());
    }

    /// Returns all metrics in the text format of Prometheus.
    pub fn render(&self) -> Result<String, fmt::Error> {
        render(&self.registry)
    }

    /// A reader that does not keep the metrics alive.
    pub fn reader(&self) -> MetricsReader {
        MetricsReader(Arc::downgrade(&self.registry))
    }

    /// The media type of [`Self::render`].
    pub const MEDIA_TYPE: &'static str = "text/plain; version=0.0.4; charset=utf-8";
}

impl MetricsReader {
    /// `None` if the registry is gone.
    pub fn render(&self) -> Option<String> {
        render(&*self.0.upgrade()?).ok()
    }
}

/// The library writes OpenMetrics, which many tools do not read. The format of Prometheus differs in two ways: the
/// header of a counter names it with `_total`, and no line marks the end.
fn render(registry: &Registry) -> Result<String, fmt::Error> {
    let mut open = String::new();
    text::encode(&mut open, registry)?;
    let mut out = String::with_capacity(open.len());
    let mut lines = open.lines().peekable();
    // The line `HELP` comes before the line `TYPE`.
    while let Some(line) = lines.next().filter(|line| *line != "# EOF") {
        match counter_in(line).or_else(|| counter_in(lines.peek()?)) {
            Some(name) => out.push_str(&line.replacen(name, &format!("{name}_total"), 1)),
            // The library writes `{}` for a series without labels. Scripts expect the bare name.
            None => match line.split_once('{').and_then(|(name, rest)| Some([name, rest.strip_prefix('}')?])) {
                Some(parts) => out.extend(parts),
                None => out.push_str(line),
            },
        }
        out.push('\n');
    }
    Ok(out)
}

fn counter_in(line: &str) -> Option<&str> {
    line.strip_prefix("# TYPE ")?.strip_suffix(" counter")
}

struct MetricsCollector(Box<dyn Fn() -> Vec<Metric> + Send + Sync>);

impl fmt::Debug for MetricsCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MetricsCollector")
    }
}

impl Collector for MetricsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        for family in (self.0)().chunk_by(|a, b| a.name == b.name) {
            let Metric { name, help, kind, .. } = &family[0];
            let name = name.strip_suffix("_total").unwrap_or(name);
            let metric_type = match kind {
                MetricKind::Counter => MetricType::Counter,
                MetricKind::Gauge => MetricType::Gauge,
                MetricKind::Histogram { .. } => MetricType::Histogram,
            };
            let mut family_encoder = encoder.encode_descriptor(name, help, None, metric_type)?;
            for metric in family {
                let mut sample = family_encoder.encode_family(&metric.labels)?;
                match &metric.kind {
                    MetricKind::Counter => ConstCounter::new(metric.value).encode(sample)?,
                    MetricKind::Gauge => ConstGauge::new(metric.value).encode(sample)?,
                    MetricKind::Histogram { buckets } => {
                        let count = buckets.iter().map(|(_, count)| count).sum();
                        sample.encode_histogram::<NoLabelSet>(metric.value, count, buckets, None)?;
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metric(kind: MetricKind, name: &'static str, peer: &str, value: f64) -> Metric {
        Metric { name, help: "Help", kind, labels: vec![("peer", peer.to_owned())], value }
    }

    #[test]
    fn metrics_with_the_same_name_share_a_header_and_labels_are_escaped() {
        let metrics = Metrics::new(|| {
            vec![
                metric(MetricKind::Counter, "folkmoot_sent_bytes_total", "a", 5.0),
                metric(MetricKind::Counter, "folkmoot_sent_bytes_total", "b\"\n", 7.0),
                Metric { labels: vec![], ..metric(MetricKind::Gauge, "folkmoot_documents", "", 2.0) },
            ]
        });
        let text = metrics.render().unwrap();
        assert_eq!(text.matches("# TYPE folkmoot_sent_bytes_total counter").count(), 1, "{text}");
        assert!(text.contains("folkmoot_sent_bytes_total{peer=\"a\"} 5.0"), "{text}");
        assert!(text.contains(r#"folkmoot_sent_bytes_total{peer="b\"\n"} 7.0"#), "{text}");
        assert!(text.contains("\nfolkmoot_documents 2.0"), "{text}");
        assert!(text.contains("# HELP folkmoot_sent_bytes_total Help"), "{text}");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let metrics = Metrics::new(|| {
            let buckets = vec![(0.5, 2), (1.0, 0), (f64::INFINITY, 3)];
            let kind = MetricKind::Histogram { buckets };
            let other = Metric { labels: vec![], ..metric(kind.clone(), "folkmoot_other_seconds", "", 9.5) };
            vec![metric(kind, "folkmoot_wait_seconds", "a", 9.5), other]
        });
        let text = metrics.render().unwrap();
        for line in [
            "# TYPE folkmoot_wait_seconds histogram",
            r#"folkmoot_wait_seconds_sum{peer="a"} 9.5"#,
            r#"folkmoot_wait_seconds_count{peer="a"} 5"#,
            r#"folkmoot_wait_seconds_bucket{le="0.5",peer="a"} 2"#,
            r#"folkmoot_wait_seconds_bucket{le="1.0",peer="a"} 2"#,
            r#"folkmoot_wait_seconds_bucket{le="+Inf",peer="a"} 5"#,
            r#"folkmoot_other_seconds_bucket{le="1.0"} 2"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn requests_are_counted_by_route_method_and_status() {
        let metrics = Metrics::new(Vec::new);
        metrics.on_request("/healthz", "GET", 200, Duration::from_millis(2));
        metrics.on_request("/healthz", "GET", 200, Duration::from_millis(2));
        let text = metrics.render().unwrap();
        for line in [
            r#"folkmoot_http_requests_total{route="/healthz",method="GET",status="200"} 2"#,
            r#"folkmoot_http_request_duration_seconds_count{route="/healthz",method="GET"} 2"#,
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
