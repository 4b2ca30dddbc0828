//! Classifies documents and collections by their names: *system* ones are only for admins, and *internal* ones, such as
//! messages and the cache, have an interface of their own. Also looks up the names of members by their node ids.

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::collections::{IDEMPOTENCY, WRITE_AUTHORS};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::cache::is_copy;
use folkmoot_fleet::repeats;

/// True if only admins may read and write a collection. The nodes themselves act on these documents.
pub fn is_system(collection: &str) -> bool {
    CollectionProperty::AdminsOnly.holds_for(collection)
}

/// True for the documents that have their own interface: idempotency keys, messages and the cache. Diffs, restores,
/// counts and watches of all documents leave them out.
pub fn is_internal(name: &str) -> bool {
    CollectionProperty::Internal.holds_for(collection_of(name)) || is_copy(name)
}

/// True if the document with this name is a record about requests: of an idempotency key, of a client, or of
/// authors. No watch reports it.
pub fn is_request_record(name: &str) -> bool {
    let is_in = |collection| name.strip_prefix(collection).is_some_and(|rest: &str| rest.starts_with('/'));
    is_in(IDEMPOTENCY) || is_in(repeats::COLLECTION) || is_in(WRITE_AUTHORS)
}

/// The name of a member, or the id of a node that is not a member.
pub(crate) fn member_name(replica: &Replica, node: &NodeId) -> String {
    replica.members().get(node).map_or_else(|| node.to_string(), |member| member.name.clone())
}

/// The names of members, sorted.
pub(crate) fn sorted_member_names(replica: &Replica, nodes: impl Iterator<Item = NodeId>) -> Vec<String> {
    let mut names: Vec<String> = nodes.map(|node| member_name(replica, &node)).collect();
    names.sort();
    names
}
