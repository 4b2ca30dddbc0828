//! A holder that is far from the voters keeps its lock, and can write under it, while all other nodes ask for the lock.

use std::collections::BTreeMap;

use super::*;
use crate::engine::paxos::Confirmation;

const NODES: usize = 7;
const STEP_MS: u64 = 10;
/// A node asks this often whether a waiting request has got the lock.
const POLL_MS: u64 = 400;

/// A cluster in which each link of a far node is slow.
struct SlowLinks {
    world: TestCluster,
    far: Vec<usize>,
    round_trip_ms: u64,
    /// For each wire, the times at which its messages arrive.
    arrivals_ms: BTreeMap<(usize, usize), VecDeque<u64>>,
}

impl SlowLinks {
    fn now_ms(&self) -> u64 {
        self.world.now.mono_ms()
    }

    fn step(&mut self) {
        while let Some((from, to)) = self.next_arrival() {
            self.world.deliver(from, to);
        }
        self.world.advance_time(STEP_MS);
    }

    fn next_arrival(&mut self) -> Option<(usize, usize)> {
        let now_ms = self.now_ms();
        for (&(from, to), wire) in &self.world.wires {
            let is_slow = self.far.contains(&from) || self.far.contains(&to);
            let delay_ms = if is_slow { self.round_trip_ms / 2 } else { STEP_MS };
            self.arrivals_ms.entry((from, to)).or_default().resize(wire.len(), now_ms + delay_ms);
        }
        self.arrivals_ms.iter_mut().find_map(|(pair, times)| times.pop_front_if(|at| *at <= now_ms).map(|_| *pair))
    }
}

/// A client that sends its next request a while after the answer to the last one.
struct Client {
    node: usize,
    pause_ms: u64,
    request: Box<dyn FnMut(&mut TestCluster) -> QuorumRequest>,
    asked: Option<QuorumRequestId>,
    /// The time of its last request or answer.
    since_ms: u64,
    /// The time that each of its requests has taken.
    times_ms: Vec<u64>,
    failures: Vec<QuorumResult>,
}

impl Client {
    fn new(node: usize, pause_ms: u64, request: impl FnMut(&mut TestCluster) -> QuorumRequest + 'static) -> Self {
        let request = Box::new(request);
        Self { node, pause_ms, request, asked: None, since_ms: 0, times_ms: Vec::new(), failures: Vec::new() }
    }

    fn step(&mut self, world: &mut TestCluster) {
        let now_ms = world.now.mono_ms();
        let Some(asked) = self.asked else {
            if now_ms >= self.since_ms + self.pause_ms {
                let request = (self.request)(world);
                (self.asked, self.since_ms) = (Some(world.ask(self.node, "l", request)), now_ms);
            }
            return;
        };
        let Some(answer) = world.answer(self.node, asked) else { return };
        self.times_ms.push(now_ms - self.since_ms);
        if matches!(answer, Err(_) | Ok(QuorumReply::Lock(LockVerdict::NotHolder(_) | LockVerdict::Granted(_)))) {
            self.failures.push(answer);
        }
        (self.asked, self.since_ms) = (None, now_ms);
    }
}

#[derive(Clone, Copy, Debug)]
struct Case {
    holder_votes: bool,
    /// The number of voters, apart from the holder, whose links are as slow as the holder's.
    far_voters: usize,
    round_trip_ms: u64,
    /// If true, the other nodes wait in the queue. Otherwise they try to get the lock again and again.
    waits: bool,
}

/// Runs the holder's writes, the holder's renewals, and a rival at each other node. Returns them in this order.
fn contend(Case { holder_votes, far_voters, round_trip_ms, waits }: Case, seconds: u64) -> Vec<Client> {
    let mut world = settled(NODES);
    let holder = (0..NODES).find(|node| world.is_voter(*node) == holder_votes).unwrap();
    let token = world.granted(holder, acquire(100));
    world.drain_wires();
    let others = (0..NODES).filter(|node| *node != holder);
    let far = others.clone().filter(|node| world.is_voter(*node)).take(far_voters).chain([holder]).collect();
    let mut links = SlowLinks { world, far, round_trip_ms, arrivals_ms: BTreeMap::new() };
    // The nodes measure their links meanwhile.
    (0..3_000 / STEP_MS).for_each(|_| links.step());

    let write = move |world: &mut TestCluster| {
        world.incr(holder, "accounts/ada", 1);
        let seq = Some(world.replica(holder).own_seq());
        QuorumRequest::Confirm(Confirmation { token, seq, ..Confirmation::default() })
    };
    let renew = move |_: &mut TestCluster| QuorumRequest::Lock(LockChange::Renew { token });
    let mut clients = vec![Client::new(holder, 200, write), Client::new(holder, 3_000, renew)];
    // The pauses differ, so that the requests meet in ever new orders.
    let pause_ms = |node| POLL_MS + node as u64 * STEP_MS;
    let waiter = |node| {
        let mut joins = Some(QuorumRequest::Lock(queue(node as u128)));
        Client::new(node, pause_ms(node), move |_| joins.take().unwrap_or(QuorumRequest::Peek))
    };
    let tries = |node| Client::new(node, pause_ms(node), move |_| QuorumRequest::Lock(acquire(node as u128)));
    clients.extend(others.map(|node| if waits { waiter(node) } else { tries(node) }));
    for _ in 0..seconds * 1_000 / STEP_MS {
        clients.iter_mut().for_each(|client| client.step(&mut links.world));
        links.step();
    }
    clients
}

fn assert_all_are_served(case: Case) {
    let failures = Vec::from_iter(contend(case, 8).into_iter().map(|client| client.failures));
    assert!(failures.iter().all(Vec::is_empty), "{case:?}: {failures:?}");
}

#[test]
fn a_distant_holder_keeps_its_lock_while_all_other_nodes_try_to_get_it() {
    assert_all_are_served(Case { holder_votes: true, far_voters: 0, round_trip_ms: 300, waits: false });
}

#[test]
#[ignore = "slow"]
fn the_holder_and_its_rivals_are_served_wherever_the_voters_are() {
    for (holder_votes, waits) in [(false, false), (false, true), (true, false), (true, true)] {
        for (far_voters, round_trip_ms) in [(0, 100), (2, 100), (4, 100), (0, 300), (2, 300), (4, 300)] {
            assert_all_are_served(Case { holder_votes, far_voters, round_trip_ms, waits });
        }
    }
}

#[test]
fn the_waiters_in_the_queue_do_not_delay_the_writes_of_a_distant_holder() {
    for (holder_votes, far_voters) in [(false, 4), (true, 0)] {
        let round_trip_ms = 600;
        let [writes, renewals, ..] = &contend(Case { holder_votes, far_voters, round_trip_ms, waits: true }, 15)[..]
        else {
            panic!("the holder has two clients")
        };
        assert!(writes.failures.is_empty() && renewals.failures.is_empty());
        // A write needs one round trip, and it may have to wait for a renewal. The first ones meet the waiters' arrival.
        let last_ms = &writes.times_ms[writes.times_ms.len() - 4..];
        assert!(last_ms.iter().all(|ms| *ms <= 2 * (round_trip_ms + 2 * STEP_MS)), "{:?}", writes.times_ms);
    }
}
