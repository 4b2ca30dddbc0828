//! Instances of services, templates, and the scripts in `tests/discovery`, which run real tools.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http, Node, Reaped, eventually, free_port, program, stays};

async fn cli(node: &Node, line: &str) -> Ended {
    node.cli(&line.split(' ').collect::<Vec<_>>()).await
}

/// Waits until exactly the instances on these nodes are available.
async fn has(node: &Node, wanted: &[&str]) {
    let nodes = |page: &Value| page["items"].as_array().is_some_and(|it| it.iter().map(|it| &it["node"]).eq(wanted));
    node.http.shows("/v1/instances?service=web&available=true", nodes).await;
}

#[tokio::test]
async fn each_side_of_a_partition_uses_its_passing_instances_or_the_fallback() {
    let cluster = Cluster::voting(3).await;
    for node in cluster.running() {
        cli(node, "service add web --port 80 --ttl 1h --tag eu").await.ok();
    }
    cli(&cluster[0], "service show web --check").await.failed(1);
    for node in cluster.running() {
        cli(node, "service heartbeat web").await.ok();
    }
    has(&cluster[2], &["node-0", "node-1", "node-2"]).await;
    cli(&cluster[1], "service heartbeat web --failing").await.ok();
    has(&cluster[2], &["node-0", "node-2"]).await;
    assert_eq!(cli(&cluster[2], "ls instances --where available==true --json").await.json_lines().len(), 2);
    let first = cluster[2].http.get("/v1/instances?service=web&limit=2").await.ok();
    let rest = cluster[2].http.get(&format!("/v1/instances?after={}", first["next"].as_str().unwrap())).await.ok();
    assert_eq!((&rest["items"][0]["node"], &rest["next"]), (&json!("node-2"), &Value::Null));

    cluster.partition(&[&[0, 1], &[2]]).await;
    let woken = cluster[2].http.get(&format!("/v1/instances?service=web&index={}", first["index"])).await.ok();
    assert!(woken["index"].as_u64() > first["index"].as_u64());
    has(&cluster[0], &["node-0"]).await;
    has(&cluster[2], &["node-2"]).await;
    cli(&cluster[2], "service rm web").await.ok();
    has(&cluster[2], &["node-0"]).await;
    cluster[2].http.shows("/v1/alerts", |alerts| alerts.to_string().contains("no reachable instance passes")).await;
    cli(&cluster[2], "service add web --port 81").await.ok();
    has(&cluster[2], &["node-2"]).await;

    cluster.heal().await;
    has(&cluster[1], &["node-0", "node-2"]).await;
    assert_eq!(cli(&cluster[1], "service ls web --available --tag eu --json").await.json()["node"], "node-0");
    cli(&cluster[1], "service rm web --node node-0").await.ok();
    has(&cluster[0], &["node-2"]).await;
}

/// The instances that this node offers, each as `node/id`. Empty while the node refuses to answer after its start.
async fn offered(node: &Node) -> Vec<String> {
    let page = node.http.get("/v1/instances?service=web&available=true").await.json();
    let items = page["items"].as_array().into_iter().flatten();
    items.map(|item| format!("{}/{}", item["node"].as_str().unwrap(), item["id"].as_str().unwrap())).collect()
}

/// Waits until each running node offers exactly these instances. None may offer a `dead` one, before or after.
async fn all_offer(cluster: &Cluster, wanted: &[&str], dead: &[&str]) {
    let ask = async || {
        let mut lists = Vec::new();
        for node in cluster.running() {
            let list = offered(node).await;
            assert!(!list.iter().any(|it| dead.contains(&it.as_str())), "{} offers {list:?}", node.launch.name);
            lists.push(list);
        }
        lists
    };
    eventually("the instances", &ask, |lists| lists.iter().all(|list| list == wanted)).await;
    if !dead.is_empty() {
        stays(Duration::from_secs(1), async || drop(ask().await)).await;
    }
}

#[tokio::test]
async fn a_result_that_ran_out_while_its_node_was_down_is_offered_nowhere_until_the_check_passes_again() {
    let mut cluster = Cluster::start(1).await;
    let gate = cluster.dir().join("gate");
    let check = format!("--check-commands=gate=until test -e {}; do sleep 0.1; done", gate.display());
    cluster.launch(cluster.next("sled").with("--vote=off").with(check)).await;
    cluster.all_joined().await;
    fs::write(&gate, "").unwrap();
    cli(&cluster[0], "service add web --port 80").await.ok();
    cli(&cluster[1], "service add web --port 1 --id brief --ttl 10m").await.ok();
    cli(&cluster[1], "service add web --port 2 --id long --ttl 1h").await.ok();
    cli(&cluster[1], "service add web --port 3 --id probed --command gate --every 10m --timeout 2s").await.ok();
    cli(&cluster[1], "service heartbeat web --id brief").await.ok();
    cli(&cluster[1], "service heartbeat web --id long").await.ok();
    all_offer(&cluster, &["node-0/web", "node-1/brief", "node-1/long", "node-1/probed"], &[]).await;
    let record = cluster[1].launch.data_dir.join("checked");
    eventually("the record of a pass", async || record.exists(), |exists| *exists).await;

    cluster[1].kill();
    all_offer(&cluster, &["node-0/web"], &[]).await;
    // The node has been down for half an hour. The probe hangs, so that its result comes late.
    fs::File::open(record).unwrap().set_modified(SystemTime::now() - Duration::from_secs(1_800)).unwrap();
    fs::remove_file(gate).unwrap();
    cluster.restart(1).await;
    all_offer(&cluster, &["node-0/web", "node-1/long"], &["node-1/brief", "node-1/probed"]).await;

    cli(&cluster[1], "service heartbeat web --id brief").await.ok();
    all_offer(&cluster, &["node-0/web", "node-1/brief", "node-1/long"], &[]).await;
}

#[tokio::test]
async fn a_host_that_replaces_a_lost_one_does_not_inherit_its_passed_checks() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    cli(&cluster[0], "service add web --port 80").await.ok();
    cli(&cluster[1], "service add web --port 1 --id checked --ttl 1h").await.ok();
    cli(&cluster[1], "service add web --port 2 --id plain").await.ok();
    cli(&cluster[1], "service heartbeat web --id checked").await.ok();
    all_offer(&cluster, &["node-0/web", "node-1/checked", "node-1/plain"], &[]).await;

    cluster[1].kill();
    all_offer(&cluster, &["node-0/web"], &[]).await;
    fs::remove_dir_all(&cluster[1].launch.data_dir).unwrap();
    cluster.nodes[1] = cluster[1].launch.clone().start().await;
    all_offer(&cluster, &["node-0/web", "node-1/plain"], &["node-1/checked"]).await;

    cli(&cluster[1], "service heartbeat web --id checked").await.ok();
    all_offer(&cluster, &["node-0/web", "node-1/checked", "node-1/plain"], &[]).await;
}

/// Only results that the new host has written count. A passed check meets the same result only if the withdrawal was
/// refused, which a test cannot time. A failed check always does, because nobody withdraws a failure.
#[tokio::test]
async fn a_host_that_replaces_a_lost_one_writes_its_first_result_even_if_it_is_the_same() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    cli(&cluster[0], "service add web --port 80").await.ok();
    cli(&cluster[1], "service add web --port 1 --id checked --ttl 1h").await.ok();
    cli(&cluster[1], "service heartbeat web --id checked --failing").await.ok();
    cli(&cluster[1], "service add web --port 2 --id plain").await.ok();
    all_offer(&cluster, &["node-0/web", "node-1/plain"], &[]).await;

    cluster[1].kill();
    all_offer(&cluster, &["node-0/web"], &[]).await;
    fs::remove_dir_all(&cluster[1].launch.data_dir).unwrap();
    cluster.nodes[1] = cluster[1].launch.clone().start().await;
    all_offer(&cluster, &["node-0/web", "node-1/plain"], &[]).await;

    let document = "instances/web/node-1/checked";
    let path = format!("/v1/docs/{document}");
    let etag = async || cluster[1].http.get(&path).await.header("etag").to_owned();
    let inherited = etag().await;
    let fields = cluster[1].http.fields(document).await;
    cli(&cluster[1], "service heartbeat web --id checked --failing").await.ok();
    let own = etag().await;
    assert_ne!(own, inherited);
    assert_eq!(cluster[1].http.fields(document).await, fields);

    cli(&cluster[1], "service heartbeat web --id checked --failing").await.ok();
    assert_eq!(etag().await, own);
}

#[tokio::test]
async fn each_instance_recovers_by_itself_and_an_unchanged_result_writes_nothing() {
    let mut cluster = Cluster::empty().await;
    let dir = cluster.dir().to_owned();
    let launch = cluster.next("sled");
    let file = format!("{}/$FOLKMOOT_SERVICE_ID.ok", dir.display());
    let launch = launch.with(format!("--check-commands=works=test -e {file}"));
    cluster.launch(launch.with(format!("--recovery-commands=mend for web=touch {file}"))).await;
    cli(&cluster[0], "service add web --port 1 --id a --command works --recover mend --every 500ms --failures 2")
        .await
        .ok();
    cli(&cluster[0], "service add web --port 2 --id b --ttl 100ms").await.ok();
    has(&cluster[0], &["node-0"]).await;
    let events = async |id: &str| {
        let events = cli(&cluster[0], &format!("service show --events web --id {id} --json")).await.json_lines();
        events.iter().map(|event| event["kind"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    };
    eventually("a recovery", async || events("a").await, |it| it.starts_with("failing opened half_opened recovery"))
        .await;
    eventually("an open breaker", async || events("b").await, |it| it == "failing opened").await;
    let etag = async || cluster[0].http.get("/v1/docs/instances/web/node-0/b").await.header("etag").to_owned();
    let before = etag().await;
    assert!(!before.is_empty());
    cli(&cluster[0], "service add web --port 2 --id b --ttl 100ms").await.ok();
    stays(Duration::from_secs(1), async || assert_eq!(etag().await, before)).await;

    let brief = json!({ "port": 3, "checks": [{ "ttl_ms": 3_600_000 }, { "ttl_ms": 100, "remove_after_ms": 200 }] });
    cluster[0].http.ask("PUT", "/v1/instances/brief/c", &[], brief).await.ok();
    cluster[0].http.shows("/v1/instances?service=brief", |page| page["items"] == json!([])).await;

    cluster[0].kill();
    fs::remove_file(dir.join("a.ok")).unwrap();
    cluster.restart(0).await;
    eventually("a recovery after the restart", async || dir.join("a.ok").exists(), |it| *it).await;
}

#[tokio::test]
async fn a_template_reloads_only_after_a_change_and_a_failure_keeps_the_file() {
    let mut cluster = Cluster::voting(1).await;
    let dir = cluster.dir().to_owned();
    let read = |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_default();
    let shows = async |name: &str, text: &str| eventually(text, async || read(name), |it| it.contains(text)).await;
    let source = "{{ doc('config/web').mode | tojson }} {{ docs('zones', where='on == true') | join }}\
                  {{ doc('config/none', default='') }}\
                  {% for name in services() %}\
                  {{ service(name, tag='eu') | map(attribute='endpoint') | join }}{% endfor %};";
    fs::write(dir.join("in"), source).unwrap();
    fs::write(dir.join("out"), "old").unwrap();
    fs::set_permissions(dir.join("out"), fs::Permissions::from_mode(0o640)).unwrap();
    let mut command = program();
    command.args(["template", "in", "out", "--api", &cluster[0].http.base, "--", "sh", "-c", "cat gate out >> loaded"]);
    command.current_dir(&dir).stdout(Stdio::null()).stderr(fs::File::create(dir.join("log")).unwrap());
    let _running = Reaped(command.spawn().unwrap());
    shows("log", "config/web").await;
    cluster[0].http.put("config/web", json!({ "misspelled": 1 })).await.ok();
    shows("log", "undefined").await;
    assert_eq!(read("out"), "old");

    cluster[0].http.put("config/web", json!({ "mode": 1 })).await.ok();
    shows("log", "the reload command `sh` failed").await;
    fs::write(dir.join("gate"), "").unwrap();
    shows("log", "up to date again").await;
    fs::remove_file(dir.join("loaded")).unwrap();
    cli(&cluster[0], "service add web --port 80 --address fd00::1 --tag eu").await.ok();
    shows("loaded", ":80;").await;

    cluster[0].http.put("zones/y", json!({ "on": false })).await.ok();
    cluster[0].kill();
    shows("log", "cannot reach").await;
    assert_eq!(read("out"), "1 [fd00::1]:80;");
    cluster.restart(0).await;
    eventually("a render", async || read("log"), |log| log.ends_with("up to date again\n")).await;
    cluster[0].http.put("zones/z", json!({ "on": true })).await.ok();
    shows("loaded", "z").await;
    assert_eq!(read("loaded"), "1 [fd00::1]:80;1 z[fd00::1]:80;");
    assert_eq!(fs::metadata(dir.join("out")).unwrap().permissions().mode() & 0o777, 0o640);
}

#[tokio::test]
async fn the_next_run_of_a_template_repeats_a_failed_reload() {
    let cluster = Cluster::voting(1).await;
    fs::write(cluster.dir().join("in"), "text").unwrap();
    for (reload, succeeds) in [("false", false), ("false", false), ("true", true), ("false", true)] {
        let mut command = program();
        command.args(["template", "in", "out", "--once", "--api", &cluster[0].http.base, "--", reload]);
        assert_eq!(command.current_dir(cluster.dir()).output().unwrap().status.success(), succeeds);
    }
}

#[tokio::test]
async fn a_node_without_the_data_of_its_cluster_gives_no_empty_list() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("sled").joining("127.0.0.1:1")).await;
    cluster[0].http.get("/v1/prometheus/services").await.refused(503, "not-ready");
    let dir = cluster.dir();
    fs::write(dir.join("in"), "{{ docs('zones') }}").unwrap();
    let ended = cli(&cluster[0], &format!("template {0}/in {0}/out --once", dir.display())).await;
    assert!(ended.stderr.contains("ask another node") && !dir.join("out").exists(), "{}", ended.stderr);
}

#[tokio::test]
#[ignore = "needs dig and py-consul from .ci/install"]
async fn dig_and_py_consul_find_services_and_hostile_clients_disturb_nothing() {
    script("clients.py", &[]).await;
}

#[tokio::test]
#[ignore = "needs root, and HAProxy, nginx and Prometheus from .ci/install"]
async fn real_proxies_follow_their_side_of_a_partition() {
    script("proxies.py", &["haproxy", "nginx", "http_sd"]).await;
}

async fn script(name: &str, tools: &[&str]) {
    let _room = Cluster::busy().await;
    let path = format!("{}/tests/discovery/{name}", env!("CARGO_MANIFEST_DIR"));
    let output = Command::new("python3").args(["-B", &path]).arg(program().get_program()).args(tools).output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn an_instance_needs_a_port() {
    let cluster = Cluster::start(1).await;
    let refused = cli(&cluster[0], "service add web --port 0").await;
    assert!(refused.code != Some(0) && refused.stderr.contains("the port 0"), "{refused:?}");
}

#[tokio::test]
async fn nobody_is_sent_to_the_port_0_of_an_instance_that_has_no_port() {
    let mut cluster = Cluster::empty().await;
    let consul = format!("127.0.0.1:{}", free_port());
    cluster.launch(cluster.next("memory").with(format!("--consul-api={consul}"))).await;
    let node = &cluster[0];
    cli(node, "service add web --port 80 --address 192.0.2.1").await.ok();
    let portless = json!({ "Name": "batch", "Address": "192.0.2.2" });
    let consul = Http::new(&format!("http://{consul}"));
    assert_eq!(consul.ask("PUT", "/v1/agent/service/register", &[], portless).await.status, 200);

    let is_address_alone = |page: &Value| page["items"][0]["endpoint"] == "192.0.2.2";
    node.http.shows("/v1/instances?service=batch", is_address_alone).await;
    let groups = node.http.get("/v1/prometheus/services").await.ok();
    let targets = Vec::from_iter(groups.as_array().unwrap().iter().map(|group| &group["targets"]));
    assert_eq!(targets, [&json!(["192.0.2.1:80"])]);
}

#[tokio::test]
async fn a_second_instance_replaces_the_first_only_on_request() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    cli(node, "service add web --port 80").await.ok();
    cli(node, "service add web --port 80 --tag eu").await.ok();
    assert!(cli(node, "service add web --port 81").await.failed(2).contains("--id web"));
    let refused = cli(node, "service add db --port 82 --id web").await;
    assert!(refused.code != Some(0) && refused.stderr.contains("another service"), "{refused:?}");
    let port = async || node.http.get("/v1/instances?service=web").await.ok()["items"][0]["endpoint"].to_string();
    assert!(port().await.contains(":80"));

    cli(node, "service add web --port 81 --id web").await.ok();
    assert!(port().await.contains(":81"));
}
