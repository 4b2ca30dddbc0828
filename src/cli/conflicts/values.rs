//! Shows the values of a conflict with their numbers and hosts, and finds the value that a person names.

use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_contract::base::conflict::ConcurrentDeletion;
use folkmoot_contract::base::shell;
use folkmoot_contract::{Conflict, DocumentVersion, Sibling, Time};
use folkmoot_core::clock::HybridTime;
use folkmoot_core::conflict::Class;
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, change_lines, excerpt};
use folkmoot_core::conflict::knowledge::{is_knowledge_conflict, statements};
use folkmoot_core::document::Address;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;
use serde_json::Value;

use super::LISTED_ID_LEN;
use crate::history::writers;

/// How many versions are searched for the one before a deletion and its concurrent edits.
const EARLIER_VERSIONS_MAX: u64 = 20;

/// The names of the members, by their node ids.
#[derive(Default)]
pub(super) struct Hosts(BTreeMap<String, String>);

impl Hosts {
    /// Empty if the token may not read the cluster.
    pub async fn of(client: &Client) -> Result<Self, Error> {
        match client.cluster_view().await {
            Ok(view) => Ok(Self(view.members.into_iter().map(|member| (member.node, member.name)).collect())),
            Err(folkmoot_client::Error::Refused(problem)) if problem.status == 403 => Ok(Self(BTreeMap::new())),
            Err(error) => Err(error.into()),
        }
    }

    /// The name of the host that wrote a value, or else the id of its node.
    fn writer<'a>(&'a self, sibling: &'a Sibling) -> &'a str {
        self.name(sibling.replica.split('/').next().unwrap_or_default())
    }

    fn name<'a>(&'a self, node: &'a str) -> &'a str {
        self.0.get(node).map_or(node, String::as_str)
    }

    /// Who wrote what, on one line. A statement of knowledge has sources instead of a host.
    pub fn writes(&self, conflict: &Conflict) -> String {
        let writes = match statements(&conflict.siblings).filter(|_| is_knowledge_conflict(&conflict.document)) {
            Some(pair) => pair.map(|it| (it.sources.join(" and "), Value::from(it.sentence()))).to_vec(),
            None => conflict.siblings.iter().map(|it| (self.writer(it).to_owned(), it.own_value().clone())).collect(),
        };
        let values = Vec::from_iter(writes.iter().map(|(_, value)| value));
        let deletions = conflict.deleted_by.iter().map(|deletion| deleted(self.name(&deletion.node)));
        let writes = writes.iter().map(|(writer, value)| written(writer, &excerpt(value, &values, SHORT_CHARS_MAX)));
        Vec::from_iter(deletions.chain(writes)).join(", ")
    }

    /// Returns the dot of the value that has this dot, this number, or this host.
    pub fn choose(&self, conflict: &Conflict, typed: &str) -> Result<String, Error> {
        // If the conflict has no values, the node explains what to do.
        if conflict.field.is_none()
            || conflict.siblings.is_empty()
            || conflict.siblings.iter().any(|sibling| sibling.dot == typed)
        {
            return Ok(typed.to_owned());
        }
        let numbered = || (1_usize..).zip(&conflict.siblings);
        let mut named = numbered().filter(|(n, sibling)| typed == n.to_string() || typed == self.writer(sibling));
        let problem = match (named.next(), named.next()) {
            (Some((_, sibling)), None) => return Ok(sibling.dot.clone()),
            (Some(_), Some(_)) => "fits several values",
            (None, _) => "fits no value",
        };
        let line =
            |(n, sibling): (usize, &Sibling)| format!("\n  {n}  {}  {}", word(self.writer(sibling)), sibling.dot);
        let values: String = numbered().map(line).collect();
        Err(Error::Usage(format!("`{}` {problem}: choose one by its number, host or dot:{values}", word(typed))))
    }

    /// The version from which both a deletion and its lost edits started. `None` if the history does not tell, because
    /// a conflict must be readable without it.
    pub async fn version_before_deletion(&self, client: &Client, conflict: &Conflict) -> Option<DocumentVersion> {
        let deletion = conflict.deleted_by.first()?;
        let first_ms = conflict.siblings.iter().map(|edit| edit.at).min()?.min(deletion.at_ms);
        let before = Time(HybridTime::end_of_ms(first_ms.saturating_sub(1))).to_string();
        let address = Address::parse(&conflict.document).ok()?;
        let page = client.history().versions(&address, Some(before), EARLIER_VERSIONS_MAX).await.ok()?;
        let deleter = self.name(&deletion.node);
        page.items.into_iter().find(|version| version.concurrent_with.iter().all(|host| host != deleter))
    }

    /// Several lines about a conflict. All untrusted text is escaped. Lost edits are compared with `earlier`.
    pub fn describe(&self, conflict: &Conflict, earlier: Option<&DocumentVersion>) -> String {
        let Conflict { id, document, class, status, severity, .. } = conflict;
        let json = |value: &Value| value.to_string();
        let facts = [
            ("conflict", Some(id.clone())),
            ("document", Some(document.clone())),
            ("others", Some(conflict.others.join(", ")).filter(|others| !others.is_empty())),
            ("field", conflict.field.clone()),
            ("rule", conflict.rule.clone()),
            ("status", Some(format!("{status} ({class}, {severity})"))),
            ("escalated", conflict.escalated.map(|to| to.name().to_owned())),
            ("resolver", conflict.resolver.clone()),
            ("policy", conflict.policy.clone()),
            ("advice", conflict.advice.as_ref().map(|it| format!("{} ({:.0} %)", it.strategy, it.confidence * 100.0))),
            ("base", conflict.siblings.first().and_then(|sibling| sibling.base.as_ref()).map(json)),
            ("readers see", conflict.value.as_ref().map(json)),
            ("deleted by", Some(self.deleters(&conflict.deleted_by)).filter(|deleters| !deleters.is_empty())),
            ("why", Some(conflict.why.clone())),
        ];
        let facts = facts.into_iter().filter_map(|(name, text)| Some((name, text?)));
        let overruled = conflict.overruled.iter().map(|it| ("overruled", serde_json::json!(it).to_string()));
        let mut lines = Vec::from_iter(facts.chain(overruled).map(|(name, text)| format!("{name:<13}{}", word(&text))));
        if !conflict.siblings.is_empty() {
            lines.extend([String::new(), self.values(&conflict.siblings)]);
            lines.extend(differences(conflict));
            lines.extend(earlier.into_iter().flat_map(|version| edits_since(version, &conflict.siblings)));
            lines.extend([String::new(), next_step(conflict)]);
        }
        lines.join("\n")
    }

    fn deleters(&self, deletions: &[ConcurrentDeletion]) -> String {
        let deleter = |ConcurrentDeletion { node, at_ms, author }: &ConcurrentDeletion| {
            format!("{} at {}", writers(self.name(node), author), Time(HybridTime::end_of_ms(*at_ms)))
        };
        Vec::from_iter(deletions.iter().map(deleter)).join(", ")
    }

    /// A value is never shortened here, because a person must be able to read what they choose.
    fn values(&self, siblings: &[Sibling]) -> String {
        let writer = |sibling: &Sibling| writers(&word(self.writer(sibling)), &sibling.author);
        let width = siblings.iter().map(|sibling| writer(sibling).chars().count()).max().unwrap_or(0);
        let line = |(n, sibling): (usize, &Sibling)| {
            let host = writer(sibling);
            let time = Time(HybridTime::end_of_ms(sibling.at));
            let value = match &sibling.written {
                Some(own) => format!("wrote {own}, which with the other edits gives {}", sibling.value),
                None => sibling.value.to_string(),
            };
            format!("{n:>3}  {host:<width$}  {time}  {}", word(&value))
        };
        Vec::from_iter((1..).zip(siblings).map(line)).join("\n")
    }
}

/// How each value differs from the first, unless all are short enough to compare by eye.
fn differences(conflict: &Conflict) -> Vec<String> {
    let (Some(field), [first, others @ ..]) = (&conflict.field, &conflict.siblings[..]) else { return Vec::new() };
    if conflict.siblings.iter().all(|sibling| sibling.value.to_string().chars().count() <= SHORT_CHARS_MAX) {
        return Vec::new();
    }
    let mut lines = Vec::new();
    for (n, other) in (2..).zip(others) {
        lines.push(format!("\nFrom value 1 to value {n}:"));
        let changes = change_lines(field, Some(&first.value), Some(&other.value));
        lines.extend(changes.iter().map(|line| format!("  {}", word(line))));
    }
    lines
}

/// What each long edit has changed in an earlier version of its document.
fn edits_since(version: &DocumentVersion, edits: &[Sibling]) -> Vec<String> {
    let Some(fields) = &version.fields else { return Vec::new() };
    let mut lines = Vec::new();
    for (n, edit) in (1_usize..).zip(edits) {
        let written = edit.value.as_object().into_iter().flatten();
        let changes = Vec::from_iter(written.flat_map(|(field, value)| edit_lines(field, fields.get(field), value)));
        if !changes.is_empty() && edit.value.to_string().chars().count() > SHORT_CHARS_MAX {
            lines.push(format!("\nFrom version {} to value {n}:", version.at.version_name()));
            lines.extend(changes.iter().map(|line| format!("  {}", word(line))));
        }
    }
    lines
}

/// An edit has only the keys that it wrote, and `null` for a change without a value, such as an increment.
fn edit_lines(path: &str, before: Option<&Value>, written: &Value) -> Vec<String> {
    match written {
        Value::Null => Vec::new(),
        // The edit of a set has only the added elements, and the others must not look removed.
        Value::Array(added)
            if before.and_then(Value::as_array).is_some_and(|old| !added.iter().any(|it| old.contains(it))) =>
        {
            Vec::new()
        }
        Value::Object(members) => members
            .iter()
            .flat_map(|(key, value)| edit_lines(&format!("{path}.{key}"), before.and_then(|it| it.get(key)), value))
            .collect(),
        _ => change_lines(path, before, Some(written)),
    }
}

pub(crate) fn written(writer: &str, value: &str) -> String {
    let writer = if writer.is_empty() { "somebody" } else { writer };
    format!("{writer} wrote {value}")
}

pub(crate) fn deleted(host: &str) -> String {
    format!("{host} deleted the document")
}

/// What has won. While the conflict waits, this is what readers see until the decision.
pub(super) fn result(conflict: &Conflict) -> String {
    let values = conflict.siblings.iter().map(|sibling| &sibling.value);
    match &conflict.value {
        _ if conflict.class == Class::Deletion.name() && conflict.status != Conflict::RESOLVED => "deleted".to_owned(),
        None => String::new(),
        Some(value) if !is_knowledge_conflict(&conflict.document) => {
            excerpt(value, &Vec::from_iter(values), SHORT_CHARS_MAX)
        }
        Some(Value::Array(_)) => "both statements".to_owned(),
        Some(value) => {
            let contents = Vec::from_iter(values.map(|statement| &statement["content"]));
            excerpt(value.get("content").unwrap_or(value), &contents, SHORT_CHARS_MAX)
        }
    }
}

fn next_step(conflict: &Conflict) -> String {
    let id = word(conflict.id.get(..LISTED_ID_LEN).unwrap_or(&conflict.id));
    match conflict.class == Class::Deletion.name() {
        true => format!(
            "To bring the document back with the edit, if its name is free: folkmoot conflicts undo {}",
            shell::operand(&id)
        ),
        false => {
            format!("To choose a value: folkmoot conflicts resolve {}", shell::operand_with(&id, "--choose NUMBER"))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_number_or_a_host_must_name_exactly_one_value() {
        let hosts = Hosts([("a", "oak"), ("b", "1"), ("c", "elm")].map(|(id, name)| (id.into(), name.into())).into());
        let sibling = |replica| json!({ "value": 0, "dot": format!("{replica}:7"), "replica": replica, "at": 0 });
        let conflict = json!({
            "id": "0", "document": "c/1", "field": "f", "class": "", "severity": "", "status": "", "score": 0,
            "siblings": (["a/1", "b/1", "a/2", "c/1", "gone/1"].map(sibling)), "why": "",
        });
        let conflict: Conflict = serde_json::from_value(conflict).unwrap();
        let choose = |typed| hosts.choose(&conflict, typed).map_err(|error| error.to_string());
        for (typed, dot) in [("2", "b/1:7"), ("elm", "c/1:7"), ("gone", "gone/1:7"), ("a/1:7", "a/1:7")] {
            assert_eq!(choose(typed).unwrap(), dot);
        }
        for (typed, problem) in [("oak", "several"), ("1", "several"), ("0", "no value"), ("6", "no value")] {
            assert!(choose(typed).unwrap_err().contains(problem), "{typed}");
        }
    }
}
