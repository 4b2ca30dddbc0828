//! The shares of worker capacity (*rights*) that this process holds, in one account for each worker. The process starts
//! without rights, because a right belongs to a replica, and each process is a new replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use super::{Account, Amounts};
use crate::host::{Turns, locked};

/// The maximum number of workers on which a node can hold rights. A cluster of a thousand workers needs a quarter of
/// this limit.
const ACCOUNTS_MAX: usize = 4_096;

/// The maximum number of entries in `Accounts::suspected`, for all workers together.
const SUSPECTED_MAX: usize = 1_024;

/// This process's bookkeeping of worker capacity: one [`Account`] for each worker on which it reserves capacity, and
/// the reservations that are in progress or may be unused. `T` is the time type of the host's clock.
#[derive(Debug)]
pub struct Accounts<T> {
    all: Mutex<BTreeMap<String, Arc<WorkerAccount<T>>>>,
    /// Things for which this process is currently looking for capacity.
    moving: Mutex<Vec<String>>,
    /// Pairs of a worker and a thing. This process reserved capacity for the thing, but does not know whether the
    /// reservation is used.
    suspected: Mutex<BTreeSet<(String, String)>>,
}

/// A guard that a workflow holds while it starts a thing, such as a VM, on a worker. Until the guard is dropped, the
/// cleanup keeps the thing's reservation, even though the reservation looks unused.
#[derive(Debug)]
pub struct Moving<'a>(&'a Mutex<Vec<String>>, String);

impl Drop for Moving<'_> {
    fn drop(&mut self) {
        let mut moving = locked(self.0);
        if let Some(at) = moving.iter().position(|thing| *thing == self.1) {
            moving.swap_remove(at);
        }
    }
}

impl<T> Default for Accounts<T> {
    fn default() -> Self {
        Self { all: Mutex::default(), moving: Mutex::default(), suspected: Mutex::default() }
    }
}

/// This process's [`Account`] on one worker, with the locks and the timer that its workflows share to use, increase and
/// give back their share of that worker's capacity.
#[derive(Debug)]
pub(super) struct WorkerAccount<T> {
    /// Take this lock before you check a placement or a release. Keep it until the change is written. Never hold the
    /// lock across an await.
    pub account: Mutex<Account>,
    /// Only one workflow at a time asks the quorum, so that each answer is about the current state.
    pub asking: Turns,
    /// The time at which the right became more than twice the amount in use.
    pub idle_since: Mutex<Option<T>>,
    /// The last value of the field `recalls` that this process has dealt with. Any other value means that another
    /// replica asks for the unused rights.
    pub recalls: Mutex<u64>,
}

impl<T> Accounts<T> {
    /// Marks a thing as moving until the result is dropped.
    pub fn moving(&self, thing: &str) -> Moving<'_> {
        locked(&self.moving).push(thing.to_owned());
        Moving(&self.moving, thing.to_owned())
    }

    /// True while a result of [`Self::moving`] exists for the thing.
    pub fn is_moving(&self, thing: &str) -> bool {
        locked(&self.moving).iter().any(|moving| moving == thing)
    }

    /// Remembers a reservation that may be unused. It is released later if no VM uses it. If `SUSPECTED_MAX` is
    /// reached, this call does nothing, and the reservation stays until the thing is released.
    pub fn suspect(&self, worker: &str, thing: &str) {
        let mut suspected = locked(&self.suspected);
        if suspected.len() < SUSPECTED_MAX {
            suspected.insert((worker.to_owned(), thing.to_owned()));
        }
    }

    /// The things on a worker whose placements must be checked again.
    pub fn suspected(&self, worker: &str) -> Vec<String> {
        locked(&self.suspected).iter().filter(|(of, _)| of == worker).map(|(_, thing)| thing.clone()).collect()
    }

    /// Removes a thing from [`Self::suspected`].
    pub fn trust(&self, worker: &str, thing: &str) {
        locked(&self.suspected).remove(&(worker.to_owned(), thing.to_owned()));
    }

    /// Forgets the accounts and the suspicions on workers whose capacity is gone. `exists` may lock the replica.
    pub fn retain(&self, exists: impl Fn(&str) -> bool) {
        let mut workers: BTreeSet<String> = locked(&self.all).keys().cloned().collect();
        workers.extend(locked(&self.suspected).iter().map(|(worker, _)| worker.clone()));
        workers.retain(|worker| !exists(worker));
        // A workflow that still has an account finishes with it first.
        locked(&self.all).retain(|worker, held| !workers.contains(worker) || Arc::strong_count(held) > 1);
        locked(&self.suspected).retain(|(worker, _)| !workers.contains(worker));
    }

    /// The workers on which this process has an account.
    pub fn workers(&self) -> Vec<String> {
        locked(&self.all).keys().cloned().collect()
    }

    pub(super) fn get(&self, worker: &str) -> Option<Arc<WorkerAccount<T>>> {
        locked(&self.all).get(worker).cloned()
    }

    /// The account on a worker, which starts as `fresh` if there is none yet. Returns `None` if there are too many
    /// accounts.
    pub(super) fn of(&self, worker: &str, fresh: Account) -> Option<Arc<WorkerAccount<T>>> {
        let mut all = locked(&self.all);
        if let Some(held) = all.get(worker) {
            return Some(held.clone());
        }
        if all.len() >= ACCOUNTS_MAX {
            return None;
        }
        let held = Arc::new(WorkerAccount {
            account: Mutex::new(fresh),
            asking: Turns::default(),
            idle_since: Mutex::new(None),
            recalls: Mutex::new(0),
        });
        all.insert(worker.to_owned(), held.clone());
        Some(held)
    }

    /// True if the periodic work must run even though no document has changed: a reservation may be unused, or a right
    /// is idle and should be given back.
    pub fn has_work(&self) -> bool {
        let all: Vec<Arc<WorkerAccount<T>>> = locked(&self.all).values().cloned().collect();
        let has_suspicions = !locked(&self.suspected).is_empty();
        has_suspicions || all.iter().any(|held| locked(&held.account).is_idle())
    }

    /// The unused rights of this replica, over all workers.
    pub fn unspent(&self) -> Amounts {
        let all: Vec<Arc<WorkerAccount<T>>> = locked(&self.all).values().cloned().collect();
        let unspent: Vec<Amounts> = all.iter().map(|held| locked(&held.account).unspent()).collect();
        unspent.iter().sum()
    }
}
