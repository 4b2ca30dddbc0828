//! Turns the records of the audit log into sentences for people. The sentences name no time of day, because the
//! reader's time zone is unknown.

use folkmoot_core::history::audit::{HOSTS, Kind, Record};
use folkmoot_fleet::vms::ONE_HOST;
use serde_json::Value as Json;

/// A sentence names at most this many hosts, and counts the others.
const NAMES_MAX: usize = 8;
/// Values and other details are cut to this number of characters.
const BRIEF_CHARS: usize = 120;
/// If the move of a VM was recorded more than this long after it happened, the sentence says how much earlier it was.
const LATE_MS: u64 = 10_000;

/// `by` is the name of the record's actor.
pub(super) fn describe(record: &Record, by: &str) -> String {
    let Record { kind, detail, at_ms, .. } = record;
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
        Kind::PolicyChanged if !id.is_empty() => {
            format!("{by} {} {document}", if detail["removed"] == true { "removed" } else { "changed" })
        }
        Kind::TokenChanged => format!("{by} {change} {document}"),
        Kind::Damage if detail["text"].is_string() => text("text").to_owned(),
        Kind::Detected if detail["rule"] == ONE_HOST => {
            format!("VM {id} has started before its old host confirmed the stop")
        }
        Kind::Resolved if text("strategy") == "write" && record.field.is_none() && !id.is_empty() => {
            format!("a write of {by} ended the conflict of {document}")
        }
        _ => plain(record, by),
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
        _ => plain(record, by),
    }
}

fn plain(Record { document, field, conflict, detail, .. }: &Record, by: &str) -> String {
    let mut rest = if detail.is_null() { String::new() } else { detail.to_string() };
    if let Some((end, _)) = rest.char_indices().nth(BRIEF_CHARS) {
        rest.replace_range(end.., "…");
    }
    let parts = [Some(by), document.as_deref(), field.as_deref(), conflict.as_deref(), Some(&rest)];
    Vec::from_iter(parts.into_iter().flatten()).join(" ")
}

fn text_of(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

fn names(list: &Json) -> String {
    let all = Vec::from_iter(list.as_array().into_iter().flatten().map(text_of));
    match all.split_at_checked(NAMES_MAX) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => all.join(", "),
    }
}

fn counts(detail: &Json) -> String {
    let counts = detail["counts"].as_object().into_iter().flatten();
    Vec::from_iter(counts.map(|(name, count)| format!("{count} {name}"))).join(", ")
}

fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3_600),
    }
}
