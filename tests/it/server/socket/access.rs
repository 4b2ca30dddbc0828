//! Access checks for connections and subscriptions, over each transport.

use serde_json::{Value, json};

use super::peer::{HANDSHAKE, Peer, docs, summary_shows};
use crate::harness::{Cluster, Http};

/// Creates a token that may read `things/eu-*`. Returns the value for `Authorization`.
async fn bearer(http: &Http, name: &str) -> String {
    let request = json!({ "name": name, "role": "read", "collections": ["things/eu-*"] });
    format!("Bearer {}", http.post("/v1/tokens", request).await.ok()["secret"].as_str().unwrap())
}

#[tokio::test]
async fn a_token_sees_only_its_documents_and_loses_its_connection_when_it_ends() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for name in ["things/eu-1", "things/us-1"] {
        http.put(name, json!({})).await.ok();
    }
    let busy = bearer(http, "busy").await;
    let idle = bearer(http, "idle").await;
    let mut peer = Peer::with(http, "", &[("authorization", &busy)]).await;
    for request in
        [docs("jobs"), docs("tokens"), json!({ "kind": "conflicts", "prefix": "jobs/" }), json!({ "kind": "alerts" })]
    {
        let answer = peer.try_subscribe(request).await;
        assert_eq!((&answer["sub"], &answer["problem"]["status"]), (&json!("s"), &json!(403)), "{answer}");
    }
    peer.subscribe(docs("things")).await;
    peer.expect(&["enter eu-1", "synced"]).await;
    for name in ["things/us-2", "things/eu-2"] {
        http.put(name, json!({})).await.ok();
    }
    peer.expect(&["enter eu-2"]).await;
    summary_shows(http, |summary| summary["tokens"][0]["subscriptions"] == 1).await;
    http.ask("GET", "/v1/ws/connections", &[("authorization", &busy)], Value::Null).await.refused(403, "forbidden");

    http.ask("DELETE", "/v1/tokens/busy", &[], Value::Null).await.ok();
    http.put("things/eu-3", json!({})).await.ok();
    assert_eq!(peer.frame().await, json!({ "closed": 4401 }), "no event follows a revocation");
    let mut peer = Peer::with(http, "?timeout_ms=9000", &[("authorization", &idle)]).await;
    http.ask("DELETE", "/v1/tokens/idle", &[], Value::Null).await.ok();
    assert_eq!(peer.frame().await, json!({ "closed": 4401 }));
}

#[tokio::test]
async fn a_watch_replays_and_follows_only_the_documents_of_its_token() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    for name in ["things/us-1", "things/eu-1"] {
        http.put(name, json!({})).await.ok();
    }
    let mut peer = Peer::with(http, "", &[("authorization", &bearer(http, "eu").await)]).await;
    for (request, status) in [
        (json!({ "kind": "watch", "prefix": "jobs/" }), 403),
        (json!({ "kind": "watch", "since": "00000000-1" }), 410),
        (json!({ "kind": "watch", "since": "a/b" }), 400),
        (json!({ "kind": "docs", "prefix": "things", "from": "-1h" }), 400),
    ] {
        assert_eq!(peer.try_subscribe(request).await["problem"]["status"], status);
    }
    peer.subscribe(json!({ "kind": "watch", "from": "-1h" })).await;
    peer.expect(&["replay", "put eu-1", "synced"]).await;
    for name in ["things/us-1", "things/eu-1"] {
        http.delete(name).await.ok();
    }
    peer.expect(&["delete eu-1"]).await;
}

#[tokio::test]
async fn a_browser_connects_with_its_cookie_but_not_from_a_foreign_page() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let login = http.ask("POST", "/v1/login", &[("authorization", &bearer(http, "web").await)], Value::Null).await;
    let cookie = ("cookie", login.header("set-cookie").split(';').next().unwrap());
    let mut peer = Peer::with(http, "", &[cookie, ("origin", &http.base)]).await;
    assert_eq!(peer.try_subscribe(docs("jobs")).await["problem"]["status"], 403, "the token's limits apply");

    let ask =
        async |path, more: &[(&str, &str)]| http.ask("GET", path, &[&HANDSHAKE, more].concat(), Value::Null).await;
    for origin in ["https://evil.example", "http://127.0.0.1:1", "null"] {
        ask("/v1/ws", &[("origin", origin)]).await.refused(403, "foreign-origin");
        ask("/v1/ws", &[("origin", origin), cookie]).await.refused(403, "foreign-origin");
    }
    ask("/v1/ws", &[("host", "evil.example"), ("origin", "http://evil.example")]).await.refused(403, "foreign-host");
    ask("/v1/ws", &[("x-forwarded-for", "10.0.0.9")]).await.refused(401, "no-token");
    ask("/v1/ws?token=secret", &[]).await.refused(400, "bad-parameter");
    assert!(http.get("/v1/ws").await.refused(400, "bad-request").contains("WebSocket client"));
    // Other paths ignore the header `Upgrade`.
    ask("/v1/cluster", &[]).await.ok();
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn it_works_over_tls_and_the_unix_socket_and_ends_cleanly() {
    let mut cluster = Cluster::start(1).await;
    let http = cluster[0].http.clone();
    let text = "x".repeat(1_000_000);
    http.put("things/a", json!({ "text": text })).await.ok();
    let ca = reqwest::Certificate::from_pem(&http.get("/v1/ca").await.body).unwrap();
    let builder = || reqwest::Client::builder().no_proxy().tls_certs_only([ca.clone()]);
    let unix = builder().unix_socket(cluster[0].launch.data_dir.join("api.sock"));
    let mut peers = Vec::new();
    for (builder, base) in [(builder(), http.base.replace("http", "https")), (unix, "http://localhost".to_owned())] {
        let request = builder.build().unwrap().get(format!("{base}/v1/ws"));
        let request = HANDSHAKE.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let mut peer = Peer::of(request.send().await.unwrap()).await;
        peer.subscribe(docs("things")).await;
        assert!(peer.expect(&["enter a"]).await["fields"]["text"] == text);
        peer.expect(&["synced"]).await;
        peers.push(peer);
    }
    cluster[0].stop().await;
    for mut peer in peers {
        assert_eq!(peer.frame().await, json!({ "closed": 1001 }));
    }
    assert!(!cluster[0].stderr().contains("still running"), "{}", cluster[0].stderr());
}
