//! Computes a node's health score, from 0 to 100. The score is the sum of ten areas, such as quorum and storage, and an
//! area loses points only while one of its alerts fires.

use folkmoot_core::crdt::named::named;

use super::evaluator::{Alert, State};
use super::rules::AlertSeverity;

named! {
    /// A part of the health score. Each alert belongs to one area.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Area {
        /// Whether a majority of the voters can decide.
        Quorum => "quorum",
        /// Whether writes reach the other nodes.
        Replication => "replication",
        /// The disk and the stored data.
        Storage => "storage",
        /// VMs, services, jobs and queues.
        Work => "work",
        /// Whether the other nodes are reachable.
        Members => "members",
        /// Whether the state is saved on schedule.
        Checkpoints => "checkpoints",
        /// Whether the hosts agree on the time.
        Clocks => "clocks",
        /// Conflicts that need attention.
        Conflicts => "conflicts",
        /// Things that run out: hard limits, and the time of tokens.
        Limits => "limits",
        /// The user's own rules.
        Custom => "custom",
    }
}

impl Area {
    /// The points of a healthy area. All areas together have 100.
    pub fn points_max(self) -> u32 {
        match self {
            Self::Quorum => 20,
            Self::Replication | Self::Storage | Self::Work => 14,
            Self::Members | Self::Custom => 10,
            Self::Conflicts => 6,
            Self::Checkpoints | Self::Clocks | Self::Limits => 4,
        }
    }
}

/// The points that one area, such as quorum or storage, adds to a node's health score of 0 to 100, and the alerts that
/// have cost the area points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AreaScore {
    /// The area that is rated.
    pub area: Area,
    /// The points that the area has now.
    pub points: u32,
    /// The kinds of the alerts that cost points.
    pub causes: Vec<String>,
}

/// Rates each area. The worst firing alert of an area decides: a warning costs half of the points, and a critical alert
/// costs all.
pub fn area_scores(alerts: &[Alert]) -> Vec<AreaScore> {
    let part = |area: Area| {
        let costs =
            |alert: &&Alert| alert.area == area && alert.state == State::Firing && alert.severity > AlertSeverity::Info;
        let points = match alerts.iter().filter(costs).map(|alert| alert.severity).max() {
            None => area.points_max(),
            Some(AlertSeverity::Critical) => 0,
            Some(_) => area.points_max() / 2,
        };
        let mut causes: Vec<String> = alerts.iter().filter(costs).map(|alert| alert.condition.kind.clone()).collect();
        causes.sort();
        causes.dedup();
        AreaScore { area, points, causes }
    };
    Area::ALL.into_iter().map(part).collect()
}
