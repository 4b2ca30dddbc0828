//! A *knowledge conflict* is a conflict between two statements in the knowledge that agents share, each of which is a
//! short text. The two contradict each other, are duplicates, or overlap. This is the *class* of the conflict.
//!
//! A node that finds such a pair writes it into the field `pair` of the document `disputes/<hash>`. The decision goes
//! into a second field, which has the name of the class. So a node that finds the pair later never replaces a decision.
//! While that field has no decision, [`expand_into_siblings`] shows the two statements as its siblings. From there on,
//! the pair uses the same resolvers, policies, votes and audit as any other conflict.
//!
//! No [`KnowledgeDecision`] hides both statements without a replacement. If concurrent decisions differ, the conflict
//! counts as undecided.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::case::{Case, Verdict};
use super::choosing;
use super::detect::{Class, Conflict, conflict_id};
use crate::crdt::Resolver;
use crate::document::settings::{Criterion, Settings};
use crate::document::{DocumentView, Sibling};

/// The collection of the knowledge conflicts.
pub const DISPUTES: &str = "disputes";
/// The field that has the [`StatementPair`].
pub const PAIR: &str = "pair";
/// The maximum size of a statement's text. Store longer texts as files.
pub const CONTENT_BYTES_MAX: usize = 64 << 10;
/// An expanded view has this field if a decision was taken back, or if decisions differ. Then only a person decides.
const REOPENED: &str = "reopened";
const CLASSES: [Class; 3] = [Class::Contradiction, Class::Duplicate, Class::Overlap];

/// A text in the knowledge that agents share, with its sources and its confidence: either an item of knowledge, or an
/// observation about an entity. In a knowledge conflict, it is the value of a sibling.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Statement {
    /// The id of the item. For an observation: its document, `#`, and its key.
    pub id: String,
    /// The document that contains the statement.
    pub document: String,
    /// The name of the entity, if this is an observation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entity: Option<String>,
    /// Only statements of one type are compared.
    #[serde(rename = "type")]
    pub kind: String,
    /// The text.
    pub content: String,
    /// The authors. A merged statement has several.
    pub sources: Vec<String>,
    /// From 0 (a guess) to 1 (certain).
    pub confidence: f64,
    /// A higher number means that others should read it sooner.
    pub urgency: i64,
    /// A higher number means that it is more important.
    pub priority: i64,
}

impl Statement {
    /// Identifies the statement among items and observations.
    pub fn name(&self) -> &str {
        if self.entity.is_some() { &self.id } else { &self.document }
    }

    /// The text with its subject. The observation `prefers tea` becomes `Ada prefers tea`.
    pub fn sentence(&self) -> String {
        let words = |text: &str| format!(" {} ", text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), " "));
        let Some(entity) = self.entity.as_ref().filter(|name| !words(&self.content).contains(&words(name))) else {
            return self.content.clone();
        };
        // Inside a sentence, a capital letter would mark the first word as a name.
        let (first, rest) = self.content.split_at(self.content.ceil_char_boundary(1));
        format!("{entity} {}{rest}", first.to_lowercase())
    }
}

/// Two statements of knowledge that a node has found to contradict, duplicate or overlap each other. The node stores
/// the pair in a document `disputes/<hash>`, from which the conflict is shown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatementPair {
    /// `contradiction`, `duplicate` or `overlap`.
    pub class: String,
    /// The terms that exclude each other.
    pub opposed: Vec<String>,
    /// The newer one comes first. Each value is a [`Statement`], and each dot is the id of that statement.
    pub siblings: [Sibling; 2],
}

impl StatementPair {
    /// Reads the fields of a knowledge conflict. `None` if they are malformed.
    pub fn from_fields(fields: &Map<String, Json>) -> Option<Self> {
        let mut pair = Self::deserialize(fields.get(PAIR)?).ok()?;
        // One node can change the class while another one decides. The decision stays valid.
        let names = CLASSES.map(Class::name);
        if let Some(decided) = names.iter().find(|name| fields.contains_key(**name)) {
            pair.class = (*decided).to_owned();
        }
        (names.contains(&pair.class.as_str()) && statements(&pair.siblings).is_some()).then_some(pair)
    }
}

/// How a conflict between two statements of knowledge is resolved: keep both, keep one, or replace both with a new
/// text. It is decoded from the JSON value that was chosen for the conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KnowledgeDecision {
    /// The value is the array of both statements.
    KeepBoth,
    /// The value is the statement at this index of the siblings. It supersedes the other one.
    Keep(usize),
    /// The value is a text. A new statement with this text and the sources of both supersedes both.
    Replace(String),
}

impl KnowledgeDecision {
    /// The error says which values are possible.
    pub fn from_value(value: &Json, siblings: &[Sibling]) -> Result<Self, String> {
        let index = |value: &Json| {
            siblings.iter().position(|it| ["id", "content"].iter().all(|key| it.value[key] == value[key]))
        };
        let decision = match value {
            Json::String(text) if text.trim().is_empty() || text.len() > CONTENT_BYTES_MAX => None,
            Json::String(text) => Some(Self::Replace(text.clone())),
            Json::Array(both) => (both.len() == 2 && both.iter().filter_map(index).collect::<BTreeSet<_>>().len() == 2)
                .then_some(Self::KeepBoth),
            one => index(one).map(Self::Keep),
        };
        decision.ok_or_else(|| {
            format!("the value must be one of the two statements, both, or a text of 1 to {CONTENT_BYTES_MAX} bytes")
        })
    }
}

/// True if the document with this name is a knowledge conflict.
pub fn is_knowledge_conflict(name: &str) -> bool {
    name.strip_prefix(DISPUTES).is_some_and(|rest| rest.starts_with('/'))
}

/// The two statements of a knowledge conflict, the newer one first.
pub fn statements(siblings: &[Sibling]) -> Option<[Statement; 2]> {
    let [newer, older] = siblings else { return None };
    Some([Statement::deserialize(&newer.value).ok()?, Statement::deserialize(&older.value).ok()?])
}

/// The value that takes a decision back. It names the old conflict, so that the new conflict gets another id.
pub fn reopen_marker(conflict: &str) -> Json {
    json!({ REOPENED: conflict })
}

/// True if this expanded view is a knowledge conflict that only a person may decide.
pub fn is_reopened(name: &str, view: &DocumentView) -> bool {
    is_knowledge_conflict(name) && view.fields.contains_key(REOPENED)
}

/// Shows the statements of an undecided knowledge conflict as siblings. Returns any other document unchanged.
pub fn expand_into_siblings(name: &str, mut view: DocumentView) -> DocumentView {
    let Some(StatementPair { class, siblings, .. }) =
        is_knowledge_conflict(name).then(|| StatementPair::from_fields(&view.fields)).flatten()
    else {
        return view;
    };
    let concurrent = view.siblings.remove(&class).unwrap_or_default();
    let decision = |value: &Json| KnowledgeDecision::from_value(value, &siblings).ok();
    if let Some(newest) = concurrent.first().map(|it| &it.value).or(view.fields.get(&class)).cloned() {
        if decision(&newest).is_some() && concurrent.iter().all(|it| decision(&it.value) == decision(&newest)) {
            view.fields.insert(class, newest);
            return view;
        }
        view.fields.insert(REOPENED.to_owned(), conflict_id(&[&newest.to_string()], &concurrent).into());
    }
    view.fields.insert(class.clone(), siblings.iter().map(|it| it.value.clone()).collect());
    view.siblings.insert(class, siblings.into());
    view
}

/// Adds the class, the documents and the cause to a knowledge conflict.
pub(super) fn add_conflict_details(mut conflict: Conflict, view: &DocumentView) -> Conflict {
    let pair = is_knowledge_conflict(&conflict.document).then(|| StatementPair::from_fields(&view.fields)).flatten();
    let Some(pair) = pair.filter(|pair| Some(&pair.class) == conflict.field.as_ref()) else { return conflict };
    conflict.class = CLASSES.into_iter().find(|class| class.name() == pair.class).unwrap_or(conflict.class);
    conflict.others = statements(&pair.siblings).into_iter().flatten().map(|it| it.document).collect();
    conflict.others.dedup();
    if let Some(round) = view.fields.get(REOPENED) {
        conflict.id = conflict_id(&[&conflict.id, &round.to_string()], &[]);
        conflict.cause = Some("a decision was taken back, or two decisions differ".to_owned());
    } else if conflict.cause.is_none() && !pair.opposed.is_empty() {
        conflict.cause = Some(pair.opposed.join(", "));
    }
    conflict
}

/// Applies a resolver to statements. `as_values` applies it as to any other values.
pub(super) fn resolve(
    case: &Case<'_>,
    resolver: Resolver,
    settings: &Settings,
    as_values: impl FnOnce() -> Verdict,
) -> Verdict {
    use Resolver::{DeepMerge, Max, Min, Priority, Rollback, Text, ThreeWay, Union};
    let Some([newer, older]) = statements(case.siblings) else { return as_values() };
    let verdict = match resolver {
        Resolver::Merge => Verdict::Settled(merge(case.field, &older, &newer).into()),
        // As for a field, the state from before the conflict returns.
        Resolver::Discard => choosing::settle_on(case.values().last()),
        Resolver::Prioritize if settings.by.is_empty() => {
            let by = vec![Criterion::Confidence, Criterion::Urgency];
            choosing::prioritize(case, &Settings { by, ..Settings::default() })
        }
        Max | Min | Union | DeepMerge | Priority | ThreeWay | Text | Rollback => {
            Verdict::Unable("it does not apply to statements: use merge, prioritize, discard or keep_all".to_owned())
        }
        _ => as_values(),
    };
    verdict
        .value()
        .and_then(|value| KnowledgeDecision::from_value(value, case.siblings).err())
        .map_or(verdict, Verdict::Unable)
}

/// One text for two statements. Of duplicates, the longer one stays, because it may have another detail.
fn merge(class: &str, older: &Statement, newer: &Statement) -> String {
    let text = |it: &Statement| if older.document == newer.document { it.content.clone() } else { it.sentence() };
    let bare = |it: &Statement| text(it).trim_end_matches(['.', ' ', '\n']).to_owned();
    let includes = |long: &Statement, short: &Statement| {
        let words = |it: &Statement| format!(" {} ", bare(it)).replace(". ", " ").replace(", ", " ");
        words(long).contains(&words(short))
    };
    if class == Class::Contradiction.name() {
        let claim = |it: &Statement| match it.sources.join(", ") {
            sources if sources.is_empty() => bare(it),
            sources => format!("{} (according to {sources})", bare(it)),
        };
        format!("{}. Or: {}.", claim(older), claim(newer))
    } else if class == Class::Duplicate.name() || includes(newer, older) || includes(older, newer) {
        std::cmp::max_by_key(text(newer), text(older), String::len)
    } else {
        format!("{}. {}", bare(older), text(newer))
    }
}
