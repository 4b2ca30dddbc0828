//! Says in a sentence why a conflict has its outcome. The commands, the dashboard and the reports of partitions all
//! show these sentences. Commands and names in them are between backticks.

use serde_json::{Map, Value as Json};

use crate::conflict::{Class, Conflict, NEW_HISTORY, Status};
use crate::resolver::Resolver;

/// People expect a vote to count the writers of each value, so this says that it does not.
const VOTED: &str = "The voters confirmed the choice of the fallback resolver, which by default is the later write. \
                     A vote does not count how many hosts wrote each value.";
/// Any admin can write the record of a decision, so a name from it is cut to this length.
const NAME_CHARS_MAX: usize = 128;

/// Why readers see the value of a current conflict, or what the conflict waits for.
pub fn of_current(conflict: &Conflict) -> String {
    let cause = conflict.cause.as_deref();
    if let Some(rule) = &conflict.rule {
        return format!("The rule `{rule}` is broken: {}.", cause.unwrap_or("its check fails"));
    }
    if conflict.class == Class::Deletion {
        return format!("{}.", capitalized(cause.unwrap_or("a deletion won over a concurrent edit")));
    }
    let resolver = conflict.resolver.and_then(|name| name.parse().ok());
    let outcome = match (conflict.status, resolver) {
        (Status::Settled, Some(resolver)) => settled_by(resolver, conflict),
        (Status::Settled, None) if conflict.resolver == Some(NEW_HISTORY) => {
            "Nothing was merged, because one side had started a new history: repeat the edits of the other side"
        }
        (Status::Settled, None) => "The changes were merged, except where they touched the same part",
        (Status::NoQuorum, _) => "Waits for a majority of the voters to confirm the choice of the fallback resolver",
        (Status::Unresolved, _) => "Waits for a person, because the resolver cannot decide",
        (Status::Open, _) if conflict.escalated.is_some() => "Waits for a person, because nothing decided it in time",
        (Status::Open, Some(Resolver::Manual | Resolver::Advisor) | None) => "Waits for a person to decide",
        (Status::Open, Some(_)) => "Waits for a person, because it is too tangled for the resolver alone",
    };
    let source = match (conflict.resolver, &conflict.policy) {
        (Some(resolver), Some(policy)) => format!(" (`{resolver}`, by the policy `{policy}`)"),
        (Some(resolver), None) => format!(" (`{resolver}`)"),
        (None, _) => String::new(),
    };
    let cause = cause.map(|cause| format!(" Cause: {cause}.")).unwrap_or_default();
    format!("{outcome}{source}.{cause}")
}

/// How a conflict ended, from the fields of its record, the document `conflicts/<id>`.
pub fn of_record(record: &Map<String, Json>) -> String {
    let text = |key: &str| record.get(key).and_then(Json::as_str);
    let cut = |name: &str| String::from_iter(name.chars().take(NAME_CHARS_MAX));
    let person = |key: &str| cut(text(key).unwrap_or("somebody"));
    let resolver = record.get("how").and_then(|how| how["resolver"].as_str());
    match (text("status"), resolver) {
        (Some("resolved"), _) if is_vote(record) => VOTED.to_owned(),
        (Some("resolved"), Some(resolver)) => format!("Decided by {}, with `{}`.", person("by"), cut(resolver)),
        (Some("resolved"), None) => format!("Decided by {}.", person("by")),
        (Some("undone"), _) => format!("An overruled value was restored by {}.", person("undone_by")),
        (Some("reopened"), _) => format!("Opened again by {}, as a new conflict.", person("reopened_by")),
        _ => "A later write ended the conflict.".to_owned(),
    }
}

/// True if this is the record of a conflict that the voters have decided.
pub fn is_vote(record: &Map<String, Json>) -> bool {
    record.get("how").is_some_and(|how| how == Resolver::Vote.name())
}

fn settled_by(resolver: Resolver, conflict: &Conflict) -> &'static str {
    let is_tie = matches!(&conflict.siblings[..], [newest, next, ..] if newest.at == next.at);
    match resolver {
        Resolver::LastWriter if is_tie => "The times do not tell the writes apart, so all nodes chose the same one",
        Resolver::LastWriter => "The later write won",
        Resolver::FirstWriter => "The earlier write won",
        Resolver::KeepAll => "All values were kept",
        Resolver::Max => "The largest value won",
        Resolver::Min => "The smallest value won",
        Resolver::Union => "The elements of all values were kept",
        Resolver::DeepMerge => "The objects were merged key by key",
        Resolver::Priority => "The value that comes first in the declared order won",
        Resolver::Prioritize => "The best value by the declared criteria won",
        Resolver::Discard => "The writes were discarded, and the value from before them stays",
        Resolver::ThreeWay => "The changes of all writers were merged into the earlier value",
        Resolver::Text => "The edits of the text were merged",
        Resolver::Rollback => "The newest value that keeps the invariants won",
        Resolver::Expr => "The declared expression computed the value",
        Resolver::Custom => "The program's own resolver computed the value",
        Resolver::Vote => "The voters confirmed the choice of the fallback resolver",
        Resolver::Advisor => "The advisor chose as people did in similar conflicts",
        Resolver::Manual => "A person decided",
        Resolver::Merge => "The statements were merged into one",
    }
}

fn capitalized(text: &str) -> String {
    let mut characters = text.chars();
    characters.next().into_iter().flat_map(char::to_uppercase).chain(characters).collect()
}
