//! Alerts, metrics, trends and the status of the cluster. They read all layers below, through a `Monitor`.

pub mod alerts;
pub(crate) mod cluster;
pub mod guest;
mod measurements;
mod queue_metrics;
pub mod scrape;
mod status;
pub(crate) mod trends;

use std::sync::Arc;

use crate::cluster::handle::MembershipHandle;
use crate::data::DataNode;
use crate::fleet::Fleet;
use crate::recovery::checkpoints::Checkpoints;

/// Bundles the handles of all lower layers, from which the alerts, the metrics and the status are computed, with the
/// state of the alerts and the trends.
pub(crate) struct Monitor {
    pub node: DataNode,
    pub members: MembershipHandle,
    pub fleet: Fleet,
    pub checkpoints: Checkpoints,
    pub alerting: Arc<alerts::SharedAlerts>,
    pub trends: trends::TrendSamples,
}

impl std::fmt::Debug for Monitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.node.fmt(f)
    }
}
