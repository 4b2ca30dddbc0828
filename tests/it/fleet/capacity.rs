//! The capacity of a worker is never exceeded, even if both sides of a partition place things at the same time.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Node, Reply, eventually, run_with_input, until};

const MEMORY: u64 = 1_000;

async fn place(http: &Http, thing: &str, memory_mb: u64) -> Reply {
    let path = format!("/v1/capacity/ash/placements/{thing}");
    http.ask("PUT", &path, &[], json!({ "memory_mb": memory_mb })).await
}

async fn release(http: &Http, thing: &str) {
    http.ask("DELETE", &format!("/v1/capacity/ash/placements/{thing}"), &[], Value::Null).await.ok();
}

async fn read(http: &Http) -> Value {
    http.get("/v1/capacity/ash").await.ok()
}

/// Starts a cluster in which all nodes vote, with the capacity of one worker.
async fn cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::voting(nodes).await;
    cluster[0].http.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": MEMORY })).await.ok();
    cluster.agree().await;
    cluster
}

/// Places things until the node refuses. Returns the number of placed things, and the last answer.
async fn fill(http: &Http, side: &str, memory_mb: u64) -> (u64, Reply) {
    for n in 0.. {
        let reply = place(http, &format!("vms/{side}-{n}"), memory_mb).await;
        if reply.status != 200 {
            return (n, reply);
        }
    }
    unreachable!("a worker has its limits")
}

fn replica_of(cluster: &Value, node: &str) -> String {
    let rights = cluster["rights"].as_object().unwrap();
    rights.keys().find(|replica| replica.starts_with(node)).unwrap().clone()
}

#[tokio::test]
async fn a_refusal_counts_the_unused_right_of_its_own_node_as_free() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    place(http, "vms/7", 100).await.ok();
    for (thing, needed) in [("vms/8", 1200), ("vms/7", 1100)] {
        let refused = place(http, thing, 1200).await;
        let expected = format!("needs {needed} more of `memory_mb`, but only 900 are free");
        assert!(refused.refused(409, "no-room").contains(&expected), "{refused:?}");
    }
}

#[tokio::test]
async fn capacity_is_reserved_resized_and_released_over_http() {
    let cluster = cluster(3).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    let placed = place(&a, "vms/7", 600).await.ok();
    assert_eq!((&placed["thing"], &placed["settled"]), (&json!("vms/7"), &json!(false)));
    cluster.agree().await;
    let refused = place(&b, "vms/8", 500).await;
    assert!(
        refused.refused(409, "no-room").contains("needs 500 more of `memory_mb`, but only 400 are free"),
        "{refused:?}"
    );
    assert_eq!((&refused.json()["free"], &refused.json()["others"]), (&json!(400), &json!(0)));
    place(&a, "vms/7", 100).await.ok();
    a.ask("POST", "/v1/capacity/ash/give-back", &[], json!({})).await.ok();
    cluster.agree().await;
    place(&b, "vms/8", 900).await.ok();
    cluster.agree().await;
    let shown = read(&cluster[2].http).await;
    assert_eq!((&shown["used"], &shown["void"]), (&json!({ "memory_mb": 1000 }), &json!([])));
    assert_eq!(shown["rights"].as_object().unwrap().len(), 2);

    let asked = a.ask("DELETE", "/v1/capacity/ash/placements/vms/8", &[], Value::Null).await.ok();
    assert_eq!(asked, json!({ "released": "asked" }), "only b can release its placement");
    eventually("b releases vms/8", async || read(&a).await, |shown| shown["used"] == json!({ "memory_mb": 100 })).await;
    let again = a.ask("DELETE", "/v1/capacity/ash/placements/vms/8", &[], Value::Null).await.ok();
    assert_eq!(again, json!({ "released": "nothing" }));
    place(&a, "vms/9", 0).await.refused(422, "bad-capacity");
    a.ask("PUT", "/v1/capacity/ash/placements/x", &[], json!({ "gpus": 1 })).await.refused(422, "bad-capacity");
    a.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 10 })).await.refused(409, "no-room");
    a.get("/v1/capacity/oak").await.refused(404, "not-found");
    a.ask("POST", "/v1/capacity/ash/reclaim", &[], json!({ "replica": "x" })).await.refused(422, "bad-capacity");
    let alive = replica_of(&shown, cluster[1].id());
    a.ask("POST", "/v1/capacity/ash/reclaim", &[], json!({ "replica": alive })).await.refused(409, "not-lost");
    let all = a.get("/v1/capacity").await.ok();
    assert_eq!((all["items"].as_array().unwrap().len(), &all["items"][0]["worker"]), (1, &json!("ash")));
}

#[tokio::test]
async fn the_command_line_places_and_releases() {
    let cluster = cluster(1).await;
    let variables = [("FOLKMOOT_API", cluster[0].ready.api.as_str())];
    let at = async |args: &[&str]| run_with_input(args, &variables, "", LIMIT).await;
    let set = at(&["worker", "capacity", "set", "oak", "memory_mb=100", "cpus=4"]).await;
    assert_eq!(set.ok(), "the limits of oak are cpus=4 memory_mb=100\n");
    let placed = at(&["worker", "capacity", "place", "oak", "tasks/build", "memory_mb=60", "cpus=1"]).await;
    assert_eq!(placed.ok(), "reserved cpus=1 memory_mb=60 for tasks/build on oak\n");
    assert!(at(&["worker", "capacity", "place", "oak", "x", "memory_mb=41"]).await.failed(5).contains("40 are free"));
    assert_eq!(
        at(&["worker", "capacity", "ls"]).await.rows(),
        "ash\tnothing\tmemory_mb=1000\noak\tcpus=1 memory_mb=60\tcpus=4 memory_mb=100\n"
    );
    assert_eq!(
        at(&["worker", "capacity", "release", "oak", "tasks/build"]).await.ok(),
        "released tasks/build on oak\n"
    );
    assert_eq!(
        at(&["worker", "capacity", "release", "oak", "tasks/build"]).await.ok(),
        "tasks/build has no reservation on oak\n"
    );
    assert_eq!(at(&["worker", "capacity", "give-back", "oak"]).await.ok(), "gave back cpus=2 memory_mb=60\n");
    let shown = at(&["worker", "capacity", "show", "oak", "--json"]).await.json();
    assert_eq!((&shown["rights"], &shown["placements"]), (&json!({}), &json!([])));
    at(&["worker", "capacity", "place", "oak", "x", "memory_mb"]).await.failed(2);
    at(&["worker", "capacity", "place", "elm", "x", "memory_mb=1"]).await.failed(4);
}

#[tokio::test]
#[ignore = "slow"]
async fn both_sides_of_a_partition_together_never_exceed_the_capacity() {
    let cluster = cluster(5).await;
    // The minority must get a share of the capacity before the partition. Otherwise it could place nothing.
    let minority = &cluster[0].http;
    let majority = &cluster[3].http;
    place(minority, "vms/first", 10).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2, 3, 4]]).await;
    until("the minority has no quorum", LIMIT, async || match minority.metric("folkmoot_quorum").await {
        0.0 => Ok(()),
        quorum => Err(format!("{quorum}")),
    })
    .await;
    let ((few, refused), (many, full)) =
        futures::future::join(fill(minority, "west", 30), fill(majority, "east", 30)).await;
    refused.refused(503, "no-quorum");
    full.refused(409, "no-room");
    assert!(few >= 2, "it placed {few} within its right of a tenth");
    assert!(many >= 20, "it placed {many}");
    assert!(10 + 30 * (few + many) <= MEMORY, "{few} and {many}");

    cluster.heal().await;
    cluster.agree().await;
    for node in cluster.running() {
        let shown = read(&node.http).await;
        assert_eq!((&shown["used"]["memory_mb"], &shown["void"]), (&json!(10 + 30 * (few + many)), &json!([])));
    }
    println!("{few} on the side without a quorum, {many} on the other, of {MEMORY} MiB");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_reclaim_frees_the_rights_of_a_killed_node_and_keeps_its_placements() {
    let mut cluster = cluster(3).await;
    let a = cluster[0].http.clone();
    place(&cluster[2].http, "vms/7", 600).await.ok();
    place(&cluster[2].http, "vms/8", 100).await.ok();
    release(&cluster[2].http, "vms/8").await;
    cluster.agree().await;
    let gone = replica_of(&read(&a).await, cluster[2].id());
    // `folkmoot members replica ls` shows this part of the name, and a few digits of it are enough.
    let gone = &gone.rsplit('/').next().unwrap()[..12];
    let reclaim =
        async |http: &Http| http.ask("POST", "/v1/capacity/ash/reclaim", &[], json!({ "replica": gone })).await;
    reclaim(&a).await.refused(409, "not-lost");
    cluster[2].kill();
    let full = place(&a, "vms/9", 400).await;
    let held = full.json();
    assert_eq!((full.status, &held["others"]), (409, &json!(166)), "the killed node has the other rights: {full:?}");
    eventually("the killed node counts as lost", async || reclaim(&a).await, |reply| reply.status == 200).await;
    place(&a, "vms/9", 400).await.ok();
    let shown = read(&a).await;
    assert_eq!(shown["used"], json!({ "memory_mb": 1000 }));
    assert_eq!((&shown["placements"][0]["thing"], &shown["placements"][0]["settled"]), (&json!("vms/7"), &json!(true)));
    reclaim(&a).await.refused(404, "not-found");
    let released = a.ask("DELETE", "/v1/capacity/ash/placements/vms/7", &[], Value::Null).await.ok();
    assert_eq!(released, json!({ "released": "freed" }));
    assert_eq!(read(&a).await["used"], json!({ "memory_mb": 400 }));
    assert!(a.metric_where("folkmoot_capacity_escrow", "memory_mb").await >= 0.0);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_node_reclaims_its_old_rights_and_keeps_its_placements() {
    let mut cluster = cluster(3).await;
    place(&cluster[2].http, "vms/7", 300).await.ok();
    cluster[2].kill();
    cluster.restart(2).await;
    let node: &Node = &cluster[2];
    until("the old rights are reclaimed", LIMIT, async || {
        let shown = read(&node.http).await;
        let is_so = shown["rights"] == json!({}) && shown["placements"][0]["settled"] == true;
        if is_so { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
    let again = place(&node.http, "vms/7", 300).await.ok();
    assert_eq!(again["settled"], true, "a repeated request finds the settled placement");
    cluster.agree().await;
    assert_eq!(place(&cluster[0].http, "vms/7", 300).await.ok(), again, "so does one at another node");
    place(&node.http, "vms/8", 700).await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_node_does_not_answer_with_a_reservation_that_was_released_while_it_was_down() {
    let mut cluster = cluster(3).await;
    place(&cluster[0].http, "vms/7", 300).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    // A write puts everything that the node has received on its disk.
    create_vm(&cluster[2].http, "other").await;
    cluster[2].kill();
    release(&cluster[0].http, "vms/7").await;
    cluster.restart(2).await;
    place(&cluster[2].http, "vms/7", 300).await.refused(503, "no-quorum");
    cluster.heal().await;
    cluster.all_have_quorum().await;
    place(&cluster[2].http, "vms/7", 300).await.ok();
    cluster.agree().await;
    until_placed(&cluster[0].http, &["vms/7"]).await;
}

#[tokio::test]
async fn a_reservation_counts_if_it_follows_a_release_at_another_node_at_once() {
    let cluster = cluster(3).await;
    place(&cluster[0].http, "vms/7", 100).await.ok();
    for round in 0..12 {
        let [from, to] = [round % 2, (round + 1) % 2].map(|node| &cluster[node]);
        let is_known =
            |shown: &Value| shown["placements"][0]["by"].as_str().is_some_and(|by| by.starts_with(from.id()));
        to.http.shows("/v1/capacity/ash", is_known).await;
        release(&from.http, "vms/7").await;
        let placed = place(&to.http, "vms/7", 100).await.ok();
        assert!(placed["by"].as_str().unwrap().starts_with(to.id()), "round {round}: {placed}");
    }
    cluster.agree().await;
    let repeated = place(&cluster[2].http, "vms/7", 100).await.ok();
    assert!(repeated["by"].as_str().unwrap().starts_with(cluster[0].id()), "a repeat reserves nothing: {repeated}");
}

#[tokio::test]
async fn the_room_of_a_pending_release_can_be_reserved_at_once_at_any_node() {
    let cluster = cluster(3).await;
    let mut clock = place(&cluster[0].http, "0", MEMORY).await.header("folkmoot-clock").to_owned();
    // The next reservation is made at the releasing node, at the node of the last reservation, and at a third node.
    for (round, (releasing, placing)) in [(1, 1), (2, 1), (0, 2)].into_iter().enumerate() {
        let release = (releasing, "DELETE", round, Value::Null);
        let place = (placing, "PUT", round + 1, json!({ "memory_mb": MEMORY }));
        for (node, method, thing, body) in [release, place] {
            let path = format!("/v1/capacity/ash/placements/{thing}");
            let reply = cluster[node].http.ask(method, &path, &[("folkmoot-clock", &clock)], body).await;
            reply.ok();
            clock = reply.header("folkmoot-clock").to_owned();
        }
    }
    until_placed(&cluster[2].http, &["3"]).await;
}

#[tokio::test]
async fn a_vm_that_fills_its_worker_starts_again_at_once_after_a_stop_at_another_node() {
    let cluster = cluster(3).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    a.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 100 })).await.ok();
    create_vm(&a, "v").await;
    let token = run_vm(&a, "v", "ash", 600_000).await;
    cluster.agree().await;
    stop_vm(&b, "v", token).await;
    b.post("/v1/vms/v/run", json!({ "worker": "ash", "lease_ms": 600_000 })).await.ok();
    cluster.agree().await;
    until_placed(&a, &["vms/v"]).await;
}

#[tokio::test]
async fn a_stop_counts_if_it_follows_the_start_at_another_node_at_once() {
    let cluster = cluster(3).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    let ids = Vec::from_iter((0..2).map(|n| format!("v{n}")));
    for id in &ids {
        create_vm(&a, id).await;
    }
    cluster.agree().await;
    b.post("/v1/chaos/block", json!({ "peers": [], "delays_ms": { cluster[0].id(): 300 } })).await.ok();
    for id in &ids {
        let token = run_vm(&a, id, "ash", 600_000).await;
        stop_vm(&b, id, token).await;
    }
    cluster.agree().await;
    for id in &ids {
        let vm = a.get(&format!("/v1/vms/{id}")).await.ok();
        assert_eq!((&vm["power"], &vm["running_on"]), (&json!("stopped"), &json!([])), "{vm}");
    }
    until_placed(&a, &[]).await;
}

#[tokio::test]
#[ignore = "slow: waits for a partition and for a lease"]
async fn a_vm_keeps_its_room_if_the_stop_of_its_earlier_run_on_the_same_worker_arrives_late() {
    let cluster = cluster(3).await;
    let [a, c] = [0, 2].map(|node| cluster[node].http.clone());
    a.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 100 })).await.ok();
    create_vm(&a, "first").await;
    create_vm(&a, "second").await;
    cluster.agree().await;
    let token = run_vm(&c, "first", "ash", 2_000).await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    stop_vm(&c, "first", token).await;
    run_vm(&a, "first", "ash", 600_000).await;
    cluster.heal().await;
    cluster.agree().await;
    cluster.all_have_quorum().await;
    for http in [&a, &c] {
        assert_eq!(http.get("/v1/vms/first").await.ok()["running_on"], json!(["ash"]));
        http.post("/v1/vms/second/run", json!({ "worker": "ash", "lease_ms": 600_000 })).await.refused(409, "no-room");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restart_frees_the_unused_right_even_if_there_are_too_many_reservations_to_settle() {
    let mut cluster = cluster(1).await;
    for start in 0..2 {
        for n in 0..150 {
            place(&cluster[0].http, &format!("disks/{start}-{n}"), 1).await.ok();
        }
        cluster[0].kill();
        cluster.restart(0).await;
        let free = json!({ "memory_mb": MEMORY - 150 * (start + 1) });
        cluster[0].http.shows("/v1/capacity/ash", |shown| shown["free"] == free).await;
    }
    let http = &cluster[0].http;
    place(http, "vms/7", 700).await.ok();
    let shown = read(http).await;
    assert_eq!((&shown["used"], &shown["void"]), (&json!({ "memory_mb": MEMORY }), &json!([])));
    release(http, "disks/1-0").await;
    release(http, "disks/1-1").await;
    eventually("a released reservation makes room", async || place(http, "vms/8", 2).await, |it| it.status == 200)
        .await;
}

/// Waits until exactly these things are placed, and no placement is void.
async fn until_placed(http: &Http, things: &[&str]) {
    until("the right things are placed", LIMIT, async || {
        let shown = read(http).await;
        let placed = shown["placements"].as_array().unwrap().iter().map(|placed| placed["thing"].as_str().unwrap());
        if placed.eq(things.iter().copied()) && shown["void"] == json!([]) { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}

async fn create_vm(http: &Http, id: &str) {
    http.post(&format!("/v1/vms/{id}"), json!({ "cpus": 1, "memory_mb": 100 })).await.ok();
}

async fn run_vm(http: &Http, id: &str, worker: &str, lease_ms: u64) -> Value {
    let request = json!({ "worker": worker, "lease_ms": lease_ms, "wait_ms": 20_000 });
    http.post(&format!("/v1/vms/{id}/run"), request).await.ok()["token"].clone()
}

async fn stop_vm(http: &Http, id: &str, token: Value) {
    http.ask("DELETE", &format!("/v1/vms/{id}/run"), &[], json!({ "worker": "ash", "token": token })).await.ok();
}

#[tokio::test]
async fn a_restart_keeps_the_reservations_of_running_vms_and_those_made_by_hand() {
    let mut cluster = cluster(1).await;
    let http = &cluster[0].http;
    create_vm(http, "planned").await;
    place(http, "vms/planned", 100).await.ok();
    place(http, "vms/7", 300).await.ok();
    create_vm(http, "running").await;
    run_vm(http, "running", "ash", 600_000).await;
    cluster[0].kill();
    cluster.restart(0).await;
    let http = &cluster[0].http;
    http.shows("/v1/capacity/ash", |shown| shown["rights"] == json!({})).await;
    // The upkeep looks for unused reservations twice a second.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    until_placed(http, &["vms/7", "vms/planned", "vms/running"]).await;
}

#[tokio::test]
async fn a_run_neither_shrinks_nor_replaces_a_reservation_that_was_made_by_hand() {
    let cluster = cluster(3).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    create_vm(&a, "large").await;
    place(&a, "vms/large", 200).await.ok();
    run_vm(&a, "large", "ash", 600_000).await;
    assert_eq!(read(&a).await["used"], json!({ "memory_mb": 200 }));

    create_vm(&a, "7").await;
    run_vm(&a, "7", "ash", 600_000).await;
    cluster.agree().await;
    let by_hand = place(&b, "vms/7", 100).await.ok();
    assert!(by_hand["by"].as_str().unwrap().starts_with(cluster[1].id()), "{by_hand}");
}

#[tokio::test]
#[ignore = "slow: waits for a partition and for leases"]
async fn the_reservation_of_a_vm_ends_if_the_other_side_of_a_partition_has_deleted_the_vm() {
    let mut cluster = cluster(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| cluster[node].http.clone());
    for id in ["deleted", "leased", "replaced", "restarted", "stays"] {
        create_vm(&a, id).await;
    }
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    run_vm(&a, "stays", "ash", 600_000).await;
    run_vm(&a, "leased", "ash", 600_000).await;
    c.delete("vms/leased").await.ok();
    let mut tokens = Vec::new();
    for (http, id) in [(&a, "deleted"), (&a, "replaced"), (&b, "restarted")] {
        tokens.push((id, run_vm(http, id, "ash", 1_000).await));
        c.delete(&format!("vms/{id}")).await.ok();
    }
    create_vm(&c, "replaced").await;
    cluster[1].kill();
    cluster.heal().await;
    cluster.restart(1).await;
    cluster.agree().await;
    run_vm(&c, "replaced", "oak", 600_000).await;
    cluster.agree().await;
    // The node refuses the reports about VMs that are gone.
    for (id, token) in tokens {
        a.ask("DELETE", &format!("/v1/vms/{id}/run"), &[], json!({ "worker": "ash", "token": token })).await;
    }
    // A VM may run until its lease ends, even if it is deleted.
    until_placed(&a, &["vms/leased", "vms/stays"]).await;
}

#[tokio::test]
async fn listing_assigning_and_running_use_the_capacity_that_was_stated_last() {
    let cluster = Cluster::start(1).await;
    let cli = async |words: &str| cluster[0].cli(&Vec::from_iter(words.split(' '))).await;
    let cpus = async || cluster[0].http.get("/v1/workers/ash").await.ok()["capacity"]["cpus"].clone();
    cli("vm create six --cpus 6 --memory-mb 1").await.ok();
    for (words, stated) in [("register ash --cpus 5", 5), ("capacity set ash cpus=4", 4), ("update ash --cpus 3", 3)] {
        cli(&format!("worker {words}")).await.ok();
        cli("worker heartbeat ash").await.ok();
        assert_eq!(cpus().await, stated);
        assert!(cli("worker assign --cpus 6").await.failed(4).contains("too small"));
        cli("vm run six --worker ash").await.failed(5);
    }
    cli("worker register ash --cpus 8").await.ok();
    cli("vm run six --worker ash").await.ok();
    cli("worker capacity place ash job cpus=2").await.ok();
    assert!(cli("worker assign --cpus 1").await.failed(4).contains("full"));
    assert!(cli("worker capacity set oak cpu=4").await.stderr.contains("Did you mean `cpus`?"));
}

#[tokio::test]
async fn a_node_gets_the_rights_that_the_others_do_not_use() {
    let cluster = cluster(3).await;
    for node in cluster.running() {
        place(&node.http, "jobs/small", 250).await.ok();
        node.http.ask("DELETE", "/v1/capacity/ash/placements/jobs/small", &[], Value::Null).await.ok();
        cluster.agree().await;
    }
    place(&cluster[1].http, "jobs/kept", 100).await.ok();
    cluster.agree().await;
    // Without a recall, the rights return after a minute.
    until("room for the large job", std::time::Duration::from_secs(20), async || {
        let reply = place(&cluster[0].http, "jobs/large", MEMORY - 100).await;
        if reply.status == 200 { Ok(()) } else { Err(format!("{reply:?}")) }
    })
    .await;
    place(&cluster[2].http, "jobs/more", 1).await.refused(409, "no-room");
}

/// Leaves the nodes with unused rights to all the memory.
async fn spread_idle_rights(cluster: &Cluster, nodes: [usize; 2]) {
    for node in nodes {
        let http = &cluster[node].http;
        eventually("the rights", async || place(http, "jobs/half", MEMORY / 2).await, |it| it.status == 200).await;
        http.ask("DELETE", "/v1/capacity/ash/placements/jobs/half", &[], Value::Null).await.ok();
        cluster.agree().await;
    }
}

#[tokio::test]
async fn a_lower_limit_takes_back_the_unused_rights_but_no_reservation() {
    let cluster = cluster(3).await;
    spread_idle_rights(&cluster, [0, 1]).await;
    eventually("the rights", async || place(&cluster[1].http, "jobs/kept", 100).await, |it| it.status == 200).await;
    cluster.agree().await;
    let set = async |memory_mb: u64| {
        cluster[0].http.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": memory_mb })).await
    };
    let refusal = set(99).await.refused(409, "no-room");
    assert!(refusal.contains("reservations use 100") && refusal.contains("jobs/kept"), "{refusal}");
    // While a link flaps, a node cannot give its rights back.
    eventually("the lower limit", async || set(100).await, |reply| reply.status == 200).await;
    let lowered = read(&cluster[0].http).await;
    assert_eq!([&lowered["limits"], &lowered["used"]], [&json!({ "memory_mb": 100 }); 2]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_worker_lowers_its_capacity_when_it_registers_or_is_updated() {
    for command in ["register", "update"] {
        let cluster = cluster(3).await;
        cluster[0].http.keep_workers_alive().await;
        cluster[0].cli(&["worker", "register", "ash"]).await.ok();
        cluster.agree().await;
        spread_idle_rights(&cluster, [1, 2]).await;
        cluster[0].cli(&["worker", command, "ash", "--memory-mb", "7"]).await.ok();
        assert_eq!(read(&cluster[0].http).await["limits"], json!({ "memory_mb": 7 }));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_limit_that_needs_the_right_of_a_lost_node_names_that_node() {
    let mut cluster = cluster(3).await;
    spread_idle_rights(&cluster, [1, 2]).await;
    let lost = replica_of(&read(&cluster[0].http).await, cluster[2].id());
    cluster[2].kill();
    cluster[0].http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
    let set = async |limit: &str| cluster[0].cli(&["worker", "capacity", "set", "ash", limit]).await;
    set("memory_mb=500").await.ok();
    let refused = set("memory_mb=499").await;
    let refusal = refused.failed(5);
    assert!(refusal.contains(&format!("node-2 (replica {lost})")) && !refusal.contains("node-1"), "{refusal}");
    cluster[0].cli(&["worker", "capacity", "give-back", "ash", "--replica", &lost]).await.ok();
    set("memory_mb=499").await.ok();
}
