//! Tests of whole transports on loopback, where a node without a listener stands for a host behind NAT. Also tests of
//! the parts that get the time as an argument.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Reachability::{BehindNat, Reachable, Unknown};

use super::dial_back::DialBack;
use super::reachability::ReachabilityTracker;
use super::routes::CircuitPlanner;
use crate::net::backoff::Backoff;
use crate::net::own_addresses::OwnAddresses;
use crate::net::tests::{Node, config, key, noise, wait_until};
use crate::net::{Config, LinkId, NetworkKeys, PeerInfo, RelayRank, start};
use crate::secret::Secret;

/// It accepts the keys 1 and 2.
async fn hub(seed: u8) -> Node {
    let keys = NetworkKeys { next: vec![Secret::new(&[2; 32])], ..key(1) };
    Node::start(Config { keys: Some(keys), ..config(seed) }).await
}

fn leaf(seed: u8, key_byte: u8, hubs: &[&Node]) -> Node {
    let seeds = hubs.iter().map(|hub| hub.address.clone()).collect();
    let (handle, events) =
        start(Config { listen: Vec::new(), seeds, keys: Some(key(key_byte)), ..config(seed) }).unwrap();
    handle.set_relays(BTreeMap::from([(hubs[0].id, RelayRank::Near)]));
    Node { id: handle.local_id(), handle, events, address: String::new() }
}

fn introduce(members: &[&Node]) {
    members
        .iter()
        .for_each(|node| node.handle.set_address_book(members.iter().map(|it| (it.id, Vec::new())).collect()));
}

fn has_peer(node: &Node, peer: &Node, holds: impl Fn(&PeerInfo) -> bool) -> bool {
    node.handle.peers().iter().any(|row| row.peer == peer.id && holds(row))
}

#[tokio::test]
async fn two_nodes_that_cannot_be_dialled_link_through_a_relay_and_leave_it_when_it_is_silent() {
    let first = hub(1).await;
    let second = hub(2).await;
    let mut alice = leaf(3, 1, &[&first, &second]);
    let mut bob = leaf(4, 1, &[&first, &second]);
    // So only Alice opens circuits.
    bob.handle.set_relays(BTreeMap::new());
    introduce(&[&first, &second, &alice, &bob]);
    let link = alice.link_up(bob.id).await;
    alice.handle.send(bob.id, link, noise(600_000)).unwrap();
    assert!(bob.message().await.1[..] == noise(600_000)[..]);
    assert!(first.handle.statistics().relayed_bytes > 600_000);
    wait_until(|| {
        [&first, &alice].map(|node| *node.handle.subscribe_reachability().borrow()) == [Reachable, BehindNat]
    })
    .await;
    alice.handle.set_relays(BTreeMap::from([(first.id, RelayRank::Down), (second.id, RelayRank::Far)]));
    wait_until(|| has_peer(&bob, &alice, |row| row.relay == Some(second.id))).await;
}

#[tokio::test]
async fn a_relay_serves_only_its_members() {
    let relay = hub(1).await;
    let mut member = leaf(2, 1, &[&relay]);
    let stranger = leaf(3, 1, &[&relay]);
    introduce(&[&relay, &member]);
    member.link_up(relay.id).await;
    stranger.handle.set_address_book([relay.id, member.id].map(|id| (id, Vec::new())).into());
    let refusal = format!("the relay refused: {} is not a member", stranger.id.short());
    wait_until(|| has_peer(&stranger, &member, |row| row.last_error.iter().any(|it| it.contains(&refusal)))).await;
    assert_eq!(relay.handle.statistics().relayed_bytes, 0);
    introduce(&[&relay, &member, &stranger]);
    member.link_up(stranger.id).await;
    // A circuit does not outlive the connections below it.
    relay.handle.set_keys(key(2), BTreeSet::from([member.id]));
    member.link_down(stranger.id).await;
}

#[tokio::test]
async fn the_ends_of_a_circuit_check_the_cluster_key() {
    let relay = hub(1).await;
    let member = leaf(2, 1, &[&relay]);
    let other = leaf(3, 2, &[&relay]);
    introduce(&[&relay, &member, &other]);
    wait_until(|| member.handle.statistics().refused > 0).await;
    assert_eq!(member.handle.statistics().links_up, 1);
}

#[tokio::test]
async fn a_direct_link_replaces_a_relayed_one() {
    let relay = hub(1).await;
    let target = Node::start(Config { keys: Some(key(1)), seeds: vec![relay.address.clone()], ..config(2) }).await;
    let dialler = leaf(3, 1, &[&relay]);
    introduce(&[&relay, &target, &dialler]);
    wait_until(|| has_peer(&dialler, &target, |row| row.relay.is_some())).await;
    dialler.handle.set_address_book([&relay, &target].map(|node| (node.id, vec![node.address.clone()])).into());
    wait_until(|| target.handle.shared.planner.lock().is_linked_member(&dialler.id)).await;
    assert!(has_peer(&target, &dialler, |row| row.relay.is_none()));
}

#[tokio::test]
async fn a_knock_finds_the_observed_address_and_does_not_mistake_another_node() {
    let node = hub(1).await;
    let other = hub(2).await;
    let request = |at: &Node| DialBack {
        token: node.handle.shared.dial_back_token,
        addresses: vec![at.address.replace("127.0.0.1", "127.0.0.2")],
    };
    let seen_at = "/ip4/127.0.0.1/tcp/1".parse().unwrap();
    assert!(node.address.starts_with(&request(&node).run(&seen_at).await.unwrap().to_string()));
    assert_eq!(request(&other).run(&seen_at).await, None);
    assert_eq!(node.handle.statistics().refused, 0);
}

#[test]
fn advertised_addresses_replace_the_others_and_observed_ones_are_added() {
    let announced = |advertised: &[&str]| {
        let mut own = OwnAddresses::new(advertised.iter().map(|text| text.parse().unwrap()).collect());
        own.on_listening(0, "/ip4/10.0.0.1/tcp/7".parse().unwrap());
        for text in ["10.0.0.1:7", "127.0.0.1:8", "seeds:7", "203.0.113.7:9", "203.0.113.7:9", "?"] {
            own.on_observed(text);
        }
        own.announced().iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(announced(&[]), ["/ip4/10.0.0.1/tcp/7", "/ip4/203.0.113.7/tcp/9"]);
    assert_eq!(announced(&["/dns/h1/tcp/0"]), ["/dns/h1/tcp/7"]);
}

#[test]
fn one_peer_that_keeps_failing_means_nat_until_it_has_been_away_for_long() {
    let [near, far] = [1, 2].map(|n| (NodeId([n; 32]), LinkId(n.into())));
    let mut reach = ReachabilityTracker::default();
    let both = BTreeMap::from([near, far]);
    assert_eq!(reach.take_due_requests(&both, 0), [near, far]);
    reach.on_answer(&near.0, near.1, Some(true), 0);
    for (now, answer, expected) in [(0, Some(false), Unknown), (5_000, None, Unknown), (10_000, Some(false), BehindNat)]
    {
        reach.on_answer(&far.0, far.1, answer, now);
        assert_eq!((reach.reachability(), reach.take_due_requests(&both, now)), (expected, vec![]));
        assert!(reach.next_due_ms(now).is_some_and(|at| at <= now + 5_000));
        assert_eq!(reach.take_due_requests(&both, now + 5_000), [far]);
    }
    for now in [15_000, 30_000, 45_000, 60_000] {
        reach.on_answer(&far.0, far.1, Some(false), now);
        reach.take_due_requests(&both, now);
    }
    for (now, expected) in [(100_000, BehindNat), (700_000, Reachable)] {
        assert_eq!((reach.take_due_requests(&BTreeMap::from([near]), now), reach.reachability()), (vec![], expected));
    }
}

#[test]
fn two_timeouts_count_only_until_the_peer_succeeds_or_its_link_ends() {
    let [near, far] = [1, 2].map(|n| (NodeId([n; 32]), LinkId(n.into())));
    let both = BTreeMap::from([near, far]);
    let after_timeouts = || {
        let mut reach = ReachabilityTracker::default();
        reach.take_due_requests(&both, 0);
        reach.on_answer(&near.0, near.1, Some(true), 0);
        reach.on_answer(&far.0, far.1, Some(false), 3_000);
        reach.on_answer(&far.0, far.1, Some(false), 6_500);
        assert_eq!(reach.reachability(), BehindNat);
        reach
    };

    let mut reach = after_timeouts();
    assert_eq!(reach.take_due_requests(&both, 7_500), [far]);
    reach.on_answer(&far.0, far.1, Some(true), 7_600);
    assert_eq!(reach.reachability(), Reachable);

    let mut reach = after_timeouts();
    reach.take_due_requests(&BTreeMap::from([near]), 7_000);
    assert_eq!(reach.reachability(), Reachable);
}

#[test]
fn an_absent_member_is_tried_at_each_relay_and_then_rarely() {
    let [own, absent, far, near] = [1, 2, 3, 4].map(|n| NodeId([n; 32]));
    let mut routes = CircuitPlanner::new(own, Backoff::new(200, 30_000, 1));
    routes.set_relays(BTreeMap::from([(far, RelayRank::Far), (near, RelayRank::Near)]), 0);
    let mut tried = Vec::new();
    for now in (0..600_000).step_by(500) {
        tried.extend(routes.start_due_dials(&[(absent, true)], now).into_iter().map(|(_, relay)| relay));
        routes.on_dial_ended(&absent);
    }
    assert!(tried.starts_with(&[near, far, near, far]) && (40..100).contains(&tried.len()), "{}", tried.len());
}
