//! Sends the writes of a session one at a time, in order. Each is applied at most once.
//!
//! A node recognises the repeat of a write by its idempotency key, but only if it has the first write. So after a lost
//! answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};

use super::nodes::{Nodes, Request};
use super::{Answer, Body, SessionError};

/// The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
const QUEUE_BYTES_MAX: usize = 16 << 20;
/// A write is never repeated later than this. By default, the nodes forget its key after twice this time.
const REPEAT_AGE_MAX: Duration = Duration::from_secs(12 * 3_600);

type WriteResult = Result<Answer, SessionError>;

/// The result of a queued write. If you drop it, the write stays in the queue.
#[derive(Debug)]
pub struct Pending<T>(oneshot::Receiver<WriteResult>, PhantomData<fn() -> T>);

impl<T: DeserializeOwned> Future for Pending<T> {
    type Output = Result<T, SessionError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|outcome| {
            let answer = outcome.map_err(|_| SessionError::OutcomeUnknown("the runtime has stopped".to_owned()))??;
            let malformed = |error| SessionError::OutcomeUnknown(format!("cannot understand the answer: {error}"));
            serde_json::from_slice(&answer.body).map_err(malformed)
        })
    }
}

/// The writes that have no result yet.
#[derive(Debug, Clone, Copy, Default)]
struct Load {
    writes: usize,
    bytes: usize,
}

#[derive(Debug, Clone)]
pub(super) struct Writes {
    /// `load` bounds this channel.
    queue: mpsc::UnboundedSender<(Request, oneshot::Sender<WriteResult>)>,
    load: watch::Sender<Load>,
    queue_max: usize,
}

impl Writes {
    /// Starts the task that sends the writes. It ends when all clones are dropped and the queue is empty.
    pub(super) fn start(nodes: Arc<Nodes>) -> Self {
        let (queue, mut queued) = mpsc::unbounded_channel();
        let writes = Self { queue, load: watch::Sender::new(Load::default()), queue_max: nodes.options.queue_max };
        let load = writes.load.clone();
        tokio::spawn(async move {
            while let Some((request, result)) = queued.recv().await {
                let outcome = deliver_unless_closed(&nodes, &request).await;
                // Make room first, because the caller may queue its next write as soon as it has the result.
                load.send_modify(|load| *load = Load { writes: load.writes - 1, bytes: load.bytes - size(&request) });
                let _ = result.send(outcome);
            }
        });
        writes
    }

    pub(super) fn add<T>(&self, mut request: Request) -> Result<Pending<T>, SessionError> {
        let has_room = self.load.send_if_modified(|load| {
            let more = Load { writes: load.writes + 1, bytes: load.bytes + size(&request) };
            let has_room = more.writes <= self.queue_max && more.bytes <= QUEUE_BYTES_MAX;
            *load = if has_room { more } else { *load };
            has_room
        });
        if !has_room {
            return Err(SessionError::QueueFull { writes_max: self.queue_max, bytes_max: QUEUE_BYTES_MAX });
        }
        let new_key = || format!("{:032x}", rand::random::<u128>()).parse().expect("hex digits are a valid key");
        request.terms.idempotency_key.get_or_insert_with(new_key);
        let (result, pending) = oneshot::channel();
        let _ = self.queue.send((request, result));
        Ok(Pending(pending, PhantomData))
    }

    pub(super) fn queued(&self) -> usize {
        self.load.borrow().writes
    }

    pub(super) async fn flush(&self) {
        let _ = self.load.subscribe().wait_for(|load| load.writes == 0).await;
    }
}

fn size(request: &Request) -> usize {
    request.body.as_ref().map_or(0, Body::size)
}

async fn deliver_unless_closed(nodes: &Nodes, request: &Request) -> WriteResult {
    if *nodes.is_closed.borrow() {
        return Err(SessionError::Unavailable("the session was closed before it sent this write".to_owned()));
    }
    let answer = tokio::select! {
        outcome = deliver(nodes, request) => outcome?,
        () = nodes.closed() => return Err(SessionError::OutcomeUnknown("the session was closed".to_owned())),
    };
    nodes.seen.lock().succeeded(answer.clock.clone());
    Ok(answer)
}

/// Tries the nodes in turn, until one may have received the write.
async fn deliver(nodes: &Nodes, request: &Request) -> WriteResult {
    let (mut node, mut retry) = (nodes.current(), nodes.retry());
    loop {
        match nodes.send(node, request, nodes.clock()).await {
            Err(SessionError::OutcomeUnknown(_)) => return repeat(nodes, node, request).await,
            Err(error) if error.is_temporary() => {
                node = nodes.leave(node);
                retry.after(error, &nodes.seen).await?;
            }
            outcome => return outcome,
        }
    }
}

async fn repeat(nodes: &Nodes, node: usize, request: &Request) -> WriteResult {
    // The wall clock also runs while the host is suspended.
    let (since, mut retry) = (SystemTime::now(), nodes.retry());
    let age = || since.elapsed().unwrap_or_default();
    let cause = loop {
        // Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
        let error = match nodes.send(node, request, Some(nodes.clock().unwrap_or_default())).await {
            // The node checks the token before the key, so this refusal says nothing about the first attempt.
            Err(SessionError::Refused(problem)) if matches!(problem.status, 401 | 403) => break problem.to_string(),
            Err(error) if error.is_temporary() => error,
            outcome => return outcome,
        };
        if age() >= nodes.options.failover_wait && nodes.any_answers().await {
            break error.cause();
        }
        retry.pause(&error).await;
        if age() >= REPEAT_AGE_MAX {
            break error.cause();
        }
    };
    nodes.leave(node);
    Err(SessionError::OutcomeUnknown(format!("{} has not confirmed it: {cause}", nodes.clients[node].api())))
}
