//! Simulates a cluster of any size. Each node is a real replica, and the oracles check it.

use folkmoot_lab::processes::peak_allocated_bytes;
use folkmoot_sim::{RunOptions, Scenario, run};
use serde::{Deserialize, Serialize};

/// The costs of a simulated cluster, from its first write to the end of the run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeCosts {
    pub nodes: usize,
    /// Includes the writes that the nodes make themselves.
    pub writes: f64,
    /// The time from a write until one other node has it.
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The longest time until all nodes had a write.
    pub max_ms: f64,
    /// The messages of all nodes that carry a write.
    pub messages_per_write: f64,
    pub bytes_per_write: f64,
    /// All messages that carry no write, such as heartbeats.
    pub control_bytes_per_node_s: f64,
    /// The peak memory of the simulator. It includes the simulated disks, and the copies that the oracles keep.
    pub bytes_per_node: f64,
}

/// Call this in a new process, because it measures the peak memory of the process.
pub fn node_costs(nodes: usize) -> Result<NodeCosts, Box<dyn std::error::Error>> {
    let peak = || peak_allocated_bytes(std::process::id()).ok_or("cannot read the memory of this process");
    let before = peak()?;
    let outcome = run(&Scenario::parse(&scenario(nodes))?, 1, RunOptions::default());
    if let Some(finding) = outcome.finding {
        return Err(format!("the check `{}` failed: {}", finding.oracle, finding.text).into());
    }
    let (figures, receivers) = (outcome.metrics, nodes as f64 - 1.0);
    let writes = figures.deliveries as f64 / receivers;
    Ok(NodeCosts {
        nodes,
        writes,
        p50_ms: figures.p50_ms,
        p99_ms: figures.p99_ms,
        max_ms: figures.max_ms,
        messages_per_write: figures.copies * receivers,
        bytes_per_write: figures.bytes as f64 * (1.0 - figures.control_share) / writes,
        control_bytes_per_node_s: figures.control_bytes_per_node_s,
        bytes_per_node: peak()?.saturating_sub(before) as f64 / nodes as f64,
    })
}

/// The writes begin after the nodes have exchanged the writes that they make at startup.
fn scenario(nodes: usize) -> String {
    format!(
        r#"
        version = 1
        name = "growth"
        extra_faults = false
        [cluster]
        nodes = {nodes}
        start_within = "2s"
        acquainted = true
        [network]
        delay_ms = [1.0, 10.0]
        [workload]
        rate = 50
        keys = 256
        clients = 64
        from = "6s"
        until = "7s"
        mix = {{ set = 1 }}
        durability = {{ local = 1 }}
        read = 0.0
        "#
    )
}
