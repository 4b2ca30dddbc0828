//! Protects the built-in collections, such as the members and the schemas, from requests that would break them. It
//! enforces their [table](folkmoot_core::document::collections) on *plain* writes, which come through the general API
//! for documents, and on quorum decisions and locks. The code that owns such a collection bypasses these checks: it
//! writes with `DataNode::write_as_owner`, or through [`Host`](folkmoot_fleet::Host).

use folkmoot_core::conflict::advisor::TrainedModel;
use folkmoot_core::conflict::policies::ENFORCED_MAX;
use folkmoot_core::conflict::{Policy, parse_policy};
use folkmoot_core::document::address::check_collection;
use folkmoot_core::document::collections::TOKENS;
use folkmoot_core::document::collections::{AllowedWrites, CollectionProperty};
use folkmoot_core::document::{Address, Schema, builtin, collections};
use folkmoot_core::engine::members::gate::LEVEL_OF_0_6;
use folkmoot_core::engine::schemas::{ADVISOR, ADVISOR_MODEL, COLLECTION as SCHEMAS, DEFINITION, POLICIES};
use folkmoot_fleet::write::DefinitionError::{Form, Invalid, Unusable};
use folkmoot_fleet::write::{DefinitionError, Reserved};
use folkmoot_fleet::{cache, messages};
use serde_json::{Map, Value as Json};

use super::schemas;
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::{WriteBody, WriteError};

/// Says whether a write through the general API for documents replaces the whole document, changes a part of it, or
/// deletes it. The rules that protect the built-in collections depend on this.
#[derive(Clone, Copy)]
pub(crate) enum WriteExtent<'a> {
    Whole(&'a Map<String, Json>),
    Part,
    Deletion,
}

impl<'a> From<&'a WriteBody> for WriteExtent<'a> {
    fn from(body: &'a WriteBody) -> Self {
        match body {
            WriteBody::Put(fields) | WriteBody::Restore(fields) => Self::Whole(fields),
            WriteBody::Edits(_) | WriteBody::JsonPatch(_) | WriteBody::MergePatch(_) | WriteBody::Update(_) => {
                Self::Part
            }
            WriteBody::Delete => Self::Deletion,
        }
    }
}

/// Refuses a write that would break a document which the nodes read. `index` is its place in the transaction.
pub(crate) fn check_client_write(
    node: &DataNode,
    index: usize,
    address: &Address,
    write: WriteExtent<'_>,
) -> Result<(), WriteError> {
    let Some((writes, owner)) = write_rule_of(address) else { return Ok(()) };
    match (writes, matches!(write, WriteExtent::Deletion)) {
        (AllowedWrites::Any, _) | (AllowedWrites::OnlyDeletions, true) | (AllowedWrites::NoDeletions, false) => Ok(()),
        (AllowedWrites::Definitions, _) => {
            let checked = check_definition(node, address, write, owner);
            checked.map_err(|error| WriteError::Definition { index, address: address.clone(), error })
        }
        _ => Err(WriteError::Reserved { index, error: Reserved { address: address.clone(), owner } }),
    }
}

/// Refuses a schema that cannot replace the active one. A restore skips this check, because it goes back to an older
/// schema only if the user names it.
pub(crate) fn check_schema_change(
    node: &DataNode,
    index: usize,
    address: &Address,
    write: WriteExtent<'_>,
) -> Result<(), WriteError> {
    let (SCHEMAS, WriteExtent::Whole(fields)) = (address.collection(), write) else { return Ok(()) };
    let Some(new) = fields.get(DEFINITION).and_then(|it| Schema::from_json(&it.to_string()).ok()) else {
        return Ok(());
    };
    let refuse = |cause: String| WriteError::Definition {
        index,
        address: address.clone(),
        error: Unusable(format!("is unchanged: {cause}")),
    };
    let has_enforce = new.rules.iter().any(|rule| rule.enforce.is_some());
    if has_enforce && !node.inner.replica.read().members().is_gate_open(LEVEL_OF_0_6) {
        return Err(refuse("older members could not read `enforce`. Upgrade all members first".to_owned()));
    }
    builtin::check_change(address.id(), &node.schema_of(address.id()), &new).map_err(|cause| refuse(cause.to_string()))
}

fn check_definition(
    node: &DataNode,
    address: &Address,
    write: WriteExtent<'_>,
    owner: &str,
) -> Result<(), DefinitionError> {
    check_name(address)?;
    let text = match write {
        WriteExtent::Deletion => return Ok(()),
        WriteExtent::Part => return Err(Form(format!("can only be replaced as a whole: use {owner}"))),
        WriteExtent::Whole(fields) => fields.get(DEFINITION).filter(|_| fields.len() == 1).map(Json::to_string),
    };
    let text = text.ok_or_else(|| Form(format!("must have exactly one field, `{DEFINITION}`: use {owner}")))?;
    match address.collection() {
        SCHEMAS => Schema::from_json(&text).and_then(|it| schemas::check(address.id(), &it, &text)).map_err(Invalid),
        POLICIES => check_policy(node, address.id(), &parse_policy(&text).map_err(Invalid)?),
        _ => TrainedModel::parse(&text).map(drop).map_err(|why| Unusable(format!("has no valid model: {why}"))),
    }
}

/// Limits the number of rules, because a node may have to check all of them for each conflict.
fn check_policy(node: &DataNode, name: &str, policy: &Policy) -> Result<(), DefinitionError> {
    let expressions = policy.rules.iter().flat_map(|rule| rule.when.iter().chain(&rule.settings.expr));
    schemas::check_expressions(expressions).map_err(|cause| Unusable(format!("is too large: {cause}")))?;
    let rules = policy.rules.len();
    let beside = node.conflicts().rule_count_except(name);
    if rules + beside <= ENFORCED_MAX {
        return Ok(());
    }
    Err(Unusable(format!(
        "does not fit. {rules} rules are too many: the other policies have {beside}, and all policies together \
         can have {ENFORCED_MAX}. Combine rules, or remove a policy"
    )))
}

/// Refuses a plain change of quorum fields that belong to a built-in command.
pub(crate) fn check_decision(address: &Address) -> Result<(), Reserved> {
    let Some((writes, owner)) = write_rule_of(address) else { return Ok(()) };
    let takes_edits = matches!(writes, AllowedWrites::Any | AllowedWrites::NoDeletions);
    if takes_edits && !CollectionProperty::OwnDecisions.holds_for(address.collection()) {
        return Ok(());
    }
    Err(Reserved { address: address.clone(), owner })
}

/// Refuses the direct use of a lock that belongs to a document, such as a VM.
pub(crate) fn check_lock(name: &str) -> Result<(), Reserved> {
    let owned =
        Address::parse(name).ok().filter(|address| CollectionProperty::OwnDecisions.holds_for(address.collection()));
    owned.as_ref().map_or(Ok(()), check_decision)
}

/// The plain writes that a document takes, and its owner. `None` for a document of the user.
pub(crate) fn write_rule_of(address: &Address) -> Option<(AllowedWrites, &'static str)> {
    let row = collections::find(address.collection())?;
    match row.name {
        cache::COLLECTION if !cache::is_copy(address.as_str()) => None,
        // Without the counter, new messages could get numbers that receivers have already passed.
        messages::COLLECTION if address.id() == messages::COUNTER => Some((AllowedWrites::Never, row.owner)),
        _ => Some((row.writes, row.owner)),
    }
}

fn check_name(address: &Address) -> Result<(), DefinitionError> {
    match (address.collection(), address.id()) {
        (SCHEMAS, id) if check_collection(id).is_err() || CollectionProperty::System.holds_for(id) => Err(Form(
            "cannot be a schema: its id must be the name of a collection whose types are not fixed".to_owned(),
        )),
        (ADVISOR, id) if id != ADVISOR_MODEL => {
            Err(Form(format!("is not a model: the only document in `{ADVISOR}` is {ADVISOR}/{ADVISOR_MODEL}")))
        }
        _ => Ok(()),
    }
}

/// The field of a token's document that is false until the token is revoked.
pub(crate) const REVOKED: &str = "revoked";

/// The field that says who revoked the token, and when. The audit of each node reads it.
pub(crate) const REVOCATION: &str = "revocation";

/// True if this field of a document holds the revocation of a token. An import or a restore must not undo it.
pub(crate) fn is_revocation(address: &Address, field: &str, fields: &Map<String, Json>) -> bool {
    address.collection() == TOKENS
        && [REVOCATION, REVOKED].contains(&field)
        && fields.get(REVOKED) == Some(&Json::Bool(true))
}

#[cfg(test)]
mod tests {
    use crate::cluster::lock::RawLock;
    use std::time::Duration;

    use folkmoot_contract::Durability;
    use folkmoot_core::document::Edit;
    use folkmoot_core::document::builtin::builtins;
    use serde_json::json;

    use super::*;
    use crate::data::past::tests::{now, put};
    use crate::{Decision, DocumentWrite, Missing, Node};

    fn write(name: &str, body: WriteBody) -> DocumentWrite {
        DocumentWrite { missing: Missing::Create, ..DocumentWrite::new(name.parse().unwrap(), body) }
    }

    fn fields(value: u8) -> Map<String, Json> {
        Map::from_iter([("v".to_owned(), value.into())])
    }

    #[track_caller]
    fn assert_reserved<T: std::fmt::Debug>(outcome: Result<T, impl ToString>) {
        let said = outcome.unwrap_err().to_string();
        assert!(said.contains("can only be changed by"), "{said}");
    }

    #[test]
    fn the_table_has_each_built_in_schema_and_the_manual_has_the_table() {
        assert!(builtins().keys().all(|name| collections::find(name).is_some()));
        for row in &collections::ALL {
            let kind = if CollectionProperty::AdminsOnly.holds_for(row.name) { "| system" } else { "| built-in" };
            let line =
                include_str!("../../../docs/data/documents.md").lines().find(|line| line.starts_with(kind)).unwrap();
            assert!(line.contains(&format!("`{}`", row.name)), "{}", row.name);
        }
    }

    #[tokio::test]
    async fn no_plain_write_of_an_embedder_changes_a_reserved_document() {
        let node = Node::builder().start().await.unwrap();
        let copy = format!("cache/tool/{:032x}", 7);
        for name in ["mailboxes/a", "capacity/a", "members/a", "replicas/a", "idempotency/a", &copy] {
            let address: Address = name.parse().unwrap();
            for body in [
                WriteBody::Put(fields(1)),
                WriteBody::Update(json_patch::Patch::default()),
                WriteBody::Restore(fields(1)),
                WriteBody::MergePatch(fields(1).into()),
                WriteBody::JsonPatch(json_patch::Patch::default()),
                WriteBody::Edits(vec![Edit::Incr { field: "v".into(), by: 1 }]),
            ] {
                let writes = vec![write("notes/a", WriteBody::Put(fields(1))), write(name, body)];
                assert_reserved(node.write_once(&"key".parse().unwrap(), writes.clone(), Durability::Local).await);
                assert_reserved(node.write(writes, Durability::Local).await);
            }
            assert_reserved(node.collection(address.collection()).unwrap().put(address.id(), &fields(1)).await);
            assert_reserved(node.quorum().decide(&address, &Decision::default()).await);
            // An import takes only the limits of a capacity, and skips a copy.
            let imported = node.import(&address, fields(1)).await;
            assert_eq!(imported.is_ok(), ["capacity/a", &copy].contains(&name), "{name}");
            assert_eq!(node.read(&address).unwrap().document, None);
        }
        assert_eq!(node.list("notes", "", None, 1).unwrap().0, []);
        for name in ["mailboxes/order", "invalidations/all", &format!("members/{}", node.id())] {
            assert_reserved(node.write(vec![write(name, WriteBody::Delete)], Durability::Local).await);
        }
        for name in ["vms/a", "tasks/a", "capacity/a"] {
            let patch = write(name, WriteBody::MergePatch(json!({ "host": "ash" })));
            assert_reserved(node.write(vec![patch], Durability::Quorum).await);
            assert_reserved(
                RawLock::of(node.data(), name).acquire("ada", Duration::from_secs(1), Duration::ZERO).await,
            );
            assert_reserved(RawLock::of(node.data(), name).renew(1).await);
            assert_reserved(RawLock::of(node.data(), name).release(1).await);
        }
    }

    #[tokio::test]
    async fn an_update_an_undo_and_a_restore_leave_a_reserved_document_alone() {
        let node = Node::builder().start().await.unwrap();
        for collection in ["capacity", "replicas"] {
            let name = format!("{collection}/a");
            let typed = node.collection::<Json>(collection).unwrap();
            let set = |value| {
                node.data().write_as_owner(vec![write(&name, WriteBody::Put(fields(value)))], Durability::Local)
            };
            set(1).await.unwrap();
            let at = now(&node);
            set(2).await.unwrap();
            assert_reserved(typed.update("a", |value| value["v"] = 3.into()).await);
            let siblings = [json!({ "dot": "a:1", "replica": "a", "at": 1, "value": 3 })];
            let note =
                json!({ "status": "resolved", "document": name, "field": "v", "value": 2, "siblings": siblings });
            put(&node, "conflicts/forged", note).await;
            assert_reserved(node.conflicts().undo("forged", None, "ada", Durability::Local).await);
            let request = serde_json::from_value(json!({ "documents": name, "at": at })).unwrap();
            assert_eq!(node.history().restore(&request).await.unwrap().left_alone_count, 1);
            assert_eq!(typed.get("a").await.unwrap().unwrap()["v"], 2);
        }
    }

    #[tokio::test]
    async fn an_embedder_cannot_write_a_harmful_definition() {
        let node = Node::builder().start().await.unwrap();
        for (name, definition) in [
            ("schemas/mailboxes", json!({ "fields": {} })),
            ("schemas/capacity", json!({ "fields": { "escrow": { "type": "lww" } } })),
            ("policies/a", json!({ "rules": [] })),
            ("advisor/model", json!({})),
        ] {
            let body = WriteBody::Put(Map::from_iter([(DEFINITION.to_owned(), definition)]));
            let written = node.data().write(vec![write(name, body)], Durability::Local).await;
            assert!(matches!(written, Err(WriteError::Definition { .. })), "{name}: {written:?}");
        }
    }
}
