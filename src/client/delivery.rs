//! Asks the nodes whether the work of this client, and their own, has reached the rest of the cluster.

use std::sync::Mutex;
use std::time::Duration;

use folkmoot_contract::base::session::{SessionToken, TOKEN_REPLICAS_MAX};
use folkmoot_contract::{Delivery, WAIT_MS_MAX};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::address::query;
use super::nodes::Request;
use super::retry::locked;
use super::{Client, DECISION_TIME, Deadline, Error, Session, SessionError};

/// The pause before the next request, if a node has answered early or not at all.
const PAUSE: Duration = Duration::from_millis(250);

/// The writes that any node has acknowledged to a client, its clones and its sessions. Unlike the clock of a session,
/// this is never given up.
#[derive(Debug, Default)]
pub(super) struct Acknowledged(Mutex<SessionToken>);

impl Acknowledged {
    /// Takes the clock of the answer to a write.
    pub(super) fn add(&self, clock: &str) {
        let Ok(answered) = clock.parse::<SessionToken>() else { return };
        let all = &mut locked(&self.0).entries;
        for entry in answered.writes().filter(|entry| entry.is_own) {
            match all.iter_mut().find(|known| known.key == entry.key) {
                Some(known) => known.seq = known.seq.max(entry.seq),
                None => all.insert(0, *entry),
            }
        }
        all.truncate(TOKEN_REPLICAS_MAX);
    }
}

impl Session {
    /// Sends the queued writes, and then acts like [`Client::delivery`].
    pub async fn delivery(&self, wait: Duration) -> Result<Delivery, SessionError> {
        let deadline = Deadline::after(wait);
        let client = &self.nodes.client;
        self.flush_within(wait).await?;
        client.delivery_by(deadline, &SessionToken::default()).await.map_err(|error| match error {
            Error::NoAnswer { .. } => SessionError::Unavailable(error.cause()),
            error => error.into(),
        })
    }

    async fn flush_within(&self, wait: Duration) -> Result<(), Error> {
        timeout(wait.max(DECISION_TIME), self.flush()).await.map_err(|_| Error::Unreachable {
            api: self.nodes.client.api().to_owned(),
            cause: format!("{} writes of this client still wait for a node", self.queued()),
        })
    }
}

impl Client {
    /// Tells whether the work so far has reached the rest of the cluster, and waits up to `wait` for that.
    ///
    /// It covers the writes and the reports of this client, and all that its nodes have acknowledged, also before a
    /// restart. Of several nodes, it leaves out those that do not answer. So before you wipe a host, ask with a client
    /// of only its node. Fails if no node answers. **Check `delivered`:** it is false if the time runs out.
    pub async fn delivery(&self, wait: Duration) -> Result<Delivery, Error> {
        let deadline = Deadline::after(wait);
        if let Some(session) = self.handles.get() {
            session.flush_within(wait).await?;
        }
        self.delivery_by(deadline, &SessionToken::default()).await
    }

    /// Like [`Client::delivery`], and also covers the writes of `session`.
    ///
    /// It asks each node, because an earlier run of the program may have written at any of them. If one does not
    /// answer, the others check this client's writes by their clock.
    #[doc(hidden)]
    pub async fn delivery_by(&self, deadline: Deadline, session: &SessionToken) -> Result<Delivery, Error> {
        let mut written = locked(&self.acknowledged.0).clone();
        written.merge(session);
        let clock = written.to_string();
        loop {
            let mut outcome = self.delivery_at(0, &clock, deadline).await;
            for node in 1..self.rotation.len() {
                if !outcome.as_ref().map_or_else(is_silence, |delivery| delivery.delivered) {
                    break;
                }
                match self.delivery_at(node, &clock, deadline).await {
                    Err(error) if is_silence(&error) => {}
                    answer => outcome = answer,
                }
            }
            if deadline.has_passed() || !outcome.as_ref().is_err_and(Error::is_temporary) {
                return outcome;
            }
            sleep(PAUSE).await;
        }
    }

    /// The first request does not wait, so that a node which fails later has already said that work is missing.
    async fn delivery_at(&self, node: usize, clock: &str, deadline: Deadline) -> Result<Delivery, Error> {
        let mut delivery = self.ask_for_delivery(node, clock, Duration::ZERO, None).await?;
        while !delivery.is_final() && !deadline.has_passed() {
            sleep(PAUSE).await;
            match self.ask_for_delivery(node, clock, deadline.left(), delivery.rest.clone()).await {
                Ok(answer) => delivery = answer,
                Err(error) if error.is_temporary() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(delivery)
    }

    async fn ask_for_delivery(
        &self,
        node: usize,
        clock: &str,
        wait: Duration,
        rest: Option<String>,
    ) -> Result<Delivery, Error> {
        let wait = wait.min(Duration::from_millis(WAIT_MS_MAX));
        let parameters = json!({ "wait_ms": wait.as_millis() as u64, "rest": rest });
        let mut request = Request::get(format!("/v1/delivery{}", query(&parameters)));
        request.options.clock = Some(clock.to_owned());
        let client = self.at(node);
        let answer = client.attempt(node, Duration::MAX, client.send_request(&request)).await;
        client.parse(&answer?)
    }
}

/// True if the node may be off. A proxy in front of it then answers with a status of its own.
fn is_silence(error: &Error) -> bool {
    match error {
        Error::Refused(problem) => problem.status >= 500 && problem.kind().is_none(),
        _ => matches!(error, Error::Unreachable { .. } | Error::Untrusted { .. } | Error::NoAnswer { .. }),
    }
}
