//! Two hosts with a link of 128 kbit/s. This needs root. `FOLKMOOT_THIN_KB=5000` runs the test with 5 MB.

use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use folkmoot_lab::driver::{Hosts, obstacle};
use folkmoot_sim::scenario::Network;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Launch};

/// A document of 1 KB that LZ4 cannot shrink.
fn noise() -> Value {
    json!({ "data": BASE64_STANDARD.encode(rand::random::<[u8; 750]>()) })
}

async fn load(http: &Http, collection: &str, kilobytes: u64) {
    let put = |n| json!({ "op": "put", "collection": collection, "id": format!("d{n}"), "fields": noise() });
    for writes in Vec::from_iter((0..kilobytes).map(put)).chunks(1_000) {
        http.post("/v1/batch", json!({ "writes": writes })).await.ok();
    }
}

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn a_join_over_a_thin_link_keeps_its_progress_and_its_locks() {
    assert_eq!(obstacle(), None);
    let kilobytes = std::env::var("FOLKMOOT_THIN_KB").map_or(120, |text| text.parse().unwrap());
    // The names of the namespaces contain the id of this process. So no other test may use them now.
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(2, Network { kilobytes_per_s: 16, ..Network::default() }, 1).unwrap();
    let seats = hosts.seats();
    let launch =
        |host: usize, name| Launch::new(room.dir(), name, "sled").open_on(&seats[host]).with("--host-report=on");
    let mut sender = launch(0, "oak").start().await;
    load(&sender.http, "bulk", kilobytes).await;
    let receiver = launch(1, "ash").joining(&sender.launch.listen).start().await;
    let ash = &receiver.http;
    let began = Instant::now();

    ash.shows("/v1/cluster", |view| view["catch_up"]["received_bytes"].as_u64() > Some(30_000)).await;
    let status = receiver.cli(&["status"]).await;
    assert!(status.ok().contains("catching up from oak: ") && status.ok().contains(" left\n"), "{}", status.ok());
    // The sender loses its snapshot, and a document that has already arrived changes.
    sender.http.put("bulk/d0", json!({ "data": "changed" })).await.ok();
    sender.kill();
    sender.restart().await;
    let oak = &sender.http;

    let mut seconds = tokio::time::interval(Duration::from_secs(1));
    for second in 0.. {
        seconds.tick().await;
        let view = ash.cluster().await;
        if view["lacks_data"] == false && second % 60 < 50 && second % 60 > 0 {
            break;
        }
        assert!(began.elapsed() < Duration::from_secs(60 + kilobytes / 6), "{view}");
        oak.put(&format!("bulk/d{}", rand::random_range(1..kilobytes)), noise()).await.ok();
        for (from, to) in [(0, 1), (1, 0)] {
            match second % 60 {
                50 => hosts.switch().network.faults.cut(from, to),
                0 => hosts.switch().network.faults.heal(from, to),
                _ => {}
            }
        }
    }
    println!("joined {kilobytes} KB in {} s", began.elapsed().as_secs());
    assert_eq!(ash.cluster().await["collections"]["bulk"], kilobytes);
    assert_eq!(ash.fields("bulk/d0").await, json!({ "data": "changed" }));
    assert!(ash.metric("folkmoot_reused_bytes_total").await > 20_000.0);

    // The only voter is at the other end, and this batch needs a minute to get there.
    ash.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    load(ash, "import", 1_000).await;
    for n in 0..5 {
        ash.post(&format!("/v1/locks/l{n}"), json!({ "holder": "h", "lease_ms": 5_000 })).await.ok();
    }
    assert_eq!(oak.cluster().await["collections"]["import"], Value::Null);
}

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn a_checkpoint_over_a_thin_link_gets_its_registers_and_delays_no_lock() {
    assert_eq!(obstacle(), None);
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(2, Network { kilobytes_per_s: 16, ..Network::default() }, 1).unwrap();
    let seats = hosts.seats();
    let launch = |host: usize, name| Launch::new(room.dir(), name, "sled").open_on(&seats[host]);
    let voter = launch(0, "oak").start().await;
    let oak = &voter.http;
    oak.ask("PUT", "/v1/schemas/bulk", &[], json!({ "fields": { "data": { "type": "quorum" } } })).await.ok();
    // These registers need six seconds on the link.
    for n in 0..100 {
        oak.put(&format!("bulk/d{n}"), json!({})).await.ok();
        oak.ask_voters("PATCH", &format!("/v1/docs/bulk/d{n}?durability=quorum"), noise()).await.ok();
    }
    let member = launch(1, "ash").joining(&voter.launch.listen).start().await;
    let ash = &member.http;
    ash.shows("/v1/cluster", |view| view["lacks_data"] == false).await;
    ash.shows("/v1/voters", |voters| voters["quorum"] == true).await;

    let locks = async {
        for n in 0..5 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            ash.post(&format!("/v1/locks/l{n}"), json!({ "holder": "h", "lease_ms": 5_000 })).await.ok();
        }
    };
    let (checkpoint, ()) = tokio::join!(ash.post("/v1/checkpoints", json!({})), locks);
    assert_eq!(checkpoint.ok()["quorum"], true);
}
