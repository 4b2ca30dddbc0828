//! The tasks and locks of a connected agent. A step of an agent can take minutes, and an agent can end at any moment.
//! So the server renews the leases, and ends them with the connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::LOCK_MARKS_MAX;
use folkmoot_contract::base::keeper::{LeaseKeeper, Lost, NotRenewed, Renewer, either};
use folkmoot_contract::base::lock::{Grant, LockError};
use folkmoot_contract::boot_clock::{boot_time, sleep_until};
use futures::future::join_all;
use http::Method;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::call::{Call, Failure, segment};

/// A lease is renewed for this long after the agent last asked for it. An agent may stay connected for days after it
/// has forgotten a lock.
const RENEWED_FOR: Duration = Duration::from_secs(3_600);
/// Each lease causes a request to the voters three times a minute.
const LEASES_MAX: usize = 1_000;
/// An attempt gets a fifth of the lease, but at least this long, so that a node that hangs leaves time for another.
const ATTEMPT_TIME_MIN: Duration = Duration::from_secs(2);
/// The error of an attempt whose agent is gone.
const AGENT_LEFT: &str = "the agent has exited or crashed before it completed the task";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Held {
    Task(String),
    Lock(String),
}

impl Held {
    fn path(&self) -> Result<String, Failure> {
        Ok(match self {
            Self::Task(id) => format!("/v1/tasks/{}/claim", segment(id)?),
            Self::Lock(name) => format!("/v1/locks/{}", segment(name)?),
        })
    }

    fn lost(&self, cause: &str) -> String {
        match self {
            Self::Task(id) => format!(
                "you have lost the task `{id}`, and another agent may have it: {cause}. Stop working on it, unless \
                 report_progress still succeeds. If the work is already finished, still call complete_task"
            ),
            Self::Lock(name) => format!(
                "you have lost the lock `{name}`, and another agent may have it: {cause}. Stop using what it protects, \
                 or call acquire_lock again"
            ),
        }
    }
}

/// The leases of one agent. Its clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leases(Arc<Mutex<BTreeMap<(Held, u64), Kept>>>);

#[derive(Debug)]
struct Kept {
    keeper: AbortHandle,
    /// The boot time at which the agent must stop, unless the lease is renewed.
    stop_at: Duration,
    /// Why the lease is lost.
    loss: Option<String>,
    is_cancelled: bool,
    /// Set if this is a lock that protects the agent's writes.
    mark: Option<String>,
    /// Set if this is a task.
    attempt: Option<KeptAttempt>,
}

#[derive(Debug)]
pub(crate) struct KeptAttempt {
    pub id: Option<String>,
    /// The token of the last renewal. That of an offline task can change after a partition.
    pub token: u64,
    /// An offline task may run on each side of a partition, so only the word of a node ends its lease.
    pub is_offline: bool,
}

impl Kept {
    fn is_offline(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.is_offline)
    }

    /// The members of a request that name the lease which was granted with this token.
    fn hold(&self, token: u64) -> Value {
        match &self.attempt {
            Some(KeptAttempt { id: Some(id), token, .. }) => json!({ "token": token, "attempt_id": id }),
            _ => json!({ "token": token }),
        }
    }
}

impl Leases {
    /// Renews a lease that the agent has just got or renewed. Returns how long it lasts if the renewals succeed.
    pub fn keep(&self, call: &Call, held: Held, token: u64, length: Duration) -> Duration {
        self.keep_for(RENEWED_FOR, call, (held, token), length)
    }

    fn keep_for(&self, limit: Duration, call: &Call, key: (Held, u64), length: Duration) -> Duration {
        let mut all = self.0.lock();
        let mut mark = None;
        let mut attempt = None;
        for ((_, token), old) in all.extract_if(.., |(held, _), _| *held == key.0) {
            old.keeper.abort();
            if token == key.1 {
                mark = old.mark;
                attempt = old.attempt;
            } else {
                call.warn(format!("your token {token} was lost, and others may have had their turn. Use the new one"));
            }
        }
        if all.len() >= LEASES_MAX {
            call.warn(format!("you hold {LEASES_MAX} tasks and locks, so nobody renews this lease for you"));
            return length;
        }
        let renewals = Renewals { leases: self.clone(), call: call.apart(), key: key.clone(), length };
        let stop_at = boot_time() + length;
        let keeper = tokio::spawn(renewals.run(stop_at, boot_time() + limit)).abort_handle();
        all.insert(key, Kept { keeper, stop_at, loss: None, is_cancelled: false, mark, attempt });
        limit.max(length)
    }

    /// Notes the attempt of a task that is kept.
    pub fn follow(&self, task: Held, attempt: KeptAttempt) {
        if let Some(kept) = self.0.lock().get_mut(&(task, attempt.token)) {
            kept.attempt = Some(attempt);
        }
    }

    /// Finds a lease by its first or its latest token. Returns the first, and the members of a request that name it.
    pub fn find(&self, held: &Held, token: u64) -> Option<(u64, Value)> {
        let all = self.0.lock();
        let ((_, first), kept) = all.iter().find(|((other, _), _)| other == held)?;
        let hold = kept.hold(*first);
        (token == *first || hold["token"] == token).then_some((*first, hold))
    }

    /// Takes over the token of a renewal.
    pub fn on_renewed(&self, held: Held, first_token: u64, token: u64) {
        if let Some(Kept { attempt: Some(attempt), .. }) = self.0.lock().get_mut(&(held, first_token)) {
            attempt.token = token;
        }
    }

    /// Lets a lock that is kept protect the agent's writes.
    pub fn protect_writes(&self, call: &Call, lock: Held, token: u64, mark: String) {
        let mut all = self.0.lock();
        if all.values().filter(|kept| kept.mark.is_some()).count() >= LOCK_MARKS_MAX {
            call.warn(format!(
                "you hold over {LOCK_MARKS_MAX} locks, so the next holder of this one may miss your writes"
            ));
        } else if let Some(kept) = all.get_mut(&(lock, token)) {
            kept.mark = Some(mark);
        }
    }

    /// The marks for the agent's writes. A lost lock counts until the agent has been told, so that its write fails.
    pub fn lock_marks(&self) -> Vec<String> {
        self.0.lock().values().filter_map(|kept| kept.mark.clone()).collect()
    }

    /// Call this when the agent has ended a lease itself.
    pub fn forget(&self, held: Held, token: u64) {
        if let Some(kept) = self.0.lock().remove(&(held, token)) {
            kept.keeper.abort();
        }
    }

    /// The agent may have forgotten its token, for example when its context was shortened.
    pub fn token_of(&self, held: &Held) -> Option<u64> {
        self.0.lock().keys().find(|(other, _)| other == held).map(|(_, token)| *token)
    }

    /// What the agent must learn with its next result. A loss is reported once.
    pub fn take_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let now = boot_time();
        self.0.lock().retain(|(held, _), kept| {
            // After a sleep of the host, the agent can be faster than the keeper.
            let has_run_out = now >= kept.stop_at && !kept.is_offline();
            let loss = kept.loss.as_deref().or(has_run_out.then_some("its lease could not be renewed"));
            match (loss, held) {
                (Some(cause), _) => {
                    warnings.push(held.lost(cause));
                    kept.keeper.abort();
                }
                (None, Held::Task(id)) if kept.is_cancelled => warnings.push(format!(
                    "somebody has cancelled the task `{id}`: stop, and call complete_task with an error"
                )),
                _ => {}
            }
            loss.is_none()
        });
        warnings
    }

    /// Ends the attempts of the tasks, and releases the locks. Where that fails, the lease runs out.
    ///
    /// The attempts count, because an agent that a task has killed looks like one that has quit. Otherwise such a task
    /// would stay at the head of its queue for ever.
    pub async fn end_all(&self, call: &Call) {
        let all = std::mem::take(&mut *self.0.lock());
        let end = |((held, token), kept): ((Held, u64), Kept)| async move {
            kept.keeper.abort();
            let mut body = kept.hold(token);
            match &held {
                Held::Lock(_) => call.send::<IgnoredAny>(Method::DELETE, &held.path()?, body).await,
                Held::Task(_) if kept.is_cancelled => {
                    body["cancelled"] = true.into();
                    call.send_as_worker(Method::DELETE, &held.path()?, body).await
                }
                Held::Task(id) => {
                    body["error"] = AGENT_LEFT.into();
                    call.send_as_worker(Method::POST, &format!("/v1/tasks/{}/fail", segment(id)?), body).await
                }
            }
        };
        join_all(all.into_iter().map(end)).await;
    }
}

struct Renewals {
    leases: Leases,
    call: Call,
    key: (Held, u64),
    length: Duration,
}

impl Renewals {
    async fn run(self, expires: Duration, limit: Duration) {
        let mut keeper = LeaseKeeper::of(&self, &Grant::new("", "", self.key.1, expires), self.length);
        let loss = loop {
            match either(keeper.renewed(), sleep_until(limit)).await {
                Ok(Ok(())) => self.change(|kept| kept.stop_at = keeper.ends_at()),
                Ok(Err(Lost::Taken(_))) => break "its lease has ended".to_owned(),
                Ok(Err(lost)) => break lost.to_string(),
                Err(()) => {
                    sleep_until(keeper.stop_at()).await;
                    break "its lease is renewed for only an hour after you last asked for it".to_owned();
                }
            }
        };
        self.change(|kept| kept.loss = Some(loss));
    }

    fn change(&self, change: impl FnOnce(&mut Kept)) {
        if let Some(kept) = self.leases.0.lock().get_mut(&self.key) {
            change(kept);
        }
    }
}

impl Renewer for &Renewals {
    type Time = Duration;

    fn time(&self) -> Duration {
        boot_time()
    }

    fn wait_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        sleep_until(at)
    }

    async fn renew(&self, _name: &str, token: u64) -> Result<Duration, NotRenewed> {
        #[derive(Deserialize)]
        struct Renewed {
            #[serde(default)]
            token: u64,
            #[serde(default)]
            cancel: bool,
        }
        let asked = boot_time();
        let held = &self.key.0;
        let hold = self.leases.find(held, token).map_or_else(|| json!({ "token": token }), |(_, hold)| hold);
        let renewal = async {
            match held {
                Held::Task(_) => self.call.send_as_worker(Method::PUT, &held.path()?, hold).await,
                Held::Lock(_) => self.call.send(Method::PUT, &held.path()?, hold).await,
            }
        };
        let answer = timeout(ATTEMPT_TIME_MIN.max(self.length / 5), renewal).await;
        match answer.unwrap_or_else(|_| Err(Failure::new("the node does not answer"))) {
            Ok(Renewed { token: latest, cancel }) => {
                self.leases.on_renewed(held.clone(), token, latest);
                self.change(|kept| kept.is_cancelled = cancel);
                Ok(asked + self.length)
            }
            Err(failure) if failure.is("not-holder") || failure.is("not-found") => {
                Err(NotRenewed::Refused(LockError::Invalid(failure.message)))
            }
            Err(failure) => Err(NotRenewed::Failed(LockError::Invalid(failure.message))),
        }
    }

    fn is_lasting(&self) -> bool {
        self.leases.0.lock().get(&self.key).is_some_and(Kept::is_offline)
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_node::SessionToken;
    use futures::future::BoxFuture;

    use super::*;
    use crate::call::{Events, Gateway, Reply, Request};

    /// Grants every request.
    #[derive(Debug)]
    struct Granting;

    impl Gateway for Granting {
        fn send(&self, _: Request) -> BoxFuture<'_, Result<Reply, Failure>> {
            Box::pin(async {
                Ok(Reply { body: "{}".into(), etag: None, clock: SessionToken::default(), warning: None })
            })
        }

        fn watch(&self, _: String, _: Option<String>) -> BoxFuture<'_, Result<Events, Failure>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn renewals_end_at_their_limit_and_the_agent_is_told_once() {
        let leases = Leases::default();
        let call = Call::new(Arc::new(Granting), "memory", SessionToken::default());
        leases.keep_for(Duration::ZERO, &call, (Held::Lock("l".into()), 1), Duration::from_secs(3));
        while leases.0.lock().values().all(|kept| kept.loss.is_none()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let warnings = leases.take_warnings();
        assert!(
            matches!(&warnings[..], [only] if only.contains("lock `l`") && only.contains("an hour")),
            "{warnings:?}"
        );
        assert!(leases.take_warnings().is_empty());
    }
}
