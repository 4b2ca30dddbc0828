//! The messages of a session. docs/fleet/messages.md lists the guarantees.

use folkmoot_contract::{Acknowledgement, InboxItem, NewMessage, Receipt, Sent, Subscribe};
use futures_util::{StreamExt, TryStreamExt};
use reqwest::Method;
use serde_json::{Value, json};

use super::address::encode;
use super::{Body, Pending, Session, SessionError, Subscription};

/// The messages for one receiver. [`Session::inbox`] returns one.
#[derive(Debug, Clone)]
pub struct Inbox {
    session: Session,
    name: String,
    groups: Vec<String>,
    task: Option<String>,
}

impl Session {
    /// Sends a message. The write is queued with the priority of the message, if it has one.
    pub fn send(&self, message: &NewMessage) -> Result<Pending<Sent>, SessionError> {
        let session = self.with_priority(message.priority.unwrap_or(self.priority));
        session.enqueue(Method::POST, "/v1/messages", Some(Body::json(json!(message))))
    }

    /// The messages to `name` and to all.
    pub fn inbox(&self, name: &str) -> Inbox {
        Inbox { session: self.clone(), name: name.to_owned(), groups: Vec::new(), task: None }
    }
}

impl Inbox {
    /// Adds the messages to these groups.
    pub fn groups(mut self, groups: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.groups.extend(groups.into_iter().map(Into::into));
        self
    }

    /// Reads the messages among the agents of a task instead.
    pub fn task(self, task: &str) -> Self {
        Self { task: Some(task.to_owned()), ..self }
    }

    /// Yields each message that is not acknowledged, and then the new ones. One subscription never yields a message
    /// twice. `since` is the position of an item that you have handled.
    pub fn subscribe(&self, since: Option<&str>) -> Subscription<InboxItem> {
        let name = Some(self.name.clone());
        let groups = self.groups.clone();
        let task = self.task.clone();
        let kind = "messages".to_owned();
        let since = since.map(str::to_owned);
        let item = |event: Value| async move {
            if !matches!(event["event"].as_str(), Some("message" | "dropped")) {
                return Ok(None);
            }
            let malformed = |error| SessionError::Invalid(format!("cannot understand a message: {error}"));
            serde_json::from_value::<InboxItem>(event).map(Some).map_err(malformed)
        };
        let subscribe = Subscribe { kind, name, groups, task, since, ..Subscribe::default() };
        self.session.events(subscribe).try_filter_map(item).boxed()
    }

    /// Stores in the cluster that you have handled the item with this position, and all earlier ones. The write is
    /// queued like any other.
    pub fn acknowledge(&self, position: &str) -> Result<Pending<Receipt>, SessionError> {
        let body = json!(Acknowledgement { position: position.to_owned(), task: self.task.clone() });
        let path = format!("/v1/inboxes/{}/acknowledge", encode(&self.name, false));
        self.session.enqueue(Method::POST, &path, Some(Body::json(body)))
    }
}
