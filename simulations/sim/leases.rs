//! Who had which lock or task, and when. It is made from plain data, so the simulator and `folkmoot chaos` share it.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use folkmoot_core::clock::Millis;
use folkmoot_core::document::address::collection_of;
use folkmoot_fleet::leases::LeaseLogRecord;

use super::names::node_name;
use super::story::{Written, seconds};
use super::trace::{Entry, What};

/// Only the latest leases are kept. A run of a minute with one grant every 10 ms has fewer.
const LEASES_MAX: usize = 10_000;
/// A write that began under a lease may arrive this long after its end. Only a fencing token can stop such a write.
const IN_FLIGHT_US: u64 = 1_000_000;
/// After the end of a lease, its holder needs this time in a fault to show whether it keeps working.
pub const TRIAL_US: u64 = 4 * IN_FLIGHT_US;

/// One grant of a lock, a task or a VM. All times count from the start of the run, in µs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The name of the lock, or of the document.
    pub lock: String,
    /// The fencing token.
    pub token: u64,
    /// The name that the holder gave.
    pub holder: String,
    /// The node that asked for the grant.
    pub node: usize,
    /// The time of the grant.
    pub from_us: u64,
    /// The time of the release, or else the end of the last renewal.
    pub until_us: u64,
    /// True if the holder gave it up in time.
    pub is_released: bool,
    lease_ms: u64,
    renewal: u64,
}

/// The leases of a run, in the order of their grants.
#[derive(Clone, Debug, Default)]
pub struct Leases(VecDeque<Lease>);

/// A holder that kept working after the end of its lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overstay {
    /// One sentence that names the lease.
    pub text: String,
    /// The node of the holder.
    pub node: usize,
    /// The time of its last such write.
    pub at_us: u64,
    /// The documents of these writes.
    pub documents: BTreeSet<String>,
}

impl Lease {
    fn has_expired(&self, at_us: u64) -> bool {
        !self.is_released && self.until_us < at_us
    }

    /// The lease in words, as it stood at a time.
    fn told(&self, at_us: u64) -> String {
        let end = match self.is_released {
            _ if self.until_us > at_us => "still held".to_owned(),
            true => format!("released at {}", seconds(self.until_us)),
            false => format!("expired at {}", seconds(self.until_us)),
        };
        format!("{:>9}  {}  gets {self}, as `{}`; {end}", seconds(self.from_us), node_name(self.node), self.holder)
    }

    fn overstayed(&self, write: &Written) -> String {
        let node = node_name(self.node);
        let late = seconds(write.at_us - self.until_us);
        format!("{node} wrote {} {late} after its lease of {self} had expired", write.document)
    }
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` (token {}, for {})", self.lock, self.token, Millis(self.lease_ms))
    }
}

impl Leases {
    /// Notes an answer that `node` got from the voters. Call this in the order of time.
    pub fn note(&mut self, at_us: u64, node: usize, news: LeaseLogRecord) {
        let LeaseLogRecord { lock, token, holder, lease_ms, renewal, is_grant } = news;
        let until_us = at_us.saturating_add(lease_ms.saturating_mul(1_000));
        if let Some(last) = self.0.iter_mut().rfind(|lease| lease.lock == lock) {
            if last.token == token && holder.is_some() && renewal > last.renewal && !last.is_released {
                last.until_us = until_us;
                last.renewal = renewal;
            } else if (last.token < token || last.token == token && holder.is_none()) && at_us < last.until_us {
                last.until_us = at_us;
                last.is_released = true;
            }
            if last.token >= token {
                return;
            }
        }
        if let Some(holder) = holder.filter(|_| is_grant) {
            self.0.drain(..usize::from(self.0.len() == LEASES_MAX));
            let from_us = at_us;
            let is_released = false;
            self.0.push_back(Lease { lock, token, holder, node, from_us, until_us, is_released, lease_ms, renewal });
        }
    }

    /// The oldest lease with this name that holds now, or else the latest one. A `*` at the end matches any text.
    pub fn of_role(&self, name: &str, at_us: u64) -> Option<&Lease> {
        let fits = |it: &&Lease| name.strip_suffix('*').map_or(it.lock == name, |start| it.lock.starts_with(start));
        self.0.iter().filter(fits).find(|lease| lease.until_us > at_us).or_else(|| self.0.iter().rfind(fits))
    }

    /// The end of a lease, with all renewals that are known by now.
    pub fn end_of(&self, lease: &Lease) -> Option<u64> {
        self.0.iter().rfind(|it| it.lock == lease.lock && it.token == lease.token).map(|it| it.until_us)
    }

    /// The grants, releases and expiries until `end_us`, for the timeline.
    pub fn entries(&self, end_us: u64) -> Vec<Entry> {
        let of_lease = |lease: &Lease| {
            let entry = |at_us, what, text| Entry { at_us, node: lease.node, peer: None, what, text };
            let end = if lease.is_released { What::Release } else { What::Expiry };
            let grant = entry(lease.from_us, What::Grant, format!("of {lease}, to `{}`", lease.holder));
            [grant, entry(lease.until_us, end, format!("of {lease}"))]
        };
        self.0.iter().flat_map(of_lease).filter(|entry| entry.at_us <= end_us).collect()
    }

    /// The lines about the leases behind these writes, and the first write that came after its lease. Without writes,
    /// all leases until `at_us` count.
    pub(super) fn explain(&self, writes: &[Written], at_us: u64) -> (Vec<String>, Option<String>) {
        let mut shown = BTreeSet::new();
        let mut cause = None;
        for write in writes {
            let Some(at) = self.0.iter().rposition(|it| it.node == write.node && it.from_us <= write.at_us) else {
                continue;
            };
            let lease = &self.0[at];
            shown.insert(at);
            if lease.has_expired(write.at_us) {
                cause.get_or_insert_with(|| lease.overstayed(write));
                shown.extend((at + 1..self.0.len()).find(|next| self.0[*next].lock == lease.lock));
            }
        }
        let is_shown = |(at, it): &(usize, &Lease)| it.from_us <= at_us && (writes.is_empty() || shown.contains(at));
        (self.0.iter().enumerate().filter(is_shown).map(|(_, lease)| lease.told(at_us)).collect(), cause)
    }

    /// Checks the expectation `leases`. The error says why the run has tested nothing.
    ///
    /// A collection counts as the work of a lock if, until the first expiry of that lock, only its holders wrote to it.
    /// So a heartbeat that each copy of a program writes is no such work.
    pub fn check(&self, writes: &[Written], end_us: u64) -> Result<Option<Overstay>, String> {
        let ended_us = end_us.saturating_sub(IN_FLIGHT_US);
        let expired = self.0.iter().filter(|lease| lease.has_expired(ended_us));
        let mut cause = "no lease expired. Let a fault cut off a holder for longer";
        let mut is_checked = false;
        for lock in BTreeSet::from_iter(expired.clone().map(|lease| &lease.lock)) {
            let own = Vec::from_iter(self.0.iter().filter(|lease| lease.lock == *lock));
            let last_of = |write: &Written| own.iter().rfind(|it| it.node == write.node && it.from_us <= write.at_us);
            let first_us = expired.clone().find(|lease| lease.lock == *lock).map_or(0, |lease| lease.until_us);
            let (held, free): (Vec<_>, Vec<_>) = (writes.iter().filter(|write| write.at_us <= first_us))
                .partition(|write| last_of(write).is_some_and(|lease| write.at_us <= lease.until_us));
            let [held, free] = [held, free].map(|it| BTreeSet::from_iter(it.into_iter().map(Written::collection)));
            let work = &held - &free;
            cause = "the holders wrote to no collection of their own. Let them record their work there";
            is_checked |= !work.is_empty();
            let late = writes.iter().filter(|write| work.contains(write.collection())).filter_map(|write| {
                Some((*last_of(write).filter(|it| it.has_expired(write.at_us.saturating_sub(IN_FLIGHT_US)))?, write))
            });
            if let Some((lease, last)) = late.clone().next_back() {
                let advice = "A holder must stop by its own clock when it cannot renew its lease";
                let text = format!("{}. {advice}", lease.overstayed(last));
                let node = last.node;
                let at_us = last.at_us;
                let documents = late.map(|(_, write)| write.document.clone()).collect();
                return Ok(Some(Overstay { text, node, at_us, documents }));
            }
        }
        is_checked.then_some(None).ok_or_else(|| format!("the expectation `leases` had nothing to check: {cause}"))
    }
}

impl Written {
    fn collection(&self) -> &str {
        collection_of(&self.document)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// node-1 has the lock from 1 s, and renews it for the last time at 2 s. node-2 takes over at 6 s.
    fn takeover() -> Leases {
        let mut leases = Leases::default();
        for (second, node, token, renewal, is_grant) in [(1, 0, 1, 0, true), (2, 0, 1, 1, false), (6, 1, 2, 0, true)] {
            let lock = "cron".into();
            let holder = Some("me".into());
            leases.note(
                second * SECOND,
                node,
                LeaseLogRecord { lock, token, holder, lease_ms: 3_000, renewal, is_grant },
            );
        }
        leases.note(8 * SECOND, 1, LeaseLogRecord { lock: "cron".into(), token: 2, ..LeaseLogRecord::default() });
        leases
    }

    fn writes(all: &[(u64, usize, &str)]) -> Vec<Written> {
        let write = |&(second, node, name): &(u64, usize, &str)| Written {
            at_us: second * SECOND,
            node,
            document: name.into(),
            ..Written::default()
        };
        all.iter().map(write).collect()
    }

    #[test]
    fn a_story_names_the_lease_that_a_write_has_outlived_and_its_successor() {
        let (lines, cause) = takeover().explain(&writes(&[(7, 0, "bills/7")]), 9 * SECOND);
        assert!(cause.unwrap().starts_with("node-1 wrote bills/7 2.000 s after its lease of `cron` (token 1"));
        assert!(lines[0].ends_with("expired at 5.000 s") && lines[1].ends_with("released at 8.000 s"), "{lines:?}");
    }

    #[test]
    fn only_the_work_of_a_lock_must_end_with_its_lease() {
        let check = |all: &[(u64, usize, &str)]| takeover().check(&writes(all), 20 * SECOND);
        let right = [(2, 0, "bills/2"), (2, 0, "beats/1"), (2, 1, "beats/2"), (7, 1, "bills/7"), (7, 0, "beats/1")];
        assert_eq!(check(&right), Ok(None));
        assert_eq!(check(&[&right[..], &[(7, 0, "bills/late")]].concat()).unwrap().unwrap().node, 0);
        assert!(check(&right[1..3]).unwrap_err().contains("no collection of their own"));
        assert!(takeover().check(&writes(&right), 4 * SECOND).unwrap_err().contains("no lease expired"));
    }
}
