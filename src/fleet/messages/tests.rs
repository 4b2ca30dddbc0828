use folkmoot_core::document::Write;
use folkmoot_core::engine::test_cluster::TestCluster;
use folkmoot_core::engine::{AwaitedDurability, Now};
use serde_json::json;

use super::*;

const KEPT: usize = 3;

fn draft(from: &str, to: &str, body: impl Into<serde_json::Value>) -> OutgoingMessage {
    OutgoingMessage::new(from, to, body.into())
}

fn send(net: &mut TestCluster, node: usize, outgoing: OutgoingMessage) -> SendPlan {
    let now = net.now;
    let replica = &mut net.nodes[node].replica;
    let sending = plan_send(replica, &outgoing, KEPT, now).unwrap();
    replica.write(&sending.writes, AwaitedDurability::Here, now).unwrap();
    net.advance_time(1);
    sending
}

fn read(net: &TestCluster, node: usize, inbox: &Inbox, since: &Position) -> Page {
    inbox.read(net.replica(node), since, 100, &|name| name != "secrets/1", net.now).unwrap()
}

fn unread(net: &TestCluster, node: usize, inbox: &Inbox) -> Vec<String> {
    bodies(&read(net, node, inbox, &Position::default()))
}

fn bodies(page: &Page) -> Vec<String> {
    let body = |(delivery, _): (&Delivery, Position)| match delivery {
        Delivery::Message(message) => message.outgoing.body.as_str().unwrap().to_owned(),
        Delivery::Dropped(dropped) => format!("dropped in {}", dropped.to),
    };
    page.deliveries().map(body).collect()
}

fn acknowledge(net: &mut TestCluster, node: usize, inbox: &Inbox, position: &Position) {
    let (address, write) = inbox.plan_acknowledgement(net.replica(node), position).unwrap().unwrap();
    net.write(node, address.as_str(), write);
}

#[test]
fn an_inbox_has_only_its_own_mailboxes_and_the_highest_priority_comes_first() {
    let mut net = TestCluster::new(1);
    for (from, to) in [("ada", "bob"), ("ada", "bob/1"), ("ada", "group:a"), ("ada", "group:b"), ("bob", "all")] {
        send(&mut net, 0, draft(from, to, to));
    }
    send(&mut net, 0, OutgoingMessage { priority: Priority::High, ..draft("ada", "all", "high") });
    send(&mut net, 0, OutgoingMessage { task: Some("7".into()), ..draft("ada", "bob", "task") });
    send(&mut net, 0, OutgoingMessage { about: Some("secrets/1".into()), ..draft("ada", "bob", "secret") });
    let bob = Inbox { groups: vec!["a".into(), "a".into()], ..Inbox::of("bob") };
    assert_eq!(unread(&net, 0, &bob), ["high", "bob", "group:a"]);
    assert_eq!(unread(&net, 0, &Inbox { task: Some("7".into()), ..bob }), ["task"]);
    assert_eq!(sent_by(net.replica(0), "7", "ada").len(), 1);
}

#[test]
fn a_late_message_is_shown_and_the_acknowledgements_of_both_sides_merge() {
    let mut net = TestCluster::new(2);
    let bob = Inbox::of("bob");
    net.partition(&[0], &[1]);
    send(&mut net, 1, draft("eve", "bob", "early"));
    send(&mut net, 1, draft("eve", "bob", "late"));
    send(&mut net, 0, draft("ada", "bob", "here"));
    let here = read(&net, 0, &bob, &Position::default()).next();
    let (_, early) = read(&net, 1, &bob, &Position::default()).deliveries().next().unwrap();
    acknowledge(&mut net, 0, &bob, &here);
    acknowledge(&mut net, 1, &bob, &early);
    net.heal();
    net.settle();
    assert_eq!([unread(&net, 0, &bob), unread(&net, 1, &bob)], [["late"], ["late"]]);
    assert!(net.replica(0).conflicts().ledger().is_empty(), "concurrent sends overrule nothing");
    assert!(bob.plan_acknowledgement(net.replica(0), &early).unwrap().is_none());
}

fn is_refused(net: &TestCluster, node: usize, to: &str) -> bool {
    let planned = plan_send(net.replica(node), &draft("ada", to, "refused"), KEPT, net.now);
    planned.err() == Some(MessageError::MailboxFull { receiver: to.to_owned(), priority: Priority::Normal })
}

#[test]
fn the_full_mailbox_of_one_receiver_refuses_the_sender_until_a_message_is_acknowledged_or_expires() {
    let mut net = TestCluster::new(1);
    let bob = Inbox::of("bob");
    let outgoing = |id: &str| OutgoingMessage { id: Some(id.into()), ..draft("ada", "bob", id) };
    send(&mut net, 0, outgoing("1"));
    let first = read(&net, 0, &bob, &Position::default()).next();
    send(&mut net, 0, outgoing("2"));
    send(&mut net, 0, OutgoingMessage { ttl_ms: Some(500), ..outgoing("3") });
    assert!(is_refused(&net, 0, "bob"));
    assert!(send(&mut net, 0, outgoing("2")).writes.is_empty(), "a repeat needs no room");

    acknowledge(&mut net, 0, &bob, &first);
    assert_eq!(send(&mut net, 0, outgoing("4")).dropped, [""; 0]);
    assert!(is_refused(&net, 0, "bob"));
    net.advance_time(800);
    assert_eq!(send(&mut net, 0, outgoing("5")).dropped, [""; 0]);
    assert_eq!(unread(&net, 0, &bob), ["2", "4", "5"]);
}

#[test]
fn a_mailbox_that_both_sides_of_a_partition_have_filled_keeps_all_messages() {
    let mut net = TestCluster::new(2);
    let bob = Inbox::of("bob");
    net.partition(&[0], &[1]);
    for (node, body) in [(0, "1"), (0, "2"), (0, "3"), (1, "4"), (1, "5"), (1, "6")] {
        send(&mut net, node, draft("ada", "bob", body));
    }
    net.heal();
    net.settle();
    assert!(is_refused(&net, 0, "bob"));
    let page = read(&net, 0, &bob, &Position::default());
    assert_eq!(bodies(&page), ["1", "2", "3", "4", "5", "6"]);

    let (_, after_4) = page.deliveries().nth(3).unwrap();
    acknowledge(&mut net, 0, &bob, &after_4);
    send(&mut net, 0, draft("ada", "bob", "7"));
    assert_eq!(unread(&net, 0, &bob), ["5", "6", "7"]);
}

#[test]
fn a_full_shared_mailbox_drops_its_oldest_message_and_tells_both_sides() {
    let mut net = TestCluster::new(1);
    let dropped = ["1", "2", "3", "4", "5"]
        .map(|id| send(&mut net, 0, OutgoingMessage { id: Some(id.into()), ..draft("ada", "all", id) }).dropped);
    assert_eq!(dropped, [&[][..], &[], &[], &["1"], &["2"]]);
    assert_eq!(unread(&net, 0, &Inbox::of("bob")), ["dropped in all", "3", "4", "5"]);
}

#[test]
fn a_node_that_lags_does_not_show_a_dropped_message_after_a_later_one() {
    let mut net = TestCluster::new(2);
    let bob = Inbox::of("bob");
    for (to, body) in [("all", "1"), ("bob", "2"), ("all", "3")] {
        send(&mut net, 0, draft("ada", to, body));
    }
    net.settle();
    net.partition(&[0], &[1]);
    for body in ["4", "5", "6"] {
        send(&mut net, 0, draft("ada", "all", body));
    }
    let page = read(&net, 0, &bob, &Position::default());
    assert_eq!(bodies(&page), ["dropped in all", "2", "4", "5", "6"]);
    let (_, after_2) = page.deliveries().nth(1).unwrap();
    assert_eq!(bodies(&read(&net, 1, &bob, &after_2)), [""; 0]);
}

#[test]
fn an_expired_message_is_hidden_and_the_counter_never_expires() {
    let mut net = TestCluster::new(1);
    send(&mut net, 0, OutgoingMessage { ttl_ms: Some(500), ..draft("ada", "bob", "short") });
    send(&mut net, 0, draft("ada", "bob", "long"));
    assert_eq!(unread(&net, 0, &Inbox::of("bob")), ["short", "long"]);
    net.advance_time(600);
    assert_eq!(unread(&net, 0, &Inbox::of("bob")), ["long"]);
    let documents = net.replica(0).state().collection(COLLECTION);
    let staying: Vec<_> =
        documents.filter(|(_, it)| !is_expired(it, |field| it.cells_of(field).next().map(|_| !0))).collect();
    assert_eq!(staying.iter().map(|(name, _)| &***name).collect::<Vec<_>>(), ["mailboxes/order"]);
}

#[test]
fn the_id_of_an_expired_message_is_free_before_the_message_is_deleted() {
    let mut net = TestCluster::new(1);
    let bob = Inbox::of("bob");
    let outgoing =
        |body: &str| OutgoingMessage { id: Some("x".into()), ttl_ms: Some(500), ..draft("ada", "bob", body) };
    send(&mut net, 0, outgoing("old"));
    let position = read(&net, 0, &bob, &Position::default()).next();
    net.advance_time(600);
    send(&mut net, 0, outgoing("new"));
    send(&mut net, 0, outgoing("repeat"));
    assert_eq!(bodies(&read(&net, 0, &bob, &position)), ["new"]);
}

#[test]
fn numbers_rise_after_the_counter_falls_or_is_forged() {
    let mut net = TestCluster::new(1);
    let bob = Inbox::of("bob");
    let count = |number: u64| sending::put([(layout::NUMBER, number.into())]);
    let mut position = Position::default();
    let ahead = net.now.wall_ms + 3_600_000;
    for counter in [count(ahead), Write::Delete, count(position::NUMBER_MAX - 1), count(1)] {
        net.write(0, "mailboxes/order", counter);
        send(&mut net, 0, draft("ada", "all", "new"));
        let page = read(&net, 0, &bob, &position);
        assert_eq!(bodies(&page), ["new"]);
        position = page.next().to_string().parse().unwrap();
    }
}

#[test]
fn a_token_cannot_suppress_the_message_of_another_token() {
    let mut net = TestCluster::new(1);
    let of_ops = ("ops", "ops", "reboot-7");
    let same_id = ("ops", "eve", "reboot-7");
    // This id was computed to collide with the one of `ops` in a fast hash, xxh3.
    let colliding = ("e62303", "eve", "xGD8PFrg");
    for (from, token, id) in [same_id, colliding, of_ops, of_ops] {
        let outgoing = OutgoingMessage { token: Some(token.into()), id: Some(id.into()), ..draft(from, "bob", token) };
        send(&mut net, 0, outgoing);
    }
    assert_eq!(unread(&net, 0, &Inbox::of("bob")), ["eve", "eve", "ops"]);
}

#[test]
fn reports_displace_only_reports() {
    let mut net = TestCluster::new(1);
    let report = |body| OutgoingMessage { kind: Some("conflict".into()), ..draft("folkmoot", "bob", body) };
    send(&mut net, 0, draft("ada", "bob", "mail"));
    let before_ms = net.now.wall_ms;
    let is_full = ["1", "2", "3", "4"].map(|body| {
        send(&mut net, 0, report(body));
        may_have_dropped(net.replica(0), &report("1"), KEPT, before_ms)
    });
    assert_eq!(unread(&net, 0, &Inbox::of("bob")), ["dropped in bob", "mail", "2", "3", "4"]);
    assert_eq!(is_full, [false, false, true, true]);
    assert!(!may_have_dropped(net.replica(0), &report("5"), KEPT, net.now.wall_ms), "a new subject is reported");
}

#[test]
fn a_reader_of_a_task_with_many_mailboxes_gets_each_message_once() {
    let mut net = TestCluster::new(1);
    for n in 0..300 {
        send(&mut net, 0, OutgoingMessage { task: Some("7".into()), ..draft("ada", &format!("r{n}"), "hello") });
    }
    let mut position = Position::default();
    let counts = [(); 3].map(|()| {
        let page = read_task(net.replica(0), "7", &position, 200, &|_| true, net.now);
        position = page.next().to_string().parse().unwrap();
        page.messages().count()
    });
    assert_eq!(counts, [200, 100, 0]);
    assert_eq!(bodies(&read(&net, 0, &Inbox { task: Some("7".into()), ..Inbox::of("r1") }, &position)), [""; 0]);
}

#[test]
fn a_position_with_too_many_streams_must_be_acknowledged() {
    let mut net = TestCluster::new(4);
    let bob = Inbox { groups: (0..GROUPS_MAX).map(|n| n.to_string()).collect(), ..Inbox::of("bob") };
    let mailboxes = bob.groups.iter().map(|group| format!("group:{group}")).chain(["all".to_owned()]);
    for (to, node) in mailboxes.flat_map(|to| (0..4).map(move |node| (to.clone(), node))) {
        for priority in Priority::ALL {
            send(&mut net, node, OutgoingMessage { priority, ..draft("eve", &to, "hello") });
        }
    }
    net.settle();
    let presented = |page: &Page| page.next().to_string().parse::<Position>().unwrap();
    let first = read(&net, 0, &bob, &Position::default());
    let second = read(&net, 0, &bob, &presented(&first));
    assert!(!second.overflows() && read(&net, 0, &bob, &presented(&second)).overflows());
    acknowledge(&mut net, 0, &bob, &presented(&second));
    let third = read(&net, 0, &bob, &presented(&second));
    assert_eq!((third.overflows(), third.messages().count()), (false, 72));
    assert_eq!(bodies(&read(&net, 0, &bob, &presented(&third))), [""; 0]);
}

#[test]
fn skipped_messages_do_not_displace_a_delivered_one_from_the_position() {
    let mut net = TestCluster::new(1);
    let eve = Inbox::of("eve");
    send(&mut net, 0, draft("ada", "eve", "for eve"));
    send(&mut net, 0, draft("eve", "all", "her own"));
    let page = read(&net, 0, &eve, &Position::default());
    assert_eq!(bodies(&page), ["for eve"]);
    let mut last = page.next();
    last.truncate(1);
    assert_eq!(bodies(&read(&net, 0, &eve, &last)), [""; 0]);
}

#[test]
fn an_invalid_message_is_refused_and_the_longest_names_fit() {
    let mut net = TestCluster::new(1);
    let error = |outgoing: OutgoingMessage| plan_send(net.replica(0), &outgoing, KEPT, net.now).unwrap_err();
    assert!(matches!(error(draft("", "bob", 1)), MessageError::Name(_)));
    assert!(matches!(error(draft("ada", "group:", 1)), MessageError::Name(_)));
    assert!(matches!(error(draft("ada", "bob", "x".repeat(BODY_BYTES_MAX))), MessageError::TooLong(_)));
    assert_eq!(error(OutgoingMessage { ttl_ms: Some(0), ..draft("ada", "bob", 1) }), MessageError::Ttl(0));
    assert_eq!(error(OutgoingMessage { task: Some("t".repeat(513)), ..draft("ada", "bob", 1) }), MessageError::Task);
    let name = "/".repeat(128);
    let task = Some("t".repeat(512));
    let to = Recipient::Group(name.clone());
    send(
        &mut net,
        0,
        OutgoingMessage { task: task.clone(), to, id: Some(name.clone()), ..draft("ada", "", json!(null)) },
    );
    let page = read(&net, 0, &Inbox { name: "..".into(), groups: vec![name], task }, &Position::default());
    assert_eq!(page.messages().map(|message| &message.outgoing.body).collect::<Vec<_>>(), [&json!(null)]);
}

#[test]
fn a_wrong_clock_ends_no_message_after_a_restart() {
    const HOUR_MS: u64 = 3_600_000;
    let mut net = TestCluster::new(2);
    let bob = Inbox::of("bob");
    let message = |body: &str| OutgoingMessage { ttl_ms: Some(60_000), ..draft("ada", "bob", body) };
    net.now.wall_ms += HOUR_MS;
    send(&mut net, 0, message("right clock"));
    let behind = plan_send(net.replica(0), &message("1970"), KEPT, Now { wall_ms: 0, ..net.now }).unwrap();
    behind.writes.into_iter().for_each(|(address, write)| net.write(0, address.as_str(), write));
    net.run(1_000);
    net.restart(1, None);
    net.heal();
    net.run(10_000);
    let unread_in = |ahead_ms| {
        let now = Now { wall_ms: net.now.wall_ms + ahead_ms, ..net.now };
        bodies(&bob.read(net.replica(1), &Position::default(), 100, &|_| true, now).unwrap())
    };
    assert_eq!(unread_in(1_000 * HOUR_MS), ["right clock", "1970"], "the reader's clock is far ahead");
    assert_eq!(unread_in(120_000), ["1970"], "only the stamp of a right clock can end a message");
}
