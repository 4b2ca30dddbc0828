//! The shares of worker capacity (*rights*) that this process holds, in one account for each worker. The process starts
//! without rights, because a right belongs to a replica, and each process is a new replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use super::{Amounts, EscrowAccount};
use crate::host::{AsyncLock, locked};

/// The maximum number of workers on which a node can hold rights. A cluster of a thousand workers needs a quarter of
/// this limit.
const ACCOUNTS_MAX: usize = 4_096;

/// This process's bookkeeping of worker capacity: one [`EscrowAccount`] for each worker on which it reserves capacity,
/// and the reservations that are in progress. `T` is the time type of the host's clock.
#[derive(Debug)]
pub struct EscrowAccounts<T> {
    all: Mutex<BTreeMap<String, Arc<SharedAccount<T>>>>,
    /// Things for which this process is currently looking for capacity.
    starting: Mutex<Vec<String>>,
}

/// A guard that a workflow holds while it starts a thing, such as a VM, on a worker. Until the guard is dropped, the
/// cleanup keeps the thing's reservation, even though the reservation looks unused.
#[derive(Debug)]
pub struct StartGuard<'a>(&'a Mutex<Vec<String>>, String);

impl Drop for StartGuard<'_> {
    fn drop(&mut self) {
        let mut moving = locked(self.0);
        if let Some(at) = moving.iter().position(|thing| *thing == self.1) {
            moving.swap_remove(at);
        }
    }
}

impl<T> Default for EscrowAccounts<T> {
    fn default() -> Self {
        Self { all: Mutex::default(), starting: Mutex::default() }
    }
}

/// This process's [`EscrowAccount`] on one worker, with the locks and the timer that its workflows share to use,
/// increase and give back their share of that worker's capacity.
#[derive(Debug)]
pub(super) struct SharedAccount<T> {
    /// Take this lock before you check a placement or a release. Keep it until the change is written. Never hold the
    /// lock across an await.
    pub account: Mutex<EscrowAccount>,
    /// Only one workflow at a time asks the quorum, so that each answer is about the current state.
    pub proposal_lock: AsyncLock,
    /// The time at which the right became more than twice the amount in use.
    pub idle_since: Mutex<Option<T>>,
    /// The last value of the field `recalls` that this process has dealt with. Any other value means that another
    /// replica asks for the unused rights.
    pub recalls: Mutex<u64>,
}

impl<T> EscrowAccounts<T> {
    /// Marks a thing as moving until the result is dropped.
    pub fn mark_starting(&self, thing: &str) -> StartGuard<'_> {
        locked(&self.starting).push(thing.to_owned());
        StartGuard(&self.starting, thing.to_owned())
    }

    /// True while a result of [`Self::mark_starting`] exists for the thing.
    pub fn is_starting(&self, thing: &str) -> bool {
        locked(&self.starting).iter().any(|moving| moving == thing)
    }

    /// Forgets the accounts on workers whose capacity is gone. `exists` may lock the replica.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let mut workers: BTreeSet<String> = locked(&self.all).keys().cloned().collect();
        workers.retain(|worker| !exists(worker));
        // A workflow that still has an account finishes with it first.
        locked(&self.all).retain(|worker, held| !workers.contains(worker) || Arc::strong_count(held) > 1);
    }

    /// The workers on which this process has an account.
    pub fn workers(&self) -> Vec<String> {
        locked(&self.all).keys().cloned().collect()
    }

    pub(super) fn get(&self, worker: &str) -> Option<Arc<SharedAccount<T>>> {
        locked(&self.all).get(worker).cloned()
    }

    /// The account on a worker, which starts as `fresh` if there is none yet. Returns `None` if there are too many
    /// accounts.
    pub(super) fn get_or_insert(&self, worker: &str, fresh: EscrowAccount) -> Option<Arc<SharedAccount<T>>> {
        let mut all = locked(&self.all);
        if let Some(held) = all.get(worker) {
            return Some(held.clone());
        }
        if all.len() >= ACCOUNTS_MAX {
            return None;
        }
        let held = Arc::new(SharedAccount {
            account: Mutex::new(fresh),
            proposal_lock: AsyncLock::default(),
            idle_since: Mutex::new(None),
            recalls: Mutex::new(0),
        });
        all.insert(worker.to_owned(), held.clone());
        Some(held)
    }

    /// True if the periodic work must run even though no document has changed, because a right is idle and should be
    /// given back.
    pub fn has_work(&self) -> bool {
        let all: Vec<Arc<SharedAccount<T>>> = locked(&self.all).values().cloned().collect();
        all.iter().any(|held| locked(&held.account).is_idle())
    }

    /// The unused rights of this replica, over all workers.
    pub fn unspent(&self) -> Amounts {
        let all: Vec<Arc<SharedAccount<T>>> = locked(&self.all).values().cloned().collect();
        let unspent: Vec<Amounts> = all.iter().map(|held| locked(&held.account).unspent()).collect();
        unspent.iter().sum()
    }
}
