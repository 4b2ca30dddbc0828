//! Starts a node inside a program. [`Builder`] collects the settings. It then opens the store, starts the network,
//! builds the layers of the node, and starts their background tasks.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::{ClusterId, Incarnation, NodeId};
use folkmoot_core::conflict::{Case, CustomResolvers};
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::keys::{Ed25519, NodeKeys};
use folkmoot_core::engine::message::{MESSAGE_BYTES_MAX, MemberAttributes};
use folkmoot_core::engine::{Config, Expiry, Limits, LoadedStore, Now, Replica};
use folkmoot_core::history::archive::Retention;
use folkmoot_fleet::cache::CacheLimits;
use folkmoot_fleet::upkeep::{self, UpkeepOptions};
use rand::random;
use zeroize::Zeroizing;

use crate::cluster::forgotten;
use crate::cluster::handle::MembershipHandle;
use crate::cluster::keys::{JoinSetting, JoinString, KeyDistributor, KeySettings, StartupKeys};
use crate::data::idempotency::KeyRetention;
use crate::data::{DataNode, DataState, UpperLayerHooks};
use crate::fleet::Fleet;
use crate::fleet::services::CheckSettings;
use crate::monitoring::Monitor;
use crate::monitoring::alerts::SharedAlerts;
use crate::recovery::checkpoints::{CheckpointWriter, Schedule, Source};
use crate::recovery::disaster;
use crate::recovery::disaster::wait_restored;
use crate::runtime::archive::ArchiveHandle;
use crate::runtime::callbacks::ResolverFaults;
use crate::runtime::chaos::ChaosState;
use crate::runtime::disk_budget::DiskBudget;
use crate::runtime::driver::{IoHandles, run_network};
use crate::runtime::handle::{Runtime, wall_ms};
use crate::runtime::memory::MemoryBudget;
use crate::runtime::open::{self, OpenedStore};
use crate::runtime::startup::RunError;
use crate::runtime::stop::{RuntimeOwner, wait_for_closed_ports};
use crate::runtime::supervisor::TaskLifetime;
use crate::secret::Secret;
use crate::store::{CheckpointKeys, Cipher, DataDir, StoreKind, disk_id};
use crate::{Cache, Checkpoints, EmbeddingsEndpoint, Instances, Knowledge, Node, Services, net};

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
    swarm_key: Option<Secret>,
    insecure: bool,
    trust_loopback: bool,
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
            swarm_key: None,
            insecure: false,
            trust_loopback: true,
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
    /// ends.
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

    /// With `false`, the node needs a cluster key even if it listens only on loopback. Otherwise any user of this host
    /// can join the cluster, and can then read and change everything.
    pub fn trust_loopback(mut self, on: bool) -> Self {
        self.trust_loopback = on;
        self
    }

    /// Searches for nodes on the LAN. Has no effect if all listen addresses are loopback.
    pub fn mdns(mut self, on: bool) -> Self {
        self.network.mdns = on;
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
    /// [`RunError::Forgotten`].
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

    /// Opens the store, and starts the network and the node. Needs a tokio runtime.
    ///
    /// A node that joins for the first time then waits for the data of its cluster, and fails if the cluster refuses
    /// it. After [`Builder::join_wait`], it logs a warning and starts without the data. So await [`Node::ready`] before
    /// you conclude that a document does not exist. A node whose store has the data starts even while it is cut off.
    pub async fn start(self) -> Result<Node, RunError> {
        match Box::pin(self.clone().start_once()).await {
            Err(RunError::Forgotten) => Box::pin(self.start_once()).await,
            started => started,
        }
    }

    async fn start_once(mut self) -> Result<Node, RunError> {
        for address in &mut self.network.listen {
            *address = net::parse_listen_address(address)?;
        }
        for address in &mut self.network.advertise {
            *address = net::parse_advertised_address(address)?;
        }
        if self.network.listen.is_empty() && !self.network.advertise.is_empty() {
            return Err(RunError::Settings("a node that advertises an address must also listen: set --listen".into()));
        }
        let checkpoints =
            CheckpointWriter::new(&self.checkpoints, self.data_dir.as_deref(), self.store == StoreKind::Memory)?;
        let was_restored = self.data_dir.as_deref().is_some_and(disaster::was_restored);
        let skips_restore = self.restore.take_if(|_| was_restored).is_some();
        let mut sources = self.key_sources()?;
        let lost = sources.string.take_if(|_| self.restore.is_some());
        self.data_dir.as_deref().map_or(Ok(()), open::check_format)?;
        let disk_budget = DiskBudget::new(self.data_dir.clone(), self.disk_budget)?;
        // A damaged checkpoint must leave no data directory behind.
        let checkpoint = match &self.restore {
            Some(source) => Some(Box::pin(source.load()).await?.1),
            None => None,
        };
        let dir = self.data_dir.as_deref().map(|dir| DataDir::lock(dir, self.encryption_key.as_ref())).transpose()?;
        let dir = dir.map(Arc::new);
        dir.iter().try_for_each(|dir| crate::cluster::second_cluster::check_marker(dir.path()))?;
        let former_peers = dir.as_deref().map(forgotten::prepare_rejoin).transpose()?.unwrap_or_default();
        let checkpoint_keys =
            CheckpointKeys::new(self.encryption_key.clone(), dir.as_deref().and_then(DataDir::cipher));
        let seed = match &dir {
            Some(dir) => dir.node_key()?,
            None => Secret::random(),
        };
        let mut start = StartupKeys::load(dir.as_deref(), sources)?;
        let keys: Arc<dyn NodeKeys> = Arc::new(Ed25519::from_seed(&seed));
        let has_peers = !self.network.seeds.is_empty() || !former_peers.is_empty() || start.remembers_peers();
        if !has_peers && checkpoint.is_none() && self.store != StoreKind::Memory {
            dir.as_deref().map_or(Ok(()), open::check_store_is_not_lost)?;
        }
        let OpenedStore { store, loaded, set_aside } = self.open(dir.as_deref(), &keys.node())?;
        if skips_restore {
            disaster::skip_restore(&loaded, !self.network.seeds.is_empty())?;
        }
        let needs_marker = self.restore.is_some() && store.is_some();
        let checkpoint = checkpoint.map(|checkpoint| disaster::check_empty(checkpoint, &loaded)).transpose()?.flatten();
        let restores = checkpoint.is_some();
        start.choose(loaded.cluster, restores)?;
        let cluster = match (&lost, &checkpoint) {
            (Some(lost), Some(checkpoint)) => {
                let cluster = start.inherit_ca(lost, checkpoint.header().cluster)?;
                disaster::check_cluster_is_down(lost).await.map(|()| cluster)?
            }
            _ => ClusterId(random()),
        };
        self.network.seeds.extend(start.remembered_addresses());
        if self.network.seeds.is_empty() && loaded.cluster.is_none() && !restores {
            self.network.seeds = former_peers;
        }
        let joins = !self.network.seeds.is_empty();
        if loaded.cluster.is_none() && !joins && store.is_some() {
            if let Some(dir) = dir.as_deref().filter(|dir| dir.has_had_cluster() && !restores) {
                return Err(open::lost_store_error(dir.path()));
            }
            start.check_never_member()?;
        }
        // No node on the LAN has a key that was created just now.
        let searches = self.network.mdns && !start.is_generated;
        if let Some(dir) = self.data_dir.as_deref().filter(|_| restores && store.is_some()) {
            disaster::set_old_history_aside(dir)?;
        }
        let retention = self.keeps_history.unwrap_or(!self.is_ephemeral()).then_some(self.history);
        let history = ArchiveHandle::open(store.as_ref().and(dir.as_deref()), retention)?;
        store.iter().for_each(|(_, log)| history.0.recover_from_log(log.dir()));
        let known = loaded.cluster.is_some() || restores;
        let config = net::Config { secret_key: seed, keys: start.network_keys(), ..self.network.clone() };
        if config.listen.iter().any(|address| net::has_fixed_port(address)) {
            wait_for_closed_ports().await;
        }
        let network = (joins || !config.listen.is_empty()).then(|| net::start(config)).transpose();
        let (network, events) = network?.unzip();
        let (effects, engines) = IoHandles::new(network, history);
        if !joins && loaded.has_left(&keys.node()) {
            return Err(RunError::Denied(
                "this node has left its cluster, or `members leave` did not finish. To rejoin, start it with --join. \
                 If it did not finish, keep this data directory: it may have the only copy of some writes. To run a \
                 new node, use an empty --data-dir"
                    .to_owned(),
            ));
        }
        dir.iter().try_for_each(|dir| start.save(dir))?;
        let founds = restores || !known && !joins && !searches;
        let memory = MemoryBudget::new(self.memory_budget);
        self.limits.staged_bytes = memory.staged_bytes_max();
        self.limits.memory_bytes = memory.bytes;
        let resolver_faults = ResolverFaults::default();
        self.custom_resolvers = resolver_faults.contain(&self.custom_resolvers);
        let config = self.config(dir.as_deref(), founds.then_some(cluster), set_aside.is_some());
        let replica = match checkpoint {
            Some(checkpoint) => disaster::restore(checkpoint, config, keys.clone()).await?,
            None => Replica::new(config, keys.clone(), loaded, Now { wall_ms: wall_ms(), mono_us: 0 }),
        };
        let writer = checkpoints.map(|writer| writer.with_keys(checkpoint_keys));
        let budgets = (memory, disk_budget);
        let monitor = self.assemble(replica, effects, budgets, (start, dir.as_ref()), writer.clone(), resolver_faults);
        let data = &monitor.node;
        let members = &monitor.members;
        let inner = &monitor.node.inner;
        let data_dir = dir.as_ref().map(|dir| dir.path().to_owned());

        // From here on, an error drops the node, which stops it.
        let node = Node::new(
            monitor.clone(),
            RuntimeOwner::new(inner.clone(), dir.as_ref().map(Arc::downgrade).unwrap_or_default()),
        );
        let dir_of_store = dir.as_ref().filter(|_| store.is_some()).map(Arc::downgrade).unwrap_or_default();
        let started = engines.start(inner, store, dir, keys);
        started.map_err(|error| {
            let cause = format!("cannot start a thread: {error}. Raise the limit of processes");
            // This ends the threads that have started.
            RunError::Failed(inner.supervisor.mark_broken(cause).cause)
        })?;
        // This also carries out the first outputs of the replica: rows to store, and the first timer.
        inner.with_replica(|replica, _| {
            replica.set_attributes(MemberAttributes {
                abstains: !self.vote || self.is_ephemeral(),
                ..MemberAttributes::default()
            })
        })?;
        // A restore must be on the disk before the first write.
        if !restores {
            monitor.fleet.instances.load().await;
        }
        // Dial the members that were loaded from the store.
        inner.update_address_book(&inner.replica.read());
        if let Some(events) = events {
            inner.supervisor.spawn(
                "network",
                TaskLifetime::UntilNodeStops,
                run_network(inner.clone(), events, members.clone()),
            );
        }
        if restores {
            wait_restored(data).await?;
            disaster::log_client_advice(lost.is_some());
        }
        if let Some(dir) = data_dir.filter(|_| needs_marker) {
            disaster::mark_restored(&dir);
        }
        node.alerts().configure(self.alerts.clone());
        node.spawn_tasks(self.key_retention.age);
        inner.supervisor.spawn(
            "forgotten",
            TaskLifetime::UntilDone,
            forgotten::record_when_forgotten(members.clone(), self.data_dir.clone()),
        );
        if let Some(writer) = writer {
            CheckpointWriter::start(writer, data.clone());
        }
        if !known && joins {
            inner.supervisor.spawn(
                "founding",
                TaskLifetime::UntilDone,
                crate::cluster::membership::bootstrap_with_seeds(members.clone()),
            );
        }
        if !known && !joins && searches {
            members.bootstrap_unless_cluster_on_lan().await?;
        }
        if self.host_report {
            inner.supervisor.spawn(
                "host report",
                TaskLifetime::UntilDone,
                crate::fleet::host::report_this_host(data.clone()),
            );
        }
        if founds {
            // The node is ready when the id of the new cluster is on the disk.
            const WAIT: Duration = Duration::from_secs(5);
            inner.wait_until(WAIT, || inner.replica.read().cluster().is_some()).await;
        }
        let stored_cluster = inner.replica.read().cluster();
        if let Some((dir, cluster)) = dir_of_store.upgrade().zip(stored_cluster) {
            dir.note_cluster(cluster);
        }
        node.wait_listening(self.network.listen.len().min(net::OWN_ADDRESSES_MAX)).await;
        if known
            && self.is_ephemeral()
            && let Some(error) = members.check_forgotten_at_start().await
        {
            let _ = node.shutdown().await;
            return Err(error);
        }
        let store_dir = self.data_dir.filter(|_| self.store != StoreKind::Memory);
        members.watch_for_second_cluster(!known && !joins, &self.network.listen, store_dir);
        members.announce(String::new);
        if joins && let Err(error) = members.wait_for_first_join(self.join_wait).await {
            let _ = node.shutdown().await;
            return Err(error);
        }
        inner.supervisor.check_intact()?;
        Ok(node)
    }

    /// Builds the layers, each on the ones below it. Starts nothing.
    fn assemble(
        &self,
        replica: Replica,
        effects: IoHandles,
        (memory, disk): (MemoryBudget, DiskBudget),
        (start, dir): (StartupKeys, Option<&Arc<DataDir>>),
        writer: Option<Arc<CheckpointWriter>>,
        resolver_faults: ResolverFaults,
    ) -> Arc<Monitor> {
        let extensions = UpperLayerHooks {
            find_checkpoint: CheckpointWriter::checkpoint_finder(writer.clone()),
            resolution_writes: crate::fleet::knowledge::replacement_writes,
        };
        let state = DataState::new(self.key_retention, extensions, dir.map(Arc::downgrade).unwrap_or_default());
        let keeper = KeyDistributor::new(start, dir);
        let alerting = Arc::new(SharedAlerts::new(resolver_faults));
        let listeners = vec![state.clone().conflict_listener(), alerting.clone().conflict_listener()];
        let runtime = Runtime::new(replica, effects, listeners, ChaosState::new(self.chaos), memory, disk);
        let node = DataNode::new(Arc::new(runtime), state);
        let services = Services::new(&node, self.checks.clone());
        let fleet = Fleet {
            cache: Cache::new(&node, self.cache),
            instances: Instances::new(&services, dir.map(|dir| dir.path())),
            knowledge: Knowledge::new(&node, self.embeddings.clone()),
            services,
        };
        let members = MembershipHandle::new(&node, keeper);
        let checkpoints = Checkpoints::new(&node, writer);
        Arc::new(Monitor { node, members, fleet, checkpoints, alerting, trends: Default::default() })
    }

    /// True if the node is [ephemeral](Builder::ephemeral). Call this after [`Builder::key_sources`], because the
    /// default depends on the addresses to join, which that function fills in.
    fn is_ephemeral(&self) -> bool {
        self.ephemeral.unwrap_or(self.data_dir.is_none() && !self.network.seeds.is_empty())
    }

    fn config(&self, dir: Option<&DataDir>, cluster_to_create: Option<ClusterId>, rebuilt: bool) -> Config {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let expiry = if self.is_ephemeral() { Expiry::EPHEMERAL } else { Expiry::PERMANENT };
        Config {
            name: self.name.clone(),
            incarnation: Incarnation(random()),
            cluster_to_create,
            joins: !self.network.seeds.is_empty(),
            rebuilt,
            disk_id: dir.map_or(0, |dir| disk_id(dir.path())),
            has_disk: dir.is_some() && self.store != StoreKind::Memory,
            max_clock_skew_ms: self.max_clock_skew_ms,
            replace_voters_after_ms: ms(self.replace_voters_after),
            expiry: Expiry {
                after_ms: self.expire_after.map_or(expiry.after_ms, ms),
                forget_ms: self.forget_after.map_or(expiry.forget_ms, ms),
                ..expiry
            },
            limits: self.limits,
            hooks: Hooks::default(),
            custom_resolvers: self.custom_resolvers.clone(),
            region: self.region.clone(),
            software: concat!("folkmoot/", env!("CARGO_PKG_VERSION")).to_owned(),
        }
    }

    /// Passes the addresses to join to the network. Returns the settings that decide which cluster key the node uses.
    fn key_sources(&mut self) -> Result<KeySettings, RunError> {
        let mut string: Option<JoinString> = None;
        for join in std::mem::take(&mut self.join) {
            match join.map_err(RunError::Settings)? {
                JoinSetting::Address(_) if self.restore.is_some() => {
                    let why = "--restore creates a new cluster, so this node cannot join an address: remove it from \
                               --join, and from `join` in the settings. Then let the others join this node";
                    return Err(RunError::Settings(why.to_owned()));
                }
                JoinSetting::Address(address) => self.network.seeds.push(address),
                JoinSetting::String(_) if string.is_some() => {
                    let why = "give only one join string: check --join, --join-file and the settings of the same names";
                    return Err(RunError::Settings(why.to_owned()));
                }
                JoinSetting::String(given) if self.restore.is_some() => string = Some(given),
                JoinSetting::String(given) => self.network.seeds.extend_from_slice(string.insert(given).addresses()),
            }
        }
        // Every node that connects becomes a member and gets all data. So an open listener needs a key or a list.
        let needs_key = !self.insecure && self.network.allow.is_none();
        let open = self.network.listen.iter().chain(&self.network.advertise).find(|address| net::is_exposed(address));
        let exposed = open.or(self.network.listen.first().filter(|_| !self.trust_loopback));
        let exposed = exposed.filter(|_| needs_key).cloned();
        let swarm_key = self.swarm_key.take();
        Ok(KeySettings { string, swarm_key, exposed, joins: !self.network.seeds.is_empty() })
    }

    fn open(&self, dir: Option<&DataDir>, node: &NodeId) -> Result<OpenedStore, RunError> {
        if let Some(dir) = dir.filter(|_| self.store != StoreKind::Memory) {
            return open::open(dir, self.store, node, !self.network.seeds.is_empty());
        }
        Ok(OpenedStore { store: None, loaded: LoadedStore::default(), set_aside: None })
    }
}

impl Node {
    /// Starts the background tasks that every node has. A task that decides what is deleted, freed or taken over
    /// belongs in [`upkeep`], where the simulator runs it too. `docs/internals/testing.md` says for each other task why
    /// it is here.
    fn spawn_tasks(&self, key_age: Duration) {
        let Monitor { node, members, fleet, .. } = &**self.monitor();
        let monitor = self.monitor();
        let supervisor = node.supervisor();
        let announcer = members.clone();
        let parts = UpkeepOptions {
            cache: fleet.cache.0.clone(),
            key_age,
            announce: Box::new(move || announcer.announce_again()),
        };
        for (name, task) in upkeep::tasks(node, parts) {
            let inner = node.inner.clone();
            supervisor.spawn(name, TaskLifetime::UntilNodeStops, async move { _ = inner.unless_stopping(task).await });
        }
        supervisor.spawn(
            "watchdog",
            TaskLifetime::UntilNodeStops,
            crate::runtime::watchdog::count_ticks(node.inner.clone()),
        );
        supervisor.spawn("cursors", TaskLifetime::UntilNodeStops, crate::data::find::free_search_memory(node.clone()));
        supervisor.spawn("keys", TaskLifetime::UntilDone, crate::cluster::keys::distribute_keys(members.keys()));
        supervisor.spawn(
            "knowledge",
            TaskLifetime::UntilNodeStops,
            crate::fleet::knowledge::run_upkeep(fleet.knowledge.clone()),
        );
        supervisor.spawn("reports", TaskLifetime::UntilNodeStops, crate::fleet::messages::send_reports(node.clone()));
        supervisor.spawn(
            "advisor",
            TaskLifetime::UntilNodeStops,
            crate::data::advisor::retrain_on_decisions(node.clone()),
        );
        supervisor.spawn(
            "attributes",
            TaskLifetime::UntilDone,
            crate::runtime::reachability::track_reachability(node.inner.clone()),
        );
        supervisor.spawn(
            "services",
            TaskLifetime::UntilNodeStops,
            crate::fleet::services::run_checks(fleet.services.clone()),
        );
        supervisor.spawn(
            "instances",
            TaskLifetime::UntilNodeStops,
            crate::fleet::instances::run_discovery(fleet.instances.clone()),
        );
        supervisor.spawn(
            "alerts",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::evaluate_regularly(monitor.clone()),
        );
        supervisor.spawn(
            "inspection",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::inspect_regularly(monitor.clone()),
        );
        supervisor.spawn(
            "webhook",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::deliver_notifications(monitor.clone()),
        );
        supervisor.spawn(
            "watches",
            TaskLifetime::UntilNodeStops,
            crate::data::filtered::forget_idle_sessions(node.clone()),
        );
        supervisor.spawn(
            "trends",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::trends::sample_regularly(monitor.clone()),
        );
    }

    /// Waits for the addresses of the listeners, because other nodes need them. The addresses are known shortly after
    /// the ports are bound.
    async fn wait_listening(&self, wanted: usize) {
        const WAIT: Duration = Duration::from_secs(2);
        let Some(net) = &self.data().inner.io.net else { return };
        if !self.data().inner.wait_until(WAIT, || net.listen_addresses().len() >= wanted).await {
            tracing::warn!("a listener has no address yet; this node announces it later");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn until_reached(node: &Node, voters: usize) {
        let reached = || node.data().inner.replica.read().membership().voters_reached();
        let mut due = tokio::time::interval(Duration::from_millis(20));
        let waiting = async { while reached() != (voters, 5) && node.data().tick(&mut due).await {} };
        assert!(tokio::time::timeout(Duration::from_secs(60), waiting).await.is_ok(), "{:?}", reached());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_joins_without_a_directory_is_ephemeral_and_keeps_no_history() {
        let first = Node::builder().listen("127.0.0.1:0").start().await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let traits = |node: &Node| {
            let inner = &node.data().inner;
            (inner.replica.read().config().expiry.is_ephemeral, inner.io.history.archive.keeps_history())
        };
        assert_eq!(traits(&first), (false, true));
        let joining = |name| Node::builder().name(name).join(&first.listen_addresses()[0]);
        for (builder, expected) in [
            (joining("a"), (true, false)),
            (joining("b").history(Some(Retention::default())), (true, true)),
            (joining("c").ephemeral(false), (false, true)),
            (joining("d").data_dir(dir.path()), (false, true)),
        ] {
            let node = Box::pin(builder.start()).await.unwrap();
            assert_eq!(traits(&node), expected, "{}", node.name());
            node.shutdown().await.unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn without_a_full_mesh_a_member_gets_its_links_to_all_voters_back() {
        let mut nodes: Vec<Node> = Vec::new();
        for number in 0..10 {
            let region = if number < 5 { "west" } else { "east" };
            let mut builder = Node::builder().name(format!("n{number}")).region(region).listen("127.0.0.1:0");
            builder.limits.mesh_members = 2;
            builder.vote = region == "west";
            if let Some(net) = nodes.first().and_then(|first| first.data().inner.io.net.as_ref()) {
                builder = builder.ephemeral(false).join(net.listen_addresses()[0].to_string());
            }
            nodes.push(builder.start().await.unwrap());
        }
        for node in &nodes {
            until_reached(node, 5).await;
        }
        for node in nodes.iter().filter(|node| !node.data().inner.replica.read().consensus().is_voter(&node.id())) {
            node.chaos().set_blocked(nodes.iter().map(Node::id));
            until_reached(node, 0).await;
            node.chaos().set_blocked([]);
            until_reached(node, 5).await;
        }
    }
}
