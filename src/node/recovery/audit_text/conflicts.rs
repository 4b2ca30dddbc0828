//! The sentences about conflicts and their decisions.

use folkmoot_core::history::audit::{Kind, Record};
use folkmoot_fleet::vms::ONE_HOST;
use serde_json::Value as Json;

use super::{listed, many, names, text_of};

/// If a record has no excerpt of a longer value, the sentence describes the value.
const VALUE_CHARS_MAX: usize = 100;
/// The commands accept the start of an id, and this many digits are unique among thousands of conflicts.
const ID_DIGITS: usize = 8;

/// `by` is the name of the record's actor.
pub(super) fn describe(record: &Record, by: &str, name_of: &dyn Fn(&str) -> String, deleters: &[String]) -> String {
    let Record { kind, detail, .. } = record;
    if detail["grouped"].is_u64() {
        return of_group(*kind, detail);
    }
    let place = place_of(record);
    let value = shown(detail, "value", "excerpt");
    let with_value = |words: &str| value.as_ref().map(|value| format!("{words} {value}")).unwrap_or_default();
    match kind {
        Kind::Detected => format!("{}{}", of_detection(record, name_of, deleters), wait_of(record)),
        Kind::Resolved => match text_of(&detail["strategy"]) {
            "write" if detail["missed"] == true => format!("the conflict of {place} has ended"),
            "write" => format!("a write of {by} ended the conflict of {place}{}", with_value(" with")),
            // Only a deletion wins without a resolver and without a field.
            "" if record.field.is_none() => format!("the deletion of {place} won over the edit"),
            "manual" if detail["how"] == "vote" => {
                format!("the voters settled the conflict of {place}{}", with_value(" by confirming"))
            }
            "manual" => format!("{by} resolved the conflict of {place}{}", with_value(" with")),
            _ => format!("{} settled the conflict of {place}{}", resolver_of(detail), with_value(" with")),
        },
        Kind::RolledBack => format!("{} rolled {place} back{}", resolver_of(detail), with_value(" to")),
        Kind::Overruled => {
            let choice = shown(detail, "shown", "shown_excerpt").map(|it| format!(" {it}")).unwrap_or_default();
            format!("{by} overruled the resolver's choice{choice} for {place}{}", with_value(" with"))
        }
        Kind::Reopened if detail["strategy"] == "manual" => format!("{by} reopened the conflict of {place}"),
        Kind::Reopened => format!("the conflict of {place} is open again{}", wait_of(record)),
        Kind::Undone => {
            format!("{by} undid the outcome of the conflict of {place}{}", with_value(", and brought back"))
        }
        _ => {
            let action = match text_of(&detail["to"]) {
                "notify" => "its policy sent a notice",
                "vote" => "it goes to the voters",
                "manual" => "it goes to a person",
                "freeze" => "the field is frozen until a person decides",
                "fallback" => "its policy's fallback settles it",
                _ => "its policy has escalated it",
            };
            format!("the conflict of {place} has waited too long, so {action}")
        }
    }
}

fn of_detection(record: &Record, name_of: &dyn Fn(&str) -> String, deleters: &[String]) -> String {
    let detail = &record.detail;
    let document = record.document.as_deref().unwrap_or("a document");
    let place = place_of(record);
    let all = |key: &str| detail[key].as_array().into_iter().flatten();
    let mut writers = Vec::from_iter(all("nodes").map(|node| name_of(text_of(node))));
    writers.sort();
    let writers = if writers.is_empty() { "several nodes".to_owned() } else { listed(writers) };
    let others = if detail["others"].is_array() { names(&detail["others"]) } else { "another statement".to_owned() };
    let rule = text_of(&detail["rule"]);
    match text_of(&detail["class"]) {
        _ if rule == ONE_HOST => {
            format!("VM {} has started before its old host confirmed the stop", document.trim_start_matches("vms/"))
        }
        "deletion" if deleters.is_empty() => format!("{document} was deleted concurrently with an edit by {writers}"),
        "deletion" => {
            let deleters = listed(deleters.iter().map(|node| name_of(node)).collect());
            format!("{deleters} deleted {document} concurrently with an edit by {writers}")
        }
        "contradiction" => format!("{document} contradicts {others}"),
        "duplicate" => format!("{document} says the same as {others}"),
        "overlap" => format!("{document} overlaps with {others}"),
        _ if !rule.is_empty() => {
            let together = if detail["others"].is_array() { format!(" together with {others}") } else { String::new() };
            format!("{document} breaks the rule {rule}{together}")
        }
        _ if detail["writes"].is_array() => {
            let write = |it: &Json| {
                let value = shown(it, "value", "excerpt").unwrap_or_default();
                format!("{} wrote {value}", name_of(text_of(&it["node"])))
            };
            format!("{} to {place} concurrently", listed(all("writes").map(write).collect()))
        }
        _ => format!("{writers} wrote {place} concurrently"),
    }
}

/// Why the conflict is not settled, and who must act.
fn wait_of(Record { conflict, detail, .. }: &Record) -> String {
    if detail["rule"] == ONE_HOST || detail["class"] == "deletion" && detail["status"] == "settled" {
        return String::new();
    }
    let cause = detail["cause"].as_str().map(|cause| format!(" ({cause})")).unwrap_or_default();
    let id: String = conflict.iter().flat_map(|id| id.chars()).take(ID_DIGITS).collect();
    match text_of(&detail["status"]) {
        "no_quorum" => format!("{cause}; the conflict {id} waits for the voters"),
        "open" | "unresolved" => format!("{cause}; the conflict {id} waits for a decision"),
        _ => cause,
    }
}

fn of_group(kind: Kind, detail: &Json) -> String {
    let place = |group: &Json| match text_of(&group["field"]) {
        "" => text_of(&group["collection"]).to_owned(),
        field => format!("{field} of {}", text_of(&group["collection"])),
    };
    let mut places = Vec::from_iter(detail["by"].as_array().into_iter().flatten().map(place));
    places.dedup();
    places.extend((detail["others"].as_u64() > Some(0)).then(|| "elsewhere".to_owned()));
    let verb = match kind {
        Kind::Detected => "appeared",
        Kind::Reopened => "opened again",
        _ => "ended",
    };
    format!("{} {verb} in {}, too fast to record each", many(&detail["grouped"], "more conflict"), listed(places))
}

fn place_of(Record { document, field, .. }: &Record) -> String {
    let document = document.as_deref().unwrap_or("a document");
    match field.as_deref().filter(|field| !field.is_empty()) {
        Some(field) => format!("{field} in {document}"),
        None => document.to_owned(),
    }
}

fn resolver_of(detail: &Json) -> String {
    let resolver = detail["strategy"].as_str().map_or("the field's type".to_owned(), |it| format!("the resolver {it}"));
    detail["policy"].as_str().map_or(resolver.clone(), |policy| format!("{resolver} of the policy {policy}"))
}

/// A value in the detail of a record. The excerpt of a long one shows where it differs from the other values.
fn shown(detail: &Json, value_key: &str, excerpt_key: &str) -> Option<String> {
    detail[excerpt_key].as_str().map(str::to_owned).or_else(|| detail.get(value_key).map(value_of))
}

fn value_of(value: &Json) -> String {
    let text = value.to_string();
    match value {
        // The audit keeps only the size and the start of a large value.
        Json::Object(members) if members.len() == 2 && value["bytes"].is_u64() && value["start"].is_string() => {
            format!("a value of {}", many(&value["bytes"], "byte"))
        }
        _ if text.chars().count() <= VALUE_CHARS_MAX => text,
        Json::Array(elements) => format!("a list of {}", many(&elements.len().into(), "element")),
        Json::Object(members) => format!("an object with {}", many(&members.len().into(), "key")),
        _ => format!("a text of {}", many(&text_of(value).chars().count().into(), "character")),
    }
}
