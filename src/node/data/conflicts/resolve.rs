//! Resolves conflicts, reopens resolved ones, and restores overruled values. Each operation changes only the register
//! that has the conflict. A register is a field or one key of a map.

use folkmoot_core::conflict::case::ResolverInputs;
use folkmoot_core::conflict::detect::COUNTED_REGISTERS_MAX;
use folkmoot_core::conflict::detector::ResolutionContext;
use folkmoot_core::conflict::knowledge::{self, is_knowledge_conflict};
use folkmoot_core::conflict::merge::SIDES_MAX;
use folkmoot_core::conflict::resolver::{CompiledSettings, run_resolver};
use folkmoot_core::conflict::{Case, Class, Conflict, ConflictDetector, Verdict};
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::settings::{Criterion, Settings};
use folkmoot_core::document::{Address, Edit, Sibling, path};
use folkmoot_core::engine::{Now, Replica};
use serde_json::{Map, Value as Json, json};

use super::super::read::resolve_document;
use super::super::write::{DocumentWrite, Durability, IfMatch, Receipt};
use super::list::missing_conflict_error;
use super::record::{ResolutionRecord, into_json_object, record_write, shortened};
use super::{COLLECTION, RecoveryKind, ResolveError};
use crate::{Conflicts, Error};

/// The way in which a person resolves a conflict.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Resolution {
    /// The value of the sibling with this dot.
    Choose(String),
    /// A value that the person supplies.
    Value(Json),
    /// The result of this resolver.
    With(Resolver),
    /// The result of the resolver `prioritize` with these settings.
    Prioritize {
        /// The most important criterion comes first.
        by: Vec<Criterion>,
        /// For the criterion `source`: the sources, the most trusted first.
        order: Vec<String>,
    },
}

/// The result of resolving a conflict, or of a dry run.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Resolved {
    /// The conflict before it was resolved.
    pub conflict: Conflict,
    /// The chosen value.
    pub value: Json,
    /// `None` if this was a dry run and nothing was written.
    pub receipt: Option<Receipt>,
}

/// What to write into the field or map key that has a conflict: one value, or several concurrent values that reopen the
/// conflict.
enum ResolutionEdit {
    /// Sets the value, whatever the register contains.
    Set(Json),
    Siblings(Vec<Json>),
}

/// A value that lost a conflict and that an undo writes back, with its conflict and the record of the undo.
struct OverruledValue {
    conflict: Conflict,
    dot: Option<String>,
    value: Json,
    /// The fields to store in the document `conflicts/<id>`.
    record: Map<String, Json>,
}

impl Conflicts {
    /// Resolves a conflict. A dry run writes nothing.
    pub async fn resolve(
        &self,
        id: &str,
        resolution: &Resolution,
        by: &str,
        dry_run: bool,
        durability: Durability,
    ) -> Result<Resolved, Error> {
        // Read everything under one lock. The etag and the siblings must come from the same version of the document.
        let found = {
            let replica = self.node.read_data()?;
            replica.conflicts().get(id).map(|conflict| {
                let document = &conflict.document;
                let value = chosen_value(&replica, &conflict, resolution)?;
                let etag = etag_of(&replica, document);
                let contested = replica.conflicts().contested_registers(document).min(COUNTED_REGISTERS_MAX);
                Ok::<_, ResolveError>((conflict, value, etag, contested))
            })
        };
        let (conflict, value, etag, contested) = found.ok_or_else(|| missing_conflict_error(&self.node, id))??;
        if is_knowledge_conflict(&conflict.document) {
            knowledge::KnowledgeDecision::from_value(&value, &conflict.siblings).map_err(ResolveError::NoStatement)?;
        }
        let field = conflict.field.clone().unwrap_or_default();
        let decision = json!({
            "status": "resolved", "document": conflict.document, "field": field, "class": conflict.class,
            "siblings": conflict.siblings, "value": value, "shown": conflict.value, "by": by,
            "how": described(resolution), "at_ms": self.node.now().wall_ms, "contested": contested,
            "score": conflict.score,
        });
        let settle = self.edit(&conflict.document, &field, ResolutionEdit::Set(value.clone()), etag)?;
        let mut writes = vec![settle, record_write(id, into_json_object(decision))?];
        writes.extend((self.node.state.hooks.resolution_writes)(&conflict, &value));
        if dry_run {
            self.node.rehearse(writes)?;
            return Ok(Resolved { conflict, value, receipt: None });
        }
        let receipt = self.node.write(writes, durability).await?;
        Ok(Resolved { conflict, value, receipt: Some(receipt) })
    }

    /// Reopens a resolved conflict. The old siblings get new dots, so this is a new conflict with its own id. Returns
    /// that id if this node lists the conflict already.
    pub async fn reopen(&self, id: &str, by: &str, durability: Durability) -> Result<(Receipt, Option<String>), Error> {
        let decision = self.decision(id)?;
        if decision.status != "resolved" && decision.status != "undone" {
            return Err(ResolveError::Reopened { id: id.to_owned(), status: decision.status }.into());
        }
        // Any client can write the document `conflicts/<id>`, so check its content.
        if !(2..=SIDES_MAX).contains(&decision.siblings.len()) {
            return Err(ResolveError::Unlikely { id: id.to_owned(), siblings: decision.siblings.len() }.into());
        }
        let etag = {
            let replica = self.node.inner.replica.read();
            let shown = replica.view(&decision.document);
            let stands = shown.as_ref().and_then(|view| path::get(&view.fields, &decision.field));
            let contested = shown.as_ref().is_some_and(|view| view.siblings.contains_key(&decision.field));
            if contested || stands != Some(&decision.value) {
                let ResolutionRecord { document, field, .. } = decision;
                return Err(ResolveError::WrittenSince { document, field }.into());
            }
            etag_of(&replica, &decision.document)
        };
        let values = decision.siblings.iter().map(|sibling| sibling.value.clone()).collect();
        let document = decision.document.clone();
        let field = decision.field.clone();
        let change = if is_knowledge_conflict(&document) {
            ResolutionEdit::Set(knowledge::reopen_marker(id))
        } else {
            ResolutionEdit::Siblings(values)
        };
        let open = self.edit(&document, &field, change, etag)?;
        let mut reopened = decision.fields;
        reopened.insert("status".into(), "reopened".into());
        reopened.insert("reopened_by".into(), by.into());
        let receipt = self.node.write(vec![open, record_write(id, reopened)?], durability).await?;
        self.node.state.conflicts.on_recovered(RecoveryKind::Reopen);
        let replica = self.node.inner.replica.read();
        let conflict = replica.conflicts().of_register(&document, &field).map(|conflict| conflict.id);
        Ok((receipt, conflict))
    }

    /// Restores an overruled value by a new write. `id` is the id of a current or resolved conflict, or the dot of a
    /// value in the ledger. The argument `dot` selects a value of the conflict. You can omit it if only one value was
    /// overruled. If you omit it for two statements, both return and wait for a person. If an edit lost
    /// against a deletion, the document returns with the edit.
    pub async fn undo(&self, id: &str, dot: Option<&str>, by: &str, durability: Durability) -> Result<Resolved, Error> {
        if let Some(conflict) = self.get(id)?.filter(|conflict| conflict.class == Class::Deletion && dot.is_none()) {
            let undone = self.undo_deletion(conflict, by, durability).await?;
            self.node.state.conflicts.on_recovered(RecoveryKind::Undo);
            return Ok(undone);
        }
        let OverruledValue { conflict, dot, value, record: mut fields } = self.overruled(id, dot)?;
        let field = conflict.field.clone().unwrap_or_default();
        let back = self.edit(&conflict.document, &field, ResolutionEdit::Set(value.clone()), None)?;
        let undone = json!({
            "status": "undone", "document": conflict.document, "field": field, "value": value, "dot": dot,
            "undone_by": by, "undone_ms": self.node.now().wall_ms,
        });
        fields.extend(into_json_object(undone));
        let receipt = self.node.write(vec![back, record_write(&conflict.id, fields)?], durability).await?;
        self.node.state.conflicts.on_recovered(RecoveryKind::Undo);
        Ok(Resolved { conflict, value, receipt: Some(receipt) })
    }

    /// Finds the value to restore: in a current conflict, in a decision, or in the ledger.
    fn overruled(&self, id: &str, dot: Option<&str>) -> Result<OverruledValue, Error> {
        if let Some(conflict) = self.get(id)? {
            check_value_conflict(&conflict)?;
            let (dot, value) =
                value_to_restore(id, &conflict.document, &conflict.siblings, conflict.value.as_ref(), dot)?;
            let record = json!({ "class": conflict.class, "siblings": conflict.siblings, "shown": conflict.value });
            return Ok(OverruledValue { conflict, dot, value, record: into_json_object(record) });
        }
        if let Ok(ResolutionRecord { document, field, siblings, value: decided, fields: mut record, .. }) =
            self.decision(id)
        {
            let (dot, value) = value_to_restore(id, &document, &siblings, Some(&decided), dot)?;
            // The undo replaces `value` in the note. So keep the decided value as `undid`.
            record.insert("undid".to_owned(), decided);
            return Ok(OverruledValue { conflict: Conflict::past(id, &document, &field), dot, value, record });
        }
        let dot = dot.unwrap_or(id);
        let replica = self.node.inner.replica.read();
        let entry = replica.conflicts().ledger().iter().map(|(_, entry)| entry).find(|entry| entry.dot == dot);
        let entry = entry.ok_or_else(|| ResolveError::NotInLedger(dot.to_owned()))?;
        // The ledger has no conflict ids, so derive an id for the document `conflicts/<id>`.
        let name = blake3::hash(format!("{} {} {dot}", entry.document, entry.field).as_bytes());
        let conflict = Conflict::past(&name.to_hex()[..32], &entry.document, &entry.field);
        let value = serde_json::from_str(&entry.value).unwrap_or(Json::Null);
        Ok(OverruledValue { conflict, dot: Some(dot.to_owned()), value, record: Map::new() })
    }

    fn decision(&self, id: &str) -> Result<ResolutionRecord, ResolveError> {
        let none = || ResolveError::NotDecided(id.to_owned());
        let address = Address::new(COLLECTION, id).map_err(|_| none())?;
        let fields = self.node.read(&address)?.document.map(|resolved| resolved.view.fields).ok_or_else(none)?;
        // Parsing fails if the document records no decision. For example, the undo of a ledger value leaves a document
        // without siblings.
        let decision: ResolutionRecord = serde_json::from_value(Json::Object(fields.clone())).map_err(|_| none())?;
        let field = self.node.schema_of(collection_of(&decision.document)).current_register(&decision.field);
        Ok(ResolutionRecord { field, fields, ..decision })
    }

    /// Returns the write that changes one register of a document.
    fn edit(
        &self,
        document: &str,
        register: &str,
        change: ResolutionEdit,
        etag: Option<String>,
    ) -> Result<DocumentWrite, ResolveError> {
        let address = Address::parse(document)?;
        if CollectionProperty::System.holds_for(address.collection()) {
            return Err(ResolveError::System(document.to_owned()));
        }
        let schema = self.node.schema_of(address.collection());
        let register = schema.current_register(register);
        let (field, key) = path::split(&register);
        let field = field.into_owned();
        let key = key.map(str::to_owned);
        // A decision or a ledger row of version 0.2 has no quotes around a field with a dot.
        if key.is_some() {
            let fields = self.node.read(&address)?.document.map(|resolved| resolved.view.fields).unwrap_or_default();
            if !fields.contains_key(&field) && fields.contains_key(&register) {
                return Err(ResolveError::Ambiguous { document: document.to_owned(), path: register });
            }
        }
        let edits = match change {
            ResolutionEdit::Set(value) => schema.overrule(field, key, value),
            ResolutionEdit::Siblings(values) => vec![Edit::Siblings { field, key, values }],
        };
        let if_match = etag.map(|tag| IfMatch::Tags(vec![tag]));
        Ok(DocumentWrite { if_match, ..DocumentWrite::edit(address, edits) })
    }
}

fn etag_of(replica: &Replica, name: &str) -> Option<String> {
    resolve_document(replica, name, replica.state().document(name)?, Now::default()).map(|resolved| resolved.etag)
}

/// The value that a resolution selects.
fn chosen_value(replica: &Replica, conflict: &Conflict, resolution: &Resolution) -> Result<Json, ResolveError> {
    check_value_conflict(conflict)?;
    let (resolver, verdict) = match resolution {
        Resolution::Value(value) => return Ok(statement_with_id(conflict, value).unwrap_or(value).clone()),
        Resolution::Choose(dot) => return Ok(sibling(&conflict.siblings, dot)?.value.clone()),
        Resolution::With(resolver) => (*resolver, try_resolver(replica, conflict, *resolver)),
        Resolution::Prioritize { by, order } => (Resolver::Prioritize, prioritized(replica, conflict, by, order)),
    };
    let unable = |cause: String| ResolveError::Unable { resolver, cause };
    match verdict {
        Verdict::Settled(value) | Verdict::Merged(value, _) => Ok(value),
        Verdict::Unable(cause) => Err(unable(cause)),
        Verdict::Waits(_) => Err(unable("it leaves the decision to a person or to the voters".to_owned())),
    }
}

/// Any other text replaces both statements of a knowledge conflict, but whoever gives an id wants to keep that one.
fn statement_with_id<'a>(conflict: &'a Conflict, id: &Json) -> Option<&'a Json> {
    let statements = conflict.siblings.iter().filter(|_| is_knowledge_conflict(&conflict.document));
    statements.map(|sibling| &sibling.value).find(|statement| statement.get("id") == Some(id))
}

fn prioritized(replica: &Replica, conflict: &Conflict, by: &[Criterion], order: &[String]) -> Verdict {
    let settings =
        Settings { by: by.to_vec(), order: order.iter().map(|it| json!(it)).collect(), ..Settings::default() };
    let case = Case {
        document: &conflict.document,
        field: conflict.field.as_deref().unwrap_or_default(),
        siblings: &conflict.siblings,
        fields: &Map::new(),
        holds: &|_| Ok(()),
        custom_resolvers: &replica.config().custom_resolvers,
        inputs: ResolverInputs::default(),
    };
    let resolve = |()| run_resolver(&case, Resolver::Prioritize, &CompiledSettings::new(&settings));
    settings.check(Resolver::Prioritize).map_or_else(Verdict::Unable, resolve)
}

/// The result of a resolver under the current schema and policies.
fn try_resolver(replica: &Replica, conflict: &Conflict, resolver: Resolver) -> Verdict {
    let name = conflict.document.as_str();
    let merged = replica.state().document(name).and_then(|document| replica.documents().merged(name, document));
    let (Some(view), Some(field)) = (merged, &conflict.field) else {
        return Verdict::Unable("its document does not exist".to_owned());
    };
    let collection = collection_of(name);
    let in_force = ResolutionContext {
        policies: replica.schemas().policies(),
        custom_resolvers: &replica.config().custom_resolvers,
        advisor: replica.schemas().advisor().map(|trained_model| &**trained_model),
        budget: None,
        escalations: None,
    };
    ConflictDetector::new(replica.schemas().of(collection).0).try_resolver(name, field, &view, resolver, in_force)
}

/// Returns an error if the conflict is a deletion, or the violation of a rule.
/// A person can only resolve a conflict between values.
fn check_value_conflict(conflict: &Conflict) -> Result<(), ResolveError> {
    if conflict.class == Class::Deletion {
        return Err(ResolveError::OfDeletion { id: conflict.id.clone(), document: conflict.document.clone() });
    }
    if !conflict.siblings.is_empty() {
        return Ok(());
    }
    let documents = std::iter::once(&conflict.document).chain(&conflict.others).cloned().collect::<Vec<_>>();
    let rule = conflict.rule.clone().unwrap_or_default();
    let cause = conflict.cause.clone().unwrap_or_default();
    Err(ResolveError::OfRule { rule, cause, documents: documents.join(", ") })
}

fn described(resolution: &Resolution) -> Json {
    match resolution {
        Resolution::Choose(dot) => json!({ "choose": dot }),
        Resolution::Value(_) => json!("value"),
        Resolution::With(resolver) => json!({ "resolver": resolver.name() }),
        Resolution::Prioritize { by, order } => json!({ "resolver": "prioritize", "by": by, "order": order }),
    }
}

fn sibling<'s>(siblings: &'s [Sibling], dot: &str) -> Result<&'s Sibling, ResolveError> {
    let none = || ResolveError::NoSuchSibling { dot: dot.to_owned(), known: format_siblings(siblings) };
    siblings.iter().find(|sibling| sibling.dot == dot).ok_or_else(none)
}

/// The dot and the value that an undo writes.
fn value_to_restore(
    id: &str,
    document: &str,
    siblings: &[Sibling],
    shown: Option<&Json>,
    dot: Option<&str>,
) -> Result<(Option<String>, Json), ResolveError> {
    if is_knowledge_conflict(document) && dot.is_none() {
        return Ok((None, knowledge::reopen_marker(id)));
    }
    overruled_sibling(siblings, shown, dot).map(|it| (Some(it.dot.clone()), it.value.clone()))
}

/// Returns the sibling with this dot. If `dot` is `None`, exactly one sibling must be overruled, and that sibling is
/// returned.
fn overruled_sibling<'s>(
    siblings: &'s [Sibling],
    shown: Option<&Json>,
    dot: Option<&str>,
) -> Result<&'s Sibling, ResolveError> {
    if let Some(dot) = dot {
        return sibling(siblings, dot);
    }
    let overruled: Vec<_> = siblings.iter().filter(|sibling| Some(&sibling.value) != shown).collect();
    match &overruled[..] {
        [only] => Ok(*only),
        [] => Err(ResolveError::NothingOverruled),
        several => Err(ResolveError::Several(format_siblings(several.iter().copied()))),
    }
}

/// The dots of siblings, with their values.
fn format_siblings<'s>(siblings: impl IntoIterator<Item = &'s Sibling>) -> String {
    let siblings = Vec::from_iter(siblings);
    let values = Vec::from_iter(siblings.iter().map(|sibling| &sibling.value));
    let each = |sibling: &Sibling| format!("{} ({})", sibling.dot, shortened(&sibling.value, &values));
    siblings.iter().copied().map(each).collect::<Vec<_>>().join(", ")
}
