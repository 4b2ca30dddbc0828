//! Resolves conflicts by a vote among the voters.
//!
//! Among the nodes that reach each other, one is the leader. It asks every voter to nominate a value. Each voter
//! chooses by its own policy. The leader proposes the most frequent nomination as the value of the register for this
//! conflict. The first decided value is the outcome, even if other nodes proposed different values. The outcome then
//! replaces the siblings, as if a person had resolved the conflict.
//!
//! No step waits for a timer. A vote starts when the leader has the conflict and a quorum. A voter that does not have
//! the conflict yet answers when it arrives.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use super::lock::RequestId;
use super::{
    BallotMessage, Consensus, FieldsChange, FieldsOutcome, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult,
    Voter, Voters,
};
use crate::clock::NodeId;
use crate::conflict::Conflict;
use crate::conflict::detect::Status;
use crate::conflict::variables::Spent;
use crate::crdt::Value;
use crate::document::plan::{Edit, Write};
use crate::document::{Address, AddressError, path};
use crate::engine::Awaited;
use crate::engine::conflicts::collection_of;
use crate::engine::conflicts::escalation::COLLECTION;
use crate::engine::io::Now;
use crate::engine::replica::Replica;

/// The field of `conflicts/<id>` that holds the outcome.
pub const OUTCOME: &str = "vote";
/// The maximum number of votes to run at once. The others wait, so that locks keep their share of the ballots.
pub const VOTES_MAX: usize = 128;
/// The maximum number of requests that wait for their conflict. The leader repeats the others.
const EARLY_MAX: usize = 2 * VOTES_MAX;
/// The maximum length of a nomination, in bytes. A voter with a longer value abstains.
pub const NOMINATION_MAX: usize = 16 << 10;
/// The timeout of a vote, in µs. A vote that has not ended its conflict by then is repeated.
const PATIENCE_US: u64 = 2_000_000;

#[derive(Debug, Default)]
pub struct Votes {
    running: BTreeMap<String, Vote>,
    /// Outcomes to write over the siblings.
    decided: BTreeMap<String, Vec<u8>>,
    /// The conflict of the latest vote. The next vote follows it, so votes that keep failing cannot starve the others.
    latest: Option<String>,
    /// Requests for a nomination that came before their conflict: the leader, and the time of the request in µs.
    early: BTreeMap<String, (NodeId, u64)>,
}

#[derive(Debug)]
struct Vote {
    begun_us: u64,
    nominations: BTreeMap<Voter, Option<Vec<u8>>>,
    /// The request that proposes the most frequent nomination.
    asked: Option<QuorumRequestId>,
}

impl Consensus {
    /// The conflicts whose outcomes this node must write.
    pub(in crate::engine) fn votes_decided(&self) -> impl Iterator<Item = String> {
        self.votes.decided.keys().cloned()
    }
}

impl Replica {
    /// The time of the next step of a vote, in µs.
    pub(in crate::engine) fn votes_due_us(&self) -> u64 {
        let votes = &self.consensus.votes;
        if !votes.decided.is_empty() || self.nominations_due().next().is_some() || self.next_vote().is_some() {
            return 0;
        }
        votes.running.values().map(|vote| vote.begun_us + PATIENCE_US).min().unwrap_or(u64::MAX)
    }

    /// Runs on every tick. Sends the nominations that were waiting, and starts votes.
    pub(super) fn tick_votes(&mut self, now: Now) {
        let votes = &mut self.consensus.votes;
        let is_open = |conflict: &str| self.conflicts.get(conflict).is_some();
        // Keep a vote with a pending request, so that its answer is recognized.
        votes
            .running
            .retain(|id, vote| now.mono_us < vote.begun_us + PATIENCE_US && (vote.asked.is_some() || is_open(id)));
        votes.early.retain(|_, (_, asked_us)| now.mono_us < *asked_us + PATIENCE_US);
        for (conflict, leader) in Vec::from_iter(self.nominations_due()) {
            self.consensus.votes.early.remove(&conflict);
            self.nominate(leader, conflict, now);
        }
        while let Some(conflict) = self.next_vote() {
            self.begin_vote(conflict.id.clone(), now);
        }
    }

    fn nominations_due(&self) -> impl Iterator<Item = (String, NodeId)> {
        let arrived = self.consensus.votes.early.iter().filter(|(id, _)| self.conflicts.get(id).is_some());
        arrived.map(|(id, (leader, _))| (id.clone(), *leader))
    }

    /// A conflict on which this node must start a vote now.
    fn next_vote(&self) -> Option<&Conflict> {
        let votes = &self.consensus.votes;
        if votes.running.len() >= VOTES_MAX {
            return None;
        }
        let after = |id| self.conflicts.with_status(Status::NoQuorum, id);
        let next = after(votes.latest.as_deref()).chain(after(None)).find(|it| !votes.running.contains_key(&it.id));
        next.filter(|_| self.has_quorum() && self.leads())
    }

    fn begin_vote(&mut self, conflict: String, now: Now) {
        let nodes = self.consensus.voters().map(Voters::nodes).unwrap_or_default();
        self.consensus.votes.latest = Some(conflict.clone());
        let vote = Vote { begun_us: now.mono_us, nominations: BTreeMap::new(), asked: None };
        self.consensus.votes.running.insert(conflict.clone(), vote);
        for node in nodes {
            let nominate = BallotMessage::Nominate { conflict: conflict.clone() };
            self.drive(now, |consensus, cx| consensus.say(node, nominate, cx));
        }
    }

    pub(super) fn on_vote(&mut self, peer: NodeId, message: BallotMessage, now: Now) {
        match message {
            BallotMessage::Nominate { conflict } if self.consensus.is_voter(&self.id.node) => {
                if self.conflicts.get(&conflict).is_some() {
                    self.nominate(peer, conflict, now);
                } else if self.consensus.votes.early.len() < EARLY_MAX {
                    self.consensus.votes.early.insert(conflict, (peer, now.mono_us));
                }
            }
            BallotMessage::Nominated { conflict, store, value } => {
                self.on_nominated(Voter { node: peer, store }, &conflict, value, now);
            }
            _ => {}
        }
    }

    fn nominate(&mut self, leader: NodeId, conflict: String, now: Now) {
        let (store, value) = (self.consensus.store(), self.nominee(&conflict));
        let nominated = BallotMessage::Nominated { conflict, store, value };
        self.drive(now, |consensus, cx| consensus.say(leader, nominated, cx));
    }

    /// This node's nomination, from its own policies. `None` if it does not see the conflict or has no policy for it.
    fn nominee(&self, conflict: &str) -> Option<Vec<u8>> {
        let conflict = self.conflicts.get(conflict)?;
        let (name, field) = (conflict.document.as_str(), conflict.field.as_deref()?);
        let view = self.merged(name, self.state.document(name)?)?;
        let spent = Spent::default();
        let in_force = self.in_force(&self.schemas.policies, &spent);
        let nominee = self.schemas.detector(collection_of(name)).nominate(name, field, &view, in_force)?;
        Some(Value::encode_json(&nominee)).filter(|value| value.len() <= NOMINATION_MAX)
    }

    fn on_nominated(&mut self, voter: Voter, conflict: &str, value: Option<Vec<u8>>, now: Now) {
        let id = self.consensus.next_ask();
        let Some(voters) = self.consensus.voters.as_ref().filter(|voters| voters.has(&voter)) else { return };
        let Some(vote) = self.consensus.votes.running.get_mut(conflict).filter(|vote| vote.asked.is_none()) else {
            return;
        };
        vote.nominations.insert(voter, value);
        let has_nominated = |voter: &Voter| vote.nominations.get(voter).is_some_and(Option::is_some);
        if !voters.is_quorum(has_nominated) {
            return;
        }
        let Some(value) = most_nominated(vote.nominations.values().flatten()) else { return };
        // Store the id first, because the result may arrive before `ask_about` returns.
        vote.asked = Some(id);
        let first = FieldsChange {
            tests: vec![(OUTCOME.to_owned(), None)],
            set: vec![(OUTCOME.to_owned(), Some(value))],
            ..FieldsChange::read(RequestId(u128::from(id.0)))
        };
        let register = format!("{COLLECTION}/{conflict}");
        self.drive(now, |consensus, cx| consensus.ask_about(&register, QuorumRequest::Fields(first), cx));
    }

    /// Handles the result of a request. Returns true if the request belongs to a vote.
    pub(super) fn on_voted(&mut self, id: QuorumRequestId, outcome: &QuorumResult) -> bool {
        let votes = &mut self.consensus.votes;
        let Some((conflict, _)) = votes.running.iter().find(|(_, vote)| vote.asked == Some(id)) else { return false };
        let conflict = conflict.clone();
        if let Ok(QuorumReply::Fields(verdict)) = outcome
            && matches!(verdict.outcome, FieldsOutcome::Done | FieldsOutcome::Differs(_))
            && let Some(value) = verdict.guard.fields.get(OUTCOME)
        {
            votes.decided.insert(conflict, value.to_vec());
        }
        true
    }

    /// Writes the outcome of a vote over the siblings, and records it in the conflict's document.
    pub(in crate::engine) fn settle_vote(&mut self, id: &str, now: Now) {
        let Some(value) = self.consensus.votes.decided.remove(id) else { return };
        // The conflict may have ended by now.
        if let Some(conflict) = self.conflicts.get(id).filter(|conflict| conflict.status == Status::NoQuorum)
            && let Ok(value) = Value::decode(&value).map(Value::into_json)
            && let Ok(writes) = self.settlement_of(conflict, value, now)
        {
            // This write can fail, for example if this node is fenced. The vote is then repeated, with the same
            // outcome.
            let _ = self.write(&writes, Awaited::Here, now);
        }
        if self.conflicts.get(id).is_none() {
            self.consensus.votes.running.remove(id);
        }
    }

    fn settlement_of(&self, conflict: &Conflict, value: Json, now: Now) -> Result<Vec<(Address, Write)>, AddressError> {
        let register = conflict.field.as_deref().unwrap_or_default();
        let edit = match path::split(register) {
            (field, None) => Edit::Set { field: field.into(), value: value.clone() },
            (field, Some(key)) => Edit::SetKey { field: field.into(), key: key.into(), value: value.clone() },
        };
        let note = json!({
            "status": "resolved", "document": conflict.document, "field": register, "class": conflict.class,
            "siblings": conflict.siblings, "value": value, "shown": conflict.value, "by": OUTCOME, "how": OUTCOME,
            "at_ms": now.wall_ms, "score": conflict.score,
        });
        let Json::Object(note) = note else { return Ok(Vec::new()) };
        let settled = (Address::parse(&conflict.document)?, Write::Edits(vec![edit]));
        Ok(vec![settled, (Address::new(COLLECTION, &conflict.id)?, Write::Put(note))])
    }
}

/// The most frequent value. If several are equally frequent, the first in byte order wins. So all nodes choose the same
/// value.
fn most_nominated<'v>(nominations: impl Iterator<Item = &'v Vec<u8>>) -> Option<Vec<u8>> {
    let mut counts: BTreeMap<&Vec<u8>, usize> = BTreeMap::new();
    nominations.for_each(|value| *counts.entry(value).or_default() += 1);
    let most = counts.values().max().copied()?;
    counts.into_iter().find(|(_, count)| *count == most).map(|(value, _)| value.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_frequent_nomination_is_proposed() {
        let most = |values: &[&str]| {
            let values: Vec<Vec<u8>> = values.iter().map(|value| value.as_bytes().to_vec()).collect();
            most_nominated(values.iter()).map(|value| String::from_utf8(value).unwrap())
        };
        assert_eq!(most(&["b", "a", "b"]).as_deref(), Some("b"));
        assert_eq!(most(&["b", "a"]).as_deref(), Some("a"), "both are equally frequent, so the lowest wins");
        assert_eq!(most(&[]), None);
    }
}
