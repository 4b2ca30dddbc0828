//! What the data layer must know about the sender of a request.
//!
//! A task stores copies of the results of its prerequisites, and an access token can cover a task without covering its
//! prerequisites. So the handle of such a request reads the documents of tasks without these copies, and without the
//! entries of their attempts, which name the provisional results that a worker has used. This happens below all reads,
//! searches, watches, patches and the history, so that none of them has to remember it.

use std::borrow::Cow;
use std::sync::Arc;

use folkmoot_contract::Scope;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Document, path};
use folkmoot_fleet::tasks::{self, ATTEMPTS, EARLIER_RESULTS};

use super::write::RequestLocks;
use crate::ResolvedDocument;

/// The fields of a task that tell of its prerequisites.
const HIDDEN: [&str; 2] = [EARLIER_RESULTS, ATTEMPTS];

/// The sender of a request. The default stands for the node itself, or for the program that embeds it.
#[derive(Clone, Debug, Default)]
pub struct Requester {
    /// The scopes of its access token, if they do not cover all tasks.
    pub task_scopes: Option<Arc<[Scope]>>,
    /// The locks under which it writes.
    pub locks: Option<Arc<RequestLocks>>,
    /// Its name in the history, such as `token ci.5f2a` or `user ada`.
    pub author: Option<Arc<str>>,
    /// True if it imports documents that are no backup, and so must keep the rules of their schemas.
    pub imports_new_data: bool,
}

impl Requester {
    pub(crate) fn may_read_task(&self, id: &str) -> bool {
        let name = format!("{}/{id}", tasks::COLLECTION);
        self.task_scopes.as_ref().is_none_or(|scopes| scopes.iter().any(|scope| scope.has_document(&name)))
    }

    /// True if the requester must not see the copied results in the document with this name.
    pub(crate) fn hides_copied_results(&self, name: &str) -> bool {
        self.task_scopes.is_some() && collection_of(name) == tasks::COLLECTION
    }

    /// True if the requester must not see the values of this field, or of this key of a field.
    pub fn hides(&self, name: &str, register: &str) -> bool {
        self.hides_copied_results(name) && HIDDEN.contains(&&*path::field(register))
    }

    /// Returns the document without what the requester must not see.
    pub(crate) fn redact(&self, name: &str, mut resolved: ResolvedDocument) -> ResolvedDocument {
        if self.hides_copied_results(name) {
            resolved.view.fields.retain(|field, _| !HIDDEN.contains(&field.as_str()));
            resolved.view.siblings.retain(|register, _| !self.hides(name, register));
        }
        resolved
    }

    /// Like [`Requester::redact`], for a stored document from which a search reads single fields.
    pub(crate) fn redact_stored<'a>(&self, name: &str, stored: &'a Document) -> Cow<'a, Document> {
        let mut redacted = Cow::Borrowed(stored);
        if self.hides_copied_results(name) {
            for cell in HIDDEN.into_iter().flat_map(|field| stored.cells_of(field)) {
                _ = redacted.to_mut().put(cell.key, &[]);
            }
        }
        redacted
    }
}
