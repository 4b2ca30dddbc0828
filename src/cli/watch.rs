//! `watch`: prints changes as they happen, and reports every gap.

use std::time::Duration;

use clap::Args;
use folkmoot_client::{Client, RequestOptions, WatchError, WatchOptions};
use folkmoot_contract::{
    ConflictNote, Consistency, DocumentDeleted, DocumentLeft, DocumentPut, Event, ProblemKind, Time, UNDER_LOCK,
};
use folkmoot_node::data::watch::Position;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many, word};

use crate::history::Warnings;
use crate::selection::Documents;
use crate::{read, time};

/// Follow changes as they happen.
///
/// Prints one change per line. With --json, `event` is put, delete, conflict or conflict-ended. If the connection
/// breaks, the command reconnects and continues where it stopped. If the node no longer has the missed changes, the
/// command reports the gap and exits with code 1.
///
/// With --where, the command first prints `enter` for each matching document, and then `synced`. After that, it prints
/// `enter`, `update` and `leave`. It also continues after a restart of the node, and prints only the differences. It
/// moves to another node only if that has everything that was printed.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot watch
  folkmoot watch 'jobs/*/state'
  folkmoot watch vms --where 'host == \"ash\"'
  folkmoot watch vms/ --since 5m
  folkmoot watch vms/ --json | jq .fields.power_state
  folkmoot watch tasks/run-7/ --since \"$LAST_ID\" --limit 100")]
pub struct WatchArgs {
    /// A document (vms/vm-1), a collection (vms), a prefix (config/app/) or a pattern ('jobs/*/state') [default: all]
    #[arg(value_name = "DOCUMENTS")]
    documents: Option<Documents>,
    /// Follow the documents that match this filter, as in `ls --where`. They must be in one collection
    #[arg(long = "where", value_name = "FILTER", requires = "documents", conflicts_with = "conflicts")]
    filter: Option<String>,
    /// First replay the changes from this time on, such as 5m or 14:03. A replayed change ends with its time. With the
    /// `position` of an event instead, continue after that event
    #[arg(long, alias = "from", value_name = "TIME", value_parser = start, allow_hyphen_values = true)]
    since: Option<Start>,
    /// Also report when conflicts begin and end
    #[arg(long)]
    conflicts: bool,
    /// Exit after this many changes
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(flatten)]
    api: ApiArg,
}

#[derive(Debug, Clone)]
enum Start {
    Position(String),
    Time(String),
}

fn start(text: &str) -> Result<Start, String> {
    // A script has no position yet when it runs for the first time.
    if text.is_empty() || text.parse::<Position>().is_ok() {
        return Ok(Start::Position(text.to_owned()));
    }
    match time::parse(text) {
        Ok(time) => Ok(Start::Time(time)),
        // The position of a replayed event has several parts, which only the node reads.
        Err(_) if text.matches('/').count() >= 2 => Ok(Start::Position(text.to_owned())),
        Err(error) => Err(format!("{error}. The `position` of an event also works")),
    }
}

pub async fn watch(args: WatchArgs, output: Output) -> Result<(), Error> {
    let WatchArgs { documents, filter, since, conflicts, limit, api } = args;
    let is_filtered = filter.is_some();
    let (since, from) = match since {
        Some(Start::Time(_)) if is_filtered => {
            return Err(Error::Usage("--where cannot replay the past: leave out either it or the time".to_owned()));
        }
        Some(Start::Time(time)) => (None, Some(time)),
        Some(Start::Position(position)) => (Some(position), None),
        None => (None, None),
    };
    let prefix = documents.as_ref().map(Documents::for_watch);
    let filter = documents.as_ref().filter(|_| is_filtered).and_then(|documents| documents.narrow(filter));
    let one = documents.as_ref().filter(|documents| documents.address().is_some());
    if let Some(one) = one {
        tokio::spawn(warn_if_missing(api.client()?, one.clone(), output));
    }
    let mut watch = api.client()?.watch(WatchOptions { prefix, since, from, conflicts, filter });
    let tell = |error: &_, pause: Duration| {
        output.say(format!("{}; trying again in {:.1} s", obstacle(error), pause.as_secs_f64()));
    };
    let mut left = limit.unwrap_or(u64::MAX);
    let mut warnings = Warnings::new(output);
    while left > 0 {
        let event = watch.next_or_retry(tell).await.map_err(|error| ended(error, is_filtered))?;
        if let Event::Replay(replay) = &event {
            warnings.say(&replay.coverage);
            continue;
        }
        if one.is_some_and(|one| document_of(&event).is_some_and(|name| !one.contains(&name))) {
            continue;
        }
        left -= u64::from(!matches!(event, Event::Synced(_)));
        output.either(&event, || describe(&event))?;
    }
    Ok(())
}

/// Without a warning, a user who meant the start of names would wait for ever. The watch reports all other errors.
async fn warn_if_missing(client: Client, one: Documents, output: Output) {
    let (Some(address), Some(advice)) = (one.address(), one.advice_if_missing()) else { return };
    let read = client.documents().get(address, Consistency::Local, &RequestOptions::default()).await;
    if read.is_err_and(|error| error.status() == Some(404)) {
        output.say(format!("warning: at present, {advice}"));
    }
}

/// The document that an event is about. `None` for the conflict of a rule, which can involve several.
fn document_of(event: &Event) -> Option<String> {
    match event {
        Event::Put(put) | Event::Enter(put) | Event::Update(put) => {
            Some(format!("{}/{}", put.collection, put.document.id))
        }
        Event::Delete(DocumentDeleted { collection, id, .. }) | Event::Leave(DocumentLeft { collection, id, .. }) => {
            Some(format!("{collection}/{id}"))
        }
        Event::Conflict(note) | Event::ConflictEnded(note) => note.rule.is_none().then(|| note.document.clone()),
        Event::Replay(_) | Event::Synced(_) => None,
    }
}

/// The reason for another attempt. The node's own advice for `behind` is about HTTP requests.
fn obstacle(error: &folkmoot_client::Error) -> String {
    match error {
        folkmoot_client::Error::Refused(problem) if problem.extensions.contains_key("surviving_clock") => {
            "warning: a node has lost changes that this watch has shown, so older data may follow".to_owned()
        }
        folkmoot_client::Error::Refused(problem) if problem.extensions.contains_key(UNDER_LOCK) => {
            "a node lacks writes of earlier holders of the lock".to_owned()
        }
        _ if error.kind() == Some(ProblemKind::Behind) => "a node lacks changes that this watch has shown".to_owned(),
        _ => error.to_string(),
    }
}

fn ended(error: WatchError, is_filtered: bool) -> Error {
    match error {
        WatchError::Client(error) if error.kind() == Some(ProblemKind::Behind) => Error::Failed(
            "no reachable node has everything that this watch has shown. To continue with older data, start it again"
                .to_owned(),
        ),
        WatchError::Client(error) => error.into(),
        WatchError::Gap(why) if is_filtered => Error::Failed(why),
        WatchError::Gap(why) => Error::Failed(format!(
            "{why}. Changes were missed: start a new watch without --since, and read the documents again (`folkmoot \
             ls`)"
        )),
        error => Error::Failed(error.to_string()),
    }
}

fn describe(event: &Event) -> String {
    let time = |at: &Option<Time>| at.map(|at| format!("\t{at}")).unwrap_or_default();
    match event {
        Event::Replay(replay) => format!("replay from {}", replay.coverage.at),
        Event::Put(put) => of_document(put) + &time(&put.at),
        Event::Delete(DocumentDeleted { collection, id, at, .. }) => {
            format!("{}/{}\tdeleted{}", word(collection), word(id), time(at))
        }
        Event::Enter(put) => format!("enter\t{}", of_document(put)),
        Event::Update(put) => format!("update\t{}", of_document(put)),
        Event::Leave(DocumentLeft { collection, id, deleted, .. }) => {
            let reason = if *deleted == Some(true) { "\tdeleted" } else { "" };
            format!("leave\t{}/{}{reason}", word(collection), word(id))
        }
        Event::Synced(synced) => format!("synced\t{}", many(synced.documents.unwrap_or_default(), "document")),
        Event::Conflict(note) => of_conflict(note, "conflict", &note.status),
        Event::ConflictEnded(note) => of_conflict(note, "conflict-ended", "over"),
    }
}

fn of_document(DocumentPut { collection, document, .. }: &DocumentPut) -> String {
    read::line(&format!("{}/{}", word(collection), word(&document.id)), document)
}

fn of_conflict(note: &ConflictNote, event: &str, status: &str) -> String {
    // A conflict over many documents has a rule instead of a field.
    let field = note.field.as_ref().or(note.rule.as_ref()).map_or("", String::as_str);
    let place = format!("{} {}", word(&note.document), word(field));
    format!("{}\t{event} {} {} ({})", place.trim(), word(&note.id), word(status), word(&note.class))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn line_of(event: Value) -> String {
        describe(&serde_json::from_value(event).unwrap())
    }

    #[test]
    fn the_beginning_of_a_conflict_and_its_end_are_different_lines() {
        let note = |event: &str| {
            json!({
                "event": event, "id": "4f0c", "document": "vms/1", "field": "host", "class": "value",
                "severity": "low", "status": "open", "position": "1",
            })
        };
        assert_eq!(line_of(note("conflict")), "vms/1 host\tconflict 4f0c open (value)");
        assert_eq!(line_of(note("conflict-ended")), "vms/1 host\tconflict-ended 4f0c over (value)");
    }

    #[test]
    fn a_deletion_is_printed_without_fields() {
        let deleted = json!({ "event": "delete", "collection": "vms", "id": "a", "position": "1" });
        assert_eq!(line_of(deleted), "vms/a\tdeleted");
        let put = json!({
            "event": "put", "collection": "vms", "id": "a", "fields": { "n": 1 }, "siblings": {}, "position": "2",
            "etag": "\"7\"",
        });
        assert_eq!(line_of(put.clone()), "vms/a\t{\"n\":1}");
        let event: Event = serde_json::from_value(put.clone()).unwrap();
        assert_eq!(json!(event), put);
    }
}
