//! Decides whether the node can take a large request, before its JSON is parsed into a [tree](crate::runtime::trees).

use folkmoot_core::crdt::value::VALUE_BYTES_MAX;
use folkmoot_core::document::{Address, PlanError};

use crate::WriteError;
use crate::data::DataNode;
use crate::runtime::trees::BodyShare;

/// The memory budget of the node, in bytes.
pub fn memory_budget(node: &DataNode) -> usize {
    node.inner.memory.bytes
}

/// Waits until the node has room for a tree of this size. Refuses it at once if the node could not hold as many
/// `copies` of it as the request makes.
pub async fn reserve_tree(node: &DataNode, bytes: usize, copies: usize) -> Result<Option<BodyShare>, WriteError> {
    let memory = &node.inner.memory;
    let bytes_max = (memory.bytes_beside_state() / copies).max(memory.trees.pool_bytes);
    if bytes > bytes_max {
        let detail = format!(
            "this JSON has so many values that it would take {} MiB of memory, but this node has room for {} MiB: split \
             it, store long lists as strings, or raise the node's `memory_budget`",
            bytes.div_ceil(1 << 20),
            bytes_max >> 20
        );
        return Err(WriteError::TooLarge { detail });
    }
    Ok(memory.trees.reserve_body(bytes).await)
}

/// Refuses a new value of a field that contains a list with this many bytes, if the planner would refuse it too.
pub fn check_list(node: &DataNode, address: &Address, field: &str, bytes: usize) -> Result<(), PlanError> {
    let declared = node.schema_of(address.collection()).field(field).map(|field| field.kind);
    let has_own_limits = declared.is_some_and(|kind| kind.is_set() || kind.is_collaborative());
    // A set that no schema declares can be written back as a list.
    let stored = node.inner.replica.read().state().document(address.as_str()).map_or(0, |it| it.live_bytes());
    if bytes < VALUE_BYTES_MAX || has_own_limits || stored >= bytes {
        return Ok(());
    }
    // A stored value begins with a byte for its kind.
    Err(PlanError::TooLong { field: field.to_owned(), what: "a value", len: bytes + 1, max: VALUE_BYTES_MAX })
}
