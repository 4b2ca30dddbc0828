//! The I/O driver of the replica, which is a state machine that does no I/O itself. It carries out the replica's
//! outputs on real sockets, disks and timers, and passes network events and ticks back in.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::detect::CrossDocumentCheck;
use folkmoot_core::conflict::policy::To;
use folkmoot_core::engine::io::UnverifiedSignature;
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::engine::members::forgetting;
use folkmoot_core::engine::message::{LinkRefusal, Message};
use folkmoot_core::engine::{Event, Input, Output, Replica};
use tokio::sync::watch;
use zeroize::Zeroize;

use super::disk::{DiskHandle, DiskThreads};
use super::replica_lock::LockHolder;
use super::signatures;
use super::supervisor::{TaskLifetime, close_when_broken};
use crate::net;
use crate::runtime::archive::{ArchiveHandle, HistoryThread, HistoryThreadRequest};
use crate::runtime::handle::Runtime;
use crate::runtime::log_limiter::LogRateLimiter;
use crate::runtime::names::member_name;
use crate::runtime::reachability::rank_relays;
use crate::store::{DataDir, LogWriter, Store};

/// The node refuses writes if the free disk space falls below this size. The store needs this space to finish its work.
pub const FREE_BYTES_MIN: u64 = 48 << 20;

/// What has happened to a conflict between concurrent writes, as the runtime reports it to each `ConflictListener`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConflictEvent {
    Detected,
    Changed,
    /// The conflict has waited for longer than its policy allows.
    Overdue,
    Ended,
}

/// A callback through which a higher layer learns that a conflict was detected, has changed, is overdue or has ended.
/// It runs under the replica's lock, so it must not block.
pub(crate) type ConflictListener = Box<dyn Fn(&Runtime, ConflictEvent, &Conflict, &Replica) + Send + Sync>;

/// The hook through which a higher layer gets the network events that are not for the replica: messages of its own,
/// such as those with cluster keys, and changes of this node's addresses.
pub(crate) trait NetworkListener {
    /// Returns true if the replica must not get this message.
    fn intercept(&self, peer: NodeId, link: net::LinkId, bytes: &[u8]) -> bool;

    /// The addresses of this node have changed.
    fn on_listening(&self);
}

/// The handles through which the runtime carries out the replica's outputs: channels to the network, the disk, the
/// history, the timer, and the checks of signatures and rules.
pub(crate) struct IoHandles {
    pub net: Option<net::TransportHandle>,
    pub history: ArchiveHandle,
    pub(super) disk: DiskHandle,
    /// `None` ends the thread.
    pub(super) signed: mpsc::SyncSender<Option<UnverifiedSignature>>,
    /// The replica waits for the result of one check before it asks for the next.
    checks: tokio::sync::mpsc::Sender<Box<CrossDocumentCheck>>,
    /// The time of the next tick.
    wake_us: watch::Sender<u64>,
    /// The time at which the timer wakes up by itself.
    armed_us: AtomicU64,
    conflict_warnings: parking_lot::Mutex<LogRateLimiter>,
    catch_up_lines: parking_lot::Mutex<LogRateLimiter>,
}

/// The background workers for the replica's I/O (disk, history, timer, and checks of signatures and rules) before they
/// start. It holds the receiving ends of the channels in [`IoHandles`] until the runtime exists, and `IoWorkers::start`
/// then spawns the threads and tasks that read them.
pub(crate) struct IoWorkers {
    history: HistoryThread,
    disk: DiskThreads,
    signed: mpsc::Receiver<Option<UnverifiedSignature>>,
    checks: tokio::sync::mpsc::Receiver<Box<CrossDocumentCheck>>,
    wake_us: watch::Receiver<u64>,
}

impl IoHandles {
    pub fn new(net: Option<net::TransportHandle>, history: (ArchiveHandle, HistoryThread)) -> (Self, IoWorkers) {
        let (disk, threads) = DiskHandle::new();
        let (signed, unchecked) = mpsc::sync_channel(signatures::WAITING_MAX);
        let (checks, due) = tokio::sync::mpsc::channel(1);
        let (wake_us, woken) = watch::channel(0);
        let effects = Self {
            net,
            history: history.0,
            disk,
            signed,
            checks,
            wake_us,
            armed_us: AtomicU64::new(0),
            conflict_warnings: parking_lot::Mutex::default(),
            catch_up_lines: parking_lot::Mutex::default(),
        };
        (effects, IoWorkers { history: history.1, disk: threads, signed: unchecked, checks: due, wake_us: woken })
    }

    /// Closes the network, and then the store.
    pub async fn stop(&self) {
        if let Some(net) = &self.net {
            net.clone().shutdown().await;
        }
        self.disk.close().await;
    }
}

impl IoWorkers {
    /// Starts the disk threads, the signature thread, the timer and the checks of rules.
    pub fn start(
        self,
        inner: &Arc<Runtime>,
        store: Option<(Store, LogWriter)>,
        dir: Option<Arc<DataDir>>,
        keys: Arc<dyn NodeKeys>,
    ) -> io::Result<()> {
        let Self { history, disk, signed, checks, wake_us } = self;
        close_when_broken(inner);
        disk.start(inner, store, dir, history)?;
        let supervisor = &inner.supervisor;
        let checker = Arc::downgrade(inner);
        supervisor.spawn_thread("signatures", TaskLifetime::UntilNodeStops, move || {
            signatures::check(&checker, &signed, &*keys)
        })?;
        supervisor.spawn("timer", TaskLifetime::UntilNodeStops, run_timer(Arc::downgrade(inner), wake_us));
        supervisor.spawn("rules", TaskLifetime::UntilNodeStops, check_rules(Arc::downgrade(inner), checks));
        Ok(())
    }
}

async fn check_rules(
    inner: std::sync::Weak<Runtime>,
    mut checks: tokio::sync::mpsc::Receiver<Box<CrossDocumentCheck>>,
) {
    while let Some(check) = checks.recv().await {
        match (tokio::task::spawn_blocking(|| check.run()).await, inner.upgrade()) {
            (Ok(broken), Some(node)) => node.handle_input(Input::Checked(broken)),
            (Err(error), _) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            _ => return,
        }
    }
}

async fn run_timer(inner: std::sync::Weak<Runtime>, mut wake_us: watch::Receiver<u64>) {
    while let Some(node) = inner.upgrade() {
        if *wake_us.borrow() <= node.now().mono_us {
            node.handle_input(Input::Tick);
        }
        let wait = {
            // The replica cannot schedule another time during this borrow.
            let at_us = wake_us.borrow_and_update();
            node.io.armed_us.store(*at_us, Ordering::Relaxed);
            Duration::from_micros(at_us.saturating_sub(node.now().mono_us))
        };
        drop(node);
        let _ = tokio::time::timeout(wait, wake_us.changed()).await;
    }
}

/// One step of the replica takes this many messages of the consensus.
const BALLOTS_AT_ONCE: usize = 64;

/// Passes network events to the replica until the transport ends.
pub(crate) async fn run_network(inner: Arc<Runtime>, mut events: net::EventReceiver, listener: impl NetworkListener) {
    let mut following = None;
    loop {
        if following.is_none() {
            following = events.recv().await;
        }
        let Some(event) = following.take() else { return };
        match event {
            net::Event::Message { peer, link, bytes } if Message::is_ballot(&bytes) => {
                let mut ballots = vec![Input::Message { peer, link, bytes }];
                while ballots.len() < BALLOTS_AT_ONCE && following.is_none() {
                    match events.try_recv() {
                        Some(net::Event::Message { peer, link, bytes }) if Message::is_ballot(&bytes) => {
                            ballots.push(Input::Message { peer, link, bytes });
                        }
                        Some(other) => following = Some(other),
                        None => break,
                    }
                }
                inner.handle_ballots(ballots);
            }
            net::Event::LinkUp { peer, link, address, protocol } => {
                tracing::debug!(peer = %peer.short(), address, protocol, "link up");
                inner.handle_input(Input::LinkUp { peer, link, protocol });
                inner.on_members_changed();
            }
            net::Event::LinkDown { peer, link, reason } => {
                tracing::info!(peer = %peer.short(), reason, "link down");
                inner.handle_input(Input::LinkDown { peer, link });
            }
            net::Event::Backlog { peer, link } => inner.handle_input(Input::Backlog { peer, link }),
            net::Event::Message { peer, link, mut bytes } => {
                if listener.intercept(peer, link, &bytes) {
                    // The message can contain a cluster key.
                    bytes.zeroize();
                } else {
                    inner.handle_input(Input::Message { peer, link, bytes });
                }
            }
            net::Event::Listening => {
                inner.notify_progress();
                listener.on_listening();
            }
        }
    }
}

impl Runtime {
    pub fn handle_input(&self, input: Input) {
        let _ = self.with_replica_for(LockHolder::of_input(&input), |replica, now| replica.handle(input, now));
    }

    /// Handles messages of the consensus in one step, so that their votes share a sync.
    fn handle_ballots(&self, ballots: Vec<Input>) {
        let Some(holder) = ballots.first().map(LockHolder::of_input) else { return };
        let _ = self.with_replica_for(holder, |replica, now| {
            replica.write_together(now, |replica| ballots.into_iter().for_each(|input| replica.handle(input, now)));
        });
    }

    /// Carries out one output. The replica is locked during the call, so this function must not block.
    pub fn carry_out(&self, output: Output, replica: &Replica) {
        match output {
            Output::Send { peer, link, message } => {
                if let Some(net) = &self.io.net
                    && let Err(error) = net.send_in_lane(Message::lane(&message), peer, link, message)
                {
                    tracing::debug!(peer = %peer.short(), %error, "not sent");
                }
            }
            Output::Disconnect { peer, link, reason } => {
                // A large cluster closes spare links in normal operation. The log still shows `link down`.
                let is_spare = !replica.membership().wants_link(&peer) && replica.members().contains_key(&peer);
                if !is_spare {
                    tracing::warn!(peer = %peer.short(), reason, "closing the link");
                }
                if let Some(net) = &self.io.net {
                    // If the peer is too old for the data, its next attempt tells it so.
                    net.follow_gate(replica.members());
                    net.close(peer, link, &reason);
                }
            }
            Output::Persist { ticket, write } => {
                self.io.disk.write(ticket, write, replica.members().required_level());
            }
            // Under load, the time changes with every commit. Wake the timer only if it must fire earlier than it
            // would.
            Output::Schedule { at_us } => {
                let armed_us = &self.io.armed_us;
                self.io.wake_us.send_if_modified(|wake_us| {
                    *wake_us = at_us;
                    at_us < armed_us.load(Ordering::Relaxed)
                });
            }
            Output::Archive { peer, message } => {
                _ = self.io.history.requests.try_send(HistoryThreadRequest::Message { peer, message })
            }
            Output::Verify(signed) => {
                let _ = self.io.signed.try_send(Some(signed));
            }
            Output::Check(check) => _ = self.io.checks.try_send(check),
            Output::Emit(event) => self.on_event(event, replica),
        }
    }

    fn on_event(&self, event: Event, replica: &Replica) {
        let concerns_members = event.concerns_members();
        if concerns_members {
            let misses_members = replica.cluster().is_none() || !replica.membership().unreachable().is_empty();
            self.misses_members.store(misses_members, Ordering::Relaxed);
            if let Some(net) = &self.io.net {
                net.follow_gate(replica.members());
            }
            self.on_members_changed();
        }
        match event {
            Event::Changed(names) => {
                if concerns_members {
                    self.update_address_book(replica);
                    let has_marks =
                        names.iter().any(|name| name.starts_with("members/") && name.contains(forgetting::MARKS));
                    if has_marks && let Some(net) = &self.io.net {
                        net.forget_nodes(&|node| replica.members().is_forgotten(node));
                    }
                }
                self.ring.push_documents(&names);
                self.ring.set_rule_changes(replica.schemas().rule_changes());
            }
            Event::Durable { seq } => _ = self.durable.fetch_max(seq, Ordering::Release),
            Event::Reported { .. } => {}
            Event::StorageRecovered => {
                tracing::info!("the store works again");
                *self.store_error.lock() = None;
            }
            Event::StorageFailed { reason } => tracing::error!(reason, "the store failed; trying again"),
            Event::Liveness { peer, liveness } => {
                if let Some(net) = &self.io.net {
                    net.set_relays(rank_relays(replica));
                }
                // A new peer tells its name before this node has its member document.
                let name = replica.peers().get(&peer).map(|peer| peer.name.clone()).filter(|name| !name.is_empty());
                let name = name.unwrap_or_else(|| member_name(replica, &peer));
                // A member is not down just because a spare link to it was closed.
                if replica.membership().liveness(&peer) == liveness {
                    tracing::info!(peer = %peer.short(), name, ?liveness, "the state of a peer changed");
                }
            }
            Event::Partitioned(unreachable) => {
                match unreachable.is_empty() {
                    true => tracing::info!("every member can be reached"),
                    false => tracing::warn!(members = ?unreachable, "partitioned: members cannot be reached"),
                }
                if let Some(net) = &self.io.net {
                    net.set_urgent(!unreachable.is_empty());
                }
            }
            Event::NeighboursChanged => self.update_address_book(replica),
            Event::LiveIncarnationChanged => {}
            Event::ClusterKnown(cluster) => tracing::info!(%cluster, "this node is a member of the cluster"),
            Event::Refused { peer, refusal } => {
                tracing::warn!(peer = %peer.short(), ?refusal, "refused by a peer");
                if refusal == LinkRefusal::Forgotten {
                    self.forgotten_by.get_or_init(|| peer);
                }
                self.refused.send_replace(Some(refusal));
            }
            Event::CaughtUp { peer, cells, bytes, complete, took_ms } => {
                // While the link to a busy writer is down, this node catches up several times a second.
                let notice = "further catch-ups of this minute are not logged: see `folkmoot members peers`";
                if self.io.catch_up_lines.lock().try_acquire(self.started.elapsed(), notice) {
                    tracing::info!(peer = %peer.short(), cells, bytes, complete, took_ms, "caught up");
                }
            }
            Event::Incident(incident) => tracing::error!("{incident}"),
            Event::ConflictChanged(conflict) => self.announce_conflict(ConflictEvent::Changed, &conflict, replica),
            Event::ConflictEscalated(conflict) => {
                let to = conflict.escalated.map_or("", To::name);
                if self.may_warn_of_conflict() {
                    tracing::warn!(
                        id = conflict.id,
                        document = conflict.document,
                        to,
                        "a conflict waited for too long"
                    );
                }
            }
            Event::ConflictOverdue(conflict) => self.announce_conflict(ConflictEvent::Overdue, &conflict, replica),
            Event::ConflictDetected(conflict) => self.on_conflict(&conflict, replica),
            Event::Answered { id, outcome } => self.quorum_requests.on_answer(id, *outcome),
            Event::LockPassed(request) => self.quorum_requests.on_lock_passed(request),
            Event::VotersChanged(voters) => {
                let changing = voters.next.is_some();
                tracing::info!(version = voters.version, voters = voters.set.len(), changing, "the voters changed");
                self.update_address_book(replica);
            }
            Event::ConflictEnded(conflict) => {
                self.announce_conflict(ConflictEvent::Ended, &conflict, replica);
                tracing::debug!(id = conflict.id, document = conflict.document, "a conflict ended");
            }
        }
        self.notify_progress();
    }

    fn announce_conflict(&self, event: ConflictEvent, conflict: &Conflict, replica: &Replica) {
        for listener in &self.conflict_listeners {
            listener(self, event, conflict, replica);
        }
    }

    /// Logs a conflict as a warning if it waits for a person. A conflict that was resolved automatically is logged at
    /// the debug level.
    fn on_conflict(&self, conflict: &Conflict, replica: &Replica) {
        self.announce_conflict(ConflictEvent::Detected, conflict, replica);
        let Conflict { id, document, class, .. } = conflict;
        let field = conflict.field.as_deref().or(conflict.rule.as_deref()).unwrap_or_default();
        match conflict.status.waits() {
            true if self.may_warn_of_conflict() => {
                tracing::warn!(id, document, field, class = class.name(), "a conflict waits for a decision")
            }
            true => tracing::debug!(id, document, field, class = class.name(), "a conflict waits for a decision"),
            false => tracing::debug!(id, document, field, class = class.name(), "a resolver settled a conflict"),
        }
    }

    fn may_warn_of_conflict(&self) -> bool {
        let notice = "further conflicts of this minute are not logged: see `folkmoot conflicts ls`";
        self.io.conflict_warnings.lock().try_acquire(self.started.elapsed(), notice)
    }

    /// Passes the members to the transport. The replica selects the members that need a link, and the transport keeps
    /// dialling them. The transport dials the other members only while this node has no link at all.
    pub fn update_address_book(&self, replica: &Replica) {
        let Some(net) = &self.io.net else { return };
        // Wait until the links are chosen, or a new member would dial the whole cluster after its first catch-up. The
        // tree of links follows with its own event.
        if replica.membership().awaits_tree() {
            return;
        }
        // Every member needs a link to each voter. Only the node with the smaller id opens it, so both must want it.
        let wanted = replica.membership().wanted_links();
        let is_voter = replica.consensus().is_voter(&self.id.node);
        let members = replica.members().present_entries().filter(|(id, _)| **id != self.id.node);
        let (book, spared): (BTreeMap<_, _>, BTreeMap<_, _>) = members
            .map(|(id, member)| (*id, member.addresses.clone()))
            .partition(|(id, _)| is_voter || wanted.contains(id));
        net.set_address_book(book);
        net.set_relays(rank_relays(replica));
        net.set_passive_members(spared.into_keys().collect());
    }
}
