//! Upgrades a store that has no row `has-data`. Format 4 added this row.
//!
//! Without the row, the replica assumes that a store has the data of its cluster if it knows the voters. But a node
//! learns the voters before its first catch-up ends.

use std::ops::ControlFlow;

use crate::clock::Incarnation;
use crate::document::codec::decode_serde;
use crate::engine::Loaded;
use crate::engine::consensus::{Voter, Voters};
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::store::{Durability, Store, StoreError};

const HAS_DATA: &[u8] = b"has-data";
const VOTERS: &[u8] = b"voters";
const WROTE: &[u8] = b"wrote/";

/// Records that the store lacks the data, unless it has ops of every other voter. Returns true if it wrote this
/// row. The caller must then load the store again.
pub(super) fn mark_if_without_data(store: &mut Store, loaded: &Loaded) -> Result<bool, StoreError> {
    if !loaded.has_data() || row(store, Tree::Quarantine, HAS_DATA)?.is_some() {
        return Ok(false);
    }
    let voters = row(store, Tree::Ballots, VOTERS)?.and_then(|row| decode_serde::<Voters>(&row).ok());
    let mut has_data = voters.is_some();
    for voter in voters.iter().flat_map(Voters::all) {
        // This store needs no ops of its own: the creator of a cluster may have crashed before its first op.
        let is_this_store = row(store, Tree::Quarantine, &[WROTE, &voter.store.0].concat())?.is_some();
        has_data &= is_this_store || has_ops_of(loaded, &voter);
    }
    if has_data {
        return Ok(false);
    }
    tracing::warn!("this store of an older version lacks the writes of a voter, so the node waits for a catch-up");
    let mut rows = WriteBatch::default();
    rows.put(Tree::Quarantine, HAS_DATA, [0]);
    store.apply(&rows, Durability::Durable)?;
    Ok(true)
}

/// Only ops from the voter's own store count, because a voter with a rebuilt store writes before it has the data. A
/// store has the id of the incarnation that created it.
fn has_ops_of(loaded: &Loaded, voter: &Voter) -> bool {
    let creator = loaded.state.replica_table.iter().find(|(_, id)| id.incarnation == Incarnation(voter.store.0));
    creator.is_some_and(|(slot, _)| loaded.state.clock.get(slot) > 0)
}

fn row(store: &Store, tree: Tree, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
    let mut found = None;
    store.scan(tree, &mut |other, value| {
        found = (other == key).then(|| value.to_vec());
        if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::clock::NodeId;
    use crate::document::codec::encode_serde;
    use crate::engine::consensus::StoreId;
    use crate::node::Node;
    use crate::node::open::read_store;
    use crate::store::{self, StoreKind};

    /// Runs a node until its store is flushed. Returns true if the node has the data of its cluster.
    async fn run(dir: &Path, joins: bool) -> bool {
        let builder = Node::builder().data_dir(dir).store(StoreKind::Redb);
        let node = if joins { builder.join("/ip4/127.0.0.1/tcp/1") } else { builder }.start().await.unwrap();
        let has_data = node.lacks_data().is_none();
        node.shutdown().await;
        has_data
    }

    #[tokio::test]
    async fn an_older_store_that_knows_only_the_voters_has_no_data() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        assert_eq!([run(first.path(), false).await, run(second.path(), true).await], [true, false]);
        let stores = [&first, &second].map(|dir| store::open(dir.path(), StoreKind::Redb, None).unwrap());
        let mut rows = WriteBatch::default();
        rows.put(Tree::Ballots, VOTERS, row(&stores[0], Tree::Ballots, VOTERS).unwrap().unwrap());
        rows.remove(Tree::Quarantine, HAS_DATA.to_vec());
        for mut store in stores {
            assert!(row(&store, Tree::Quarantine, HAS_DATA).unwrap().is_some());
            store.apply(&rows, Durability::Durable).unwrap();
        }
        for _ in 0..2 {
            assert_eq!([run(first.path(), false).await, run(second.path(), true).await], [true, false]);
        }
    }

    #[tokio::test]
    async fn an_older_store_without_ops_has_the_data_only_if_it_is_the_only_voter() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), false).await;
        let mut store = store::open(dir.path(), StoreKind::Redb, None).unwrap();
        let mut rows = WriteBatch::default();
        rows.remove(Tree::Quarantine, HAS_DATA.to_vec());
        store.apply(&rows, Durability::Durable).unwrap();
        let mut loaded = read_store(&store).unwrap().finish(0).unwrap();
        loaded.state = Default::default();
        assert!(loaded.has_data() && !mark_if_without_data(&mut store, &loaded).unwrap());

        let mut voters: Voters = decode_serde(&row(&store, Tree::Ballots, VOTERS).unwrap().unwrap()).unwrap();
        voters.set.push(Voter { node: NodeId([255; 32]), store: StoreId([7; 16]) });
        rows.put(Tree::Ballots, VOTERS, encode_serde(&voters));
        store.apply(&rows, Durability::Durable).unwrap();
        assert!(mark_if_without_data(&mut store, &loaded).unwrap());
    }
}
