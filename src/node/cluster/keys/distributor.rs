//! Holds the cluster keys of a running node, and runs the background task that exchanges them with the peers. Every
//! change of the keys goes to the disk first, then to the transport, then to the peers.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::Message as EngineMessage;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::gossip::{HeldKeys, KeyGossip, KeyMessage};
use super::join::JoinTarget;
use super::keyring::Keyring;
use super::startup::StartupKeys;
use super::{KeysError, ROTATED};
use crate::Keys;
use crate::net::LinkId;
use crate::runtime::handle::{Runtime, wall_ms};
use crate::runtime::supervisor::run_blocking;
use crate::secret::Secret;
use crate::store::DataDir;

/// The interval for finding new links, and for retrying a failed write.
const EVERY: Duration = Duration::from_millis(250);
/// The keeper looks for new links for this long after a change of the members. A link needs a greeting first.
const GREETING_TIME: Duration = Duration::from_secs(2);
/// The interval at other times.
const IDLE_EVERY: Duration = Duration::from_secs(4);

/// Holds the cluster keys of a running node, which are the shared secrets that nodes need to connect. It saves each
/// change to the disk, and exchanges new keys with the peers by gossip during a rotation.
pub(crate) struct KeyDistributor {
    /// The keys as they are on the disk.
    pub(super) ring: RwLock<Keyring>,
    /// Locked during a change of `ring`, so that readers of `ring` never wait for the disk.
    changing: Mutex<()>,
    /// Weak, because a node that has stopped must release its directory.
    dir: Option<Weak<DataDir>>,
    pub(super) gossip: Mutex<KeyGossip>,
    wake: Notify,
    /// The cluster that this node may join. `None` allows any cluster.
    pub(in crate::cluster) target: Option<JoinTarget>,
}

impl KeyDistributor {
    pub fn new(start: StartupKeys, dir: Option<&Arc<DataDir>>) -> Self {
        Self {
            ring: RwLock::new(start.ring),
            changing: Mutex::default(),
            dir: dir.map(Arc::downgrade),
            gossip: Mutex::default(),
            wake: Notify::new(),
            target: start.target,
        }
    }
}

/// Exchanges keys with the neighbours until the node stops.
pub(crate) async fn distribute_keys(keys: Keys) {
    let node = &keys.node;
    let mut was_failing = false;
    let mut was_locked_out = false;
    let mut changes = node.inner.members_changed.subscribe();
    let mut changed_at = Instant::now();
    let mut idle = tokio::time::interval(IDLE_EVERY);
    while keys.has_key() {
        let stored = keys.store_received_keys().await;
        if let (Err(error), false) = (&stored, was_failing) {
            tracing::error!(%error, "this node tries again. Until then, it can miss a rotation of the cluster key");
        }
        keys.send_keys();
        let is_locked_out = node.inner.is_locked_out();
        if is_locked_out && !was_locked_out {
            tracing::error!("{ROTATED}");
        }
        was_failing = stored.is_err();
        was_locked_out = is_locked_out;
        let is_busy = was_failing || changed_at.elapsed() < GREETING_TIME;
        tokio::select! {
            () = keys.distributor.wake.notified() => {}
            () = tokio::time::sleep(EVERY), if is_busy => {}
            _ = changes.changed(), if !is_busy => changed_at = Instant::now(),
            runs = node.tick(&mut idle) => if !runs { return },
        }
    }
}

impl Keys {
    /// False if the cluster runs without a key, for example on loopback.
    pub fn has_key(&self) -> bool {
        self.distributor.ring.read().current.is_some()
    }

    /// Changes the keys. After an error, nothing has changed.
    pub(super) async fn change_keys(&self, edit: impl FnOnce(&mut Keyring) + Send + 'static) -> Result<(), KeysError> {
        // A broken node does not wait for the members, so its rotation must not continue.
        self.node.supervisor().check_intact().map_err(|_| KeysError::ShuttingDown)?;
        let Self { node, distributor } = self.clone();
        run_blocking(move || distributor.change_keys(&node.inner, edit)).await
    }

    async fn store_received_keys(&self) -> Result<(), KeysError> {
        let keeper = self.distributor.clone();
        let cluster = self.node.inner.replica.read().cluster();
        let edit = move |ring: &mut Keyring| {
            ring.cluster = cluster.or(ring.cluster);
            keeper.gossip.lock().apply_to_keyring(ring);
        };
        let mut ring = self.distributor.ring.read().clone();
        edit(&mut ring);
        let is_stored = ring == *self.distributor.ring.read();
        if is_stored { Ok(()) } else { self.change_keys(edit).await }
    }

    fn send_keys(&self) {
        let ring = self.distributor.ring.read().clone();
        let replica = self.node.inner.replica.read();
        let peers = replica.peers().iter().filter(|(id, _)| !replica.members().has_left(id));
        let links: Vec<_> = peers.filter_map(|(id, peer)| Some((*id, peer.established()?.id))).collect();
        let mut gossip = self.distributor.gossip.lock();
        gossip.remove_forgotten(|id| replica.members().is_forgotten(id));
        gossip.make_room(|id| replica.members().get(id).is_some_and(|member| !member.left));
        drop(replica);
        HeldKeys::of(&ring).into_iter().for_each(|own| gossip.merge_row(self.node.id(), own));
        let due = gossip.poll_messages(&ring, &links);
        drop(gossip);
        let Some(net) = &self.node.inner.io.net else { return };
        for (peer, link, message) in due {
            // A send fails only if the link ends. The next link starts from the beginning.
            let _ = net.send(peer, link, message.encode());
        }
    }
}

/// The secret from which the API derives its certificate authority. All members of a cluster with a key have the
/// same seed. A node without a key has its own. This call is cheap.
pub fn ca_seed(keys: &Keys) -> Secret {
    keys.distributor.ring.read().ca_seed()
}

impl KeyDistributor {
    fn change_keys(&self, node: &Runtime, edit: impl FnOnce(&mut Keyring)) -> Result<(), KeysError> {
        let _changing = self.changing.lock();
        let mut ring = self.ring.read().clone();
        edit(&mut ring);
        if let Some(dir) = &self.dir {
            let dir = dir.upgrade().ok_or(KeysError::ShuttingDown)?;
            ring.save(&dir).map_err(|error| KeysError::Storage(error.to_string()))?;
        }
        if let (Some(net), Some(keys), Some(key)) = (&node.io.net, ring.network_keys(), &ring.current) {
            net.set_keys(keys, key.recipients.iter().copied().collect());
        }
        let current = ring.current.clone();
        let old = std::mem::replace(&mut *self.ring.write(), ring);
        if let Some(key) = current.filter(|key| old.current.as_ref() != Some(key)) {
            tracing::info!(number = key.number, "this node uses a new cluster key");
        }
        self.wake.notify_one();
        Ok(())
    }

    /// Handles a message that the engine must not get. Returns false for all other messages.
    pub(crate) fn intercept(&self, node: &Runtime, peer: NodeId, link: LinkId, bytes: &[u8]) -> bool {
        let is_about_keys = KeyMessage::is_key_message(bytes);
        let refusal =
            if is_about_keys { self.on_key_message(node, peer, bytes).err() } else { self.check_hello(node, bytes) };
        if let (Some(reason), Some(net)) = (refusal, &node.io.net) {
            tracing::warn!(peer = %peer.short(), reason, "closing the link");
            net.close(peer, link, reason);
        }
        is_about_keys || refusal.is_some()
    }

    fn on_key_message(&self, node: &Runtime, peer: NodeId, bytes: &[u8]) -> Result<(), &'static str> {
        let message = KeyMessage::decode(bytes).ok_or("the peer sent a malformed message about keys")?;
        let is_in_cluster = {
            let replica = node.replica.read();
            !replica.members().has_left(&peer)
                && replica.peers().get(&peer).is_some_and(|peer| peer.established().is_some())
        };
        // The holdings can arrive before this node has joined, and they are sent only once.
        if is_in_cluster || matches!(message, KeyMessage::Holdings(_)) {
            self.gossip.lock().on_message(message, wall_ms());
            self.wake.notify_one();
            node.notify_progress();
        }
        Ok(())
    }

    /// Refuses the hello of another cluster, as long as this node has not joined the cluster of its join string.
    fn check_hello(&self, node: &Runtime, bytes: &[u8]) -> Option<&'static str> {
        let target = self.target.as_ref().filter(|_| EngineMessage::kind(bytes) == "hello")?;
        let Ok(EngineMessage::Hello(hello)) = EngineMessage::decode(bytes, &Default::default()) else { return None };
        let is_foreign = !target.admits(hello.cluster?) && node.replica.read().cluster().is_none();
        is_foreign.then_some("the node belongs to another cluster than the join string. Run `folkmoot invite` again")
    }
}

/// Shows no keys.
impl std::fmt::Debug for KeyDistributor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Keeper").finish_non_exhaustive()
    }
}
