//! `/v1/messages` and `/v1/inboxes`: messages between workers and agents.

use folkmoot_contract::{Acknowledgement, InboxPage, NewMessage, Role, WAIT_MS_MAX};
use folkmoot_core::document::address::ID_BYTES_MAX;
use folkmoot_fleet::messages::{GROUPS_MAX, Inbox, MessageError, OutgoingMessage, Page, Position, Recipient};
use folkmoot_fleet::name::NAME_MAX;
use folkmoot_fleet::tasks;
use folkmoot_node::data::write::SharedWrite;
use folkmoot_node::{InboxEvent, Messages, Node, Receipt, Sent, WatchError};
use futures::StreamExt;

use super::docs::DURABILITY;
use crate::http::caller::Caller;
use crate::http::operation::{ApiRequest, HandlerResult, Operations, ParsedRequest, Raw};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{LIMIT, Parameter, Takes};
use crate::http::wire::inbox_item;

/// A token needs `messages/TO` to send, and `inboxes/NAME` to receive.
const SENDS: &str = "messages";
const RECEIVES: &str = "inboxes";
const ANONYMOUS: &str = "anonymous";

static SINCE: Parameter = Parameter::text(
    "since",
    8 << 10,
    "Continue after the messages that you have read: the `next` of an earlier answer, from any node. Messages that \
     arrive late after a network partition are included.",
);
static GROUPS: Parameter = Parameter::text(
    "groups",
    GROUPS_MAX * (NAME_MAX + 1),
    "Also read the messages to these groups. Separate their names with commas.",
);
static MESSAGE_WAIT_MS: Parameter = Parameter {
    name: "message_wait_ms",
    takes: Takes::Integer { min: 0, max: WAIT_MS_MAX },
    description: "If the inbox is empty, wait this long for a message, in milliseconds (default 0).",
};
static TASK: Parameter = Parameter::text("task", ID_BYTES_MAX, "Read the messages among the agents of this task.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/messages", "postMessage", send)
        .needs(Role::Write, Subject::Handler)
        .honours_key_with(|req, first| Box::pin(async move { Ok(sent(&req, first.into())) }))
        .description(
            "Sends a message to one receiver, to a group, or to all. A mailbox keeps 1,000 messages of each priority. \
             If that of one receiver is full of unread ones, the message is refused. A full shared mailbox drops its \
             oldest message, and `dropped` names it.",
        )
        .takes(&[&DURABILITY])
        .gives::<folkmoot_contract::Sent>()
        .problems(&[Kind::BadMessage, Kind::MailboxFull, Kind::DoesNotFit, Kind::Frozen]);
    api.on("GET /v1/messages", "listMessages", list)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Lists the messages to all receivers in a task, including acknowledged ones. `task` is required. The \
             order is the same on every node.",
        )
        .takes(&[&TASK, &SINCE, &LIMIT]);
    api.on("GET /v1/inboxes/{name}", "listInbox", read)
        .needs(Role::Read, Subject::Handler)
        .description(
            "Lists the messages that a receiver has not acknowledged: its own, those to its groups, and those to all. \
             A page has at most 256 items.",
        )
        .takes(&[&GROUPS, &TASK, &SINCE, &LIMIT, &MESSAGE_WAIT_MS])
        .problems(&[Kind::BadMessage]);
    api.on("POST /v1/inboxes/{name}/acknowledge", "acknowledgeMessages", acknowledge)
        .needs(Role::Write, Subject::Handler)
        .needs_no_key()
        .description("Stores in the cluster that a receiver has handled all messages up to a position.")
        .takes(&[&DURABILITY])
        .problems(&[Kind::BadMessage, Kind::DoesNotFit]);
}

async fn send(req: ApiRequest, message: NewMessage) -> HandlerResult {
    let outgoing = outgoing_of(&req, message)?;
    Ok(sent(&req, req.node.messages().send(&outgoing, req.durability()).await?))
}

/// [`send`] as a write of a shared request. Returns `None` if the message must be sent alone.
pub(super) fn shared_send(req: &ParsedRequest, message: NewMessage) -> Option<SharedWrite> {
    req.node.messages().shared_send(outgoing_of(req, message).ok()?, req.durability())
}

/// Also checks that the caller may send the message.
fn outgoing_of(req: &ParsedRequest, message: NewMessage) -> HandlerResult<OutgoingMessage> {
    let NewMessage { to, body, from, priority, ttl_ms, id, task } = message;
    let from = from.unwrap_or_else(|| ANONYMOUS.to_owned());
    let to = Recipient::from(to.as_str());
    check_sender(&req.caller, task.as_deref(), &to)?;
    let priority = priority.unwrap_or_default();
    let token = token_name(req);
    Ok(OutgoingMessage { from, to, task, priority, body, ttl_ms, id, token, ..OutgoingMessage::default() })
}

pub(crate) fn sent(req: &ApiRequest, Sent { id, dropped, receipt, .. }: Sent) -> Raw {
    req.written_with(receipt, |receipt| folkmoot_contract::Sent { id, dropped, receipt })
}

pub(crate) fn token_name(req: &ParsedRequest) -> Option<String> {
    req.caller.token().map(|token| token.name.clone())
}

async fn read(req: ApiRequest) -> HandlerResult<InboxPage> {
    let groups = req.params.text(&GROUPS).unwrap_or_default().split(',').filter(|group| !group.is_empty());
    let groups = groups.map(str::to_owned).collect();
    let task = req.params.text(&TASK).map(str::to_owned);
    let inbox = Inbox { name: req.name().to_owned(), groups, task };
    check_receiver(&req.caller, &inbox)?;
    let messages = for_caller(&req.node, &req.caller);
    let since = since(&req)?;
    if let Some(wait_ms @ 1..) = req.params.integer(&MESSAGE_WAIT_MS) {
        let wait = req.wait(wait_ms).await?;
        let events = messages.subscribe(inbox.clone(), since.clone())?;
        let mut deliveries = events.filter(|event| std::future::ready(matches!(event, InboxEvent::Delivery(..))));
        tokio::select! {
            _ = tokio::time::timeout(wait, deliveries.next()) => {}
            () = req.node.stopping() => {}
        }
        req.caller.check_current(&req.node)?;
    }
    let page = messages.read(&inbox, &since, req.params.limit()).await?;
    check_position_fits(&page)?;
    Ok(shown(&page))
}

async fn list(req: ApiRequest) -> HandlerResult<InboxPage> {
    let Some(task) = req.params.text(&TASK).filter(|task| !task.is_empty()) else {
        let detail = "`task` is missing: name a task, or read the messages of one receiver at /v1/inboxes/NAME";
        return Err(Problem::new(Kind::BadParameter, detail).with("parameter", TASK.name));
    };
    req.caller.check_document(&document_of_task(task))?;
    Ok(shown(&for_caller(&req.node, &req.caller).read_task(task, &since(&req)?, req.params.limit())?))
}

fn shown(page: &Page) -> InboxPage {
    let items = page.deliveries().map(|(delivery, position)| inbox_item(delivery.clone(), &position)).collect();
    InboxPage { items, next: page.next().to_string(), more: page.more }
}

async fn acknowledge(req: ApiRequest, Acknowledgement { position, task }: Acknowledgement) -> HandlerResult<Receipt> {
    let inbox = Inbox { task, ..Inbox::of(req.name()) };
    check_receiver(&req.caller, &inbox)?;
    let position = position.parse::<Position>()?;
    Ok(req.node.messages().acknowledge(&inbox, &position, req.durability()).await?)
}

/// Without this check, a reader that never acknowledges would get the same messages again and again.
fn check_position_fits(page: &Page) -> HandlerResult<()> {
    if !page.overflows() {
        return Ok(());
    }
    let detail = "the position `since` is full, because many nodes have written to this inbox: acknowledge it with \
                  `folkmoot message ack`, and then read again";
    Err(Problem::new(Kind::BadParameter, detail).with("parameter", SINCE.name))
}

fn since(req: &ApiRequest) -> HandlerResult<Position> {
    position(req.params.text(&SINCE))
}

pub(crate) fn position(since: Option<&str>) -> HandlerResult<Position> {
    since.unwrap_or_default().parse().map_err(|_| {
        let detail = "`since` is not a valid position: send the `next` of an earlier answer unchanged, or leave it out";
        Problem::new(Kind::BadParameter, detail).with("parameter", SINCE.name)
    })
}

/// Skips the messages that quote a conflict or knowledge that the caller may not see.
pub(crate) fn for_caller(node: &Node, caller: &Caller) -> Messages {
    let caller = caller.clone();
    node.messages().limited_to(move |sources| caller.may_see(sources))
}

pub(crate) fn check_sender(caller: &Caller, task: Option<&str>, to: &Recipient) -> HandlerResult<()> {
    caller.check_document(&task.map_or_else(|| format!("{SENDS}/{to}"), document_of_task))
}

pub(crate) fn check_receiver(caller: &Caller, inbox: &Inbox) -> HandlerResult<()> {
    if let Some(task) = &inbox.task {
        return caller.check_document(&document_of_task(task));
    }
    caller.check_document(&format!("{RECEIVES}/{}", inbox.name))?;
    let mut groups = inbox.groups.iter().cloned().map(Recipient::Group);
    groups.try_for_each(|group| caller.check_document(&format!("{RECEIVES}/{group}")))
}

fn document_of_task(task: &str) -> String {
    format!("{}/{task}", tasks::COLLECTION)
}

impl From<MessageError> for Problem {
    fn from(error: MessageError) -> Self {
        let kind = match error {
            MessageError::Write(error) => return error.into(),
            MessageError::TooManyWatches(_) => return WatchError::TooMany.into(),
            MessageError::Full => Kind::Busy,
            MessageError::MailboxFull { .. } => Kind::MailboxFull,
            _ => Kind::BadMessage,
        };
        Self::new(kind, error.to_string())
    }
}
