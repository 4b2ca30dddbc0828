//! The writes of a session that have no result yet, in the order in which they are sent.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::oneshot;

use super::nodes::Request;
use super::shared::{self, SharedRequest};
use super::{Answer, Body, Priority, SessionError};

/// The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
const BYTES_MAX: usize = 16 << 20;

pub(super) type WriteResult = Result<Answer, SessionError>;
/// The priority of a write, and the number of writes that were queued before it.
type Position = (Reverse<Priority>, u64);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    writes: BTreeMap<Position, (Arc<Request>, oneshot::Sender<WriteResult>)>,
    /// The writes that a node may have received. No other write can overtake or displace them.
    sent: Vec<Position>,
    added: u64,
    bytes: usize,
}

impl Backlog {
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    /// The present writes. Each is dropped when it has its result.
    pub(super) fn requests(&self) -> Vec<Weak<Request>> {
        self.writes.values().map(|(request, _)| Arc::downgrade(request)).collect()
    }

    /// The number of writes in the request that is on its way.
    pub(super) fn sent(&self) -> usize {
        self.sent.len()
    }

    pub(super) fn add(
        &mut self,
        request: Request,
        priority: Priority,
        writes_max: usize,
    ) -> Result<oneshot::Receiver<WriteResult>, SessionError> {
        if size(&request) > BYTES_MAX {
            let size = size(&request);
            let max = BYTES_MAX / 2;
            let text = format!("this write has {size} bytes, and a node accepts at most {max}: split the data");
            return Err(SessionError::Invalid(text));
        }
        let full = || SessionError::QueueFull { writes_max, bytes_max: BYTES_MAX };
        let is_same = |other: &Request| document(&request).is_some() && document(other) == document(&request);
        let lower = self.writes.range((Reverse(priority), u64::MAX)..).map(|(at, (write, _))| (*at, &**write));
        let mut spare = lower
            .clone()
            .rev()
            .filter(|(at, write)| at.0 == Reverse(Priority::Low) && !self.sent.contains(at) && !is_same(write));
        let mut displaced = Vec::new();
        let mut bytes = self.bytes + size(&request);
        while self.len() - displaced.len() >= writes_max || bytes > BYTES_MAX {
            let (at, write) = spare.next().ok_or_else(full)?;
            bytes -= size(write);
            displaced.push(at);
        }
        // Earlier writes of the same document go first. Otherwise the older value would win.
        let raised: Vec<_> = lower.filter(|(_, write)| is_same(write)).map(|(at, _)| at).collect();
        displaced.into_iter().for_each(|at| self.remove(at, Err(full())));
        raised.into_iter().for_each(|at| self.raise(at, priority));
        let (result, pending) = oneshot::channel();
        self.writes.insert((Reverse(priority), self.added), (Arc::new(request), result));
        self.added += 1;
        self.bytes = bytes;
        Ok(pending)
    }

    /// Returns the request for the first write. With `may_share`, it also has the next writes of the same priority, as
    /// far as they fit. Marks these writes as sent.
    pub(super) fn send_next(&mut self, may_share: bool) -> Option<Arc<Request>> {
        let (first_at, (first, _)) = self.writes.first_key_value()?;
        if may_share
            && self.len() > 1
            && let Some(durability) = shared::durability_of(first)
        {
            let mut shared = SharedRequest::new(durability);
            let fitting = self.writes.iter().take_while(|(at, (write, _))| {
                at.0 == first_at.0
                    && shared::durability_of(write) == Some(durability)
                    && shared.add(&shared::lines_of(write))
            });
            self.sent = fitting.map(|(at, _)| *at).collect();
            if self.sent.len() > 1 {
                return Some(Arc::new(shared.finish()));
            }
        }
        self.sent = vec![*first_at];
        Some(first.clone())
    }

    /// Notes that no node has applied the sent writes.
    pub(super) fn take_back(&mut self) {
        self.sent.clear();
    }

    /// Gives the sent writes their results, or else the first write. A write without a result stays in the queue.
    pub(super) fn finish(&mut self, results: Vec<Option<WriteResult>>) {
        let mut sent = std::mem::take(&mut self.sent);
        if sent.is_empty() {
            sent.extend(self.writes.keys().next().copied());
        }
        for (at, result) in sent.into_iter().zip(results) {
            if let Some(result) = result {
                self.remove(at, result);
            }
        }
    }

    fn raise(&mut self, at: Position, priority: Priority) {
        let Some(write) = self.writes.remove(&at) else { return };
        let raised = (Reverse(priority), self.added);
        self.writes.insert(raised, write);
        self.added += 1;
        if let Some(sent) = self.sent.iter_mut().find(|sent| **sent == at) {
            *sent = raised;
        }
    }

    fn remove(&mut self, at: Position, outcome: WriteResult) {
        if let Some((request, result)) = self.writes.remove(&at) {
            self.bytes -= size(&request);
            let _ = result.send(outcome);
        }
    }
}

fn size(request: &Request) -> usize {
    request.body.as_ref().map_or(0, Body::size)
}

fn document(request: &Request) -> Option<&str> {
    request.path.strip_prefix("/v1/docs/")?.split('?').next()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_write_that_can_never_fit_is_not_blamed_on_the_queue() {
        let body = Some(Body::json(json!("x".repeat(BYTES_MAX))));
        let request = Request { body, ..Request::get("/v1/docs/notes/a".to_owned()) };
        let refused = Backlog::default().add(request, Priority::High, 10).unwrap_err();
        assert!(matches!(&refused, SessionError::Invalid(text) if text.contains("split")), "{refused}");
    }
}
