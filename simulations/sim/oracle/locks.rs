//! Decisions about locks and voters are unique. A lock has one holder for each token. An answer is at least as new as
//! every answer that arrived before the question was asked. All nodes agree on the voters of a version.

use std::collections::BTreeMap;

use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::acceptor::RegisterBytes;
use folkmoot_core::engine::paxos::lock::{Lock, LockVerdict, RequestId};
use folkmoot_core::engine::paxos::{Ballot, Voters};

use super::{Verdict, wrong};

/// The progress of a lock, as `(token, number of renewals with this token)`. The pair never decreases.
pub type Place = (u64, u64);

#[derive(Debug, Default)]
pub struct LockHistory {
    places: BTreeMap<usize, Place>,
    /// The request that received each token, by lock and token.
    granted: BTreeMap<(usize, u64), RequestId>,
    voters: BTreeMap<u64, Voters>,
}

fn place_of(lock: &Lock) -> Place {
    (lock.token, lock.held.as_ref().map_or(u64::MAX, |held| held.renewal))
}

impl LockHistory {
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub fn place(&self, lock: usize) -> Option<Place> {
        self.places.get(&lock).copied()
    }

    /// Checks and records an answer about a lock. `floor` is the newest state that any client knew at the time of the
    /// request.
    pub fn answered(
        &mut self,
        lock: usize,
        floor: Option<Place>,
        request: Option<RequestId>,
        verdict: &LockVerdict,
    ) -> Verdict {
        let place = place_of(verdict.lock());
        if floor.is_some_and(|floor| place < floor) {
            let text = format!("an answer gave {place:?} for l{lock}, but an earlier answer gave {floor:?}");
            return wrong("ballots", text);
        }
        let known = self.places.entry(lock).or_default();
        *known = place.max(*known);
        if let (LockVerdict::Granted(granted), Some(request)) = (verdict, request) {
            let token = granted.token;
            let first = *self.granted.entry((lock, token)).or_insert(request);
            if first != request {
                return wrong("ballots", format!("l{lock} was granted twice under the token {token}"));
            }
            if self.granted.range((lock, token + 1)..(lock + 1, 0)).any(|(_, other)| *other == request) {
                let text = format!(
                    "l{lock} was granted with the token {token} to a client that had already got a higher token"
                );
                return wrong("ballots", text);
            }
        }
        Ok(())
    }

    /// Returns the recorded sets of voters whose version is at least `version`.
    pub fn voters_since(&self, version: u64) -> impl Iterator<Item = &Voters> {
        self.voters.range(version..).map(|(_, voters)| voters)
    }

    /// Records the set of voters that a node now uses. Fails if a different set has the same version.
    pub fn voters(&mut self, voters: &Voters) -> Verdict {
        let known = self.voters.entry(voters.version).or_insert_with(|| voters.clone());
        if known == voters {
            return Ok(());
        }
        wrong("ballots", format!("two sets of voters have the version {}: {known:?} and {voters:?}", voters.version))
    }
}

/// In each ballot, all nodes accept the same value for a register.
pub fn check_ballots<'a>(replicas: impl Iterator<Item = &'a Replica>) -> Verdict {
    let mut values: BTreeMap<(&str, Ballot), &RegisterBytes> = BTreeMap::new();
    for replica in replicas {
        for (register, held) in replica.consensus().acceptor().registers() {
            let Some(accepted) = &held.accepted else { continue };
            let known = values.entry((register, accepted.ballot)).or_insert(&accepted.value);
            if **known != accepted.value {
                return wrong("ballots", format!("two values were accepted for {register} in {}", accepted.ballot));
            }
        }
    }
    Ok(())
}
