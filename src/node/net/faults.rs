//! Faults that a test injects into links: it can block a peer, or drop or delay the peer's messages. The receiving node
//! applies them as the messages arrive.
//!
//! A node that is down or paused cannot be told about a fault. So a test can also keep the faults in a file. The node
//! reads that file before it opens a link, and again before it delivers the first message after a pause. A node
//! that the test has not started learns the path later, so its links wait for a [`LinkRequest`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_contract::{BLOCKED_MAX, Block, DELAY_MS_MAX};
use folkmoot_core::clock::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::event::Event;
use super::link_sender::{CloseRequest, request_close};
use super::shared::TransportState;

/// When a message arrives, the node reads its file of faults again if the last read is at least this old.
pub const FAULTS_FILE_AGE_MAX: Duration = Duration::from_millis(20);
/// While this many bytes are delayed, the link stops reading, so the peer must wait.
const DELAYED_BYTES_MAX: usize = 32 << 20;

pub(super) const BLOCKED: &str = "blocked by this node";
pub(super) const UNMUTED: &str = "a test has dropped messages of this link";

/// The faults that a test injects into the links of one node. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// The connections with these peers are closed and refused, also through a relay.
    pub blocked: BTreeSet<NodeId>,
    /// The messages from these peers are dropped. The messages to them still arrive, as long as the link lasts. As with
    /// TCP, no new link gets ready. When a peer leaves the set, its link is replaced, and the node catches up.
    pub muted: BTreeSet<NodeId>,
    /// The messages from these peers arrive so much later, in their order. A delay above one minute counts as one
    /// minute.
    pub delays: BTreeMap<NodeId, Duration>,
}

impl TryFrom<Block> for LinkFaults {
    type Error = String;

    fn try_from(block: Block) -> Result<Self, String> {
        if block.delays_ms.values().any(|ms| *ms > DELAY_MS_MAX) {
            return Err(format!("`delays_ms` has a delay above {DELAY_MS_MAX} ms: choose a shorter one"));
        }
        let delays = block.delays_ms.values().copied().map(Duration::from_millis);
        Ok(Self {
            blocked: ids("peers", block.peers.iter())?.into_iter().collect(),
            muted: ids("muted", block.muted.iter())?.into_iter().collect(),
            delays: ids("delays_ms", block.delays_ms.keys())?.into_iter().zip(delays).collect(),
        })
    }
}

fn ids<'a>(field: &str, texts: impl ExactSizeIterator<Item = &'a String>) -> Result<Vec<NodeId>, String> {
    if texts.len() > BLOCKED_MAX {
        return Err(format!("`{field}` has more than {BLOCKED_MAX} items"));
    }
    let parse = |(at, text): (usize, &String)| text.parse().map_err(|error| format!("`{field}`, item {at}: {error}"));
    texts.enumerate().map(parse).collect()
}

/// The content of a file of faults.
#[derive(Debug, Serialize, Deserialize)]
pub struct FaultsFileContent {
    /// The faults of the links with single peers.
    #[serde(flatten)]
    pub block: Block,
    /// The ids of the only peers whose messages may arrive. A test cannot know on which side of a cut any other peer is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<Vec<String>>,
}

/// Asks the layer above whether a new link may start. The link also starts if the request is dropped.
#[derive(Debug)]
pub struct LinkRequest {
    /// The other node.
    pub peer: NodeId,
    /// Takes the answer.
    pub may_start: oneshot::Sender<bool>,
}

/// Returns when the faults of a test, if there is one, hold for the link with this peer. False if they cannot.
pub(super) async fn may_start_link(shared: &TransportState, peer: NodeId) -> bool {
    let Some(requests) = &shared.config.link_requests else { return true };
    let (may_start, answer) = oneshot::channel();
    let _ = requests.send(LinkRequest { peer, may_start }).await;
    answer.await.unwrap_or(true)
}

/// What the injected faults do to the messages that now arrive from a peer: end the link, drop the messages, or deliver
/// them, perhaps with a delay.
#[derive(Debug, Clone, Copy)]
pub(super) enum FaultAction {
    Blocked,
    Muted,
    /// The delay is zero if the peer has no fault.
    Delivered(Duration),
}

/// The network faults that a test has currently injected into this transport, and the file, if any, from which they are
/// reloaded.
#[derive(Debug)]
pub(super) struct FaultInjector {
    /// False if there is neither a fault nor a file. The links then take no lock.
    is_active: AtomicBool,
    state: Mutex<(LinkFaults, Option<FaultsFile>)>,
}

impl FaultInjector {
    pub fn new(path: Option<PathBuf>) -> Self {
        let file = path.map(FaultsFile::new);
        Self { is_active: AtomicBool::new(file.is_some()), state: Mutex::new((LinkFaults::default(), file)) }
    }

    /// Ends all faults, and from now on takes them from this file.
    pub fn follow(&self, shared: &TransportState, path: Option<PathBuf>) {
        let (faults, file) = &mut *self.state.lock();
        *file = path.map(FaultsFile::new);
        self.is_active.store(file.is_some(), Ordering::SeqCst);
        replace(faults, file.as_mut().and_then(FaultsFile::read_if_changed).unwrap_or_default(), shared);
    }

    /// Reads the file, if there is one, and then changes the faults.
    pub fn change(&self, shared: &TransportState, change: impl FnOnce(&mut LinkFaults)) {
        let (faults, file) = &mut *self.state.lock();
        let mut new = file.as_mut().and_then(FaultsFile::read_if_changed).unwrap_or_else(|| faults.clone());
        change(&mut new);
        self.is_active.store(file.is_some() || new != LinkFaults::default(), Ordering::SeqCst);
        replace(faults, new, shared);
    }

    pub fn action_for(&self, shared: &TransportState, peer: &NodeId) -> FaultAction {
        if !self.is_active.load(Ordering::SeqCst) {
            return FaultAction::Delivered(Duration::ZERO);
        }
        let (faults, file) = &mut *self.state.lock();
        let due = file.as_mut().filter(|file| file.read_at.elapsed() >= FAULTS_FILE_AGE_MAX);
        if let Some(new) = due.and_then(FaultsFile::read_if_changed) {
            replace(faults, new, shared);
        }
        let only = file.as_ref().and_then(|file| file.only.as_ref());
        if faults.blocked.contains(peer) || only.is_some_and(|only| !only.contains(peer)) {
            FaultAction::Blocked
        } else if faults.muted.contains(peer) {
            FaultAction::Muted
        } else {
            let delay = faults.delays.get(peer).copied().unwrap_or_default();
            FaultAction::Delivered(delay.min(Duration::from_millis(DELAY_MS_MAX)))
        }
    }
}

fn replace(faults: &mut LinkFaults, new: LinkFaults, shared: &TransportState) {
    let blocked = new.blocked.iter().map(|peer| (peer, BLOCKED));
    for (peer, reason) in blocked.chain(faults.muted.difference(&new.muted).map(|peer| (peer, UNMUTED))) {
        if let Some(sender) = shared.sender(peer) {
            request_close(&sender.closing, CloseRequest::Now(reason.to_owned()));
        }
    }
    if new.blocked != faults.blocked {
        shared.planner.lock().set_blocked(new.blocked.clone(), shared.now_ms());
        shared.wake.notify_one();
    }
    *faults = new;
}

/// The file in which a test keeps the link faults of a node, so that it can change them while the node is down or
/// paused. It contains a [`FaultsFileContent`] as JSON.
#[derive(Debug)]
struct FaultsFile {
    path: PathBuf,
    bytes: Vec<u8>,
    read_at: Instant,
    only: Option<BTreeSet<NodeId>>,
}

impl FaultsFile {
    fn new(path: PathBuf) -> Self {
        Self { path, bytes: Vec::new(), read_at: Instant::now(), only: None }
    }

    fn read_if_changed(&mut self) -> Option<LinkFaults> {
        self.read_at = Instant::now();
        self.bytes = std::fs::read(&self.path).ok().filter(|bytes| *bytes != self.bytes)?;
        let parsed = self.parse();
        parsed.inspect_err(|error| tracing::warn!(path = %self.path.display(), error, "ignored a file of faults")).ok()
    }

    fn parse(&mut self) -> Result<LinkFaults, String> {
        let FaultsFileContent { block, only } =
            serde_json::from_slice(&self.bytes).map_err(|error| error.to_string())?;
        let faults = LinkFaults::try_from(block)?;
        self.only = only.map(|only| ids("only", only.iter())).transpose()?.map(BTreeSet::from_iter);
        Ok(faults)
    }
}

/// The received messages of one link that an injected delay holds back. They are delivered in order, each when its
/// delay has passed.
#[derive(Debug, Default)]
pub(super) struct DelayedMessages {
    /// Each event has its time and its size.
    events: VecDeque<(Instant, usize, Event)>,
    bytes: usize,
}

impl DelayedMessages {
    pub fn push(&mut self, event: Event, message_bytes: usize, delay: Duration) {
        let bytes = message_bytes + size_of::<(Instant, usize, Event)>();
        self.bytes += bytes;
        self.events.push_back((Instant::now() + delay, bytes, event));
    }

    /// The time of the oldest message. No later message overtakes it, also if the delay has become shorter.
    pub fn next_due(&self) -> Option<Instant> {
        self.events.front().map(|(due, ..)| *due)
    }

    pub fn pop(&mut self) -> Option<Event> {
        let (_, bytes, event) = self.events.pop_front()?;
        self.bytes -= bytes;
        Some(event)
    }

    pub fn is_full(&self) -> bool {
        self.bytes >= DELAYED_BYTES_MAX
    }
}
