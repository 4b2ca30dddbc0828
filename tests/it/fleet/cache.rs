//! The cache of tool results, and the metrics of workers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use folkmoot_fleet::cache::{EntryOptions, Invalidation, Key};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Reply, eventually, run, run_with_input};

async fn look_up(http: &Http, request: Value) -> Value {
    http.post("/v1/cache/search/lookup", request).await.ok()
}

async fn store(http: &Http, entry: Value) -> Value {
    http.ask("PUT", "/v1/cache/search/entry", &[], entry).await.ok()["outcome"].clone()
}

/// The cached value, or null.
async fn cached(http: &Http, key: &str) -> Value {
    let reply = http.get(&format!("/v1/cache/search/entry?key={key}")).await;
    if reply.status == 404 { Value::Null } else { reply.ok()["value"].clone() }
}

async fn invalidate(http: &Http, path: &str, selection: Value) -> Reply {
    http.ask("DELETE", path, &[], selection).await
}

#[tokio::test]
async fn concurrent_calls_compute_once_and_take_over_from_a_cancelled_or_invalidated_call() {
    let node = folkmoot_node::Node::builder().start().await.unwrap();
    let cache = node.cache();
    let key = Key::new("search", "a").unwrap();
    let options = EntryOptions::default();
    let runs = &AtomicU32::new(0);
    let compute = move || async move {
        tokio::task::yield_now().await;
        Ok::<_, ()>(runs.fetch_add(1, Ordering::Relaxed))
    };
    let many = || join_all((0..20).map(|_| cache.get_or_compute(&key, &options, compute)));

    let mut stuck = Box::pin(cache.get_or_compute(&key, &options, std::future::pending::<Result<u32, ()>>));
    let mut waiting = Box::pin(many());
    assert!(futures::poll!(&mut stuck).is_pending() && futures::poll!(&mut waiting).is_pending());
    drop(stuck);
    assert_eq!(tokio::time::timeout(LIMIT, waiting).await.unwrap(), [Ok(0); 20]);

    cache.invalidate(&Invalidation::All).await.unwrap();
    let stale = cache.get_or_compute(&key, &options, || async {
        cache.invalidate(&Invalidation::Tool("search".into())).await.unwrap();
        Ok::<_, ()>(77_u32)
    });
    let (own, others) = futures::future::join(stale, many()).await;
    assert_eq!((own, others), (Ok(77), vec![Ok(1); 20]), "the waiters must not get the invalidated value");
    let keys = ["a", "b", "c"].map(|text| Key::new("search", text).unwrap());
    assert_eq!(cache.warm(keys, &options, |_| compute()).await, Ok(2));

    cache.put(&key, &"not a number", &options).unwrap();
    assert_eq!(many().await, [Ok(4); 20], "one call must replace a value of another type");
    cache.invalidate(&Invalidation::All).await.unwrap();
    let panicking = cache.get_or_compute(&key, &options, async || -> Result<u32, ()> { panic!("planted") });
    assert!(futures::FutureExt::catch_unwind(std::panic::AssertUnwindSafe(panicking)).await.is_err());
    assert_eq!(tokio::time::timeout(LIMIT, many()).await.unwrap(), [Ok(5); 20]);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn the_copies_stay_near_their_limit_and_the_newest_ones_stay() {
    let node = folkmoot_node::Node::builder().start().await.unwrap();
    let cache = node.cache();
    let options = EntryOptions::default().replicate(true);
    // This loop does not yield, so the periodic cleanup cannot help.
    for n in 0..1_130 {
        cache.put(&Key::new("search", &n.to_string()).unwrap(), &n, &options).unwrap();
    }
    assert!((1_000..1_064).contains(&cache.statistics().copies), "{:?}", cache.statistics());
    cache.remove_expired(Duration::ZERO).unwrap();
    assert_eq!(cache.statistics().copies, 1_000);
    let copy = folkmoot_core::document::Address::parse(&Key::new("search", "1129").unwrap().document()).unwrap();
    assert!(node.read(&copy).unwrap().document.is_some());
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn leases_limits_and_scopes_hold_over_http() {
    let mut cluster = Cluster::empty().await;
    cluster.launch(cluster.next("redb").with("--cache-entries=2").with("--cache-ttl=1h")).await;
    let http = &cluster[0].http;
    // The first caller dies with its lease. One of the waiters takes over, and the others get its value.
    let dead = look_up(http, json!({ "key": "a", "lease_ms": 300 })).await;
    let answers = join_all((0..8).map(async |n| {
        let answer = look_up(http, json!({ "key": "a" })).await;
        if answer["state"] == "hit" {
            return (answer["value"].clone(), false);
        }
        assert_eq!(look_up(http, json!({ "key": "a", "wait_ms": 20 })).await["state"], "busy");
        assert_eq!(store(http, json!({ "key": "a", "value": n, "lease": answer["lease"] })).await, "local");
        (json!(n), true)
    }))
    .await;
    assert_eq!(answers.iter().filter(|(_, computed)| *computed).count(), 1);
    assert!(answers.iter().all(|(value, _)| *value == answers[0].0), "{answers:?}");
    assert_eq!(store(http, json!({ "key": "a", "value": "late", "lease": dead["lease"] })).await, "lease_lost");

    store(http, json!({ "key": "b", "value": 2 })).await;
    assert!(look_up(http, json!({ "key": "a" })).await["expires_in_ms"].as_u64().unwrap() > 3_000_000);
    store(http, json!({ "key": "c", "value": 3, "ttl_ms": 100, "replicate": true })).await;
    assert_eq!((cached(http, "a").await, cached(http, "b").await), (answers[0].0.clone(), Value::Null));
    assert_eq!(http.metric_where("folkmoot_cache_removals_total", "evicted").await, 1.0);
    eventually("the entry expires", async || cached(http, "c").await, Value::is_null).await;

    let large = json!({ "key": "d", "value": "x".repeat(1 << 20) });
    http.ask("PUT", "/v1/cache/search/entry", &[], large).await.refused(413, "body-too-large");
    http.post("/v1/cache/a%2Fb/lookup", json!({ "key": "a" })).await.refused(422, "bad-entry");
    invalidate(http, "/v1/cache", json!({ "key": "a" })).await.refused(422, "bad-entry");
    for selection in [json!({ "key": null }), json!({ "tag": null })] {
        invalidate(http, "/v1/cache/search", selection).await.refused(400, "bad-json");
    }

    let grant = json!({ "name": "t", "role": "write", "collections": ["cache/fetch/"] });
    let bearer = format!("Bearer {}", http.post("/v1/tokens", grant).await.ok()["secret"].as_str().unwrap());
    for (method, path, status) in [
        ("DELETE", "/v1/cache/fetch", 200),
        ("DELETE", "/v1/cache/fetch2", 403),
        ("DELETE", "/v1/cache", 403),
        ("GET", "/v1/cache/search/entry?key=a", 403),
        ("POST", "/v1/cache/search/lookup", 403),
    ] {
        let body = if method == "GET" { Value::Null } else { json!({}) };
        assert_eq!(http.ask(method, path, &[("authorization", &bearer)], body).await.status, status, "{path}");
    }
    http.shows("/v1/cache", |now| now["copies"] == 0 && now["entries"] == 1).await;
}

#[tokio::test]
async fn an_invalidation_reaches_copies_and_computations_across_a_partition() {
    let mut cluster = Cluster::start(2).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    for (key, tag) in [("shared", "web"), ("kept", "other")] {
        assert_eq!(store(&a, json!({ "key": key, "value": 1, "tags": [tag], "replicate": true })).await, "replicated");
    }
    store(&b, json!({ "key": "own", "value": 2, "tags": ["web"] })).await;
    cluster.agree().await;
    assert_eq!((cached(&b, "shared").await, cached(&a, "own").await), (json!(1), Value::Null));

    cluster.partition(&[&[0], &[1]]).await;
    assert_eq!(invalidate(&a, "/v1/cache", json!({ "tag": "web" })).await.ok()["removed"], 1);
    assert_eq!((cached(&a, "shared").await, cached(&b, "shared").await), (Value::Null, json!(1)));
    // These two values are stored after the invalidation, but their node has not received it.
    store(&b, json!({ "key": "later", "value": 3, "tags": ["web"], "replicate": true })).await;
    let lease = look_up(&b, json!({ "key": "slow" })).await["lease"].clone();
    cluster.heal().await;
    cluster.agree().await;
    assert_eq!(store(&b, json!({ "key": "slow", "value": 4, "tags": ["web"], "lease": lease })).await, "invalidated");
    for key in ["shared", "own", "later", "slow"] {
        assert_eq!((cached(&a, key).await, cached(&b, key).await), (Value::Null, Value::Null), "{key}");
    }
    cluster[0].kill();
    cluster.restart(0).await;
    let a = &cluster[0].http;
    assert_eq!((cached(a, "shared").await, cached(a, "kept").await), (Value::Null, json!(1)));
}

#[tokio::test]
async fn an_older_value_does_not_come_back() {
    let cluster = Cluster::start(2).await;
    let [a, b] = [0, 1].map(|node| &cluster[node].http);
    let put = async |http: &Http, key: &str, value: &str, ttl_ms: u64, replicate: bool| {
        store(http, json!({ "key": key, "value": value, "ttl_ms": ttl_ms, "replicate": replicate })).await;
    };
    // A computation ends after another node has stored a newer value.
    let lease = look_up(b, json!({ "key": "slow" })).await["lease"].clone();
    put(a, "slow", "new", 60_000, true).await;
    // The newer value expires first. It is a copy for one key, and a local entry for the other key.
    put(a, "local", "old", 60_000, true).await;
    put(a, "local", "new", 1, false).await;
    put(b, "copy", "old", 60_000, false).await;
    cluster.agree().await;
    let late = json!({ "key": "slow", "value": "old", "lease": lease, "replicate": true });
    assert_eq!((store(b, late).await, cached(b, "slow").await), (json!("superseded"), json!("new")));
    eventually("the local entry expires", async || cached(a, "local").await, Value::is_null).await;
    // If the cleanup deletes the copy before a lookup, the older entry stays. So write the copy again in each attempt.
    let replaced = async || {
        let seen = cached(b, "copy").await;
        put(a, "copy", "new", 1, true).await;
        seen
    };
    eventually("the expired copy removes the entry", replaced, Value::is_null).await;
}

#[tokio::test]
async fn an_import_or_a_plain_write_brings_no_old_value_back() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let key = Key::new("search", "a").unwrap();
    let http = &node.http;
    let copy = key.document();
    store(http, json!({ "key": "a", "value": "old", "replicate": true })).await;
    http.put("cache/of-the-user", json!({ "entry": 1 })).await.ok();
    let fields = http.fields(&copy).await;
    let id = copy.strip_prefix("cache/").unwrap();
    store(http, json!({ "key": "a", "value": "new", "replicate": true })).await;
    let measured = json!({ "collection": "workers", "id": "w", "fields": { "status": "active", "cpu_percent": 1 } });
    let documents = json!([{ "collection": "cache", "id": id, "fields": fields }, measured]);
    assert_eq!(http.post("/v1/import", json!({ "documents": documents })).await.ok()["refused"], json!([]));
    http.put(&copy, fields).await.refused(422, "does-not-fit");
    assert_eq!(cached(http, "a").await, "new");
    assert_eq!(http.get("/v1/worker-metrics").await.ok()["metrics"], json!({}), "an imported value looks fresh");

    invalidate(http, "/v1/cache", json!({})).await.ok();
    http.delete(&Invalidation::All.document()).await.refused(422, "does-not-fit");
    assert_eq!(cached(http, "a").await, Value::Null);
    let exported = node.cli(&["export"]).await.ok().to_owned();
    assert!(exported.contains("of-the-user") && !exported.contains(id) && !exported.contains("invalidations"));
}

#[tokio::test]
async fn a_crowd_at_one_key_blocks_no_other_key_and_runs_no_command() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let http = &cluster[0].http;
    let lease = look_up(http, json!({ "key": "slow", "lease_ms": 60_000 })).await["lease"].clone();
    let wait = |_| http.post("/v1/cache/search/lookup", json!({ "key": "slow" }));
    let mut crowd: FuturesUnordered<_> = (0..257).map(wait).collect();
    crowd.next().await.unwrap().refused(503, "busy");
    assert_eq!(look_up(http, json!({ "key": "other" })).await["state"], "fill");
    let mut command = Box::pin(node.cli(&["cache", "run", "search", "--key", "slow", "--", "echo", "ran"]));
    assert!(tokio::time::timeout(Duration::from_millis(700), &mut command).await.is_err(), "it must wait");
    store(http, json!({ "key": "slow", "value": "cached", "lease": lease })).await;
    assert_eq!(command.await.ok(), "cached");
}

#[tokio::test]
async fn concurrent_commands_run_once_and_a_failure_is_not_cached() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let log = cluster.dir().join("runs");
    let cached_run = async |script: &str| {
        node.cli(&["cache", "run", "sh", "--lease", "3s", "--", "sh", "-c", script, log.to_str().unwrap()]).await
    };
    let runs = || std::fs::read_to_string(&log).unwrap().lines().count();
    // The command takes longer than its lease, so it runs once only if the lease is renewed.
    for ended in join_all((0..4).map(|_| cached_run(r#"echo >> "$0"; sleep 3.5; printf 'a\tb'"#))).await {
        assert_eq!((ended.ok(), ended.stderr.as_str()), ("a\tb", ""));
    }
    assert_eq!(runs(), 1);
    for _ in 0..2 {
        assert_eq!(cached_run(r#"echo >> "$0"; exit 42"#).await.code, Some(42));
        assert_eq!(cached_run(r#"echo >> "$0"; printf 'a\377'"#).await.ok(), "a\u{fffd}");
    }
    assert_eq!(runs(), 4);

    node.cli(&["cache", "put", "echo", "a", "1"]).await.ok();
    let warm = ["--json", "cache", "run", "echo", "--keys", "-", "--api", &node.http.base, "--", "echo", "{}"];
    let warmed = run_with_input(&warm, &[], "a\nb\nc\n", LIMIT).await.json();
    assert_eq!(warmed, json!({ "computed": 2, "present": 1, "failed": 0 }));
    assert_eq!(node.cli(&["cache", "run", "echo", "--key", "b", "--", "false"]).await.ok(), "b\n");
    let alone = run(&["cache", "run", "echo", "--api", "127.0.0.1:1", "--", "echo", "c"], LIMIT).await;
    assert!(alone.ok() == "c\n" && alone.stderr.contains("without the cache"), "{alone:?}");
}

#[tokio::test]
async fn a_command_gets_no_output_for_other_variables_but_that_of_another_shell() {
    let cluster = Cluster::start(1).await;
    let api = &cluster[0].http.base;
    let script = r#"echo "$REGION/$SSH_TTY/$(cat) $$""#;
    let args = ["cache", "run", "sh", "--api", api, "--", "sh", "-c", script];
    let in_shell = async |region, shell| {
        let variables = [("REGION", region), ("SSH_TTY", shell), ("OLDPWD", shell), ("PWD", shell)];
        run_with_input(&args, &variables, shell, LIMIT).await.ok().to_owned()
    };
    let first = in_shell("north", "/a").await;
    assert!(first.starts_with("north// "), "what is not in the key is hidden: {first}");
    assert!(in_shell("south", "/a").await.starts_with("south// "));
    assert_eq!(in_shell("north", "/b").await, first);
    assert!(!cluster[0].cli(&["cache", "ls", "sh"]).await.ok().contains("north"));
    let piped = run(&["cache", "run", "cat", "--api", api, "--", "cat", "/dev/fd/0"], LIMIT).await;
    assert!(piped.failed(2).contains("--key"));
}

#[tokio::test]
async fn a_command_does_not_wait_for_a_node_that_freezes_while_it_runs_or_before() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    // The signal takes effect a moment after `kill` returns.
    let pid = node.pid();
    let script = format!("kill -STOP {pid}; while ps -o stat= -p {pid} | grep -q '^[^T]'; do :; done; echo out");
    let args = ["cache", "run", "sh", "--api", &node.http.base, "--", "sh", "-c", &script];
    // By themselves, the requests would wait for 45 s and for 30 s.
    for expected in ["not cached", "runs without the cache"] {
        let ended = run(&args, Duration::from_secs(25)).await;
        assert_eq!(ended.ok(), "out\n");
        assert!(ended.stderr.contains(expected) && ended.stderr.contains("it hangs"), "{ended:?}");
    }
    node.thaw();
}

#[tokio::test]
async fn work_is_spread_by_the_fresh_metrics_of_another_node() {
    let cluster = Cluster::start(2).await;
    cluster[0].http.keep_workers_alive().await;
    let a = &cluster[0];
    let b = &cluster[1].http;
    let publish = async |id: &str, metrics: Value| {
        a.http.post(&format!("/v1/workers/{id}/metrics"), json!({ "metrics": metrics })).await
    };
    for (id, queue) in [("ash", json!(1)), ("elm", json!(2)), ("oak", json!(9)), ("yew", Value::Null)] {
        a.http.ask("PUT", &format!("/v1/workers/{id}"), &[], json!({})).await.ok();
        publish(id, json!({ "queue": queue })).await.ok();
    }
    publish("fir", json!({ "queue": 1 })).await.refused(404, "not-found");
    publish("ash", json!({ "cpu_percent": 1 })).await.refused(422, "bad-worker");
    cluster.agree().await;
    let queue = &b.get("/v1/worker-metrics").await.ok()["metrics"]["queue"];
    assert_eq!((&queue["fresh"], &queue["mean"], &queue["max"]), (&json!(3), &json!(4.0), &json!(9.0)));

    let assign = async |by: Value| b.post("/v1/assign", json!({ "by": by })).await.ok();
    let mut shares = BTreeMap::<String, u32>::new();
    for _ in 0..100 {
        let assigned = assign(json!({ "metric": "queue", "cutoff": 5 })).await;
        assert_eq!(assigned["left_out"], json!({ "cutoff": 1, "no_metric": 1 }));
        *shares.entry(assigned["candidates"][0]["worker"].as_str().unwrap().to_owned()).or_default() += 1;
    }
    // `ash` gets 3 of 4 on average. It gets less than 45 of 100, or all, with a probability below 1 in a billion.
    assert!(shares["ash"] >= 45 && shares["elm"] > 0, "{shares:?}");

    // Only `oak` keeps its metric fresh, with an unchanged value. The other metric of `ash` does not help.
    let fresh = async || {
        publish("oak", json!({ "queue": 9 })).await.ok();
        publish("ash", json!({ "other": 0 })).await.ok();
        assign(json!({ "metric": "queue", "max_age_ms": 700 })).await
    };
    eventually("stale metrics", fresh, |it| it["left_out"]["stale"] == 2 && it["candidates"][0]["worker"] == "oak")
        .await;
    a.cli(&["worker", "update", "elm", "queue=-0.5"]).await.ok();
    assert!(a.cli(&["worker", "assign", "--by", "queue", "--strict"]).await.rows().starts_with("elm\t"));
}
