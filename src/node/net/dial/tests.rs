//! Tests of the planner. Each test sets the time itself.

use super::*;

fn node(n: u8) -> NodeId {
    NodeId([n; 32])
}

fn addr(n: u16) -> Multiaddr {
    format!("/ip4/10.0.0.1/tcp/{n}").parse().unwrap()
}

fn planner(seeds: Vec<(Multiaddr, Option<NodeId>)>) -> DialPlanner {
    DialPlanner::new(node(0), seeds, &TransportLimits::default(), 42)
}

fn with_book(peers: &[u8]) -> DialPlanner {
    let mut planner = planner(Vec::new());
    planner.set_address_book(peers.iter().map(|n| (node(*n), vec![addr(u16::from(*n))])).collect(), 0);
    planner
}

fn targets(dials: Vec<Dial>) -> Vec<DialTarget> {
    dials.into_iter().map(|dial| dial.target).collect()
}

/// Makes every attempt to dial peer 1 fail until `end`. Returns the times between the starts of attempts.
fn gaps(planner: &mut DialPlanner, end: u64) -> Vec<u64> {
    let mut now = 0;
    let mut last = None;
    let mut gaps = Vec::new();
    while now < end {
        if !planner.start_due_dials(now).is_empty() {
            gaps.extend(last.map(|last| now - last));
            last = Some(now);
            planner.on_dial_failed(&DialTarget::Peer(node(1)), "refused", now + 1);
        }
        now = planner.next_due_ms().unwrap().max(now + 1);
    }
    gaps
}

#[test]
fn failures_double_the_wait_up_to_a_limit_and_dialling_never_stops() {
    let gaps = gaps(&mut with_book(&[1]), 3_600_000);
    assert!(gaps[0] >= 100 && gaps[0] <= 200, "{gaps:?}");
    assert!(gaps.iter().all(|gap| *gap <= 30_000));
    assert!(gaps[10..].iter().all(|gap| *gap >= 15_000));
    assert!(gaps.len() >= 120, "still dialled after an hour");
}

#[test]
fn urgency_caps_every_wait_at_a_second() {
    let mut planner = with_book(&[1]);
    gaps(&mut planner, 600_000);
    assert!(planner.next_due_ms().unwrap() > 601_000);
    planner.set_urgent(true, 600_000);
    assert!(planner.next_due_ms().unwrap() <= 601_000);
    assert!(gaps(&mut planner, 900_000)[1..].iter().all(|gap| *gap <= 1_000));
}

#[test]
fn a_member_that_is_off_for_hours_is_dialled_every_five_to_ten_seconds() {
    let mut planner = with_book(&[1]);
    planner.set_urgent(true, 0);
    let gaps = gaps(&mut planner, 8 * 3_600_000);
    assert!(gaps.iter().rev().take(100).all(|gap| (5_000..=10_000).contains(gap)));
}

#[test]
fn the_backoff_counts_from_the_start_of_an_attempt() {
    let mut planner = with_book(&[1]);
    planner.set_urgent(true, 0);
    assert_eq!(planner.start_due_dials(0).len(), 1);
    assert!(planner.start_due_dials(5_000).is_empty(), "one attempt at a time");
    planner.on_dial_failed(&DialTarget::Peer(node(1)), "timed out", 1_500);
    assert_eq!(planner.next_due_ms(), Some(1_550));
}

#[test]
fn each_of_many_unreachable_members_gets_its_turn_and_a_full_planner_does_not_wake() {
    let mut planner = with_book(&Vec::from_iter(1..=250));
    planner.set_urgent(true, 0);
    let mut dialled = BTreeSet::new();
    for round in 0..250u64.div_ceil(DIALS_MAX as u64) {
        let dials = targets(planner.start_due_dials(round * 2_000));
        assert_eq!((dials.len(), planner.next_due_ms()), (DIALS_MAX, None));
        for target in dials {
            planner.on_dial_failed(&target, "timed out", round * 2_000 + 1_500);
            dialled.insert(target);
        }
    }
    assert_eq!(dialled.len(), 250);
}

#[test]
fn a_seed_is_dialled_every_second_even_without_a_partition() {
    for id in [None, Some(node(1))] {
        let mut planner = planner(vec![(addr(1), id)]);
        for _ in 0..10 {
            let now = planner.next_due_ms().unwrap();
            let dial = planner.start_due_dials(now).remove(0);
            planner.on_dial_failed(&dial.target, "refused", now);
            assert!(planner.next_due_ms().unwrap() <= now + URGENT_MS_MAX);
        }
    }
}

#[test]
fn a_stable_link_is_redialled_at_once_and_a_flapping_link_later() {
    let mut planner = with_book(&[1]);
    let mut now = 0;
    for flap in 0..6 {
        now = planner.next_due_ms().unwrap();
        assert_eq!(planner.start_due_dials(now).len(), 1, "flap {flap}");
        planner.on_connected(node(1), Some(&DialTarget::Peer(node(1))), now);
        planner.on_link_up(node(1), now);
        planner.on_link_down(node(1), false, "closed", now + 10);
    }
    assert!(planner.next_due_ms().unwrap() >= now + 1_000);
    now = planner.next_due_ms().unwrap();
    planner.start_due_dials(now);
    planner.on_connected(node(1), None, now);
    planner.on_link_up(node(1), now);
    planner.on_link_down(node(1), true, "lost", now + 60_000);
    planner.on_disconnected(node(1), "lost", now + 60_000);
    assert!(planner.next_due_ms().unwrap() <= now + 60_000 + FIRST_JITTER_MS);
}

#[test]
fn a_connection_that_closes_without_a_link_increases_the_backoff() {
    let mut planner = with_book(&[1]);
    let mut now = 0;
    for _ in 0..8 {
        now = planner.next_due_ms().unwrap();
        planner.start_due_dials(now);
        planner.on_connected(node(1), None, now);
        planner.on_disconnected(node(1), "closed", now);
    }
    assert!(planner.next_due_ms().unwrap() >= now + 10_000);
}

#[test]
fn a_blocked_peer_is_not_dialled_until_it_is_unblocked() {
    let mut planner = with_book(&[1, 2]);
    planner.set_blocked([node(1)].into(), 0);
    assert_eq!(targets(planner.start_due_dials(0)), [DialTarget::Peer(node(2))]);
    assert!(!planner.admits(&node(1)));
    assert_eq!(planner.next_due_ms(), None);
    planner.set_blocked(BTreeSet::new(), 90_000);
    assert_eq!(targets(planner.start_due_dials(90_000)), [DialTarget::Peer(node(1))]);
}

#[test]
fn only_allowed_peers_are_dialled_and_never_this_node() {
    let mut planner = with_book(&[0, 1, 2]);
    planner.allow = Some([node(0), node(2)].into());
    planner.on_discovered(node(3), vec![addr(3)], 0);
    assert_eq!(targets(planner.start_due_dials(0)), [DialTarget::Peer(node(2))]);
}

#[test]
fn the_id_of_a_seed_is_remembered_until_another_node_answers() {
    let mut planner = planner(vec![(addr(7), None)]);
    assert_eq!(targets(planner.start_due_dials(0)), [DialTarget::Seed(0)]);
    planner.on_connected(node(1), Some(&DialTarget::Seed(0)), 1);
    planner.on_link_up(node(1), 1);
    assert_eq!(planner.next_due_ms(), None);
    planner.on_link_down(node(1), false, "gone", 10_000);
    let dials = planner.start_due_dials(11_000);
    assert_eq!(dials, [Dial { target: DialTarget::Peer(node(1)), addresses: vec![addr(7)] }]);
    planner.on_wrong_peer(node(1), &addr(7), node(2), 11_000);
    planner.on_dial_failed(&DialTarget::Peer(node(1)), "wrong peer", 11_000);
    assert_eq!(targets(planner.start_due_dials(12_000)), [DialTarget::Seed(0), DialTarget::Peer(node(2))]);
}

/// A host that lost its disk has a new id at the old address. It may know no address of this node, so this node must
/// dial it.
#[test]
fn a_member_that_lost_its_id_is_dialled_under_its_new_one() {
    let mut planner = with_book(&[1]);
    let at = planner.next_due_ms().unwrap();
    let dials = planner.start_due_dials(at);
    assert_eq!(targets(dials.clone()), [DialTarget::Peer(node(1))]);
    planner.on_wrong_peer(node(1), &dials[0].addresses[0], node(2), at);
    planner.on_dial_failed(&DialTarget::Peer(node(1)), "wrong peer", at);
    assert!(targets(planner.start_due_dials(at + 60_000)).contains(&DialTarget::Peer(node(2))));
}

#[test]
fn a_seed_or_member_whose_address_has_another_node_is_dialled_rarely() {
    for mut planner in [with_book(&[1]), planner(vec![(addr(1), Some(node(1)))])] {
        planner.set_urgent(true, 0);
        assert_eq!(targets(planner.start_due_dials(1_000)), [DialTarget::Peer(node(1))]);
        planner.on_wrong_peer(node(1), &addr(1), node(2), 1_000);
        planner.on_dial_failed(&DialTarget::Peer(node(1)), "wrong peer", 1_000);
        assert_eq!(targets(planner.start_due_dials(15_000)), [DialTarget::Peer(node(2))]);
        assert_eq!(targets(planner.start_due_dials(31_000)), [DialTarget::Peer(node(1))]);
    }
}

#[test]
fn a_seed_that_is_this_node_is_not_dialled_again() {
    let mut planner = planner(vec![(addr(7), None), (addr(8), Some(node(0)))]);
    assert_eq!(targets(planner.start_due_dials(0)), [DialTarget::Seed(0)]);
    planner.on_dialled_self(&addr(7));
    assert!(!planner.on_dial_failed(&DialTarget::Seed(0), "self", 0));
    assert_eq!(planner.next_due_ms(), None);
}

#[test]
fn a_host_name_that_led_to_this_node_is_retried_until_there_is_a_link() {
    let name: Multiaddr = "/dns/hosts/tcp/7".parse().unwrap();
    let mut planner = planner(vec![(name.clone(), None)]);
    assert_eq!(targets(planner.start_due_dials(0)), [DialTarget::Seed(0)]);
    planner.on_dialled_self(&name);
    planner.on_dial_failed(&DialTarget::Seed(0), "self", 0);
    assert_eq!(planner.seed_peers(|_| false), Some(Vec::new()));
    assert_eq!(targets(planner.start_due_dials(60_000)), [DialTarget::Seed(0)]);
    planner.on_connected(node(1), Some(&DialTarget::Seed(0)), 60_001);
    planner.on_link_up(node(1), 60_001);
    assert_eq!(planner.seed_peers(|_| false), Some(vec![node(1)]));
}

#[test]
fn an_optional_seed_is_left_out_only_while_its_name_has_no_address() {
    let mut planner = planner(vec![("/dns/members/tcp/7".parse().unwrap(), None)]);
    assert_eq!(planner.seed_peers(|_| true), None);
    planner.start_due_dials(0);
    planner.on_dial_failed(&DialTarget::Seed(0), &format!("{LOOKUP_FAILED} members"), 0);
    assert_eq!(planner.seed_peers(|_| true), Some(Vec::new()));
    assert_eq!(planner.seed_peers(|_| false), None);
    planner.start_due_dials(60_000);
    planner.on_dial_failed(&DialTarget::Seed(0), "no answer to the attempt to connect", 60_000);
    assert_eq!(planner.seed_peers(|_| true), None);
}

#[test]
fn strangers_are_forgotten_and_members_are_not() {
    let mut planner = with_book(&[1]);
    planner.on_discovered(node(2), vec![addr(2)], 0);
    planner.start_due_dials(100);
    for n in [1, 2] {
        planner.on_dial_failed(&DialTarget::Peer(node(n)), "refused", 101);
    }
    planner.start_due_dials(STRANGER_MS_MAX + 1);
    let known: Vec<_> = planner.peers().into_iter().map(|info| info.peer).collect();
    assert_eq!(known, [node(1)]);
}

#[test]
fn a_member_that_is_gone_is_not_dialled_at_its_discovered_address() {
    let mut planner = with_book(&[1, 2]);
    planner.on_discovered(node(2), vec![addr(22)], 0);
    planner.set_address_book([(node(1), vec![addr(1)])].into(), 0);
    assert_eq!(targets(planner.start_due_dials(60_000)), [DialTarget::Peer(node(1))]);
}

#[test]
fn the_table_of_peers_is_bounded() {
    let mut planner = planner(Vec::new());
    planner.peers_max = 10;
    for n in 1..100 {
        planner.on_discovered(node(n), vec![addr(u16::from(n))], 0);
    }
    assert_eq!(planner.peers().len(), 10);
    planner.start_due_dials(100);
    planner.on_discovered(node(200), vec![addr(200)], 0);
    assert!(planner.peers().iter().all(|row| row.peer != node(200)), "all others are being dialled");
}

#[test]
fn the_logging_of_failures_is_rate_limited() {
    let mut planner = with_book(&[1]);
    let mut logged = 0;
    let mut now = 0;
    planner.set_urgent(true, 0);
    while now < 30_000 {
        planner.start_due_dials(now);
        logged += u32::from(planner.on_dial_failed(&DialTarget::Peer(node(1)), "refused", now));
        now = planner.next_due_ms().unwrap();
    }
    assert_eq!(logged, 3);
}

#[test]
fn only_a_node_without_links_dials_spared_members_and_only_a_few_at_once() {
    let mut planner = with_book(&[1]);
    (2..10).for_each(|n| planner.on_discovered(node(n), vec![addr(n.into())], 0));
    planner.passive_members = (2..10).map(node).collect();
    assert_eq!(targets(planner.start_due_dials(1_000)), [DialTarget::Peer(node(1))]);
    planner.on_dial_failed(&DialTarget::Peer(node(1)), "refused", 1_000);
    let spared = targets(planner.start_due_dials(1_001));
    assert_eq!(spared.len(), 4);
    assert!(planner.start_due_dials(1_002).is_empty() && planner.next_due_ms() > Some(1_002));
    planner.on_link_up(node(1), 1_100);
    spared.iter().for_each(|target| _ = planner.on_dial_failed(target, "refused", 1_100));
    assert!(planner.start_due_dials(100_000).is_empty());
    planner.passive_members = BTreeSet::new();
    assert_eq!(planner.start_due_dials(100_000).len(), 8);
}

#[test]
fn a_node_with_four_connections_lets_no_search_connect_to_a_stranger() {
    let mut planner = with_book(&[1, 2, 3, 4, 5]);
    for n in 1..=4 {
        assert!(planner.wants_connection(&node(9)));
        planner.on_connected(node(n), None, 0);
    }
    assert!(!planner.wants_connection(&node(9)) && planner.wants_connection(&node(5)));
    planner.on_wrong_peer(node(5), &addr(5), node(9), 0);
    planner.start_due_dials(1_000);
    assert!(planner.wants_connection(&node(9)), "a host that has lost its disk is still dialled");
}
