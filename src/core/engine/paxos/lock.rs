//! A lock: a register with at most one holder at a time.
//!
//! The *fencing token* makes the lock safe. It grows whenever the holder changes, and never shrinks. A resource refuses
//! tokens below the highest one that it has seen. So only one holder at a time can write to the resource, despite clock
//! errors, network failures and pauses (Kleppmann, "How to do distributed locking", 2016).
//!
//! The *lease* frees the lock of a dead holder. It is a duration, so wall clocks do not matter. The holder starts its
//! timer before it sends its request, and stops using the lock early. A waiting node starts its timer when it first
//! reads the current state of the lock. It waits 10 % longer than the lease, then takes the lock. Waiting nodes form a
//! queue. A released lock passes to the first node in the queue. This node must then claim the lock.

use std::collections::BTreeMap;

pub use folkmoot_base::lease::LeaseState;
use serde::{Deserialize, Serialize};

use super::{ConfirmedWrites, Handover};
use crate::document::address::{COLLECTION_BYTES_MAX, ID_BYTES_MAX};

/// The maximum length of a lock's name, in bytes. The lock of a document has the document's name.
pub const NAME_MAX: usize = COLLECTION_BYTES_MAX + 1 + ID_BYTES_MAX;
/// The maximum length of a holder's name, in bytes.
pub const HOLDER_MAX: usize = 256;
/// The shortest allowed lease, in ms. A shorter lease would end at every brief network delay.
pub const LEASE_MS_MIN: u64 = 100;
/// The longest allowed lease, in ms: one day. A longer one would block the lock for too long after its holder died.
pub const LEASE_MS_MAX: u64 = 24 * 3_600_000;
/// The maximum number of requests that can wait for one lock.
pub const WAITERS_MAX: usize = 64;
/// The time limit for the next holder to claim a lock, in ms. If its lease is shorter, the lease is the limit.
pub const CLAIM_MS: u64 = 1_000;
/// Watchers add `1 / DRIFT` of the lease to their waiting time, because monotonic clocks differ in speed. The speeds of
/// quartz clocks differ by about 0.1 %.
pub const DRIFT: u64 = 10;

/// The id of one client request to the voters, such as a request for a lock. A client that does not know the result
/// repeats the request under the same id, so that the repeat is recognized.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RequestId(pub u128);

/// The state of a lock: its holder, its fencing token and its queue.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Lock {
    /// Grows whenever the holder changes.
    pub token: u64,
    /// `None` if the lock is free.
    pub held: Option<Holding>,
    /// The waiting requests, oldest first. The queue of a free lock is empty.
    pub waiters: Vec<Waiter>,
    /// All new tokens are above this number. See [`Voters::floor`](super::Voters::floor).
    pub floor: u64,
    /// What the earlier holders have written. [`DocumentRegister`](super::DocumentRegister) encodes it, so that it
    /// takes no room while it is empty.
    #[serde(skip)]
    pub handover: Handover,
    /// The writes that were acknowledged under this lock. They are encoded apart too.
    #[serde(skip)]
    pub confirmed: ConfirmedWrites,
}

/// The current grant of a lock: which client holds it, and how long its lease is.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Holding {
    /// The name of the client that has the lock.
    pub holder: String,
    /// The request that got the lock.
    pub request: RequestId,
    /// The length of the lease, in milliseconds.
    pub lease_ms: u64,
    /// Grows with every renewal, at least to the round of its ballot. If it has not changed, the lock was not renewed.
    pub renewal: u64,
    /// True if the lock was passed to this holder, and the holder has not claimed it yet.
    pub unclaimed: bool,
}

/// A client's request to acquire a lock. It waits in the lock's queue while another client holds the lock.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Waiter {
    /// The name of the client that wants the lock.
    pub holder: String,
    /// Identifies the request, so that a repeat is recognized.
    pub request: RequestId,
    /// The length of the lease, in milliseconds.
    pub lease_ms: u64,
}

/// Identifies a grant of a lock whose lease ended without a renewal. A request needs it to take the lock over, and
/// fails if the lock was renewed or passed on in the meantime. The fencing token alone is not enough: before a
/// decision, voters may accept two requests with the same token.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ExpiredGrant {
    /// The request that got the lock.
    pub request: RequestId,
    /// The fencing token that the holder got with its lease.
    pub token: u64,
    /// The [`Holding::renewal`] of the lease that ran out.
    pub renewal: u64,
}

/// An operation on a lock.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum LockChange {
    /// Return the state, and change nothing.
    Read,
    /// Take the lock if it is available.
    Acquire {
        /// Who wants the lock, and for how long.
        waiter: Waiter,
        /// Join the queue if somebody else holds the lock.
        waits: bool,
        /// A lease that the proposer has seen run out.
        expired: Option<ExpiredGrant>,
    },
    /// Extend the lease.
    Renew {
        /// The fencing token that the holder got with its lease.
        token: u64,
    },
    /// Give up the lock.
    Release {
        /// The fencing token that the holder got with its lease.
        token: u64,
    },
    /// Leave the queue. With `release`, also release the lock if it was passed to this request meanwhile.
    Withdraw {
        /// The request that no longer waits.
        request: RequestId,
        /// Whether to give up a grant that came too late.
        release: bool,
    },
}

/// The answer of the voters to an operation on a lock.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum LockVerdict {
    /// The state of the lock after a `Read`, `Renew`, `Release` or `Withdraw`.
    Current(Lock),
    /// The caller has the lock.
    Granted(Lock),
    /// Somebody else holds the lock.
    Held(Lock),
    /// The request is in the queue. `before` is the number of requests ahead of it.
    Waits {
        /// The number of requests ahead of this one.
        before: usize,
        /// The state after the operation.
        lock: Lock,
    },
    /// The token is not the current one.
    NotHolder(Lock),
    /// The queue of the lock is at its limit.
    Full(Lock),
}

impl LockVerdict {
    /// The lock after this decision.
    pub fn lock(&self) -> &Lock {
        match self {
            Self::Current(lock) | Self::Granted(lock) | Self::Held(lock) | Self::NotHolder(lock) | Self::Full(lock) => {
                lock
            }
            Self::Waits { lock, .. } => lock,
        }
    }

    pub(in crate::engine) fn lock_mut(&mut self) -> &mut Lock {
        match self {
            Self::Current(lock) | Self::Granted(lock) | Self::Held(lock) | Self::NotHolder(lock) | Self::Full(lock) => {
                lock
            }
            Self::Waits { lock, .. } => lock,
        }
    }
}

impl Lock {
    fn grant(&mut self, waiter: Waiter, unclaimed: bool) {
        let Waiter { holder, request, lease_ms } = waiter;
        self.token = self.token.max(self.floor) + 1;
        self.held = Some(Holding { holder, request, lease_ms, renewal: 0, unclaimed });
    }

    /// Passes the lock to the first waiter. Frees the lock if nobody waits.
    fn pass_to_next_waiter(&mut self) {
        self.held = None;
        self.handover.holder_nodes.clear();
        if !self.waiters.is_empty() {
            let first = self.waiters.remove(0);
            self.grant(first, true);
        }
    }

    /// True if another client holds the lock, and this waiter has a place in the queue or can get none.
    pub fn keeps_waiting(&self, waiter: &Waiter) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_of(waiter))
            && (self.waiters.len() >= WAITERS_MAX || self.waiters.iter().any(|other| other.is_same_request(waiter)))
    }

    /// Changes whenever a lease begins.
    pub(super) fn grant_id(&self) -> Option<ExpiredGrant> {
        Some(self.held.as_ref()?.as_expired(self.token))
    }

    /// Makes a new lease differ from that of every earlier ballot. A voter may have been timing the lease of an earlier
    /// try of the same request, which was never decided. It would take the lock long before the holder's lease ends.
    pub(super) fn mark_lease(&mut self, round: u64) {
        if let Some(held) = &mut self.held {
            held.renewal = held.renewal.max(round);
        }
    }

    /// True if this request ends the lease of another holder.
    pub(super) fn is_taken_over(&self, waiter: &Waiter, expired: Option<ExpiredGrant>) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_of(waiter) && expired == Some(held.as_expired(self.token)))
    }

    fn acquire(&mut self, waiter: &Waiter, waits: bool, expired: Option<ExpiredGrant>) -> LockVerdict {
        if self.is_taken_over(waiter, expired) {
            self.pass_to_next_waiter();
        }
        if let Some(held) = self.held.as_mut().filter(|held| held.is_of(waiter)) {
            // The request was repeated, or the lock was passed to this waiter. The holder restarts its lease, so the
            // watchers must restart their timers.
            held.unclaimed = false;
            held.renewal += 1;
            return LockVerdict::Granted(self.clone());
        }
        if self.held.is_none() {
            self.grant(waiter.clone(), false);
            return LockVerdict::Granted(self.clone());
        }
        match self.waiters.iter().position(|other| other.is_same_request(waiter)) {
            Some(before) => LockVerdict::Waits { before, lock: self.clone() },
            None if !waits => LockVerdict::Held(self.clone()),
            None if self.waiters.len() >= WAITERS_MAX => LockVerdict::Full(self.clone()),
            None => {
                self.waiters.push(waiter.clone());
                LockVerdict::Waits { before: self.waiters.len() - 1, lock: self.clone() }
            }
        }
    }
}

impl Waiter {
    fn is_same_request(&self, other: &Self) -> bool {
        (self.request, &self.holder) == (other.request, &other.holder)
    }
}

impl Holding {
    /// Returns true if this request took the lock. Clients choose request ids, so two holders may use the same one.
    fn is_of(&self, waiter: &Waiter) -> bool {
        (self.request, &self.holder) == (waiter.request, &waiter.holder)
    }

    /// Identifies this grant. A request needs this value to take over the lock.
    pub fn as_expired(&self, token: u64) -> ExpiredGrant {
        ExpiredGrant { request: self.request, token, renewal: self.renewal }
    }

    /// The time that a watcher must wait before it may take the lock, in µs. Each renewal restarts the wait.
    pub fn takeover_wait_us(&self) -> u64 {
        let lease_ms = self.valid_ms();
        (lease_ms + lease_ms / DRIFT) * 1_000
    }

    fn valid_ms(&self) -> u64 {
        if self.unclaimed { self.lease_ms.min(CLAIM_MS) } else { self.lease_ms }
    }
}

impl LockChange {
    /// Changes the lock, and returns the answer for the caller.
    pub fn apply(&self, lock: &mut Lock) -> LockVerdict {
        let is_current = |lock: &Lock, token: u64| lock.token == token && lock.held.is_some();
        match self {
            Self::Read => LockVerdict::Current(lock.clone()),
            Self::Acquire { waiter, waits, expired } => lock.acquire(waiter, *waits, *expired),
            Self::Renew { token } if is_current(lock, *token) => {
                if let Some(held) = &mut lock.held {
                    held.renewal += 1;
                    held.unclaimed = false;
                }
                LockVerdict::Current(lock.clone())
            }
            Self::Release { token } if is_current(lock, *token) => {
                lock.pass_to_next_waiter();
                LockVerdict::Current(lock.clone())
            }
            // Already released. The client repeated the request because its result was unknown.
            Self::Release { token } if lock.token == *token && *token > 0 => LockVerdict::Current(lock.clone()),
            Self::Renew { .. } | Self::Release { .. } => LockVerdict::NotHolder(lock.clone()),
            Self::Withdraw { request, release } => {
                lock.waiters.retain(|waiter| waiter.request != *request);
                if *release && lock.held.as_ref().is_some_and(|held| held.request == *request) {
                    lock.pass_to_next_waiter();
                }
                LockVerdict::Current(lock.clone())
            }
        }
    }
}

/// Times the leases of locks on this process's monotonic clock, to tell when a lock may be taken from its holder. It
/// remembers when this process first read each lock in its present state. After a restart, all timers start again.
#[derive(Debug, Default)]
pub struct LeaseTimers {
    timers: BTreeMap<String, LeaseTimer>,
}

/// A held lock, and the time when it may be taken if its state does not change.
#[derive(Clone, Copy, Debug)]
struct LeaseTimer {
    holding: ExpiredGrant,
    takeable_us: u64,
    /// True if this process saw the grant or the renewal. False if the lock was already held when this process first
    /// read it. In that case, the lease may have ended already.
    witnessed: bool,
}

/// The maximum number of watched locks. Together they take about 10 MB. At this limit, the node forgets half of the
/// locks: those that expire first. The timer of a forgotten lock starts again when the node next reads the lock.
pub const LEASE_TIMERS_MAX: usize = 65_536;

impl LeaseTimers {
    /// Records a lock that a voter accepted at `now_us`. If somebody holds it, its lease starts now.
    pub fn on_accepted(&mut self, name: &str, lock: &Lock, now_us: u64) {
        self.record(name, lock, now_us, true);
    }

    /// Records a lock that was read at `now_us`. It may have been in this state for a long time.
    pub fn on_read(&mut self, name: &str, lock: &Lock, now_us: u64) {
        self.record(name, lock, now_us, false);
    }

    fn record(&mut self, name: &str, lock: &Lock, now_us: u64, witnessed: bool) {
        let Some(held) = &lock.held else {
            self.timers.remove(name);
            return;
        };
        let holding = held.as_expired(lock.token);
        if self.timers.get(name).is_some_and(|watched| watched.holding == holding) {
            return;
        }
        if self.timers.len() >= LEASE_TIMERS_MAX && !self.timers.contains_key(name) {
            self.forget_oldest();
        }
        self.timers
            .insert(name.to_owned(), LeaseTimer { holding, takeable_us: now_us + held.takeover_wait_us(), witnessed });
    }

    /// Stops timing the lease of this lock.
    pub fn forget(&mut self, name: &str) {
        self.timers.remove(name);
    }

    /// Forgets half of the locks at once, so that this runs rarely.
    fn forget_oldest(&mut self) {
        let mut ends: Vec<u64> = self.timers.values().map(|watched| watched.takeable_us).collect();
        let (_, middle, _) = ends.select_nth_unstable(LEASE_TIMERS_MAX / 2);
        let middle = *middle;
        self.timers.retain(|_, watched| watched.takeable_us > middle);
    }

    /// The watched locks whose names start with `prefix` and whose leases end by `until_us`.
    pub fn all_expired<'w>(&'w self, prefix: &'w str, until_us: u64) -> impl Iterator<Item = &'w str> + 'w {
        let named = self.timers.range(prefix.to_owned()..).take_while(move |(name, _)| name.starts_with(prefix));
        named.filter(move |(_, watched)| watched.takeable_us <= until_us).map(|(name, _)| name.as_str())
    }

    /// The time when the lock may be taken if its state does not change, in µs. `None` if the lock is not watched.
    pub fn takeable_us(&self, name: &str) -> Option<u64> {
        self.timers.get(name).map(|watched| watched.takeable_us)
    }

    /// The rest of the lease in ms, without the margin for the drift of clocks. `None` if this process has not seen
    /// the start of the lease.
    pub fn remaining_ms(&self, name: &str, lock: &Lock, now_us: u64) -> Option<u64> {
        let held = lock.held.as_ref()?;
        let watched = self.timers.get(name).filter(|watched| watched.witnessed)?;
        Some((watched.takeable_us.saturating_sub(now_us) / 1_000).saturating_sub(held.valid_ms() / DRIFT))
    }

    /// The lease state of a held lock, as far as this process knows.
    pub fn lease_state(&self, name: &str, now_us: u64) -> LeaseState {
        match self.timers.get(name) {
            Some(watched) if now_us >= watched.takeable_us => LeaseState::Expired,
            Some(watched) if watched.witnessed => LeaseState::Held,
            _ => LeaseState::Unknown,
        }
    }

    /// The last grant of the lock that this process saw, if its lease has ended.
    pub fn expired(&self, name: &str, now_us: u64) -> Option<ExpiredGrant> {
        self.timers.get(name).filter(|watched| now_us >= watched.takeable_us).map(|watched| watched.holding)
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{acquire, queue, waiter};
    use super::*;

    /// Request `n` takes over an expired lock. `of` is the request that held the lock.
    fn after(n: u128, of: u128, token: u64, renewal: u64) -> LockChange {
        let expired = ExpiredGrant { request: RequestId(of), token, renewal };
        LockChange::Acquire { waiter: waiter(n), waits: true, expired: Some(expired) }
    }

    /// A lock to which the test applies one change after another.
    #[derive(Default)]
    struct Register(Lock);

    impl Register {
        fn ask(&mut self, change: &LockChange) -> LockVerdict {
            change.apply(&mut self.0)
        }

        fn lock(&self) -> Lock {
            self.0.clone()
        }

        /// The token of the grant, if any.
        fn grant(&mut self, change: &LockChange) -> Option<u64> {
            if let LockVerdict::Granted(lock) = self.ask(change) { Some(lock.token) } else { None }
        }

        fn holder(&self) -> Option<String> {
            self.lock().held.map(|held| held.holder)
        }
    }

    #[test]
    fn the_token_grows_whenever_the_holder_changes_and_never_shrinks() {
        let mut register = Register::default();
        assert_eq!(register.grant(&acquire(1)), Some(1));
        assert!(matches!(register.ask(&acquire(2)), LockVerdict::Held(_)));
        assert!(
            matches!(register.ask(&LockChange::Release { token: 1 }), LockVerdict::Current(lock) if lock.held.is_none())
        );
        assert_eq!(register.lock().token, 1, "a free lock keeps its token");
        assert_eq!(register.grant(&acquire(2)), Some(2));
        assert!(matches!(register.ask(&LockChange::Release { token: 1 }), LockVerdict::NotHolder(_)));
        assert!(matches!(register.ask(&LockChange::Renew { token: 1 }), LockVerdict::NotHolder(_)));
        assert_eq!(register.holder().as_deref(), Some("h2"));
    }

    #[test]
    fn two_holders_with_one_request_id_do_not_share_a_lock() {
        let mut register = Register::default();
        assert_eq!(register.grant(&acquire(1)), Some(1));
        let eve = Waiter { holder: "eve".into(), ..waiter(1) };
        let by_eve = |waits| LockChange::Acquire { waiter: eve.clone(), waits, expired: None };
        assert!(matches!(register.ask(&by_eve(false)), LockVerdict::Held(_)));
        assert!(matches!(register.ask(&by_eve(true)), LockVerdict::Waits { before: 0, .. }));
        assert_eq!(register.holder().as_deref(), Some("h1"));
    }

    #[test]
    fn a_repeated_request_has_the_same_result() {
        let mut register = Register::default();
        assert_eq!((register.grant(&acquire(1)), register.grant(&acquire(1))), (Some(1), Some(1)));
        assert!(
            matches!(register.ask(&after(2, 1, 1, 0)), LockVerdict::Waits { .. }),
            "the repeated request restarted the lease"
        );
        register.ask(&LockChange::Withdraw { request: RequestId(2), release: true });
        let released = LockChange::Release { token: 1 };
        assert_eq!(register.ask(&released), register.ask(&released));
        assert!(matches!(Register::default().ask(&LockChange::Release { token: 0 }), LockVerdict::NotHolder(_)));
    }

    #[test]
    fn waiters_get_the_lock_in_queue_order() {
        let mut register = Register::default();
        register.ask(&acquire(1));
        for n in 2..5 {
            assert!(matches!(register.ask(&queue(n)), LockVerdict::Waits { before, .. } if before == n as usize - 2));
        }
        register.ask(&LockChange::Withdraw { request: RequestId(3), release: true });
        register.ask(&LockChange::Release { token: 1 });
        assert_eq!(register.holder().as_deref(), Some("h2"));
        assert!(matches!(register.ask(&acquire(9)), LockVerdict::Held(_)), "nobody jumps the queue");
        register.ask(&LockChange::Withdraw { request: RequestId(2), release: false });
        assert_eq!(register.grant(&queue(2)), Some(2), "the first waiter claims the lock");
        // The lock passes to the next waiter, which never claims it.
        register.ask(&LockChange::Release { token: 2 });
        assert!(register.lock().held.unwrap().unclaimed);
        assert_eq!(register.grant(&after(9, 4, 3, 0)), Some(4));
    }

    #[test]
    fn an_expired_lock_is_taken_only_if_it_has_not_changed_since_the_read() {
        let mut register = Register::default();
        register.ask(&acquire(1));
        register.ask(&LockChange::Renew { token: 1 });
        assert!(matches!(register.ask(&after(2, 1, 1, 0)), LockVerdict::Waits { .. }), "renewed since the read");
        assert!(
            matches!(register.ask(&after(2, 9, 1, 1)), LockVerdict::Waits { .. }),
            "another request holds the lock"
        );
        // First come, first served, also after a holder died.
        assert!(matches!(register.ask(&after(3, 1, 1, 1)), LockVerdict::Waits { before: 0, .. }));
        assert_eq!(register.grant(&queue(2)), Some(2));
        assert!(matches!(register.ask(&LockChange::Renew { token: 1 }), LockVerdict::NotHolder(_)));
    }

    #[test]
    fn a_watcher_counts_from_its_first_read_of_the_current_state() {
        let mut register = Register::default();
        register.ask(&acquire(1));
        assert_eq!(register.lock().held.unwrap().takeover_wait_us(), 66_000_000);
        let mut watch = LeaseTimers::default();
        watch.on_accepted("l", &register.lock(), 5);
        watch.on_accepted("l", &register.lock(), 9_000_000);
        assert_eq!(watch.takeable_us("l"), Some(66_000_005), "the lock has not changed");
        assert_eq!(watch.expired("l", 66_000_004), None);
        assert_eq!(watch.expired("l", 66_000_005), Some(ExpiredGrant { request: RequestId(1), token: 1, renewal: 0 }));
        register.ask(&LockChange::Renew { token: 1 });
        watch.on_accepted("l", &register.lock(), 7_000_000);
        assert_eq!(watch.takeable_us("l"), Some(73_000_000), "it was renewed");
        assert_eq!(LeaseTimers::default().expired("l", u64::MAX), None, "a new process restarts the count");
        register.ask(&LockChange::Release { token: 1 });
        watch.on_accepted("l", &register.lock(), 8);
        assert_eq!(watch.takeable_us("l"), None);
    }

    #[test]
    fn a_watcher_reports_a_lease_as_held_only_if_it_saw_the_start() {
        let mut register = Register::default();
        register.ask(&acquire(1));
        let mut watch = LeaseTimers::default();
        assert_eq!(watch.lease_state("l", 0), LeaseState::Unknown);
        watch.on_read("l", &register.lock(), 5);
        watch.on_accepted("l", &register.lock(), 6);
        assert_eq!(watch.lease_state("l", 6), LeaseState::Unknown, "the same grant, accepted again");
        assert_eq!(watch.lease_state("l", 66_000_005), LeaseState::Expired, "the lease is over, whenever it started");
        register.ask(&LockChange::Renew { token: 1 });
        watch.on_accepted("l", &register.lock(), 7);
        assert_eq!(
            (watch.lease_state("l", 7), watch.lease_state("l", 66_000_007)),
            (LeaseState::Held, LeaseState::Expired)
        );
    }

    #[test]
    fn a_full_watch_forgets_the_locks_that_expire_first() {
        let lock = |token: u64| {
            let mut register = Register::default();
            register.0.floor = token;
            register.ask(&acquire(1));
            register.lock()
        };
        let mut watch = LeaseTimers::default();
        (0..=LEASE_TIMERS_MAX as u64).for_each(|n| watch.on_accepted(&format!("{n:06}"), &lock(n), n));
        assert!(watch.timers.len() <= LEASE_TIMERS_MAX / 2 + 1);
        assert_eq!(watch.takeable_us("000000"), None);
        assert!(watch.takeable_us(&format!("{LEASE_TIMERS_MAX:06}")).is_some());
        let end_us = 66_000_000 + LEASE_TIMERS_MAX as u64;
        assert_eq!(watch.all_expired("06553", end_us).count(), 7, "065530 to 065536");
        assert_eq!(watch.all_expired("065536", end_us - 1).count(), 0);
    }

    #[test]
    fn a_queue_is_bounded() {
        let mut register = Register::default();
        register.ask(&acquire(1));
        (0..WAITERS_MAX as u128).for_each(|n| drop(register.ask(&queue(100 + n))));
        assert!(matches!(register.ask(&queue(2)), LockVerdict::Full(_)));
    }
}
