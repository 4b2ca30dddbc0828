//! The writes of a session that have no result yet, in the order in which they are sent.
//!
//! An update has no write until its function has run, so it leaves a placeholder here. The later writes of its document
//! stay in the backlog, but are not ready to be sent until that placeholder is gone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use serde_json::Value;
use tokio::sync::oneshot;

use super::address::{Address, path};
use super::closing::Losses;
use super::nodes::{Request, closed};
use super::{Answer, Body, Priority, SessionError, shared};

/// The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
const BYTES_MAX: usize = 16 << 20;

pub(super) type WriteResult = Result<Answer, SessionError>;
/// The priority of a write, and the number of writes that were queued before it.
type Position = (Reverse<Priority>, u64);

#[derive(Debug, Default)]
pub(super) struct Backlog {
    writes: BTreeMap<Position, QueuedWrite>,
    updates: BTreeMap<UpdateId, Placeholder>,
    /// The writes that a node may have received. No other write can overtake or displace them.
    sent: Vec<Position>,
    added: u64,
    bytes: usize,
    /// True once the session has begun to close. Only the updates that have their place can still write.
    is_sealed: bool,
    losses: Losses,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UpdateId(u64);

#[derive(Debug)]
struct QueuedWrite {
    request: Arc<Request>,
    result: oneshot::Sender<WriteResult>,
    /// The update that has made this write.
    update: Option<UpdateId>,
    /// The updates that must end before this write is sent.
    after: Vec<UpdateId>,
}

#[derive(Debug)]
struct Placeholder {
    /// The read of the document. It stands for the update wherever somebody waits for requests to end.
    read: Arc<Request>,
    /// The paths of the documents whose later writes wait: its own, and those of the batches that wait already.
    documents: BTreeSet<String>,
    is_writing: bool,
    /// True if the update ended while its write was queued. The placeholder stays until that write has its result.
    has_ended: bool,
}

impl Backlog {
    /// The number of writes and updates.
    pub(super) fn len(&self) -> usize {
        self.writes.len() + self.updates.values().filter(|update| !update.is_writing).count()
    }

    /// True if a write can be sent. Only [`Backlog::finish`] can make this false again.
    pub(super) fn has_ready(&self) -> bool {
        self.first_ready().is_some()
    }

    /// The present writes and updates. Each is dropped when it has its result.
    pub(super) fn requests(&self) -> Vec<Weak<Request>> {
        let writes = self.writes.values().map(|write| &write.request);
        writes.chain(self.updates.values().map(|update| &update.read)).map(Arc::downgrade).collect()
    }

    /// The number of writes in the request that is on its way.
    pub(super) fn sent(&self) -> usize {
        self.sent.len()
    }

    /// The write of an `update` takes the place of that update.
    pub(super) fn add(
        &mut self,
        request: Request,
        priority: Priority,
        update: Option<UpdateId>,
        writes_max: usize,
    ) -> Result<oneshot::Receiver<WriteResult>, SessionError> {
        let has_place = update.is_some_and(|id| self.updates.contains_key(&id));
        if self.is_sealed && !has_place {
            return Err(closed());
        }
        if size(&request) > BYTES_MAX {
            let size = size(&request);
            let max = BYTES_MAX / 2;
            let text = format!("this write has {size} bytes, and a node accepts at most {max}: split the data");
            return Err(SessionError::Invalid(text));
        }
        let may_wait = update.is_none() && !self.updates.is_empty();
        let documents = if may_wait { documents_of(&request) } else { BTreeSet::new() };
        let earlier = self.updates.iter().filter(|(_, earlier)| !earlier.documents.is_disjoint(&documents));
        let after: Vec<UpdateId> = earlier.map(|(id, _)| *id).collect();
        self.make_room(&request, priority, usize::from(!has_place), after.is_empty(), writes_max)?;
        // Earlier writes of the same document go first. Otherwise the older value would win.
        let lower = self.writes.range((Reverse(priority), u64::MAX)..);
        let same = lower.filter(|(_, write)| is_same_document(&request, &write.request));
        let raised: Vec<Position> = same.map(|(at, _)| *at).collect();
        raised.into_iter().for_each(|at| self.raise(at, priority));
        for (id, placeholder) in &mut self.updates {
            placeholder.is_writing |= update == Some(*id);
            if after.binary_search(id).is_ok() {
                placeholder.documents.extend(documents.iter().cloned());
            }
        }
        self.bytes += size(&request);
        let (result, pending) = oneshot::channel();
        let write = QueuedWrite { request: Arc::new(request), result, update, after };
        self.writes.insert((Reverse(priority), self.added), write);
        self.added += 1;
        Ok(pending)
    }

    /// Adds the placeholder of an update. Also returns the requests that must end before the update sends its `read`.
    pub(super) fn begin_update(
        &mut self,
        read: Request,
        priority: Priority,
        writes_max: usize,
    ) -> Result<(UpdateId, Vec<Weak<Request>>), SessionError> {
        if self.is_sealed {
            return Err(closed());
        }
        self.make_room(&read, priority, 1, false, writes_max)?;
        let documents = documents_of(&read);
        // Any request may change the document. But the update of another document must not hold this one up.
        let is_related = |request: &Request| !documents_of(request).is_disjoint(&documents);
        let writes = self.writes.values().filter(|write| self.is_ready(write) || is_related(&write.request));
        let updates = self.updates.values().filter(|update| update.read.path == read.path);
        let earlier = writes.map(|write| &write.request).chain(updates.map(|update| &update.read));
        let earlier = earlier.map(Arc::downgrade).collect();
        let id = UpdateId(self.added);
        self.added += 1;
        self.updates.insert(id, Placeholder { read: Arc::new(read), documents, is_writing: false, has_ended: false });
        Ok((id, earlier))
    }

    pub(super) fn end_update(&mut self, id: UpdateId) {
        let Some(update) = self.updates.get_mut(&id) else { return };
        update.has_ended = true;
        if !update.is_writing {
            self.updates.remove(&id);
        }
    }

    /// Refuses new writes and updates, and begins to count the losses.
    pub(super) fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// Ends all updates, because nobody may be polling them.
    pub(super) fn end_updates(&mut self) {
        self.losses.unsent += self.len() - self.writes.len();
        self.updates.clear();
    }

    pub(super) fn take_losses(&mut self) -> Losses {
        std::mem::take(&mut self.losses)
    }

    /// Returns the request for the first write that is ready. With `may_share`, it also has the next ones of the same
    /// priority, as far as they fit. Marks these writes as sent.
    pub(super) fn send_next(&mut self, may_share: bool) -> Option<Arc<Request>> {
        let first_at = self.first_ready()?;
        let len_max = if may_share { self.writes.len() } else { 1 };
        let waiting = self.ready().take(len_max).take_while(|(at, _)| at.0 == first_at.0);
        let (request, len) = shared::pack(waiting.map(|(_, write)| &write.request))?;
        self.sent = self.ready().take(len).map(|(at, _)| *at).collect();
        Some(request)
    }

    /// Notes that no node has applied the sent writes.
    pub(super) fn take_back(&mut self) {
        self.sent.clear();
    }

    /// Gives the sent writes their results, or else the first ready one. A write without a result stays queued.
    pub(super) fn finish(&mut self, results: Vec<Option<WriteResult>>) {
        let mut sent = std::mem::take(&mut self.sent);
        if sent.is_empty() {
            sent.extend(self.first_ready());
        }
        for (at, result) in sent.into_iter().zip(results) {
            if let Some(result) = result {
                self.remove(at, result);
            }
        }
    }

    fn is_ready(&self, write: &QueuedWrite) -> bool {
        !write.after.iter().rev().any(|id| self.updates.contains_key(id))
    }

    fn ready(&self) -> impl Iterator<Item = (&Position, &QueuedWrite)> {
        self.writes.iter().filter(|(_, write)| self.is_ready(write))
    }

    fn first_ready(&self) -> Option<Position> {
        self.ready().next().map(|(at, _)| *at)
    }

    /// Displaces writes of the priority `low` until a request fits that needs this many `places`.
    fn make_room(
        &mut self,
        request: &Request,
        priority: Priority,
        places: usize,
        is_ready: bool,
        writes_max: usize,
    ) -> Result<(), SessionError> {
        let full = || SessionError::QueueFull { writes_max, bytes_max: BYTES_MAX };
        // The sender may already be looking for a node, and must then still find a write to send.
        let kept = if is_ready { None } else { self.first_ready() };
        let mut spare = self.writes.range((Reverse(priority), u64::MAX)..).rev().filter(|(at, write)| {
            at.0 == Reverse(Priority::Low)
                && !self.sent.contains(at)
                && kept != Some(**at)
                && write.update.is_none()
                && !is_same_document(request, &write.request)
        });
        let mut displaced = Vec::new();
        let mut bytes = self.bytes + size(request);
        while self.len() + places - displaced.len() > writes_max || bytes > BYTES_MAX {
            let (at, write) = spare.next().ok_or_else(full)?;
            bytes -= size(&write.request);
            displaced.push(*at);
        }
        displaced.into_iter().for_each(|at| self.remove(at, Err(full())));
        Ok(())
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
        let Some(write) = self.writes.remove(&at) else { return };
        self.bytes -= size(&write.request);
        if let Some(id) = write.update
            && let Some(update) = self.updates.get_mut(&id)
        {
            update.is_writing = false;
            if update.has_ended {
                self.updates.remove(&id);
            }
        }
        if self.is_sealed
            && let Err(error) = &outcome
        {
            self.losses.note(error);
            // The error of `close` counts these. A warning for each could flood the log.
            if !matches!(error, SessionError::Refused(_)) {
                return drop(write.result.send(outcome));
            }
        }
        if let Err(Err(error)) = write.result.send(outcome) {
            tracing::warn!(path = write.request.path, %error, "a queued write has failed, and nobody awaits it");
        }
    }
}

fn size(request: &Request) -> usize {
    request.body.as_ref().map_or(0, Body::size)
}

/// The path of the document that a request names.
fn document(request: &Request) -> Option<&str> {
    request.path.split('?').next().filter(|path| path.starts_with("/v1/docs/"))
}

fn is_same_document(request: &Request, other: &Request) -> bool {
    document(request).is_some() && document(other) == document(request)
}

/// The paths of the documents that a request changes, as far as the client can tell.
fn documents_of(request: &Request) -> BTreeSet<String> {
    if request.path.split('?').next() != Some("/v1/batch") {
        return document(request).map(str::to_owned).into_iter().collect();
    }
    let text = request.body.as_ref().map_or("", |body| body.text.as_str());
    // The node refuses a malformed batch, so that changes no document.
    let batch: Value = serde_json::from_str(text).unwrap_or_default();
    let address_of = |write: &Value| Address::new(write["collection"].as_str()?, write["id"].as_str()?).ok();
    batch["writes"].as_array().into_iter().flatten().filter_map(address_of).map(|address| path(&address)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_write_that_can_never_fit_is_not_blamed_on_the_queue() {
        let body = Some(Body::json(json!("x".repeat(BYTES_MAX))));
        let request = Request { body, ..Request::get("/v1/docs/notes/a".to_owned()) };
        let refused = Backlog::default().add(request, Priority::High, None, 10).unwrap_err();
        assert!(matches!(&refused, SessionError::Invalid(text) if text.contains("split")), "{refused}");
    }

    fn of_note(id: &str) -> Request {
        Request::get(format!("/v1/docs/notes/{id}"))
    }

    /// Sends and finishes all writes that are ready, and returns their paths.
    fn drain(backlog: &mut Backlog) -> Vec<String> {
        let mut paths = Vec::new();
        while let Some(request) = backlog.send_next(false) {
            paths.push(request.path.clone());
            backlog.finish(vec![Some(Err(SessionError::Unavailable(String::new())))]);
        }
        paths
    }

    #[test]
    fn later_writes_stay_behind_the_write_of_a_dropped_update() {
        let mut backlog = Backlog::default();
        let (update, _) = backlog.begin_update(of_note("a"), Priority::Low, 2).unwrap();
        backlog.add(of_note("a?later"), Priority::High, None, 2).unwrap();
        backlog.add(of_note("a?update"), Priority::Low, Some(update), 2).unwrap();
        backlog.end_update(update);
        assert_eq!(backlog.len(), 2);
        assert_eq!(drain(&mut backlog), ["/v1/docs/notes/a?update", "/v1/docs/notes/a?later"]);
        assert_eq!(backlog.len(), 0);
    }

    #[test]
    fn a_batch_that_waits_for_an_update_holds_up_only_its_own_documents() {
        let mut backlog = Backlog::default();
        let (update, _) = backlog.begin_update(of_note("a"), Priority::Normal, 10).unwrap();
        let writes = json!([{ "collection": "notes", "id": "a" }, { "collection": "notes", "id": "b" }]);
        let body = Some(Body::json(json!({ "writes": writes })));
        let batch = Request { body, ..Request::get("/v1/batch".to_owned()) };
        for request in [batch, of_note("b"), of_note("c")] {
            backlog.add(request, Priority::Normal, None, 10).unwrap();
        }
        assert_eq!(drain(&mut backlog), ["/v1/docs/notes/c"]);
        backlog.end_update(update);
        assert_eq!(drain(&mut backlog), ["/v1/batch", "/v1/docs/notes/b"]);
    }
}
