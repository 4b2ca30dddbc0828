//! Backups in services that speak S3, with the rules that their manuals state.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::Method;
use axum::response::Response;
use base64::prelude::*;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;

use super::fake_s3::{Bucket, PLACE, S3Request, refusal, saved_documents, serve, with_service};
use crate::harness::{Cluster, LIMIT, Launch, Node, eventually, until};

/// Serves a bucket, and returns its URL. `rule` sees each request first, and may refuse it.
async fn serve_with(bucket: &Bucket, rule: impl Fn(&S3Request) -> Option<Response> + Send + Sync + 'static) -> String {
    let bucket = bucket.clone();
    let answer = move |request: S3Request| ready(rule(&request).unwrap_or_else(|| bucket.answer(&request)));
    format!("http://{}", serve(answer).await)
}

fn saving(cluster: &Cluster, url: &str) -> Launch {
    with_service(cluster.next("sled"), url).with(format!("--checkpoint-to={PLACE}"))
}

async fn restored(cluster: &Cluster, url: &str) -> Node {
    with_service(Launch::new(cluster.dir(), "new", "sled"), url).with(format!("--restore={PLACE}")).start().await
}

#[tokio::test]
#[ignore = "needs the feature s3"]
async fn small_and_large_files_have_checksums_only_if_the_bucket_has_object_lock() {
    for (has_lock, documents) in [(true, 1), (true, 150), (false, 150)] {
        let cluster = Cluster::busy().await;
        let parts = Arc::new(Mutex::new(0));
        let seen = parts.clone();
        let url = serve_with(&Bucket::default(), move |request| {
            let sent = request.header("x-amz-checksum-sha256");
            if !has_lock && sent.is_some() {
                return Some(refusal(501, "NotImplemented", ""));
            }
            let checksum = BASE64_STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, &request.body));
            if has_lock && request.is_upload() && sent != Some(checksum.as_str()) {
                let message = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
                               Object Lock parameters";
                return Some(refusal(400, "InvalidRequest", message));
            }
            *seen.lock().unwrap() += usize::from(request.query.contains_key("partNumber"));
            None
        })
        .await;
        let mut node = saving(&cluster, &url).with("--checkpoint-every=off").start().await;
        let mut random = StdRng::seed_from_u64(1);
        let mut noise = vec![0; 75_000];
        for number in 0..documents {
            random.fill_bytes(&mut noise);
            node.http.put(&format!("notes/{number}"), json!({ "text": BASE64_STANDARD.encode(&noise) })).await.ok();
        }
        node.cli(&["checkpoint", "create"]).await.ok();
        assert_eq!(*parts.lock().unwrap() > 1, documents > 1, "only the large file is sent in parts");
        node.kill();
        let last = restored(&cluster, &url).await.http.fields(&format!("notes/{}", documents - 1)).await;
        assert!(last["text"] == BASE64_STANDARD.encode(&noise));
    }
}

/// The bucket has no bulk delete, takes one write a second for each key like R2, and holds files of other programs.
#[tokio::test]
#[ignore = "needs the feature s3"]
async fn changes_are_shipped_and_merged_in_a_shared_bucket_with_limits() {
    let cluster = Cluster::empty().await;
    let bucket = Bucket::default();
    let foreign = Vec::from_iter((0..50).flat_map(|n| [format!("a{n}"), format!("logs/{n}"), format!("z{n}")]));
    foreign.iter().for_each(|key| bucket.put(key));
    let written: Arc<Mutex<BTreeMap<String, Instant>>> = Arc::default();
    let foreign_pages = Arc::new(Mutex::new(0));
    let (times, pages) = (written.clone(), foreign_pages.clone());
    let url = serve_with(&bucket, move |request| {
        let is_foreign = request.query.get("continuation-token").is_some_and(|key| !key.starts_with("cp-"));
        *pages.lock().unwrap() += usize::from(is_foreign);
        if request.method != Method::PUT && request.method != Method::DELETE {
            return None;
        }
        let mut times = times.lock().unwrap();
        if times.get(&request.key).is_some_and(|at| at.elapsed() < Duration::from_secs(1)) {
            return Some(refusal(429, "TooManyRequests", "Reduce your concurrent request rate for the same object."));
        }
        times.insert(request.key.clone(), Instant::now());
        None
    })
    .await;
    let mut node = saving(&cluster, &url).start().await;
    until("merges of the shipped files", 6 * LIMIT, async || {
        node.http.incr("notes/a", "n", 1).await.ok();
        let is_shipped = |key: &&String| key.ends_with(".changes");
        let shipped = written.lock().unwrap().keys().filter(is_shipped).count();
        let kept = bucket.keys().iter().filter(is_shipped).count();
        if shipped > kept + 20 { Ok(()) } else { Err(format!("{kept} of {shipped} files are left")) }
    })
    .await;
    assert_eq!(node.http.metric("folkmoot_checkpoint_failures_total").await, 0.0);
    assert!(!node.stderr().contains("the shipping of changes fails"), "{}", node.stderr());
    assert_eq!(*foreign_pages.lock().unwrap(), 0);
    assert!(foreign.iter().all(|key| bucket.keys().contains(key)));

    node.http.put("notes/last", json!({})).await.ok();
    let documents = node.http.cluster().await["documents"].as_u64();
    let shipped = async || saved_documents(&url, LIMIT).await;
    eventually("the last write", shipped, |shipped| *shipped >= documents).await;
    node.kill();
    assert_eq!(restored(&cluster, &url).await.http.list("notes").await.len(), 2);
}
