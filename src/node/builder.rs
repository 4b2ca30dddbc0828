//! Starts a node inside a program. [`Builder`] collects the settings. `start` then opens the store, starts the network,
//! and builds the layers of the node, and `tasks` starts their background tasks.

mod listening;
mod start;
mod tasks;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::conflict::{Case, CustomResolvers};
use folkmoot_core::engine::Limits;
use folkmoot_core::engine::message::MESSAGE_BYTES_MAX;
use folkmoot_core::history::archive::Retention;
use folkmoot_fleet::cache::CacheLimits;
use zeroize::Zeroizing;

use crate::cluster::keys::JoinSetting;
use crate::data::idempotency::KeyRetention;
use crate::fleet::services::CheckSettings;
use crate::recovery::checkpoints::{Schedule, Source};
use crate::secret::Secret;
use crate::store::{Cipher, StoreKind};
use crate::{EmbeddingsEndpoint, LoopbackTrust, Node, net};

/// The settings of a node. The defaults are safe on a laptop: a store in memory, and no network.
#[derive(Debug, Clone)]
pub struct Builder {
    name: String,
    data_dir: Option<PathBuf>,
    store: StoreKind,
    encryption_key: Option<Cipher>,
    history: Retention,
    keeps_history: Option<bool>,
    /// [`Builder::start`] fills in the keys and the addresses to join.
    network: net::Config,
    join: Vec<Result<JoinSetting, String>>,
    join_wait: Duration,
    mdns: Option<bool>,
    swarm_key: Option<Secret>,
    insecure: bool,
    trust_loopback: LoopbackTrust,
    creates_key: bool,
    chaos: bool,
    host_report: bool,
    embeddings: Option<EmbeddingsEndpoint>,
    region: String,
    pub(crate) vote: bool,
    max_clock_skew_ms: u64,
    replace_voters_after: Duration,
    ephemeral: Option<bool>,
    expire_after: Option<Duration>,
    forget_after: Option<Duration>,
    checkpoints: Schedule,
    key_retention: KeyRetention,
    cache: CacheLimits,
    checks: CheckSettings,
    alerts: crate::AlertSettings,
    custom_resolvers: CustomResolvers,
    restore: Option<Source>,
    disk_budget: Option<u64>,
    memory_budget: Option<u64>,
    pub(crate) limits: Limits,
}

impl Node {
    /// Begins with the default settings. [`Builder::start`] starts the node.
    pub fn builder() -> Builder {
        // A new member gets the rows of all replicas at once.
        let queue_bytes_max = 64 * folkmoot_core::engine::limits::JOIN_REPLICAS_MAX;
        let limits = net::TransportLimits {
            message_bytes_max: MESSAGE_BYTES_MAX,
            queue_bytes_max,
            ..net::TransportLimits::default()
        };
        Builder {
            name: "node".to_owned(),
            data_dir: None,
            store: StoreKind::Sled,
            encryption_key: None,
            history: Retention::default(),
            keeps_history: None,
            network: net::Config {
                listen: Vec::new(),
                kademlia: true,
                limits,
                ..net::Config::loopback(Secret::default())
            },
            join: Vec::new(),
            join_wait: Duration::from_secs(10),
            mdns: None,
            swarm_key: None,
            insecure: false,
            trust_loopback: LoopbackTrust::Own,
            creates_key: false,
            chaos: false,
            host_report: false,
            embeddings: None,
            region: String::new(),
            vote: true,
            max_clock_skew_ms: 500,
            replace_voters_after: Duration::from_secs(120),
            ephemeral: None,
            expire_after: None,
            forget_after: None,
            checkpoints: Schedule::default(),
            key_retention: KeyRetention::default(),
            cache: CacheLimits::default(),
            checks: CheckSettings::default(),
            alerts: crate::AlertSettings::default(),
            custom_resolvers: CustomResolvers::default(),
            restore: None,
            disk_budget: None,
            memory_budget: None,
            limits: Limits::default(),
        }
    }
}

impl Builder {
    /// Sets the human-readable name of the node. If another live node has this name, the cluster refuses this node.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Keeps the key and the store in this directory. Without a data directory, everything is lost when the process
    /// ends. A leading `~` is the home directory, and [`Builder::start`] refuses a slip such as `/srv/$NAME`.
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Selects the kind of store. The default is `Sled`. With `Memory`, only the key of the node is on the disk.
    pub fn store(mut self, kind: StoreKind) -> Self {
        self.store = kind;
        self
    }

    /// Encrypts the data directory and the checkpoints. Use 32 random bytes, not a passphrase. The directory must be
    /// new, or encrypted with this key. Otherwise [`Builder::start`] fails, and changes nothing.
    pub fn encryption_key(mut self, key: &[u8; 32]) -> Self {
        self.encryption_key = Some(Cipher::new(key));
        self
    }

    /// Sets the memory that this whole process may use, in bytes. At the budget, the node refuses local writes that add
    /// data. With `None`, the budget is two thirds of the memory of the cgroup or the host.
    pub fn memory_budget(mut self, bytes: Option<u64>) -> Self {
        self.memory_budget = bytes;
        self
    }

    /// Sets the maximum size of the data directory, in bytes. Near this budget, the node deletes old history, and then
    /// old checkpoints. At the budget, the node refuses writes. With `None`, only the free space of the disk counts.
    pub fn disk_budget(mut self, bytes: Option<u64>) -> Self {
        self.disk_budget = bytes;
        self
    }

    /// Sets how much history the node keeps. With `None`, it keeps no history, and asks its peers about the past. That
    /// is the default for an [ephemeral](Builder::ephemeral) node.
    pub fn history(mut self, retention: Option<Retention>) -> Self {
        self.history = retention.unwrap_or_default();
        self.keeps_history = Some(retention.is_some());
        self
    }

    /// Adds an address to listen on: `0.0.0.0:7118`, `[::]:7118` or a multiaddr. If you call neither `listen` nor
    /// `join`, the node has no network.
    ///
    /// If other hosts can reach the address, a node without a cluster key creates one. See [`Node::keys`].
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.network.listen.push(address.into());
        self
    }

    /// Adds an address at which other hosts reach this node, if that is not the address that it listens on: `host`,
    /// `host:port` or a multiaddr. Members and join strings then get only the advertised addresses. Client strings and
    /// certificates get their hosts.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.network.advertise.push(address.into());
        self
    }

    /// With `false`, this node does not become a voter. Use it for a node that is often off. A node that is the only
    /// voter, such as the founder of a cluster, still votes until another member can.
    pub fn vote(mut self, on: bool) -> Self {
        self.vote = on;
        self
    }

    /// Joins a cluster with a join string from [`Node::keys`], or through the node at `host:port` or a multiaddr.
    /// If all nodes are new and have the same list of addresses, they create one cluster.
    ///
    /// Without [`Builder::listen`], the node listens on a port of its own choice, so that the other members reach it.
    /// Other hosts can connect only if the cluster has a key or an allow list, and one of these addresses is no
    /// loopback address.
    pub fn join(mut self, string_or_address: impl Into<String>) -> Self {
        self.join.push(Zeroizing::new(string_or_address.into()).parse());
        self
    }

    /// Sets how long [`Builder::start`] waits for the data of the cluster at a first join. The default is 10 s. Use
    /// zero if your program starts the other nodes only afterwards.
    pub fn join_wait(mut self, limit: Duration) -> Self {
        self.join_wait = limit;
        self
    }

    /// Imports the key of a cluster that was set up with a libp2p swarm key. It becomes the first cluster key, with the
    /// number 1. It is ignored if the node has a join string or a newer key.
    pub fn pre_shared_key(mut self, key: &[u8; 32]) -> Self {
        self.swarm_key = Some(Secret::new(key));
        self
    }

    /// Only these nodes can connect.
    pub fn allow(mut self, nodes: BTreeSet<NodeId>) -> Self {
        self.network.allow = Some(nodes);
        self
    }

    /// Lets the node accept peers from other hosts, without creating a cluster key. If the node has neither a key nor
    /// an allow list, anybody who reaches it can read and change everything.
    pub fn insecure(mut self, on: bool) -> Self {
        self.insecure = on;
        self
    }

    /// Sets which users of this host can join without a cluster key. By default, these are the user of this process and
    /// root. A server for the node has its own `Options`, with the same default.
    ///
    /// `true` is [`LoopbackTrust::On`]. `false` is [`LoopbackTrust::Off`], with which the node needs a cluster key even
    /// if it listens only on loopback.
    pub fn trust_loopback(mut self, trust: impl Into<LoopbackTrust>) -> Self {
        self.trust_loopback = trust.into();
        self
    }

    /// Gives a new cluster a key even if it listens only on loopback, so that it has a join string from the start.
    #[doc(hidden)]
    pub fn create_key(mut self, on: bool) -> Self {
        self.creates_key = on;
        self
    }

    /// Searches for nodes on the LAN. Has no effect if all listen addresses are loopback. By default, only a node that
    /// [joins](Builder::join) and has chosen its own address searches.
    pub fn mdns(mut self, on: bool) -> Self {
        self.mdns = Some(on);
        self
    }

    /// Allows the faults of [`Chaos`](crate::Chaos) over the API.
    pub fn chaos(mut self, on: bool) -> Self {
        self.chaos = on;
        self
    }

    /// Names the file in which the driver of a local cluster keeps the faults of this node's links.
    #[doc(hidden)]
    pub fn faults_file(mut self, path: Option<PathBuf>) -> Self {
        self.network.faults_file = path;
        self
    }

    /// Shortens the retention periods that have no setting of their own, so that a trial run sees all of them end. The
    /// periods keep their usual order.
    #[doc(hidden)]
    pub fn short_retentions(mut self, on: bool) -> Self {
        if on {
            let [away_ms, leftovers_ms, departed_ms] = [5, 8, 10].map(|minutes| minutes * 60_000);
            // sled's file and its cache reach their size after about 50 flushes, which by default take an hour.
            let flush_ms = 10_000;
            let kept_log_bytes = 2 << 20;
            self.limits = Limits { away_ms, leftovers_ms, departed_ms, flush_ms, kept_log_bytes, ..self.limits };
            // These lists keep a number of entries, whatever their age.
            self.limits = Limits { recent_changes: 4_096, audit_records: 256, signed_heads: 8, ..self.limits };
        }
        self
    }

    /// Lets the node compute vectors for knowledge, for the memory of agents, and for searches by a text.
    pub fn embeddings(mut self, endpoint: EmbeddingsEndpoint) -> Self {
        self.embeddings = Some(endpoint);
        self
    }

    /// Publishes this host's measurements as `workers/<name>`.
    pub fn host_report(mut self, on: bool) -> Self {
        self.host_report = on;
        self
    }

    /// The location of the host, as free text. The voters are spread over the regions. Above 32 members, a member that
    /// receives data from another region forwards it within its own region.
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.region = region.into();
        self
    }

    /// Sets how far the timestamp of a write may be ahead of this host's clock. Above this limit, the node still
    /// applies the write, but raises an alert. Use twice the maximum error of your time synchronization. With a larger
    /// value, it takes longer to detect a wrong clock.
    pub fn max_clock_skew(mut self, skew: Duration) -> Self {
        self.max_clock_skew_ms = u64::try_from(skew.as_millis()).unwrap_or(u64::MAX);
        self
    }

    /// If a voter is unreachable for this long, another member replaces it. With a shorter time, the cluster can
    /// tolerate the next failure sooner. With a longer time, a host can return from a crash without losing its vote.
    pub fn replace_voters_after(mut self, after: Duration) -> Self {
        self.replace_voters_after = after;
        self
    }

    /// Marks a node that is not expected to return once it is gone, such as an autoscaled host or an agent. It does not
    /// vote, and its loss raises no alert. When it expires, its instances are removed. Its worker and its capacity
    /// stay hidden until it is [forgotten](Builder::forget_after), in case it returns.
    ///
    /// By default, a node is ephemeral if it joins a cluster without a [data directory](Builder::data_dir), because
    /// each of its starts is then a new member.
    pub fn ephemeral(mut self, on: bool) -> Self {
        self.ephemeral = Some(on);
        self
    }

    /// This node stops being a member when the voters have not reached it for this long. It becomes one again if it
    /// returns. The default is 72 hours, or 5 minutes for an ephemeral node.
    pub fn expire_after(mut self, after: Option<Duration>) -> Self {
        self.expire_after = after;
        self
    }

    /// The cluster forgets this node, if it is ephemeral, this long after it has expired or left. The default is a day.
    /// If it returns later, it refuses writes, and [`Cluster::refused`](crate::Cluster::refused) gives
    /// [`RunError::Forgotten`](crate::RunError::Forgotten).
    pub fn forget_after(mut self, after: Option<Duration>) -> Self {
        self.forget_after = after;
        self
    }

    /// Sets where and how often the node writes checkpoints, and how many it keeps. By default, a node with a store on
    /// a disk writes one into its data directory every 5 minutes.
    pub fn checkpoints(mut self, schedule: Schedule) -> Self {
        self.checkpoints = schedule;
        self
    }

    /// Sets how long the node remembers idempotency keys, and how many. The default is 24 hours and 500,000 keys.
    pub fn idempotency(mut self, retention: KeyRetention) -> Self {
        self.key_retention = retention;
        self
    }

    /// Sets the size of the cache, and the default time to live of its entries. The default is 1,000 entries, 64 MiB
    /// and 5 minutes.
    pub fn cache(mut self, limits: CacheLimits) -> Self {
        self.cache = limits;
        self
    }

    /// Sets which health checks of services this node runs. By default, it connects only to loopback addresses and
    /// private networks, and runs no commands.
    pub fn checks(mut self, settings: CheckSettings) -> Self {
        self.checks = settings;
        self
    }

    /// Sets the rules of the alerts, and their webhook. By default, the node has the built-in alerts and no webhook.
    #[doc(hidden)]
    pub fn alerts(mut self, settings: crate::AlertSettings) -> Self {
        self.alerts = settings;
        self
    }

    /// Registers a resolver for fields with `resolver = "custom"` and `custom = "<name>"`. The resolver runs at the
    /// first read after a change of the document. Its result must depend only on the [`Case`] that it receives.
    /// Register the resolver on every node. A node without the resolver reports the conflict as unresolved.
    ///
    /// The node waits for the resolver, so it must be quick, and must not wait for other threads. If it panics or calls
    /// a node, it fails as if it had returned an error: the conflict stays open, unless the field has a fallback. The
    /// alert `resolver_failed` then names it. With `panic = "abort"`, both mistakes end the process.
    pub fn resolver(
        mut self,
        name: impl Into<String>,
        resolver: impl Fn(&Case<'_>) -> Result<serde_json::Value, String> + Send + Sync + 'static,
    ) -> Self {
        self.custom_resolvers.register(name, Arc::new(resolver));
        self
    }

    /// Creates a new cluster from a checkpoint, after all nodes of the old cluster were lost. In the new cluster, the
    /// old members have left, all locks are free, VMs are stopped, unfinished tasks are pending, and no capacity is
    /// reserved. If this host's clock is right, fencing tokens are higher than all earlier ones.
    ///
    /// Give a join string of the lost cluster to [`Builder::join`]. The new cluster then keeps the certificate
    /// authority, so client strings stay valid. Other nodes need a new join string in any case.
    ///
    /// The store must be empty. If the data directory was restored before, the node ignores `source` and starts.
    pub fn restore(mut self, source: Source) -> Self {
        self.restore = Some(source);
        self
    }
}
