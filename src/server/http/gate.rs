//! Every request passes the gate, even if its path is unknown. The gate checks the size of the request head, the
//! host and the token. It records metrics and adds the session's clock to the answer. If a handler panics, the gate
//! answers with an error.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::Request;
use axum::http::{HeaderValue, Method};
use axum::response::Response;
use folkmoot_contract::WARNING_HEADER;
use folkmoot_core::query::FILTER_BYTES_MAX;
use folkmoot_node::SessionToken;
use futures::{FutureExt, TryFutureExt};

use super::caller::{Caller, needs_token};
use super::connection::Activity;
use super::gzip;
use super::host::check_site;
use super::operation::{CLOCK, HandlerResult, with_clock};
use super::permits::RequestPermit;
use super::problem::{Kind, Problem};
use super::routes::Route;
use super::serve::Api;
use super::via::Channel;
use crate::dashboard;
use crate::dashboard::File;

/// Percent-encoding can triple the size of a filter. The rest of the limit is for an id and the other parameters.
const URL_BYTES_MAX: usize = 3 * FILTER_BYTES_MAX + (8 << 10);
const HEADERS_BYTES_MAX: usize = 32 << 10;
const BUG: &str = "the request failed because of a bug in this node. A write may have been applied. Please report it \
                   with this node's log";

pub(crate) async fn gate(
    api: Arc<Api>,
    route: Route,
    channel: Channel,
    activity: Arc<Activity>,
    request: Request,
) -> Response {
    let started = Instant::now();
    let sent_clock = request.headers().get(CLOCK).cloned();
    let uri = request.uri().clone();
    let method = method_of(request.method());
    let instance = &uri.path()[..uri.path().floor_char_boundary(512)];
    // Check before the read, because the data can arrive just after it. `/v1/cluster` has the warning in its body.
    let warning = api.node.lacks_data().filter(|_| route.label() != "/v1/cluster");
    let accepts_gzip = gzip::is_accepted(request.headers());
    let file = File::of(request.method(), uri.path());
    let outcome = match (admit(&api, channel, &request), file) {
        (Err(problem), _) => Err(problem),
        // A browser with an expired cookie needs the login page, and other sites may link to the dashboard.
        (Ok(()), Some(file)) => Ok(file.answer(request.headers())),
        (Ok(()), None) => match (identify(&api, channel, &request), route.operation(request.method())) {
            (Err(problem), _) => Err(problem),
            (Ok(caller), Some(operation)) => {
                let turn = RequestPermit::new(activity, &caller);
                let outcome = without_panic(pin!(operation.serve(&api, caller, channel.remote, turn, request))).await;
                // The handler may have read the state that a panic left behind.
                api.node.data().supervisor().check_intact().map_err(|_| Problem::new(Kind::Internal, BUG)).and(outcome)
            }
            (Ok(Caller::Anonymous(reason)), None) => Err(needs_token(reason)),
            (Ok(_), None) => Ok(route.refuse(request.method(), instance)),
        },
    };
    let route = if file.is_some() { dashboard::ROUTE } else { route.label() };
    let mut response = outcome.unwrap_or_else(|problem| problem.render(instance));
    if let Some(warning) = warning {
        response.headers_mut().insert(WARNING_HEADER, HeaderValue::from_static(warning));
    }
    let status = response.status().as_u16();
    let took = started.elapsed();
    api.metrics.on_request(route, method, status, took);
    tracing::debug!(route, method, status, took_us = took.as_micros() as u64, "answered");
    // A refusal carries the clock, too: a client keeps the clock of its last answer. Most answers have one already, and
    // parsing a full clock is not free.
    if !response.headers().contains_key(CLOCK) {
        let sent = sent_clock.and_then(|clock| clock.to_str().ok()?.parse::<SessionToken>().ok());
        response = with_clock(response, &sent.unwrap_or_default());
    }
    if accepts_gzip { Box::pin(gzip::answer(response)).await } else { response }
}

/// Finds the caller of a request that [`admit`] has passed.
pub(crate) fn identify(api: &Api, channel: Channel, request: &Request) -> Result<Caller, Problem> {
    check_site(request.headers(), request.uri().path())?;
    Caller::of(api, channel, request)
}

pub(crate) fn admit(api: &Api, channel: Channel, request: &Request) -> Result<(), Problem> {
    let url_bytes = request.uri().path().len() + request.uri().query().map_or(0, str::len);
    if url_bytes > URL_BYTES_MAX {
        let detail = format!(
            "the URL is longer than {URL_BYTES_MAX} bytes: an id can have at most 512, and a filter {FILTER_BYTES_MAX}"
        );
        return Err(Problem::new(Kind::UrlTooLong, detail));
    }
    let headers_bytes: usize = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if headers_bytes > HEADERS_BYTES_MAX {
        let detail = format!("the headers are larger than {HEADERS_BYTES_MAX} bytes: send fewer");
        return Err(Problem::new(Kind::HeadersTooLarge, detail));
    }
    api.hosts.check(channel, request)?;
    // The caller is not known yet, and the cause can quote data.
    let detail = "this node has stopped because of a bug, and its log says why: ask another node";
    api.node.data().supervisor().check_intact().map_err(|_| Problem::new(Kind::NotReady, detail))
}

fn without_panic(
    handler: impl Future<Output = HandlerResult<Response>>,
) -> impl Future<Output = HandlerResult<Response>> {
    AssertUnwindSafe(handler).catch_unwind().unwrap_or_else(|_| {
        tracing::error!("a handler panicked; this is a bug");
        Err(Problem::new(Kind::Internal, BUG))
    })
}

pub(crate) fn method_of(method: &Method) -> &'static str {
    const KNOWN: [&str; 7] = ["GET", "HEAD", "PUT", "PATCH", "POST", "DELETE", "OPTIONS"];
    KNOWN.into_iter().find(|known| *known == method.as_str()).unwrap_or("other")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::caller::COOKIE;
    use super::super::serve::Options;
    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn unknown_paths_and_wrong_methods_are_problems() {
        let server = Server::start().await;
        for path in ["/dashboard/../Cargo.toml", "/v1", "/v2/docs/vms/a", "/v1/docs", "/v1/docs/vms/"] {
            server.get(path).await.problem("no-such-path");
        }
        let wrong = server.json("POST", "/v1/docs/vms/a", json!({})).await;
        wrong.problem("method-not-allowed");
        assert!(wrong.header("allow").contains("PATCH"), "{:?}", wrong.headers);
        server.ask("DELETE", "/v1/batch", &[], b"").await.problem("method-not-allowed");
    }

    #[tokio::test]
    async fn a_page_of_another_origin_can_only_link_to_the_dashboard() {
        let server = Server::start().await;
        let get = async |path, site| server.ask("GET", path, &[("sec-fetch-site", site)], b"").await;
        for site in ["cross-site", "same-site", "none"] {
            get("/v1/docs/vms", site).await.problem("foreign-origin");
            assert_eq!(get("/", site).await.status, 200);
        }
        for (path, site) in [("/v1/docs/vms", "same-origin"), ("/metrics", "none"), ("/openapi.json", "none")] {
            assert_eq!(get(path, site).await.status, 200);
        }
        for path in ["/", "/v1/docs/vms"] {
            let prefetch = [("sec-fetch-site", "none"), ("sec-purpose", "prefetch")];
            server.ask("GET", path, &prefetch, b"").await.problem("foreign-origin");
        }
        assert_eq!(server.get("/").await.header("cross-origin-opener-policy"), "same-origin");
    }

    #[tokio::test]
    async fn loopback_is_trusted_only_under_the_names_to_which_browsers_send_the_site() {
        let names = ["fleet.example", "203.0.113.7"];
        let options = Options { names: names.map(|name| name.parse().unwrap()).to_vec(), ..Options::default() };
        let server = Server::with_options(options).await;
        for host in ["localhost:7117", "127.0.1.1", "[::1]:7117"] {
            assert_eq!(server.ask("GET", "/v1/docs/vms", &[("host", host)], b"").await.status, 200, "{host}");
        }
        for host in names {
            let detail = server.ask("GET", "/v1/docs/vms", &[("host", host)], b"").await.problem("no-token");
            assert!(detail.contains("is not `localhost`"), "{detail}");
            assert_eq!(server.ask("GET", "/healthz", &[("host", host)], b"").await.status, 200, "{host}");
        }
    }

    #[tokio::test]
    async fn a_browser_that_hides_the_site_gains_nothing_from_its_connection_or_its_cookie() {
        for insecure in [false, true] {
            let server = Server::with_options(Options { insecure, ..Options::default() }).await;
            let created = server.json("POST", "/v1/tokens", json!({ "name": "t", "role": "read" })).await.value();
            let secret = created["secret"].as_str().unwrap();
            let cookie = format!("{COOKIE}={secret}");
            let bearer = format!("Bearer {secret}");
            let origin = format!("http://{}", server.address);
            let browser = ("user-agent", "Mozilla/5.0");
            for header in [("accept", "*/*"), ("cookie", cookie.as_str())] {
                let detail = server.ask("GET", "/v1/docs/vms", &[browser, header], b"").await.problem("no-token");
                assert!(detail.contains("`Sec-Fetch-Site`"), "{detail}");
            }
            for header in
                [("sec-fetch-site", "same-origin"), ("origin", origin.as_str()), ("authorization", bearer.as_str())]
            {
                assert_eq!(server.ask("GET", "/v1/docs/vms", &[browser, header], b"").await.status, 200, "{header:?}");
            }
            assert_eq!(server.ask("GET", "/healthz", &[browser], b"").await.status, 200);
        }
    }

    #[tokio::test]
    async fn a_head_that_is_too_large_is_refused() {
        let server = Server::start().await;
        server.get(&format!("/v1/docs/vms?prefix={}", "x".repeat(URL_BYTES_MAX))).await.problem("url-too-long");
        let long = "y".repeat(40_000);
        server.ask("GET", "/healthz", &[("x-long", &long)], b"").await.problem("headers-too-large");
    }

    #[tokio::test]
    async fn a_head_that_cannot_be_parsed_gets_a_problem() {
        let server = Server::start().await;
        server.get(&format!("/v1/docs/vms?prefix={}", "x".repeat(200_000))).await.early_problem("headers-too-large");
        server.ask("GET", "/healthz", &[("x-many", "1"); 101], b"").await.early_problem("headers-too-large");
        server.ask("GET", "/healthz", &[("a space", "1")], b"").await.early_problem("bad-request");
        server.get("/v1/docs/vms/a space").await.early_problem("bad-request");
        // Answers to earlier requests on the same connection stay as they are.
        let mut stream = server.begin("GET /v1/peers?x HTTP/1.1\r\nhost: HOST\r\n\r\nnot HTTP\r\n\r\n").await;
        let mut answers = String::new();
        tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut answers).await.unwrap();
        let (first, second) = answers.rsplit_once("HTTP/1.1 400").unwrap();
        assert!(first.contains("problem:bad-parameter") && second.contains("problem:bad-request"), "{answers}");
    }

    #[tokio::test]
    async fn a_panic_in_a_handler_gives_a_problem() {
        let outcome = without_panic(async { panic!("on purpose") }).await;
        assert_eq!(outcome.unwrap_err().kind(), Kind::Internal);
    }

    #[tokio::test]
    async fn every_answer_carries_the_session_clock() {
        let server = Server::start().await;
        let clock = server.json("PUT", "/v1/docs/jobs/a", json!({})).await.header("folkmoot-clock").to_owned();
        for (path, status) in [("/nothing", 404), ("/healthz", 200), ("/v1/batch", 405)] {
            let answer = server.ask("GET", path, &[("folkmoot-clock", &clock)], b"").await;
            assert_eq!((answer.status, answer.header("folkmoot-clock")), (status, &*clock), "{path}");
        }
        // The clock of a read leaves out the writes that every member has on its disk.
        while server.node.token().writes().next().is_some() {
            tokio::task::yield_now().await;
        }
        let read = server.ask("GET", "/v1/docs/jobs/a", &[("folkmoot-clock", &clock)], b"").await;
        let shortened: SessionToken = read.header("folkmoot-clock").parse().unwrap();
        assert_eq!((read.status, shortened.writes().count()), (200, 0));
        for path in ["/", "/healthz", "/metrics", "/openapi.json", "/v1/peers", "/v1/docs/jobs?limit=x"] {
            let answer = server.get(path).await;
            assert!(answer.headers.iter().any(|(name, _)| name == "folkmoot-clock"), "{path}");
        }
    }
}
