//! The live table, and the lines of JSON.

use std::time::{Duration, Instant};

use folkmoot_client::view::{ClusterView, short_digest};
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table};
use serde_json::{Value, json};

use crate::driver::{Links, NodeInfo, NodeState};

/// If stdout is not a terminal, the table is printed only after a change, or after this time without output.
const QUIET_MAX: Duration = Duration::from_secs(10);

/// A node, and its view if it answers.
type Row = (NodeInfo, Option<ClusterView>);

/// Shows the table. On a terminal, each table overwrites the previous one. In a file or pipe, tables are appended.
pub(super) struct Screen {
    output: Output,
    lines_drawn: usize,
    last: Option<(Value, Instant)>,
}

impl Screen {
    pub fn new(output: Output) -> Self {
        Self { output, lines_drawn: 0, last: None }
    }

    pub fn show(&mut self, rows: &[Row], links: &Links) -> Result<(), Error> {
        if !self.output.json && self.output.stdout_is_terminal() {
            let hint = "Ctrl-C stops all nodes. `folkmoot cluster --help` lists the faults.";
            self.lines_drawn =
                self.output.redraw(self.lines_drawn, &Block(format!("{}\n{hint}", table(rows, links))))?;
            return Ok(());
        }
        let facts = facts(rows, links);
        let stale = |(last, at): &(Value, Instant)| *last != facts || at.elapsed() > QUIET_MAX;
        if !self.last.as_ref().is_none_or(stale) {
            return Ok(());
        }
        self.output.either(&facts, || Block(table(rows, links)))?;
        self.last = Some((facts, Instant::now()));
        Ok(())
    }

    /// Prints a message. The next table is drawn below it.
    pub fn say(&mut self, text: String) {
        self.output.say(Block(text));
        self.lines_drawn = 0;
    }
}

/// The state of the nodes as JSON. Any change of this state causes new output. Digests and counts are left out, because
/// they change too often.
fn facts(rows: &[Row], links: &Links) -> Value {
    let one = |(node, view): &Row| {
        json!({
            "name": node.name,
            "node": node.ready.node,
            "api": node.ready.api,
            "pid": node.pid,
            "state": node.state,
            "serves": view.is_some(),
            "alive": view.as_ref().map(ClusterView::alive),
            "partitioned": view.as_ref().map(|view| view.partitioned),
            "cut_from": names(rows, |other| links.is_cut(other, node.index)),
            "delay_ms": links.delay(node.index).as_millis() as u64,
        })
    };
    json!({ "event": "cluster", "nodes": rows.iter().map(one).collect::<Vec<_>>() })
}

fn names(rows: &[Row], is_wanted: impl Fn(usize) -> bool) -> Vec<&str> {
    rows.iter().filter(|(node, _)| is_wanted(node.index)).map(|(node, _)| node.name.as_str()).collect()
}

fn table(rows: &[Row], links: &Links) -> String {
    let mut table = Table::new(["NAME", "API", "STATE", "ALIVE", "DOCUMENTS", "NETWORK", "STATE DIGEST"]);
    for (node, view) in rows {
        let name = node.name.as_str();
        let api = node.ready.api.as_str();
        let Some(view) = view else {
            let state = match node.state {
                NodeState::Running => "silent",
                NodeState::Paused => "paused",
                NodeState::Off => "killed",
                NodeState::Ended => "ended",
            };
            table.add_row([name, api, state]);
            continue;
        };
        let network = match view.partitioned {
            true => format!("{} missing", view.unreachable.len()),
            false if view.has_cluster() => "connected".to_owned(),
            false => "none yet".to_owned(),
        };
        let alive = format!("{} of {}", view.alive(), rows.len());
        let documents = view.documents.to_string();
        table.add_row([name, api, "serves", &alive, &documents, &network, short_digest(&view.state_digest)]);
    }
    let faults: String = rows.iter().flat_map(|(node, _)| faults(node, rows, links)).map(|it| it + "\n").collect();
    format!("{table}\n{faults}{}", summary(rows))
}

/// One line for each fault of a node's links. A cut in both directions is named only at the node that it hurts more.
fn faults(node: &NodeInfo, rows: &[Row], links: &Links) -> Vec<String> {
    let here = node.index;
    let name = &node.name;
    let is_parted = |a: usize, b: usize| links.is_cut(a, b) && links.is_cut(b, a);
    let rank = |node: usize| (names(rows, |other| is_parted(node, other)).len(), node);
    let parted = names(rows, |there| is_parted(here, there) && rank(here) > rank(there)).join(", ");
    let unheard = names(rows, |there| links.is_cut(there, here) && !links.is_cut(here, there)).join(", ");
    let delay = Millis(links.delay(here).as_millis() as u64);
    let lines = [
        (!parted.is_empty()).then(|| format!("Fault: {name} is cut from {parted}.")),
        (!unheard.is_empty()).then(|| format!("Fault: {name} gets no messages from {unheard}.")),
        (delay.0 > 0).then(|| format!("Fault: {name} is slow by {delay}.")),
    ];
    lines.into_iter().flatten().collect()
}

fn summary(rows: &[Row]) -> &'static str {
    let views: Vec<&ClusterView> = rows.iter().filter_map(|(_, view)| view.as_ref()).collect();
    let running = rows.iter().filter(|(node, _)| node.state == NodeState::Running).count();
    let equal = views.len() == running && views.windows(2).all(|pair| pair[0].equals(pair[1]));
    match (equal, running == rows.len()) {
        _ if running == 0 => "No node runs.",
        (true, true) => "All nodes have the same state.",
        (true, false) => "All running nodes have the same state.",
        (false, _) => "The nodes do not have the same state yet.",
    }
}
