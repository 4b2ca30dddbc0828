//! Alerts on real nodes: the rules, the webhook, and the files for Prometheus and Grafana. `sim/alert_tests.rs`
//! causes the conditions of most built-in alerts.

use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, StatusCode};
use folkmoot_fleet::alerts::BUILT_INS;
use rustix::process::Signal;
use rustls::pki_types::PrivatePkcs8KeyDer;
use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, id, put_text};
use crate::harness::files::write_private;
use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, stays, until};

const SECRET: &str = "s3cr3t";

/// A webhook that answers with the given statuses, and then with 200.
struct Receiver {
    url: String,
    received: Arc<Mutex<Vec<Value>>>,
}

impl Receiver {
    async fn start(statuses: &'static [u16]) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/{SECRET}", listener.local_addr().unwrap());
        let received: Arc<Mutex<Vec<Value>>> = Arc::default();
        let all = received.clone();
        let receive = move |headers: HeaderMap, body: String| async move {
            assert_eq!(headers["authorization"], format!("Bearer {SECRET}").as_str());
            let mut all = all.lock().unwrap();
            all.push(serde_json::from_str(&body).unwrap());
            StatusCode::from_u16(statuses.get(all.len() - 1).copied().unwrap_or(200)).unwrap()
        };
        let router = Router::new().route(&format!("/{SECRET}"), axum::routing::post(receive));
        tokio::spawn(async { axum::serve(listener, router).await });
        Self { url, received }
    }

    /// Waits for exactly these requests, each as `kind state`.
    async fn expect(&self, expected: &[&str]) -> Vec<Value> {
        let line = |body: &Value| format!("{} {}", body["alert"]["kind"], body["alert"]["state"]).replace('"', "");
        let lines = async || self.received.lock().unwrap().iter().map(line).collect::<Vec<_>>();
        eventually("the notifications", lines, |lines| lines == expected).await;
        self.received.lock().unwrap().clone()
    }
}

fn webhook(url: &str) -> String {
    format!("webhook = '{url}'\nwebhook_authorization = 'Bearer {SECRET}'\nsample_every = '100ms'\n")
}

/// The flags of the next node, and its file with these settings.
pub fn with_file(cluster: &Cluster, settings: &str) -> (Launch, PathBuf) {
    let file = cluster.dir().join("alerts.toml");
    write_private(&file, settings);
    (cluster.next("sled").with(format!("--alerts-file={}", file.display())), file)
}

/// Waits until exactly these kinds fire, and returns the list.
async fn firing(node: &Node, expected: &[&str]) -> Value {
    let kinds = |list: &Value| {
        let firing = list["alerts"].as_array().unwrap().iter().filter(|alert| alert["state"] == "firing");
        let mut kinds: Vec<String> = firing.map(|alert| alert["kind"].as_str().unwrap().to_owned()).collect();
        kinds.sort();
        kinds
    };
    until(&format!("{expected:?}"), LIMIT, async || {
        let list = node.http.get("/v1/alerts").await.ok();
        if kinds(&list) == expected { Ok(list) } else { Err(list.to_string()) }
    })
    .await
}

pub(super) fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

#[tokio::test]
async fn a_rule_fires_and_resolves_and_the_webhook_gets_both_in_order_despite_errors() {
    let mut cluster = Cluster::empty().await;
    let receiver = Receiver::start(&[503, 200, 200, 404]).await;
    let rules = "[rules.missing]\nmetric = 'folkmoot_http_requests_total'\nlabels = { status = '404' }\nrate = true\n\
                 above = 0\n[rules.typo]\nmetric = 'folkmoot_document'\nbelow = 9\n";
    let (launch, file) = with_file(&cluster, &(webhook(&receiver.url) + rules));
    cluster.launch(launch.with("--log=trace")).await;
    let node = &cluster[0];
    let has_no_data = |rule: &Value| rule["kind"] == "typo" && rule["status"] == "no_data";
    node.http.shows("/v1/alerts/rules", |all| all["rules"].as_array().unwrap().iter().any(has_no_data)).await;
    node.cli(&["alerts", "--check"]).await.ok();

    assert_eq!(node.http.get("/v1/docs/things/none").await.status, 404);
    let sent = receiver.expect(&["missing firing", "missing firing", "missing resolved"]).await;
    assert!(sent[0] == sent[1] && sent[1]["id"] != sent[2]["id"], "{sent:?}");
    assert_eq!(sent[2]["text"], "[resolved] missing on node-0");
    assert!(node.cli(&["alerts", "--resolved"]).await.ok().contains("resolved warning: missing"));

    // A reload adds a rule. The webhook refuses its notification, so the node does not repeat it.
    let always = "[rules.always]\nmetric = 'folkmoot_quorum'\nabove = 0\nseverity = 'critical'\n";
    fs::write(&file, webhook(&receiver.url) + always).unwrap();
    node.signal(Signal::HUP);
    node.http.shows("/v1/alerts", |list| list["webhook"]["failed"] == 1).await;
    receiver.expect(&["missing firing", "missing firing", "missing resolved", "always firing"]).await;
    assert_eq!(firing(node, &["always"]).await["health"]["score"], 90);
    let check = node.cli(&["alerts", "--check"]).await;
    assert!(check.code == Some(1) && check.stdout.contains("custom 0/10"), "{}", check.stdout);

    // A bad file changes nothing. Then the rule goes away, and nobody listens at the new webhook.
    fs::write(&file, format!("webhook = 'http://127.0.0.1:1/{SECRET}")).unwrap();
    node.signal(Signal::HUP);
    eventually("the refused reload", async || node.stderr().contains("reload failed"), |failed| *failed).await;
    firing(node, &["always"]).await;
    fs::write(&file, webhook(&format!("http://127.0.0.1:1/{SECRET}"))).unwrap();
    node.signal(Signal::HUP);
    node.http.shows("/v1/alerts", |list| list["webhook"]["last_error"].to_string().contains("refused")).await;
    let list = firing(node, &[]).await;
    assert_eq!((&list["webhook"]["delivered"], &list["webhook"]["waiting"]), (&json!(2), &json!(1)));
    assert!(!list.to_string().contains(SECRET) && !node.stderr().contains(SECRET));
}

#[tokio::test]
#[ignore = "slow"]
async fn an_overdue_conflict_is_sent_once_to_the_webhook_and_to_its_mailboxes() {
    let mut cluster = Cluster::empty().await;
    let receiver = Receiver::start(&[]).await;
    let quiet = ["voter_lost", "no_quorum", "partition"].map(|kind| format!("rules.{kind}.enabled = false\n")).concat();
    let recurring = "rules.conflict_recurring = { above = 0, severity = 'info' }\n";
    for _ in 0..3 {
        cluster.launch(with_file(&cluster, &format!("{}{quiet}{recurring}", webhook(&receiver.url))).0).await;
    }
    cluster.all_joined().await;
    let mut world = ConflictCluster(cluster);
    let policy = "[[rules]]\nname = 'r'\nresolver = 'manual'\nescalate = { to = 'notify', after_ms = 4000 }";
    put_text(world.http(WEST), "/v1/policies/p", policy).await.ok();
    world.http(WEST).put("jobs/7", json!({ "notify": ["ash"] })).await.ok();
    world.both(&[("jobs/7", json!({ "f": "a", "same": 1 }), json!({ "f": "b", "same": 1 }))]).await;
    let conflict = world.conflict("jobs/7").await;
    let sent = receiver.expect(&["conflict_overdue firing"]).await;
    assert_eq!([&sent[0]["alert"]["conflict"], &sent[0]["alert"]["document"]], [&conflict["id"], &json!("jobs/7")]);
    assert_eq!(firing(&world.0[1], &["conflict_recurring"]).await["alerts"][0]["subject"], "jobs/7");
    assert_eq!(world.http(1).metric("folkmoot_overruled_writes_total").await, 1.0);

    let overdue = |page: &Value| {
        page["items"].as_array().unwrap().iter().filter(|message| message["body"]["overdue"] == true).count()
    };
    let inboxes = ["/v1/inboxes/ash", "/v1/inboxes/eve?groups=conflicts"];
    for inbox in inboxes {
        world.http(EAST).shows(inbox, |page| overdue(page) == 1).await;
    }
    for node in 0..3 {
        world.0[node].stop().await;
        world.0.restart(node).await;
    }
    // The second member takes its turn 4 s after its start.
    stays(Duration::from_secs(5), async || {
        assert_eq!(receiver.received.lock().unwrap().len(), 1);
        for inbox in inboxes {
            assert_eq!(overdue(&world.http(EAST).get(inbox).await.ok()), 1);
        }
    })
    .await;

    for action in ["undo", "reopen"] {
        world.post(WEST, &format!("/v1/conflicts/{}/{action}", id(&conflict)), json!({})).await;
        assert_eq!(world.http(WEST).metric_where("folkmoot_recoveries_total", action).await, 1.0);
    }
    let waited = world.http(WEST).metric_where("folkmoot_conflict_resolution_seconds_sum", "manual").await;
    assert!((9.0..300.0).contains(&waited), "{waited}");
}

#[tokio::test]
async fn a_reload_loses_neither_the_start_nor_the_end_of_an_alert_and_repeats_nothing() {
    let mut cluster = Cluster::empty().await;
    let receiver = Receiver::start(&[]).await;
    let rule = |kind, severity| {
        format!("rules.{kind} = {{ metric = 'folkmoot_quorum', above = 0, severity = '{severity}' }}\n")
    };
    let (launch, file) = with_file(&cluster, &format!("sample_every = '100ms'\n{}", rule("a", "warning")));
    cluster.launch(launch).await;
    firing(&cluster[0], &["a"]).await;
    let mut expected = Vec::new();
    for (rules, notification) in [
        (rule("a", "warning"), "a firing"),
        (rule("a", "critical"), "a firing"),
        (rule("a", "info") + &rule("b", "warning"), "b firing"),
        (rule("b", "warning"), "a resolved"),
    ] {
        fs::write(&file, webhook(&receiver.url) + &rules).unwrap();
        cluster[0].signal(Signal::HUP);
        expected.push(notification);
        receiver.expect(&expected).await;
    }
}

/// Answers one request over TLS. Returns the port, and the server's certificate.
fn serve_https() -> (u16, String) {
    let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(["localhost".into()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(signing_key.serialize_der());
    let config = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![cert.der().clone()], key.into()).unwrap());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        listener.incoming().flatten().any(|socket| {
            let mut tls = rustls::StreamOwned::new(rustls::ServerConnection::new(config.clone()).unwrap(), socket);
            let answered = tls.read_exact(&mut [0]).and_then(|()| tls.write_all(b"HTTP/1.1 204 No Content\r\n\r\n"));
            // A socket that closes with unread bytes resets the connection.
            let _ = tls.read_to_end(&mut Vec::new());
            answered.is_ok()
        })
    });
    (port, cert.pem())
}

#[tokio::test]
async fn an_https_webhook_gets_the_alert_only_if_the_node_trusts_its_certificate() {
    let mut cluster = Cluster::empty().await;
    let (port, certificate) = serve_https();
    let trusted = cluster.dir().join("trusted.pem");
    fs::write(&trusted, rcgen::generate_simple_self_signed(["localhost".into()]).unwrap().cert.pem()).unwrap();
    let rule = "rules.a = { metric = 'folkmoot_health_score', above = -1 }";
    let (mut launch, _) = with_file(&cluster, &(webhook(&format!("https://localhost:{port}/{SECRET}")) + rule));
    launch.variables.push(("SSL_CERT_FILE", trusted.display().to_string()));
    cluster.launch(launch).await;
    let node = &cluster[0];
    node.http.shows("/v1/alerts", |list| list["webhook"]["last_error"].to_string().contains("peer certificate")).await;
    // An editor on Windows has saved the file.
    fs::write(&trusted, format!("\u{feff}{certificate}")).unwrap();
    node.http.shows("/v1/alerts", |list| list["webhook"]["delivered"] == 1).await;
    assert!(!node.stderr().contains(SECRET));
}

#[tokio::test]
async fn a_partition_shows_the_same_alerts_in_the_list_the_status_and_the_metrics() {
    let mut cluster = Cluster::empty().await;
    for _ in 0..2 {
        let (launch, _) =
            with_file(&cluster, "[rules]\npartition.for = '0s'\nno_quorum.for = '0s'\nvoter_lost.for = '0s'");
        cluster.launch(launch).await;
    }
    cluster.voters(1).await;
    // A node learns the voters before it has the data, and only the data names the members that it could lose.
    cluster.agree().await;
    assert_eq!(firing(&cluster[1], &[]).await["health"]["score"], 100);
    cluster.partition(&[&[0], &[1]]).await;
    assert_eq!(firing(&cluster[0], &["partition"]).await["health"]["score"], 95);
    let list = firing(&cluster[1], &["no_quorum", "partition", "voter_lost"]).await;
    assert_eq!(
        (&list["health"]["score"], &list["alerts"][0]["runbook"]),
        (&json!(75), &json!("docs/cluster/alerts.md#no_quorum"))
    );
    assert_eq!(cluster[1].http.cluster().await["alerts"], list["alerts"]);
    assert_eq!(cluster[1].http.metric("folkmoot_alerts_firing").await, 3.0);
    assert_eq!(cluster[1].http.metric_where("folkmoot_health_points_lost", "quorum").await, 20.0);
    cluster.heal().await;
    assert_eq!(firing(&cluster[1], &[]).await["health"]["score"], 100);
}

#[tokio::test]
async fn a_checkpoint_becomes_stale_while_its_destination_is_broken() {
    let mut cluster = Cluster::empty().await;
    let place = cluster.dir().join("place");
    fs::write(&place, "not a directory").unwrap();
    let (launch, _) = with_file(&cluster, "rules.checkpoint_stale = { above = 2, for = '0s' }");
    cluster.launch(launch.with(format!("--checkpoint-to={}", place.display())).with("--checkpoint-every=1s")).await;
    firing(&cluster[0], &["checkpoint_failed", "checkpoint_stale"]).await;
    fs::remove_file(place).unwrap();
    firing(&cluster[0], &[]).await;
}

#[tokio::test]
async fn a_node_does_not_start_with_a_bad_rule() {
    let cluster = Cluster::empty().await;
    for (settings, cause) in [
        ("rules.partiton.enabled = false", "alerts.toml: the alert `partiton` is invalid"),
        ("\nrules.lag.abvoe = 3", "alerts.toml: line 2: unknown field `abvoe`"),
        ("rules.lag.above = '3'", "line 1: the value must be a number, without quotes"),
        ("rules.lag.for = 5", "A duration has a unit"),
        ("[[rules]]", "like [rules.NAME]"),
        ("webhook = 'hooks.example.com/s3cr3t'", "`webhook` must be a URL"),
        ("[rules]\nwebhook = 'https://example.com/s3cr3t'", "line 2: a rule must be a table"),
        ("webhook_severity = 'Bearer s3cr3t'", "line 1: the value must be one of `info`"),
        ("webhook = 'https://me:s3cr3t@example.com'\nwebhook_authorization = 'x'", "has a user or a password"),
    ] {
        let refused = with_file(&cluster, settings).0.refused().await;
        assert!(refused.failed(2).contains(cause) && !refused.stderr.contains(SECRET), "{}", refused.stderr);
    }
}

#[tokio::test]
async fn a_node_has_every_metric_that_the_rules_the_panels_and_the_manual_name() {
    let cluster = Cluster::start(1).await;
    cluster[0].cli(&["checkpoint", "create"]).await.ok();
    cluster[0].cli(&["worker", "register", "w"]).await.ok();
    cluster[0].cli(&["worker", "update", "w", "heat=1"]).await.ok();
    let metrics = String::from_utf8(cluster[0].http.get("/metrics").await.body).unwrap();
    let series: Vec<&str> = metrics.lines().filter_map(|line| line.split(['{', ' ']).next()).collect();
    for file in
        ["packaging/monitoring/prometheus-rules.yml", "packaging/monitoring/grafana.json", "docs/cluster/alerts.md"]
    {
        let text = read(file);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<&str> =
            words.filter(|word| word.starts_with("folkmoot_") || word.starts_with("process_")).collect();
        let missing: Vec<_> = names.iter().filter(|name| !series.contains(name)).collect();
        assert!(names.len() > 3 && missing.is_empty(), "{file} names {missing:?}");
    }
}

#[test]
fn each_panel_has_the_lists_that_the_schema_of_grafana_requires() {
    let dashboard: Value = serde_json::from_str(&read("packaging/monitoring/grafana.json")).unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        let is_complete = match panel["type"].as_str() {
            Some("row") => panel["panels"].is_array() && panel["collapsed"].is_boolean(),
            _ => panel["fieldConfig"]["overrides"].is_array(),
        };
        assert!(is_complete, "{}", panel["title"]);
    }
}

#[test]
fn the_runbook_has_exactly_one_entry_for_each_alert() {
    let manual = read("docs/cluster/alerts.md");
    let rules = read("packaging/monitoring/prometheus-rules.yml");
    let entries: Vec<&str> = manual.lines().filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`')).collect();
    // The first rule passes on the alerts of the nodes.
    let of_prometheus: Vec<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).skip(1).collect();
    assert_eq!(entries, BUILT_INS.iter().map(|alert| alert.kind).chain(of_prometheus.clone()).collect::<Vec<_>>());
    for alert in of_prometheus {
        assert!(rules.contains(&format!("runbook: docs/cluster/alerts.md#{}\n", alert.to_lowercase())), "{alert}");
    }
    let kinds = BUILT_INS.iter().map(|alert| alert.kind).collect::<Vec<_>>().join("|");
    assert!(rules.replace(['\\', '\n', ' '], "").contains(&format!("^({kinds})$")), "FolkmootAlert must list {kinds}");
    for alert in &BUILT_INS {
        assert!(!alert.advice.is_empty(), "{} has no advice", alert.kind);
        let start = format!("### `{}`\n\n{}", alert.kind, alert.severity);
        assert!(manual.to_lowercase().contains(&start), "the entry of {} names another severity", alert.kind);
    }
}

#[test]
#[ignore = "needs `promtool`"]
fn the_rules_for_prometheus_pass_their_tests() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/monitoring");
    let mut promtool = Command::new("promtool");
    promtool.current_dir(directory).args(["test", "rules", "prometheus-rules.test.yml"]);
    let output = promtool.output().expect("this test needs `promtool`");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
