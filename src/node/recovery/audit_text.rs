//! Turns the records of the audit log into sentences for people. The sentences name no time of day, because the
//! reader's time zone is unknown. The commands and the dashboard both show them, and the only JSON in them is a value
//! that a user wrote.

mod conflicts;
#[cfg(test)]
mod tests;

use folkmoot_core::history::audit::{HOSTS, Kind, Record};
use serde_json::Value as Json;

/// A sentence names at most this many hosts, and counts the others.
const NAMES_MAX: usize = 8;
/// If the move of a VM was recorded more than this long after it happened, the sentence says how much earlier it was.
const LATE_MS: u64 = 10_000;

/// `name_of` turns the id of a node into its name, and leaves any other actor as it is. If the record is about an
/// edit that lost against a deletion, `deleters` has the ids of the nodes that deleted.
pub(super) fn describe(record: &Record, name_of: &dyn Fn(&str) -> String, deleters: &[String]) -> String {
    let Record { kind, detail, at_ms, .. } = record;
    let by = &name_of(&record.actor);
    let text = |key: &str| text_of(&detail[key]);
    let document = record.document.as_deref().unwrap_or_default();
    let id = document.split_once('/').map_or(document, |(_, id)| id);
    let change = text("change");
    match kind {
        _ if change == "left_out" => format!("too many events, so these were only counted: {}", counts(detail)),
        Kind::Started => format!("the node of {by} started"),
        Kind::MemberChanged => of_member(record, by),
        Kind::VmMoved => {
            let from = text("from");
            let to = text("to");
            let age_ms = detail["moved_ms"].as_u64().map(|ms| at_ms.saturating_sub(ms)).filter(|ms| *ms > LATE_MS);
            let age = age_ms.map(|ms| format!(", {} earlier", duration(ms))).unwrap_or_default();
            let cause = if detail["stop_confirmed"] == true { "" } else { ", after its lease had ended" };
            format!("VM {id} moved from {from} to {to}{cause}{age}")
        }
        Kind::Alert if change == "fired" => format!("{} ({}): {}", text("alert"), text("severity"), text("text")),
        Kind::Alert if text("subject").is_empty() => format!("{} ended", text("alert")),
        Kind::Alert => format!("{} ended for {}", text("alert"), text("subject")),
        Kind::PolicyChanged => {
            let verb = if detail["removed"] == true { "removed" } else { "changed" };
            let what = if document.starts_with("schemas/") { "the schema of" } else { "the policy" };
            format!("{by} {verb} {what} {id}")
        }
        Kind::TokenChanged => format!("{by} {change} {document}"),
        Kind::Damage if detail["text"].is_string() => text("text").to_owned(),
        Kind::Damage if detail["records"].is_u64() => {
            format!("{by} left out {}, because its disk stored nothing", many(&detail["records"], "record"))
        }
        Kind::Damage => format!("{by} found damage"),
        Kind::Retained => format!("{by} deleted its old records {} to {}", detail["first"], detail["last"]),
        Kind::Detected
        | Kind::Resolved
        | Kind::Overruled
        | Kind::RolledBack
        | Kind::Reopened
        | Kind::Undone
        | Kind::Escalated => conflicts::describe(record, by, name_of, deleters),
    }
}

fn of_member(record: &Record, by: &str) -> String {
    let Record { detail, at_ms, .. } = record;
    let name = text_of(&detail["name"]);
    let hosts = names(&detail[HOSTS]);
    let is = if detail[HOSTS].get(1).is_some() { "are" } else { "is" };
    let silence = detail["silent_since_ms"].as_u64().map(|ms| duration(at_ms.saturating_sub(ms)));
    let after = silence.map(|silence| format!(", after {silence} of silence")).unwrap_or_default();
    match text_of(&detail["change"]) {
        "unreachable" => format!("{hosts} {is} unreachable{after}"),
        "reachable" => format!("{hosts} {is} back{after}"),
        "voters" => match (names(&detail["added"]), names(&detail["removed"])) {
            (added, removed) if removed.is_empty() => format!("{added} began to vote"),
            (added, removed) if added.is_empty() => format!("{removed} stopped voting"),
            (added, removed) => format!("{added} replaced {removed} among the voters"),
        },
        change @ ("joined" | "left" | "expired") => format!("{name} {change}"),
        "back" => format!("{name} is a member again"),
        "evicted" => format!("{by} evicted {name}"),
        "turnover" => format!("ephemeral members in the last hour: {}", counts(detail)),
        "voters_recovered" => format!("an operator replaced the lost voters by {by}"),
        "cluster_restored" => format!("{by} restored the cluster from {}", text_of(&detail["checkpoint"])),
        // An imported audit can come from a later version.
        change => format!("{by} recorded a change of the members: {}", change.replace('_', " ")),
    }
}

fn many(count: &Json, noun: &str) -> String {
    let count = count.as_u64().unwrap_or_default();
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn text_of(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn names(list: &Json) -> String {
    listed(list.as_array().into_iter().flatten().map(|name| text_of(name).to_owned()).collect())
}

fn listed(mut all: Vec<String>) -> String {
    if all.len() > NAMES_MAX {
        let more = all.split_off(NAMES_MAX).len();
        all.push(format!("{more} more"));
    }
    match all.split_last() {
        Some((last, first @ [_, ..])) => format!("{} and {last}", first.join(", ")),
        _ => all.concat(),
    }
}

fn counts(detail: &Json) -> String {
    let counted = |(name, count): (&String, &Json)| match name.parse() {
        Ok(Kind::VmMoved) => format!("{} of VMs", many(count, "move")),
        Ok(Kind::MemberChanged) => format!("{} of members", many(count, "change")),
        Ok(Kind::Alert) => format!("{} of alerts", many(count, "change")),
        _ => format!("{count} {name}"),
    };
    listed(detail["counts"].as_object().into_iter().flatten().map(counted).collect())
}

fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}
