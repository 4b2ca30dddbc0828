//! The entry point through which the replica uses anti-entropy. [`Synchronizer`] owns the receiving side, the sending
//! side and the self-check, and routes messages and ticks to them.

use super::check::{self, SelfChecker, ShardDigests};
use super::joining::SliceOutcome;
use super::pause::{Congestion, GossipPause};
use super::puller::Puller;
use super::serve::SyncServer;
use super::unsent::{UnsentRefusal, UnsentWrites};
use crate::clock::{Incarnation, NodeId, ReplicaId};
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;
use crate::engine::context::{DataContext, LinkContext};
use crate::engine::members::fence::Fence;
use crate::engine::message::{Digests, Message};
use crate::engine::state::State;
use crate::engine::{LinkId, Now};

/// The anti-entropy of one replica: the catch-ups and repairs that it requests, those that it serves to peers, and its
/// periodic self-check for divergence.
#[derive(Debug)]
pub struct Synchronizer {
    puller: Puller,
    server: SyncServer,
    checker: SelfChecker,
    pause: GossipPause,
}

impl Synchronizer {
    pub(in crate::engine) fn new(incarnation: &Incarnation, now: Now) -> Self {
        Self {
            puller: Puller::new(incarnation),
            server: SyncServer::default(),
            checker: SelfChecker::new(now),
            pause: GossipPause::Off,
        }
    }

    /// The state of this node's catch-ups.
    pub fn puller(&self) -> &Puller {
        &self.puller
    }

    /// The sessions that this node is serving.
    pub fn server(&self) -> &SyncServer {
        &self.server
    }

    /// True if a session runs on the link to `peer`, in either direction.
    pub(in crate::engine) fn has_session(&self, peer: &NodeId) -> bool {
        let is_source = self.puller.current.as_ref().is_some_and(|pull| pull.peer == *peer && pull.link.is_some());
        is_source || self.server.is_serving(peer)
    }

    /// Handles a message of a catch-up, a repair or the self-check. Call [`Self::finish_if_complete`] afterwards.
    pub(in crate::engine) fn handle_message(
        &mut self,
        peer: NodeId,
        message: Message<'_>,
        table: &PeerSlots,
        cx: &mut LinkContext<'_>,
    ) -> Result<(), DecodeError> {
        let Self { puller, server, checker, .. } = self;
        match message {
            Message::SyncRequest { session, goal, clock } => server.on_sync_request(peer, session, goal, &clock, cx),
            Message::SyncSkip { session, cell, have } => server.on_sync_skip(peer, session, cell, have, cx.now),
            Message::SyncAck { session, next } => server.on_sync_ack(peer, session, next, cx),
            Message::SyncCancel { session } => server.cancel(peer, session),
            Message::SyncMore { session, have } => server.on_sync_more(peer, session, have, cx),
            Message::SyncFound { session, of, whole, wanted } => {
                server.on_sync_found(peer, (session, of), whole, &wanted, cx);
            }
            Message::SyncStart { session, mode, clock, floor, latest, frontier } => {
                if let Some(pull) = puller.pull_mut(peer, session).filter(|pull| pull.start.is_none()) {
                    pull.latest = latest;
                    pull.frontier = frontier;
                }
                puller.on_sync_start(peer, session, mode, &clock, floor, cx);
            }
            Message::SyncChunk { session, index, left_bytes, body } => {
                puller.on_sync_chunk(peer, session, (index, left_bytes), body, table, cx)?;
            }
            Message::SyncPiece { session, index, left_bytes, piece, body } => {
                puller.on_sync_piece(peer, session, (index, left_bytes), piece, body, cx)?;
            }
            Message::SyncSymbols { session, of, start, items, body } => {
                puller.on_sync_symbols(peer, (session, of), start, items, body, cx)?;
            }
            Message::SyncGone { session } => puller.on_sync_gone(peer, session, cx),
            // The digests of the shards are those of a half-joined state. The round ends with its timeout.
            Message::Check { .. } | Message::ShardDigests { .. } if puller.join.is_some() => {}
            Message::Check { session, clock } => check::on_check(peer, session, &clock, cx),
            Message::ShardDigests { session, clock, floor, touched, shard_digests } => {
                checker.on_shard_digests(
                    peer,
                    session,
                    ShardDigests { clock, floor, touched, shard_digests },
                    puller,
                    cx,
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies a repair, or begins the join of a catch-up, if the last chunk has arrived. Call [`Self::continue_join`]
    /// afterwards. `is_urgent` names the documents that the replica must read as soon as the join shows them.
    pub(in crate::engine) fn finish_if_complete(&mut self, is_urgent: fn(&str) -> bool, cx: &mut DataContext<'_>) {
        if self.puller.finish_if_complete(is_urgent, cx) {
            self.checker.check_again(cx.now);
        }
    }

    /// Like [`Self::finish_if_complete`], for a catch-up from the old store of a forgotten host.
    pub(in crate::engine) fn join_unsent(
        &mut self,
        writes: UnsentWrites,
        is_urgent: fn(&str) -> bool,
        cx: &mut DataContext<'_>,
    ) -> Result<(), UnsentRefusal> {
        self.puller.join_unsent(writes, is_urgent, cx)
    }

    /// Does one slice of the running join. After its last slice, apply the parked batches, and call
    /// [`Self::start_next`].
    pub(in crate::engine) fn continue_join(&mut self, cx: &mut DataContext<'_>) -> SliceOutcome {
        let outcome = self.puller.join.as_mut().map(|join| join.advance(cx)).unwrap_or_default();
        if let Some(join) = self.puller.join.take_if(|_| outcome.finished.is_some()) {
            let (peer, _) = join.source();
            self.puller.awaits_parked = true;
            self.pause.on_caught_up(peer, &mut self.puller, &mut cx.link_context());
        }
        outcome
    }

    /// Returns the fence, unless it must wait for the running join. A [`SliceOutcome`] then brings it back.
    pub(in crate::engine) fn delay_fence(&mut self, replica: ReplicaId, fence: Fence, state: &State) -> Option<Fence> {
        match &mut self.puller.join {
            Some(join) => join.delay_fence(replica, fence, state),
            None => Some(fence),
        }
    }

    /// True from the last slice of a join until [`Self::start_next`].
    pub(in crate::engine) fn awaits_parked(&self) -> bool {
        self.puller.awaits_parked
    }

    /// True while this node is so far behind that its catch-ups need the whole link. See [`pause`](super::pause).
    pub(in crate::engine) fn needs_link(&self) -> bool {
        self.pause != GossipPause::Off
    }

    /// Call this if a batch from `peer` cannot be applied.
    pub(in crate::engine) fn on_congestion(&mut self, peer: NodeId, congestion: Congestion, cx: &mut LinkContext<'_>) {
        self.pause.on_congestion(peer, congestion, &self.puller, cx);
    }

    /// Starts the next session that waits.
    pub(in crate::engine) fn start_next(&mut self, cx: &mut LinkContext<'_>) {
        self.puller.awaits_parked = false;
        self.puller.start_pull(cx);
    }

    /// Catches up with `peer` as soon as no other session runs.
    pub(in crate::engine) fn queue_pull(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) {
        self.puller.queue_pull(peer, cx);
    }

    /// Starts a catch-up with `peer` now. Returns false if a running session must end first.
    pub(in crate::engine) fn pull_at_once(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) -> bool {
        self.puller.pull_at_once(peer, cx)
    }

    /// Compares the digests in a heartbeat with the own ones. `is_first`: it is the first heartbeat of its link.
    /// Returns true if both nodes have the same ops.
    pub(in crate::engine) fn on_digests(
        &mut self,
        peer: NodeId,
        theirs: Digests,
        has_data: bool,
        is_first: bool,
        cx: &mut LinkContext<'_>,
    ) -> bool {
        let ours = cx.state.digests();
        if ours == theirs {
            self.checker.confirmed = Some(ours);
        }
        if ours.clock == theirs.clock && ours.state != theirs.state {
            self.checker.on_diverged(peer, &self.puller, cx);
        }
        // Catch up at once on the first contact. A node without the data needs a catch-up even if it lacks no op.
        let needs_data = has_data && !cx.membership.has_data() && !self.puller.is_running();
        if is_first && ours != theirs || needs_data {
            self.puller.queue_pull(peer, cx);
        }
        ours.clock == theirs.clock
    }

    /// Call this once for each round of heartbeats.
    pub(in crate::engine) fn pull_missing(&mut self, cx: &mut LinkContext<'_>) {
        self.puller.pull_missing(cx);
    }

    pub(in crate::engine) fn on_backlog(&mut self, peer: NodeId, link: LinkId, cx: &mut LinkContext<'_>) {
        self.puller.on_backlog(peer, link, cx);
    }

    /// The link of `peer` broke, or was replaced. The sessions in both directions wait until the peer comes back.
    pub(in crate::engine) fn on_unlinked(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) {
        self.server.on_unlinked(&peer, cx.now);
        self.puller.suspend_pull(peer, cx);
    }

    /// True if work waits for the next tick.
    pub(in crate::engine) fn has_work(&self) -> bool {
        let Self { server, puller, .. } = self;
        server.has_work()
            || puller.is_reconciling()
            || puller.is_reusing()
            || puller.join.is_some()
            || puller.awaits_parked
    }

    pub(in crate::engine) fn on_tick(&mut self, cx: &mut LinkContext<'_>) {
        if self.puller.is_reconciling() {
            self.puller.reconcile(cx);
        } else if self.puller.is_reusing() {
            self.puller.reuse_kept(cx);
        }
        self.server.work(cx);
        self.puller.check_pulls(cx);
        self.pause.on_tick(&mut self.puller, cx);
        self.server.expire_sessions(cx);
        if self.puller.join.is_none() {
            self.checker.check_if_due(&mut self.puller, cx);
        }
    }
}
