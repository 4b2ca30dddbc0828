//! Health checks and metrics of the process.

use axum::body::Body;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use folkmoot_contract::{Health, Ready, Role};
use folkmoot_node::runtime::metrics::Metrics;
use serde_json::json;

use crate::http::caller::Caller;
use crate::http::openapi::TEXT;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};

/// The thread that accepts connections answers this path itself, even if the node is busy. See `front.rs`.
pub(crate) const ALIVE: &str = "/healthz";

/// True for the paths of health checks and metrics. Requests for these paths need no permit.
pub(crate) fn is_check(path: &str) -> bool {
    [ALIVE, "/readyz", "/metrics"].contains(&path)
}

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /healthz", "health", healthy)
        .public()
        .without_data()
        .description("Checks that the process is alive. Restart it if this fails.");
    api.on("GET /readyz", "readiness", ready)
        .public()
        .without_data()
        .description(
            "Checks that the node is ready for requests. If it is not, the answer is 503 with the `reasons`. \
             `serves_reads` is then true if only its disk is the cause. Both answers say in `lag` how far the node is \
             behind.",
        )
        .problems(&[Kind::NotReady]);
    api.on("GET /metrics", "metrics", metrics)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .description("Returns metrics in the text format of Prometheus.")
        .gives_as(Metrics::MEDIA_TYPE, TEXT);
}

async fn healthy(_: ApiRequest) -> HandlerResult<Health> {
    Ok(Health { status: "ok".to_owned() })
}

async fn ready(req: ApiRequest) -> HandlerResult<Ready> {
    let mut reasons = req.node.readiness();
    // The reasons can name paths and members.
    if matches!(req.caller, Caller::Anonymous(_)) && !reasons.is_empty() {
        reasons = vec!["this node is not ready, and `folkmoot status` on its host says why".to_owned()];
    }
    let lag = req.node.cluster().own_lag();
    readiness(reasons)
        .map_err(|problem| problem.with("serves_reads", req.node.serves_reads()).with("lag", json!(lag)))?;
    Ok(Ready { ready: true, reasons: Vec::new(), lag })
}

fn readiness(reasons: Vec<String>) -> Result<(), Problem> {
    if reasons.is_empty() {
        return Ok(());
    }
    let detail = format!("{}: ask another node, or wait", reasons.join("; "));
    Err(Problem::new(Kind::NotReady, detail).with("ready", false).with("reasons", reasons))
}

async fn metrics(req: ApiRequest) -> HandlerResult {
    // The totals count all documents. So the token of an application gets none, but that of a monitor can be limited.
    if !MONITORED.iter().all(|collection| req.caller.has_collection(collection)) {
        let detail = "this access token cannot read the metrics. Create one for that, with `folkmoot token create \
                      prometheus --role read --collections services,workers --bearer`";
        return Err(Problem::new(Kind::Forbidden, detail));
    }
    req.node.workers().fetch_measurements().await;
    let text = req.api.metrics.render();
    let text =
        text.map_err(|_| Problem::new(Kind::Internal, "the metrics cannot be written as text: this is a bug"))?;
    let mut response = Response::new(Body::from(visible(text, &req.caller)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(Metrics::MEDIA_TYPE));
    Ok(Raw(response))
}

/// A limited token gets the metrics if it covers these collections, whose names are in the labels of many series.
const MONITORED: [&str; 2] = ["services", "workers"];

/// The labels that tell about the documents of another collection. Each is the first label of its series.
const RESTRICTED: [(&str, &str); 2] = [("policy=", "policies"), ("queue=", "tasks")];

/// Leaves out the series that name a policy or a queue, unless the caller may list those.
fn visible(text: String, caller: &Caller) -> String {
    let hidden = Vec::from_iter(RESTRICTED.iter().filter(|(_, collection)| !caller.has_collection(collection)));
    if hidden.is_empty() {
        return text;
    }
    let is_hidden = |line: &str| {
        let Some((_, labels)) = line.split_once('{') else { return false };
        // The bound of a bucket comes before the labels of its histogram.
        let after_bound = labels.strip_prefix("le=").and_then(|rest| rest.split_once(','));
        let labels = after_bound.map_or(labels, |(_, rest)| rest);
        hidden.iter().any(|(label, _)| labels.starts_with(label))
    };
    text.split_inclusive('\n').filter(|line| !is_hidden(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn readiness_gives_its_reasons() {
        let server = Server::start().await;
        assert_eq!(server.get("/healthz").await.value(), json!({"status": "ok"}));
        let lag = json!({"behind_ms": 0, "missing_writes": 0, "unreachable_members": 0});
        assert_eq!(server.get("/readyz").await.value(), json!({"ready": true, "reasons": [], "lag": lag}));
        let problem = readiness(vec!["catching up with 3 peers".into()]).unwrap_err();
        assert_eq!(problem.kind(), Kind::NotReady);
        let text = format!("{problem:?}");
        assert!(text.contains("\"reasons\"") && text.contains("catching up with 3 peers: "), "{text}");
    }

    #[tokio::test]
    async fn metrics_cover_the_node_and_the_requests() {
        let server = Server::start().await;
        server.json("PUT", "/v1/docs/jobs/a", json!({})).await;
        server.get("/v1/nothing/here").await;
        server.ask("BREW", "/healthz", &[], b"").await;
        let answer = server.get("/metrics").await;
        assert!(answer.header("content-type").starts_with("text/plain; version=0.0.4"));
        let text = String::from_utf8(answer.body).unwrap();
        for line in [
            r#"folkmoot_http_requests_total{route="/v1/docs/{collection}/{*id}",method="PUT",status="200"} 1"#,
            r#"folkmoot_http_requests_total{route="unmatched",method="GET",status="404"} 1"#,
            r#"folkmoot_http_requests_total{route="/healthz",method="other",status="405"} 1"#,
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        for metric in server.node.metrics() {
            assert!(text.contains(&format!("# TYPE {}", metric.name)), "{metric:?}");
        }
    }
    #[tokio::test]
    async fn an_acquired_lock_shows_in_the_metrics() {
        let server = Server::start().await;
        let asked = json!({ "holder": "ada", "lease_ms": 60_000 });
        let granted = server.json("POST", "/v1/locks/vm/7", asked).await;
        assert_eq!(granted.status, 200);
        let text = String::from_utf8(server.get("/metrics").await.body).unwrap();
        let value = |name: &str| {
            let line = text.lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{name}: {text}"));
            line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
        };
        assert_eq!(value("folkmoot_locks_held"), 1.0);
        assert_eq!(value("folkmoot_lock_wait_seconds_count"), 1.0);
        let decided = value(r#"folkmoot_ballots_total{outcome="decided"}"#);
        assert!(decided >= 1.0 && value("folkmoot_ballot_seconds_count") == decided);
        assert!(value("folkmoot_ballot_seconds_sum") > 0.0);
    }
}
