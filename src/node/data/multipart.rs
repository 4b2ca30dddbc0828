//! Imports or restores a document that is too large for one write, by splitting it into several writes, called *parts*.
//!
//! Each part adds or replaces some values. Only the last write removes values. So readers always see the entries that
//! both the old and the new state have, even after a crash. A part consists of edits, so its cost does not depend on
//! the size of the document.

use std::collections::BTreeSet;

use folkmoot_core::crdt::{Family, FieldKind};
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::patch::text_bytes;
use folkmoot_core::document::{Address, CellKey, CellRef, Document, Edit, Schema};
use serde_json::{Map, Value as Json};

use super::import::{ImportError, has_changed};
use crate::data::DataNode;
use crate::data::import::{current_fields, decided_fields, restore_fields};
use crate::data::past::resolve_copy;
use crate::data::write::{TRIES_MAX, WriteError};
use crate::runtime::replica_lock::block_in_place;

/// The approximate size of a part.
const PART_BYTES: usize = 4 << 20;
/// Each edit counts as its content plus this size, so a part has at most 26,215 edits. An edit usually has one or two
/// ops, and a transaction can have 65,536.
const EDIT_BYTES: usize = 160;
/// If edits cannot write a part, the whole document is written. This limit keeps the total time linear.
const WHOLE_WRITES_MAX: usize = 16;
/// Each edit of a map or a set reads the values of other types in its field. Above this size, edits are too slow.
const OTHER_TYPES_BYTES_MAX: usize = 1 << 10;

type Fields = Map<String, Json>;

/// Like [`restore_fields`], for a document of any size. The fields in `untouched` keep their current values.
pub(crate) async fn restore_document(
    node: &DataNode,
    address: &Address,
    wanted: &Fields,
    untouched: &BTreeSet<String>,
    expected: Option<&Fields>,
) -> Result<(), ImportError> {
    let mut stays = decided_fields(node, address);
    stays.extend(untouched.iter().cloned());
    match restore_fields(node, address, wanted, &mut stays, expected).await {
        Err(ImportError::Write(WriteError::TooLarge { .. })) => {
            write_in_parts(node, address, wanted, stays, expected, PART_BYTES).await
        }
        written => written,
    }
}

/// After the first part, each error is an [`ImportError::Partial`].
async fn write_in_parts(
    node: &DataNode,
    address: &Address,
    wanted: &Fields,
    kept_fields: BTreeSet<String>,
    expected: Option<&Fields>,
    part_bytes: usize,
) -> Result<(), ImportError> {
    let known = copy_of(node, address);
    let mut writer =
        MultipartWriter { node, address, kept_fields, known, is_guarded: expected.is_some(), has_written: false };
    let here = writer.fields_of(&writer.known);
    if expected.is_some_and(|expected| has_changed(address, &writer.kept_fields, expected, &here)) {
        return Err(ImportError::Contended(address.clone()));
    }
    let written = writer.write_all(&here, wanted, part_bytes).await;
    written.map_err(|error| if writer.has_written { error.after_write(address) } else { error })
}

/// The copy shares its pages with the original. It is empty if the document does not exist.
fn copy_of(node: &DataNode, address: &Address) -> Document {
    node.inner.replica.read().state().document(address.as_str()).cloned().unwrap_or_default()
}

/// Writes one large document of an import or a restore in several transactions, and remembers its state between them.
struct MultipartWriter<'a> {
    node: &'a DataNode,
    address: &'a Address,
    /// The fields that keep their current values.
    kept_fields: BTreeSet<String>,
    /// The document after the last part.
    known: Document,
    /// If true, a part fails with [`ImportError::Contended`] after a change by another writer.
    is_guarded: bool,
    has_written: bool,
}

impl MultipartWriter<'_> {
    async fn write_all(&mut self, here: &Fields, wanted: &Fields, part_bytes: usize) -> Result<(), ImportError> {
        let node = self.node;
        let address = self.address;
        let schema = node.schemas().get(address.collection()).0;
        let slow = block_in_place(|| slow_fields(&schema, &self.known, wanted));
        // Only `restore_fields` protects the fields of a running VM, of a worker and of a revoked token.
        let is_protected = CollectionProperty::OwnFields.holds_for(address.collection());
        let mut edits = differences(&schema, here, wanted);
        let mut whole_writes = 0;
        while let Some(mut part) = block_in_place(|| take_part(address, &mut edits, part_bytes)) {
            part.retain(|edit| !self.kept_fields.contains(edit.field()));
            let is_slow = is_protected || part.iter().any(|edit| slow.contains(edit.field()));
            if part.is_empty() || !is_slow && self.edit(&part).await? {
                continue;
            }
            whole_writes += 1;
            if whole_writes > WHOLE_WRITES_MAX {
                return Err(ImportError::Partial { address: address.clone(), cause: None });
            }
            self.write(&edited(current_fields(node, address), part)).await?;
        }
        self.write(wanted).await
    }

    /// Returns false if a field refuses its edit. Then nothing was written.
    async fn edit(&mut self, part: &[Edit]) -> Result<bool, ImportError> {
        for _ in 0..TRIES_MAX {
            let now = copy_of(self.node, self.address);
            if self.is_guarded
                && !now.ptr_eq(&self.known)
                && has_changed(self.address, &self.kept_fields, &self.fields_of(&self.known), &self.fields_of(&now))
            {
                break;
            }
            match self.node.apply_if_unchanged(self.address, &now, part).await {
                Ok(Some(after)) => {
                    self.known = after;
                    self.has_written = true;
                    return Ok(true);
                }
                Ok(None) => {}
                Err(WriteError::Plan { .. } | WriteError::Frozen { .. }) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
        Err(ImportError::Contended(self.address.clone()))
    }

    /// Writes the whole document.
    async fn write(&mut self, fields: &Fields) -> Result<(), ImportError> {
        let expected = self.is_guarded.then(|| self.fields_of(&self.known));
        restore_fields(self.node, self.address, fields, &mut self.kept_fields, expected.as_ref()).await?;
        self.known = copy_of(self.node, self.address);
        self.has_written = true;
        Ok(())
    }

    fn fields_of(&self, copy: &Document) -> Fields {
        resolve_copy(self.node, self.address.as_str(), copy).map(|resolved| resolved.view.fields).unwrap_or_default()
    }
}

/// The type in which a field stores each entry of `value` separately. `None` if it stores `value` as a whole.
fn container(schema: &Schema, field: &str, value: &Json) -> Option<FieldKind> {
    let Some(kind) = schema.field(field).map(|field| field.kind).filter(|kind| kind.fits(value)) else {
        return value.is_object().then_some(FieldKind::Map);
    };
    match kind.family() {
        Family::Set | Family::Map => Some(kind),
        Family::Existence
        | Family::Counter
        | Family::Register(_)
        | Family::Collaborative(_)
        | Family::Quorum
        | Family::Object => None,
    }
}

/// The maps and sets for which each edit reads the whole field: those with a time to live, or with large values of
/// another type.
fn slow_fields(schema: &Schema, document: &Document, wanted: &Fields) -> BTreeSet<String> {
    let is_slow = |field: &str, kind: FieldKind| {
        let is_other = |cell: &CellRef<'_>| CellKey::decode(cell.key).is_none_or(|key| key.tag != kind.tag());
        let others = schema.cells_of(document, field).filter(is_other).map(|cell| cell.packed.len());
        schema.field(field).is_some_and(|field| field.ttl_ms.is_some()) || others.sum::<usize>() > OTHER_TYPES_BYTES_MAX
    };
    let slow =
        wanted.iter().filter(|(field, value)| container(schema, field, value).is_some_and(|it| is_slow(field, it)));
    slow.map(|(field, _)| field.clone()).collect()
}

type Edits<'a> = Box<dyn Iterator<Item = Edit> + Send + 'a>;

/// The edits that write the values of `wanted` which differ from `here`.
fn differences<'a>(schema: &'a Schema, here: &'a Fields, wanted: &'a Fields) -> Edits<'a> {
    let differing = wanted.iter().filter(move |(field, value)| here.get(*field) != Some(*value));
    Box::new(differing.flat_map(move |(field, value)| -> Edits<'a> {
        let old = here.get(field);
        match (container(schema, field, value), value) {
            (Some(_), Json::Object(entries)) if !entries.is_empty() => {
                let new = entries.iter().filter(move |(key, value)| old.and_then(|old| old.get(*key)) != Some(*value));
                Box::new(new.map(move |(key, value)| Edit::SetKey {
                    field: field.clone(),
                    key: key.clone(),
                    value: value.clone(),
                }))
            }
            (Some(_), Json::Array(elements)) if !elements.is_empty() => {
                let old = old.and_then(Json::as_array).into_iter().flatten();
                let mut known: BTreeSet<String> = old.map(Json::to_string).collect();
                let new = elements.iter().filter(move |element| known.insert(element.to_string()));
                Box::new(new.map(move |element| Edit::Add { field: field.clone(), value: element.clone() }))
            }
            _ => Box::new(std::iter::once(Edit::Set { field: field.clone(), value: value.clone() })),
        }
    }))
}

/// Returns `None` after the last part.
fn take_part(address: &Address, edits: &mut Edits<'_>, part_bytes: usize) -> Option<Vec<Edit>> {
    let mut part = Vec::new();
    let mut bytes = 0;
    while bytes < part_bytes {
        let Some(edit) = edits.next() else { break };
        bytes += EDIT_BYTES + address.as_str().len() + edit.field().len();
        bytes += match &edit {
            Edit::SetKey { key, value, .. } => key.len() + text_bytes(value),
            Edit::Set { value, .. } | Edit::Add { value, .. } => text_bytes(value),
            _ => 0,
        };
        part.push(edit);
    }
    (!part.is_empty()).then_some(part)
}

/// Applies a part to the fields of a document.
fn edited(mut fields: Fields, part: Vec<Edit>) -> Fields {
    for edit in part {
        match (fields.entry(edit.field()).or_insert(Json::Null), edit) {
            (Json::Object(entries), Edit::SetKey { key, value, .. }) => _ = entries.insert(key, value),
            (Json::Array(elements), Edit::Add { value, .. }) => elements.push(value),
            (other, Edit::SetKey { key, value, .. }) => *other = Json::Object(Map::from_iter([(key, value)])),
            (other, Edit::Add { value, .. }) => *other = Json::Array(vec![value]),
            (other, Edit::Set { value, .. }) => *other = value,
            _ => {}
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use serde_json::json;

    use super::*;
    use crate::Node;
    use crate::data::import::differing_fields;
    use crate::data::past::tests::{now, put};

    fn keys(len: usize, value: u8) -> Fields {
        (0..len).map(|n| (format!("k{n}"), json!(value))).collect()
    }

    #[tokio::test]
    #[ignore = "slow"]
    async fn no_version_of_a_large_import_or_restore_lacks_a_shared_entry() {
        let node = Node::builder().start().await.unwrap();
        let address: Address = "c/big".parse().unwrap();
        // The time to live makes the first part a write of the whole document. The other parts are edits.
        let types = json!({ "aging": { "type": "map", "ttl_ms": 3_600_000 }, "set": { "type": "orset" } });
        put(&node, "schemas/c", json!({ "definition": { "fields": types } })).await;
        let old = json!({ "aging": keys(9, 1), "map": keys(40_001, 1), "set": Vec::from_iter(0..15_000), "gone": 1 });
        let new = json!({ "aging": keys(9, 2), "map": keys(40_000, 2), "set": Vec::from_iter(1..42_000) });
        put(&node, "c/big", old).await;
        let from = now(&node);
        let wanted = new.as_object().unwrap();
        assert_eq!(node.import(&address, wanted.clone()).await, Ok(Vec::new()));
        let at = now(&node);
        put(&node, "c/big", json!({ "aging": keys(9, 3), "map": keys(40_000, 3), "set": Vec::from_iter(0..15_000) }))
            .await;
        let request = serde_json::from_value(json!({ "documents": "c/big", "at": at })).unwrap();
        assert_eq!(node.history().restore(&request).await.unwrap().left_alone_count, 0);
        assert!(differing_fields(wanted, &current_fields(node.data(), &address)).is_empty());

        let mut versions = node.history().replay("c/", &from.parse().unwrap()).await.unwrap().0;
        let mut count = 0;
        while let Some(version) = versions.next().await {
            let fields = version.unwrap().document.unwrap().view.fields;
            assert!(fields["map"].as_object().unwrap().len() >= 40_000);
            assert!(fields["set"].as_array().unwrap().len() >= 15_000);
            count += 1;
        }
        assert!((7..=12).contains(&count), "{count} versions");
    }

    #[tokio::test]
    async fn a_write_that_stops_after_a_part_says_that_it_is_partial() {
        let node = Node::builder().start().await.unwrap();
        let address: Address = "c/a".parse().unwrap();
        let types = json!({ "aging": { "type": "map", "ttl_ms": 3_600_000 } });
        put(&node, "schemas/c", json!({ "definition": { "fields": types } })).await;

        // With parts of one byte, each edit is a part.
        let slow = Map::from_iter([("aging".to_owned(), Json::Object(keys(WHOLE_WRITES_MAX + 1, 1)))]);
        let stopped = write_in_parts(node.data(), &address, &slow, BTreeSet::new(), None, 1).await;
        assert_eq!(stopped, Err(ImportError::Partial { address: address.clone(), cause: None }));
        assert_eq!(write_in_parts(node.data(), &address, &slow, BTreeSet::new(), None, 1).await, Ok(()));
        assert!(differing_fields(&slow, &current_fields(node.data(), &address)).is_empty());

        // No write can set `b`. The second attempt fails in its first part, because `a` is already written.
        let huge = Map::from_iter([("a".to_owned(), json!(1)), ("b".to_owned(), json!("x".repeat(17 << 20)))]);
        for is_partial in [true, false] {
            let error = write_in_parts(node.data(), &address, &huge, BTreeSet::new(), None, 1).await.unwrap_err();
            let said = error.to_string();
            assert_eq!(said.starts_with("c/a is only partly written"), is_partial, "{said}");
            assert_eq!(said.contains("nothing was written"), !is_partial, "{said}");
        }
    }

    #[test]
    fn the_parts_contain_each_difference_once() {
        let fields = |len| Map::from_iter([("map".to_owned(), Json::Object(keys(len, 1)))]);
        let schema = Schema::default();
        let here = fields(10_000);
        let wanted = fields(70_000);
        let address = "c/big".parse().unwrap();
        let mut edits = differences(&schema, &here, &wanted);
        let lens: Vec<_> =
            std::iter::from_fn(|| take_part(&address, &mut edits, PART_BYTES)).map(|part| part.len()).collect();
        assert_eq!((lens.len(), lens.iter().sum::<usize>()), (3, 60_000));
    }

    #[tokio::test]
    async fn a_part_of_a_restore_does_not_replace_a_newer_write() {
        let node = Node::builder().start().await.unwrap();
        let address: Address = "c/a".parse().unwrap();
        let kept_fields = BTreeSet::new();
        let known = Document::default();
        let mut writer = MultipartWriter {
            node: node.data(),
            address: &address,
            kept_fields,
            known,
            is_guarded: true,
            has_written: false,
        };
        let part = [Edit::Set { field: "v".to_owned(), value: json!("past") }];
        assert_eq!(writer.edit(&part).await, Ok(true));
        put(&node, "c/a", json!({ "v": "newer" })).await;
        assert_eq!(writer.edit(&part).await, Err(ImportError::Contended(address.clone())));
    }
}
