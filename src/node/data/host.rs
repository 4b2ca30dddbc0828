//! Runs the workflows of [`folkmoot_fleet`] with the engine of the node.

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumRequest, QuorumResult};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::capacity::Accounts;
use folkmoot_fleet::host::FellBehind;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use futures::FutureExt;

use crate::Broken;
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Origin, WriteError};

impl Host for DataNode {
    type Time = Instant;

    fn clock(&self) -> Instant {
        Instant::now()
    }

    fn now(&self) -> Now {
        self.inner.now()
    }

    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        tokio::time::sleep_until(at.into())
    }

    fn draw(&self) -> RequestId {
        RequestId(rand::random())
    }

    fn look<R>(&self, look: impl FnOnce(&Replica) -> R) -> R {
        look(&self.inner.replica.read())
    }

    fn ask(&self, name: &str, request: QuorumRequest) -> impl Future<Output = QuorumResult> + Send {
        self.inner.ask(move |replica, now| replica.ask_about(name, request, now))
    }

    fn edit_by(&self, address: &Address, edits: impl FnOnce(&Replica) -> Vec<Edit>) -> Result<(), WriteError> {
        let compute = |replica: &Replica, _| Ok(vec![DocumentWrite::edit(address.clone(), edits(replica))]);
        self.apply_now(Origin::Owner, Durability::Local, compute).map(drop)
    }

    fn write_by(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError> {
        let compute = |replica: &Replica, _| Ok(writes(replica).into_iter().map(DocumentWrite::of_workflow).collect());
        self.apply_now(Origin::Upkeep, Durability::Local, compute).map(drop)
    }

    async fn durable(&self) -> Result<(), WriteError> {
        let seq = self.inner.replica.read().own_seq();
        self.reach_disk(seq).await
    }

    fn changes(&self) -> u64 {
        self.inner.ring.count()
    }

    async fn changed_since(&self, changes: u64) {
        // This fails only if the node is gone.
        let _ = self.inner.ring.moved().wait_for(|count| *count != changes).await;
    }

    async fn changed_in(&self, changes: u64, prefix: &str) {
        let prefix = prefix.to_owned();
        let changed = self.inner.ring.changed_after(changes, move |name| name.starts_with(&prefix));
        self.inner.unless_stopping(changed).await;
    }

    fn next_changed(&self, changes: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind> {
        self.inner.ring.next_document(changes, prefix)
    }

    fn queue_index(&self) -> &Mutex<QueueIndex> {
        &self.state.queue_index
    }

    fn accounts(&self) -> &Accounts<Instant> {
        &self.state.accounts
    }

    async fn to_end<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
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
        self.inner.supervisor.check()
    }

    fn planted(&self, _: Mutant) -> bool {
        false
    }
}
