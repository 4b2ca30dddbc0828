//! Tests of fences. The fenced node is always the third.

use serde_json::json;

use super::{Fence, FenceState, ReplicaStatus};
use crate::clock::ReplicaId;
use crate::document::plan::Write;
use crate::document::{Address, Edit};
use crate::engine::AwaitedDurability;
use crate::engine::incident::Incident;
use crate::engine::io::Event;
use crate::engine::paxos::FieldsOutcome;
use crate::engine::paxos::lock::RequestId;
use crate::engine::session::SessionToken;
use crate::engine::test_cluster::{TestCluster, load};
use crate::engine::write::WriteError;

const FENCED: usize = 2;

fn fence(state: FenceState) -> Fence {
    Fence { replica: String::new(), version: 1, seq: 3, state, by: "ann".into(), reason: String::new(), at_ms: 0 }
}

impl TestCluster {
    fn fence(&mut self, by: usize, replica: &ReplicaId, state: FenceState) {
        self.fence_unheard_by(&[], by, replica, state);
    }

    /// Like `fence`, but does not deliver messages to the nodes in `deaf` yet.
    fn fence_unheard_by(&mut self, deaf: &[usize], by: usize, replica: &ReplicaId, state: FenceState) {
        let name = super::address(replica).unwrap();
        let ReplicaStatus { seq, fence: known, .. } = self.status(by, replica);
        let next = Fence {
            replica: replica.to_string(),
            version: known.as_ref().map_or(0, |fence| fence.version) + 1,
            seq: known.as_ref().map_or(seq, |fence| fence.seq),
            ..fence(state)
        };
        if self.get(by, name.as_str()).is_null() {
            self.put(by, name.as_str(), json!({ "node": replica.node.to_string() }));
        }
        self.next_request += 1;
        let change = super::change(RequestId(self.next_request), known.as_ref(), &next);
        assert_eq!(self.decide(by, name.as_str(), change, deaf).outcome, FieldsOutcome::Done);
    }

    fn status(&self, node: usize, replica: &ReplicaId) -> ReplicaStatus {
        self.replica(node)
            .fences()
            .replicas(self.replica(node).state())
            .find(|status| status.replica == *replica)
            .unwrap()
    }

    /// Counts the replica's quarantined batches on each of `nodes`.
    fn quarantined<const N: usize>(&self, nodes: [usize; N], replica: &ReplicaId) -> [usize; N] {
        nodes.map(|node| self.status(node, replica).quarantine.batches)
    }

    fn n<const N: usize>(&self, nodes: [usize; N]) -> [i64; N] {
        nodes.map(|node| self.get(node, "docs/a")["n"].as_i64().unwrap())
    }

    /// Creates a cluster of `n` nodes, in which the third node has made one write.
    fn with_writer(n: usize) -> (TestCluster, ReplicaId) {
        let mut world = TestCluster::new(n);
        world.settle();
        world.incr(FENCED, "docs/a", 1);
        world.settle();
        let replica = world.replica(FENCED).id();
        (world, replica)
    }

    /// The third node writes before it hears of its fence. The other nodes know of the fence before they receive the
    /// batches.
    fn with_fenced_writer() -> (TestCluster, ReplicaId) {
        let (mut world, replica) = TestCluster::with_writer(3);
        world.partition(&[0, 1], &[FENCED]);
        world.fence(0, &replica, FenceState::Fenced);
        world.settle();
        world.incr(FENCED, "docs/a", 10);
        world.incr(FENCED, "docs/a", 10);
        world.edit(FENCED, "docs/b", Edit::Set { field: "x".into(), value: json!("late") });
        (world, replica)
    }

    /// The last op of `replica` that `node` knows to be on all disks.
    fn stable_seq(&self, node: usize, replica: &ReplicaId) -> u64 {
        let at = self.replica(node);
        at.membership().stable_clock().get(at.state().replica_table().slot(replica).unwrap())
    }

    fn try_incr(&mut self) -> Result<(), WriteError> {
        let write = Write::Upsert(vec![Edit::Incr { field: "n".into(), by: 1 }]);
        let writes = [(Address::parse("docs/a").unwrap(), write)];
        let written = self.nodes[FENCED].replica.write(&writes, AwaitedDurability::Here, self.now).map(|_| ());
        self.carry_out(FENCED);
        written
    }
}

#[test]
fn no_node_applies_writes_beyond_a_fence_until_the_release() {
    let (mut world, replica) = TestCluster::with_fenced_writer();
    world.heal();
    world.settle();
    assert_eq!(world.n([0, 1]), [1, 1]);
    for node in [0, 1] {
        assert_eq!(world.get(node, "docs/b"), json!(null), "at {node}");
        assert_eq!(world.status(node, &replica).fence.unwrap().state, FenceState::Fenced);
    }
    // The other nodes continue, and the fenced one still receives their writes.
    world.incr(0, "docs/a", 100);
    world.settle();
    assert_eq!(world.n([0, 1, FENCED]), [101, 101, 121]);
    // The fenced node knows of the fence by now.
    let fenced_at = world.status(0, &replica).fence.unwrap().seq;
    assert!(matches!(world.try_incr(), Err(WriteError::Fenced { seq, .. }) if seq == fenced_at));
    world.fence(1, &replica, FenceState::Released);
    world.settle();
    assert!(world.has_converged(), "all nodes applied the quarantined writes");
    assert_eq!(world.n([0, 1, FENCED]), [121; 3]);
    world.try_incr().unwrap();
    world.settle();
    assert!(world.has_converged());
}

#[test]
fn live_batches_beyond_a_fence_are_quarantined_on_disk_and_survive_the_loss_of_their_node() {
    let (mut world, replica) = TestCluster::with_writer(3);
    // The third node writes before it hears of the decision. The other nodes already know of the decision.
    world.fence_unheard_by(&[FENCED], 0, &replica, FenceState::Fenced);
    world.drain_but(&[FENCED]);
    assert!(world.status(FENCED, &replica).fence.is_none(), "the third node does not know of its fence yet");
    world.incr(FENCED, "docs/a", 10);
    while world.deliver(FENCED, 0) || world.deliver(FENCED, 1) {}
    assert_eq!((world.n([0, 1]), world.quarantined([0, 1], &replica)), ([1, 1], [1, 1]));
    // The fenced node is gone for good. The others restart and load the batches from their disks.
    world.partition(&[0, 1], &[FENCED]);
    world.settle();
    world.restart(0, None);
    world.restart(1, None);
    world.settle();
    assert_eq!(world.quarantined([0, 1], &replica), [1, 1]);
    world.fence(1, &replica, FenceState::Released);
    world.settle();
    assert_eq!((world.n([0, 1]), world.quarantined([0, 1], &replica)), ([11, 11], [0, 0]));
}

#[test]
fn discarded_writes_are_lost_and_their_node_rebuilds_its_store_from_peers() {
    let (mut world, replica) = TestCluster::with_fenced_writer();
    world.fence(0, &replica, FenceState::Discarded);
    world.heal();
    world.settle();
    assert_eq!(world.n([0, 1]), [1, 1]);
    assert!(matches!(world.try_incr(), Err(WriteError::Fenced { state: FenceState::Discarded, .. })));
    assert!(
        world.nodes[FENCED].events.iter().any(|event| matches!(event, Event::Incident(Incident::Discarded { .. })))
    );
    // At its next start the node finds that it cannot keep its store.
    let node = world.id(FENCED);
    let disk = world.disk(FENCED);
    assert!(load(&disk).unwrap().discard_reason(&node).unwrap().contains("after seq"));
    assert_eq!(load(&world.disk(0)).unwrap().discard_reason(&world.id(0)), None);
    world.damaged = Some(crate::engine::LoadedStore::default());
    world.restart(FENCED, Some(Default::default()));
    world.settle();
    assert!(world.has_converged());
    world.try_incr().unwrap();
    world.settle();
    assert_eq!(world.n([0, 1, FENCED]), [2; 3]);
    assert!(world.has_converged(), "the node's new writes are accepted");
}

#[test]
fn writes_stay_everywhere_if_a_member_applied_them_before_it_knew_the_fence() {
    let (mut world, replica) = TestCluster::with_writer(4);
    world.partition(&[0, 1], &[FENCED, 3]);
    // After the partition, the first two nodes must still reach a majority of the three voters.
    let (reached, voters) = world.replica(0).membership().voters_reached();
    assert!(reached * 2 > voters, "{reached} of {voters}");
    world.fence(0, &replica, FenceState::Fenced);
    world.incr(FENCED, "docs/a", 10);
    world.settle();
    assert_eq!(world.n([0, 1, 3]), [1, 1, 11]);
    world.heal();
    world.settle();
    assert_eq!(world.n([0, 1, 3]), [11; 3]);
    assert!(world.has_converged());
}

#[test]
fn a_live_batch_that_one_member_applied_reaches_the_others_despite_the_fence() {
    let (mut world, replica) = TestCluster::with_writer(4);
    world.fence_unheard_by(&[FENCED, 3], 0, &replica, FenceState::Fenced);
    world.drain_but(&[FENCED, 3]);
    world.incr(FENCED, "docs/a", 10);
    while world.deliver(FENCED, 3) {}
    assert_eq!(world.n([1, 3]), [1, 11]);
    world.settle();
    assert_eq!(world.n([0, 1, 3]), [11; 3]);
    let digests = [0, 1, 3].map(|node| world.replica(node).state().digests());
    assert!(digests.iter().all(|other| *other == digests[0]), "all but the fenced one agree");
    assert_eq!(world.quarantined([0, 1, 3], &replica), [0; 3], "the batch left the quarantine");
    let fenced = |event: &Event| matches!(event, Event::Incident(Incident::Fenced { .. }));
    assert!(world.nodes[0].events.iter().any(fenced));
    world.fence(0, &replica, FenceState::Released);
    world.settle();
    assert!(world.has_converged());
    let incidents = world.replica(0).incidents().filter(|(_, incident)| matches!(incident, Incident::Fenced { .. }));
    assert_eq!(incidents.count(), 0, "the release lifts the incident");
}

#[test]
fn released_writes_become_stable_although_their_replica_has_ended() {
    let (mut world, replica) = TestCluster::with_fenced_writer();
    let written = world.replica(FENCED).own_seq();
    world.heal();
    world.settle();
    world.restart(FENCED, None);
    world.settle();
    assert_eq!(world.n([0, 1, FENCED]), [1, 1, 21]);
    world.fence(1, &replica, FenceState::Released);
    world.settle();
    assert_eq!([0, 1].map(|node| world.stable_seq(node, &replica)), [written; 2]);
}

#[test]
fn writes_beyond_a_fence_become_stable_if_another_member_brings_them_later() {
    let (mut world, replica) = TestCluster::with_writer(4);
    world.partition(&[0, 1], &[FENCED, 3]);
    world.fence(0, &replica, FenceState::Fenced);
    world.incr(FENCED, "docs/a", 10);
    let written = world.replica(FENCED).own_seq();
    world.settle();
    world.heal_but(&[(0, 3), (1, 3)]);
    world.settle();
    assert_eq!(world.n([0, 1, 3]), [1, 1, 11]);
    world.heal();
    world.settle();
    assert_eq!([0, 1].map(|node| world.stable_seq(node, &replica)), [written; 2]);
}

#[test]
fn nobody_is_away_for_lacking_the_quarantined_writes_of_a_voter() {
    let (mut world, _) = TestCluster::with_fenced_writer();
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.away_ms = 10_000);
    world.heal();
    world.run(40_000);
    assert!(world.replica(FENCED).consensus().electorate().is_local_voter());
    assert_eq!(world.n([0, 1, FENCED]), [1, 1, 21]);
    for node in [0, 1, FENCED] {
        assert!(world.replica(node).membership().away().is_empty(), "at {node}");
    }
}

#[test]
fn a_fence_allows_only_valid_state_transitions() {
    use FenceState::{Discarded, Fenced, Released};
    for (before, next, may) in [
        (None, Fenced, true),
        (None, Released, false),
        (None, Discarded, false),
        (Some(Fenced), Fenced, false),
        (Some(Fenced), Released, true),
        (Some(Fenced), Discarded, true),
        (Some(Released), Fenced, true),
        (Some(Released), Discarded, false),
        (Some(Discarded), Fenced, false),
        (Some(Discarded), Released, false),
    ] {
        assert_eq!(Fence::may_become(before.map(fence).as_ref(), next), may, "{before:?} to {next:?}");
    }
    assert_eq!(
        [Fenced, Released, Discarded].map(|state| (fence(state).bars(3), fence(state).bars(4))),
        [(false, true), (false, false), (false, true)]
    );
}

#[test]
fn many_events_do_not_displace_the_incident_of_a_fence() {
    let (mut world, fenced) = TestCluster::with_fenced_writer();
    let replica = &mut world.nodes[0].replica;
    for added in 0..2 * replica.config().limits.incidents {
        let mended = Incident::Mended { peer: fenced.node.into(), added, dropped: 0, by_majority: true };
        replica.out.raise(mended, crate::engine::Now { wall_ms: 0, mono_us: 0 });
    }
    assert_eq!(replica.incidents().count(), replica.config().limits.incidents);
    assert!(replica.incidents().any(|(_, incident)| incident.kind() == "fenced"));
}

#[test]
fn a_released_write_does_not_appear_before_its_cause() {
    let (mut world, replica) = TestCluster::with_writer(4);
    world.partition(&[3], &[0, 1]);
    world.put(3, "docs/cause", json!({}));
    while world.deliver(3, FENCED) {}
    assert_eq!(world.get(FENCED, "docs/cause"), json!({}));
    world.fence_unheard_by(&[FENCED], 0, &replica, FenceState::Fenced);
    world.incr(FENCED, "docs/a", 1);
    while world.deliver(FENCED, 0) {}
    world.partition(&[FENCED], &[0, 1]);
    world.fence(0, &replica, FenceState::Released);
    world.run(1_000);
    assert_eq!(world.n([0]), [1]);
    world.heal_but(&[(0, FENCED), (1, FENCED), (FENCED, 3)]);
    world.settle();
    assert_eq!((world.n([0]), world.get(0, "docs/cause")), ([2], json!({})));
}

#[test]
fn a_write_that_depends_on_one_beyond_a_fence_is_not_held_up() {
    let (mut world, replica) = TestCluster::with_writer(4);
    world.fence_unheard_by(&[FENCED, 3], 0, &replica, FenceState::Fenced);
    world.incr(FENCED, "docs/a", 1);
    while world.deliver(FENCED, 3) | world.deliver(FENCED, 0) {}
    world.put(3, "docs/effect", json!({}));
    while world.deliver(3, 0) {}
    assert_eq!((world.n([0]), world.get(0, "docs/effect")), ([1], json!(null)));
    world.run(200);
    assert_eq!((world.n([0]), world.get(0, "docs/effect")), ([2], json!({})));
}

#[test]
fn a_session_waits_for_fenced_writes_until_they_are_discarded() {
    let (mut world, replica) = TestCluster::with_fenced_writer();
    let token = SessionToken::of_write(replica.key(), world.replica(FENCED).own_seq());
    let is_lost = |world: &mut TestCluster| {
        world.settle();
        world.nodes[1].replica.inquire_about(&token, world.now);
        world.carry_out(1);
        world.drain_wires();
        world.replica(1).sessions().surviving_part(&token).is_some()
    };
    assert!(!is_lost(&mut world));
    world.heal();
    assert!(!is_lost(&mut world), "an operator may still release them");
    world.fence(0, &replica, FenceState::Discarded);
    assert!(is_lost(&mut world), "their node still has them, but gives them to nobody");
}
