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

use super::escalation::COLLECTION;
use super::{Conflicts, DocumentReader};
use crate::clock::NodeId;
use crate::conflict::Conflict;
use crate::conflict::detect::Status;
use crate::conflict::variables::StepBudget;
use crate::crdt::Value;
use crate::document::address::collection_of;
use crate::document::plan::{Edit, Write};
use crate::document::{Address, AddressError, path};
use crate::engine::io::Now;
use crate::engine::members::MembershipView;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::message::NOMINATION_MAX;
use crate::engine::paxos::{FieldsChange, FieldsOutcome, QuorumReply, QuorumRequestId, QuorumResult, Voter, Voters};

/// The field of `conflicts/<id>` that holds the outcome.
pub const OUTCOME: &str = "vote";
/// The maximum number of votes to run at once. The others wait, so that locks keep their share of the ballots.
pub const VOTES_MAX: usize = 128;
/// The maximum number of requests that wait for their conflict. The leader repeats the others.
const EARLY_MAX: usize = 2 * VOTES_MAX;
/// The timeout of a vote, in µs. A vote that has not ended its conflict by then is repeated.
const TIMEOUT_US: u64 = 2_000_000;

/// The votes on conflicts at this node: the votes that it runs as the leader, and the requests of other leaders to
/// nominate a value for a conflict that has not arrived here yet.
#[derive(Debug, Default)]
pub(in crate::engine) struct ConflictVotes {
    running: BTreeMap<String, ConflictVote>,
    /// Outcomes to write over the siblings.
    decided: BTreeMap<String, Vec<u8>>,
    /// The conflict of the latest vote. The next vote follows it, so votes that keep failing cannot starve the others.
    latest: Option<String>,
    /// Requests for a nomination that came before their conflict: the leader, and the time of the request in µs.
    early: BTreeMap<String, (NodeId, u64)>,
}

/// A running vote on one conflict, with the value that each voter has nominated so far.
#[derive(Debug)]
struct ConflictVote {
    begun_us: u64,
    nominations: BTreeMap<Voter, Option<Vec<u8>>>,
    /// The request that proposes the most frequent nomination.
    proposal: Option<QuorumRequestId>,
}

impl ConflictVotes {
    /// The time of the next step of a vote, in µs.
    pub fn due_us(&self, conflicts: &Conflicts, membership: MembershipView<'_>) -> u64 {
        let has_arrived = |id: &String| conflicts.contains(id);
        if !self.decided.is_empty() || self.early.keys().any(has_arrived) || self.next(conflicts, membership).is_some()
        {
            return 0;
        }
        self.running.values().map(|vote| vote.begun_us + TIMEOUT_US).min().unwrap_or(u64::MAX)
    }

    /// Runs on every tick. Returns the requests for a nomination whose conflicts have arrived, with their leaders.
    pub fn on_tick(&mut self, conflicts: &Conflicts, now: Now) -> Vec<(String, NodeId)> {
        let is_open = |conflict: &str| conflicts.contains(conflict);
        // Keep a vote with a pending request, so that its answer is recognized.
        self.running
            .retain(|id, vote| now.mono_us < vote.begun_us + TIMEOUT_US && (vote.proposal.is_some() || is_open(id)));
        self.early.retain(|_, (_, asked_us)| now.mono_us < *asked_us + TIMEOUT_US);
        self.early.extract_if(.., |id, _| is_open(id)).map(|(id, (leader, _))| (id, leader)).collect()
    }

    /// The id of a conflict on which this node must start a vote now.
    fn next(&self, conflicts: &Conflicts, membership: MembershipView<'_>) -> Option<String> {
        if self.running.len() >= VOTES_MAX {
            return None;
        }
        let after = |id| conflicts.with_status(Status::NoQuorum, id).map(|conflict| conflict.id());
        let next = after(self.latest.as_deref()).chain(after(None)).find(|id| !self.running.contains_key(id));
        next.filter(|_| membership.has_quorum() && membership.is_leader())
    }

    /// Starts a vote, if one is due. Returns its conflict. Ask every voter for a nomination.
    pub fn begin_next(&mut self, conflicts: &Conflicts, membership: MembershipView<'_>, now: Now) -> Option<String> {
        let conflict = self.next(conflicts, membership)?;
        self.latest = Some(conflict.clone());
        self.running.insert(
            conflict.clone(),
            ConflictVote { begun_us: now.mono_us, nominations: BTreeMap::new(), proposal: None },
        );
        Some(conflict)
    }

    /// Keeps a request for a nomination until its conflict arrives.
    pub fn postpone(&mut self, conflict: String, leader: NodeId, now: Now) {
        if self.early.len() < EARLY_MAX {
            self.early.insert(conflict, (leader, now.mono_us));
        }
    }

    /// Once a quorum has nominated, returns the change to propose for the conflict's note. `id` is the id that this
    /// request will get: its result may arrive before the call that makes it returns.
    pub fn on_nominated(
        &mut self,
        conflict: &str,
        (voter, value): (Voter, Option<Vec<u8>>),
        voters: &Voters,
        id: QuorumRequestId,
    ) -> Option<FieldsChange> {
        let vote = self.running.get_mut(conflict).filter(|vote| vote.proposal.is_none() && voters.contains(&voter))?;
        vote.nominations.insert(voter, value);
        if !voters.is_quorum(|voter| vote.nominations.get(voter).is_some_and(Option::is_some)) {
            return None;
        }
        let value = most_nominated(vote.nominations.values().flatten())?;
        vote.proposal = Some(id);
        Some(FieldsChange {
            tests: vec![(OUTCOME.to_owned(), None)],
            set: vec![(OUTCOME.to_owned(), Some(value))],
            ..FieldsChange::read(RequestId(u128::from(id.0)))
        })
    }

    /// Handles the result of a request. Returns true if the request belongs to a vote.
    pub fn on_answer(&mut self, id: QuorumRequestId, outcome: &QuorumResult) -> bool {
        let Some((conflict, _)) = self.running.iter().find(|(_, vote)| vote.proposal == Some(id)) else { return false };
        let conflict = conflict.clone();
        if let Ok(QuorumReply::Fields(verdict)) = outcome
            && matches!(verdict.outcome, FieldsOutcome::Done | FieldsOutcome::Differs(_))
            && let Some(value) = verdict.register.fields.get(OUTCOME)
        {
            self.decided.insert(conflict, value.to_vec());
        }
        true
    }

    /// The conflicts whose outcomes this node must write.
    pub fn decided(&self) -> impl Iterator<Item = String> {
        self.decided.keys().cloned()
    }

    /// The writes that put the outcome of a vote over the siblings, and record it in the conflict's note. `None` if
    /// the conflict has ended by now. If they fail, the vote is repeated, with the same outcome.
    pub fn take_outcome(&mut self, id: &str, conflicts: &Conflicts, now: Now) -> Option<Vec<(Address, Write)>> {
        let value = self.decided.remove(id)?;
        let conflict = conflicts.get(id).filter(|conflict| conflict.status == Status::NoQuorum)?;
        settlement_of(&conflict, Value::decode(&value).ok()?.into_json(), now).ok()
    }

    pub fn forget_if_ended(&mut self, id: &str, conflicts: &Conflicts) {
        if !conflicts.contains(id) {
            self.running.remove(id);
        }
    }
}

/// This node's nomination, from its own policies. `None` if it does not see the conflict or has no policy for it.
pub(in crate::engine) fn nominee(conflict: &str, documents: DocumentReader<'_>) -> Option<Vec<u8>> {
    let conflict = documents.conflicts.get(conflict)?;
    let name = conflict.document.as_str();
    let field = conflict.field.as_deref()?;
    let view = documents.merged(name, documents.state.document(name)?)?;
    let spent = StepBudget::default();
    let in_force = documents.in_force(documents.schemas.policies(), &spent);
    let nominee = documents.schemas.detector(collection_of(name)).vote_proposal(name, field, &view, in_force)?;
    Some(Value::encode_json(&nominee)).filter(|value| value.len() <= NOMINATION_MAX)
}

fn settlement_of(conflict: &Conflict, value: Json, now: Now) -> Result<Vec<(Address, Write)>, AddressError> {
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
