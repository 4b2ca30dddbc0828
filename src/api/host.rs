//! Refuses requests that were not meant for this API.
//!
//! A web page can make a browser send requests to a loopback port. Two checks refuse such requests. First, the `Host`
//! must be an address or a name of this API. This check stops DNS rebinding: if an attacker's domain resolves to
//! 127.0.0.1, the browser still sends that domain as `Host`. Second, an `Origin` header must name this API. Browsers
//! add this header to cross-site writes.

use std::net::IpAddr;

use axum::http::{HeaderMap, HeaderName, Uri, header};

use super::problem::{Kind, Problem};

/// `is_open` means that the API listens on a non-loopback address. Such an API accepts any IP address as `Host`,
/// because DNS rebinding works only with names.
pub(super) fn check(is_open: bool, uri: &Uri, headers: &HeaderMap) -> Result<(), Problem> {
    let host = single(headers, header::HOST)?;
    let Some(host) = host.or(uri.authority().map(|authority| authority.as_str())) else {
        return Err(Problem::new(Kind::BadRequest, "the Host header is missing: HTTP/1.1 requires it"));
    };
    // A request in absolute form names its host in the URL, too. Check both the URL and the header.
    let target = uri.authority().map_or(host, |authority| authority.as_str());
    if !names_this(is_open, host) || !names_this(is_open, target) {
        let shown: String = host.chars().take(80).collect();
        let detail = format!("`{shown}` is not a name of this API: use its loopback address or `localhost`");
        return Err(Problem::new(Kind::ForeignHost, detail));
    }
    let Some(origin) = single(headers, header::ORIGIN)? else { return Ok(()) };
    if origin.strip_prefix("http://").is_some_and(|origin| origin.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    let shown: String = origin.chars().take(80).collect();
    let detail = format!(
        "web pages from `{shown}` may not use this API: call it from a program, or from a page of its own origin"
    );
    Err(Problem::new(Kind::ForeignOrigin, detail))
}

fn names_this(is_open: bool, host: &str) -> bool {
    let Some(name) = without_port(host) else { return false };
    match name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        Ok(address) => is_open || address.is_loopback(),
        Err(_) => name.eq_ignore_ascii_case("localhost"),
    }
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

/// Removes `:port` from the host. Returns `None` if the port is malformed.
fn without_port(host: &str) -> Option<&str> {
    let end = match host.strip_prefix('[') {
        Some(rest) => rest.find(']')? + 2,
        None => host.find(':').unwrap_or(host.len()),
    };
    let (name, port) = host.split_at(end);
    let port = port.strip_prefix(':');
    let good = port.map_or(host.len() == end, |port| port.parse::<u16>().is_ok());
    (good && !name.is_empty()).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(is_open: bool, host: &str, origin: Option<&str>) -> Option<Kind> {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, host.parse().unwrap());
        if let Some(origin) = origin {
            headers.insert(header::ORIGIN, origin.parse().unwrap());
        }
        check(is_open, &"/v1/peers".parse().unwrap(), &headers).err().map(|problem| problem.kind())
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
        assert_eq!(ask(true, "evil.example:7070", None), Some(Kind::ForeignHost));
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
    fn a_foreign_url_in_absolute_form_is_refused_whatever_the_host_header_says() {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, "localhost:7070".parse().unwrap());
        let refused = check(false, &"http://evil.example/healthz".parse().unwrap(), &headers).unwrap_err();
        assert_eq!(refused.kind(), Kind::ForeignHost);
        headers.append(header::HOST, "evil.example".parse().unwrap());
        let refused = check(false, &"/healthz".parse().unwrap(), &headers).unwrap_err();
        assert_eq!(refused.kind(), Kind::BadRequest);
    }
}
