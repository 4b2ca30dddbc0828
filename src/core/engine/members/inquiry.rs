//! A compatibility check for rolling upgrades. Before this node establishes a link with a peer of version 0.4, it finds
//! out whether the peer's feature [gate] is open, that is, whether the peer's cluster allows the format that this
//! version writes.
//!
//! This version always writes at [`ASSUMED_LEVEL`]. A cluster whose gate is still closed for that level may have
//! members of version 0.3, which would misread these writes. So a node that knows no record of the level looks for one
//! at the peer first.
//!
//! Neither the offer of protocol versions nor any message of version 0.4 tells the state of the gate. So this node asks
//! for a catch-up, skips to the member documents, and keeps nothing. Meanwhile it leaves its own end of the link
//! unestablished, and sends no ops, votes or heartbeats. If the peer has no such record, this node asks again now and
//! then. Once it knows of one, it closes the link, and the next one is an ordinary link.

use super::gate::{self, ASSUMED_LEVEL, FEATURE_LEVEL};
use super::member::Members;
use super::membership::MembershipContext;
use super::peer::Peers;
use super::{Membership, member};
use crate::clock::{Clock, NodeId};
use crate::crdt::{Value, creation};
use crate::document::CellKey;
use crate::document::batch::OwnSlots;
use crate::document::codec::DecodeError;
use crate::document::view::EXISTENCE_KEY;
use crate::engine::message::chunk::{CellName, read_cells};
use crate::engine::message::{ComparedSet, Message, PROTOCOL_OF_0_4, RequestClock, SyncGoal};
use crate::engine::{Config, Event, Output};

/// Why this node refuses a peer, and what helps.
pub const CLOSED: &str = "it runs version 0.4, and its gate is still closed: upgrade all members of version 0.3, and \
                          then run `folkmoot members open-gate --yes` on that host";
/// The reason for closing the link after an inquiry.
pub const ENDED: &str = "the gate of version 0.4 is open, so the nodes link again";
/// The time between two questions, in ms.
const PAUSE_MS: u64 = 2_000;

/// The state of a compatibility check on a link to a peer of version 0.4, during a rolling upgrade. The check reads the
/// peer's member documents through a catch-up, and looks for a record that its cluster allows the data format that this
/// version writes. The link stays unestablished meanwhile, so that older members get no writes that they would misread.
#[derive(Debug, Default)]
pub(in crate::engine) struct GateInquiry {
    /// The running catch-up, and the clock of its snapshot.
    session: Option<(u64, Clock)>,
    /// The ops that were searched already. None of them records an open gate, so each further question costs the peer
    /// only its new writes.
    searched: Clock,
    due_ms: u64,
}

/// The result of a compatibility check during a rolling upgrade: whether the peer's member documents record that its
/// cluster allows [`ASSUMED_LEVEL`], the data format that this version writes. This node sends it no ops until they do.
enum GateFinding {
    Record,
    NoRecord,
}

impl GateInquiry {
    /// Returns the answer to a message of the peer, and the finding if there is one now.
    fn handle(
        &mut self,
        message: &Message<'_>,
        now_ms: u64,
    ) -> Result<(Option<Message<'static>>, Option<GateFinding>), DecodeError> {
        let running = self.session.as_ref().map(|(session, _)| *session);
        let (session, index, left_bytes, cells) = match *message {
            Message::Heartbeat { has_data: true, .. } if running.is_none() && now_ms >= self.due_ms => {
                return Ok((Some(self.start_search(now_ms)), None));
            }
            // The peer would close a silent link.
            Message::Heartbeat { .. } => return Ok((Some(Message::Report(Vec::new())), None)),
            Message::SyncStart { session, ref clock, .. } if running == Some(session) => {
                if let Some((_, snapshot)) = &mut self.session {
                    clock.iter().for_each(|row| snapshot.set(row.slot, row.seq));
                }
                return Ok((None, None));
            }
            // This node wants none of the cells before the member documents, and all others.
            Message::SyncSymbols { session, of, .. } if running == Some(session) => {
                let whole = of == ComparedSet::States;
                return Ok((Some(Message::SyncFound { session, of, whole, wanted: Vec::new() }), None));
            }
            Message::SyncGone { session } if running == Some(session) => {
                self.session = None;
                return Ok((None, None));
            }
            Message::SyncChunk { session, index, left_bytes, body } => (session, index, left_bytes, body),
            // A record is too small to travel in pieces.
            Message::SyncPiece { session, index, left_bytes, .. } => (session, index, left_bytes, &[][..]),
            _ => return Ok((None, None)),
        };
        if running != Some(session) {
            return Ok((None, None));
        }
        let Some(finding) = search(cells)?.or((left_bytes == 0).then_some(GateFinding::NoRecord)) else {
            return Ok((Some(Message::SyncAck { session, next: index.saturating_add(1) }), None));
        };
        self.searched = self.session.take().map(|(_, snapshot)| snapshot).unwrap_or_default();
        Ok((Some(Message::SyncCancel { session }), Some(finding)))
    }

    fn start_search(&mut self, now_ms: u64) -> Message<'static> {
        self.session = Some((now_ms, self.searched.clone()));
        self.due_ms = now_ms + PAUSE_MS;
        // The peer accepts only the name of a cell that could exist. This one comes before those of all members.
        let before_members = CellName { document: members_prefix() + "0", key: EXISTENCE_KEY.to_vec() };
        let goal = SyncGoal::CatchUp { kept_until: Some(before_members) };
        Message::SyncRequest {
            session: now_ms,
            goal,
            clock: RequestClock { clock: self.searched.clone(), heads: vec![] },
        }
    }
}

fn members_prefix() -> String {
    format!("{}/", member::COLLECTION)
}

/// Looks for a record of [`ASSUMED_LEVEL`] in the cells of one chunk. `None` if a later chunk may have one.
fn search(cells: &[u8]) -> Result<Option<GateFinding>, DecodeError> {
    let prefix = members_prefix();
    for cell in read_cells(cells, OwnSlots) {
        let (document, cell) = cell?;
        if document.starts_with(&prefix) {
            let is_gate = CellKey::decode(cell.key).is_some_and(|key| key.field == gate::OPENED);
            if is_gate && cell.entries.iter().filter_map(|staged| staged.entry.value).any(has_assumed_level) {
                return Ok(Some(GateFinding::Record));
            }
        } else if document > prefix.as_str() {
            return Ok(Some(GateFinding::NoRecord));
        }
    }
    Ok(None)
}

fn has_assumed_level(record: &[u8]) -> bool {
    let level = Value::decode(creation::strip_creation_ids(record)).ok().and_then(|value| value.into_json().as_u64());
    level.is_some_and(|level| level >= ASSUMED_LEVEL)
}

impl Peers {
    /// The peers that this node refuses for the reason [`CLOSED`].
    pub fn with_closed_gate(&self) -> impl Iterator<Item = NodeId> {
        self.iter().filter(|(_, peer)| peer.has_closed_gate).map(|(id, _)| *id)
    }
}

/// Returns an inquiry if a link with this protocol must not be established yet.
pub(in crate::engine) fn start_if_needed(protocol: u16, members: &Members, config: &Config) -> Option<GateInquiry> {
    let is_unsure = members.gate.opened < ASSUMED_LEVEL && gate::own_level(config) == FEATURE_LEVEL;
    (protocol <= PROTOCOL_OF_0_4 && is_unsure).then(GateInquiry::default)
}

/// Handles a message that needs an established link, but came on another one.
pub(in crate::engine) fn on_early_message(
    membership: &mut Membership,
    peer: NodeId,
    message: &Message<'_>,
    cx: &mut MembershipContext<'_>,
) -> Result<(), DecodeError> {
    let Some(record) = cx.peers.get_mut(&peer) else { return Ok(()) };
    let Some(link) = &mut record.link else { return Ok(()) };
    let Some(inquiry) = &mut link.inquiry else {
        // The peer may have sent this message before it got our refusal.
        cx.out.statistics.refused += 1;
        return Ok(());
    };
    let (answer, finding) = inquiry.handle(message, cx.now.mono_ms())?;
    answer.iter().for_each(|answer| link.wire.send((peer, link.id), answer, cx.state.replica_table(), cx.out));
    // A peer without data is about to get ours. It needs the record with it, or its gate would stay closed.
    let is_joining = matches!(message, Message::Heartbeat { has_data: false, .. }) && membership.has_data();
    match finding {
        Some(GateFinding::Record) => membership.open_gate(ASSUMED_LEVEL, cx.config),
        Some(GateFinding::NoRecord) if !std::mem::replace(&mut record.has_closed_gate, true) => {
            cx.out.emit(Event::ClosedGate { peer });
        }
        _ if is_joining => membership.open_gate(ASSUMED_LEVEL, cx.config),
        _ => {}
    }
    if membership.members.gate.opened >= ASSUMED_LEVEL {
        cx.out.push(Output::Disconnect { peer, link: link.id, reason: ENDED.into() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::engine::test_cluster::TestCluster;

    /// Fills several chunks before the member documents, and several after them.
    fn fill(world: &mut TestCluster) {
        for name in ["aa", "zz"].into_iter().flat_map(|collection| (0..40).map(move |n| format!("{collection}/{n}"))) {
            world.put(0, &name, json!({ "gate": ASSUMED_LEVEL, "text": "x".repeat(30_000) }));
        }
        world.settle();
    }

    fn refusals(world: &TestCluster, node: usize) -> usize {
        world.nodes[node].events.iter().filter(|event| matches!(event, Event::ClosedGate { .. })).count()
    }

    fn refused(world: &TestCluster, node: usize) -> Vec<NodeId> {
        world.replica(node).peers().with_closed_gate().collect()
    }

    #[test]
    fn a_peer_with_a_closed_gate_gets_nothing_until_an_admin_opens_it() {
        let mut world = TestCluster::of_version_0_4(2, ASSUMED_LEVEL - 1);
        fill(&mut world);
        world.upgrade(1);
        world.put(1, "notes/new", json!({ "n": 1 }));
        world.put(0, "notes/old", json!({ "n": 1 }));
        world.run(5_000);
        let sent_bytes = world.sent_bytes;
        world.run(30_000);
        assert!(world.sent_bytes - sent_bytes < 30_000, "the same documents were sent again");
        assert_eq!((refused(&world, 1), refusals(&world, 1)), (vec![world.id(0)], 1));
        assert!(world.replica(0).view("notes/new").is_none() && world.replica(1).view("notes/old").is_none());

        world.edit(0, &member::name(world.id(0)), gate::opening_edit(ASSUMED_LEVEL));
        world.run(10_000);
        assert_eq!(refused(&world, 1), []);
        assert!(world.has_converged() && world.replica(0).view("notes/new").is_some());
    }

    #[test]
    fn a_new_node_does_not_join_while_the_gate_is_closed() {
        let mut world = TestCluster::of_version_0_4(1, ASSUMED_LEVEL - 1);
        let new = world.join_as("new");
        world.run(10_000);
        assert_eq!(refused(&world, new), [world.id(0)]);
        assert!(!world.replica(new).membership().has_data() && world.replica(0).members().len() == 1);
    }

    #[test]
    fn a_new_node_joins_the_previous_version_and_fetches_the_data_once() {
        let mut world = TestCluster::of_version_0_4(1, ASSUMED_LEVEL);
        fill(&mut world);
        let sent_bytes = world.sent_bytes;
        let new = world.join_as("new");
        world.run(5_000);
        assert!(world.has_converged() && world.replica(new).membership().has_data());
        assert_eq!(refusals(&world, new), 0);
        assert!(world.sent_bytes - sent_bytes < 80 * 30_000 * 5 / 4);
    }

    /// The upgraded nodes have no quorum, so they cannot open the gate by themselves.
    #[test]
    fn nodes_without_a_record_link_with_each_other_and_let_the_previous_version_join() {
        let mut world = TestCluster::of_version_0_4(5, ASSUMED_LEVEL - 1);
        world.run(20_000);
        world.partition(&[0, 1], &[2, 3, 4]);
        [0, 1].into_iter().for_each(|node| world.upgrade(node));
        world.put(0, "notes/a", json!({ "n": 1 }));
        world.run(5_000);
        assert!(world.replica(1).view("notes/a").is_some());
        assert_eq!(world.replica(1).members().gate.opened, ASSUMED_LEVEL - 1);

        world.old_nodes.insert(5);
        world.cut.extend([(2, 5), (3, 5), (4, 5)]);
        let new = world.join_as("new");
        // Its first join is interrupted when it knows the cluster, and has no data.
        while world.replica(new).cluster().is_none() {
            world.deliver(0, new);
            world.deliver(new, 0);
        }
        assert!(!world.replica(new).membership().has_data());
        world.restart(new, None);
        world.run(10_000);
        assert!(world.replica(new).view("notes/a").is_some());
        assert_eq!(world.replica(new).members().gate.recorded(), ASSUMED_LEVEL);
    }
}
