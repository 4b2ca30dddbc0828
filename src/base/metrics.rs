//! The metrics that workers publish.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A metric of a worker, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "WorkerMetric")]
pub struct Metric {
    /// The latest published number.
    pub value: f64,
    /// The time since the node that answers received the value.
    pub age_ms: u64,
    /// True if the value is older than the time to live of a heartbeat: 15 s by default.
    pub stale: bool,
}

/// One metric over all workers that have not left. Only fresh values count for the sum, the mean and the extremes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "MetricSummary")]
pub struct Summary {
    /// The number of workers with a fresh value.
    pub fresh: usize,
    /// The number of workers with a stale value.
    pub stale: usize,
    /// The total of the values.
    pub sum: f64,
    /// Their average. Absent without values.
    pub mean: Option<f64>,
    /// The smallest value, if there is one.
    pub min: Option<f64>,
    /// The largest value, if there is one.
    pub max: Option<f64>,
    /// The value of each worker.
    pub workers: BTreeMap<String, Metric>,
}

/// Ranks workers by a metric.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Ranking {
    /// A metric that the workers publish, or a measurement of their hosts such as `cpu_percent`.
    pub metric: String,
    /// If true, a high value is better. By default, a low value is better.
    #[serde(default)]
    pub highest: bool,
    /// A worker with a worse value gets no work.
    #[serde(default)]
    pub cutoff: Option<f64>,
    /// A worker with an older value gets no work. By default, the limit is the same as for a heartbeat.
    #[serde(default)]
    pub max_age_ms: Option<u64>,
    /// If true, the best worker always comes first. Then concurrent requests all get the same worker. By default, the
    /// better of two random workers comes first.
    #[serde(default)]
    pub strict: bool,
}
