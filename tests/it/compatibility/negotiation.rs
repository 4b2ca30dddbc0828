//! Nodes meet other versions of the protocol. A bare transport plays the other version.

use folkmoot_node::net::{self, ProtocolRange};
use folkmoot_node::secret::Secret;
use serde_json::json;

use crate::harness::{Cluster, eventually};

/// The offers of version 0.5, before and after its gate opens.
const CLOSED_0_5: ProtocolRange = ProtocolRange { oldest: 3, newest: 4 };
const OPEN_0_5: ProtocolRange = ProtocolRange { oldest: 4, newest: 4 };
const FUTURE: ProtocolRange = ProtocolRange { oldest: 90, newest: 91 };
const TOO_NEW: &str = "it speaks protocol versions 90 to 91, but this node speaks protocol versions 4 to 5: upgrade \
                       Folkmoot on this host";
/// The same at a member of a new cluster, whose gate is open.
const TOO_NEW_FOR_MEMBER: &str = "it speaks protocol versions 90 to 91, but this node speaks protocol version 5: \
                                  upgrade Folkmoot on this host";

async fn transport(
    key: [u8; 32],
    protocols: ProtocolRange,
    seeds: Vec<String>,
) -> (net::TransportHandle, net::EventReceiver) {
    let started = net::start(net::Config { seeds, protocols, ..net::Config::loopback(Secret::new(&key)) }).unwrap();
    eventually("an address", async || started.0.listen_addresses(), |all| !all.is_empty()).await;
    started
}

#[tokio::test]
async fn both_sides_choose_the_highest_common_version_or_name_the_older_host() {
    // The ids decide which side opens the link.
    for [first, second] in [[1, 2], [2, 1]] {
        for (oldest, newest, common) in
            [(4, 6, Some(6)), (5, 8, Some(6)), (6, 7, Some(6)), (5, 5, Some(5)), (7, 8, None)]
        {
            let (old, _events) = transport([first; 32], ProtocolRange { oldest: 4, newest: 6 }, Vec::new()).await;
            let (new, _events) =
                transport([second; 32], ProtocolRange { oldest, newest }, old.listen_addresses()).await;
            for (side, advice) in [(&old, "on this host"), (&new, "on that host")] {
                let is_right = |peer: &net::PeerInfo| match common {
                    Some(_) => peer.state == net::PeerState::Linked && peer.protocol == common,
                    None => peer.last_error.as_ref().is_some_and(|error| error.ends_with(advice)),
                };
                eventually("the result", async || side.peers(), |peers| peers.iter().any(is_right)).await;
                assert!(common.is_some() || side.statistics().links_up == 0);
            }
        }
    }
}

#[tokio::test]
async fn a_link_with_version_0_5_has_protocol_4_and_both_ends_learn_that() {
    for (theirs, expected) in [(OPEN_0_5, 4), (ProtocolRange::SUPPORTED, 5)] {
        let (ours, our_events) = transport([1; 32], ProtocolRange::SUPPORTED, Vec::new()).await;
        let (_other, their_events) = transport([2; 32], theirs, ours.listen_addresses()).await;
        for events in &mut [our_events, their_events] {
            let protocol = loop {
                if let net::Event::LinkUp { protocol, .. } = events.recv().await.unwrap() {
                    break protocol;
                }
            };
            assert_eq!(protocol, expected);
        }
    }
}

#[tokio::test]
async fn a_new_node_does_not_join_version_0_5_while_its_gate_is_closed() {
    let cluster = Cluster::empty().await;
    let (old, _events) = transport([1; 32], CLOSED_0_5, Vec::new()).await;
    let ended = cluster.next("sled").joining(&old.listen_addresses()[0]).refused().await;
    assert!(ended.failed(6).contains("`folkmoot members open-gate --yes`"), "{ended:?}");
}

/// Version 0.5 has the same code for offers, so the transport says what such a node would say.
#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn an_open_gate_refuses_version_0_5_and_both_ends_say_which_host_to_upgrade() {
    let cluster = Cluster::start(1).await;
    let seeds = vec![cluster[0].address().to_owned()];
    let (old, _events) = transport([1; 32], OPEN_0_5, seeds).await;
    eventually("the refusal", async || old.incompatible_peers(), |peers| !peers.is_empty()).await;
    let told = old.incompatible_peers();
    assert!(told[0].1.to_string().ends_with("upgrade Folkmoot on this host"), "{told:?}");
    let reason = "it speaks protocol version 4, but this node speaks protocol version 5: upgrade Folkmoot on that host";
    cluster[0].http.shows("/v1/cluster", |view| view["incompatible"][0]["reason"] == reason).await;
    eventually("the log", async || cluster[0].stderr().matches(reason).count(), |lines| *lines == 1).await;
    assert_eq!(old.statistics().links_up, 0);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn a_new_node_that_shares_no_version_with_its_cluster_ends_with_the_reason() {
    let cluster = Cluster::empty().await;
    let (future, _events) = transport([1; 32], FUTURE, Vec::new()).await;
    let ended = cluster.next("sled").joining(&future.listen_addresses()[0]).refused().await;
    assert_eq!(ended.code, Some(6), "{ended:?}");
    assert!(ended.stderr.lines().any(|it| it.contains("cannot join the node at") && it.contains(TOO_NEW)), "{ended:?}");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn a_member_with_an_unknown_version_is_reported_until_it_returns_with_a_known_one() {
    let mut cluster = Cluster::start(2).await;
    cluster[0].stop().await;
    let key = std::fs::read_to_string(cluster[0].launch.data_dir.join("node.key")).unwrap();
    let key = hex::decode(key.split(' ').nth(2).unwrap()).unwrap().try_into().unwrap();
    let future = transport(key, FUTURE, vec![cluster[1].address().to_owned()]).await;

    let refused = json!([{ "node": cluster[0].id(), "name": "node-0", "reason": TOO_NEW_FOR_MEMBER }]);
    cluster[1].http.shows("/v1/cluster", |view| view["incompatible"] == refused).await;
    for command in ["status", "doctor"] {
        let words = cluster[1].cli(&[command]).await.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(&format!("refused node-0: {TOO_NEW_FOR_MEMBER}")), "{words}");
    }
    assert_eq!(cluster[1].stderr().matches(&format!("refused a peer: {TOO_NEW_FOR_MEMBER}")).count(), 1);
    cluster[1].http.put("notes/a", json!({ "n": 1 })).await.ok();

    future.0.shutdown().await;
    cluster.restart(0).await;
    cluster.agree().await;
    assert_eq!(cluster[0].http.fields("notes/a").await, json!({ "n": 1 }));
    assert_eq!(cluster[1].http.cluster().await["incompatible"], json!([]));
}
