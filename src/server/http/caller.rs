//! Finds out who sent a request, and limits the rate of each token.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{HeaderMap, header};
use folkmoot_contract::{AccessToken, ClientString};
use folkmoot_node::Node;
use folkmoot_node::cluster::access::{TOKENS_MAX, TokenRefusal};
use folkmoot_system::users;
use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use parking_lot::Mutex;

use super::host::{has_local_host, is_browser_without_site};
use super::idempotency::TICKET_PATH;
use super::problem::{Kind, Problem};
use super::serve::Api;
use super::via::Channel;

/// With this prefix, browsers accept the cookie only from this host, and never from a neighbouring domain.
pub(crate) const COOKIE: &str = "__Host-folkmoot";
/// A proxy on this host adds one of these headers to the requests of other hosts.
const OF_PROXIES: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "via"];
const HOW_TO_GET_ONE: &str = "On a host of the cluster, run `folkmoot token create NAME --role read` (or `write`). \
                              It prints a value for FOLKMOOT_CONNECT. With --bearer, it prints a secret for the \
                              header `Authorization: Bearer SECRET`";
const NEEDS_TOKEN: &str = "this request needs a token";
const OTHER_NAME: &str = "this request needs a token, because its `Host` is not `localhost` or a loopback address. \
                          Use one of these, or send a token";
const BROWSER_WITHOUT_SITE: &str = "this request seems to come from a browser, but has no header `Sec-Fetch-Site`. Use \
                                    a current browser with https:// or `localhost`, or send a token in the header \
                                    `Authorization`";

/// The sender of a request.
#[derive(Debug, Clone)]
pub(crate) enum Caller {
    /// The request has no token, or only a cookie that the node ignores. It may call only the public operations. The
    /// text is the error for the other operations.
    Anonymous(&'static str),
    /// The request has no token, but comes through a trusted connection. It may do everything. The number is the
    /// user of this host, if it is known.
    Trusted(Option<u32>),
    Token(Arc<AccessToken>),
}

impl Caller {
    /// The limits of a token apply even on a trusted connection. So a program can try its token on a laptop.
    pub fn of(api: &Api, Channel { via, user, .. }: Channel, request: &Request) -> Result<Self, Problem> {
        let headers = request.headers();
        // A foreign page cannot add `Authorization`. But its requests use the browser's cookie and connection.
        if is_browser_without_site(headers) && !headers.contains_key(header::AUTHORIZATION) {
            return Ok(Self::Anonymous(BROWSER_WITHOUT_SITE));
        }
        if let Some(secret) = secret(headers)? {
            if api.loopback.accepts(via, secret) {
                return Ok(Self::on_this_host(user, request));
            }
            if ClientString::resembles(secret) {
                let detail = "this is a client string, which belongs in FOLKMOOT_CONNECT. For the header, run `folkmoot \
                              token create` with --bearer";
                return Err(Problem::new(Kind::BadToken, detail));
            }
            let token = match api.node.access_tokens().check(secret) {
                // A browser must be able to delete an invalid cookie.
                Err(_) if !headers.contains_key(header::AUTHORIZATION) && request.uri().path() == "/v1/login" => {
                    return Ok(Self::Anonymous(NEEDS_TOKEN));
                }
                checked => checked?,
            };
            // A client gets a ticket before a write. With a low rate, it would use up the turn of each write.
            if request.uri().path() != TICKET_PATH {
                api.rates.admit(&token)?;
            }
            return Ok(Self::Token(Arc::new(token)));
        }
        if api.options.insecure {
            return Ok(Self::Trusted(user));
        }
        if !api.loopback.trusts(via) {
            return Ok(Self::Anonymous(api.loopback.refusal(via).unwrap_or(NEEDS_TOKEN)));
        }
        Ok(Self::on_this_host(user, request))
    }

    /// A trusted user's proxy, browser or node may send a request in the name of somebody else.
    fn on_this_host(user: Option<u32>, request: &Request) -> Self {
        if is_forwarded(request.headers()) {
            return Self::Anonymous(NEEDS_TOKEN);
        }
        if has_local_host(request) { Self::Trusted(user) } else { Self::Anonymous(OTHER_NAME) }
    }

    pub fn token(&self) -> Option<&AccessToken> {
        if let Self::Token(token) = self { Some(token) } else { None }
    }

    /// Names the caller in the history.
    pub fn author(&self) -> Option<Arc<str>> {
        match self {
            Self::Token(token) => Some(format!("token {}", token.id).into()),
            Self::Trusted(Some(user)) => Some(format!("user {}", users::name_of(*user)).into()),
            Self::Trusted(None) | Self::Anonymous(_) => None,
        }
    }

    /// Names the caller in the audit. A client chooses `by` freely, so the id of its token says who really acted.
    pub fn actor(&self, by: &str) -> String {
        self.token().map_or_else(|| by.to_owned(), |token| format!("{by} (token {})", token.id))
    }

    /// Fails if the token has expired or changed since the request began. Check this after each long wait, and before
    /// each event of a stream.
    pub fn check_current(&self, node: &Node) -> Result<(), Problem> {
        let Some(token) = self.token() else { return Ok(()) };
        if node.access_tokens().get(&token.id).as_ref() == Some(token) {
            return Ok(());
        }
        let detail = format!("the token {} expired or was revoked during this request. {HOW_TO_GET_ONE}", token.id);
        Err(Problem::new(Kind::BadToken, detail))
    }
}

/// True if a proxy has passed the request on.
pub(crate) fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| OF_PROXIES.contains(&name.as_str()))
}

pub(crate) fn no_token() -> Problem {
    needs_token(NEEDS_TOKEN)
}

/// `reason` comes from [`Caller::Anonymous`].
pub(crate) fn needs_token(reason: &str) -> Problem {
    Problem::new(Kind::NoToken, format!("{reason}. {HOW_TO_GET_ONE}"))
}

/// The secret in the header `Authorization`, or else in the cookie of a login.
pub(crate) fn secret(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    let Some(value) = values.next() else { return Ok(cookie(headers)) };
    match value.to_str().ok().and_then(|text| text.split_once(' ')) {
        Some((scheme, secret)) if scheme.eq_ignore_ascii_case("bearer") && values.next().is_none() => {
            Ok(Some(secret.trim()))
        }
        _ => Err(Problem::new(Kind::BadToken, "send the token in one header, as `Authorization: Bearer SECRET`")),
    }
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(';')).find_map(|pair| pair.trim().strip_prefix(COOKIE)?.strip_prefix('='))
}

impl From<TokenRefusal> for Problem {
    fn from(refusal: TokenRefusal) -> Self {
        match refusal {
            TokenRefusal::NoData => Self::new(Kind::NotReady, format!("{refusal}: ask another node, or wait")),
            _ => Self::new(Kind::BadToken, format!("{refusal}. {HOW_TO_GET_ONE}")),
        }
    }
}

/// The rate limiters of the tokens that have a rate. Only valid tokens get here, so strangers cannot fill the map.
#[derive(Debug, Default)]
pub(crate) struct Rates(Mutex<HashMap<(String, NonZeroU32), DefaultDirectRateLimiter>>);

impl Rates {
    /// A token may send all requests of one second in one burst.
    pub fn admit(&self, token: &AccessToken) -> Result<(), Problem> {
        let Some(rate) = token.rate else { return Ok(()) };
        let mut limiters = self.0.lock();
        // The map also has tokens that were deleted since. Clearing it grants each token one more burst.
        if limiters.len() > TOKENS_MAX {
            limiters.clear();
        }
        // A quota counts whole nanoseconds, and must not be zero.
        let quota = Quota::per_second(rate.min(NonZeroU32::new(1_000_000_000).unwrap_or(rate)));
        let limiter = limiters.entry((token.id.clone(), rate)).or_insert_with(|| RateLimiter::direct(quota));
        limiter.check().map_err(|_| {
            let detail = format!(
                "the token {} allows {rate} requests per second at each node; nothing was changed. Wait, and try again",
                token.id
            );
            Problem::new(Kind::RateLimited, detail)
        })
    }
}
