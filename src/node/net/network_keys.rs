//! The pre-shared keys that the handshakes use. The node replaces them while the transport runs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_core::clock::NodeId;
use parking_lot::Mutex;

use crate::secret::Secret;

/// A notice that the key is retired counts for this long. That is twice the longest wait between two dials.
const NOTICE_LIFETIME: Duration = Duration::from_secs(60);
/// How long a host is reported after it has dialled with a retired key. A node that misses members dials them every
/// second. So after this much silence, the host has stopped or has got the new key.
const OLD_KEY_LIFETIME: Duration = Duration::from_secs(10);

/// The pre-shared keys that admit a node to a private network: the current key, and the next and retired keys of a key
/// rotation.
#[derive(Debug, Clone, Default)]
pub struct NetworkKeys {
    /// The node dials with this key, and accepts it.
    pub current: Secret,
    /// The node also accepts these keys, because its peers may start to use one of them first.
    pub next: Vec<Secret>,
    /// A peer with one of these keys gets only a notice that its key is retired.
    pub retired: Vec<Secret>,
}

#[derive(Clone)]
pub(super) struct SharedKeys(Arc<Mutex<SharedKeysState>>);

struct SharedKeysState {
    keys: NetworkKeys,
    /// The last time that a peer said that the current key is retired.
    noticed: Option<Instant>,
    /// The last host that has dialled with a retired key, and when.
    old_key: Option<(IpAddr, Instant)>,
    /// Set when the current key changes: the peers whose connections may stay open.
    kept: Option<BTreeSet<NodeId>>,
}

impl SharedKeys {
    pub fn new(keys: NetworkKeys) -> Self {
        Self(Arc::new(Mutex::new(SharedKeysState { keys, noticed: None, old_key: None, kept: None })))
    }

    pub fn get(&self) -> NetworkKeys {
        self.0.lock().keys.clone()
    }

    pub fn set(&self, keys: NetworkKeys, kept: BTreeSet<NodeId>) {
        let mut state = self.0.lock();
        if state.keys.current != keys.current {
            state.noticed = None;
            state.kept = Some(kept);
        }
        state.keys = keys;
    }

    /// Returns the peers whose connections may stay open, once after each change of the current key.
    pub fn take_kept_peers(&self) -> Option<BTreeSet<NodeId>> {
        self.0.lock().kept.take()
    }

    /// The key for the next dial. After a notice, the next keys are tried too: the peers may already use one of them.
    pub fn for_dial(&self) -> Secret {
        let NetworkKeys { current, next, .. } = self.get();
        let chosen = self.is_retired().then(|| next.get(rand::random_range(0..=next.len()))).flatten();
        chosen.cloned().unwrap_or(current)
    }

    /// A peer said that `key` is retired.
    pub fn on_retired_notice(&self, key: &Secret) {
        let mut state = self.0.lock();
        if state.keys.current == *key {
            state.noticed = Some(Instant::now());
        }
    }

    pub fn on_old_key(&self, host: IpAddr) {
        self.0.lock().old_key = Some((host, Instant::now()));
    }

    pub fn host_with_old_key(&self) -> Option<IpAddr> {
        self.0.lock().old_key.filter(|(_, at)| at.elapsed() < OLD_KEY_LIFETIME).map(|(host, _)| host)
    }

    pub fn is_retired(&self) -> bool {
        self.0.lock().noticed.is_some_and(|at| at.elapsed() < NOTICE_LIFETIME)
    }
}
