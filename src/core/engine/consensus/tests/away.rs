//! Tests: a cluster completes more tasks than its voters have room for, while a member is away.

use std::time::Duration;

use serde_json::json;

use super::settled;
use crate::document::Write;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::samples::acquire;
use crate::engine::paxos::{Decision, FieldsOutcome, FieldsVerdict, QuorumError, QuorumReply, QuorumRequest, Take};
use crate::engine::test_cluster::TestCluster;

const REGISTERS_MAX: usize = 40;

impl TestCluster {
    fn lower_limits(&mut self) {
        for limits in self.nodes.iter_mut().map(|node| &mut node.replica.config.limits) {
            limits.registers = 8;
            limits.registers_max = REGISTERS_MAX;
            limits.away_ms = 5_000;
        }
        self.nodes.iter_mut().for_each(|node| node.replica.config.replace_voters_after_ms = 5_000);
    }

    /// Returns true if the task is done, and its priority.
    fn task(&self, node: usize, n: usize) -> Option<(bool, u64)> {
        let task = self.get(node, &format!("tasks/{n}"));
        (!task.is_null()).then(|| (task["state"] == "done", task["priority"].as_u64().unwrap_or(0)))
    }

    fn ask_of(&mut self, decision: &Decision) -> QuorumRequest {
        self.next_request += 1;
        QuorumRequest::Fields(
            decision.change(RequestId(self.next_request), self.replica(0).schemas().of("tasks").0).unwrap(),
        )
    }

    /// A claim of the task, as this node sees it.
    fn claim(&mut self, node: usize, n: usize) -> QuorumRequest {
        let take = Take { holder: "w".into(), lease: Duration::from_secs(9), request: RequestId(self.next_request) };
        assert!(!self.task(node, n).unwrap().0);
        let tests = vec![("state".into(), None)];
        let set = vec![("state".into(), Some(json!("claimed")))];
        self.ask_of(&Decision { tests, set, take: Some(take), ..Decision::default() })
    }

    fn done(&mut self, node: usize, n: usize, ask: QuorumRequest) -> FieldsVerdict {
        match self.until_answered(node, &format!("tasks/{n}"), ask, &[]) {
            Ok(QuorumReply::Fields(verdict)) if verdict.outcome == FieldsOutcome::Done => verdict,
            answer => panic!("task {n}: {answer:?}"),
        }
    }

    /// Claims and ends a task. Returns the fencing token.
    fn complete_task(&mut self, node: usize, n: usize) -> u64 {
        let claim = self.claim(node, n);
        let token = self.done(node, n, claim).register.lock.token;
        let set = vec![("state".into(), Some(json!("done")))];
        let end = Decision { set, token: Some(token), release: true, ..Decision::default() };
        let end = self.ask_of(&end);
        self.done(node, n, end);
        token
    }

    /// Completes about one task in each second. Deletes those with odd numbers. Returns the tokens.
    fn work(&mut self, node: usize, tasks: std::ops::Range<usize>) -> Vec<u64> {
        let complete = |n| {
            self.put(node, &format!("tasks/{n}"), json!({ "payload": n }));
            let token = self.complete_task(node, n);
            if n % 2 == 1 {
                self.write(node, &format!("tasks/{n}"), Write::Delete);
            }
            self.live(8);
            token
        };
        tasks.map(complete).collect()
    }
}

fn completes_tasks_without(nodes: usize, is_voter: bool) {
    let mut world = settled(nodes);
    world.lower_limits();
    let away = (0..nodes).rfind(|node| world.is_voter(*node) == is_voter).unwrap();
    let others: Vec<usize> = (0..nodes).filter(|node| *node != away).collect();
    (0..4).for_each(|n| world.put(away, &format!("tasks/{n}"), json!({ "payload": n })));
    world.settle();
    world.partition(&[away], &others);
    let tokens = world.work(others[0], 0..4 * REGISTERS_MAX);
    assert_eq!(world.voters(others[0]).len(), others.len().min(5));
    for node in others {
        assert!(
            (0..4).all(|n| world
                .replica(node)
                .consensus()
                .acceptor()
                .document_register(&format!("tasks/{n}"))
                .is_none())
        );
        // From now on, only the disks know what was freed.
        world.restart(node, None);
    }
    world.settle();

    // The member still sees the first four tasks as pending. It changes a finished and a deleted one, and adds one.
    for n in [0, 1, 999] {
        world.put(away, &format!("tasks/{n}"), json!({ "payload": n, "priority": 7 }));
    }
    world.heal();
    world.live_without_documents(|_, to| to == away, 10);
    let claims = [0, 1, 2, 3].map(|n| {
        let claim = world.claim(away, n);
        world.ask(away, &format!("tasks/{n}"), claim)
    });
    world.live_without_documents(|_, to| to == away, 10);
    world.settle();
    for (n, claim) in claims.into_iter().enumerate() {
        match world.answer(away, claim).unwrap() {
            Ok(QuorumReply::Fields(verdict)) => assert_eq!(verdict.outcome, FieldsOutcome::Differs("state".into())),
            answer => assert_eq!(answer, Err(QuorumError::Behind), "task {n}"),
        }
    }
    for node in 0..nodes {
        let shown = [0, 1, 2, 3, 999].map(|n| world.task(node, n));
        let wanted = [Some((true, 7)), None, Some((true, 0)), None, Some((false, 7))];
        assert_eq!(shown, wanted, "n{node}");
    }
    assert!(world.take(away, "tasks/2", acquire(1)) > tokens[2]);
    world.complete_task(away, 999);
    assert_eq!(world.voters(away).len(), 5);
}

#[test]
fn tasks_are_completed_while_one_of_five_voters_is_away() {
    completes_tasks_without(5, true);
}

#[test]
#[ignore = "slow"]
fn tasks_are_completed_while_a_member_replaces_the_voter_that_is_away() {
    completes_tasks_without(6, true);
}

#[test]
#[ignore = "slow"]
fn tasks_are_completed_while_a_member_without_a_vote_is_away() {
    completes_tasks_without(6, false);
}

#[test]
fn voters_keep_the_decisions_about_a_task_that_only_an_absent_member_has() {
    let mut world = settled(4);
    world.lower_limits();
    let (away, voters) = world.spare();
    world.put(away, "tasks/999", json!({ "payload": 1 }));
    let claim = world.claim(away, 999);
    let claim = world.ask(away, "tasks/999", claim);
    world.live_without_documents(|from, _| from == away, 3);
    assert!(world.answer(away, claim).unwrap().is_ok() && world.task(voters[0], 999).is_none());
    world.partition(&[away], &voters);
    world.work(voters[0], 0..2 * REGISTERS_MAX);
    world.live(600);
    assert!(world.replica(voters[0]).consensus().acceptor().document_register("tasks/999").is_some());
}

#[test]
fn three_voters_do_not_shrink_and_say_when_they_are_full() {
    let mut world = settled(3);
    world.lower_limits();
    world.partition(&[2], &[0, 1]);
    world.work(0, 1..REGISTERS_MAX);
    assert_eq!(world.until_answered(0, "l", QuorumRequest::Lock(acquire(1)), &[]), Err(QuorumError::Full));
    assert_eq!(world.voters(0).len(), 3);
    let (member, eviction) =
        world.replica(0).membership().plan_eviction(&world.id(2), "ada", RequestId(1), world.now).unwrap();
    assert_eq!(world.decide(0, member.as_str(), eviction, &[]).outcome, FieldsOutcome::Done);
}
