//! Records each request to the voters, and passes its result to the right handler.

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::consensus::{FieldsChange, QuorumError, QuorumRequestId, QuorumResult};
use folkmoot_core::engine::members::fence::FenceState;

use super::evictions::Attempt;
use super::locks;
use super::oracle::decisions::Asked;
use super::probe::Probe;
use super::trace::What;
use super::world::World;

/// A pending request to the voters.
#[derive(Debug)]
pub(super) enum Question {
    /// A client asks about a lock.
    Lock(locks::Asked),
    /// A client asks about a field of a document.
    Decision { client: usize, document: usize, asked: Box<Asked> },
    /// A client sets the fence of a replica to the given state. With `None`, the client only reads the fence.
    Fence(ReplicaId, Option<FenceState>),
    /// An operator asks to evict a member.
    Eviction(Box<Attempt>),
    /// A workflow asks about the named register. The second value is set if the question is about decided fields.
    Flow(String, Option<Box<Asked>>),
}

impl World {
    /// Lets a node ask the voters about the fields of a document. The question is recorded before the answer can come.
    pub(super) fn ask_fields(&mut self, host: usize, name: &str, change: FieldsChange, question: Question) {
        let Some(sim_host) = self.hosts[host].process.as_ref().map(|process| process.sim_host.clone()) else { return };
        let mut asked = QuorumRequestId(0);
        self.locally(host, &[name.to_owned()], |replica, now| {
            let id = replica.ask_fields(name, change, now);
            sim_host.report(move |world| world.record_question(host, id, question));
            asked = id;
        });
        self.trace.step(self.now_us, host, What::Write, asked.0);
    }

    pub(super) fn record_question(&mut self, host: usize, id: QuorumRequestId, question: Question) {
        self.asked.insert((host, self.hosts[host].generation, id), question);
    }

    /// Handles the result of a request at the node that made it.
    pub(super) fn told(&mut self, host: usize, id: QuorumRequestId, outcome: QuorumResult) {
        let Some(question) = self.asked.remove(&(host, self.hosts[host].generation, id)) else { return };
        match &outcome {
            _ if matches!(question, Question::Eviction(_)) => {}
            Err(error @ (QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters)) => {
                self.probes.reached(Probe::NoQuorum);
                self.on_undecided(host, error);
            }
            Err(error @ QuorumError::Unknown) => {
                self.probes.reached(Probe::Undecided);
                self.on_undecided(host, error);
            }
            Ok(_) => self.expectations.answers += 1,
            Err(_) => {}
        }
        match question {
            Question::Lock(asked) => self.lock_told(host, asked, outcome),
            Question::Decision { client, document, asked } => {
                self.decision_told(host, (client, document), &asked, outcome);
            }
            Question::Fence(replica, next) => self.fence_told(replica, next, outcome),
            Question::Eviction(attempt) => self.eviction_told(*attempt, outcome),
            Question::Flow(name, asked) => self.flow_told(host, id, &name, asked.as_deref(), outcome),
        }
    }
}
