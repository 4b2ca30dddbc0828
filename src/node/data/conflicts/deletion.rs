//! Undoes the deletion of a document that won over a concurrent edit. It rebuilds the document from the history as it
//! would be without the deletion, and creates it again.

use folkmoot_contract::base::shell;
use folkmoot_core::clock::HybridTime;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::document::{Address, leftovers};
use folkmoot_core::history::archive::Selection;
use folkmoot_fleet::vms;
use serde_json::{Map, Value as Json, json};

use super::super::write::{DocumentWrite, Durability, Missing, WriteBody, WriteError};
use super::list::missing_conflict_error;
use super::record::{into_json_object, record_write};
use super::{ResolveError, Resolved};
use crate::data::past::resolve_copy;
use crate::runtime::replica_lock::block_in_place;
use crate::{Conflicts, Error};

/// An error quotes this many characters of the edits.
const QUOTED_MAX: usize = 1_000;

impl Conflicts {
    /// Creates the document again, as it would be without its deletion.
    pub(super) async fn undo_deletion(
        &self,
        conflict: Conflict,
        by: &str,
        durability: Durability,
    ) -> Result<Resolved, Error> {
        let address = Address::parse(&conflict.document)?;
        let fields = self.fields_without_deletion(&address, &conflict).await?;
        // The creation removes all leftovers. So none may have arrived while the history was read.
        if self.get(&conflict.id)?.is_none() {
            return Err(missing_conflict_error(&self.node, &conflict.id).into());
        }
        let create = DocumentWrite::new(address, WriteBody::Restore(fields.clone()));
        let create = DocumentWrite { create_only: true, missing: Missing::Create, ..create };
        let note = json!({
            "status": "undone", "document": conflict.document, "class": conflict.class, "undone_by": by,
            "undone_ms": self.node.now().wall_ms,
        });
        match self.node.write(vec![create, record_write(&conflict.id, into_json_object(note))?], durability).await {
            Ok(receipt) => Ok(Resolved { conflict, value: fields.into(), receipt: Some(receipt) }),
            Err(WriteError::TooLarge { .. }) => {
                Err(refusal(&conflict, "it is too large for one write. Use `folkmoot restore`, and repeat the edit")
                    .into())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// The fields from the history, with the edits.
    async fn fields_without_deletion(
        &self,
        address: &Address,
        conflict: &Conflict,
    ) -> Result<Map<String, Json>, ResolveError> {
        let name = address.as_str();
        let collection = address.collection();
        let lacks = |what: &str| refusal(conflict, &format!("{what}. Ask another node, or use `folkmoot put`"));
        let deleted = self.node.read_data()?.state().document(name).cloned().unwrap_or_default();
        if !leftovers::is_deleted(&deleted) {
            let cause =
                "another document has its name now. If the edit suits that one, repeat it with `folkmoot patch`";
            return Err(refusal(conflict, cause));
        }
        let stamps = || leftovers::of(&deleted).flat_map(|cell| cell.live_entries()).map(|entry| entry.at);
        let from = stamps().min().unwrap_or(HybridTime(0));
        let until = stamps().max().unwrap_or(HybridTime(0));
        let view = self.node.history().view(&Selection::document(name), from).await;
        let past = view.and_then(|view| block_in_place(|| view.document_without_deletion(name, until)));
        let incomplete = || lacks("this node lacks a part of its history");
        let mut past = past.map_err(|error| lacks(&error.to_string()))?.ok_or_else(incomplete)?;
        leftovers::prefer_edits(collection, &deleted, &self.node.schema_of(collection), &mut past);
        let mut view = resolve_copy(&self.node, name, &past).ok_or_else(incomplete)?.view;
        // Only a quorum writes its fields, and the voters forget them after a deletion.
        view.fields.retain(|name, _| !view.defaulted.contains(name) && !view.decided.contains(name));
        Ok(if collection == vms::COLLECTION { vms::restored(view.fields) } else { view.fields })
    }
}

fn refusal(conflict: &Conflict, cause: &str) -> ResolveError {
    let mut edits = Vec::from_iter(conflict.siblings.iter().map(|edit| edit.value.to_string())).join(", ");
    if let Some((end, _)) = edits.char_indices().nth(QUOTED_MAX) {
        edits.replace_range(
            end..,
            &format!("… (`folkmoot conflicts show {}` shows the rest)", shell::operand(&conflict.id)),
        );
    }
    ResolveError::StaysDeleted { document: conflict.document.clone(), cause: cause.to_owned(), edits }
}
