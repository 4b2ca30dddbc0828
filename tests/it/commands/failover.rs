//! Commands with a client string, one of whose nodes is cut off.

use std::fs;
use std::process::Stdio;

use folkmoot::quorum::LockOptions;
use folkmoot_client::{Client, WatchOptions};
use folkmoot_contract::{ClientString, Event};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::harness::{Cluster, LIMIT, Reaped, eventually, program, program_path, run_with_input};

/// Three voters that have `accounts/ada` with 1 cent, and a client string that lists them in order.
async fn with_cut_off(node: usize) -> (Cluster, String) {
    let cluster = Cluster::voting(3).await;
    let token = cluster[0].cli(&["token", "create", "job", "--role=write", "--bearer"]).await.ok().trim().to_owned();
    cluster[0].http.put("accounts/ada", json!({ "cents": 1 })).await.ok();
    cluster.agree().await;
    let others = Vec::from_iter((0..3).filter(|other| *other != node));
    cluster.partition(&[&[node], &others]).await;
    cluster[node].without_quorum().await;
    let addresses = cluster.running().map(|node| node.http.base.clone()).collect();
    let connect = ClientString { addresses, token, ca: None }.encode();
    (cluster, connect)
}

fn cents_in(document: &str) -> Value {
    serde_json::from_str::<Value>(document).unwrap()["cents"].clone()
}

#[tokio::test]
async fn a_holder_reads_and_writes_at_the_node_of_its_grant() {
    let (cluster, connect) = with_cut_off(0).await;
    let path = program_path();
    let folkmoot = path.to_str().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, &connect).unwrap();
    let from_file = format!("--connect-file={}", file.path().display());
    let from_variable = [("FOLKMOOT_CONNECT", connect.as_str())];
    let under_lock = async |words: &[&str]| {
        let ended = cluster[2].cli(&[&["lock", "run", "l", "--wait=10s", "--", folkmoot][..], words].concat()).await;
        assert_eq!(ended.stderr, "", "no write is missing");
        ended.ok().to_owned()
    };
    let script = r#""$0" get accounts/ada $1 && "$0" put accounts/ada '{"cents":3}' $1 > /dev/null"#;
    for (flags, variables) in [(vec![], &from_variable[..]), (vec![from_file.as_str()], &[][..])] {
        under_lock(&["put", "accounts/ada", r#"{"cents":2}"#]).await;
        let words = [&["lock", "run", "l", "--wait=10s"][..], &flags, &["--", "sh", "-c", script, folkmoot], &flags];
        let ended = run_with_input(&words.concat(), variables, "", LIMIT).await;
        assert_eq!(cents_in(ended.ok()), 2, "{flags:?}");
        assert_eq!(cents_in(&under_lock(&["get", "accounts/ada"]).await), 3, "{flags:?}");
    }

    // The libraries read the variable, and a command for one node still has to name it.
    let words = ["lock", "run", "l", "--wait=10s", "--", "printenv", "FOLKMOOT_CONNECT"];
    let inherited = run_with_input(&words, &from_variable, "", LIMIT).await.ok().parse::<ClientString>().unwrap();
    assert!(inherited.addresses.len() == 1 && inherited.addresses[0] != cluster[0].http.base, "{inherited:?}");
    let words = ["lock", "run", "l", "--wait=10s", "--", folkmoot, "members", "leave"];
    assert!(run_with_input(&words, &from_variable, "", LIMIT).await.failed(2).contains("acts on one node"));

    let client = Client::new(&connect).unwrap();
    let read = |_| client.read::<Value>("/v1/docs/accounts/ada");
    let read = client.lock("l").run(&LockOptions::of("ash"), read).await;
    assert_eq!(read.unwrap().unwrap()["fields"]["cents"], 3);

    cluster[2].http.put("accounts/ada", json!({ "cents": 4 })).await.ok();
    cluster[2].http.post("/v1/tasks/t", json!({ "queue": "q" })).await.ok();
    cluster[1].http.shows("/v1/tasks/t", |task| task["state"] == "pending").await;
    let words = ["queue", "work", "q", "--until-empty", "--json", "--", folkmoot, "get", "accounts/ada"];
    let task = run_with_input(&words, &from_variable, "", LIMIT).await.json();
    assert_eq!(task["result"], json!({ "cents": 4 }));
}

#[tokio::test]
async fn a_filtered_watch_and_a_template_skip_a_node_that_lacks_what_they_have_shown() {
    let (mut cluster, connect) = with_cut_off(1).await;
    cluster[0].http.put("accounts/ada", json!({ "cents": 2 })).await.ok();
    cluster[2].http.shows("/v1/docs/accounts/ada", |it| it["fields"]["cents"] == 2).await;

    let options = WatchOptions { prefix: Some("accounts".into()), filter: Some("true".into()), ..Default::default() };
    let mut watch = Client::new(&connect).unwrap().watch(options);
    let mut next_cents = async || loop {
        if let Event::Enter(put) | Event::Update(put) = timeout(LIMIT, watch.next()).await.unwrap().unwrap() {
            return put.document.fields["cents"].clone();
        }
    };
    assert_eq!(next_cents().await, 2);

    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("in"), r#"{{ doc("accounts/ada").cents }}"#).unwrap();
    let mut template = program();
    template.args(["template", "in", "out", "--", "sh", "-c", "cat out >> all"]).current_dir(dir.path());
    let _template = Reaped(template.env("FOLKMOOT_CONNECT", &connect).stdout(Stdio::null()).spawn().unwrap());
    let rendered = async || fs::read_to_string(dir.path().join("all")).unwrap_or_default();
    eventually("the first file", &rendered, |all| all == "2").await;

    // The clock of an answer covers all writes of its node, so the third node must have them all.
    let clock = cluster[0].http.get("/v1/docs/accounts").await.header("folkmoot-clock").to_owned();
    cluster[2]
        .http
        .ask("GET", "/v1/docs/accounts?wait_ms=10000", &[("folkmoot-clock", &clock)], Value::Null)
        .await
        .ok();
    cluster[0].kill();
    cluster[2].http.put("accounts/ada", json!({ "cents": 3 })).await.ok();
    assert_eq!(next_cents().await, 3);
    eventually("the second file", &rendered, |all| all.len() > 1).await;
    assert_eq!(rendered().await, "23");
}
