//! The steps of a node's start, from its settings to the data of its cluster.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::{ClusterId, Incarnation, NodeId};
use folkmoot_core::engine::hooks::Hooks;
use folkmoot_core::engine::keys::{Ed25519, NodeKeys};
use folkmoot_core::engine::message::MemberAttributes;
use folkmoot_core::engine::{Config, Expiry, LoadedStore, Now, Replica};
use rand::random;

use super::Builder;
use crate::cluster::forgotten;
use crate::cluster::handle::MembershipHandle;
use crate::cluster::keys::{JoinSetting, JoinString, KeyDistributor, KeySettings, StartupKeys};
use crate::cluster::membership::{bootstrap_with_seeds, note_cluster_when_known};
use crate::data::{DataNode, DataState, UpperLayerHooks};
use crate::fleet::Fleet;
use crate::monitoring::alerts::SharedAlerts;
use crate::monitoring::{Monitor, guest};
use crate::recovery::checkpoints::CheckpointWriter;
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
use crate::runtime::stop::RuntimeOwner;
use crate::runtime::supervisor::TaskLifetime;
use crate::secret::Secret;
use crate::store::location::{self, Base};
use crate::store::{CheckpointKeys, DataDir, StoreKind, disk_id};
use crate::{Cache, Checkpoints, Instances, Knowledge, LoopbackTrust, Node, Services, net};

impl Builder {
    /// Opens the store, and starts the network and the node. Needs a tokio runtime.
    ///
    /// A node that joins for the first time then waits for the data of its cluster, and fails if the cluster refuses
    /// it. After [`Builder::join_wait`], it logs a warning and starts without the data. Reads and writes then fail
    /// until [`Node::ready`] returns. A node whose store has the data starts even while it is cut off.
    pub async fn start(self) -> Result<Node, RunError> {
        match Box::pin(self.clone().start_once()).await {
            Err(RunError::Forgotten) => Box::pin(self.start_once()).await,
            started => started,
        }
    }

    async fn start_once(mut self) -> Result<Node, RunError> {
        if let Some(dir) = &mut self.data_dir {
            *dir = location::path(&dir, &Base::WorkingDir)
                .map_err(|cause| RunError::Settings(format!("data_dir: {cause}")))?;
        }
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
            _ if self.network.faults_file.is_some() => guest::new_test_cluster(),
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
        let was_member =
            store.is_some() && (start.was_member() || dir.as_deref().is_some_and(DataDir::has_had_cluster));
        self.network.mdns = self.mdns.unwrap_or(false);
        // No node on the LAN has a key that was created just now.
        let searches = self.network.mdns && !start.is_generated;
        if let Some(dir) = self.data_dir.as_deref().filter(|_| restores && store.is_some()) {
            disaster::set_old_history_aside(dir)?;
        }
        let retention = self.keeps_history.unwrap_or(!self.is_ephemeral()).then_some(self.history);
        let history = ArchiveHandle::open(store.as_ref().and(dir.as_deref()), retention)?;
        store.iter().for_each(|(_, log)| history.0.recover_from_log(log.dir()));
        let known = loaded.cluster.is_some() || restores;
        let mut config = net::Config { secret_key: seed, keys: start.network_keys(), ..self.network.clone() };
        config.own_user_only = config.keys.is_none() && self.keeps_other_users_out();
        // A test gives its own nodes their faults at the start. Any other node of a test cluster must ask for them.
        let may_be_guest = config.faults_file.is_none() && loaded.cluster.map_or(joins, guest::is_test_cluster);
        let (link_requests, requested_links) = may_be_guest.then(|| tokio::sync::mpsc::channel(1)).unzip();
        config.link_requests = link_requests;
        let (network, events) = self.start_network(config, keys.node()).await?.unzip();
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
        if let Some(requests) = requested_links {
            inner.supervisor.spawn("guest", TaskLifetime::UntilDone, guest::follow_driver(monitor.clone(), requests));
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
            // A new cluster would hide that the data is lost, and grant the old fencing tokens again.
            if let Some(dir) = self.data_dir.as_deref().filter(|_| was_member) {
                open::warn_of_empty_store(dir);
            } else {
                inner.supervisor.spawn("founding", TaskLifetime::UntilDone, bootstrap_with_seeds(members.clone()));
            }
            let noting = note_cluster_when_known(data.clone(), dir_of_store.clone());
            inner.supervisor.spawn("noting", TaskLifetime::UntilDone, noting);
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
        let exposed = open.or(self.network.listen.first().filter(|_| self.trust_loopback == LoopbackTrust::Off));
        let exposed = exposed.filter(|_| needs_key).cloned();
        let swarm_key = self.swarm_key.take();
        let joins = !self.network.seeds.is_empty();
        let creates_key = self.creates_key && !joins && self.keeps_other_users_out();
        Ok(KeySettings { string, swarm_key, exposed, joins, creates_key })
    }

    /// False if the settings let in everybody on this host, or name the nodes that may connect.
    fn keeps_other_users_out(&self) -> bool {
        self.trust_loopback != LoopbackTrust::On && !self.insecure && self.network.allow.is_none()
    }

    fn open(&self, dir: Option<&DataDir>, node: &NodeId) -> Result<OpenedStore, RunError> {
        if let Some(dir) = dir.filter(|_| self.store != StoreKind::Memory) {
            return open::open(dir, self.store, node, !self.network.seeds.is_empty());
        }
        Ok(OpenedStore { store: None, loaded: LoadedStore::default(), set_aside: None })
    }
}

impl Node {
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
    use folkmoot_core::history::archive::Retention;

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
