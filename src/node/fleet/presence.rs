//! Records the workers and agents that fall silent at this node. See [`folkmoot_fleet::presence`].

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::document::{Address, Edit};
use folkmoot_fleet::host::FellBehind;
use folkmoot_fleet::presence::{Due, Presence};
use folkmoot_fleet::{Host, agents, workers};

use crate::data::DataNode;

/// The node looks at least this often whether it can write.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The least pause between two looks, each of which visits all contacts.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The number of silences in one transaction.
const SILENCES_AT_ONCE: usize = 256;

/// A heartbeat that has arrived. Make it before the write, because it locks the replica.
pub(super) struct Heartbeat<'a> {
    node: &'a DataNode,
    address: &'a Address,
    due: Due,
}

impl<'a> Heartbeat<'a> {
    pub fn new(node: &'a DataNode, presence: Presence, address: &'a Address) -> Self {
        Self { node, address, due: node.look(|replica| presence.due(replica, address.as_str())) }
    }

    /// Call this once the request is known to be valid. Returns the edits to write in place of `edits`.
    pub fn count(&self, edits: Vec<Edit>) -> Vec<Edit> {
        self.node.state.contacts.note(self.address, &self.due, edits, self.node.now())
    }
}

/// Runs until the node stops.
pub(crate) async fn record_silences(node: DataNode) {
    let (contacts, mut cannot_write) = (&node.state.contacts, false);
    let mut followed = [workers::COLLECTION, agents::COLLECTION].map(|collection| (collection, node.changes()));
    loop {
        followed.iter_mut().for_each(|(collection, changes)| adopt_changed(&node, collection, changes));
        // This node could not record a silence now, so others must not rely on what it wrote.
        let is_fenced = node.look(|replica| replica.check_unfenced().is_err());
        if cannot_write != (is_fenced || node.check_node().is_err()) {
            cannot_write = !cannot_write;
            let _ = node.inner.with_replica(|replica, _| replica.set_cannot_write(cannot_write));
        }
        let left_ms = || Some(node.look(|replica| contacts.due_ms(replica))?.saturating_sub(node.now().mono_ms()));
        if left_ms() == Some(0)
            && let Err(error) = node.write_by(|replica| contacts.silences(replica, SILENCES_AT_ONCE, node.now()))
        {
            tracing::debug!(%error, "cannot record that a worker is silent");
        }
        let pause = left_ms().filter(|_| !cannot_write).map_or(PAUSE_MAX, Duration::from_millis);
        tokio::select! {
            () = tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)) => {}
            () = node.stopping() => return,
        }
    }
}

/// Looks at the documents of a collection that have changed since the position `changes`.
fn adopt_changed(node: &DataNode, collection: &str, changes: &mut u64) {
    let (prefix, mut names) = (format!("{collection}/"), BTreeSet::new());
    loop {
        match node.next_changed(changes, &prefix) {
            Ok(Some(name)) => _ = names.insert(name),
            Ok(None) => break,
            Err(FellBehind) => {
                *changes = node.changes();
                names.extend(node.names(&prefix));
                break;
            }
        }
    }
    names.iter().for_each(|name| node.look(|replica| node.state.contacts.adopt(replica, name, node.now())));
}
