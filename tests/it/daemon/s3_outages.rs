//! S3 refuses, limits the rate, hangs and answers slowly, as the other services do in `outages`. An alert says so while
//! it fails, and backups and restores finish when it recovers.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::json;

use crate::harness::faulty::{Fault, FaultyProxy, OUTAGES};
use crate::harness::{Cluster, Node, until};
use crate::recovery::fake_s3::{Bucket, PLACE, S3Request, saved_documents, serve, with_service};

/// Covers several requests that hang until they are repeated. It is far below the ten minutes after which a node gives
/// an upload up.
const OUTAGE_LIMIT: Duration = Duration::from_secs(240);

async fn start_node(cluster: &Cluster, url: &str) -> Node {
    with_service(cluster.next("sled"), url).with(format!("--checkpoint-to={PLACE}")).start().await
}

async fn until_alert_is(firing: bool, node: &Node) {
    until(&format!("the alert firing: {firing}"), OUTAGE_LIMIT, async || {
        let alerts = node.http.cluster().await["alerts"].take();
        let fires = alerts.as_array().unwrap().iter().any(|alert| alert["kind"] == "checkpoint_failed");
        if fires == firing { Ok(()) } else { Err(alerts.to_string()) }
    })
    .await;
}

async fn until_all_is_saved(node: &Node, url: &str) {
    let documents = node.http.cluster().await["documents"].as_u64();
    until("the backup", OUTAGE_LIMIT, async || {
        let saved = saved_documents(url, OUTAGE_LIMIT).await;
        if saved >= documents { Ok(()) } else { Err(format!("{saved:?} of {documents:?} documents")) }
    })
    .await;
}

async fn until_file_appears(bucket: &Bucket, suffix: &str) {
    let appears = async || bucket.keys().into_iter().find(|key| key.ends_with(suffix)).ok_or_else(String::new);
    until(suffix, OUTAGE_LIMIT, appears).await;
}

async fn meets(fault: Fault) {
    let cluster = Cluster::empty().await;
    let bucket = Bucket::default();
    let address = serve(move |request: S3Request| ready(bucket.answer(&request))).await;
    let direct = format!("http://{address}");
    let for_backups = FaultyProxy::before(address).await;
    let for_restores = FaultyProxy::before(address).await;
    let node = start_node(&cluster, &format!("http://{}", for_backups.address)).await;
    node.http.put("notes/before", json!({})).await.ok();
    until_all_is_saved(&node, &direct).await;

    for_backups.fail(fault);
    for_restores.fail(fault);
    node.http.put("notes/meanwhile", json!({})).await.ok();
    let outage = async {
        until_alert_is(true, &node).await;
        let has_begun = async || for_restores.arrivals(fault).pop().ok_or_else(String::new);
        until("the first request of the restore", OUTAGE_LIMIT, has_begun).await;
        // A service that comes back slowly is a working service.
        for_backups.fail(Fault::Slow(Duration::from_secs(1)));
        for_restores.fail(Fault::Slow(Duration::from_secs(1)));
    };
    let url = format!("http://{}", for_restores.address);
    let (restored, ()) = tokio::join!(saved_documents(&url, OUTAGE_LIMIT), outage);
    assert!(restored.is_some(), "the restore has not outlasted {fault:?}");
    until_all_is_saved(&node, &direct).await;
    until_alert_is(false, &node).await;

    if let Fault::Limit(seconds) = fault {
        let arrivals = for_restores.arrivals(fault);
        assert!(arrivals.windows(2).all(|pair| pair[1] - pair[0] >= Duration::from_secs(seconds)), "{arrivals:?}");
    }
}

#[tokio::test]
#[ignore = "needs the feature s3"]
async fn backups_and_restores_outlast_a_service_that_refuses_limits_hangs_and_answers_slowly() {
    for fault in OUTAGES {
        meets(fault).await;
    }
}

#[tokio::test]
#[ignore = "needs the feature s3"]
async fn the_first_request_of_each_kind_gets_no_answer_and_is_repeated() {
    let cluster = Cluster::empty().await;
    let bucket = Bucket::default();
    let kinds: Arc<Mutex<BTreeSet<String>>> = Arc::default();
    let (served, seen) = (bucket.clone(), kinds.clone());
    let address = serve(move |request: S3Request| {
        let kind = format!("{} {} {}", request.method, request.is_upload(), request.key.is_empty());
        let response = (!seen.lock().unwrap().insert(kind)).then(|| served.answer(&request));
        async move {
            let Some(response) = response else { return pending().await };
            response
        }
    })
    .await;
    let node = start_node(&cluster, &format!("http://{address}")).await;
    node.http.put("notes/a", json!({})).await.ok();
    until_alert_is(true, &node).await;
    until_file_appears(&bucket, ".checkpoint").await;
    node.http.put("notes/b", json!({})).await.ok();
    until_file_appears(&bucket, ".changes").await;
    until_alert_is(false, &node).await;
    assert_eq!(kinds.lock().unwrap().len(), 6, "a list, an upload, a read, a HEAD, a copy and a deletion");
    assert_eq!(node.http.metric("folkmoot_checkpoint_failures_total").await, 0.0);
}

/// The node cannot see the progress of such an upload, just as behind a proxy with a large buffer.
#[tokio::test]
#[ignore = "needs the feature s3"]
async fn a_slow_upload_is_not_cut_off() {
    const UPLOAD_TIME: Duration = Duration::from_secs(45);
    let cluster = Cluster::empty().await;
    let bucket = Bucket::default();
    let served = bucket.clone();
    let address = serve(move |request: S3Request| {
        let bucket = served.clone();
        async move {
            // If the node closes the connection meanwhile, nothing is stored.
            if request.is_upload() && request.key.ends_with(".changes") {
                tokio::time::sleep(UPLOAD_TIME).await;
            }
            bucket.answer(&request)
        }
    })
    .await;
    let node = start_node(&cluster, &format!("http://{address}")).await;
    node.http.put("notes/a", json!({})).await.ok();
    until_file_appears(&bucket, ".checkpoint").await;
    node.http.put("notes/b", json!({})).await.ok();
    until_file_appears(&bucket, ".changes").await;
    assert!(!node.stderr().contains("the shipping of changes fails"), "{}", node.stderr());
}
