//! What is measured on which nodes, and the targets.

use clap::ValueEnum;
use serde::Serialize;

use crate::client::Protocol;
use crate::measurement::Target;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Setup {
    /// One node, beside BullMQ on one Redis
    OneNode,
    /// Three nodes on loopback, beside etcd
    Loopback,
    /// Three nodes with a delay between them, beside etcd
    Distant,
}

impl Setup {
    pub fn nodes(self) -> usize {
        if self == Self::OneNode { 1 } else { 3 }
    }

    /// Folkmoot, and then the system that the targets refer to.
    pub fn systems(self) -> &'static [System] {
        match self {
            Self::OneNode => &[System::Folkmoot, System::BullMq],
            Self::Loopback | Self::Distant => &[System::Folkmoot, System::Etcd, System::EtcdCombined],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum System {
    Folkmoot,
    #[serde(rename = "bullmq")]
    BullMq,
    /// A claim and a completion are a transaction each.
    Etcd,
    /// One transaction completes a task, and claims the next.
    EtcdCombined,
}

impl System {
    pub fn name(self) -> &'static str {
        match self {
            Self::Folkmoot => "Folkmoot",
            Self::BullMq => "BullMQ",
            Self::Etcd => "etcd",
            Self::EtcdCombined => "etcd, combined",
        }
    }

    pub fn server(self) -> Protocol {
        match self {
            Self::Folkmoot => Protocol::Folkmoot,
            Self::BullMq => Protocol::Redis,
            Self::Etcd | Self::EtcdCombined => Protocol::Etcd,
        }
    }
}

/// The pushes are last, because their tasks stay in the queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Row {
    /// The wait for a lock that was never used
    NewLock,
    /// The wait for a lock that another node used last
    MovedLock,
    /// 16 contenders for one lock, at three nodes
    ContendedLock,
    /// The tasks of one worker
    OneWorker,
    /// The tasks of three workers, one at each node
    WorkerPerNode,
    /// The tasks of 32 workers at one node
    Workers,
    /// The tasks of 32 workers at three nodes
    SpreadWorkers,
    /// The tasks of one worker that runs 32 at once
    ConcurrentWorker,
    /// 300 pushes at once
    Pushes,
}

/// The functions of `benches/tasks/workloads.mjs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Workload {
    NewLocks,
    MovedLock,
    ContendedLock,
    Tasks,
    Pushes,
}

/// A `Turn` of `benches/tasks/workloads.mjs`, without its name.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Turn {
    pub workload: Workload,
    pub nodes: usize,
    pub clients: u64,
    pub concurrency: u64,
    pub count: u64,
}

/// One of the figures that a turn returns, as a line of the table.
#[derive(Debug, Clone, Copy)]
pub struct Figure {
    pub key: &'static str,
    pub unit: &'static str,
    /// For the ratio to the other system.
    pub target: Option<Target>,
}

impl Row {
    pub fn title(self) -> &'static str {
        match self {
            Self::NewLock => "a new lock",
            Self::MovedLock => "a lock that another node used last",
            Self::ContendedLock => "16 contenders at three nodes",
            Self::OneWorker => "1 worker",
            Self::WorkerPerNode => "3 workers at three nodes",
            Self::Workers => "32 workers at one node",
            Self::SpreadWorkers => "32 workers at three nodes",
            Self::ConcurrentWorker => "1 worker with 32 tasks at once",
            Self::Pushes => "300 pushes at once",
        }
    }

    /// The shortest turn that keeps all clients busy for most of its time.
    pub fn shortest_turn(self) -> Turn {
        let (workload, nodes, clients, concurrency, count) = match self {
            Self::NewLock => (Workload::NewLocks, 3, 1, 1, 9),
            Self::MovedLock => (Workload::MovedLock, 3, 1, 1, 9),
            Self::ContendedLock => (Workload::ContendedLock, 3, 16, 1, 48),
            Self::OneWorker => (Workload::Tasks, 1, 1, 1, 16),
            Self::WorkerPerNode => (Workload::Tasks, 3, 3, 1, 30),
            Self::Workers => (Workload::Tasks, 1, 32, 1, 256),
            Self::SpreadWorkers => (Workload::Tasks, 3, 32, 1, 256),
            Self::ConcurrentWorker => (Workload::Tasks, 1, 1, 32, 64),
            Self::Pushes => (Workload::Pushes, 1, 300, 1, 600),
        };
        Turn { workload, nodes, clients, concurrency, count }
    }

    pub fn figures(self, setup: Setup) -> Vec<Figure> {
        let figure = |key, unit, target| Figure { key, unit, target };
        let twice = Some(Target::AtLeast(2.0));
        let is_alone = setup == Setup::OneNode;
        match self.shortest_turn().workload {
            Workload::NewLocks | Workload::MovedLock => vec![figure("median_ms", "median wait, ms", None)],
            Workload::ContendedLock => vec![
                figure("per_s", "handoffs /s", twice),
                figure("longest_ms", "longest wait, ms", Some(Target::AtMost(1.0))),
                figure("least_share", "least share of a node, %", None),
            ],
            Workload::Tasks => {
                vec![figure("per_s", "tasks /s", if is_alone { Some(Target::AtLeast(1.0)) } else { twice })]
            }
            // A push to etcd waits for the quorum, and one to Folkmoot does not.
            Workload::Pushes => vec![figure("per_s", "pushes /s", twice.filter(|_| is_alone))],
        }
    }
}
