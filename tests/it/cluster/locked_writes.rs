//! A node protects the reads and writes that name a lock, over HTTP and when it is embedded.

use std::time::{Duration, Instant};

use folkmoot::quorum::LockOptions;
use folkmoot::{ErrorKind, Node};
use folkmoot_node::testing::TestCluster;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Reply};

/// No test lasts this long, so only a release can free a lock.
const LEASE_MS: u64 = 3_600_000;

/// Returns the token and the mark.
async fn acquire(http: &Http, lock: &str) -> (u64, String) {
    let grant = http.post(&format!("/v1/locks/{lock}"), json!({ "holder": "ada", "lease_ms": LEASE_MS })).await.ok();
    (grant["token"].as_u64().unwrap(), grant["mark"].as_str().unwrap().to_owned())
}

async fn release(http: &Http, lock: &str, token: u64) {
    http.ask("DELETE", &format!("/v1/locks/{lock}"), &[], json!({ "token": token })).await.ok();
}

async fn put(http: &Http, marks: &str, cents: u64) -> Reply {
    http.ask("PUT", "/v1/docs/accounts/ada", &[("folkmoot-lock", marks)], json!({ "cents": cents })).await
}

#[track_caller]
fn assert_refused(reply: &Reply, status: u16, kind: &str, is_applied: bool) {
    reply.refused(status, kind);
    assert_eq!(reply.json()["applied"], is_applied, "{}", reply.json());
}

#[tokio::test]
async fn no_kind_of_write_of_an_earlier_holder_overwrites_its_successor() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let lock = "a%2Cb%20%40%C3%A4";
    let (token, first) = acquire(http, lock).await;
    put(http, &first, 1).await.ok();
    release(http, lock, token).await;
    let (_, second) = acquire(http, lock).await;
    let (_, other) = acquire(http, "other").await;
    put(http, &format!("{second}, {other}"), 2).await.ok();

    let marks = format!("{other},{first}");
    let late = [("folkmoot-lock", marks.as_str())];
    let batch = json!({ "writes": [{ "op": "delete", "collection": "accounts", "id": "ada" }] });
    for (method, path, body) in [
        ("PUT", "/v1/docs/accounts/ada", json!({ "cents": 3 })),
        ("PUT", "/v1/docs/accounts/ada?durability=memory", json!({ "cents": 3, "large": "x".repeat(100_000) })),
        ("PATCH", "/v1/docs/accounts/ada", json!({ "cents": 3 })),
        ("DELETE", "/v1/docs/accounts/ada", Value::Null),
        ("POST", "/v1/batch", batch),
        ("POST", "/v1/tasks/t", json!({ "queue": "q" })),
        ("POST", "/v1/messages", json!({ "from": "ada", "to": "bob", "body": "late" })),
    ] {
        let reply = http.ask(method, path, &late, body).await;
        assert_refused(&reply, 409, "not-holder", false);
        assert_eq!(reply.json()["lock"], "a,b @ä");
    }
    let import = json!({ "documents": [{ "collection": "accounts", "id": "ada", "fields": { "cents": 3 } }] });
    http.ask("POST", "/v1/import", &late, import).await.refused(409, "not-holder");
    assert_eq!(
        http.ask("GET", "/v1/docs/accounts/ada", &late, Value::Null).await.ok()["fields"],
        json!({ "cents": 2 })
    );
    http.get("/v1/tasks/t").await.refused(404, "not-found");
}

#[tokio::test]
async fn an_invented_mark_locks_nobody_out_and_one_of_another_cluster_is_ignored() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let (token, mark) = acquire(http, "l").await;
    let (_, rest) = mark.split_once(':').unwrap();
    for invented in [0, token + 1, u64::MAX] {
        assert_refused(&put(http, &format!("{invented}:{rest}"), 1).await, 409, "not-holder", false);
    }
    for malformed in ["l", &mark[..mark.len() - 1], &mark.replace(":l@", ":tasks%2Ft@")] {
        put(http, malformed, 1).await.refused(400, "bad-parameter");
    }
    http.get("/v1/docs/accounts/ada").await.refused(404, "not-found");
    put(http, &mark, 1).await.ok();
    put(http, &format!("{}:l@{:032}", token + 1, 0), 2).await.ok();
    put(http, "", 3).await.ok();
}

#[tokio::test]
async fn a_repeat_and_a_write_that_changes_nothing_are_confirmed_too() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let (token, mark) = acquire(http, "l").await;
    let headers = [("folkmoot-lock", mark.as_str()), ("idempotency-key", "deposit-1")];
    let deposit = async || http.ask("PUT", "/v1/docs/accounts/ada", &headers, json!({ "cents": 1 })).await;
    let unchanged =
        async || http.ask("PATCH", "/v1/docs/accounts/ada?diff=true", &headers[..1], json!({ "cents": 1 })).await;
    let first = deposit().await.ok();
    assert_eq!(deposit().await.ok()["dot"], first["dot"]);
    assert_eq!(unchanged().await.ok()["dot"], Value::Null);
    release(http, "l", token).await;
    assert_refused(&deposit().await, 409, "not-holder", true);
    assert_refused(&unchanged().await, 409, "not-holder", false);
    // No later holder has raised the fence, but the node knows of the release.
    assert_refused(&put(http, &mark, 2).await, 409, "not-holder", false);
    assert_eq!(http.fields("accounts/ada").await["cents"], 1);
}

#[tokio::test]
async fn a_node_without_a_quorum_refuses_a_write_under_a_lock() {
    let cluster = Cluster::voting(3).await;
    let http = &cluster[0].http;
    let (_, mark) = acquire(http, "l").await;
    put(http, &mark, 1).await.ok();
    cluster.partition(&[&[0], &[1, 2]]).await;
    http.shows("/v1/voters", |voters| voters["quorum"] == false).await;
    assert_refused(&put(http, &mark, 2).await, 503, "no-quorum", false);
    assert_eq!(http.fields("accounts/ada").await["cents"], 1);
    cluster[1].http.shows("/v1/docs/accounts/ada", |account| account["fields"]["cents"] == 1).await;
}

#[tokio::test]
async fn a_node_that_lacks_a_write_of_an_earlier_holder_answers_no_read_under_the_lock() {
    let cluster = Cluster::voting(3).await;
    let (granting, lagging) = (&cluster[0].http, &cluster[2].http);
    granting.ask("PUT", "/v1/docs/accounts/ada", &[], json!({ "cents": 0 })).await.ok();
    lagging.shows("/v1/docs/accounts/ada", |account| account["fields"]["cents"] == 0).await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    let (token, first) = acquire(granting, "l").await;
    put(granting, &first, 1).await.ok();
    release(granting, "l", token).await;
    let (_, mark) = acquire(granting, "l").await;
    let (_, other) = acquire(granting, "other").await;
    let marks = format!("{other},{mark}");
    let marked = [("folkmoot-lock", marks.as_str())];

    for (method, path, body) in [
        ("GET", "/v1/docs/accounts/ada", Value::Null),
        ("GET", "/v1/docs/accounts/missing", Value::Null),
        ("GET", "/v1/docs/accounts", Value::Null),
        ("GET", "/v1/export", Value::Null),
        ("GET", "/v1/watch", Value::Null),
        ("POST", "/v1/nearest/accounts", json!({ "vector": [1.0] })),
    ] {
        let reply = lagging.ask(method, &format!("{path}?wait_ms=0"), &marked, body).await;
        reply.refused(503, "behind");
        assert_eq!(reply.json()["under_lock"], true, "{path}");
    }
    let cents = async |http: &Http, query: &str, marks: &str| {
        let path = format!("/v1/docs/accounts/ada?{query}");
        http.ask("GET", &path, &[("folkmoot-lock", marks)], Value::Null).await.ok()["fields"]["cents"].clone()
    };
    assert_eq!(cents(lagging, "consistency=local", &marks).await, 0);
    let foreign = format!("{}{:032}", &mark[..mark.len() - 32], 0);
    assert_eq!(cents(lagging, "wait_ms=0", &foreign).await, 0);

    cluster.partition(&[&[0], &[1, 2]]).await;
    assert_eq!(cents(granting, "wait_ms=0", &marks).await, 1, "a read needs no quorum");
    cluster.heal().await;
    assert_eq!(cents(lagging, "wait_ms=30000", &marks).await, 1);
}

/// Writes a balance, and repeats that after the errors that a slow host can cause.
async fn deposit(node: &Node, cents: u64) -> Result<(), ErrorKind> {
    let accounts = node.collection::<Value>("accounts").unwrap();
    let deadline = Instant::now() + LIMIT;
    loop {
        match accounts.put("ada", &json!({ "cents": cents })).await.map_err(|error| error.kind()) {
            Err(ErrorKind::NoQuorum | ErrorKind::Unavailable | ErrorKind::NotDurable) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            outcome => return outcome.map(drop),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guard_of_an_embedded_node_protects_writes_also_in_another_task() {
    let cluster = TestCluster::start(2).await.unwrap();
    let [one, two] = cluster.nodes() else { panic!("two nodes") };
    let options = LockOptions { lease: Duration::from_millis(LEASE_MS), wait: LIMIT, ..LockOptions::of("ada") };
    let (outer, inner) = (one.lock("outer").acquire(&options).await.unwrap(), two.lock("inner"));
    assert_eq!(outer.protect(deposit(one, 1)).await, Ok(()));

    // These futures outlive the outer lock.
    let node = one.clone();
    let late = outer.protect(async move { deposit(&node, 3).await });
    let nested = outer.protect(inner.run(&options, |_| deposit(two, 4)));
    outer.release().await.unwrap();
    assert_eq!(two.lock("outer").run(&options, |_| deposit(two, 2)).await.unwrap(), Ok(()));
    cluster.settle().await.unwrap();
    assert_eq!(tokio::spawn(late).await.unwrap(), Err(ErrorKind::NotHolder));
    assert_eq!(nested.await.unwrap(), Err(ErrorKind::NotHolder));
    for node in [one, two] {
        let account = node.collection::<Value>("accounts").unwrap().get("ada").await.unwrap();
        assert_eq!(account, Some(json!({ "cents": 2 })));
    }

    let unprotected = one.lock("outer").acquire(&LockOptions { protect_writes: false, ..options }).await.unwrap();
    let late = unprotected.protect(deposit(one, 5));
    unprotected.release().await.unwrap();
    assert_eq!(late.await, Ok(()));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_an_embedded_node_waits_for_the_earlier_holders_at_another_node() {
    let cluster = TestCluster::start(3).await.unwrap();
    let [one, two, three] = cluster.nodes() else { panic!("three nodes") };
    let options = LockOptions { lease: Duration::from_millis(LEASE_MS), wait: LIMIT, ..LockOptions::of("ada") };
    let partition = cluster.partition(&[&[one, two], &[three]]);
    assert_eq!(one.lock("l").run(&options, |_| deposit(one, 1)).await.unwrap(), Ok(()));
    let guard = one.lock("l").acquire(&options).await.unwrap();
    let accounts = three.collection::<Value>("accounts").unwrap();
    let read = guard.protect(async {
        loop {
            match accounts.get("ada").await {
                Err(error) if error.kind() == ErrorKind::Behind => {}
                outcome => return outcome.unwrap(),
            }
        }
    });
    // The read begins before the partition ends.
    let (account, ()) = tokio::join!(biased; read, async { drop(partition) });
    assert_eq!(account, Some(json!({ "cents": 1 })));
    guard.release().await.unwrap();
    cluster.shutdown().await;
}
