//! The subcommands of `folkmoot cluster`. The running cluster carries them out, and answers with one line.

use std::time::{Duration, Instant};

use clap::Subcommand;
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;
use serde::{Deserialize, Serialize};

use super::cut;
use crate::driver::{Driver, Fault, NodeInfo, NodeState};

#[derive(Debug, Clone, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ControlRequest {
    /// Cut a node or a group from all others, or cut groups from each other
    ///
    /// With several groups, a node that is in no group keeps all its links, and passes writes on. Cuts add up. They
    /// hold until `heal`, also for a node that starts again.
    ///
    /// You can also name the node of another program. If several groups leave it out, or if it joins later, it is on
    /// the side of the node through which it joined.
    #[command(after_long_help = "\
Examples:
  folkmoot cluster cut node-3
  folkmoot cluster cut node-1,node-2 node-3,node-4
  folkmoot cluster cut node-1 node-2 --one-way  # node-2 gets no messages from node-1")]
    Cut {
        /// The names of nodes, with commas between them
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
        /// Drop only the messages from the first group to the second, or to all others
        #[arg(long)]
        one_way: bool,
        /// End an earlier cut with the same arguments, and leave all other faults
        #[arg(long)]
        undo: bool,
    },
    /// End all cuts, pauses and delays. A killed node stays down
    Heal,
    /// Kill a node with SIGKILL
    Kill {
        /// The name of the node, such as node-2
        node: String,
    },
    /// Start a killed node again, with its ports and its data, or resume a paused node
    Start {
        /// The name of the node, such as node-2
        node: String,
    },
    /// Freeze a node with SIGSTOP. Its connections stay open
    Pause {
        /// The name of the node, such as node-2
        node: String,
    },
    /// Delay each message between a node and its peers. Requests of clients are not delayed
    Slow {
        /// The name of the node, such as node-2
        node: String,
        /// The delay in each direction, such as 200ms. At most 30s. 0ms ends it
        #[arg(value_name = "DURATION")]
        delay: Millis,
    },
    /// Wait until all running nodes are equal, and have checked their rules
    Settle {
        /// The maximum time to wait. After it, the exit code is 10
        #[arg(long = "wait", value_name = "DURATION", default_value = "30s")]
        within: Millis,
    },
    /// Print the address with which your program's own node joins
    ///
    /// Give it to `folkmoot run --join`, to FOLKMOOT_JOIN, or to `join` in Python or Rust. You can then cut or slow that
    /// node by its name.
    Invite {
        /// The node through which it joins [default: the first one that runs]
        node: Option<String>,
    },
}

/// What the running cluster answers.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Reply {
    /// The line for the user.
    pub message: String,
    /// After a cut, the names of all members on each of its sides.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<Vec<String>>,
    /// After a cut, the members that are on no side, and so pass writes on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bridges: Vec<String>,
}

impl From<String> for Reply {
    fn from(message: String) -> Self {
        Self { message, ..Self::default() }
    }
}

impl ControlRequest {
    pub fn name(&self) -> &'static str {
        match self {
            Self::Cut { .. } => "cut",
            Self::Heal => "heal",
            Self::Kill { .. } => "kill",
            Self::Start { .. } => "start",
            Self::Pause { .. } => "pause",
            Self::Slow { .. } => "slow",
            Self::Settle { .. } => "settle",
            Self::Invite { .. } => "invite",
        }
    }

    pub async fn carry_out(&self, driver: &Driver) -> Result<Reply, Error> {
        let find = |name: &str| own_node(driver, name);
        let (fault, line) = match self {
            Self::Cut { groups, one_way, undo: false } => return cut::begin(driver, groups, *one_way).await,
            Self::Cut { groups, one_way, undo: true } => return cut::undo(driver, groups, *one_way).await,
            Self::Heal => heal(driver),
            Self::Kill { node } => (Fault::Kill(alive(find(node)?)?.index), format!("killed {node}")),
            Self::Start { node } => start(&find(node)?),
            Self::Pause { node } => (Fault::Pause(alive(find(node)?)?.index), format!("paused {node}")),
            Self::Slow { node, delay } => return slow(driver, node, *delay).await.map(Reply::from),
            Self::Settle { within } => return settle(driver, *within).await.map(Reply::from),
            Self::Invite { node } => return invite(driver, node.as_deref()).map(Reply::from),
        };
        driver.apply(&fault).await?;
        Ok(line.into())
    }
}

/// A node whose process belongs to the cluster.
fn own_node(driver: &Driver, name: &str) -> Result<NodeInfo, Error> {
    let index = cut::members_named(&driver.names(), name)?[0];
    if index >= driver.plan().names.len() {
        let own = driver.plan().names.join(", ");
        return Err(Error::Usage(format!(
            "{} is the node of another program, so the cluster can only cut it or slow it. Stop and start it through \
             that program, or choose one of {own}",
            word(name)
        )));
    }
    driver.node(index)
}

/// Fails unless the node has a process.
fn alive(node: NodeInfo) -> Result<NodeInfo, Error> {
    let name = &node.name;
    if node.pid.is_none() {
        return Err(Error::Failed(format!("{name} does not run. `folkmoot cluster start {name}` starts it")));
    }
    Ok(node)
}

async fn slow(driver: &Driver, name: &str, delay: Millis) -> Result<String, Error> {
    for member in cut::members_named(&driver.names(), name)? {
        driver.apply(&Fault::Slow(member, Duration::from_millis(delay.0))).await?;
    }
    Ok(format!("each message to and from {name} is delayed by {delay}"))
}

fn invite(driver: &Driver, name: Option<&str>) -> Result<String, Error> {
    let node = match (name, driver.running().into_iter().next()) {
        (Some(name), _) => own_node(driver, name)?,
        (None, Some(running)) => running,
        (None, None) => driver.node(0)?,
    };
    Ok(alive(node)?.join_address())
}

fn heal(driver: &Driver) -> (Fault, String) {
    let down: Vec<String> = driver.nodes().into_iter().filter(|node| node.pid.is_none()).map(|it| it.name).collect();
    let rest = if down.is_empty() { String::new() } else { format!("; still down: {}", down.join(", ")) };
    (Fault::Heal, format!("ended all cuts, pauses and delays{rest}"))
}

fn start(NodeInfo { index, name, state, ready, .. }: &NodeInfo) -> (Fault, String) {
    match state {
        NodeState::Paused => (Fault::Resume(*index), format!("resumed {name}")),
        NodeState::Running => (Fault::Start(*index), format!("{name} already runs")),
        NodeState::Off | NodeState::Ended => (Fault::Start(*index), format!("started {name} at {}", ready.api)),
    }
}

async fn settle(driver: &Driver, within: Millis) -> Result<String, Error> {
    let start = Instant::now();
    let views = driver.settle(Duration::from_millis(within.0)).await?;
    let names = Vec::from_iter(views.iter().map(|view| view.name.as_str())).join(", ");
    Ok(format!("settled after {:.1} s: {names}", start.elapsed().as_secs_f64()))
}
