//! Tests of connections that lose all packets, or are slow. The transport sees no error on them.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::tests::{Node, config, noise};
use super::{Config, Event};

/// Returns an address that leads to the node. A notification silences the connections that exist, and leaves them open.
async fn proxy(to: &Node) -> (String, Arc<Notify>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let cut = Arc::new(Notify::new());
    let address = listener.local_addr().unwrap().to_string();
    let target = to.socket();
    let signal = cut.clone();
    tokio::spawn(async move {
        loop {
            let mut near = listener.accept().await.unwrap().0;
            let cut = cut.clone();
            tokio::spawn(async move {
                let mut far = TcpStream::connect(target).await.unwrap();
                tokio::select! {
                    biased;
                    () = cut.notified() => pending::<()>().await,
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                }
            });
        }
    });
    (address, signal)
}

#[tokio::test]
async fn closing_a_silent_link_drops_its_connection_and_the_other_end_takes_the_new_one() {
    // The ids decide which side opens the link.
    for [first, second] in [[1, 2], [2, 1]] {
        let mut alice = Node::start(config(first)).await;
        let (address, cut) = proxy(&alice).await;
        let mut bob = Node::start(Config { seeds: vec![address], ..config(second) }).await;
        let old = alice.link_up(bob.id).await;
        let to_alice = bob.link_up(alice.id).await;
        // The connection of a younger link is closed in any case.
        tokio::time::sleep(super::pairing::REOPEN_AFTER).await;
        cut.notify_waiters();
        bob.handle.close(alice.id, to_alice, "silent");
        let to_alice = bob.link_up(alice.id).await;
        // A timeout of the connection would have left another reason.
        assert_eq!(bob.handle.peers()[0].last_error.as_deref(), Some("silent"));
        assert_eq!(alice.link_down(bob.id).await, (old, "replaced by a newer link".to_owned()));
        let new = alice.link_up(bob.id).await;
        bob.handle.send(alice.id, to_alice, vec![1]).unwrap();
        assert_eq!(alice.message().await, (new, vec![1]));
    }
}

/// The engine closes a link on which nothing arrives. A large message must not look like that.
#[tokio::test]
async fn a_slow_link_reports_that_bytes_arrive_before_their_message_is_complete() {
    let mut alice = Node::start(config(1)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seeds = vec![listener.local_addr().unwrap().to_string()];
    let (mut from_alice, mut to_alice) = TcpStream::connect(alice.socket()).await.unwrap().into_split();
    tokio::spawn(async move {
        let (mut from_bob, mut to_bob) = listener.accept().await.unwrap().0.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from_bob, &mut to_alice).await });
        // At most 200 KB per second.
        let mut bytes = [0; 2_000];
        while let Ok(count @ 1..) = from_alice.read(&mut bytes).await {
            to_bob.write_all(&bytes[..count]).await.unwrap();
            tokio::time::sleep(Duration::from_micros(5 * count as u64)).await;
        }
    });
    let mut bob = Node::start(Config { seeds, ..config(2) }).await;
    let to_bob = alice.link_up(bob.id).await;
    let link = bob.link_up(alice.id).await;
    alice.handle.send(bob.id, to_bob, noise(2_000_000)).unwrap();
    let next = bob.until("an event of the link", |event| (event != Event::Listening).then_some(event)).await;
    assert!(next == Event::Backlog { peer: alice.id, link });
}
