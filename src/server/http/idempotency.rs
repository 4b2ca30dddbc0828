//! The header `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header): a client can safely repeat a write.
//!
//! Each operation declares what it does with a key. An operation that declares nothing refuses the header, so a client
//! never relies on a key that has no effect. [`folkmoot_node::data::idempotency`] stores the keys.
//!
//! The header `Folkmoot-Write` does the same with a ticket and a number, for the same operations.

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use folkmoot_contract::{IdempotencyKey, Role, WriteTicket};
use folkmoot_fleet::repeats::{Refusal, Ticket};
use folkmoot_node::IdempotencyError;
use folkmoot_node::data::idempotency::{IdempotentOutcome, KEY_BYTES_MAX, ReplayedAnswer, issue_ticket, run_once};
use folkmoot_node::handle::{with_idempotency_key, with_sequence_number};
use futures::future::BoxFuture;
use serde_json::{Value, json};

use super::operation::{
    Answer, ApiRequest, CONSISTENCY, HandlerResult, Operation, Operations, ParsedRequest, Raw, WAIT_MS,
};
use super::permission::Subject;
use super::problem::{Kind, Problem};
use super::query::Parameter;
use crate::resources::docs::DURABILITY;

pub(crate) const KEY: HeaderName = HeaderName::from_static("idempotency-key");
const WRITE: HeaderName = HeaderName::from_static("folkmoot-write");
/// Marks the answer to a repeat. The draft names no such header, so this is the name that Stripe uses.
const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

pub(crate) const TICKET_PATH: &str = "/v1/ticket";
/// A ticket has four numbers of up to 16 digits, and three dashes.
static PREVIOUS: Parameter = Parameter::text("previous", 67, "The client's last ticket, from any node.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/ticket", "issueTicket", ticket)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .description("Returns a ticket, with which a client numbers its writes to this node. The node stores nothing.")
        .takes(&[&PREVIOUS])
        .problems(&[Kind::BadTicket]);
}

async fn ticket(req: ApiRequest) -> HandlerResult<WriteTicket> {
    let previous = req.params.text(&PREVIOUS).map(str::parse::<Ticket>).transpose();
    let previous = previous.map_err(|error| Problem::new(Kind::BadTicket, error.to_string()))?;
    Ok(WriteTicket { ticket: issue_ticket(req.node.data(), previous).to_string(), shared_writes: true })
}

/// True if the request has a key or a number.
pub(crate) fn is_repeatable(headers: &HeaderMap) -> bool {
    headers.contains_key(KEY) || headers.contains_key(WRITE)
}

/// Builds the answer to a repeat from the record of the first request.
pub(crate) type ReplayFn = fn(ApiRequest, ReplayedAnswer) -> BoxFuture<'static, HandlerResult>;

/// Says what an operation does with a key.
#[derive(Clone, Copy)]
pub(crate) enum KeyUse {
    /// The operation cannot store a key together with its changes.
    Refused,
    /// A repeat does no harm, even without a key.
    Ignored,
    Honoured(ReplayFn),
}

/// Each caller has its own keys. So a caller cannot get the answer of another caller.
/// Tokens with the same name share their keys, so a client can repeat a request after it has replaced its token.
fn scope(req: &ParsedRequest) -> &str {
    req.caller.token().map_or("", |token| &token.name)
}

impl KeyUse {
    pub fn default_of(method: &str) -> Self {
        if method == Method::GET.as_str() { Self::Ignored } else { Self::Refused }
    }

    pub fn problems(self) -> &'static [Kind] {
        match self {
            Self::Refused => &[Kind::IdempotencyKeyUnsupported],
            Self::Ignored => &[],
            Self::Honoured(_) => &[
                Kind::BadIdempotencyKey,
                Kind::IdempotencyKeyUnsupported,
                Kind::IdempotencyKeyReused,
                Kind::BadTicket,
                Kind::StaleTicket,
                Kind::NotReady,
            ],
        }
    }

    /// Adds the headers to the description of an operation that honours keys.
    pub fn describe(self, described: &mut Value) {
        let (Self::Honoured(_), Some(parameters)) = (self, described["parameters"].as_array_mut()) else { return };
        let key = format!(r"[!#-\[\]-~]{{1,{KEY_BYTES_MAX}}}");
        parameters.push(json!({
            "name": "Idempotency-Key",
            "in": "header",
            "description": "A unique name for this write, such as a UUID. A repeat of the request with the same key \
                            changes nothing, and gets the first answer. Another node recognises the repeat only if it \
                            has received the first write. Keys expire, by default after 24 hours.",
            "schema": { "type": "string", "pattern": format!("^({key}|\"{key}\")$") },
        }));
        parameters.push(json!({
            "name": "Folkmoot-Write",
            "in": "header",
            "description": "`TICKET:NUMBER`, with a ticket from this node's `/v1/ticket`. Send one write at a time, \
                            each with a higher number. A repeat of the last write changes nothing, and gets the first \
                            answer. A program that may be forked adds `:NONCE`, a random text for each write. \
                            The node ignores this header if the request has an Idempotency-Key.",
            "schema": { "type": "string", "pattern": "^[0-9a-f]{1,16}(-[0-9a-f]{1,16}){3}:[0-9]{1,19}(:[!-~]*)?$" },
        }));
        described["responses"]["200"]["headers"]["Idempotent-Replayed"] = json!({
            "description": "Present if an earlier request with this key or number made the write.",
            "schema": { "type": "string", "enum": ["true"] },
        });
    }
}

impl Operation {
    /// Honours `Idempotency-Key` and `Folkmoot-Lock`. The handler must make all its changes in one `Node::write` on
    /// `req.node`, and must answer with the receipt.
    pub fn honours_key(&mut self) -> &mut Self {
        self.honours_key_with(|req, replay| Box::pin(async move { Ok(Raw(replay.receipt.respond(&req))) }))
    }

    /// Like [`Operation::honours_key`], for an operation whose answer is more than a receipt.
    pub fn honours_key_with(&mut self, replay: ReplayFn) -> &mut Self {
        self.key_use = KeyUse::Honoured(replay);
        self.honours_locks()
    }

    /// Ignores `Idempotency-Key`, because the operation changes nothing, or because a repeat never changes anything.
    pub fn needs_no_key(&mut self) -> &mut Self {
        self.key_use = KeyUse::Ignored;
        self
    }

    /// Handles a request that has a key or a number.
    pub async fn handle_with_key(&'static self, mut asked: ParsedRequest) -> HandlerResult<Response> {
        let replay = match self.key_use {
            KeyUse::Honoured(replay) => replay,
            KeyUse::Ignored => return (self.handler)(Arc::new(asked)).await,
            KeyUse::Refused => return Err(self.refusal()),
        };
        let head = self.head_of(&asked);
        let body = asked.received().map_or(&[][..], |received| received.bytes());
        asked.node = if asked.headers.contains_key(KEY) {
            with_idempotency_key(&asked.node, scope(&asked), &key_of(&asked.headers)?, &[head.as_bytes(), body])?
        } else {
            let (ticket, number, nonce) = number_of(&asked.headers)?;
            with_sequence_number(
                &asked.node,
                scope(&asked),
                ticket,
                number,
                &[head.as_bytes(), body, nonce.as_bytes()],
            )?
        };
        let req = Arc::new(asked);
        match run_once(req.node.data(), req.durability(), (self.handler)(req.clone())).await? {
            IdempotentOutcome::First(response) => Ok(response),
            IdempotentOutcome::Repeat(first) => {
                let Raw(mut response) = replay(req.clone(), first).await?;
                response.headers_mut().insert(REPLAYED, HeaderValue::from_static("true"));
                Ok(response)
            }
        }
    }

    fn refusal(&self) -> Problem {
        let detail = format!(
            "{self:?} does not support Idempotency-Key or Folkmoot-Write; nothing was changed. Send the request \
             without this header. If you get no answer, read the state before you repeat the request"
        );
        Problem::new(Kind::IdempotencyKeyUnsupported, detail)
    }

    /// Describes the request without its body. A repeat may change the parameters that only say how long to wait.
    /// Records outlive an upgrade, so do not change this format.
    fn head_of(&self, asked: &ParsedRequest) -> String {
        let waits = [DURABILITY.name, CONSISTENCY.name, WAIT_MS.name];
        let parameters: Vec<_> = asked.params.all().filter(|(name, _)| !waits.contains(name)).collect();
        let conditions = [header::IF_MATCH, header::IF_NONE_MATCH]
            .map(|name| asked.headers.get_all(name).iter().map(|value| value.as_bytes().to_vec()).collect::<Vec<_>>());
        let media = asked.received().map_or("", |received| received.media);
        json!([self.id, asked.name(), asked.second_name(), parameters, conditions, media]).to_string()
    }
}

fn key_of(headers: &HeaderMap) -> HandlerResult<IdempotencyKey> {
    let refuse = |what: &str| Problem::new(Kind::BadIdempotencyKey, format!("{what}; nothing was written"));
    let values: Vec<_> = headers.get_all(KEY).iter().collect();
    let [value] = values[..] else { return Err(refuse("Idempotency-Key is given twice: give it once")) };
    String::from_utf8_lossy(value.as_bytes()).parse::<IdempotencyKey>().map_err(|error| refuse(&error.to_string()))
}

/// The nonce tells equal writes apart, if a process was copied together with its ticket and its number.
fn number_of(headers: &HeaderMap) -> HandlerResult<(Ticket, u64, &str)> {
    let parse = || {
        let mut values = headers.get_all(WRITE).iter();
        let (ticket, number) = values.next().filter(|_| values.next().is_none())?.to_str().ok()?.split_once(':')?;
        let (number, nonce) = number.split_once(':').unwrap_or((number, ""));
        Some((ticket.parse().ok()?, number.parse().ok()?, nonce))
    };
    let detail = "give Folkmoot-Write once, as TICKET:NUMBER with a ticket from this node; nothing was written";
    parse().ok_or_else(|| Problem::new(Kind::BadTicket, detail))
}

impl From<IdempotencyError> for Problem {
    fn from(error: IdempotencyError) -> Self {
        let kind = match error {
            IdempotencyError::Write(error) => return error.into(),
            IdempotencyError::Address(error) => return error.into(),
            IdempotencyError::Reused => Kind::IdempotencyKeyReused,
            IdempotencyError::Numbered(Refusal::CatchingUp) => Kind::NotReady,
            IdempotencyError::Numbered(_) => Kind::StaleTicket,
            IdempotencyError::Full(_) | IdempotencyError::ShareUsed(_) => Kind::Busy,
            IdempotencyError::Quorum => Kind::IdempotencyKeyUnsupported,
            _ => Kind::Internal,
        };
        Self::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests;
