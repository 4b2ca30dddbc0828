//! Sends the requests for locks and quorum fields, and records them for a checker of linearizability.
//!
//! Nothing here judges an answer. `tests/it/lab/linearizability` has a checker.

use folkmoot_client::{Body, Client, Error, RequestOptions};
use folkmoot_contract::{Document, LockGrant, LockRequest, ProblemKind, Receipt, Voters};
use folkmoot_sim::decisions::FIELD;
use parking_lot::Mutex;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;

/// One request and its answer. All clients share one monotonic clock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    /// The name of the lock or of the document.
    pub object: String,
    /// A time before the request was sent.
    pub call_us: u64,
    /// A time after the answer came, or after the client gave up.
    pub return_us: u64,
    pub request: RecordedRequest,
    pub answer: Answer,
}

/// What a client has asked.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum RecordedRequest {
    Acquire(LockRequest),
    Renew {
        token: u64,
    },
    Release {
        token: u64,
    },
    ReadLock,
    /// With `test`, the field must have this value.
    Write {
        value: String,
        test: Option<String>,
    },
    /// `consistency` is `quorum` or `local`.
    Read {
        consistency: String,
    },
    ReadVoters,
}

/// What a client has learned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Answer {
    Granted {
        token: u64,
        expires_in_ms: u64,
    },
    Released,
    /// The result of a read, or the reason why a lock was not granted.
    Lock {
        token: u64,
        holder: Option<String>,
    },
    NotHolder,
    Written {
        version: Option<u64>,
    },
    TestFailed,
    Value {
        value: Option<String>,
    },
    Voters {
        nodes: Vec<String>,
    },
    /// The request has no effect.
    NotDone {
        error: String,
    },
    /// The request may take effect at any time, even after `return_us`.
    Unknown {
        error: String,
    },
}

/// The history of a run.
#[derive(Debug)]
pub struct Recorder {
    start: Instant,
    records: Mutex<Vec<Record>>,
    /// The requests that had no quorum, or whose outcome is unknown.
    undecided: Mutex<Vec<String>>,
}

impl Recorder {
    /// All times count from `start`.
    pub fn new(start: Instant) -> Self {
        Self { start, records: Mutex::default(), undecided: Mutex::default() }
    }

    /// The time since the start.
    pub fn now_us(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Sends a request once, and records it.
    pub async fn send(&self, node: &Client, object: &str, request: RecordedRequest) -> Result<Answer, Error> {
        let call_us = self.now_us();
        let result = request.send(node, object).await;
        if let Some(error) = result.as_ref().err().filter(|error| error.status() == Some(503) || error.is_unknown()) {
            self.undecided.lock().push(format!("a request for {object} was not decided: {error}"));
        }
        let answer = result.as_ref().map_or_else(|error| Answer::of_error(&request, error), Answer::clone);
        let record = Record { object: object.to_owned(), call_us, return_us: self.now_us() + 1, request, answer };
        self.records.lock().push(record);
        result
    }

    /// The number of requests for locks and fields, and a line for each that the voters did not decide.
    pub fn undecided(&self) -> (usize, Vec<String>) {
        let asked = self.records.lock().iter().filter(|it| !matches!(it.request, RecordedRequest::ReadVoters)).count();
        (asked, self.undecided.lock().clone())
    }

    /// One line of JSON for each record, in the order of the answers.
    pub fn lines(&self) -> String {
        self.records.lock().iter().map(|record| json!(record).to_string() + "\n").collect()
    }
}

impl RecordedRequest {
    async fn send(&self, node: &Client, name: &str) -> Result<Answer, Error> {
        let granted = |LockGrant { token, expires_in_ms, .. }| Answer::Granted { token, expires_in_ms };
        match self {
            Self::Acquire(request) => node.locks().acquire(name, request).await.map(granted),
            Self::Renew { token } => node.locks().renew(name, *token).await.map(granted),
            Self::Release { token } => node.locks().release(name, *token).await.map(|_| Answer::Released),
            Self::ReadLock => {
                node.locks().get(name).await.map(|it| Answer::Lock { token: it.token, holder: it.holder })
            }
            Self::Write { value, test } => {
                let path = format!("/v1/docs/{name}?durability=quorum");
                let body = patch(value, test.as_deref());
                let answer = node.send(Method::PATCH, &path, Some(body), &RequestOptions::default()).await?;
                Ok(Answer::Written { version: node.parse::<Receipt>(&answer)?.version })
            }
            Self::Read { consistency } => {
                let read: Document = node.read(&format!("/v1/docs/{name}?consistency={consistency}")).await?;
                Ok(Answer::Value { value: read.fields.get(FIELD).and_then(Value::as_str).map(str::to_owned) })
            }
            Self::ReadVoters => Ok(Answer::Voters { nodes: node.read::<Voters>("/v1/voters").await?.voters }),
        }
    }
}

fn patch(value: &str, test: Option<&str>) -> Body {
    let at = format!("/{FIELD}");
    match test {
        None => Body::merge_patch(json!({ FIELD: value })),
        Some(test) => Body::json_patch(
            json!([{ "op": "test", "path": at, "value": test }, { "op": "replace", "path": at, "value": value }]),
        ),
    }
}

impl Answer {
    fn of_error(request: &RecordedRequest, error: &Error) -> Self {
        if let Error::Refused(problem) = error {
            let holder = problem.extensions.get("holder").and_then(Value::as_str).map(str::to_owned);
            match (problem.kind(), problem.extensions.get("token").and_then(Value::as_u64)) {
                (Some(ProblemKind::Held), Some(token)) => return Self::Lock { token, holder },
                (Some(ProblemKind::NotHolder), _) => return Self::NotHolder,
                (Some(ProblemKind::PatchConflict), _) => return Self::TestFailed,
                _ => {}
            }
        }
        // A waiter cannot leave the queue if its node has lost the quorum. So the lock may still pass to it.
        let may_wait = matches!(request, RecordedRequest::Acquire(it) if it.wait_ms > 0) && error.status() == Some(503);
        match error.may_retry() && !may_wait || matches!(error.status(), Some(400..500)) {
            true => Self::NotDone { error: error.cause() },
            false => Self::Unknown { error: error.cause() },
        }
    }
}
