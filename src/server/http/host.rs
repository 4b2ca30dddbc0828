//! Refuses requests that were not meant for this API, or that crossed the network without TLS.
//!
//! A web page can make a browser send requests to a loopback port. Four checks refuse such requests:
//!
//! - The `Host` must be an address or a name of this API. This check stops DNS rebinding: if an attacker's domain
//!   resolves to 127.0.0.1, the browser still sends that domain as `Host`.
//! - An `Origin` header must name this API. Browsers add this header to cross-site writes.
//! - `Sec-Fetch-Site` must be `same-origin`, except for a few routes (W3C, "Fetch Metadata Request Headers"). A page
//!   cannot read the answer to its `GET`. But it can measure the time of a filter, and so guess the values of fields.
//! - The request must not be a prefetch, which has the header `Sec-Purpose`.
//!
//! Browsers send `Sec-Fetch-Site` only over HTTPS, and to `localhost` and loopback addresses. Elsewhere, a request of a
//! foreign page looks like any other. So the node trusts neither the connection nor the cookie of such a request: see
//! [`has_local_host`] and [`is_browser_without_site`].

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Request, header};

use super::problem::{Kind, Problem};
use super::via::{Channel, Via};

static FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
static PURPOSE: HeaderName = HeaderName::from_static("sec-purpose");
/// A user can open these routes in the address bar. They take no filter and no document name.
const ADDRESS_BAR_PATHS: [&str; 4] = ["/healthz", "/readyz", "/metrics", "/openapi.json"];

/// The names of this API.
#[derive(Debug, Clone, Default)]
pub(crate) struct Hosts {
    /// True if the API listens on a non-loopback address. Such an API accepts any IP address as `Host`, because DNS
    /// rebinding works only with names.
    pub is_open: bool,
    /// True if other hosts may use plain HTTP.
    pub insecure: bool,
    /// The hosts in the setting `api_names`.
    pub configured: Vec<String>,
    /// The name of this host. The API accepts it only with TLS, because an attacker on the LAN can make a browser
    /// resolve it to any address.
    pub own: Option<String>,
}

impl Hosts {
    pub fn check<B>(&self, Channel { via, is_tls, .. }: Channel, request: &Request<B>) -> Result<(), Problem> {
        let uri = request.uri();
        let headers = request.headers();
        if !is_tls && !self.insecure && via == Via::Network {
            return Err(tls_required(headers));
        }
        let host = single(headers, header::HOST)?;
        let Some(host) = host.or(uri.authority().map(|authority| authority.as_str())) else {
            return Err(Problem::new(Kind::BadRequest, "the Host header is missing: HTTP/1.1 requires it"));
        };
        // A request in absolute form names its host in the URL, too. Check both the URL and the header.
        let is_foreign = |name: &str| !self.names_this(name, is_tls);
        if is_foreign(host) || uri.authority().is_some_and(|target| is_foreign(target.as_str())) {
            let shown: String = host.chars().take(80).collect();
            let detail = format!(
                "`{shown}` is not a name of this API: use its address or `localhost`, or add the name to the node's \
                 setting `api_names`"
            );
            return Err(Problem::new(Kind::ForeignHost, detail));
        }
        // A foreign page can start a prefetch with `Sec-Fetch-Site: none`. Refuse the dashboard's files, too: a browser
        // then loads the page again when the user opens it.
        if headers.contains_key(&PURPOSE) {
            let detail = "this node refuses prefetches, because any web page can start one. Reload the page";
            return Err(Problem::new(Kind::ForeignOrigin, detail));
        }
        single(headers, header::ORIGIN)?.map_or(Ok(()), |origin| self.check_origin(origin, host, is_tls))
    }

    fn check_origin(&self, origin: &str, host: &str, is_tls: bool) -> Result<(), Problem> {
        let is_own = match origin.split_once("://").filter(|(_, origin)| origin.eq_ignore_ascii_case(host)) {
            Some(("http", _)) => !is_tls,
            // A proxy may end TLS, and forward the request as plain HTTP.
            Some(("https", _)) => is_tls || name_of(host).is_some_and(|name| self.is_configured(name)),
            _ => false,
        };
        if is_own {
            return Ok(());
        }
        let [origin, host] = [origin, host].map(|text| text.chars().take(80).collect::<String>());
        let detail = format!(
            "web pages from `{origin}` may not use this API at `{host}`: call it from a program, or from a page of its \
             own origin. A proxy must keep the header `Host` with its port, and its name must be in `api_names`"
        );
        Err(Problem::new(Kind::ForeignOrigin, detail))
    }

    fn names_this(&self, host: &str, is_tls: bool) -> bool {
        let Some(name) = name_of(host) else { return false };
        let is_own = || is_tls && self.own.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name));
        match name.parse::<IpAddr>() {
            // These addresses lead to this host, but browsers send no `Sec-Fetch-Site` to them over plain HTTP.
            Ok(address) if !is_tls && (address.is_unspecified() || address.to_canonical() != address) => false,
            Ok(address) => self.is_open || address.is_loopback() || self.is_configured(name),
            Err(_) => name.eq_ignore_ascii_case("localhost") || self.is_configured(name) || is_own(),
        }
    }

    fn is_configured(&self, name: &str) -> bool {
        // A final dot only keeps the client's resolver from trying its search domains.
        let name = name.strip_suffix('.').unwrap_or(name);
        self.configured.iter().any(|configured| configured.eq_ignore_ascii_case(name))
    }
}

/// Refuses a request that a page of another origin may have caused.
///
/// `none` means that the user has opened a URL. But a foreign server at that URL can redirect to this API.
/// So `none` is enough only for [`ADDRESS_BAR_PATHS`].
pub(crate) fn check_site(headers: &HeaderMap, path: &str) -> Result<(), Problem> {
    let is_safe = |site: &HeaderValue| site == "same-origin" || site == "none" && ADDRESS_BAR_PATHS.contains(&path);
    let is_own = headers.get_all(&FETCH_SITE).iter().all(is_safe);
    // `Hosts::check` has compared an `Origin` exactly.
    if is_own || headers.contains_key(header::ORIGIN) {
        return Ok(());
    }
    let detail = "a browser may call this API only from a page of the same origin, because any web page can link or \
                  redirect to it. Open the dashboard at /, or use curl";
    Err(Problem::new(Kind::ForeignOrigin, detail))
}

/// True if `Host` is `localhost` or a loopback address. Call [`Hosts::check`] first.
///
/// Other names can lead to this host, too, but an attacker on the LAN can serve a page under them. This also holds with
/// TLS, because the browser may use plain HTTP to a proxy.
pub(crate) fn has_local_host<B>(request: &Request<B>) -> bool {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = host.or(request.uri().authority().map(|authority| authority.as_str()));
    host.and_then(name_of).is_some_and(|name| {
        name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    })
}

/// True if a browser has sent the request, and does not say which page caused it.
///
/// [`has_local_host`] is not enough: a proxy can replace `Host`, and an old browser never sends `Sec-Fetch-Site`. The
/// `User-Agent` of every browser starts with `Mozilla/`. A page can change that header only in requests that have an
/// `Origin`.
pub(crate) fn is_browser_without_site(headers: &HeaderMap) -> bool {
    let is_browser = headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    is_browser && !headers.contains_key(&FETCH_SITE) && !headers.contains_key(header::ORIGIN)
}

fn tls_required(headers: &HeaderMap) -> Problem {
    let mut detail = "this API accepts plain HTTP only on loopback addresses: use https://".to_owned();
    if headers.contains_key(header::AUTHORIZATION) {
        detail += ". Your token was sent unencrypted: replace it if others can read this network";
    }
    Problem::new(Kind::TlsRequired, detail)
}

fn single(headers: &HeaderMap, name: HeaderName) -> Result<Option<&str>, Problem> {
    let mut values = headers.get_all(&name).iter();
    let Some(first) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Problem::new(Kind::BadRequest, format!("the header {name} is given twice: give it once")));
    }
    first
        .to_str()
        .map(Some)
        .map_err(|_| Problem::new(Kind::BadRequest, format!("the header {name} has bytes that are not ASCII")))
}

/// Removes `:port` and the brackets of an IPv6 address. Returns `None` if the port is malformed.
fn name_of(host: &str) -> Option<&str> {
    let end = match host.strip_prefix('[') {
        Some(rest) => rest.find(']')? + 2,
        None => host.find(':').unwrap_or(host.len()),
    };
    let (name, port) = host.split_at(end);
    let port = port.strip_prefix(':');
    let good = port.map_or(host.len() == end, |port| port.parse::<u16>().is_ok());
    (good && !name.is_empty()).then(|| name.trim_start_matches('[').trim_end_matches(']'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(is_open: bool) -> Hosts {
        let configured = vec!["db.example.com".to_owned(), "203.0.113.7".to_owned()];
        Hosts { is_open, insecure: false, configured, own: Some("worker-1".to_owned()) }
    }

    const LOOPBACK: Channel = Channel { via: Via::Loopback, is_tls: false, remote: None, user: None };

    fn request(host: &str, origin: Option<&str>) -> Request<()> {
        let mut request = Request::get("/v1/peers").header(header::HOST, host).body(()).unwrap();
        request.headers_mut().extend(origin.map(|origin| (header::ORIGIN, origin.parse().unwrap())));
        request
    }

    fn ask(is_open: bool, host: &str, origin: Option<&str>) -> Option<Kind> {
        hosts(is_open).check(LOOPBACK, &request(host, origin)).err().map(|problem| problem.kind())
    }

    fn ask_with_tls(host: &str, origin: Option<&str>) -> Option<Kind> {
        let channel = Channel { via: Via::Network, is_tls: true, remote: None, user: None };
        hosts(true).check(channel, &request(host, origin)).err().map(|problem| problem.kind())
    }

    #[test]
    fn plain_http_from_the_network_needs_the_insecure_setting() {
        let network = Channel { via: Via::Network, is_tls: false, remote: None, user: None };
        let plain = request("localhost", None);
        assert_eq!(hosts(true).check(network, &plain).unwrap_err().kind(), Kind::TlsRequired);
        assert!(Hosts { insecure: true, ..hosts(true) }.check(network, &plain).is_ok());
        assert!(
            hosts(true).check(Channel { via: Via::Socket, is_tls: false, remote: None, user: None }, &plain).is_ok()
        );
    }

    #[test]
    fn configured_names_always_pass_and_the_host_name_passes_with_tls() {
        assert_eq!((ask(false, "DB.example.com:443", None), ask(false, "203.0.113.7", None)), (None, None));
        assert_eq!(ask_with_tls("db.example.com.:7117", None), None);
        assert_eq!(ask_with_tls("db.example.com.evil.example", None), Some(Kind::ForeignHost));
        assert_eq!(ask_with_tls("worker-1:7117", None), None);
        assert_eq!(ask(true, "worker-1:7117", None), Some(Kind::ForeignHost));
        assert_eq!(ask_with_tls("evil.example", None), Some(Kind::ForeignHost));
    }

    #[test]
    fn the_origin_has_the_scheme_of_the_connection_or_of_a_proxy() {
        assert_eq!(ask_with_tls("10.0.0.1:7117", Some("https://10.0.0.1:7117")), None);
        for origin in ["http://10.0.0.1:7117", "https://10.0.0.1", "https://db.example.com"] {
            assert_eq!(ask_with_tls("10.0.0.1:7117", Some(origin)), Some(Kind::ForeignOrigin), "{origin}");
        }
        assert_eq!(ask(false, "db.example.com", Some("https://db.example.com")), None);
    }

    #[test]
    fn only_the_names_of_this_api_pass_on_loopback() {
        for host in ["127.0.0.1:7070", "127.0.0.1", "localhost:9", "LOCALHOST", "[::1]:7070", "127.0.0.2:1"] {
            assert_eq!(ask(false, host, None), None, "{host}");
        }
        for host in [
            "evil.example",
            "evil.example:7070",
            "10.0.0.1:7070",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "localhost:x",
            "[::1",
            "",
            ":80",
            "127.0.0.1@evil.example",
        ] {
            assert_eq!(ask(false, host, None), Some(Kind::ForeignHost), "{host}");
        }
    }

    #[test]
    fn an_open_api_accepts_ip_addresses_but_not_foreign_host_names() {
        assert_eq!(ask(true, "10.0.0.1:7070", None), None);
        for host in ["evil.example:7070", "0.0.0.0:7070", "[::]:7070", "[::ffff:7f00:1]:7070"] {
            assert_eq!(ask(true, host, None), Some(Kind::ForeignHost), "{host}");
        }
    }

    #[test]
    fn only_this_apis_own_origin_passes() {
        assert_eq!(ask(false, "localhost:7070", Some("http://localhost:7070")), None);
        for origin in
            ["null", "http://evil.example", "http://localhost:7071", "https://localhost:7070", "http://localhost"]
        {
            assert_eq!(ask(false, "localhost:7070", Some(origin)), Some(Kind::ForeignOrigin), "{origin}");
        }
    }

    #[test]
    fn the_error_shows_that_a_proxy_has_dropped_the_port() {
        let request = request("db.example.com", Some("http://db.example.com:8080"));
        let problem = format!("{:?}", hosts(false).check(LOOPBACK, &request).unwrap_err());
        assert!(problem.contains("`http://db.example.com:8080`") && problem.contains("`db.example.com`"), "{problem}");
    }

    #[test]
    fn a_foreign_url_in_absolute_form_is_refused_whatever_the_host_header_says() {
        let mut request = request("localhost:7070", None);
        *request.uri_mut() = "http://evil.example/healthz".parse().unwrap();
        assert_eq!(hosts(false).check(LOOPBACK, &request).unwrap_err().kind(), Kind::ForeignHost);
        *request.uri_mut() = "/healthz".parse().unwrap();
        request.headers_mut().append(header::HOST, "evil.example".parse().unwrap());
        assert_eq!(hosts(false).check(LOOPBACK, &request).unwrap_err().kind(), Kind::BadRequest);
    }
}
