//! The live table, and the lines of JSON.

use std::time::{Duration, Instant};

use folkmoot_client::view::{ClusterView, short_digest};
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, word};
use serde_json::{Value, json};

use crate::driver::{Guest, Links, NodeInfo, NodeState};

/// If stdout is not a terminal, the table is printed only after a change, or after this time without output.
const QUIET_MAX: Duration = Duration::from_secs(10);

/// What the screen shows. Each member has its view if it answers.
pub(super) struct Members<'a> {
    pub nodes: &'a [(NodeInfo, Option<ClusterView>)],
    pub guests: &'a [(Guest, Option<ClusterView>)],
    pub links: &'a Links,
}

impl Members<'_> {
    /// The index and the name of each node and each guest.
    fn all(&self) -> impl Iterator<Item = (usize, &str)> {
        let nodes = self.nodes.iter().map(|(node, _)| (node.index, node.name.as_str()));
        nodes.chain(self.guests.iter().map(|(guest, _)| (guest.index, guest.name.as_str())))
    }

    fn names(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<&str> {
        self.all().filter(|(index, _)| is_wanted(*index)).map(|(_, name)| name).collect()
    }

    fn present_guests(&self) -> usize {
        self.guests.iter().filter(|(guest, _)| guest.is_present()).count()
    }
}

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

    pub fn show(&mut self, members: &Members<'_>) -> Result<(), Error> {
        if !self.output.json && self.output.stdout_is_terminal() {
            let hint = "Ctrl-C stops all nodes. `folkmoot cluster --help` lists the faults.";
            self.lines_drawn = self.output.redraw(self.lines_drawn, &Block(format!("{}\n{hint}", table(members))))?;
            return Ok(());
        }
        let facts = facts(members);
        let stale = |(last, at): &(Value, Instant)| *last != facts || at.elapsed() > QUIET_MAX;
        if !self.last.as_ref().is_none_or(stale) {
            return Ok(());
        }
        self.output.either(&facts, || Block(table(members)))?;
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
fn facts(members: &Members<'_>) -> Value {
    let links = members.links;
    let of_node = |(node, view): &(NodeInfo, Option<ClusterView>)| {
        json!({
            "name": node.name,
            "node": node.ready.node,
            "api": node.ready.api,
            "join": node.join_address(),
            "pid": node.pid,
            "state": node.state,
            "serves": view.is_some(),
            "alive": view.as_ref().map(ClusterView::alive),
            "partitioned": view.as_ref().map(|view| view.partitioned),
            "cut_from": members.names(|other| links.is_cut(other, node.index)),
            "delay_ms": links.delay(node.index).as_millis() as u64,
        })
    };
    let of_guest = |(guest, _): &(Guest, Option<ClusterView>)| {
        json!({
            "name": guest.name,
            "node": guest.id,
            "state": if guest.is_present() { "running" } else { "away" },
            "cut_from": members.names(|other| links.is_cut(other, guest.index)),
            "delay_ms": links.delay(guest.index).as_millis() as u64,
        })
    };
    let nodes = Vec::from_iter(members.nodes.iter().map(of_node));
    json!({ "event": "cluster", "nodes": nodes, "guests": Vec::from_iter(members.guests.iter().map(of_guest)) })
}

fn table(members: &Members<'_>) -> String {
    let nodes = members.nodes.iter().map(|(node, view)| {
        let state = match node.state {
            NodeState::Running => "silent",
            NodeState::Paused => "paused",
            NodeState::Off => "killed",
            NodeState::Ended => "ended",
        };
        (node.name.as_str(), node.ready.api.as_str(), state, view)
    });
    let guests = members.guests.iter().map(|(guest, view)| {
        (guest.name.as_str(), "(of another program)", if guest.is_present() { "silent" } else { "away" }, view)
    });
    let count = members.nodes.len() + members.present_guests();
    let mut table = Table::new(["NAME", "API", "STATE", "ALIVE", "DOCUMENTS", "NETWORK", "STATE DIGEST"]);
    for (name, api, state_without_view, view) in nodes.chain(guests) {
        let Some(view) = view else {
            table.add_row([name, api, state_without_view]);
            continue;
        };
        let network = match view.partitioned {
            true => format!("{} missing", view.unreachable.len()),
            false if view.has_cluster() => "connected".to_owned(),
            false => "none yet".to_owned(),
        };
        let alive = format!("{} of {count}", view.alive());
        let documents = view.documents.to_string();
        table.add_row([name, api, "serves", &alive, &documents, &network, short_digest(&view.state_digest)]);
    }
    let faults = members.all().flat_map(|(index, name)| faults(index, name, members));
    let faults: String = faults.map(|line| format!("{}\n", word(&line))).collect();
    format!("{table}\n{faults}{}", summary(members))
}

/// One line for each fault of a node's links. A cut in both directions is named only at the node that it hurts more.
fn faults(here: usize, name: &str, members: &Members<'_>) -> Vec<String> {
    let links = members.links;
    let is_parted = |a: usize, b: usize| links.is_cut(a, b) && links.is_cut(b, a);
    let rank = |node: usize| (members.names(|other| is_parted(node, other)).len(), node);
    let parted = members.names(|there| is_parted(here, there) && rank(here) > rank(there)).join(", ");
    let unheard = members.names(|there| links.is_cut(there, here) && !links.is_cut(here, there)).join(", ");
    let delay = Millis(links.delay(here).as_millis() as u64);
    let lines = [
        (!parted.is_empty()).then(|| format!("Fault: {name} is cut from {parted}.")),
        (!unheard.is_empty()).then(|| format!("Fault: {name} gets no messages from {unheard}.")),
        (delay.0 > 0).then(|| format!("Fault: {name} is slow by {delay}.")),
    ];
    lines.into_iter().flatten().collect()
}

fn summary(members: &Members<'_>) -> &'static str {
    let of_nodes = members.nodes.iter().filter_map(|(_, view)| view.as_ref());
    let views = Vec::from_iter(of_nodes.chain(members.guests.iter().filter_map(|(_, view)| view.as_ref())));
    let running = members.nodes.iter().filter(|(node, _)| node.state == NodeState::Running).count();
    let running = running + members.present_guests();
    let equal = views.len() == running && views.windows(2).all(|pair| pair[0].equals(pair[1]));
    match (equal, running == members.all().count()) {
        _ if running == 0 => "No node runs.",
        (true, true) => "All nodes have the same state.",
        (true, false) => "All running nodes have the same state.",
        (false, _) => "The nodes do not have the same state yet.",
    }
}
