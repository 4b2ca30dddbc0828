//! Implements `Host` and `UpkeepHost` for a real node. Through these traits, the workflows and the background tasks of
//! [`folkmoot_fleet`], which do no I/O themselves, get the time, the replica, the voters and the disk.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, DocumentView, Edit, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumRequest, QuorumResult};
use folkmoot_core::engine::{Now, Replica, write};
use folkmoot_core::history::authors::has_authors;
use folkmoot_fleet::Host;
use folkmoot_fleet::capacity::EscrowAccounts;
use folkmoot_fleet::host::FellBehind;
use folkmoot_fleet::leases::LeaseLogRecord;
use folkmoot_fleet::tasks::offline::OfflineState;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::upkeep::{StateFile, UpkeepHost, UpkeepState};
use futures::FutureExt;

use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, WriteError, WriteOrigin, wait_clock_durable, wait_seq_on_disk};
use crate::runtime::supervisor::run_blocking;
use crate::store::durable;
use crate::{Broken, SessionToken};

/// The file of [`StateFile::Namesakes`] in the data directory.
const NAMESAKES: &str = "namesakes";
const FOLDING: &str = "folding";

impl Host for DataNode {
    type Time = Instant;

    fn monotonic_now(&self) -> Instant {
        Instant::now()
    }

    fn now(&self) -> Now {
        self.inner.now()
    }

    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        tokio::time::sleep_until(at.into())
    }

    fn new_request_id(&self) -> RequestId {
        RequestId(rand::random())
    }

    fn read_replica<R>(&self, look: impl FnOnce(&Replica) -> R) -> R {
        look(&self.inner.replica.read())
    }

    fn session(&self) -> Option<&SessionToken> {
        self.session.as_deref()
    }

    async fn propose(&self, name: &str, request: QuorumRequest) -> QuorumResult {
        let takes = matches!(&request, QuorumRequest::Fields(change) if change.take.is_some());
        let reply = match request {
            QuorumRequest::Fields(_) => {
                let author = self.requester.author.clone().filter(|_| has_authors(collection_of(name)));
                self.inner.request_quorum_with_others(author, name, request).await?
            }
            _ => self.inner.request_quorum(move |replica, now| replica.propose(name, request, now)).await?,
        };
        let is_logged = tracing::enabled!(target: LeaseLogRecord::LOG_TARGET, tracing::Level::DEBUG);
        if (is_logged || self.inner.faults.records_activity())
            && let Some(news) = LeaseLogRecord::of(name, takes, &reply)
        {
            tracing::debug!(target: LeaseLogRecord::LOG_TARGET, "{}", serde_json::json!(news));
            self.inner.faults.on_lease(news);
        }
        Ok(reply)
    }

    fn prepare_ahead(&self, names: Vec<String>) {
        self.inner.quorum_requests.prepare_with_next(names);
    }

    fn request_clock_reports(&self, at: HybridTime) {
        // A node that is broken asks nobody any more.
        _ = self.inner.with_replica(|replica, now| replica.request_clock_reports(at, now));
    }

    fn edit_before_next_commit(
        &self,
        address: &Address,
        edits: impl FnOnce(&Replica) -> Vec<Edit>,
    ) -> Result<(), WriteError> {
        edit_as_owner(self, address, Durability::Memory, edits)
    }

    fn commit_now(&self) {
        // A node that is broken commits nothing any more.
        _ = self.inner.with_replica(Replica::commit_own_writes);
    }

    fn edit_with(&self, address: &Address, edits: impl FnOnce(&Replica) -> Vec<Edit>) -> Result<(), WriteError> {
        edit_as_owner(self, address, Durability::Local, edits)
    }

    fn write_with(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError> {
        let compute =
            |replica: &Replica, _| Ok(writes(replica).into_iter().map(DocumentWrite::from_workflow).collect());
        self.apply_now(WriteOrigin::Upkeep, Durability::Local, compute).map(drop)
    }

    async fn wait_durable(&self) -> Result<(), WriteError> {
        let seq = self.inner.replica.read().own_seq();
        wait_seq_on_disk(self, seq).await
    }

    async fn wait_state_durable(&self) -> Result<(), WriteError> {
        let clock = self.inner.replica.read().state().clock().clone();
        wait_clock_durable(self, &clock, Durability::Local).await
    }

    fn change_count(&self) -> u64 {
        self.inner.ring.newest_position()
    }

    async fn wait_for_change(&self, changes: u64) {
        // This fails only if the node is gone.
        let _ = self.inner.ring.subscribe().wait_for(|count| *count != changes).await;
    }

    async fn wait_for_change_in(&self, changes: u64, prefix: &str) {
        let changed = self.inner.ring.wait_for_change_after(changes, prefix);
        self.inner.unless_stopping(changed).await;
    }

    fn next_changed(&self, changes: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind> {
        self.inner.ring.next_document(changes, prefix)
    }

    fn queue_index(&self) -> &Mutex<QueueIndex> {
        &self.state.queue_index
    }

    fn offline_state(&self) -> &Mutex<OfflineState> {
        &self.state.offline
    }

    fn escrow_accounts(&self) -> &EscrowAccounts<Instant> {
        &self.state.accounts
    }

    async fn run_to_completion<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        match tokio::spawn(work.boxed()).await {
            Ok(done) => done,
            Err(failed) => match failed.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime is shutting down and will also end this task.
                Err(_) => std::future::pending().await,
            },
        }
    }

    fn is_stopping(&self) -> bool {
        self.inner.is_stopping()
    }

    fn check_intact(&self) -> Result<(), Broken> {
        self.inner.supervisor.check_intact()?;
        self.check_has_data()
    }

    fn planted(&self, _: Mutant) -> bool {
        false
    }
}

fn edit_as_owner(
    node: &DataNode,
    address: &Address,
    durability: Durability,
    edits: impl FnOnce(&Replica) -> Vec<Edit>,
) -> Result<(), WriteError> {
    let compute = |replica: &Replica, _| Ok(vec![DocumentWrite::edit(address.clone(), edits(replica))]);
    node.without_locks().apply_now(WriteOrigin::Owner, durability, compute).map(drop)
}

impl UpkeepHost for DataNode {
    fn upkeep_state(&self) -> &UpkeepState {
        &self.state.tables
    }

    fn member_change_count(&self) -> u64 {
        self.inner.member_change_count()
    }

    async fn wait_for_member_change(&self, changes: u64) {
        // This cannot fail, because the runtime has a sender.
        let _ = self.inner.members_changed.subscribe().wait_for(|count| *count != changes).await;
    }

    async fn wait_for_matching_changes(
        &self,
        changes: &mut u64,
        is_wanted: fn(&str) -> bool,
        wait: Duration,
    ) -> Option<BTreeSet<Arc<str>>> {
        // Other documents neither wake a follower, nor make it lose its position while it sleeps.
        let follower = self.inner.ring.add_follower(is_wanted);
        let (mut position, mut names) = self.inner.ring.documents_since(Some(*changes), &follower);
        if !wait.is_zero() && names.as_ref().is_some_and(BTreeSet::is_empty) {
            _ = tokio::time::timeout(wait, follower.changed()).await;
            (position, names) = self.inner.ring.documents_since(Some(position), &follower);
        }
        *changes = position;
        names
    }

    fn read_view(&self, name: &str) -> Option<DocumentView> {
        Some(self.read(&Address::parse(name).ok()?).ok()?.document?.view)
    }

    fn can_write(&self) -> bool {
        self.check_can_write().is_ok()
    }

    #[track_caller]
    fn with_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Option<R> {
        self.inner.with_replica(step).ok()
    }

    #[track_caller]
    fn remove_with(
        &self,
        select: impl FnOnce(&mut Replica, Now) -> Vec<Address>,
        remove: impl FnOnce(&mut Replica, &[Address], Now) -> Result<(), write::WriteError>,
    ) -> Result<(), WriteError> {
        self.inner.with_replica(|replica, now| {
            let selected = select(replica, now);
            self.check_not_stopping()?;
            remove(replica, &selected, now).map_err(|error| WriteError::of(&[], error))
        })?
    }

    fn load(&self, note: StateFile) -> Option<Vec<u8>> {
        let dir = self.state.dir.upgrade()?;
        match note {
            StateFile::Ages => dir.read_ages().ok()?,
            StateFile::Namesakes => std::fs::read(dir.path().join(NAMESAKES)).ok(),
            StateFile::Folding => std::fs::read(dir.path().join(FOLDING)).ok(),
        }
    }

    async fn save(&self, note: StateFile, bytes: Vec<u8>) -> Result<(), String> {
        let saving = self.state.saving.clone().lock_owned().await;
        let Some(dir) = self.state.dir.upgrade().filter(|_| !self.inner.is_stopping()) else { return Ok(()) };
        run_blocking(move || {
            let write = |name| durable::write_file(&dir.path().join(name), &bytes, 0o600).map_err(|it| it.to_string());
            let saved = match note {
                StateFile::Ages => dir.save_ages(&bytes).map_err(|error| error.to_string()),
                StateFile::Namesakes => write(NAMESAKES),
                StateFile::Folding => write(FOLDING),
            };
            drop((dir, saving));
            saved
        })
        .await
    }
}
