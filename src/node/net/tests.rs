//! Tests of whole transports on loopback: peers that come, go, send garbage, or are slow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Lane;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::{
    Config, Error, Event, EventReceiver, LinkFaults, LinkId, NetworkKeys, PeerState, SendError, TransportHandle,
    TransportLimits, start,
};
use crate::secret::Secret;

/// The time limit for each wait. It is long enough for a busy machine. Each wait ends as soon as its condition holds.
const PATIENCE: Duration = Duration::from_secs(20);

pub(super) struct Node {
    pub id: NodeId,
    pub handle: TransportHandle,
    pub events: EventReceiver,
    pub address: String,
}

impl Node {
    pub async fn start(config: Config) -> Self {
        let (handle, events) = start(config).unwrap();
        let mut node = Self { id: handle.local_id(), handle, events, address: String::new() };
        node.until("Listening", |event| (event == Event::Listening).then_some(())).await;
        node.address = node.handle.listen_addresses().remove(0);
        node
    }

    pub async fn until<T>(&mut self, what: &str, mut wanted: impl FnMut(Event) -> Option<T>) -> T {
        let mut seen = Vec::new();
        let found = timeout(PATIENCE, async {
            loop {
                let event = self.events.recv().await.unwrap_or_else(|| panic!("events ended before {what}"));
                seen.push(format!("{event:?}").chars().take(300).collect::<String>());
                if let Some(found) = wanted(event) {
                    return found;
                }
            }
        });
        found.await.unwrap_or_else(|_| panic!("no {what}; peers: {:#?}; seen: {seen:#?}", self.handle.peers()))
    }

    pub async fn link_up(&mut self, with: NodeId) -> LinkId {
        self.until("LinkUp", |event| match event {
            Event::LinkUp { peer, link, .. } if peer == with => Some(link),
            _ => None,
        })
        .await
    }

    pub async fn link_down(&mut self, with: NodeId) -> (LinkId, String) {
        self.until("LinkDown", |event| match event {
            Event::LinkDown { peer, link, reason } if peer == with => Some((link, reason)),
            _ => None,
        })
        .await
    }

    /// Waits until this node has failed to join. Returns the reason.
    async fn dial_failed(&self) -> String {
        let reason = || self.handle.seed_errors().into_iter().find_map(|(_, error)| error);
        wait_until(|| reason().is_some()).await;
        reason().unwrap()
    }

    /// Waits until libp2p's `identify` protocol has reported the addresses of `peer`.
    async fn can_dial(&self, peer: NodeId) {
        wait_until(|| self.handle.peers().iter().any(|row| row.peer == peer && !row.addresses.is_empty())).await;
    }

    pub async fn message(&mut self) -> (LinkId, Vec<u8>) {
        self.until("Message", |event| match event {
            Event::Message { link, bytes, .. } => Some((link, bytes)),
            _ => None,
        })
        .await
    }

    /// Takes events until none has come for `quiet_ms`.
    async fn drain(&mut self, quiet_ms: u64) -> Vec<Event> {
        let mut events = Vec::new();
        while let Ok(Some(event)) = timeout(Duration::from_millis(quiet_ms), self.events.recv()).await {
            events.push(event);
        }
        events
    }

    /// Like `drain`. Asserts that no link came up or went down.
    async fn no_link_changes(&mut self, quiet_ms: u64) {
        let events = self.drain(quiet_ms).await;
        let is_change = |event: &Event| matches!(event, Event::LinkUp { .. } | Event::LinkDown { .. });
        assert!(!events.iter().any(is_change), "{events:?}");
    }

    pub fn socket(&self) -> std::net::SocketAddr {
        let port = self.address.split('/').nth(4).unwrap().parse().unwrap();
        ([127, 0, 0, 1], port).into()
    }
}

pub(super) fn config(seed: u8) -> Config {
    Config::loopback(Secret::new(&[seed; 32]))
}

pub(super) fn key(byte: u8) -> NetworkKeys {
    NetworkKeys { current: Secret::new(&[byte; 32]), ..NetworkKeys::default() }
}

pub(super) fn with_seed(seed: u8, of: &Node) -> Config {
    Config { seeds: vec![of.address.clone()], ..config(seed) }
}

/// Two linked nodes, each with the id of its link.
async fn pair() -> (Node, LinkId, Node, LinkId) {
    pair_with(TransportLimits::default(), TransportLimits::default()).await
}

/// With these limits, a node dials a lost peer within [`PATIENCE`] only if it has a reason to hurry.
fn long_backoff() -> TransportLimits {
    TransportLimits { backoff_ms_min: 3_600_000, backoff_ms_max: 3_600_000, ..TransportLimits::default() }
}

async fn pair_with(of_alice: TransportLimits, of_bob: TransportLimits) -> (Node, LinkId, Node, LinkId) {
    let mut alice = Node::start(Config { limits: of_alice, ..config(1) }).await;
    let mut bob = Node::start(Config { limits: of_bob, ..with_seed(2, &alice) }).await;
    let up_alice = alice.link_up(bob.id).await;
    let up_bob = bob.link_up(alice.id).await;
    (alice, up_alice, bob, up_bob)
}

pub(super) async fn wait_until(mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(PATIENCE, waiting).await.expect("the condition holds in time");
}

/// Bytes that LZ4 cannot shrink.
pub(super) fn noise(length: usize) -> Arc<[u8]> {
    let words = (0..length.div_ceil(8)).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes());
    words.take(length).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_messages_arrive_in_order_both_ways() {
    const COUNT: u32 = 10_000;
    let (mut alice, to_bob, mut bob, to_alice) = pair().await;
    let text = |n: u32| [&n.to_le_bytes()[..], &vec![n as u8; (n % 700) as usize]].concat();
    for n in 0..COUNT {
        alice.handle.send(bob.id, to_bob, text(n)).unwrap();
        bob.handle.send(alice.id, to_alice, text(n)).unwrap();
    }
    for n in 0..COUNT {
        assert_eq!(bob.message().await, (to_alice, text(n)));
        assert_eq!(alice.message().await, (to_bob, text(n)));
    }
    let sent = alice.handle.statistics();
    assert_eq!(sent.messages_out, u64::from(COUNT));
    assert!(sent.frames_out < sent.messages_out / 5, "grouped: {sent:?}");
    assert!(sent.compression_paid > 0 && sent.bytes_out < sent.payload_bytes_out / 2, "{sent:?}");
    assert_eq!(bob.handle.statistics().payload_bytes_in, sent.payload_bytes_out);
    let row = &alice.handle.peers()[0];
    assert_eq!((row.peer, row.state, row.queue_bytes), (bob.id, PeerState::Linked, 0));
    assert_eq!(row.bytes_out, sent.payload_bytes_out - 4 * u64::from(COUNT));
    assert!(alice.events.receiver.try_recv().is_err() && bob.events.receiver.try_recv().is_err());
}

#[tokio::test]
async fn control_overtakes_data_but_data_never_overtakes_control() {
    let (alice, to_bob, mut bob, _) = pair().await;
    let data = |n: usize| noise(2 + n * 7_919 % 30_000);
    for n in 0..100 {
        alice.handle.send(bob.id, to_bob, vec![n as u8]).unwrap();
        alice.handle.send_in_lane(Lane::Data, bob.id, to_bob, data(n)).unwrap();
    }
    let mut controls = 0;
    let mut datas = 0;
    while datas < 100 {
        let (_, message) = bob.message().await;
        if message.len() == 1 {
            assert!(message == [controls as u8] && datas < 10, "{message:?} came after {datas} data messages");
            controls += 1;
        } else {
            assert!(message == *data(datas) && datas < controls, "data {datas} came after {controls} controls");
            datas += 1;
        }
    }
}

#[tokio::test]
async fn nodes_that_dial_each_other_at_once_have_one_link_that_stays() {
    for _ in 0..5 {
        let mut alice = Node::start(config(1)).await;
        let mut bob = Node::start(config(2)).await;
        let book = |of: &Node| BTreeMap::from([(of.id, vec![of.address.clone()])]);
        alice.handle.set_address_book(book(&bob));
        bob.handle.set_address_book(book(&alice));
        let a = alice.link_up(bob.id).await;
        let b = bob.link_up(alice.id).await;
        tokio::join!(alice.no_link_changes(600), bob.no_link_changes(600));
        alice.handle.send(bob.id, a, vec![1]).unwrap();
        assert_eq!(bob.message().await, (b, vec![1]));
        alice.handle.shutdown().await;
    }
}

#[tokio::test]
async fn blocking_cuts_both_ways_and_unblocking_heals_without_a_backoff() {
    for blocker in [0, 1] {
        let (alice, _, bob, _) = pair_with(long_backoff(), long_backoff()).await;
        let (mut blocker, mut other) = if blocker == 0 { (alice, bob) } else { (bob, alice) };
        blocker.can_dial(other.id).await;
        other.handle.set_urgent(true);
        blocker.handle.set_blocked(BTreeSet::from([other.id]));
        let (_, reason) = blocker.link_down(other.id).await;
        other.link_down(blocker.id).await;
        assert!(reason.contains("blocked"), "{reason}");
        tokio::join!(blocker.no_link_changes(1_500), other.no_link_changes(1_500));
        assert!(blocker.handle.peers()[0].blocked);
        assert_eq!(blocker.handle.peers()[0].state, PeerState::Idle);
        blocker.handle.set_blocked(BTreeSet::new());
        let blocker_id = blocker.id;
        let other_id = other.id;
        let (a, b) = tokio::join!(blocker.link_up(other_id), other.link_up(blocker_id));
        blocker.handle.send(other.id, a, vec![7]).unwrap();
        assert_eq!(other.message().await, (b, vec![7]));
    }
}

#[tokio::test]
async fn a_muted_peer_still_receives_and_gets_a_new_link_afterwards() {
    let (mut alice, to_bob, mut bob, to_alice) = pair().await;
    let frames = alice.handle.statistics().frames_in;
    alice.handle.set_faults(LinkFaults { muted: [bob.id].into(), ..LinkFaults::default() });
    bob.handle.send(alice.id, to_alice, vec![1]).unwrap();
    wait_until(|| alice.handle.statistics().frames_in > frames).await;
    alice.handle.send(bob.id, to_bob, vec![2]).unwrap();
    assert_eq!(bob.message().await, (to_alice, vec![2]));
    alice.handle.set_faults(LinkFaults::default());
    let new = bob.link_up(alice.id).await;
    bob.handle.send(alice.id, new, vec![3]).unwrap();
    let (link, first) = alice.message().await;
    assert!(link != to_bob && first == [3], "{first:?}");
}

#[tokio::test]
async fn delayed_messages_come_late_and_keep_their_order_when_the_delay_ends() {
    let (mut alice, _, bob, to_alice) = pair().await;
    let delay = Duration::from_millis(500);
    let sent = Instant::now();
    let before = alice.handle.statistics().messages_in;
    alice.handle.set_faults(LinkFaults { delays: [(bob.id, delay)].into(), ..LinkFaults::default() });
    bob.handle.send(alice.id, to_alice, vec![1]).unwrap();
    wait_until(|| alice.handle.statistics().messages_in > before).await;
    alice.handle.set_faults(LinkFaults::default());
    bob.handle.send(alice.id, to_alice, vec![2]).unwrap();
    assert_eq!(alice.message().await.1, [1]);
    assert!(sent.elapsed() >= delay);
    assert_eq!(alice.message().await.1, [2]);
}

#[tokio::test]
async fn the_file_of_faults_holds_from_the_start_and_before_the_next_message() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let block = |peer: NodeId| std::fs::write(&file, format!(r#"{{"peers":["{peer}"]}}"#)).unwrap();
    let mut bob = Node::start(config(2)).await;
    block(bob.id);
    let mut alice = Node::start(Config { faults_file: Some(file.path().into()), ..with_seed(1, &bob) }).await;
    assert!(alice.handle.peers()[0].blocked);
    std::fs::write(&file, r#"{"peers":[]}"#).unwrap();
    alice.handle.set_faults(LinkFaults::default());
    alice.link_up(bob.id).await;
    let link = bob.link_up(alice.id).await;
    block(bob.id);
    tokio::time::sleep(super::FAULTS_FILE_AGE_MAX).await;
    bob.handle.send(alice.id, link, vec![1]).unwrap();
    assert!(alice.link_down(bob.id).await.1.contains("blocked"));
    assert_eq!(alice.handle.statistics().messages_in, 0);
}

#[tokio::test]
async fn a_wrong_pre_shared_key_never_links() {
    let mut alice = Node::start(Config { keys: Some(key(1)), ..config(1) }).await;
    for (n, keys) in [Some(key(2)), None].into_iter().enumerate() {
        let mut stranger = Node::start(Config { keys, ..with_seed(10 + n as u8, &alice) }).await;
        let reason = stranger.dial_failed().await;
        assert!(reason.contains("cluster key"), "{reason}");
        stranger.no_link_changes(300).await;
    }
    let mut friend = Node::start(Config { keys: Some(key(1)), ..with_seed(3, &alice) }).await;
    friend.link_up(alice.id).await;
    assert_eq!(alice.link_up(friend.id).await, LinkId(1), "the first link there ever was");
    assert!(alice.handle.statistics().refused >= 2);
}

#[tokio::test]
async fn idle_connections_of_a_stranger_do_not_keep_a_peer_out() {
    let limits = TransportLimits { strangers_max: 1, ..TransportLimits::default() };
    let alice = Node::start(Config { keys: Some(key(1)), limits, ..config(1) }).await;
    let started = std::time::Instant::now();
    let mut idle = Vec::new();
    for _ in 0..super::config::PENDING_MAX {
        let mut socket = tokio::net::TcpStream::connect(alice.socket()).await.unwrap();
        socket.write_all(&[0]).await.unwrap();
        // The nonce shows that the handshake has begun.
        socket.read_exact(&mut [0; 24]).await.unwrap();
        idle.push(socket.into_std().unwrap());
    }
    let mut friend = Node::start(Config { keys: Some(key(1)), ..with_seed(2, &alice) }).await;
    friend.link_up(alice.id).await;
    wait_until(|| idle[0].peek(&mut [0]).is_ok()).await;
    assert!(started.elapsed() < super::transport::HANDSHAKE_MAX, "only the timeout has ended the oldest handshake");
}

#[tokio::test]
async fn a_new_key_closes_only_the_links_of_peers_that_are_not_kept() {
    let mut alice = Node::start(Config { keys: Some(key(1)), ..config(1) }).await;
    let mut kept = Node::start(Config { keys: Some(key(1)), ..with_seed(2, &alice) }).await;
    let link = alice.link_up(kept.id).await;
    let mut other = Node::start(Config { keys: Some(key(1)), ..with_seed(3, &alice) }).await;
    other.link_up(alice.id).await;
    other.handle.set_blocked(BTreeSet::from([kept.id]));
    alice.handle.set_keys(NetworkKeys { retired: vec![Secret::new(&[1; 32])], ..key(2) }, BTreeSet::from([kept.id]));
    other.link_down(alice.id).await;
    wait_until(|| other.handle.is_key_retired()).await;
    alice.handle.send(kept.id, link, vec![7]).unwrap();
    assert_eq!(kept.message().await.1, [7]);
}

#[tokio::test]
async fn only_allowed_nodes_can_connect() {
    let friend_id = start(config(3)).unwrap().0.local_id();
    let mut alice = Node::start(Config { allow: Some(BTreeSet::from([friend_id])), ..config(1) }).await;
    let mut stranger = Node::start(with_seed(2, &alice)).await;
    let mut friend = Node::start(with_seed(3, &alice)).await;
    friend.link_up(alice.id).await;
    alice.link_up(friend.id).await;
    stranger.no_link_changes(500).await;
    assert!(alice.handle.peers().iter().all(|row| row.peer == friend_id));
    assert!(alice.handle.statistics().refused >= 1);
}

#[tokio::test]
async fn a_peer_that_restarts_with_its_key_is_linked_again() {
    let (mut alice, _, bob, _) = pair_with(long_backoff(), TransportLimits::default()).await;
    let id = bob.id;
    let address = bob.address.clone();
    alice.handle.set_address_book(BTreeMap::from([(id, vec![address])]));
    let listen = vec![format!("/ip4/127.0.0.1/tcp/{}", bob.socket().port())];
    bob.handle.shutdown().await;
    let (_, reason) = alice.link_down(id).await;
    assert!(reason.contains("the peer closed the link"), "{reason}");
    alice.handle.set_urgent(true);
    // Bob has no seeds now, so Alice must dial him.
    let mut again = Node::start(Config { listen, ..config(2) }).await;
    assert_eq!(again.id, id);
    let from_alice = again.link_up(alice.id).await;
    alice.link_up(id).await;
    assert_eq!(from_alice, LinkId(1));
}

#[tokio::test]
async fn a_crashed_transport_reports_its_links_and_comes_back_on_its_port() {
    let (mut alice, old, mut bob, _) = pair().await;
    alice.handle.crash_for_test();
    let mut order = Vec::new();
    let again = alice
        .until("LinkUp", |event| match event {
            Event::LinkUp { link, .. } => Some(link),
            other => {
                order.push(other);
                None
            }
        })
        .await;
    assert!(matches!(&order[..], [Event::LinkDown { link, .. }, Event::Listening] if *link == old), "{order:?}");
    assert_eq!(alice.handle.listen_addresses(), [alice.address.clone()]);
    assert!(again > old);
    assert_eq!(alice.handle.send(bob.id, old, vec![1]), Err(SendError::UnknownLink { peer: bob.id }));
    bob.link_down(alice.id).await;
    let to_alice = bob.link_up(alice.id).await;
    bob.handle.send(alice.id, to_alice, vec![5]).unwrap();
    assert_eq!(alice.message().await, (again, vec![5]));
    assert_eq!(alice.handle.statistics().restarts, 1);
}

/// Bob does not read his events at all. Alice's queue fills up to its limit, and then the link is closed. A third node
/// is not affected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_receiver_uses_bounded_memory_and_delays_no_other_peer() {
    const QUEUE: usize = 4 << 20;
    const INBOX: usize = 1 << 20;
    let of_alice = TransportLimits { queue_bytes_max: QUEUE, ..TransportLimits::default() };
    let of_bob = TransportLimits { inbox_bytes_max: INBOX, ..TransportLimits::default() };
    let (mut alice, to_bob, mut bob, to_alice) = pair_with(of_alice, of_bob).await;
    let mut carol = Node::start(with_seed(3, &alice)).await;
    let to_carol = alice.link_up(carol.id).await;
    carol.link_up(alice.id).await;
    let noise = noise(60_000);
    alice.handle.send(bob.id, to_bob, noise.clone()).unwrap();
    let mut sent = 1;
    wait_until(|| bob.handle.statistics().messages_in > 0).await;
    let refused = timeout(PATIENCE, async {
        loop {
            match alice.handle.send(bob.id, to_bob, noise.clone()) {
                Ok(()) => sent += 1,
                Err(refused) => return refused,
            }
            let queued = alice.handle.peers().iter().map(|row| row.queue_bytes).max().unwrap_or_default();
            assert!(queued <= QUEUE);
            tokio::task::yield_now().await;
        }
    });
    let refused = refused.await.expect("the queue is bounded");
    assert!(matches!(refused, SendError::QueueFull { peer, .. } if peer == bob.id), "{refused}");
    // Bob stores only the messages in his inbox and one frame in his reader. The other messages wait in stream and
    // socket buffers.
    let waiting = bob.events.receiver.len() * noise.len();
    assert!(waiting <= INBOX + noise.len(), "{waiting}");
    alice.handle.send(carol.id, to_carol, vec![9]).unwrap();
    assert_eq!(carol.message().await.1, [9]);
    let (link, reason) = alice.link_down(bob.id).await;
    assert_eq!(link, to_bob);
    assert!(reason.contains("too slow"), "{reason}");
    // When Bob reads again, he gets the messages of the old link, its `LinkDown`, and then a new link.
    let mut received = 0;
    let ended = bob
        .until("LinkDown", |event| match event {
            Event::Message { link, .. } => {
                assert_eq!(link, to_alice);
                received += 1;
                None
            }
            Event::LinkDown { link, .. } => Some(link),
            _ => None,
        })
        .await;
    assert_eq!(ended, to_alice);
    assert!(received > 0 && received < sent, "{received} of {sent}");
    bob.link_up(alice.id).await;
    alice.link_up(bob.id).await;
    assert_eq!(alice.handle.statistics().queue_overflows, 1);
}

#[tokio::test]
async fn a_peer_that_reads_nothing_for_too_long_is_dropped() {
    for lane in [Lane::Control, Lane::Data] {
        let of_alice = TransportLimits { write_stall_max: Duration::from_millis(300), ..TransportLimits::default() };
        let of_bob = TransportLimits { inbox_bytes_max: 1_000, ..TransportLimits::default() };
        let (mut alice, to_bob, bob, _) = pair_with(of_alice, of_bob).await;
        let message = noise(1 << 20);
        for _ in 0..30 {
            alice.handle.send_in_lane(lane, bob.id, to_bob, message.clone()).unwrap();
        }
        let (_, reason) = alice.link_down(bob.id).await;
        assert!(reason.contains("read nothing"), "{reason}");
        assert_eq!(alice.handle.statistics().write_stalls, 1);
    }
}

#[tokio::test]
async fn a_message_that_is_too_large_is_refused_and_the_largest_passes() {
    let limits = TransportLimits { message_bytes_max: 300_000, ..TransportLimits::default() };
    let (alice, to_bob, mut bob, to_alice) = pair_with(limits.clone(), limits).await;
    let refused = alice.handle.send(bob.id, to_bob, vec![0; 300_001]);
    assert_eq!(refused, Err(SendError::TooLarge { bytes: 300_001, max: 300_000 }));
    alice.handle.send(bob.id, to_bob, vec![3; 300_000]).unwrap();
    assert_eq!(bob.message().await, (to_alice, vec![3; 300_000]));
}

/// The peer has larger limits, and sends a message that this node does not accept.
#[tokio::test]
async fn a_frame_over_the_limit_closes_the_link_and_is_counted() {
    let of_alice = TransportLimits { message_bytes_max: 1_000, ..TransportLimits::default() };
    let (mut alice, _, mut bob, to_alice) = pair_with(of_alice, TransportLimits::default()).await;
    bob.handle.send(alice.id, to_alice, vec![1; 900]).unwrap();
    assert_eq!(alice.message().await.1.len(), 900);
    bob.handle.send(alice.id, to_alice, vec![1; 1_100]).unwrap();
    let (_, reason) = alice.link_down(bob.id).await;
    assert!(reason.contains("1100 bytes where at most 1000"), "{reason}");
    assert_eq!(alice.handle.statistics().malformed, 1);
    bob.link_down(alice.id).await;
    // After the backoff, the peer may connect again.
    alice.link_up(bob.id).await;
}

#[tokio::test]
async fn shutdown_sends_what_is_queued() {
    // With this limit, only an empty queue can end the shutdown within the test's patience.
    let of_alice = TransportLimits { shutdown_flush_max: 2 * PATIENCE, ..TransportLimits::default() };
    let (mut alice, to_bob, mut bob, _) = pair_with(of_alice, TransportLimits::default()).await;
    for n in 0..2_000u32 {
        alice.handle.send_in_lane(Lane::Data, bob.id, to_bob, n.to_le_bytes().into()).unwrap();
    }
    let (ended, received) = tokio::join!(timeout(PATIENCE, alice.handle.clone().shutdown()), async {
        let mut received = 0;
        bob.until("LinkDown", |event| match event {
            Event::Message { .. } => {
                received += 1;
                None
            }
            Event::LinkDown { .. } => Some(()),
            _ => None,
        })
        .await;
        received
    });
    assert_eq!(received, 2_000);
    ended.expect("the shutdown ends once all is sent");
    let rest = alice.drain(20_000).await;
    assert!(matches!(rest.last(), Some(Event::LinkDown { .. })), "{rest:?}");
    assert!(alice.events.receiver.is_closed());
    assert_eq!(alice.handle.send(bob.id, to_bob, vec![1]), Err(SendError::UnknownLink { peer: bob.id }));
}

#[tokio::test]
async fn a_seed_without_an_id_is_found_later_and_found_again() {
    // Choose a port below the range that the system assigns, so that no other test gets the port by chance.
    let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let port = (9_000..10_000).find(is_free).expect("a free port");
    let address = format!("/ip4/127.0.0.1/tcp/{port}");
    let mut bob = Node::start(Config { seeds: vec![address.clone()], ..config(2) }).await;
    assert!(bob.dial_failed().await.contains("refused"));
    bob.handle.set_urgent(true);
    let alice = Node::start(Config { listen: vec![address.clone()], ..config(1) }).await;
    bob.link_up(alice.id).await;
    let old = alice.id;
    alice.handle.shutdown().await;
    bob.link_down(old).await;
    // Another node takes the seed's place.
    let other = Node::start(Config { listen: vec![address], ..config(9) }).await;
    bob.link_up(other.id).await;
}

#[tokio::test]
async fn kademlia_finds_the_third_node() {
    let on = |config: Config| Config { kademlia: true, ..config };
    let alice = Node::start(on(config(1))).await;
    let mut bob = Node::start(on(with_seed(2, &alice))).await;
    bob.link_up(alice.id).await;
    let mut carol = Node::start(on(with_seed(3, &alice))).await;
    carol.link_up(alice.id).await;
    carol.link_up(bob.id).await;
}

#[tokio::test]
async fn an_invalid_configuration_fails_at_the_start() {
    let taken = Node::start(config(1)).await;
    let taken = taken.address.split("/p2p").next().unwrap().to_owned();
    let cases = [
        (Config { listen: vec!["127.0.0.1".into()], ..config(1) }, "neither host:port nor a multiaddr"),
        (Config { seeds: vec!["seed".into()], ..config(1) }, "neither host:port nor a multiaddr"),
        (Config { listen: vec![taken], ..config(2) }, "the port is free"),
    ];
    for (config, expected) in cases {
        let error = start(config).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    assert!(matches!(std::thread::spawn(|| start(config(1)).map(drop)).join(), Ok(Err(Error::NoRuntime))));
}
