//! Turns a write with preconditions or a patch into a plain [`Write`].

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::patch::apply_patch;
use folkmoot_core::document::{Address, DocumentView, Edit, Schema, Write, path};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::vms;
use json_patch::PatchOperation;
use serde_json::{Map, Value as Json};

use super::conflicts::COLLECTION;

use super::read::{Copied, Shown, show};
use super::write::{DocumentWrite, IfMatch, Missing, WriteBody, WriteError};
use crate::Node;

/// The maximum size of a document's JSON text after a JSON Patch. A request has the same limit.
const PATCHED_BYTES_MAX: usize = 8 << 20;

/// Fields, each with an optional key inside it.
type Named = BTreeSet<(String, Option<String>)>;

/// Refuses writes of a frozen field, unless they come with the decision that resolves its conflict.
pub(crate) fn refuse_frozen(
    replica: &Replica,
    index: usize,
    write: &DocumentWrite,
    all: &[DocumentWrite],
) -> Result<(), WriteError> {
    let settles =
        |id: &str| all.iter().any(|other| other.address.collection() == COLLECTION && other.address.id() == id);
    let shown = LazyCell::new(|| replica.view(write.address.as_str()).map(|view| view.fields).unwrap_or_default());
    for conflict in replica.conflicts().of(write.address.as_str()).iter().filter(|conflict| conflict.is_frozen()) {
        let register = conflict.field.as_deref().unwrap_or_default();
        let schema = replica.schema(write.address.collection()).0;
        let names = |field: &str| path::field(register) == schema.current_name(field);
        let touches = match &write.body {
            WriteBody::Edits(edits) => edits.iter().any(|edit| names(edit.field())),
            WriteBody::MergePatch(Json::Object(patch)) => patch.keys().any(|field| names(field)),
            WriteBody::JsonPatch(patch) => patch.0.iter().any(|step| {
                let moved = if let PatchOperation::Move(step) = step { Some(&*step.from) } else { None };
                let mut places = moved.into_iter().chain([step.path()]);
                // An empty path stands for the whole document.
                places.any(|place| place.tokens().next().is_none_or(|field| names(&field.decoded())))
            }),
            WriteBody::Put(fields) | WriteBody::Replace(fields) | WriteBody::Restore(fields) => {
                let given = |field: &str| schema.names(field).find_map(|name| fields.get(name));
                shown.iter().any(|(field, value)| names(field) && given(field) != Some(value))
            }
            WriteBody::MergePatch(_) | WriteBody::Delete => true,
        };
        if touches && !settles(&conflict.id) {
            let (address, field, id) = (write.address.clone(), register.to_owned(), conflict.id.clone());
            return Err(WriteError::Frozen { index, address, field, id });
        }
    }
    Ok(())
}

/// Gives access to a document as it was before a write.
pub(crate) struct Before<'a> {
    pub exists: bool,
    pub schema: Arc<Schema>,
    /// The document as readers see it.
    pub shown: Box<dyn Fn() -> Option<Shown> + 'a>,
    /// Its fields before their conflicts are resolved.
    pub merged: Box<dyn Fn() -> Option<DocumentView> + 'a>,
}

impl<'a> Before<'a> {
    pub fn here(replica: &'a Replica, name: &'a str, now: Now) -> Self {
        let document = replica.state().document(name);
        Self {
            exists: replica.state().is_visible(name),
            schema: replica.schema(collection_of(name)).0.clone(),
            shown: Box::new(move || show(replica, name, document?, now)),
            merged: Box::new(move || replica.merged(name, document?)),
        }
    }

    /// Reads a copy, without the replica's lock. `copied` is `None` if the write does not read the document.
    pub fn copied(node: &'a Node, address: &Address, exists: bool, copied: Option<&'a Copied>) -> Self {
        Self {
            exists,
            schema: node.schema_of(address.collection()),
            shown: Box::new(move || node.inner.show_copied(copied?, node.now())),
            merged: Box::new(move || copied?.merged()),
        }
    }
}

/// Checks the preconditions of a write, and applies its patch. `body` is a copy of `write.body`. Copy a large body
/// before you lock the replica.
pub(crate) fn resolve(
    before: &Before<'_>,
    index: usize,
    write: &DocumentWrite,
    body: WriteBody,
    created_before: bool,
) -> Result<Write, WriteError> {
    let address = &write.address;
    // A large document is slow to read, so it is read at most once.
    let view = LazyCell::new(&before.shown);
    let exists = before.exists || created_before;
    let etag = || view.as_ref().map(|shown| shown.etag.clone());
    let meets = match &write.if_match {
        None => true,
        Some(IfMatch::Any) => exists,
        Some(IfMatch::Tags(tags)) => etag().is_some_and(|etag| tags.contains(&etag)),
    };
    if !meets || write.create_only && exists {
        return Err(WriteError::Precondition { index, address: address.clone(), etag: etag() });
    }
    let create = write.missing == Missing::Create;
    if !exists && !create && !matches!(write.body, WriteBody::Put(_)) {
        return Err(WriteError::NotFound { index, address: address.clone() });
    }
    let refused = |reason: String| WriteError::Patch { index, reason: format!("{address}: {reason}") };
    if created_before && matches!(write.body, WriteBody::JsonPatch(_) | WriteBody::MergePatch(_)) {
        let reason = "a patch in a batch cannot build on an earlier write of the same batch: combine the two writes";
        return Err(refused(reason.to_owned()));
    }
    let shown = || view.as_ref().map(|shown| shown.view.clone()).unwrap_or_default();
    match body {
        WriteBody::Put(fields) if exists && address.collection() == vms::COLLECTION => {
            Ok(Write::Put(vms::put_over(fields, &shown().fields)))
        }
        WriteBody::Put(fields) => Ok(Write::Put(fields)),
        WriteBody::Edits(edits) if create => Ok(Write::Upsert(edits)),
        WriteBody::Edits(edits) => Ok(Write::Edits(edits)),
        WriteBody::Delete => Ok(Write::Delete),
        body => {
            let body = body.with_current_names(&before.schema).map_err(|error| WriteError::Plan { index, error })?;
            let (named, shown) = (named(&body), shown());
            let mut fields = patched(body, &shown).map_err(refused)?;
            let mut repeated = repeated(named, &fields, &shown);
            if !shown.siblings.is_empty() {
                let merged = (before.merged)().map(|merged| merged.fields).unwrap_or_default();
                repeated.extend(hidden_changes(&fields, &shown, &merged));
                keep_merged(&mut fields, &shown, &merged);
            }
            Ok(match write.body {
                WriteBody::Restore(_) => Write::Restore(fields),
                _ if exists => Write::Replace(fields, repeated),
                _ => Write::Put(fields),
            })
        }
    }
}

/// The fields of a document after a patch or a replacement.
fn patched(patch: WriteBody, shown: &DocumentView) -> Result<Map<String, Json>, String> {
    let mut json = Json::Object(shown.fields.clone());
    match patch {
        WriteBody::JsonPatch(patch) => apply_patch(&mut json, &patch, PATCHED_BYTES_MAX)?,
        WriteBody::MergePatch(patch) => json_patch::merge(&mut json, &patch),
        WriteBody::Put(fields) | WriteBody::Replace(fields) | WriteBody::Restore(fields) => return Ok(fields),
        WriteBody::Edits(_) | WriteBody::Delete => {}
    }
    match json {
        Json::Object(fields) => Ok(fields),
        _ => Err("the result of the patch is not a JSON object".to_owned()),
    }
}

/// Returns edits for the values that a patch sets but does not change. Normally, a patch writes only differences. But
/// an unchanged value must be written if this resolves a conflict, renews a time to live, or replaces a default.
fn repeated(named: Named, patched: &Map<String, Json>, shown: &DocumentView) -> Vec<Edit> {
    let mut edits = Vec::new();
    for (field, key) in named {
        let is_settled = |key: Option<&str>| !shown.siblings.contains_key(&*path::join(&field, key));
        let path = key.clone().filter(|key| !is_settled(Some(key)));
        let (value, before) = (patched.get(&field), shown.fields.get(&field));
        let edit = match (path, value) {
            (_, None) => continue,
            _ if shown.decided.contains(&field) => continue,
            (Some(_), Some(value)) => {
                let key = key.unwrap_or_default();
                let same = value.get(&key).filter(|value| before.and_then(|before| before.get(&key)) == Some(*value));
                same.cloned().map(|value| Edit::SetKey { field, key, value })
            }
            (None, Some(value))
                if !is_settled(None) || shown.ttl_ms.contains_key(&field) || shown.defaulted.contains(&field) =>
            {
                (before == Some(value)).then(|| Edit::Set { field, value: value.clone() })
            }
            _ => None,
        };
        edits.extend(edit);
    }
    edits
}

/// Returns edits for the registers that a patch changes from the result of a resolver to the value in `merged`. The
/// planner knows only `merged`, so it would see no change.
fn hidden_changes(patched: &Map<String, Json>, shown: &DocumentView, merged: &Map<String, Json>) -> Vec<Edit> {
    let edit = |register: &String| {
        let (field, key) = path::split(register);
        let [new, old, stored] = [patched, &shown.fields, merged].map(|fields| path::get(fields, register));
        let value = new.filter(|_| new != old && new == stored)?.clone();
        Some(match key {
            Some(key) => Edit::SetKey { field: field.into(), key: key.into(), value },
            None => Edit::Set { field: field.into(), value },
        })
    };
    shown.siblings.keys().filter_map(edit).collect()
}

/// The fields that a patch sets. If the patch sets a key inside a field, the result also names that key.
fn named(patch: &WriteBody) -> Named {
    match patch {
        WriteBody::MergePatch(Json::Object(patch)) => {
            let named = patch.iter().flat_map(|(field, value)| match value {
                Json::Null => Vec::new(),
                Json::Object(keys) if !keys.is_empty() => {
                    let keys = keys.iter().filter(|(_, value)| !value.is_null());
                    keys.map(|(key, _)| (field.clone(), Some(key.clone()))).collect()
                }
                _ => vec![(field.clone(), None)],
            });
            named.collect()
        }
        WriteBody::JsonPatch(patch) => {
            let writes = |step: &&PatchOperation| !matches!(step, PatchOperation::Remove(_) | PatchOperation::Test(_));
            let place = |step: &PatchOperation| {
                let mut tokens = step.path().tokens().map(|token| token.decoded().into_owned());
                Some((tokens.next()?, tokens.next()))
            };
            patch.0.iter().filter(writes).filter_map(place).collect()
        }
        _ => BTreeSet::new(),
    }
}

/// `shown` has the values after conflict resolution, and `merged` has the values before it. If the patch did not change
/// a register, this function replaces it with the value from `merged`. Without this step, the write would store a
/// resolver's choice as if the client had written it. A register that has changed in any part is written as a whole.
fn keep_merged(patched: &mut Map<String, Json>, shown: &DocumentView, merged: &Map<String, Json>) {
    for register in shown.siblings.keys() {
        let (field, key) = path::split(register);
        let [old, stored] = [&shown.fields, merged].map(|fields| path::get(fields, register));
        let new = patched.get_mut(&*field).and_then(|value| match key {
            Some(key) => value.get_mut(key),
            None => Some(value),
        });
        if let (Some(new), Some(stored)) = (new.filter(|new| Some(&**new) == old), stored) {
            new.clone_from(stored);
        }
    }
}
