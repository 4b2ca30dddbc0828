//! Tests of the limits that all peers share: connections, handshakes and send queues.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Lane;
use libp2p::core::Endpoint;
use libp2p::core::muxing::StreamMuxerExt;
use libp2p::core::transport::{DialOpts, PortUse, Transport};
use libp2p::identity::Keypair;
use libp2p::tcp;

use super::config::{CONNECTIONS_PER_PEER_MAX, PENDING_MAX};
use super::tests::{Node, config, noise, wait_until, with_seed};
use super::{Config, TransportLimits, start, transport};

#[tokio::test]
async fn one_peer_gets_only_a_few_connections() {
    let alice = Node::start(config(1)).await;
    let tcp = tcp::tokio::Transport::new(tcp::Config::default());
    let mut greedy = transport::secure(tcp, &Keypair::generate_ed25519()).unwrap();
    let options = DialOpts { role: Endpoint::Dialer, port_use: PortUse::New };
    let dials = (0..=CONNECTIONS_PER_PEER_MAX).map(|_| greedy.dial(alice.address.parse().unwrap(), options).unwrap());
    for (_, mut connection) in futures::future::try_join_all(dials).await.unwrap() {
        tokio::spawn(std::future::poll_fn(move |context| connection.poll_unpin(context)));
    }
    wait_until(|| alice.handle.statistics().refused == 1).await;
}

#[tokio::test]
async fn a_failed_handshake_makes_room_for_the_next() {
    let mut alice =
        Node::start(Config { limits: TransportLimits { strangers_max: 1, ..TransportLimits::default() }, ..config(1) })
            .await;
    // Twice `PENDING_MAX` may run at once.
    for refused in 1..=3 * u64::from(PENDING_MAX) {
        drop(tokio::net::TcpStream::connect(alice.socket()).await.unwrap());
        wait_until(|| alice.handle.statistics().refused >= refused).await;
    }
    let bob = Node::start(with_seed(2, &alice)).await;
    alice.link_up(bob.id).await;
}

#[tokio::test]
async fn strangers_have_their_own_limit_and_never_keep_a_member_out() {
    let limits = TransportLimits { strangers_max: 1, ..TransportLimits::default() };
    let mut alice = Node::start(Config { limits, ..config(1) }).await;
    let [wanted, spared] = [4, 5].map(|seed| start(config(seed)).unwrap().0.local_id());
    alice.handle.set_address_book(BTreeMap::from([(wanted, Vec::new())]));
    alice.handle.set_passive_members(BTreeSet::from([spared]));
    let first = Node::start(with_seed(2, &alice)).await;
    alice.link_up(first.id).await;
    let second = Node::start(with_seed(3, &alice)).await;
    wait_until(|| alice.handle.statistics().refused > 0).await;

    let _wanted = Node::start(with_seed(4, &alice)).await;
    alice.link_up(wanted).await;
    let _spared = Node::start(with_seed(5, &alice)).await;
    // Alice accepts its connection, but would not open a link on it.
    wait_until(|| alice.handle.peers().iter().any(|row| row.peer == spared)).await;
    assert!(alice.handle.peers().iter().all(|row| row.peer != second.id));
    wait_until(|| alice.handle.stranger_usage() == (1, 1)).await;

    // A stranger that becomes a member makes room for the next one.
    alice.handle.set_address_book([wanted, first.id].map(|id| (id, Vec::new())).into());
    alice.link_up(second.id).await;
}

#[tokio::test]
async fn all_members_of_a_large_cluster_can_shake_hands_at_once() {
    let alice = Node::start(config(1)).await;
    let member = |n: u32| NodeId(std::array::from_fn(|at| n.to_le_bytes()[at % 4]));
    alice.handle.set_address_book((0..4_000).map(|n| (member(n), Vec::new())).collect());
    let (_, strangers_max) = alice.handle.stranger_usage();
    wait_until(|| alice.handle.shared.handshakes_max.load(Relaxed) == 4_000 + strangers_max).await;
}

/// The test has one thread, so no queue drains while it sends.
#[tokio::test]
async fn a_full_budget_closes_the_longest_queue_and_not_the_link_that_reached_it() {
    let limits = TransportLimits { queues_bytes_max: 1_000_000, ..TransportLimits::default() };
    let mut alice = Node::start(Config { limits, ..config(1) }).await;
    let bob = Node::start(with_seed(2, &alice)).await;
    let to_bob = alice.link_up(bob.id).await;
    let mut carol = Node::start(with_seed(3, &alice)).await;
    let to_carol = alice.link_up(carol.id).await;
    let send = |peer: NodeId, link, bytes| alice.handle.send_in_lane(Lane::Data, peer, link, noise(bytes)).unwrap();
    // Bytes that have left do not count.
    for _ in 0..6 {
        send(carol.id, to_carol, 200_000);
        carol.message().await;
    }
    send(bob.id, to_bob, 700_000);
    assert_eq!(alice.handle.statistics().queue_overflows, 0);
    send(carol.id, to_carol, 400_000);
    let (link, reason) = alice.link_down(bob.id).await;
    assert!(link == to_bob && reason.contains("over 1000000 bytes waited for all peers"), "{reason}");
    assert_eq!(carol.message().await.1.len(), 400_000);
    assert_eq!(alice.handle.statistics().queue_overflows, 1);
}
