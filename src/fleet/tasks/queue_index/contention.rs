//! Divides the ready tasks of a queue among the nodes that claim them at the same time, so that they rarely ask the
//! voters for the same task.
//!
//! A hash gives each task a point on a circle, and each node an arc of it, its *share*. The arcs are as long as the
//! nodes are fast. All nodes see the same claims, so they arrive at nearly the same arcs without talking about them.
//! Where they differ, the ballots decide: a task belongs to the node that has asked the voters about it last. A node
//! that does not see that ballot may lose a claim, which costs only time.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::picking::Place;

/// A node counts as a rival for this long after its last claim. The weight of its claims halves in this time.
pub(super) const RIVAL_MS: u64 = 1_000;
/// A task belongs to everybody when this node has passed over it for one to two times this long.
pub(super) const PASSED_MS: u64 = 500;
/// Both times fit claims that take up to this long. They grow with slower ones, as between continents.
const QUICK_CLAIM_MS: u64 = 50;
/// A claim that has taken longer has waited for something other than the network.
const CLAIM_MS_MAX: u64 = 500;
/// The slowest node gets at least this part of an equal share, so that it can speed up.
const SHARE_MIN: f64 = 1.0 / 8.0;
/// Each node counts as if it had made so many further claims. The nodes learn of a claim at different times, so with
/// only a few claims their arcs would differ too much.
const CLAIMS_ASSUMED: f64 = 32.0;
/// A node has this long to take a new task of its share, plus the time of three claims.
const TURN_MS_MIN: u64 = 20;

/// Says which node has asked the voters about a task last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proposer {
    Nobody,
    /// This node has no vote, so it does not see the ballots of others.
    Unseen,
    ThisNode,
    OtherNode,
}

/// How long a node leaves a new task to a rival that has asked for it, and is this far away.
pub(super) fn head_start_ms(round_trip_ms: u64) -> u64 {
    TURN_MS_MIN + 2 * round_trip_ms.min(CLAIM_MS_MAX)
}

/// What this node knows about the nodes that claim the tasks of one queue.
#[derive(Debug, Default)]
pub(super) struct Contention {
    /// Until this time, this node keeps to its share. Otherwise it takes the tasks in their exact order.
    until_ms: u64,
    /// The recent claims of each node, by its name.
    claims: BTreeMap<String, Claims>,
    /// The time that the claims of this node take, on average.
    claim_ms: u64,
    /// When this node has last lost a task, or picked one of its own.
    active_ms: u64,
    /// The furthest task that this node has picked.
    furthest: Option<Place>,
    /// What `furthest` was at this time.
    noted: (Option<Place>, u64),
    /// What was noted before that. The tasks before it have waited long enough for their nodes.
    overdue: Option<Place>,
}

#[derive(Debug)]
struct Claims {
    weight: f64,
    last_ms: u64,
}

impl Claims {
    fn weight_at(&self, now_ms: u64) -> f64 {
        self.weight / (now_ms.saturating_sub(self.last_ms) as f64 / RIVAL_MS as f64).exp2()
    }
}

impl Contention {
    /// Call this when another node has claimed a task at the same time as this one.
    pub fn note_overlap(&mut self, now_ms: u64) {
        self.until_ms = now_ms + self.stretched(RIVAL_MS);
    }

    /// Call this when another node has won a task that this one wanted.
    pub fn note_loss(&mut self, now_ms: u64) {
        self.note_overlap(now_ms);
        self.active_ms = now_ms;
    }

    /// Gives a node its share before its first claim has arrived.
    pub fn note_rival(&mut self, host: &str, round_trip_ms: u64, now_ms: u64) {
        self.claim_ms = self.claim_ms.max(round_trip_ms.min(CLAIM_MS_MAX));
        if self.claims.get(host).is_none_or(|claims| now_ms >= claims.last_ms + self.stretched(RIVAL_MS)) {
            self.note_claim(host, now_ms);
        }
    }

    pub fn note_claim(&mut self, host: &str, at_ms: u64) {
        if let Some(claims) = self.claims.get_mut(host) {
            *claims = Claims { weight: claims.weight_at(at_ms) + 1.0, last_ms: claims.last_ms.max(at_ms) };
            return;
        }
        let rival_ms = self.stretched(RIVAL_MS);
        self.claims.retain(|_, claims| at_ms < claims.last_ms + rival_ms);
        self.claims.insert(host.to_owned(), Claims { weight: 1.0, last_ms: at_ms });
    }

    pub fn note_claim_time(&mut self, took_ms: u64) {
        self.claim_ms = (3 * self.claim_ms + took_ms.min(CLAIM_MS_MAX)) / 4;
    }

    fn stretched(&self, ms: u64) -> u64 {
        ms * self.claim_ms.max(QUICK_CLAIM_MS) / QUICK_CLAIM_MS
    }

    pub fn note_own_pick(&mut self, place: &Place, now_ms: u64) {
        self.active_ms = now_ms;
        if !self.furthest.as_ref().is_some_and(|furthest| is_before(place, furthest)) {
            self.furthest = Some(place.clone());
        }
    }

    /// The share of this node, if the queue is contended. That lasts for as long as other nodes keep claiming.
    pub fn share(&mut self, own_name: impl FnOnce() -> String, now_ms: u64) -> Option<Share> {
        if now_ms >= self.until_ms {
            (self.furthest, self.noted.0, self.overdue) = (None, None, None);
            return None;
        }
        if now_ms >= self.noted.1 + self.stretched(PASSED_MS) {
            self.overdue = std::mem::replace(&mut self.noted, (self.furthest.clone(), now_ms)).0;
        }
        let here = own_name();
        let rival_ms = self.stretched(RIVAL_MS);
        self.claims.retain(|_, claims| now_ms < claims.last_ms + rival_ms);
        let rivals = || self.claims.iter().filter(|(name, _)| **name != here);
        self.until_ms = rivals().map(|(_, claims)| claims.last_ms + rival_ms).fold(self.until_ms, u64::max);

        let all: f64 = self.claims.values().map(|claims| claims.weight_at(now_ms)).sum();
        let least = CLAIMS_ASSUMED + all * SHARE_MIN / (rivals().count() + 1) as f64;
        let weight = |claims: &Claims| (CLAIMS_ASSUMED + claims.weight_at(now_ms)).max(least);
        let own = self.claims.get(&here).map_or(least, weight);
        let before: f64 = rivals().filter(|(name, _)| **name < here).map(|(_, claims)| weight(claims)).sum();
        let total = own + rivals().map(|(_, claims)| weight(claims)).sum::<f64>();
        Some(Share {
            start: before / total,
            length: own / total,
            overdue: self.overdue.clone(),
            active_ms: self.active_ms,
            turn_ms: TURN_MS_MIN + 3 * self.claim_ms,
        })
    }
}

/// The tasks that this node takes first. The circle has the length 1.
#[derive(Debug)]
pub(super) struct Share {
    start: f64,
    length: f64,
    overdue: Option<Place>,
    active_ms: u64,
    turn_ms: u64,
}

impl Share {
    pub fn includes(&self, place: &Place, proposer: Proposer) -> bool {
        let is_own = match proposer {
            Proposer::Nobody | Proposer::Unseen => self.distance(&place.1) < self.length,
            Proposer::ThisNode => true,
            Proposer::OtherNode => false,
        };
        is_own || self.overdue.as_ref().is_some_and(|last| is_before(place, last))
    }

    /// True if this node, which has run out of tasks, may take one of another share that is ready since `since_ms`. The
    /// wait differs from node to node. A node that may have asked for an old task gets that time too, for it is about
    /// to finish its share.
    pub fn has_waited_for(&self, id: &str, proposer: Proposer, since_ms: i64, now_ms: u64) -> bool {
        let may_be_taken = matches!(proposer, Proposer::OtherNode | Proposer::Unseen);
        let since_ms = if may_be_taken { since_ms.max(self.active_ms as i64) } else { since_ms };
        now_ms.saturating_sub_signed(since_ms) as f64 >= self.turn_ms as f64 * (1.0 + 2.0 * self.distance(id))
    }

    /// How many of so many tasks this node will probably do.
    pub fn part_of(&self, tasks: usize) -> usize {
        (tasks as f64 * self.length) as usize
    }

    /// The way from the start of this share to the point of a task.
    fn distance(&self, id: &str) -> f64 {
        let point = f64::from(xxh3_64(id.as_bytes()) as u32) / (f64::from(u32::MAX) + 1.0);
        (point - self.start).rem_euclid(1.0)
    }
}

/// True if both tasks have the same priority, and the first one is older.
fn is_before(place: &Place, other: &Place) -> bool {
    place.0.0 == other.0.0 && place < other
}
