//! Tests: voters free unused registers, and members replace dead voters.

use folkmoot_base::session::Entry;
use serde_json::json;

use super::{acquire_briefly, settled};
use crate::crdt::Value;
use crate::document::Address;
use crate::document::plan::Write;
use crate::engine::AwaitedDurability;
use crate::engine::consensus::{Consensus, owners};
use crate::engine::members::eviction::departure_edit;
use crate::engine::paxos::acceptor::RegisterRecord;
use crate::engine::paxos::lock::{LockChange, LockVerdict, RequestId};
use crate::engine::paxos::samples::{acquire, ballot};
use crate::engine::paxos::{
    ConsensusMessage, FieldsChange, FieldsOutcome, HandoverChange, QuorumError, QuorumReply, QuorumRequest, StoreId,
    Voters,
};
use crate::engine::session::SessionToken;
use crate::engine::test_cluster::TestCluster;

/// The limit of registers in these tests. Above this limit, a voter frees unused registers.
const FEW: usize = 8;

fn world() -> TestCluster {
    world_of(3)
}

fn world_of(nodes: usize) -> TestCluster {
    let mut world = settled(nodes);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.registers = FEW);
    world
}

impl TestCluster {
    fn change(&mut self, node: usize, name: &str, change: LockChange) -> LockVerdict {
        match self.until_answered(node, name, QuorumRequest::Lock(change), &[]) {
            Ok(QuorumReply::Lock(verdict)) => verdict,
            answer => panic!("{answer:?}"),
        }
    }

    pub(super) fn take(&mut self, node: usize, name: &str, change: LockChange) -> u64 {
        match self.change(node, name, change) {
            LockVerdict::Granted(lock) => lock.token,
            other => panic!("{name}: {other:?}"),
        }
    }

    fn use_locks(&mut self, names: std::ops::Range<usize>) {
        for n in names {
            let token = self.take(n % 3, &format!("{n:04}"), acquire(1));
            self.change(n % 3, &format!("{n:04}"), LockChange::Release { token });
        }
    }

    fn registers(&self) -> usize {
        self.nodes.iter().map(|node| node.replica.consensus().acceptor().len()).max().unwrap()
    }
}

#[test]
fn voters_free_registers_of_released_locks_and_tokens_never_decrease() {
    let mut world = world();
    let first = world.take(0, "l", acquire(1));
    world.change(0, "l", LockChange::Release { token: first });
    let held = world.take(1, "held", acquire(2));
    for round in 0..4 {
        world.use_locks(100 * round..100 * (round + 1));
        world.change(1, "held", LockChange::Renew { token: held });
        world.live(100);
        assert!(world.registers() <= 4 * FEW, "{} registers after round {round}", world.registers());
    }
    assert!(matches!(world.change(2, "held", acquire(3)), LockVerdict::Held(lock) if lock.token == held));
    assert!(matches!(world.change(1, "held", LockChange::Renew { token: held }), LockVerdict::Current(_)));
    let second = world.take(2, "l", acquire(4));
    assert!(second > first, "{second}");
    assert!(matches!(world.change(0, "l", LockChange::Renew { token: first }), LockVerdict::NotHolder(_)));
}

#[test]
fn voters_free_the_register_of_a_lock_after_its_lease_ends() {
    let mut world = world();
    for n in 0..100 {
        world.take(0, &format!("{n:04}"), acquire_briefly(1));
    }
    world.live(200);
    assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
}

#[test]
fn voters_free_no_register_while_a_voter_is_unreachable() {
    let mut world = world();
    let held = world.take(0, "l", acquire(1));
    world.partition(&[2], &[0, 1]);
    world.change(0, "l", LockChange::Release { token: held });
    for n in 0..100 {
        let token = world.take(n % 2, &format!("{n:04}"), acquire(1));
        world.change(n % 2, &format!("{n:04}"), LockChange::Release { token });
    }
    world.live(100);
    assert!(world.registers() > 100, "the third voter still believes that somebody holds `l`");
    world.heal();
    world.live(200);
    assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
    assert!(world.take(2, "l", acquire(2)) > held);
}

/// Sets the decided field `host`, if its current value is `from`.
fn moves(request: u128, from: Option<&str>, to: &str) -> FieldsChange {
    let host = |host: &str| Value::encode_json(&json!(host));
    FieldsChange {
        tests: vec![("host".to_owned(), from.map(host))],
        set: vec![("host".to_owned(), Some(host(to)))],
        ..FieldsChange::read(RequestId(request))
    }
}

impl TestCluster {
    /// Writes `vms/{n}` and decides its host.
    fn place_vms(&mut self, names: std::ops::Range<usize>) {
        names.for_each(|n| self.place_vm(n % 2, n, &[]));
    }

    fn place_vm(&mut self, node: usize, n: usize, deaf: &[usize]) {
        let name = format!("vms/{n}");
        self.put(node, &name, json!({ "cores": 2 }));
        assert_eq!(self.decide(node, &name, moves(1, None, "ash"), deaf).outcome, FieldsOutcome::Done);
    }

    /// Lets time pass, but messages to `deaf` stay queued.
    fn live_but(&mut self, deaf: &[usize], steps: usize) {
        for _ in 0..steps {
            self.drain_but(deaf);
            self.advance_time(100);
        }
    }

    /// The member that is not a voter, and the voters.
    pub(super) fn spare(&self) -> (usize, Vec<usize>) {
        let (voters, others): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(|node| self.is_voter(*node));
        (others[0], voters)
    }

    fn declare_host(&mut self) {
        self.put(0, "schemas/vms", json!({ "definition": { "fields": { "host": { "type": "quorum" } } } }));
        self.settle();
    }
}

#[test]
fn decided_fields_stay_when_voters_free_their_register() {
    let mut world = world();
    world.declare_host();
    world.place_vms(0..100);
    world.live(400);
    assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
    assert!((0..3).all(|node| world.replica(node).consensus().acceptor().document_register("vms/7").is_none()));
    let stale = world.decide(1, "vms/7", moves(2, None, "oak"), &[]).outcome;
    assert_eq!(stale, FieldsOutcome::Differs("host".to_owned()));
    assert_eq!(world.decide(2, "vms/7", moves(3, Some("ash"), "elm"), &[]).outcome, FieldsOutcome::Done);
    // Acquiring the lock is enough to create the register again, with its decided fields.
    world.take(0, "vms/8", acquire(1));
    assert_eq!(world.decide(0, "vms/8", moves(4, None, "oak"), &[]).outcome, FieldsOutcome::Held);
    world.settle();
    assert!((0..3).all(|node| world.get(node, "vms/7")["host"] == "elm" && world.get(node, "vms/8")["host"] == "ash"));
}

#[test]
#[ignore = "slow"]
fn voters_free_the_registers_of_deleted_documents() {
    let mut world = world();
    world.declare_host();
    for round in 0..6 {
        let names = 100 * round..100 * (round + 1);
        world.place_vms(names.clone());
        names.for_each(|n| world.write(2, &format!("vms/{n}"), Write::Delete));
        world.live(200);
        assert!(world.registers() <= 200, "{} registers after round {round}", world.registers());
    }
}

#[test]
fn voters_keep_decided_fields_until_every_member_has_them() {
    let mut world = world_of(4);
    world.declare_host();
    let (spare, voters) = world.spare();
    world.put(0, "vms/7", json!({ "cores": 2 }));
    world.settle();
    world.partition(&[spare], &voters);
    assert_eq!(world.decide(voters[0], "vms/7", moves(1, None, "ash"), &[]).outcome, FieldsOutcome::Done);
    world.write(voters[1], "vms/7", Write::Delete);
    for n in 0..100 {
        let token = world.take(voters[0], &format!("{n:04}"), acquire(1));
        world.change(voters[0], &format!("{n:04}"), LockChange::Release { token });
    }
    world.live(400);
    assert!(
        voters.into_iter().all(|node| world.replica(node).consensus().acceptor().document_register("vms/7").is_some())
    );
    world.heal();
    world.live(2);
    // This member still shows the document without a host.
    let stale = world.decide(spare, "vms/7", moves(2, None, "oak"), &[]).outcome;
    assert_eq!(stale, FieldsOutcome::Differs("host".to_owned()));
}

/// The next document needs the register to clear the old decision, which its writer may still bring.
#[test]
fn voters_keep_the_decisions_of_a_deleted_document_while_their_writer_is_away() {
    const NAME: &str = "machines/7";
    let mut world = world_of(4);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.away_ms = 5_000);
    let (spare, voters) = world.spare();
    world.put(spare, NAME, json!({ "cores": 2 }));
    world.settle();
    let address = Address::parse(NAME).unwrap();
    let change = owners::bind_to_document(moves(1, None, "ash"), &address, None, world.replica(spare).state()).unwrap();
    assert_eq!(world.decide(spare, NAME, change, &[]).outcome, FieldsOutcome::Done);
    world.partition(&[spare], &voters);
    world.write(voters[0], NAME, Write::Delete);
    world.put(voters[0], NAME, json!({ "cores": 4 }));
    let is_kept_among_others = |world: &mut TestCluster, first: usize| {
        for n in first..first + 100 {
            let token = world.take(voters[0], &format!("{n:04}"), acquire(1));
            world.change(voters[0], &format!("{n:04}"), LockChange::Release { token });
            world.live(5);
        }
        world.live(200);
        assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
        world.replica(voters[0]).consensus().acceptor().document_register(NAME).is_some()
    };
    assert!(is_kept_among_others(&mut world, 0));
    world.heal();
    assert!(!is_kept_among_others(&mut world, 100));
    assert!((0..4).all(|node| world.get(node, NAME) == json!({ "cores": 4 })));
}

const MACHINE: &str = "machines/7";

impl TestCluster {
    /// Creates a user's document whose quorum field `host` is `ash`.
    fn create_machine(&mut self, node: usize) {
        self.put(node, "schemas/machines", json!({ "definition": { "fields": { "host": { "type": "quorum" } } } }));
        self.put(node, MACHINE, json!({ "cores": 2 }));
        self.settle();
        self.move_machine(node, moves(1, None, "ash"));
        self.settle();
    }

    fn move_machine(&mut self, node: usize, change: FieldsChange) {
        let address = Address::parse(MACHINE).unwrap();
        let change = owners::bind_to_document(change, &address, None, self.replica(node).state()).unwrap();
        assert_eq!(self.decide(node, MACHINE, change, &[]).outcome, FieldsOutcome::Done);
    }
}

#[test]
fn a_put_wins_over_a_deletion_and_its_document_gets_the_latest_decisions_back() {
    for put in [json!({ "cores": 2, "host": "ash" }), json!({ "cores": 2 })] {
        let mut world = world();
        world.create_machine(0);
        world.partition(&[2], &[0, 1]);
        world.move_machine(0, moves(2, Some("ash"), "oak"));
        world.write(0, MACHINE, Write::Delete);
        world.put(2, MACHINE, put);
        world.live(100);
        world.heal();
        world.live(150);
        for node in 0..3 {
            assert_eq!(world.get(node, MACHINE), json!({ "cores": 2, "host": "oak" }));
        }
    }
}

#[test]
fn a_late_put_brings_back_no_decision_that_the_voters_have_forgotten() {
    let mut world = world_of(4);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.away_ms = 5_000);
    let (spare, voters) = world.spare();
    world.create_machine(voters[0]);
    world.partition(&[spare], &voters);
    world.move_machine(voters[0], moves(2, Some("ash"), "oak"));
    world.write(voters[0], MACHINE, Write::Delete);
    for n in 0..100 {
        let token = world.take(voters[0], &format!("{n:04}"), acquire(1));
        world.change(voters[0], &format!("{n:04}"), LockChange::Release { token });
        world.live(5);
    }
    world.live(200);
    assert!(voters.iter().all(|node| world.replica(*node).consensus().acceptor().document_register(MACHINE).is_none()));
    world.put(spare, MACHINE, json!({ "cores": 2, "host": "ash" }));
    world.heal();
    world.live(150);
    for node in 0..4 {
        assert_eq!(world.get(node, MACHINE), json!({ "cores": 2 }));
    }
    world.move_machine(spare, moves(3, None, "elm"));
}

#[test]
fn a_put_beside_quorum_fields_is_no_edit_before_or_after_the_gate_opens() {
    let is_edit = |world: &mut TestCluster| {
        let fields = serde_json::Map::from_iter([("cores".to_owned(), json!(2))]);
        let put = [(Address::parse(MACHINE).unwrap(), Write::Put(fields))];
        let written = world.nodes[0].replica.write(&put, AwaitedDurability::Here, world.now).unwrap();
        world.carry_out(0);
        assert_eq!(written.seq.is_none(), written.put_as_edit, "only a real put writes the unchanged value");
        written.put_as_edit
    };
    let mut world = TestCluster::of_previous_level(1, Default::default());
    world.create_machine(0);
    assert!(!is_edit(&mut world));
    world.upgrade(0);
    assert!(!is_edit(&mut world));
    assert_eq!(world.get(0, MACHINE), json!({ "cores": 2, "host": "ash" }));
}

#[test]
fn a_put_does_not_bring_back_a_built_in_document_whose_decisions_are_forgotten() {
    let mut world = world();
    world.declare_host();
    world.place_vms(0..100);
    world.live(400);
    assert!(world.replica(0).consensus().acceptor().document_register("vms/7").is_none());
    world.partition(&[0], &[1, 2]);
    world.write(0, "vms/7", Write::Delete);
    world.put(1, "vms/7", json!({ "cores": 4, "host": "ash" }));
    world.heal();
    world.settle();
    assert!((0..3).all(|node| world.get(node, "vms/7").is_null()));
}

#[test]
fn a_member_replaces_a_voter_after_two_minutes() {
    let mut world = settled(4);
    let spare = (0..4).find(|node| !world.is_voter(*node)).unwrap();
    let dead = (0..4).find(|node| *node != spare).unwrap();
    let others: Vec<usize> = (0..4).filter(|node| *node != dead).collect();
    world.partition(&[dead], &others);
    world.live(1_100);
    assert!(!world.is_voter(spare), "the dead voter may come back within two minutes");
    world.live(200);
    assert!(world.is_voter(spare));
    assert_eq!(world.voters(spare).len(), 3);
    // Then another voter dies. Later both come back. The first one stays an ordinary member.
    let next = *others.iter().find(|node| **node != spare).unwrap();
    let rest: Vec<usize> = others.into_iter().filter(|node| *node != next).collect();
    world.partition(&[next], &rest);
    assert!(world.replica(spare).membership().has_quorum());
    world.heal();
    world.settle();
    assert!(!world.is_voter(dead));
}

#[test]
fn new_hosts_replace_dead_voters_of_the_same_name() {
    let mut world = settled(3);
    let mut hosts = vec![0, 1, 2];
    let token = world.take(0, "l", acquire(1));
    for round in 0..3 {
        let dead = hosts.remove(0);
        let all: Vec<usize> = (0..world.nodes.len()).filter(|node| *node != dead).collect();
        world.partition(&[dead], &all);
        world.live(20);
        let new = world.join_as(&format!("n{dead}"));
        let gone: Vec<usize> = (0..new).filter(|node| !hosts.contains(node)).collect();
        world.partition(&gone, &[new]);
        world.live(50);
        hosts.push(new);
        assert!(hosts.iter().all(|node| world.is_voter(*node)), "round {round}");
        assert_eq!(world.voters(new).len(), 3);
    }
    assert!(matches!(world.change(hosts[0], "l", acquire(2)), LockVerdict::Held(lock) if lock.token == token));
}

#[test]
fn an_attempt_starts_again_when_a_new_epoch_begins() {
    let mut world = settled(3);
    let asked = world.ask_lock(0, acquire(1));
    let epoch = world.replica(0).consensus().voters().unwrap().in_new_epoch(0).unwrap();
    let now = world.now;
    world.nodes[0].replica.with_consensus(now, |consensus, cx| consensus.on_voters(epoch.clone(), cx));
    world.carry_out(0);
    world.live(20);
    let answer = world.answer(0, asked);
    assert!(
        matches!(&answer, Some(Ok(QuorumReply::Lock(LockVerdict::Granted(lock)))) if lock.token > epoch.floor()),
        "{answer:?}"
    );
}

#[test]
fn a_write_to_a_freed_register_is_decided_although_a_new_epoch_begins() {
    let mut world = world_of(4);
    let (spare, voters) = world.spare();
    world.declare_host();
    world.place_vms(0..40);
    world.live(400);
    assert!(voters.iter().all(|node| world.replica(*node).consensus().acceptor().document_register("vms/7").is_none()));
    // After a read, the write needs no `Prepare`. So its first attempt proposes a value in the old epoch.
    world.decide(spare, "vms/7", FieldsChange::read(RequestId(2)), &[]);
    world.drain_wires();
    let epoch = world.replica(spare).consensus().voters().unwrap().in_new_epoch(0).unwrap();
    let now = world.now;
    for node in voters {
        world.nodes[node].replica.with_consensus(now, |consensus, cx| consensus.on_voters(epoch.clone(), cx));
        world.carry_out(node);
    }
    assert_eq!(world.decide(spare, "vms/7", moves(3, Some("ash"), "elm"), &[]).outcome, FieldsOutcome::Done);
    world.settle();
    assert!((0..4).all(|node| world.get(node, "vms/7")["host"] == "elm"));
}

#[test]
fn voters_keep_decided_fields_until_a_returning_evicted_member_has_them() {
    let mut world = world_of(4);
    world.declare_host();
    let (spare, voters) = world.spare();
    world.edit(voters[0], &format!("members/{}", world.id(spare)), departure_edit());
    world.settle();
    (0..60).for_each(|n| world.place_vm(voters[0], n, &[spare]));
    world.live_but(&[spare], 200);
    let before = world.registers();
    assert!(before >= 60, "{before} registers");
    world.live(200);
    assert!(world.registers() < before, "{} registers", world.registers());
}

#[test]
fn a_crowded_voter_frees_registers_soon_after_a_lost_member_is_evicted() {
    let mut world = world_of(4);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.registers_max = 100);
    world.declare_host();
    let (spare, voters) = world.spare();
    world.partition(&[spare], &voters);
    (0..60).for_each(|n| world.place_vm(voters[0], n, &[]));
    world.live(100);
    // These registers are used in the current epoch, too.
    for n in 0..60 {
        world.decide(voters[0], &format!("vms/{n}"), moves(2, Some("ash"), "elm"), &[]);
    }
    world.edit(voters[0], &format!("members/{}", world.id(spare)), departure_edit());
    world.live(1_500);
    assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
}

impl TestCluster {
    /// Uses locks while voter 2 does not answer. Returns a voter that waits for an answer about its idle registers.
    fn until_pass(&mut self) -> usize {
        for n in 0..100 {
            let name = format!("{n:04}");
            let answer = self.until_answered(0, &name, QuorumRequest::Lock(acquire(1)), &[2]);
            let Ok(QuorumReply::Lock(LockVerdict::Granted(lock))) = answer else { panic!("{answer:?}") };
            self.until_answered(0, &name, QuorumRequest::Lock(LockChange::Release { token: lock.token }), &[2])
                .unwrap();
        }
        for _ in 0..1_000 {
            self.live_but(&[2], 1);
            if let Some(node) = (0..2).find(|node| self.replica(*node).consensus().due_us() < u64::MAX) {
                return node;
            }
        }
        panic!("no voter frees registers");
    }
}

#[test]
fn a_voter_with_few_registers_needs_no_tick() {
    let mut world = world();
    world.until_pass();
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.registers = 1_000);
    world.live_but(&[2], 20);
    assert!((0..3).all(|node| world.replica(node).consensus().due_us() == u64::MAX));
}

#[test]
fn a_late_answer_does_not_count_for_the_next_registers() {
    let mut world = world();
    let node = world.until_pass();
    let before = world.replica(node).consensus().acceptor().len();
    let version = world.replica(node).consensus().voters().unwrap().version;
    let voter = world.id(2);
    let first = "guard/earlier".to_owned();
    let late = ConsensusMessage::Agreed { version, store: world.store(2), first, registers: Vec::new() };
    let now = world.now;
    world.nodes[node].replica.with_consensus(now, |consensus, cx| consensus.handle_message(voter, late, cx));
    world.carry_out(node);
    world.drain_wires();
    let after = world.replica(node).consensus().acceptor().len();
    assert!(after < before, "{before} registers before, {after} after");
}

impl TestCluster {
    /// Lets time pass, but drops all batches and cells on the links for which `is_cut` is true.
    pub(super) fn live_without_documents(&mut self, is_cut: impl Fn(usize, usize) -> bool, steps: usize) {
        for _ in 0..steps {
            while let Some(((from, to), wire)) = self.wires.iter_mut().find(|(_, wire)| !wire.is_empty()) {
                let from = *from;
                let to = *to;
                let kind = crate::engine::message::Message::kind(&wire[0].1);
                if is_cut(from, to) && ["batch", "sync start", "sync chunk"].contains(&kind) {
                    wire.pop_front();
                } else {
                    self.deliver(from, to);
                }
            }
            self.advance_time(100);
        }
        // A real link loses no messages, so a catch-up waits long for its cells. End the sessions that have lost some.
        let now = self.now;
        for node in self.nodes.iter_mut() {
            if let Some((peer, session)) = node.replica.sync().puller().session() {
                let gone = crate::engine::message::Message::SyncGone { session };
                node.replica
                    .with_sync(now, |sync, cx| sync.handle_message(peer, gone, &Default::default(), cx))
                    .unwrap();
            }
        }
    }
}

#[test]
fn a_member_catches_up_before_it_becomes_a_voter() {
    let mut world = world_of(1);
    world.declare_host();
    (0..40).for_each(|n| world.place_vm(0, n, &[]));
    world.live(200);
    assert!(world.replica(0).consensus().acceptor().document_register("vms/7").is_none());
    let new = ["a", "b", "c"].map(|name| world.join_as(name));
    // The new members have each other's documents, but not those of the voter.
    world.live_without_documents(|from, _| from == 0, 50);
    assert_eq!(world.voters(0).len(), 1);
    // The new member with the highest id still lacks the documents when the other two become voters.
    let slow = new.into_iter().max_by_key(|node| world.id(*node)).unwrap();
    world.live_without_documents(|_, to| to == slow, 100);
    assert!(world.voters(0).len() == 3 && !world.is_voter(slow));
    let asked = world.ask(slow, "vms/7", QuorumRequest::Fields(moves(2, None, "oak")));
    world.live_without_documents(|_, to| to == slow, 100);
    assert_eq!(world.answer(slow, asked), Some(Err(QuorumError::Behind)));
    world.settle();
    let stale = world.decide(slow, "vms/7", moves(3, None, "oak"), &[]).outcome;
    assert_eq!(stale, FieldsOutcome::Differs("host".to_owned()));
}

#[test]
fn a_voter_with_another_store_returns_only_when_it_knows_the_voters() {
    let mut world = settled(3);
    let leader = (0..3).min_by_key(|node| world.id(*node)).unwrap();
    let peer = world.id((leader + 1) % 3);
    world.set(leader, &format!("members/{peer}"), "acceptor", StoreId([7; 16]).to_string());
    let version = world.replica(leader).consensus().voters().unwrap().version;
    for (known, begins) in [(version - 1, false), (version, true)] {
        let replica = &mut world.nodes[leader].replica;
        let now = world.now;
        replica.peers.get_mut(&peer).unwrap().voters = known;
        replica.with_consensus(now, Consensus::adjust_voters);
        assert_eq!(replica.consensus().due_us() < u64::MAX, begins);
    }
}

#[test]
fn a_change_of_voters_ends_although_the_voters_are_full() {
    let mut world = settled(3);
    // Voters 0 and 1 have different registers.
    for (away, names) in [(1, 0..15), (0, 15..30)] {
        world.partition(&[away], &[1 - away, 2]);
        for n in names {
            world.take(2, &format!("{n:04}"), acquire(1));
        }
        world.heal();
        world.live(10);
    }
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.registers_max = 16);
    world.partition(&[2], &[0, 1]);
    world.live(20);
    let new = world.join_as("n2");
    world.partition(&[2], &[new]);
    world.live(100);
    assert!(world.is_voter(new) && world.voters(0).len() == 3);
}

#[test]
fn a_former_voter_removes_its_registers_in_steps_before_it_returns() {
    let mut world = settled(3);
    let held = RegisterRecord { promised: ballot(1, 1), accepted: None };
    let now = world.now;
    let former = world.id(2);
    let replica = &mut world.nodes[2].replica;
    (0..5_000).for_each(|n| replica.consensus.acceptor.restore(&format!("guard/{n:04}"), held.clone()));
    let known = replica.consensus().voters().unwrap();
    let set = known.set.iter().filter(|voter| voter.node != former).copied().collect();
    let voters = Voters { version: known.version + 1, set, next: None };
    replica.with_consensus(now, |consensus, cx| consensus.on_voters(voters, cx));
    world.carry_out(2);
    let old = |world: &TestCluster| {
        (0..5_000).filter(|n| world.replica(2).consensus().acceptor().get(&format!("guard/{n:04}")).is_some()).count()
    };
    let mut before = 5_000;
    for _ in 0..100 {
        let left = old(&world);
        assert!(before - left < 2_500 && (left == 0 || !world.is_voter(2)), "{before} registers, then {left}");
        before = left;
        world.live(1);
    }
    assert!(world.is_voter(2));
}

#[test]
fn a_lock_is_freed_only_when_the_freed_clock_covers_the_writes_of_its_holder() {
    let mut world = world();
    let token = world.take(0, "l", acquire(1));
    world.set(0, "notes/1", "n", 1);
    let writer = world.replica(0).id();
    let seq = world.replica(0).own_seq();
    let mut next = world.replica(0).sessions().hand_over(&SessionToken::default(), None);
    // A lost write that the holder has only read must not keep the register.
    next.writes.add([Entry { key: 7, seq: 7, is_own: false }]);
    let handover = HandoverChange { next, ..HandoverChange::default() };
    world.until_answered(0, "l", QuorumRequest::Handover(LockChange::Release { token }, handover), &[]).unwrap();
    for round in 0..2 {
        world.use_locks(100 * round..100 * (round + 1));
        world.live(100);
    }
    for replica in (0..3).map(|node| world.replica(node)) {
        let slot = replica.state().replica_table().slot(&writer).unwrap();
        assert!(!replica.consensus().has_accepted("l"));
        assert!(replica.consensus().freed_clock().get(slot) >= seq);
    }
}

#[test]
fn a_lock_stays_while_a_write_of_its_holder_is_lost() {
    let mut world = world();
    let token = world.take(0, "l", acquire(1));
    let mut handover = HandoverChange::default();
    handover.next.writes = SessionToken::of_write(7, 7);
    world.until_answered(0, "l", QuorumRequest::Handover(LockChange::Release { token }, handover), &[]).unwrap();
    for n in 0..100 {
        world.use_locks(n..n + 1);
        world.live(5);
    }
    world.live(200);
    assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
    assert!(world.replica(0).consensus().has_accepted("l"));
}

#[test]
fn the_lock_of_a_dead_holder_keeps_its_warning_while_a_member_is_away() {
    let mut world = world_of(4);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.away_ms = 5_000);
    let (voters, away): (Vec<usize>, Vec<usize>) = (0..4).partition(|node| world.is_voter(*node));
    world.take(away[0], "l", acquire_briefly(1));
    world.partition(&away, &voters);
    let is_kept_among_others = |world: &mut TestCluster, first: usize| {
        for n in first..first + 100 {
            let token = world.take(voters[0], &format!("{n:04}"), acquire(1));
            world.change(voters[0], &format!("{n:04}"), LockChange::Release { token });
            world.live(5);
        }
        world.live(200);
        assert!(world.registers() <= 4 * FEW, "{} registers", world.registers());
        world.replica(voters[0]).consensus().has_accepted("l")
    };
    assert!(is_kept_among_others(&mut world, 0));
    world.heal();
    assert!(!is_kept_among_others(&mut world, 100));
}

#[test]
fn a_burst_of_other_locks_does_not_push_out_the_lock_of_a_dead_holder() {
    let mut world = world_of(4);
    world.nodes.iter_mut().for_each(|node| node.replica.config.limits.away_ms = 5_000);
    let (voters, away): (Vec<usize>, Vec<usize>) = (0..4).partition(|node| world.is_voter(*node));
    world.take(away[0], "l", acquire_briefly(1));
    world.partition(&away, &voters);
    world.live(200);
    for round in 0..3 {
        // Each burst has more registers than the voters keep for warnings.
        for n in 0..20 * FEW {
            let name = format!("{round}-{n}");
            let token = world.take(voters[0], &name, acquire(1));
            world.change(voters[0], &name, LockChange::Release { token });
        }
        world.live(50);
    }
    world.live(200);
    assert!(world.registers() <= 20 * FEW, "{} registers", world.registers());
    assert!(world.replica(voters[0]).consensus().has_accepted("l"));
}
