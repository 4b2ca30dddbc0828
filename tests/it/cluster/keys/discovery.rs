//! A node that missed a rotation cannot write, but its proxies still ask it for instances.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use serde_json::{Value, json};

use super::{invite, keyed, open, restart};
use crate::harness::{Http, eventually, free_port};

/// The response code and the number of records in a DNS answer.
const ONE_RECORD: Option<(u8, u8)> = Some((0, 1));
const NO_SUCH_NAME: Option<(u8, u8)> = Some((3, 0));

/// Asks for the SRV records of `web.service.folkmoot`.
fn ask_dns(server: &str) -> Option<(u8, u8)> {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut answer = [0; 512];
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    socket.send_to(b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x07service\x08folkmoot\0\0\x21\0\x01", server).unwrap();
    socket.recv(&mut answer).ok()?;
    Some((answer[3] & 0x0f, answer[7]))
}

#[tokio::test]
#[ignore = "slow: a node that reaches no member answers 10 s after its start"]
async fn a_node_that_missed_a_rotation_offers_its_own_instance_only_while_it_passes() {
    let (mut cluster, old) = keyed(1).await;
    let [dns, consul] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let works = cluster.dir().join("works");
    fs::write(&works, "").unwrap();
    let launch = open(cluster.next("sled")).joining(&old).with(format!("--dns={dns}"));
    let launch = launch.with(format!("--consul-api={consul}"));
    cluster.launch(launch.with(format!("--check-commands=works=test -e {}", works.display()))).await;
    cluster.all_joined().await;
    // With so many failures allowed, the breaker stays closed.
    let add = "service add web --port 80 --command works --every 1s --failures 100";
    cluster[1].cli(&Vec::from_iter(add.split(' '))).await.ok();
    let is_healthy = |page: &Value| page["items"][0]["health"] == "healthy";
    cluster[0].http.shows("/v1/instances?service=web", is_healthy).await;
    cluster[1].stop().await;
    cluster[0].cli(&["keys", "rotate", "--force"]).await.ok();
    restart(&mut cluster[1], &[&old]).await;
    cluster[1].logs("the cluster key was rotated").await;

    let consul = Http::new(&format!("http://{consul}"));
    let offers = async |records: Option<(u8, u8)>, count: usize| {
        eventually("the answer of the DNS", async || ask_dns(&dns), |answer| *answer == records).await;
        let has_count = |list: &Value| list.as_array().unwrap().len() == count;
        consul.shows("/v1/health/service/web?passing", has_count).await;
        cluster[1].http.shows("/v1/instances?service=web&available=true", |page| has_count(&page["items"])).await;
    };
    offers(ONE_RECORD, 1).await;
    fs::remove_file(&works).unwrap();
    offers(NO_SUCH_NAME, 0).await;
    fs::write(&works, "").unwrap();
    offers(ONE_RECORD, 1).await;
    fs::remove_file(&works).unwrap();
    offers(NO_SUCH_NAME, 0).await;
    cluster[1].http.put("notes/a", json!({})).await.refused(503, "fenced");

    cluster[1].stop().await;
    let new = invite(&cluster[0]).await;
    restart(&mut cluster[1], &[&new]).await;
    cluster[0].http.shows("/v1/instances?service=web", |page| page["items"][0]["health"] == "failing").await;
}
