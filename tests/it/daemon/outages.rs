//! The outside services of a node refuse, limit the rate, hang and answer slowly. An alert says so while they fail, and
//! the work finishes when they recover.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::post;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::alerts::with_file;
use crate::harness::conflict::put_text;
use crate::harness::faulty::{Fault, FaultyProxy, OUTAGES};
use crate::harness::{Cluster, until};

/// Covers a request that hangs until its time limit, and the pause after it. It is far below the ten minutes for which
/// a refused text can wait.
const OUTAGE_LIMIT: Duration = Duration::from_secs(90);
/// More than one batch.
const TEXTS: usize = 40;
const ALERTS: [&str; 2] = ["embeddings_failed", "webhook_failed"];

/// A node that reaches each of its outside services through a proxy.
struct World {
    cluster: Cluster,
    embeddings: FaultyProxy,
    webhook: FaultyProxy,
    /// The alerts that the webhook has received.
    received: Arc<Mutex<Vec<Value>>>,
    rounds: usize,
}

impl World {
    /// The endpoint answers 429 to a request with more than `batch_max` texts, as to one that exceeds a limit of tokens.
    async fn start(batch_max: usize) -> Self {
        let embed = move |body: String| async move {
            let request: Value = serde_json::from_str(&body).unwrap();
            let count = request["input"].as_array().unwrap().len();
            let status = if count > batch_max { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK };
            (status, json!({ "data": vec![json!({ "embedding": [1, 2] }); count] }).to_string())
        };
        let received: Arc<Mutex<Vec<Value>>> = Arc::default();
        let all = received.clone();
        let receive = move |body: String| async move {
            let notification: Value = serde_json::from_str(&body).unwrap();
            all.lock().unwrap().push(notification["alert"].clone());
        };
        let router = Router::new().route("/v1/embeddings", post(embed)).route("/hook", post(receive));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let embeddings = FaultyProxy::before(listener.local_addr().unwrap()).await;
        let webhook = FaultyProxy::before(listener.local_addr().unwrap()).await;
        tokio::spawn(async { axum::serve(listener, router).await });

        let mut cluster = Cluster::empty().await;
        let rules = ALERTS.map(|kind| format!("rules.{kind}.for = '0s'\n")).concat();
        let settings = format!("webhook = 'http://{}/hook'\nsample_every = '100ms'\n{rules}", webhook.address);
        let (launch, _) = with_file(&cluster, &settings);
        cluster.launch(launch.with(format!("--embeddings=http://{}#model", embeddings.address))).await;
        put_text(&cluster[0].http, "/v1/schemas/notes", "embed = 'text'").await.ok();
        let world = Self { cluster, embeddings, webhook, received, rounds: 0 };
        // The node's first probe must not meet a fault at the same time as a batch.
        world.cluster[0].http.put("notes/first", json!({ "text": "first" })).await.ok();
        world.cluster[0].http.shows("/v1/docs/notes/first", |note| note["fields"]["embedding"].is_string()).await;
        world
    }

    fn proxies(&self) -> [&FaultyProxy; 2] {
        [&self.embeddings, &self.webhook]
    }

    async fn write_texts(&mut self) {
        self.rounds += 1;
        let ids = (0..TEXTS).map(|n| format!("{}-{n}", self.rounds));
        let put = |id| json!({ "op": "put", "collection": "notes", "id": id, "fields": { "text": "a note" } });
        let writes: Value = ids.map(put).collect();
        self.cluster[0].http.post("/v1/batch", json!({ "writes": writes })).await.ok();
    }

    async fn search(&self) -> Value {
        self.cluster[0].http.post("/v1/nearest/notes", json!({ "vector": [1, 2], "limit": 1000 })).await.ok()
    }

    async fn until_firing(&self, expected: &[&str]) {
        until(&format!("the alerts {expected:?}"), OUTAGE_LIMIT, async || {
            let list = self.cluster[0].http.get("/v1/alerts").await.ok();
            let alerts = list["alerts"].as_array().unwrap();
            let fires = |kind: &&str| alerts.iter().any(|it| it["kind"] == *kind && it["state"] == "firing");
            if Vec::from_iter(ALERTS.into_iter().filter(fires)) == expected { Ok(()) } else { Err(list.to_string()) }
        })
        .await;
    }

    async fn until_all_texts_are_found(&self) {
        until("the vectors", OUTAGE_LIMIT, async || {
            let found = self.search().await;
            let count = found["items"].as_array().unwrap().len();
            let is_complete = count == 1 + self.rounds * TEXTS && found["warning"].is_null();
            if is_complete { Ok(()) } else { Err(format!("{count} results: {}", found["warning"])) }
        })
        .await;
        assert!(!self.cluster[0].stderr().contains("refuses this text"));
    }

    /// Waits until the webhook has received the start and the end of the endpoint's alert, and nothing is left to send.
    async fn until_notified(&self) {
        until("the notifications", OUTAGE_LIMIT, async || {
            let status = self.cluster[0].http.get("/v1/alerts").await.ok()["webhook"].take();
            assert_eq!([&status["failed"], &status["dropped"]], [&json!(0), &json!(0)]);
            let received = self.received.lock().unwrap().clone();
            let states = Vec::from_iter(received.iter().filter(|it| it["kind"] == ALERTS[0]).map(|it| &it["state"]));
            let is_done = matches!(states[..], [first, .., last] if first == "firing" && last == "resolved");
            if is_done && status["waiting"] == 0 { Ok(()) } else { Err(format!("{states:?}, {status}")) }
        })
        .await;
        self.received.lock().unwrap().clear();
    }

    /// The texts are the work for the endpoint, and the alert about the endpoint is the work for the webhook.
    async fn begin_outage(&mut self, fault: Fault) {
        for proxy in self.proxies() {
            proxy.fail(fault);
        }
        self.write_texts().await;
        self.until_firing(&ALERTS).await;
        let warning = self.search().await["warning"].to_string();
        assert!(warning.contains(&format!("{TEXTS} texts have no vector")), "{fault:?}: {warning}");
    }

    async fn end_outage(&self) {
        self.until_all_texts_are_found().await;
        self.until_firing(&[]).await;
        self.until_notified().await;
    }

    fn recover(&self) {
        for proxy in self.proxies() {
            proxy.recover();
        }
    }
}

#[tokio::test]
async fn a_node_waits_as_long_as_a_service_asks() {
    let limit = Fault::Limit(2);
    let mut world = World::start(usize::MAX).await;
    world.begin_outage(limit).await;
    for proxy in world.proxies() {
        let second = async || Some(proxy.arrivals(limit)).filter(|all| all.len() > 1).ok_or_else(String::new);
        let arrivals = until("a second attempt", OUTAGE_LIMIT, second).await;
        assert!(arrivals.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_secs(2)), "{arrivals:?}");
    }
    world.recover();
    world.end_outage().await;
}

#[tokio::test]
async fn batches_shrink_until_they_fit_the_limit_of_the_endpoint() {
    let mut world = World::start(TEXTS / 2).await;
    world.write_texts().await;
    world.until_all_texts_are_found().await;
}

#[tokio::test]
async fn a_reload_sends_the_alerts_that_the_webhook_has_refused() {
    let mut world = World::start(usize::MAX).await;
    let refusal = Fault::Status(401);
    world.begin_outage(refusal).await;
    let node = &world.cluster[0];
    node.http.shows("/v1/alerts", |list| list["webhook"]["failed"] == 2 && list["webhook"]["waiting"] == 0).await;
    assert_eq!(world.webhook.arrivals(refusal).len(), 2, "one attempt for each alert");
    world.webhook.recover();
    node.signal(Signal::HUP);
    world.until_firing(&[ALERTS[0]]).await;
    node.http.shows("/v1/alerts", |list| list["webhook"]["waiting"] == 0).await;
    assert!(world.received.lock().unwrap().iter().any(|it| it["kind"] == ALERTS[0] && it["state"] == "firing"));
    // A wrong key is no fault of the texts either.
    world.recover();
    world.until_all_texts_are_found().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_work_outlasts_services_that_refuse_limit_hang_and_answer_slowly() {
    let mut world = World::start(usize::MAX).await;
    for fault in OUTAGES {
        world.begin_outage(fault).await;
        world.recover();
        world.end_outage().await;
    }
    // Services that come back slowly are working services.
    world.begin_outage(Fault::Refuse).await;
    for proxy in world.proxies() {
        proxy.fail(Fault::Slow(Duration::from_secs(3)));
    }
    world.end_outage().await;
}
