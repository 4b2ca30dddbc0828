//! Tells whether a worker or an agent is alive, without a write for each heartbeat.
//!
//! The node that gets the heartbeats writes once when the worker appears, and once when it falls silent. In between,
//! the worker counts as alive while that incarnation of the node
//! [is live](folkmoot_core::engine::members::MembershipView::is_live), which means that it runs, can be reached
//! and can write. Each node has its own key in a map, so a worker can move between nodes:
//!
//! | value | meaning |
//! |---|---|
//! | `true` | the worker sends heartbeats to this node |
//! | a number | it has stopped; the time of its last heartbeat, in ms since the Unix epoch |

use std::collections::BTreeMap;
use std::sync::Mutex;

use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::crdt::map::map_cell_key;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Map, Value as Json};

use crate::host::locked;
use crate::{agents, workers};

/// The names of the two fields in which the document of a worker or an agent records whether it is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PresenceFields {
    /// The field with the time of the last heartbeat that was written. Its time to live is the longest silence that
    /// still counts as alive.
    pub heartbeat: &'static str,
    /// The map field in which each node records whether it gets the heartbeats.
    pub nodes: &'static str,
}

/// What this node must write for a heartbeat that has just arrived: that the worker or agent has appeared, or nothing
/// if this node has already recorded that. [`HeartbeatTable::record`] adds it to the edits of the request.
#[derive(Clone, Debug)]
pub struct PresenceUpdate {
    presence: PresenceFields,
    /// `None` if this node has recorded the presence already.
    edits: Option<Vec<Edit>>,
}

impl PresenceFields {
    /// The fields of a worker.
    pub const WORKER: Self = Self { heartbeat: "heartbeat", nodes: "present_at" };
    /// The fields of an agent.
    pub const AGENT: Self = Self { heartbeat: "agent_heartbeat", nodes: "agent_present_at" };

    /// The fields of the document with this name, if it can have a presence.
    pub fn of(name: &str) -> Option<Self> {
        match collection_of(name) {
            workers::COLLECTION => Some(Self::WORKER),
            agents::COLLECTION => Some(Self::AGENT),
            _ => None,
        }
    }

    /// The longest silence of a worker that counts as alive, in ms.
    pub fn ttl_ms(self, replica: &Replica, name: &str) -> u64 {
        let schema = replica.schemas().of(collection_of(name)).0;
        schema.field(self.heartbeat).and_then(|field| field.ttl_ms).unwrap_or(u64::MAX)
    }

    /// True if some node gets the heartbeats.
    pub fn has_live_receiver(self, replica: &Replica, name: &str) -> bool {
        self.heartbeat_receivers(replica, name).iter().any(|holder| replica.membership().is_live(holder))
    }

    /// The incarnations of nodes that have recorded an appearance, and no silence since.
    pub fn heartbeat_receivers(self, replica: &Replica, name: &str) -> Vec<ReplicaId> {
        let Some(document) = replica.state().document(name) else { return Vec::new() };
        let table = replica.state().replica_table();
        let mut holders = Vec::new();
        for cell in document.cells_of(self.nodes) {
            let writers =
                cell.live_entries().filter(|entry| is_true(entry.value)).map(|entry| *table.id(entry.dot.slot()));
            // A copy of the key, for example in an import, says nothing about the present.
            holders.extend(writers.filter(|writer| *cell.key == *self.key(&writer.node)));
        }
        holders
    }

    /// The time of the last heartbeat in these fields, in ms since the Unix epoch.
    pub fn last_heartbeat_ms(self, fields: &Map<String, Json>) -> Option<u64> {
        let ended = fields.get(self.nodes).and_then(Json::as_object).into_iter().flat_map(Map::values);
        ended.chain(fields.get(self.heartbeat)).filter_map(Json::as_u64).max()
    }

    /// The edits that a heartbeat at this node needs now.
    pub fn plan_update(self, replica: &Replica, name: &str) -> PresenceUpdate {
        let is_recorded = self.heartbeat_receivers(replica, name).contains(&replica.id());
        PresenceUpdate { presence: self, edits: (!is_recorded).then(|| self.appearance(replica, name)) }
    }

    /// The edits that record an appearance at this node. They also remove the keys that are needless now, so that the
    /// map stays small. This node's own key is removed first, because an earlier incarnation may have written the same
    /// value, and then setting it would write nothing.
    fn appearance(self, replica: &Replica, name: &str) -> Vec<Edit> {
        let field = self.nodes.to_owned();
        let own = replica.id().node.to_string();
        let known = replica.view(name).and_then(|mut view| view.fields.remove(self.nodes));
        let is_needless = |(node, value): &(&String, &Json)| {
            **node == own || **value != true || !node.parse().is_ok_and(|node| replica.members().is_present(&node))
        };
        let needless = known.iter().filter_map(Json::as_object).flatten().filter(is_needless);
        let mut edits =
            Vec::from_iter(needless.map(|(key, _)| Edit::UnsetKey { field: field.clone(), key: key.clone() }));
        edits.push(Edit::SetKey { field, key: own, value: true.into() });
        edits
    }

    fn key(self, node: &NodeId) -> Vec<u8> {
        map_cell_key(self.nodes, FieldKind::Lww, &node.to_string()).to_vec()
    }
}

/// True if these edits of the document with this name only change the key of one node, as a silence does.
pub fn changes_only_presence(name: &str, edits: &[Edit]) -> bool {
    matches!(
        (PresenceFields::of(name), edits),
        (Some(presence), [Edit::SetKey { field, .. }]) if field == presence.nodes
    )
}

fn is_true(value: Option<&[u8]>) -> bool {
    value
        .and_then(|bytes| folkmoot_core::crdt::Value::decode(bytes).ok())
        .is_some_and(|value| value.into_json() == true)
}

/// The in-memory table of the workers and agents that send heartbeats to this node, with the time of each one's last
/// heartbeat. It saves a write for each heartbeat. An entry stays until its sender has fallen silent.
#[derive(Debug, Default)]
pub struct HeartbeatTable(Mutex<BTreeMap<Address, (PresenceFields, Now)>>);

impl HeartbeatTable {
    /// Records a heartbeat. `edits` are those of its request, with the heartbeat's field. Returns the edits to write.
    pub fn record(&self, address: &Address, due: &PresenceUpdate, mut edits: Vec<Edit>, now: Now) -> Vec<Edit> {
        locked(&self.0).insert(address.clone(), (due.presence, now));
        match &due.edits {
            Some(further) => edits.extend(further.iter().cloned()),
            None => edits.retain(|edit| !matches!(edit, Edit::Set { field, .. } if field == due.presence.heartbeat)),
        }
        edits
    }

    /// If the document says that this node gets the heartbeats, but the table has no entry for it, counts that as one
    /// heartbeat. This happens after the `PUT` of a copied document, for example. Otherwise nobody would record the
    /// silence.
    pub fn adopt(&self, replica: &Replica, name: &str, now: Now) {
        let held = PresenceFields::of(name)
            .filter(|presence| presence.heartbeat_receivers(replica, name).contains(&replica.id()));
        if let (Some(presence), Ok(address)) = (held, name.parse()) {
            locked(&self.0).entry(address).or_insert((presence, now));
        }
    }

    /// The number of workers and agents that send heartbeats to this node.
    pub fn count(&self) -> usize {
        locked(&self.0).len()
    }

    /// The time of the last heartbeat at this node.
    pub fn last_heartbeat(&self, address: &Address) -> Option<Now> {
        locked(&self.0).get(address).map(|(_, at)| *at)
    }

    /// The monotonic time at which the next worker or agent falls silent, in ms.
    pub fn next_timeout_ms(&self, replica: &Replica) -> Option<u64> {
        locked(&self.0).iter().map(|(address, contact)| end_ms(replica, address, *contact)).min()
    }

    /// The writes that record up to `most` silences. Call it again afterwards, to forget those that were written.
    pub fn plan_silence_writes(&self, replica: &Replica, most: usize, now: Now) -> Vec<(Address, Write)> {
        let own = replica.id();
        let mut writes = Vec::new();
        locked(&self.0).retain(|address, &mut (presence, last)| {
            if now.mono_ms() < end_ms(replica, address, (presence, last)) {
                return true;
            }
            let name = address.as_str();
            let is_recorded =
                replica.state().is_visible(name) && presence.heartbeat_receivers(replica, name).contains(&own);
            if is_recorded && writes.len() < most {
                let field = presence.nodes.to_owned();
                let key = own.node.to_string();
                writes.push((
                    address.clone(),
                    Write::Edits(vec![Edit::SetKey { field, key, value: last.wall_ms.into() }]),
                ));
            }
            is_recorded
        });
        writes
    }
}

fn end_ms(replica: &Replica, address: &Address, (presence, last): (PresenceFields, Now)) -> u64 {
    last.mono_ms().saturating_add(presence.ttl_ms(replica, address.as_str()))
}
