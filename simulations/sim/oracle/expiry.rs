//! A member expires only after the side with the quorum has been without it for its time. The oracle looks at the
//! routes of the network and at the processes, and not at what the nodes believe.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::NodeId;

use super::{Verdict, wrong};

/// The voters notice a loss and a return this late at most, in µs.
const LATE_US: u64 = 3_000_000;

#[derive(Debug, Default)]
pub struct Absences {
    /// For each host, how long it has been absent while a quorum existed, in µs.
    absent_us: BTreeMap<usize, u64>,
    /// For each host that is back, the time of its return, and the length of its absence.
    returned: BTreeMap<usize, (u64, u64)>,
    noted_us: u64,
    /// For how long a quorum has existed, in µs.
    quorum_us: u64,
    /// That time when a node first saw that a member is gone.
    gone_us: BTreeMap<NodeId, u64>,
}

impl Absences {
    /// `absent` has the hosts that no voter with a quorum reaches. It is `None` if no voter has a quorum.
    pub fn note(&mut self, absent: Option<&BTreeSet<usize>>, now_us: u64) {
        let passed_us = now_us - std::mem::replace(&mut self.noted_us, now_us);
        let Some(absent) = absent else { return };
        self.quorum_us += passed_us;
        absent.iter().for_each(|host| *self.absent_us.entry(*host).or_default() += passed_us);
        for (host, us) in self.absent_us.extract_if(.., |host, _| !absent.contains(host)) {
            self.returned.insert(host, (now_us, us));
        }
    }

    pub fn note_gone(&mut self, member: NodeId) {
        self.gone_us.entry(member).or_insert(self.quorum_us);
    }

    /// A voter forgets this member now.
    pub fn check_forgotten(&self, member: &NodeId, after_ms: u64) -> Verdict {
        match self.gone_us.get(member).map(|since_us| self.quorum_us - since_us) {
            Some(gone_us) if gone_us + LATE_US >= after_ms * 1_000 => Ok(()),
            gone_us => {
                wrong("expiry", format!("{member} is forgotten, but the quorum was without it for {gone_us:?} µs"))
            }
        }
    }

    /// A voter lets this host expire now.
    pub fn check(&self, host: usize, after_ms: u64, now_us: u64) -> Verdict {
        // The voters may not have noticed a short return.
        let earlier_us = self.returned.get(&host).filter(|(at_us, _)| now_us <= at_us + LATE_US).map_or(0, |it| it.1);
        let absent_us = self.absent_us.get(&host).copied().unwrap_or_default() + earlier_us;
        if absent_us + LATE_US >= after_ms * 1_000 {
            return Ok(());
        }
        wrong(
            "expiry",
            format!("node-{} expires, but the quorum was without it for {} ms", host + 1, absent_us / 1_000),
        )
    }
}
