//! The checks of a local write, in the order in which they run. If one fails, nothing is written. `Client`,
//! `Forced` and `Upkeep` are variants of [`WriteOrigin`], which says who makes the write.
//!
//! | check | refuses a write if | exempt |
//! |---|---|---|
//! | `check_has_data` | the node has no data yet, so that the next checks would judge by an empty state | |
//! | `check_values` | JSON cannot hold the value of an edit | |
//! | `check_request` | its document is reserved, or it is an unusable definition | all but `Client` and `Forced` |
//! | `check_effects` | it is a schema or policy that would delete documents, or affect many | all but `Client` |
//! | `ask_voters` | it deletes a document with decisions, and the voters have not ended them | `Upkeep` |
//! | `check_accepts_writes` | the node has no data yet, is stopping or locked out, or its disk has failed | |
//! | `check_disk_space` | the disk is full | deletions, and small essential writes |
//! | `admit` | the store stays far behind | urgent writes, and those that cannot wait |
//! | `admit_under_locks` | its writer has lost a lock, or no quorum can confirm the write | |
//! | `check_vm_deletions` | it deletes a VM that runs | |
//! | `check_under_lock` | the node has begun to stop, or a repeat of the request came first | |
//! | | it changes a frozen field | `Upkeep` |
//! | `check_fences` | this node has a write of a later holder of its lock | `Upkeep` |
//! | `to_engine_write` | a precondition fails | |
//! | `check_ops` | it lists a VM as stopped that a worker holds | all but `Client` |
//! | | it changes what a task waits for, or invents its clock | all but `Client` and `Forced` |
//! | | it changes a task's `attempts` or `offline`, or sets `offline` too early | all but `Client` and `Forced` |
//! | | it lets a task wait for one that the requester may not read | `Upkeep` |
//! | | it creates a built-in document without a built-in field | all but `Client` and `Forced` |
//! | `check_counter_names` | it starts a counter whose name is a path into another field | |
//! | `check_rules` | it breaks a rule of the schema about one document | restores, and the node's own writes |
//!
//! Then the engine checks its fences, the size and the memory budget. A [sweep](folkmoot_fleet::upkeep::sweep) only
//! removes, so it needs only the checks of the node itself.

use std::sync::atomic::Ordering;

use folkmoot_core::document::collections::{self, CollectionProperty};
use folkmoot_core::document::{Edit, PlanError};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::presence::changes_only_presence;
use folkmoot_fleet::tasks::ATTEMPTS;
use folkmoot_fleet::vms::Vms;

use super::apply::Transaction;
use super::{DocumentWrite, WriteBody, WriteError};
use crate::data::DataNode;
use crate::data::impact::check_effect;
use crate::data::plan::refuse_frozen;
use crate::data::reserved::{check_client_write, check_schema_change};

/// The approximate size of a write in the log, without its values.
const LOGGED_BYTES: usize = 64;
/// A heartbeat or a renewal has at most this size.
const URGENT_BYTES_MAX: usize = 2 << 10;
/// The limit of an essential write on a full disk. The record of an idempotency key has the answer to a whole batch.
const ESSENTIAL_BYTES_MAX: usize = 64 << 10;
const LOCKED_OUT: &str = "this node has an old cluster key, so the key was rotated or the cluster was restored \
                          without it. Its writes might never reach the cluster";

/// Who makes a write: a client, or the node's own code. This decides from which checks the write is exempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOrigin {
    /// A client, or the program that embeds the node.
    Client,
    /// A client that accepts what its schema or policy does to the documents.
    Forced,
    /// The code that owns a built-in collection, and so may write its reserved documents. Also an import or a restore,
    /// which checks each document as a whole before its first write.
    Owner,
    /// An owner that keeps the node's own records, or removes old documents. A frozen field does not stop it.
    Upkeep,
}

impl WriteOrigin {
    /// True for a *plain* write, which a client or an embedding program composes itself.
    pub(super) fn is_client(self) -> bool {
        matches!(self, Self::Client | Self::Forced)
    }
}

impl Transaction {
    pub(super) fn logged_bytes(&self) -> usize {
        self.bytes + self.writes.len() * LOGGED_BYTES
    }

    /// True if the transaction must not wait for the store.
    pub(super) fn is_urgent(&self) -> bool {
        let is_builtin = |write: &DocumentWrite| collections::find(write.address.collection()).is_some();
        self.logged_bytes() <= URGENT_BYTES_MAX && self.writes.iter().all(is_builtin)
    }
}

impl DataNode {
    /// Fails if this node takes no writes at all: not even deletions and essential ones.
    pub(crate) fn check_accepts_writes(&self) -> Result<(), WriteError> {
        self.check_can_write()?;
        Ok(self.check_has_data()?)
    }

    /// Fails if a fault or a stop keeps this node from writing. Its peers are told of these, whereas a wait for the
    /// first data is no fault.
    pub(in crate::data) fn check_can_write(&self) -> Result<(), WriteError> {
        self.check_not_stopping()?;
        if self.inner.is_locked_out() {
            return Err(WriteError::Fenced(LOCKED_OUT.to_owned()));
        }
        if self.inner.forgotten_by.get().is_some() {
            return Err(WriteError::Fenced(crate::RunError::Forgotten.to_string()));
        }
        self.inner.memory.measure();
        self.inner.storage_failure().map_or(Ok(()), |trouble| Err(WriteError::Storage(trouble)))
    }

    /// Fails if the node is stopping, leaving or broken. This check must run again under the replica's lock. Otherwise
    /// a write could come after the last flush.
    pub(in crate::data) fn check_not_stopping(&self) -> Result<(), WriteError> {
        match self.inner.supervisor.check_intact() {
            Err(stopped) if stopped.is_shut_down() => return Err(WriteError::ShuttingDown),
            intact => intact?,
        }
        let is_leaving = self.inner.leave_calls.load(Ordering::SeqCst) > 0;
        if is_leaving || self.inner.is_stopping() { Err(WriteError::ShuttingDown) } else { Ok(()) }
    }
}

/// The planner would refuse such an edit too, but it does not see every edit, such as those that a quorum decides.
pub(super) fn check_values(writes: &[DocumentWrite]) -> Result<(), WriteError> {
    for (index, write) in writes.iter().enumerate() {
        let WriteBody::Edits(edits) = &write.body else { continue };
        for edit in edits {
            if let Edit::NotJson { field, cause } = edit {
                let error = PlanError::NotJson { field: field.clone(), cause: cause.clone() };
                return Err(WriteError::Plan { index, error });
            }
        }
    }
    Ok(())
}

/// Reads the replica, so the caller must not hold its lock.
pub(super) fn check_request(node: &DataNode, origin: WriteOrigin, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    if !origin.is_client() {
        return Ok(());
    }
    writes.iter().enumerate().try_for_each(|(index, write)| {
        check_client_write(node, index, &write.address, (&write.body).into())?;
        // An edit that finds its value in place makes no op, and its success would reveal the hidden value.
        if let WriteBody::Edits(edits) = &write.body
            && node.requester.hides(write.address.as_str(), ATTEMPTS)
            && edits.iter().any(|edit| edit.field() == ATTEMPTS)
        {
            return Err(WriteError::TaskField { index, address: write.address.clone(), field: ATTEMPTS });
        }
        check_schema_change(node, index, &write.address, (&write.body).into())
    })
}

/// Reads whole collections, so it can take seconds.
pub(super) async fn check_effects(node: &DataNode, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    for (index, write) in writes.iter().enumerate() {
        check_effect(node, index, &write.address, (&write.body).into()).await?;
    }
    Ok(())
}

/// Refuses writes while the disk is full. Deletions and small essential writes may still use the reserve of the
/// disk, because a limit must not block its own remedy.
pub(super) fn check_disk_space(node: &DataNode, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    let may_use_reserve = |write: &DocumentWrite| {
        matches!(write.body, WriteBody::Delete) || is_essential(write) && write.body.bytes() <= ESSENTIAL_BYTES_MAX
    };
    match node.inner.disk_shortage() {
        Some(trouble) if !writes.iter().all(may_use_reserve) => Err(WriteError::Storage(trouble)),
        _ => Ok(()),
    }
}

/// Checks the node and its disk, and then waits while the store is behind. Heartbeats, renewals and other small
/// writes to built-in collections never wait.
pub(super) async fn admit(node: &DataNode, transaction: &Transaction) -> Result<(), WriteError> {
    node.check_accepts_writes()?;
    check_disk_space(node, &transaction.writes)?;
    node.admit_under_locks().await?;
    node.inner.bottleneck.record_writer_thread();
    if transaction.is_urgent() {
        return Ok(());
    }
    node.inner.pressure.admit(transaction.logged_bytes()).await
}

/// Refuses to delete a VM that a worker holds. This check takes the replica's lock itself, so the deletion of a VM
/// is never planned under that lock.
pub(super) fn check_vm_deletions(node: &DataNode, writes: &[DocumentWrite]) -> Result<(), WriteError> {
    for (index, write) in writes.iter().enumerate().filter(|(_, write)| write.deletes_vm()) {
        // A node that restarted or is cut off does not know the lease. The VM may still run.
        let vm = Vms::on(node.clone()).get(write.address.id());
        if let Some(host) = vm.ok().filter(|vm| vm.is_held()).and_then(|vm| vm.host) {
            return Err(WriteError::Runs { index, address: write.address.clone(), host });
        }
    }
    Ok(())
}

/// The checks that must run in the step that applies the writes.
pub(super) fn check_under_lock(
    node: &DataNode,
    replica: &Replica,
    transaction: &Transaction,
) -> Result<(), WriteError> {
    let Transaction { writes, origin, .. } = transaction;
    node.check_not_stopping()?;
    node.keyed.as_ref().map_or(Ok(()), |keyed| keyed.check_new(node, replica, writes))?;
    if *origin == WriteOrigin::Upkeep {
        return Ok(());
    }
    writes.iter().enumerate().try_for_each(|(index, write)| refuse_frozen(replica, index, write, writes))
}

/// True if the node needs this write even on a full disk. The others still count such a node as live, so they trust
/// what it last wrote about its workers and agents. It must therefore be able to record that one of them has stopped
/// its heartbeats, also in the collection of the tasks, where the agents are.
fn is_essential(write: &DocumentWrite) -> bool {
    CollectionProperty::Essential.holds_for(write.address.collection())
        || matches!(&write.body, WriteBody::Edits(edits) if changes_only_presence(write.address.as_str(), edits))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use folkmoot_core::document::{Address, Edit, Write};
    use folkmoot_core::engine::Now;
    use folkmoot_fleet::Host;
    use folkmoot_fleet::presence::PresenceFields;
    use folkmoot_fleet::workers::WorkerSpec;
    use futures::FutureExt;
    use serde_json::{Map, Value as Json};

    use super::*;
    use crate::{Durability, Missing, Node};
    use folkmoot_fleet::upkeep::sweep::{SweepStep, delete, sweep_step};

    fn address(name: &str) -> Address {
        name.parse().unwrap()
    }

    fn fields(bytes: usize) -> Map<String, Json> {
        Map::from_iter([("v".to_owned(), "x".repeat(bytes).into())])
    }

    fn put(name: &str, bytes: usize) -> Vec<DocumentWrite> {
        vec![DocumentWrite::new(address(name), WriteBody::Put(fields(bytes)))]
    }

    fn exists(node: &Node, name: &str) -> bool {
        node.read(&address(name)).unwrap().document.is_some()
    }

    #[track_caller]
    fn assert_full<T: std::fmt::Debug>(written: Result<T, WriteError>) {
        assert!(matches!(&written, Err(WriteError::Storage(trouble)) if trouble.is_full), "{written:?}");
    }

    #[tokio::test]
    async fn a_large_write_is_refused_if_the_disk_fills_while_it_waits_for_its_turn() {
        let node = Node::builder().start().await.unwrap();
        let turn = node.data().state.plan_queues.acquire(1 << 20, 0, false).await.unwrap();
        let mut write = pin!(node.data().write(put("docs/a", 1 << 20), Durability::Memory));
        assert!(write.as_mut().now_or_never().is_none());
        node.data().inner.disk_is_full.store(true, Ordering::Relaxed);
        drop(turn);
        assert_full(write.await);
        assert!(!exists(&node, "docs/a"));
    }

    #[tokio::test]
    async fn a_full_disk_takes_from_a_workflow_only_deletions_and_small_essential_writes() {
        let node = Node::builder().start().await.unwrap();
        node.write(put("docs/old", 1), Durability::Memory).await.unwrap();
        node.data().inner.disk_is_full.store(true, Ordering::Relaxed);
        let write = |name: &str, write: Write| node.data().write_with(|_| vec![(address(name), write)]);
        assert_full(write("docs/new", Write::Put(fields(1))));
        assert_full(write("locks/large", Write::Put(fields(ESSENTIAL_BYTES_MAX))));
        assert_eq!(write("locks/small", Write::Put(fields(1))), Ok(()));
        assert_eq!(write("docs/old", Write::Delete), Ok(()));
    }

    #[tokio::test]
    async fn a_full_disk_takes_the_silences_of_workers_and_agents() {
        let node = Node::builder().start().await.unwrap();
        node.workers().register("w", &WorkerSpec::default()).await.unwrap();
        node.agents("job").join("a", None).await.unwrap();
        let data = node.data();
        let held = || {
            let both = [(PresenceFields::WORKER, "workers/w"), (PresenceFields::AGENT, "tasks/job/agents/a")];
            both.map(|(presence, name)| data.read_replica(|replica| presence.has_live_receiver(replica, name)))
        };
        assert_eq!(held(), [true, true]);
        data.inner.disk_is_full.store(true, Ordering::Relaxed);
        let now = data.now();
        let later = Now { mono_us: now.mono_us + 60_000_000, ..now };
        assert_eq!(
            data.write_with(|replica| data.state.tables.heartbeats.plan_silence_writes(replica, 10, later)),
            Ok(())
        );
        assert_eq!(held(), [false, false]);
        assert_full(data.write_with(|_| vec![(address("tasks/job/agents/a"), Write::Put(fields(1)))]));
    }

    #[tokio::test]
    async fn the_elements_of_a_set_count_towards_the_size_of_a_write() {
        let node = Node::builder().start().await.unwrap();
        node.data().inner.disk_is_full.store(true, Ordering::Relaxed);
        let add = |count: usize| {
            let edits = (0..count).map(|n| Edit::add("set", format!("{n:0100}"))).collect();
            let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(address("locks/a"), edits) };
            node.data().write_as_owner(vec![write], Durability::Memory)
        };
        assert_full(add(ESSENTIAL_BYTES_MAX / 100).await);
        add(1).await.unwrap();
    }

    #[tokio::test]
    async fn a_sweep_removes_nothing_once_the_node_has_begun_to_leave() {
        let node = Node::builder().start().await.unwrap();
        node.write(put("docs/a", 1), Durability::Memory).await.unwrap();
        let leave_calls = &node.data().inner.leave_calls;
        let selections = Cell::new(0);
        let select = |_: &Replica, _| {
            // The second selection runs under the write lock, so the sweep has passed `check_accepts_writes`.
            if selections.replace(selections.get() + 1) == 1 {
                leave_calls.store(1, Ordering::SeqCst);
            }
            SweepStep { selected: vec![address("docs/a")], next: None }
        };
        sweep_step(node.data(), select, delete);
        assert_eq!((selections.get(), exists(&node, "docs/a")), (2, true));
        leave_calls.store(0, Ordering::SeqCst);
        sweep_step(node.data(), select, delete);
        assert!(!exists(&node, "docs/a"));
    }
}
