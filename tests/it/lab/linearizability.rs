//! A checker that others wrote, `porcupine-rs`, judges what real nodes answer about locks and quorum fields.
//!
//! `FOLKMOOT_SCENARIO` and `FOLKMOOT_SEED` choose another run.

mod model;

use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_contract::LockRequest;
use folkmoot_lab::chaos::history::{Answer, Record, RecordedRequest, Recorder};
use folkmoot_sim::decisions::FIELD;
use serde_json::json;
use tokio::time::Instant;

use self::model::illegal;
use crate::harness::{Cluster, eventually, run};

fn parse(lines: &str) -> Vec<Record> {
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
#[ignore = "needs root, `ip` and /dev/net/tun"]
async fn locks_and_quorum_fields_are_linearizable_while_the_voters_change() {
    let _room = Cluster::busy().await;
    let dir = tempfile::tempdir().unwrap();
    let chosen = std::env::var("FOLKMOOT_SCENARIO").ok();
    let scenario = chosen.as_deref().unwrap_or("simulations/chaos/voters-change.toml");
    let scenario = std::path::absolute(scenario).unwrap().display().to_string();
    let file = dir.path().join("history.jsonl");
    let seed = std::env::var("FOLKMOOT_SEED").unwrap_or("1".to_owned());
    run(&["chaos", &scenario, "--seed", &seed, "--history", file.to_str().unwrap()], Duration::from_secs(600))
        .await
        .ok();
    let history = parse(&std::fs::read_to_string(file).unwrap());
    assert_eq!(illegal(&history), [""; 0], "the history is in {}", dir.keep().display());

    let answers = |is: fn(&&Answer) -> bool| Vec::from_iter(history.iter().map(|record| &record.answer).filter(is));
    let grants = answers(|it| matches!(it, Answer::Granted { .. })).len();
    let writes = answers(|it| matches!(it, Answer::Written { .. })).len();
    let unknown = answers(|it| matches!(it, Answer::Unknown { .. })).len();
    println!("{} requests are linearizable: {grants} leases, {writes} writes, {unknown} unknown", history.len());
    assert!(grants + writes > 0, "the scenario needs `lock` or `decide` in its mix");
    if chosen.is_none() {
        let voters = answers(|it| matches!(it, Answer::Voters { .. }));
        assert!(grants >= 3 && writes >= 10 && voters[0] != voters[1], "{voters:?}");
    }
}

/// The control. The node that is cut off cannot have the second write, so its local read is always stale.
#[tokio::test]
async fn a_history_with_local_reads_is_rejected() {
    const NAME: &str = "decided/a";
    let cluster = Cluster::voting(3).await;
    let schema = json!({ "fields": { FIELD: { "type": "quorum" } } });
    cluster[0].http.ask("PUT", "/v1/schemas/decided", &[], schema).await.ok();
    cluster[0].http.put(NAME, json!({})).await.ok();
    let recorder = Recorder::new(Instant::now());
    let nodes = [0, 2].map(|n| Client::new(&cluster[n].http.base).unwrap());
    let send = async |node: &Client, request: RecordedRequest| {
        eventually("an answer", async || recorder.send(node, NAME, request.clone()).await, Result::is_ok).await;
    };
    let [majority, minority] = &nodes;
    send(majority, write("old", None)).await;
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[2].without_quorum().await;
    send(majority, write("new", None)).await;
    recorder.send(minority, NAME, read("quorum")).await.unwrap_err();
    send(minority, read("local")).await;
    send(majority, read("quorum")).await;

    let mut history = parse(&recorder.lines());
    assert_eq!(illegal(&history), [NAME], "{history:#?}");
    history
        .retain(|record| !matches!(&record.request, RecordedRequest::Read { consistency } if consistency == "local"));
    assert_eq!(illegal(&history), [""; 0], "{history:#?}");
}

#[test]
fn a_write_with_an_unknown_outcome_takes_effect_once_at_any_later_time_or_never() {
    let sees = |value: &str| (read("quorum"), Answer::Value { value: Some(value.to_owned()) });
    let first = &(write("a", None), Answer::Written { version: None });
    let lost = &(write("b", Some("a")), unknown());
    assert!(is_legal(&[first, lost, &sees("a")]));
    assert!(is_legal(&[first, lost, &sees("a"), &sees("b")]));
    assert!(is_legal(&[first, lost, &(write("c", Some("a")), Answer::TestFailed)]));
    assert!(!is_legal(&[first, lost, &sees("b"), &sees("a")]));
    assert!(!is_legal(&[first, &sees("b"), lost]));
    assert!(!is_legal(&[first, &(write("b", Some("x")), unknown()), &sees("b")]));
    assert!(!is_legal(&[first, &(write("b", None), Answer::NotDone { error: String::new() }), &sees("b")]));
    assert!(!is_legal(&[first, &(write("c", Some("a")), Answer::TestFailed)]));
    assert!(!is_legal(&[first, &(write("c", Some("x")), Answer::Written { version: None })]));
}

#[test]
fn a_lock_passes_only_after_its_release_or_its_lease_and_with_a_higher_token() {
    let acquire = |holder: &str| {
        RecordedRequest::Acquire(LockRequest { holder: holder.into(), lease_ms: 100, wait_ms: 0, request: None })
    };
    let granted = |token, expires_in_ms| Answer::Granted { token, expires_in_ms };
    let sees = |token, holder: Option<&str>| {
        (RecordedRequest::ReadLock, Answer::Lock { token, holder: holder.map(String::from) })
    };
    let [long, short] = &[100, 1].map(|ms| (acquire("ada"), granted(1, ms)));
    let next = &(acquire("bob"), granted(2, 100));
    let renewal = &(RecordedRequest::Renew { token: 1 }, granted(1, 100));
    let [release, lost_release] =
        &[Answer::Released, unknown()].map(|answer| (RecordedRequest::Release { token: 1 }, answer));
    assert!(is_legal(&[short, next]));
    assert!(is_legal(&[long, release, next]));
    assert!(is_legal(&[long, lost_release, &sees(1, Some("ada")), next]));
    assert!(is_legal(&[short, &(acquire("bob"), unknown()), &sees(2, Some("bob")), next]));
    assert!(!is_legal(&[long, next]));
    assert!(!is_legal(&[short, renewal, next]));
    assert!(!is_legal(&[short, next, renewal]));
    assert!(!is_legal(&[long, release, renewal]));
    assert!(!is_legal(&[long, release, &(acquire("bob"), granted(1, 100))]));
    assert!(!is_legal(&[long, &(RecordedRequest::Renew { token: 1 }, Answer::NotHolder)]));
    assert!(!is_legal(&[long, &(acquire("bob"), unknown()), &sees(2, Some("bob"))]));
    assert!(!is_legal(&[short, &sees(2, Some("bob"))]));
    assert!(!is_legal(&[short, &sees(1, None)]));
    assert!(!is_legal(&[short, next, &sees(1, Some("ada"))]));
}

/// The requests come one after another, every 10 ms.
fn is_legal(steps: &[&(RecordedRequest, Answer)]) -> bool {
    let records = steps.iter().copied().cloned().zip((0..).step_by(10_000)).map(|((request, answer), call_us)| {
        Record { object: String::new(), call_us, return_us: call_us + 1, request, answer }
    });
    illegal(&Vec::from_iter(records)).is_empty()
}

fn write(value: &str, test: Option<&str>) -> RecordedRequest {
    RecordedRequest::Write { value: value.to_owned(), test: test.map(str::to_owned) }
}

fn read(consistency: &str) -> RecordedRequest {
    RecordedRequest::Read { consistency: consistency.to_owned() }
}

fn unknown() -> Answer {
    Answer::Unknown { error: String::new() }
}
