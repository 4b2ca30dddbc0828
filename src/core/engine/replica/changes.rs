//! Reacts to changed documents. The replica passes them to the parts that derive their state from documents, such as
//! the membership, the schemas and the conflict detection, and then reports them in an event.

use std::sync::Arc;

use super::lend;
use crate::clock::NodeId;
use crate::document::address::{collection_of, split_name};
use crate::document::{DocumentView, collections};
use crate::engine::conflicts::{self, Conflicts, DocumentReader};
use crate::engine::hooks::Mutant;
use crate::engine::indexes::SecondaryIndexes;
use crate::engine::members::member::{self, Member};
use crate::engine::members::{fence, forgetting};
use crate::engine::schemas::{self, ADVISOR, ADVISOR_MODEL, POLICIES, RecheckScope, Schemas};
use crate::engine::sync::joining::{FinishedCatchUp, SliceOutcome};
use crate::engine::vms::{self, VmIndex};
use crate::engine::{Event, Now, Replica, partition};

/// The collections whose documents the engine itself uses.
const READ_BY_ENGINE: [&str; 6] =
    [member::COLLECTION, schemas::COLLECTION, POLICIES, ADVISOR, fence::COLLECTION, vms::COLLECTION];

/// The note of an escalation counts too, because it changes the cached result of its conflict.
pub(super) fn is_read_by_engine(name: &str) -> bool {
    READ_BY_ENGINE.contains(&collection_of(name)) || collection_of(name) == conflicts::escalation::COLLECTION
}

impl Replica {
    /// Reads documents as clients see them.
    pub fn documents(&self) -> DocumentReader<'_> {
        lend!(documents, self)
    }

    /// The current fields of a document. `None` if the document is hidden.
    pub fn view(&self, name: &str) -> Option<DocumentView> {
        self.documents().view(name)
    }

    /// The schemas and policies in use.
    pub fn schemas(&self) -> &Schemas {
        &self.schemas
    }

    /// The conflicts that this node currently lists.
    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// The VMs, by their workers.
    pub fn vms(&self) -> &VmIndex {
        &self.vms
    }

    /// The indexes that the schemas declare.
    pub fn indexes(&self) -> &SecondaryIndexes {
        &self.indexes
    }

    /// Indexes one portion of the recent writes, for a search of this collection. Call this only between two steps.
    pub fn index_recent(&mut self, collection: &str) {
        self.indexes.index_recent(collection, &mut lend!(indexes, self));
    }

    /// Indexes these paths of a collection, beside those of its schema, for as long as this replica runs. A large
    /// collection gets the indexes only after some ticks.
    pub fn request_indexes(&mut self, collection: &str, paths: &'static [&'static str], now: Now) {
        self.indexes.request(collection, paths, &mut lend!(indexes, self));
        self.finish_step(now);
    }

    /// Reads all documents that the engine itself uses. Runs when the node starts.
    pub(super) fn reread_system_documents(&mut self, now: Now) {
        for collection in READ_BY_ENGINE {
            let names: Vec<_> = self.state.collection(collection).map(|(name, _)| name.clone()).collect();
            for name in &names {
                self.reread(name, now);
            }
        }
        self.detect_conflicts(now, Conflicts::detect_in_all);
        self.indexes.declare_all(&mut lend!(indexes, self));
    }

    /// Does the next slice of a catch-up's join, or applies some of the batches that have waited for it. Each tick calls
    /// this. A second call with the same time does nothing, so a driver can make it a step of its own before the tick.
    pub fn continue_join(&mut self, now: Now) {
        let has_work = self.state.join_stage().is_some() || self.parked.has_backlog() || self.sync.awaits_parked();
        if !has_work || self.joined_us.replace(now.mono_us) == Some(now.mono_us) {
            return;
        }
        self.emit_changes(now);
        let outcome = self.sync.continue_join(&mut lend!(data, self, now));
        let SliceOutcome { late_shares, changed, fences, finished } = outcome;
        self.take_over(&late_shares, now);
        // Watchers hear of all changes when readers first see them. The feed repeats them for the engine's parts.
        self.react_to_changes(now);
        if !changed.is_empty() && !self.config.planted(Mutant::CatchUpUntold) {
            self.out.emit(Event::Changed(changed));
        }
        for (replica, fence) in fences {
            self.parked.on_fence(replica, fence, &mut self.sync, &mut lend!(data, self, now));
        }
        if finished.is_some() {
            self.parked.wake_all();
        }
        if self.state.join_stage().is_none() {
            self.parked.unpark_portion(&mut lend!(data, self, now));
        }
        if let Some(FinishedCatchUp { has_data, event }) = finished {
            self.membership.on_synced(has_data);
            self.salvaged.retry();
            self.out.emit(event);
        }
        if self.sync.awaits_parked() && !self.parked.has_backlog() {
            self.sync.start_next(&mut lend!(links, self, now));
        }
        self.state.refresh_clock_caches();
        self.finish_step(now);
    }

    /// Emits the names of the changed documents. Before that, the engine reads those that it uses itself.
    pub(super) fn emit_changes(&mut self, now: Now) {
        let changed = self.react_to_changes(now);
        if !changed.is_empty() {
            self.out.emit(Event::Changed(changed));
        }
    }

    /// Passes the new changes of the feed to the parts. Returns the documents that readers see differently.
    fn react_to_changes(&mut self, now: Now) -> Vec<Arc<str>> {
        let mut changed: Vec<Arc<str>> = Vec::new();
        for change in self.state.read_changes(&mut self.emitted).iter().filter(|change| change.notifies_watchers) {
            if changed.last().is_none_or(|last| !Arc::ptr_eq(last, &change.name)) {
                changed.push(change.name.clone());
            }
        }
        self.conflicts.read_changes(&mut self.state);
        if changed.is_empty() && !self.conflicts.has_dirty() && !self.state.has_unchecked_leftovers() {
            return changed;
        }
        let mut to_check = RecheckScope::Nothing;
        for name in &changed {
            to_check = to_check.union(self.reread(name, now));
            self.audit.record_document(name, &mut lend!(audit, self, now));
        }
        self.detect_conflicts(now, |conflicts, cx| {
            match &to_check {
                RecheckScope::Nothing => {}
                RecheckScope::Collection(collection) => conflicts.queue_detection(Some(collection), cx),
                RecheckScope::Everything => conflicts.queue_detection(None, cx),
            }
            conflicts.detect_in_changed(&changed, cx);
        });
        changed
    }

    /// Reads a changed document, if the engine uses it. Returns the documents that must now be checked for conflicts
    /// again.
    fn reread(&mut self, name: &Arc<str>, now: Now) -> RecheckScope {
        match split_name(name) {
            Some((member::COLLECTION, id)) => {
                if id.starts_with(forgetting::MARKS) {
                    self.reread_marks(name, now);
                }
                if let Ok(node) = id.parse() {
                    self.reread_member(node, name, now);
                }
                self.schemas.set_members(self.members().present_len())
            }
            Some((fence::COLLECTION, _)) => {
                if let Some((replica, fence)) = self.view(name).and_then(|view| fence::of_view(name, &view)) {
                    self.parked.on_fence(replica, fence, &mut self.sync, &mut lend!(data, self, now));
                }
                RecheckScope::Nothing
            }
            Some((schemas::COLLECTION, collection)) => {
                self.schemas.record_definition(self.state.document(name));
                self.schemas.declare(collection, self.view(name));
                self.indexes.declare(collection, &mut lend!(indexes, self));
                RecheckScope::Collection(collection.to_owned())
            }
            Some((vms::COLLECTION, _)) => {
                if let Some(moved) = self.vms.update(name, &self.state, &self.schemas) {
                    self.audit.record_vm_move(name, &moved, &mut lend!(audit, self, now));
                }
                RecheckScope::Nothing
            }
            Some((POLICIES, policy)) => {
                self.schemas.record_definition(self.state.document(name));
                self.schemas.set_policy(policy, self.view(name));
                RecheckScope::Everything
            }
            Some((ADVISOR, ADVISOR_MODEL)) => {
                self.schemas.record_definition(self.state.document(name));
                self.schemas.set_advisor(self.view(name));
                RecheckScope::Everything
            }
            Some((partition::COLLECTION, _)) => {
                self.partitions.on_observation(name, &lend!(cuts, self, now));
                RecheckScope::Nothing
            }
            Some((collection, _)) if collections::find(collection).is_none() => {
                self.consensus.on_user_document_changed(name, &self.state, now);
                RecheckScope::Nothing
            }
            _ => RecheckScope::Nothing,
        }
    }

    fn reread_marks(&mut self, name: &str, now: Now) {
        let Some(document) = self.state.document(name) else { return };
        for node in self.membership.read_marks(document) {
            self.reread_member(node, &member::name(node), now);
        }
        self.membership.close_forgotten(&mut lend!(members, self, now));
    }

    fn reread_member(&mut self, node: NodeId, name: &str, now: Now) {
        let member = self.view(name).map(|view| Member::from_view(&view));
        let member = if self.members().is_forgotten(&node) { member.map(Member::into_forgotten) } else { member };
        let before = self.membership.members().get(&node);
        let is_voter = self.consensus.electorate().is_local_voter();
        self.audit.record_member(&node, before, member.as_ref(), is_voter, &mut lend!(audit, self, now));
        self.membership.set_member(node, member, self.state.document(name), &self.own.id.node, &self.config);
        self.audit.store_signed_head(&node, &mut lend!(audit, self, now));
    }

    /// Looks for conflicts, and passes on the findings.
    pub(super) fn detect_conflicts(
        &mut self,
        now: Now,
        look: impl FnOnce(&mut Conflicts, &mut conflicts::DetectionContext<'_>),
    ) {
        look(&mut self.conflicts, &mut lend!(conflicts, self, now));
        while let Some(finding) = self.conflicts.next_finding() {
            self.audit.record_finding(&finding, &mut lend!(audit, self, now));
            self.partitions.record_finding(&finding, self.state.replica_table());
        }
    }
}
