//! `message`: messages between workers and agents.

use clap::{Args, Subcommand};
use folkmoot_client::{Client, SessionError, SessionOptions};
use folkmoot_contract::base::shell;
use folkmoot_contract::{Acknowledgement, InboxItem, InboxMessage, InboxPage, NewMessage};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::messages::{KEPT_MAX, PAGE_MAX, Priority, Recipient, TTL_MS_MAX};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::log;
use folkmoot_terminal::output::{Output, Table, word, word_of};
use futures::TryStreamExt;
use serde_json::Value;

use crate::input;
use crate::shared_args::{IdempotencyKeyArg, RemoteArgs};

/// Send messages to one worker or agent, to a group, or to all.
///
/// A receiver gets its messages at any node, also after it was offline. It gets them until it acknowledges them. A
/// mailbox keeps 1,000 messages of each priority. Then that of one receiver refuses new ones, whereas that of a group
/// drops its oldest, and tells the sender and the receivers.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot message send ash 'drain at noon' --from ops
  folkmoot message send group:builders '{\"pause\":true}' --priority urgent --ttl 10m
  folkmoot message send all 'the registry is back'
  folkmoot message ls ash --group builders        # prints a position for `ack`
  folkmoot message ls ash --group builders --ack  # prints the messages, and acknowledges them
  folkmoot message ls --task build-7              # prints all messages among the agents of a task
  folkmoot message ls ash --watch --ack           # also waits for new messages")]
pub enum MessageCommand {
    /// Send a message, and print its id
    Send {
        /// The name of a receiver, group:NAME, or all. Nobody checks that the receiver exists
        to: String,
        /// The message: JSON, or a text in quotes. `-` reads it from stdin
        body: String,
        /// The name of the sender [default: anonymous]
        #[arg(long, value_name = "NAME")]
        from: Option<String>,
        /// low, normal, high or urgent. A receiver gets the higher priorities first
        #[arg(long, default_value_t)]
        priority: Priority,
        /// The message expires after this time, such as 10m. The maximum is 30d [default: 7d]
        #[arg(long, value_name = "DURATION", value_parser = ttl)]
        ttl: Option<Millis>,
        /// A message id that you choose. If you get no answer, you can safely send the message again with the same id
        #[arg(long)]
        id: Option<String>,
        /// Send the message among the agents of this task. If the sender is one of them, this is also its heartbeat
        #[arg(long)]
        task: Option<String>,
        #[command(flatten)]
        key: IdempotencyKeyArg,
    },
    /// List the messages that a receiver has not acknowledged
    ///
    /// If a node made the body, the column KIND says knowledge, contradiction or conflict. --json also shows the id,
    /// the time, the position and the whole body.
    Ls {
        /// The receiver. It gets the messages to this name and to all. Leave it out to list all messages of --task
        #[arg(value_parser = receiver, required_unless_present = "task")]
        name: Option<String>,
        #[command(flatten)]
        inbox: InboxArgs,
        /// The maximum number of messages to list [default: 100, or no limit with --watch]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
        /// Then wait for new messages. Each line has the priority, the sender, the mailbox, the body and the kind, if
        /// any. Tabs separate them
        #[arg(long, requires = "name")]
        watch: bool,
    },
    /// Acknowledge all messages up to a position
    Ack {
        /// The receiver
        #[arg(value_parser = receiver)]
        name: String,
        /// The position that `ls` printed
        position: String,
        /// The task, if you gave one to `ls`
        #[arg(long)]
        task: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct InboxArgs {
    /// Also read the messages to this group. You can repeat this option
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',', value_parser = group, requires = "name")]
    groups: Vec<String>,
    /// Read the messages among the agents of this task
    #[arg(long)]
    task: Option<String>,
    /// Skip the messages up to this position
    #[arg(long, value_name = "POSITION", value_parser = position, allow_hyphen_values = true)]
    since: Option<String>,
    /// Acknowledge the messages after printing them
    #[arg(long, requires = "name")]
    ack: bool,
}

fn ttl(text: &str) -> Result<Millis, String> {
    let ttl: Millis = text.parse()?;
    if (1..=TTL_MS_MAX).contains(&ttl.0) { Ok(ttl) } else { Err("choose a time from 1ms to 30d".to_owned()) }
}

/// Elsewhere, `--since` also takes a time. But a mailbox is not ordered by time.
fn position(text: &str) -> Result<String, String> {
    match crate::time::wall_ms(text) {
        Ok(_) => Err("a mailbox is read from a position, which `folkmoot message ls` prints, not from a time".into()),
        Err(_) => Ok(text.to_owned()),
    }
}

fn receiver(text: &str) -> Result<String, String> {
    match text.strip_prefix("group:") {
        Some(group) => Err(format!(
            "a group is not a receiver: give your own name, and read with {}",
            shell::option("--group", group)
        )),
        None => Ok(text.to_owned()),
    }
}

fn group(text: &str) -> Result<String, String> {
    match text.strip_prefix("group:") {
        Some(group) => Err(format!("leave out `group:`, as in {}", shell::option("--group", group))),
        None => Ok(text.to_owned()),
    }
}

pub async fn message(RemoteArgs { api, command }: RemoteArgs<MessageCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    match command {
        MessageCommand::Send { to, body, from, priority, ttl, id, task, key } => {
            let body = if body == "-" { input::stdin()?.trim_end_matches('\n').to_owned() } else { body };
            let body = input::value(&body)?;
            let priority = Some(priority);
            let ttl_ms = ttl.map(|ttl| ttl.0);
            let message = NewMessage { to, body, from, priority, ttl_ms, id, task };
            let sent = client.with_idempotency_key(key.idempotency_key).messages().send(&message).await?;
            say_if_mistyped(&message.to, output);
            if let (Some(task), Recipient::One(to)) = (&message.task, Recipient::from(message.to.as_str())) {
                say_if_unknown(&client, task, Some(&to), output).await;
            }
            say_if_dropped(&sent.dropped, output);
            output.answer(sent, |sent| sent.id.clone())
        }
        MessageCommand::Ls { name: Some(name), inbox, limit, watch: true } => {
            watch(&client, &name, &inbox, limit.unwrap_or(u64::MAX), output).await
        }
        MessageCommand::Ls { limit: Some(limit), .. } if limit > PAGE_MAX as u64 => {
            Err(Error::Usage(format!("--limit can be at most {PAGE_MAX}, unless you add --watch")))
        }
        MessageCommand::Ls { name, inbox, limit, .. } => {
            list(&client, name.as_deref(), &inbox, limit.unwrap_or(100), output).await
        }
        MessageCommand::Ack { name, position, task } => {
            let receipt = client.messages().acknowledge(&name, &Acknowledgement { position, task }).await?;
            output.either(&receipt, || "acknowledged".to_owned())
        }
    }
}

/// Warns of a receiver whose name looks like a typing error. Any name is valid, so the node cannot refuse it.
pub fn say_if_mistyped(to: &str, output: Output) {
    let lower = to.to_lowercase();
    let advice = if to.contains(',') {
        "Send one message to each receiver, or use a group"
    } else if to == "all" || to.starts_with("group:") {
        return;
    } else if ["all", "*", "everyone", "broadcast"].contains(&lower.as_str()) {
        "To reach everybody, send it to `all`"
    } else if ["group:", "groups:", "group/", "groups/", "@"].iter().any(|start| lower.starts_with(start)) {
        "To reach a group, send it to `group:NAME`"
    } else if ["worker:", "workers/", "agent:", "agents/"].iter().any(|start| lower.starts_with(start)) {
        "To reach a worker or an agent, give only its name"
    } else if to.contains(' ') {
        "Give the receiver first, and then the message"
    } else {
        return;
    };
    output.say(format!("warning: the message went to the one mailbox `{}`. {advice}", word(to)));
}

/// Warns if the agent has not joined the task, because its name may be misspelt. If `name` is `None`, the function
/// warns about a task without agents. Neither case is an error, because an agent can join later.
async fn say_if_unknown(client: &Client, task: &str, name: Option<&str>, output: Output) {
    let Ok(known) = client.agents().list(task).await else { return };
    if !known.items.iter().any(|known| name.is_none_or(|name| known.agent == name)) {
        let name = name.map_or_else(String::new, |name| format!(" {name}"));
        output.say(format!("no agent{name} has joined task {task} yet"));
    }
}

/// Tells a sender which messages its send has dropped.
pub fn say_if_dropped(dropped: &[String], output: Output) {
    if !dropped.is_empty() {
        let ids = dropped.join(", ");
        output.say(format!("warning: the mailbox is full with {KEPT_MAX} messages, and dropped {}", word(&ids)));
    }
}

async fn read(client: &Client, name: &str, inbox: &InboxArgs, limit: u64) -> Result<InboxPage, Error> {
    let groups = Some(inbox.groups.join(",")).filter(|groups| !groups.is_empty());
    Ok(client.messages().read(name, groups, inbox.task.clone(), inbox.since.clone(), limit).await?)
}

async fn list(client: &Client, name: Option<&str>, inbox: &InboxArgs, limit: u64, output: Output) -> Result<(), Error> {
    let page = match name {
        Some(name) => read(client, name, inbox, limit).await?,
        None => {
            client.messages().read_task(inbox.task.as_deref().unwrap_or_default(), inbox.since.clone(), limit).await?
        }
    };
    // The kind comes before the texts that a sender chooses, so that they cannot pose as a kind.
    let mut table = Table::new(["PRIORITY", "KIND", "FROM", "TO", "BODY"]).wrap(&[4]);
    for item in &page.items {
        match item {
            InboxItem::Message(message @ InboxMessage { priority, kind, from, to, .. }) => {
                let kind = kind.as_deref().unwrap_or_default();
                output.row(&mut table, item, [&priority.to_string(), kind, from, to, &text(message)])?;
            }
            InboxItem::Dropped(_) => show(item, output)?,
        }
    }
    let advice = if inbox.groups.is_empty() { ". To read the messages to a group, add --group" } else { "" };
    let empty = name.map_or("no messages".to_owned(), |name| format!("no new message for {}{advice}", word(name)));
    output.table(table.if_empty(empty))?;
    if page.items.is_empty() {
        if let Some(task) = &inbox.task {
            say_if_unknown(client, task, name, output).await;
        }
        return Ok(());
    }
    if let Some(name) = name.filter(|_| inbox.ack) {
        let acknowledgement = Acknowledgement { position: page.next, task: inbox.task.clone() };
        client.messages().acknowledge(name, &acknowledgement).await?;
    } else if !output.json {
        let uses = if name.is_some() { "`message ack` and --since" } else { "--since" };
        output.say(format!("the position for {uses} is {}", page.next));
    }
    if page.more {
        let advice = if inbox.ack { "repeat the command" } else { "continue with --since" };
        output.say(format!("there are more messages: {advice}"));
    }
    Ok(())
}

async fn watch(client: &Client, name: &str, args: &InboxArgs, mut left: u64, output: Output) -> Result<(), Error> {
    // A session keeps waiting for its node. So read once first, to fail on a wrong address or a refusal.
    read(client, name, args, 1).await?;
    // The session logs each lost connection. This call fails only if the process already has a logger.
    let _ = log::init("folkmoot_client=warn");
    // The position prevents duplicates, so a node that is behind can only deliver a message later.
    let options = SessionOptions { stale_reads: true, ..SessionOptions::default() };
    let inbox = client.session(options).inbox(name).groups(args.groups.clone());
    let inbox = args.task.iter().fold(inbox, |inbox, task| inbox.task(task));
    let failed = |error: SessionError| Error::Failed(error.to_string());
    let mut items = inbox.subscribe(args.since.as_deref());
    while left > 0
        && let Some(item) = items.try_next().await.map_err(failed)?
    {
        show(&item, output)?;
        left -= u64::from(matches!(item, InboxItem::Message(_)));
        if args.ack {
            inbox.acknowledge(item.position()).map_err(failed)?.await.map_err(failed)?;
        }
    }
    Ok(())
}

/// A message is a line with its priority, its sender, its mailbox and its body. A notice goes to stderr.
///
/// A sender can choose any name and any body, but cannot add a column. So the kind has its own column.
fn show(item: &InboxItem, output: Output) -> Result<(), Error> {
    match item {
        _ if output.json => output.compact(item),
        InboxItem::Message(message @ InboxMessage { priority, from, to, kind, .. }) => {
            let kind = kind.as_deref().map(|kind| format!("\t{}", word(kind))).unwrap_or_default();
            output.line(format!("{priority}\t{}\t{}\t{}{kind}", word(from), word(to), word(&text(message))))
        }
        InboxItem::Dropped(dropped) => {
            let to = word(&dropped.to);
            let priority = dropped.priority;
            output.say(format!("warning: the mailbox {to} was full, and dropped {priority} messages that you missed"));
            Ok(())
        }
    }
}

fn text(InboxMessage { kind, body, .. }: &InboxMessage) -> String {
    let text = kind.as_deref().and_then(|kind| summary(kind, body));
    text.unwrap_or_else(|| body.as_str().map_or_else(|| body.to_string(), str::to_owned))
}

/// Summarises a body that a node has made. Returns `None` for a kind or a form that this version does not know.
fn summary(kind: &str, body: &Value) -> Option<String> {
    let statement = |item: &Value| match item["source"].as_str() {
        None | Some("") => item["content"].to_string(),
        Some(source) => format!("{} (from {source})", item["content"]),
    };
    match kind {
        "knowledge" => body["content"].as_str().map(str::to_owned),
        "contradiction" => {
            let first = body["items"].get(0)?;
            let second = body["items"].get(1)?;
            Some(format!("{} contradicts {}", statement(first), statement(second)))
        }
        "conflict" => {
            let values: Vec<String> = body["values"].as_array()?.iter().map(Value::to_string).collect();
            let what = match body["field"].as_str() {
                Some(field) if !values.is_empty() => {
                    format!("{field} shows {}, of the values {}", body["shown"], values.join(", "))
                }
                _ => {
                    let parts = ["field", "rule", "cause"].into_iter().filter_map(|name| body[name].as_str());
                    parts.collect::<Vec<_>>().join(": ")
                }
            };
            let document = body["document"].as_str()?;
            let status = word_of(&body["status"]);
            let conflict = shell::operand(&word_of(&body["id"]));
            let overdue = if body["overdue"] == true { ", overdue" } else { "" };
            Some(format!("{document}: {what} ({status}{overdue}). See `folkmoot conflicts show {conflict}`"))
        }
        _ => None,
    }
}
