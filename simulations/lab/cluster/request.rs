//! The subcommands of `folkmoot cluster`. The running cluster carries them out, and answers with one line.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Subcommand;
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use serde::{Deserialize, Serialize};

use crate::driver::{Driver, Fault, NodeInfo, NodeState};

#[derive(Debug, Clone, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ControlRequest {
    /// Cut a node or a group from all others, or cut groups from each other
    ///
    /// With several groups, a node that is in no group keeps all its links, and passes writes on. Cuts add up. They
    /// hold until `heal`, also for a node that starts again.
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
        }
    }

    /// Returns the line for the user.
    pub async fn carry_out(&self, driver: &Driver) -> Result<String, Error> {
        let find = |name: &str| driver.node(driver.index_of(name)?);
        let (fault, line) = match self {
            Self::Cut { groups, one_way, undo } => match cut(driver, groups, *one_way)? {
                (Fault::Cut(pairs), _) if *undo => mend(driver, pairs)?,
                cut => cut,
            },
            Self::Heal => heal(driver),
            Self::Kill { node } => (Fault::Kill(alive(find(node)?)?), format!("killed {node}")),
            Self::Start { node } => start(&find(node)?),
            Self::Pause { node } => (Fault::Pause(alive(find(node)?)?), format!("paused {node}")),
            Self::Slow { node, delay } => {
                let fault = Fault::Slow(find(node)?.index, Duration::from_millis(delay.0));
                (fault, format!("each message to and from {node} is delayed by {delay}"))
            }
            Self::Settle { within } => return settle(driver, *within).await,
        };
        driver.apply(&fault).await?;
        Ok(line)
    }
}

/// The index of a node that has a process.
fn alive(NodeInfo { index, name, pid, .. }: NodeInfo) -> Result<usize, Error> {
    let down = || Error::Failed(format!("{name} does not run. `folkmoot cluster start {name}` starts it"));
    pid.map(|_| index).ok_or_else(down)
}

fn cut(driver: &Driver, typed: &[String], one_way: bool) -> Result<(Fault, String), Error> {
    let names = &driver.plan().names;
    let group = |text: &String| text.split(',').map(|name| driver.index_of(name)).collect();
    let mut groups: Vec<Vec<usize>> = typed.iter().map(group).collect::<Result<_, Error>>()?;
    let mut named = BTreeSet::new();
    if let Some(twice) = groups.iter().flatten().find(|node| !named.insert(**node)) {
        return Err(Error::Usage(format!("{} is named twice: put each node into one group", names[*twice])));
    }
    let mut others: Vec<usize> = (0..names.len()).filter(|node| !named.contains(node)).collect();
    if groups.len() == 1 {
        groups.push(std::mem::take(&mut others));
    }
    let list = |nodes: &Vec<usize>| Vec::from_iter(nodes.iter().map(|node| names[*node].as_str())).join(",");
    let (fault, mut line) = match (&groups[..], one_way) {
        ([_, rest], _) if rest.is_empty() => {
            let advice = "name fewer nodes, or put a space between the groups";
            return Err(Error::Usage(format!("this group has all nodes, so there is nothing to cut: {advice}")));
        }
        ([from, to], true) => {
            (Fault::one_way(from, to), format!("cut the messages from {} to {}", list(from), list(to)))
        }
        (_, true) => {
            return Err(Error::Usage(String::from("--one-way takes two groups: the senders and the receivers")));
        }
        (_, false) => {
            (Fault::partition(&groups), format!("cut {}", Vec::from_iter(groups.iter().map(list)).join(" from ")))
        }
    };
    if !others.is_empty() {
        line += &format!("; writes can still pass through {}", list(&others));
    }
    Ok((fault, line))
}

fn mend(driver: &Driver, pairs: Vec<(usize, usize)>) -> Result<(Fault, String), Error> {
    let links = driver.links();
    let names = &driver.plan().names;
    if let Some((from, to)) = pairs.iter().find(|(from, to)| !links.is_cut(*from, *to)) {
        let advice = "give the groups of an earlier cut, or end all faults with `folkmoot cluster heal`";
        return Err(Error::Failed(format!("{} is not cut from {}: {advice}", names[*from], names[*to])));
    }
    Ok((Fault::Mend(pairs), String::from("ended this cut")))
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
