//! `conflicts`: lists, resolves and undoes conflicts.

mod values;

use clap::Subcommand;
use folkmoot_client::{Client, Document, Pages};
use folkmoot_contract::base::shell;
use folkmoot_contract::{By, Conflict, ConflictFilter, Criterion, Page, Resolution, Resolved, Undo};
use folkmoot_core::clock::{Millis, ReplicaId};
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, excerpt};
use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::conflict::{Class, Status};
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::Address;
use folkmoot_core::document::rule::Severity;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, each, word, word_of};
use serde_json::Value;

use self::values::Hosts;
pub(super) use self::values::{deleted, written};
use crate::input;
use crate::selection::{self, Documents};
use crate::shared_args::RemoteArgs;

/// List and resolve conflicts: by hand, by policy, or with advice.
///
/// A conflict means that values were written concurrently, that a rule of a schema is violated, or that two statements
/// of knowledge contradict or repeat each other. The list also includes automatically resolved conflicts, because
/// you can restore their overruled values.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot conflicts ls --status open
  folkmoot conflicts ls --status resolved                 # what people and the voters have decided
  folkmoot conflicts show vms/vm-1                        # the values, with hosts and times
  folkmoot conflicts resolve vms/vm-1 --choose 2          # choose a value by its number
  folkmoot conflicts resolve ID --choose oak              # choose the value of the host oak
  folkmoot conflicts resolve ID --value '\"h2\"'            # write another value
  folkmoot conflicts resolve ID --resolver max --dry-run  # show the result of a resolver
  folkmoot conflicts undo ID --decision                   # undo the decision
  folkmoot conflicts undo ID                              # restore the overruled value or document
  folkmoot conflicts ledger vms/vm-1                      # list concurrent values of a document
  folkmoot conflicts undo REPLICA:SEQ                     # restore one of them

You can shorten an ID to its first digits, at least four, if only one conflict has them.
If a document has only one conflict, you can give its name instead of an ID.
Exit code 5: some conflicts wait for a decision (ls --check).")]
pub enum ConflictsCommand {
    /// List conflicts: who wrote what, what won, and why
    Ls {
        /// Only conflicts of this document (vms/vm-1), collection (vms), prefix (config/app/) or pattern ('vms/eu-*')
        #[arg(value_name = "DOCUMENTS")]
        documents: Option<Documents>,
        /// Only conflicts with this status. Without it, those that a person or the voters have resolved are left out
        #[arg(long, value_parser = [&Status::ALL.map(Status::name)[..], &[Conflict::RESOLVED]].concat())]
        status: Option<String>,
        /// Only conflicts of this severity
        #[arg(long, value_parser = Severity::ALL.map(Severity::name))]
        severity: Option<String>,
        /// Only conflicts whose newest value is at least this old
        #[arg(long, value_name = "DURATION")]
        older_than: Option<Millis>,
        /// Wait until the node has checked all its writes. Exit with code 5 if any listed conflict waits for a decision
        #[arg(long)]
        check: bool,
    },
    /// Show the values of a conflict, or of all conflicts of a document. If a conflict has ended, show its outcome
    Show {
        /// The conflict's id or its first digits, or the name of a document
        #[arg(value_name = "ID|DOCUMENT")]
        id: String,
    },
    /// Resolve a conflict
    Resolve {
        /// The conflict's id or its first digits, or the name of a document
        #[arg(value_name = "ID|DOCUMENT")]
        id: String,
        /// Choose a value by its number in `conflicts show`, its host, or its write id (dot); or a statement by its id
        #[arg(long, value_name = "NUMBER|HOST|DOT", conflicts_with_all = ["value", "resolver"])]
        choose: Option<String>,
        /// Write this value. If it is not valid JSON, it is written as text
        #[arg(long, conflicts_with = "resolver")]
        value: Option<String>,
        /// Write the result of this resolver
        #[arg(long, value_name = "NAME", value_parser = Resolver::ALL.map(Resolver::name))]
        resolver: Option<String>,
        /// For the resolver prioritize, the most important first: confidence, urgency, source, sources, recency
        #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = criterion, requires = "resolver")]
        criteria: Vec<Criterion>,
        /// For the criterion source: the sources, the most trusted first
        #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "criteria")]
        order: Vec<String>,
        /// Show what would be written, and write nothing
        #[arg(long)]
        dry_run: bool,
        /// The name to record as the author of this change [default: $USER]
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
    },
    /// Restore an overruled value or a deleted document, or take back a decision
    ///
    /// A deleted document comes back with the edit that lost against its deletion.
    Undo {
        /// The conflict's id, the name of a document, or the write id (dot) of the value to restore
        #[arg(value_name = "ID|DOCUMENT|DOT")]
        id: String,
        /// The write id (dot) of the value to restore. Use it if several values were overruled
        #[arg(long, value_name = "DOT")]
        dot: Option<String>,
        /// Take back the decision on the conflict with this id, so that the conflict is open again
        #[arg(long, conflicts_with = "dot")]
        decision: bool,
        /// The name to record as the author of this change [default: $USER]
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
    },
    /// List concurrent values that this node saw, and the outcome of each
    Ledger {
        /// Only values of this document
        #[arg(value_name = "DOCUMENT", value_parser = selection::one)]
        document: Option<Address>,
        /// The maximum number of values to list
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=1_000))]
        limit: u64,
    },
}

pub async fn conflicts(RemoteArgs { api, command }: RemoteArgs<ConflictsCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let conflicts = client.conflicts();
    match command {
        ConflictsCommand::Ls { documents, status, severity, older_than, check } => {
            let is_resolved = status.as_deref() == Some(Conflict::RESOLVED);
            let status = Status::ALL.into_iter().find(|known| Some(known.name()) == status.as_deref());
            let severity = Severity::ALL.into_iter().find(|known| Some(known.name()) == severity.as_deref());
            let older_than_ms = older_than.map(|age| age.0);
            let collection = documents.as_ref().and_then(Documents::collection).map(str::to_owned);
            let filter = ConflictFilter { status, severity, collection, older_than_ms, ..ConflictFilter::default() };
            list(&client, documents.as_ref(), filter, is_resolved, check, output).await
        }
        ConflictsCommand::Show { id } => show(&client, &id, output).await,
        ConflictsCommand::Resolve { id, choose, value, resolver, criteria, order, dry_run, by } => {
            let value = value.as_deref().map(input::value).transpose()?;
            if choose.is_none() && value.is_none() && resolver.is_none() {
                return Err(Error::Usage(
                    "choose how to resolve the conflict: --choose NUMBER, --value VALUE or --resolver NAME".to_owned(),
                ));
            }
            let id = only(&client, &id).await?;
            let choose = match choose {
                Some(typed) => Some(Hosts::of(&client).await?.choose(&conflicts.get(&id).await?, &typed)?),
                None => None,
            };
            let request = Resolution { choose, value, resolver, criteria, order, by: Some(actor_name(by)) };
            output.answer(conflicts.resolve(&id, &request, dry_run).await?, wrote)
        }
        ConflictsCommand::Undo { id, by, decision: true, .. } => {
            let id = whole(&client, &id, &[IdSource::Decided, IdSource::Listed]).await?;
            output.answer(conflicts.reopen(&id, &By { by: Some(actor_name(by)) }).await?, |now| match &now.conflict {
                Some(id) => format!("opened again, as the new conflict {id}"),
                None => "opened again, as a new conflict: find it with `folkmoot conflicts ls`".to_owned(),
            })
        }
        ConflictsCommand::Undo { id, dot, by, decision: false } => {
            let id = only(&client, &id).await?;
            output.answer(conflicts.undo(&id, &Undo { dot, by: Some(actor_name(by)) }).await?, wrote)
        }
        ConflictsCommand::Ledger { document, limit } => {
            let document = document.map(|document| document.to_string());
            let mut table =
                Table::new(["DOCUMENT", "FIELD", "VALUE", "RULE", "OUTCOME", "CURRENT VALUE", "DOT"]).wrap(&[2, 5]);
            let ledger = conflicts.ledger(document, limit).await?;
            if ledger.behind {
                output.say("the node is still checking for conflicts, so values may be missing: ask again later");
            }
            for item in &ledger.items {
                let of_field = ledger.items.iter().filter(|it| it.document == item.document && it.field == item.field);
                let rivals = of_field.filter(|it| it.seen_ms == item.seen_ms).map(|it| &it.value);
                let rivals = Vec::from_iter(rivals.chain([&item.now]));
                let [value, now] = [&item.value, &item.now].map(|value| excerpt(value, &rivals, SHORT_CHARS_MAX));
                let cells = [&item.document, &item.field, &value, &item.rule, &item.outcome, &now, &item.dot];
                output.row(&mut table, item, cells)?;
            }
            output.table(table)
        }
    }
}

async fn list(
    client: &Client,
    documents: Option<&Documents>,
    mut filter: ConflictFilter,
    is_resolved: bool,
    check: bool,
    output: Output,
) -> Result<(), Error> {
    if check && client.conflicts().check().await?.behind {
        let message = "the node has not checked all its writes within 30 s: try again when it has less to do";
        return Err(Error::Failed(message.to_owned()));
    }
    let mut waiting = 0;
    let hosts = if output.json { Hosts::default() } else { Hosts::of(client).await? };
    let head = ["ID", "STATUS", "SEVERITY", "CLASS", "DOCUMENT", "FIELD OR RULE", "RESULT", "WHAT HAPPENED"];
    let mut table = Table::new(head).wrap(&[6, 7]);
    let page = async |after| {
        filter.after = after;
        let page = match is_resolved {
            true => client.conflicts().list_resolved(&filter, 1_000).await?,
            false => client.conflicts().list(&filter, 1_000).await?,
        };
        Ok(Page { items: page.items, next: page.next })
    };
    let show = |item: Conflict| {
        let mut involved = std::iter::once(&item.document).chain(&item.others);
        if documents.is_some_and(|documents| !involved.any(|name| documents.contains(name))) {
            return Ok(());
        }
        waiting += u32::from(!is_resolved && item.status != Status::Settled.name());
        let result = values::result(&item);
        let writes = hosts.writes(&item);
        let why = item.why.clone();
        let story = if writes.is_empty() { why } else { format!("{writes}. {why}") };
        let Conflict { id, status, severity, class, document, .. } = &item;
        let id = id.get(..LISTED_ID_LEN).unwrap_or(id);
        output.row(&mut table, &item, [id, status, severity, class, document, place(&item), &result, &story])
    };
    each(page, show).await?;
    output.table(table.if_empty("no conflicts"))?;
    match check && waiting > 0 {
        true => Err(Error::Waiting(waiting)),
        false => Ok(()),
    }
}

async fn show(client: &Client, typed: &str, output: Output) -> Result<(), Error> {
    let found = match is_document(typed) {
        true => of_document(client, typed).await?,
        false => {
            let id = whole(client, typed, &[IdSource::Listed, IdSource::Decided]).await?;
            vec![client.conflicts().get(&id).await?]
        }
    };
    if output.json {
        return found.iter().try_for_each(|conflict| output.compact(conflict));
    }
    let hosts = Hosts::of(client).await?;
    let mut texts = Vec::new();
    for conflict in &found {
        let earlier = hosts.version_before_deletion(client, conflict).await;
        texts.push(hosts.describe(conflict, earlier.as_ref()));
    }
    output.line(Block(texts.join("\n\n")))
}

/// True for `collection/id`. A dot has a slash too.
fn is_document(typed: &str) -> bool {
    typed.contains('/') && typed.rsplit_once(':').is_none_or(|(replica, _)| replica.parse::<ReplicaId>().is_err())
}

/// The conflicts that involve a document. Fails if there are none.
async fn of_document(client: &Client, name: &str) -> Result<Vec<Conflict>, Error> {
    let address = selection::one(name).map_err(Error::Usage)?;
    let mut filter = ConflictFilter { document: Some(address.to_string()), ..ConflictFilter::default() };
    let mut found = Vec::new();
    loop {
        let page = client.conflicts().list(&filter, 1_000).await?;
        found.extend(page.items);
        filter.after = page.next;
        if filter.after.is_none() {
            break;
        }
    }
    if found.is_empty() {
        let message = format!(
            "{name} has no conflict: `folkmoot conflicts ledger {}` lists its earlier values, and \
             `folkmoot conflicts ls --status resolved` what people and the voters have decided",
            shell::document(address.as_str())
        );
        return Err(Error::Nothing(message));
    }
    found.sort_by(|a, b| place(a).cmp(place(b)));
    Ok(found)
}

/// The id of the conflict that an argument names. A document must have only one conflict with values.
async fn only(client: &Client, typed: &str) -> Result<String, Error> {
    if !is_document(typed) {
        return whole(client, typed, &[IdSource::Listed, IdSource::Decided]).await;
    }
    let mut found = of_document(client, typed).await?;
    if found.iter().any(|conflict| !conflict.siblings.is_empty()) {
        found.retain(|conflict| !conflict.siblings.is_empty());
    }
    match &found[..] {
        [conflict] => Ok(conflict.id.clone()),
        several => {
            let several = Vec::from_iter(several.iter().map(|it| (it.id.clone(), word(place(it)).into_owned())));
            Err(Error::Usage(format!("{} has several conflicts: give an id:{}", word(typed), listed(&several))))
        }
    }
}

fn criterion(text: &str) -> Result<Criterion, serde_json::Error> {
    serde_json::from_value(text.into())
}

/// Returns the name of the conflicting field or of the violated rule.
fn place(conflict: &Conflict) -> &str {
    conflict.field.as_deref().or(conflict.rule.as_deref()).unwrap_or_default()
}

/// Names the value that was written, or that would be written.
fn wrote(done: &Resolved) -> String {
    if is_knowledge_conflict(&done.conflict.document) {
        let readers = if done.written { "readers now see" } else { "readers would see" };
        return match (&done.value, done.value.get("content")) {
            (Value::String(_), _) => format!("{readers} one new statement: {}", done.value),
            (_, Some(content)) => format!("{readers} only {content}"),
            (Value::Array(_), _) => format!("{readers} both statements"),
            _ => format!("{readers} both statements, with a new conflict: find it with `folkmoot conflicts ls`"),
        };
    }
    if done.conflict.class == Class::Deletion.name() {
        return format!("brought back {}, with the edit", word(&done.conflict.document));
    }
    let verb = if done.written { "wrote" } else { "would write" };
    let field = done.conflict.field.as_deref().unwrap_or_default();
    format!("{verb} {} to {} of {}", done.value, word(field), word(&done.conflict.document))
}

/// The number of hexadecimal digits in a full id.
const ID_LEN: usize = 32;
/// A table shows this many digits. All commands accept them.
const LISTED_ID_LEN: usize = 10;
/// The minimum length of a shortened id. A shorter prefix would match too many conflicts.
const PREFIX_LEN_MIN: usize = 4;
/// An error about an ambiguous prefix names at most this many ids.
const CANDIDATES_MAX: usize = 8;

/// The places where a shortened id is looked up.
#[derive(Debug, Clone, Copy)]
pub(super) enum IdSource {
    /// Conflicts that exist now.
    Listed,
    /// Conflicts for which a decision was recorded.
    Decided,
}

/// Expands a shortened id to the full id. Searches `places` in order, and stops at the first place that has a match.
/// Returns the input itself if nothing matches or if the input is not hexadecimal (a write id, for example). The node
/// validates such input later.
pub(super) async fn whole(client: &Client, typed: &str, places: &[IdSource]) -> Result<String, Error> {
    let is_hex = !typed.is_empty() && typed.bytes().all(|b| b.is_ascii_hexdigit());
    if typed.is_empty() {
        return Err(Error::Usage("the id is empty: `folkmoot conflicts ls` lists the ids".to_owned()));
    }
    if !is_hex || typed.len() >= ID_LEN {
        return Ok(typed.to_owned());
    }
    if typed.len() < PREFIX_LEN_MIN {
        let message = format!("`{typed}` is too short for an id: give at least {PREFIX_LEN_MIN} of its digits");
        return Err(Error::Usage(message));
    }
    let prefix = typed.to_ascii_lowercase();
    for place in places {
        let found = candidates(client, &prefix, *place).await?;
        match &found[..] {
            [] => {}
            [(id, _)] => return Ok(id.clone()),
            several => return Err(Error::Usage(ambiguous(&prefix, several))),
        }
    }
    Ok(prefix)
}

/// Returns the ids that have this prefix, each with its document. Fetches one id more than [`CANDIDATES_MAX`], so that
/// the error message can say whether more ids match.
async fn candidates(client: &Client, prefix: &str, place: IdSource) -> Result<Vec<(String, String)>, Error> {
    let limit = CANDIDATES_MAX + 1;
    let mut found: Vec<(String, String)> = match place {
        IdSource::Listed => {
            // The list is sorted by id. So a page that starts after the prefix has the matching ids first.
            let filter = ConflictFilter { after: Some(prefix.to_owned()), ..ConflictFilter::default() };
            let page = client.conflicts().list(&filter, limit).await?;
            let about = |of: &Conflict| format!("{} {}", word(&of.document), word(self::place(of)));
            page.items.iter().map(|conflict| (conflict.id.clone(), about(conflict))).collect()
        }
        IdSource::Decided => {
            let notes = Pages::new("conflicts", Some(prefix.to_owned())).next(client, limit as u64).await?;
            let about = |note: &Document| {
                let said = |name: &str| note.fields.get(name).filter(|value| !value.is_null()).map(word_of);
                let place = said("field").or_else(|| said("rule")).unwrap_or_default();
                format!("{} {place}", said("document").unwrap_or_default())
            };
            notes.iter().flatten().map(|note| (note.id.clone(), about(note))).collect()
        }
    };
    found.retain(|(id, _)| id.starts_with(prefix));
    Ok(found)
}

fn ambiguous(prefix: &str, several: &[(String, String)]) -> String {
    format!("several ids start with `{prefix}`: give more digits:{}", listed(several))
}

/// One line for each id.
fn listed(several: &[(String, String)]) -> String {
    let named = several.iter().take(CANDIDATES_MAX).map(|(id, about)| format!("\n  {id}  {about}"));
    let more = if several.len() > CANDIDATES_MAX { "\n  and more" } else { "" };
    named.collect::<String>() + more
}

pub(super) fn actor_name(by: Option<String>) -> String {
    by.or_else(|| std::env::var("USER").ok()).filter(|by| !by.is_empty()).unwrap_or_else(|| "cli".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_prefix_lists_a_limited_number_of_ids() {
        let several: Vec<_> = (0..9).map(|n| (format!("4f2c{n}"), format!("vms/{n} host"))).collect();
        let two = ambiguous("4f2c", &several[..2]);
        assert_eq!(two, "several ids start with `4f2c`: give more digits:\n  4f2c0  vms/0 host\n  4f2c1  vms/1 host");
        let many = ambiguous("4f2c", &several);
        assert!(many.ends_with("vms/7 host\n  and more"), "{many}");
    }
}
