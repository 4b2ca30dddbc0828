//! Records each request to the voters, and passes its result to the right handler.

use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::engine::members::fence::FenceState;
use folkmoot_core::engine::paxos::lock::LockChange;
use folkmoot_core::engine::paxos::{FieldsChange, QuorumRequest, QuorumRequestId, QuorumResult, Voters};

use super::driver::Driver;

use super::locks;
use super::oracle::decisions::DecisionRequest;
use super::trace::What;
use super::world::World;

/// A pending request to the voters.
#[derive(Debug)]
pub(super) enum Question {
    /// A client asks about a lock.
    Lock(locks::PendingLockRequest),
    /// A client asks about a field of a document.
    Decision { client: usize, document: usize, asked: Box<DecisionRequest> },
    /// A client sets the fence of a replica to the given state. With `None`, the client only reads the fence.
    Fence(ReplicaId, Option<FenceState>),
    /// A workflow asks about a register.
    Flow(Box<FlowQuestion>),
}

#[derive(Debug)]
pub(super) struct FlowQuestion {
    /// The subject of the workflow, or empty.
    pub subject: String,
    pub name: String,
    /// Set if the question is about decided fields.
    pub asked: Option<DecisionRequest>,
    /// Set for an eviction: the member, and the voters that the node knew when it asked.
    pub eviction: Option<(NodeId, Option<Voters>)>,
}

/// A question that a client wants its node to ask the voters.
#[derive(Debug)]
pub(super) enum Request {
    Lock { host: usize, name: String, change: LockChange, asked: locks::PendingLockRequest },
    Fields { host: usize, name: String, change: FieldsChange, question: Question },
}

pub(super) fn record_question(world: &mut World, host: usize, id: QuorumRequestId, question: Question) {
    world.asked.insert((host, world.hosts[host].generation, id), question);
}

impl Driver {
    /// Lets a node ask the voters. The question is recorded before the answer can come.
    pub(super) fn ask(&mut self, request: Option<Request>) {
        match request {
            Some(Request::Lock { host, name, change, asked }) => self.ask_lock(host, &name, change, asked),
            Some(Request::Fields { host, name, change, question }) => self.ask_fields(host, &name, change, question),
            None => {}
        }
    }

    fn ask_lock(&mut self, host: usize, name: &str, change: LockChange, asked: locks::PendingLockRequest) {
        let now = self.world.now(host);
        let world = &mut self.world;
        let Some(process) = &mut world.hosts[host].process else { return };
        let id = process.replica.propose(name, QuorumRequest::Lock(change), now);
        world.trace.step(world.now_us, host, What::Write, id.0);
        record_question(world, host, id, Question::Lock(asked));
        self.flush(host);
    }

    fn ask_fields(&mut self, host: usize, name: &str, change: FieldsChange, question: Question) {
        let Some(process) = &self.world.hosts[host].process else { return };
        let sim_host = process.sim_host.clone();
        let mut asked = QuorumRequestId(0);
        self.locally(host, &[name.to_owned()], |replica, now| {
            let id = replica.propose_fields_change(name, change, now);
            sim_host.report(move |_, world| record_question(world, host, id, question));
            asked = id;
        });
        self.world.trace.step(self.world.now_us, host, What::Write, asked.0);
    }

    /// Handles the result of a request at the node that made it.
    pub(super) fn on_answer(&mut self, host: usize, id: QuorumRequestId, outcome: QuorumResult) {
        let world = &mut self.world;
        let Some(question) = world.asked.remove(&(host, world.hosts[host].generation, id)) else { return };
        if !matches!(&question, Question::Flow(flow) if flow.eviction.is_some()) {
            self.expectations.on_answer(world, host, &outcome);
        }
        self.programs.on_answer(world, host, id, question, outcome);
    }
}
