//! Chooses the cluster key with which a node starts: the stored key, the key of a join string, an imported swarm key,
//! or a new one. Refuses to start if the settings name another cluster than the node's data.

use std::path::Path;

use folkmoot_core::clock::ClusterId;

use super::join::{JoinString, JoinTarget};
use super::key::KeyGeneration;
use super::keyring::Keyring;
use crate::net::{NetworkKeys, is_exposed};
use crate::runtime::startup::RunError;
use crate::secret::Secret;
use crate::store::{DataDir, durable};

/// The default of `listen` for a node that has peers on other hosts.
pub const LISTEN_FOR_OTHER_HOSTS: &str = "/ip4/0.0.0.0/tcp/7118";
/// An empty file in the data directory. It exists if [`has_remote_peers`] is true.
const REMOTE_MARKER: &str = "remote";

/// True if the node in this directory has joined other hosts, or has listened on [`LISTEN_FOR_OTHER_HOSTS`] with a key.
pub fn has_remote_peers(data_dir: &Path) -> bool {
    data_dir.join(REMOTE_MARKER).exists()
}

/// The settings that decide which cluster key a starting node uses, and whether it needs one.
pub(crate) struct KeySettings {
    pub string: Option<JoinString>,
    pub swarm_key: Option<Secret>,
    /// A listen address that strangers can reach. It is set only if the node needs a key to keep them out.
    pub exposed: Option<String>,
    /// True if the node has addresses to join.
    pub joins: bool,
    /// True if a new cluster gets a key even without an exposed address.
    pub creates_key: bool,
}

/// The cluster keys of a node that is starting, while they are chosen from its settings and its stored keyring. Nothing
/// is stored before [`StartupKeys::save`].
pub(crate) struct StartupKeys {
    sources: KeySettings,
    stored: Option<Keyring>,
    pub(super) ring: Keyring,
    /// The cluster that this node may join. `None` allows any cluster.
    pub target: Option<JoinTarget>,
    /// True if this start has created the cluster key.
    pub is_generated: bool,
}

impl StartupKeys {
    /// Reads the stored keys, and checks the settings. Call this before the store is opened, because opening can set a
    /// store aside.
    pub fn load(dir: Option<&DataDir>, sources: KeySettings) -> Result<Self, RunError> {
        let stored = dir.map(Keyring::load).transpose()?.flatten();
        let ring = stored.clone().unwrap_or_else(Keyring::new);
        let has_key = ring.current.is_some() || sources.string.is_some() || sources.swarm_key.is_some();
        if let Some(address) = sources.exposed.as_ref().filter(|_| sources.joins && !has_key) {
            let strangers =
                if is_exposed(address) { "other hosts" } else { "`trust_loopback` is off, and other users" };
            return Err(RunError::Settings(format!(
                "{strangers} can reach --listen {address}, so this node needs the key of its cluster. Run `folkmoot \
                 invite` on a member, and give the printed string to --join. If the cluster has no key, name the nodes \
                 that may connect with --allow, or accept the risk with --insecure"
            )));
        }
        let mut start = Self { sources, stored, ring, target: None, is_generated: false };
        start.check_cluster(start.ring.cluster).map(|()| start)
    }

    fn check_cluster(&mut self, own: Option<ClusterId>) -> Result<(), RunError> {
        match (&mut self.sources.string, own) {
            // After a restore, the string of the lost cluster may stay in the settings, like any old string.
            (Some(string), Some(own)) if string.target.is_related(own) && self.ring.has_retired(&string.key) => {
                string.target.cluster = own;
                string.target.is_new = false;
                Ok(())
            }
            (Some(string), Some(own)) if !string.target.admits(own) => Err(RunError::Denied(format!(
                "the join string is for another cluster: this node's data belongs to cluster {own}. Nothing was \
                 changed. Use a string from `folkmoot invite` in that cluster, or start with an empty --data-dir"
            ))),
            _ => Ok(()),
        }
    }

    /// Chooses the key. `cluster` is the id in the store. `restores` is true if a checkpoint becomes a new cluster.
    pub fn choose(&mut self, cluster: Option<ClusterId>, restores: bool) -> Result<(), RunError> {
        self.check_cluster(cluster)?;
        let string = self.sources.string.clone();
        let is_other = |string: &JoinString| self.ring.target.as_ref() != Some(&string.target);
        // The stored keys belong to a lost cluster, or to a cluster that this node has never reached.
        if restores || cluster.or(self.ring.cluster).is_none() && string.as_ref().is_some_and(is_other) {
            self.ring = Keyring::new();
        }
        if let Some(JoinString { target, key }) = string {
            self.ring.adopt(key);
            self.ring.target = Some(target.clone());
            self.target = Some(target);
            return Ok(());
        }
        if let Some(secret) = self.sources.swarm_key.clone() {
            self.ring.adopt(KeyGeneration::import(secret));
        }
        if cluster.is_none() && !self.sources.joins {
            self.target = self.remembered_target();
        }
        let is_new = restores || cluster.is_none() && self.stored.is_none();
        let wants_key = self.sources.exposed.is_some() || self.sources.creates_key && is_new;
        self.is_generated = self.ring.current.is_none() && wants_key;
        if self.is_generated {
            self.ring.adopt(KeyGeneration::generate(self.ring.ca_seed()));
        }
        Ok(())
    }

    /// Lets a restored cluster keep the CA of the `lost` one, so that clients still trust it. The cluster key is
    /// rotated: the string may be old, and an evicted host may have it. `saved` is the cluster of the checkpoint.
    /// Returns the id of the new cluster.
    pub fn inherit_ca(&mut self, lost: &JoinString, saved: ClusterId) -> Result<ClusterId, RunError> {
        let JoinString { target, key } = lost;
        if !target.is_related(saved) {
            return Err(RunError::Denied(format!(
                "the join string is for another cluster: the checkpoint belongs to cluster {saved}. Nothing was \
                 restored. Give a string of that cluster, or none. Without one, clients need new client strings"
            )));
        }
        self.ring = Keyring::new();
        self.ring.adopt(key.clone());
        self.ring.adopt(KeyGeneration {
            number: key.number.saturating_add(1),
            ..KeyGeneration::generate(key.ca_seed.clone())
        });
        self.is_generated = true;
        Ok(target.new_cluster_id())
    }

    pub fn was_member(&self) -> bool {
        self.ring.cluster.is_some()
    }

    /// Fails if this node was a member of a cluster. Call this before a node with an empty store creates a cluster. A
    /// second cluster would have the key of the first one, and would grant the same locks.
    pub fn check_never_member(&self) -> Result<(), RunError> {
        let Some(cluster) = self.ring.cluster else { return Ok(()) };
        Err(RunError::Denied(format!(
            "this node was a member of cluster {cluster}, but its store is empty. To get the data back, start it with \
             --join and the join string that `folkmoot invite` prints on another member. If no member is left, use \
             --restore. To create a new cluster, start with an empty --data-dir"
        )))
    }

    /// A node that had a join string continues to join. With an empty store, it must not create a second cluster.
    fn remembered_target(&self) -> Option<JoinTarget> {
        let target = self.ring.target.clone()?;
        Some(match self.ring.cluster {
            Some(cluster) => JoinTarget { cluster, is_new: false, ..target },
            None => target,
        })
    }

    /// True if the node has addresses from an earlier join string, at which it can get its data again.
    pub fn remembers_peers(&self) -> bool {
        self.ring.target.as_ref().is_some_and(|target| !target.addresses.is_empty())
    }

    /// The addresses of an earlier join string, if the node needs them.
    pub fn remembered_addresses(&self) -> Vec<String> {
        let target = self.target.as_ref().filter(|_| self.sources.string.is_none());
        target.map(|target| target.addresses.clone()).unwrap_or_default()
    }

    pub fn network_keys(&self) -> Option<NetworkKeys> {
        self.ring.network_keys()
    }

    pub fn save(&self, dir: &DataDir) -> Result<(), RunError> {
        let is_remote = self.sources.string.as_ref().is_some_and(JoinString::is_remote)
            || self.sources.exposed.as_deref() == Some(LISTEN_FOR_OTHER_HOSTS);
        if is_remote && !has_remote_peers(dir.path()) {
            let path = dir.path().join(REMOTE_MARKER);
            let unwritten = |error| RunError::Failed(format!("cannot write {}: {error}", path.display()));
            durable::write_file(&path, b"", 0o600).map_err(unwritten)?;
        }
        if self.stored.as_ref() != Some(&self.ring) {
            self.ring.save(dir)?;
        }
        if self.is_generated {
            tracing::info!("created a cluster key. Other nodes need the join string that `folkmoot invite` prints");
        }
        Ok(())
    }
}
