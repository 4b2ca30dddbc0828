//! The background tasks that keep the list of workers up to date. They report this host as a worker, record when a
//! worker or an agent stops sending heartbeats, and remove unregistered workers that stay silent. See
//! [`presence`](crate::presence) for how a worker counts as alive.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::{Now, Replica};
use serde_json::Value as Json;

use super::UpkeepHost;
use super::departed::ephemeral_host;
use super::sweep::{SweepStep, is_first_voter, sweep};
use super::waiting::tick;
use crate::agents;
use crate::host::FellBehind;
use crate::presence::PresenceFields;
use crate::tasks::Tasks;
use crate::workers::automatic::{ImplicitHeartbeat, is_abandoned};
use crate::workers::{COLLECTION, measurements};

/// The node looks at least this often whether it can write.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The least pause between two scans, each of which visits all heartbeats.
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The number of silences in one transaction.
const SILENCES_AT_ONCE: usize = 256;

/// The pause between two searches for silent workers.
const SWEEP_EVERY: Duration = Duration::from_secs(5);

/// The number of reports that wait for the removal of an earlier worker.
const REMOVAL_WAITS_MAX: usize = 8;

/// The source of the measurements that a node reports about its host, such as its CPU load and its memory. A real node
/// asks the operating system, and the simulator invents them.
pub trait HostMetricsSource: Send {
    /// The current values of [`HOST_METRICS`](crate::workers::HOST_METRICS), as far as the machine provides them.
    fn measure(&mut self) -> impl Future<Output = Vec<(&'static str, Json)>> + Send;

    /// The name that the operating system has for the machine.
    fn hostname(&self) -> Option<String>;
}

/// Measures the machine every two seconds, and keeps it listed as the worker `workers/<name>`. This task is not among
/// [`tasks`](super::tasks), because a setting turns it on. If a write fails, the next measurement repeats it.
pub async fn report_host<H: UpkeepHost>(host: H, mut machine: impl HostMetricsSource) {
    let name = host.read_replica(|replica| replica.config().name.clone());
    let Ok(address) = Address::new(COLLECTION, &name) else {
        return tracing::warn!(name, "the node's name is not a valid document id, so its host is not reported");
    };
    // The first report must know what the cluster has about a worker of this name.
    while !host.read_replica(|replica| replica.membership().has_data()) {
        host.sleep(PAUSE_MIN).await;
    }
    let mut is_starting = true;
    let mut waits = 0..REMOVAL_WAITS_MAX;
    // The worker of an earlier host with this name is removed in a moment.
    while waits.next().is_some() && host.read_replica(|replica| ephemeral_host(replica, &name).is_some()) {
        tick(&host, measurements::EVERY).await;
    }
    loop {
        let values = machine.measure().await;
        host.with_replica(|replica, now| replica.set_host_metrics(&measurements::encode(&values, now), now));
        let edits = host.read_replica(|replica| {
            let edits =
                measurements::report(replica, &address, &values, is_starting, || machine.hostname(), host.now());
            host.upkeep_state().heartbeats.record(
                &address,
                &PresenceFields::WORKER.plan_update(replica, address.as_str()),
                edits,
                host.now(),
            )
        });
        match if edits.is_empty() { Ok(()) } else { host.write_with(|_| vec![(address.clone(), Write::Upsert(edits))]) }
        {
            Ok(()) => is_starting = false,
            Err(error) => tracing::debug!(%error, "cannot write the report of this host"),
        }
        tick(&host, measurements::EVERY).await;
    }
}

/// Adds the worker that sent a request, or renews its heartbeat. A failure does not stop its work.
pub fn record_implicit_heartbeat<H: UpkeepHost>(host: &H, contact: ImplicitHeartbeat<'_>) {
    let Ok(address) = Address::new(COLLECTION, contact.worker) else { return };
    let presence = PresenceFields::WORKER;
    let now = host.now();
    let plan = |replica: &Replica| {
        let name = address.as_str();
        let contacts = &host.upkeep_state().heartbeats;
        let is_recent = |last: Now| now.mono_ms() < last.mono_ms() + presence.ttl_ms(replica, name) / 3;
        if contacts.last_heartbeat(&address).is_some_and(is_recent) && replica.state().is_visible(name) {
            return Vec::new();
        }
        let edits = contact.edits(replica, &address, now);
        edits
            .map(|edits| contacts.record(&address, &presence.plan_update(replica, name), edits, now))
            .unwrap_or_default()
    };
    // Most requests need no write, and so no write lock.
    let edits = host.read_replica(plan);
    if !edits.is_empty()
        && let Err(error) = host.write_with(|_| vec![(address.clone(), Write::Upsert(edits))])
    {
        tracing::debug!(worker = contact.worker, %error, "cannot write the heartbeat of a worker");
    }
}

/// Records the workers and agents that fall silent at this node.
pub(super) async fn record_silences<H: UpkeepHost>(host: H) {
    let contacts = &host.upkeep_state().heartbeats;
    let mut cannot_write = false;
    let mut followed = [COLLECTION, agents::COLLECTION].map(|collection| (collection, host.change_count()));
    loop {
        followed.iter_mut().for_each(|(collection, changes)| adopt_changed(&host, collection, changes));
        // This node could not record a silence now, so others must not rely on what it wrote.
        let is_fenced = host.read_replica(|replica| replica.check_unfenced().is_err());
        if cannot_write != (is_fenced || !host.can_write()) {
            cannot_write = !cannot_write;
            host.with_replica(|replica, _| replica.set_cannot_write(cannot_write));
        }
        let left_ms = || {
            Some(host.read_replica(|replica| contacts.next_timeout_ms(replica))?.saturating_sub(host.now().mono_ms()))
        };
        if left_ms() == Some(0)
            && let Err(error) =
                host.write_with(|replica| contacts.plan_silence_writes(replica, SILENCES_AT_ONCE, host.now()))
        {
            tracing::debug!(%error, "cannot record that a worker is silent");
        }
        match left_ms().map(Duration::from_millis).filter(|left| !cannot_write && *left < 2 * PAUSE_MAX) {
            Some(left) => host.sleep(left.clamp(PAUSE_MIN, PAUSE_MAX)).await,
            None => tick(&host, PAUSE_MAX).await,
        }
    }
}

/// Looks at the documents of a collection that have changed since the position `changes`.
fn adopt_changed<H: UpkeepHost>(host: &H, collection: &str, changes: &mut u64) {
    let prefix = format!("{collection}/");
    let mut names = BTreeSet::new();
    loop {
        match host.next_changed(changes, &prefix) {
            Ok(Some(name)) => _ = names.insert(name),
            Ok(None) => break,
            Err(FellBehind) => {
                *changes = host.change_count();
                names.extend(host.document_names(&prefix));
                break;
            }
        }
    }
    names
        .iter()
        .for_each(|name| host.read_replica(|replica| host.upkeep_state().heartbeats.adopt(replica, name, host.now())));
}

/// Removes automatic workers after a long silence. They get an expiry mark, so a concurrent heartbeat keeps the worker.
pub(super) async fn remove_silent_workers<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    let started_ms = host.now().mono_ms();
    // A node that is cut off may have missed a drain.
    let is_responsible = |replica: &Replica| replica.membership().has_quorum() && is_first_voter(replica);
    loop {
        tick(&host, SWEEP_EVERY).await;
        if !host.read_replica(is_responsible) {
            continue;
        }
        let busy: BTreeSet<String> =
            tasks.with_index(|index| index.held_by().keys().map(|id| format!("{COLLECTION}/{id}")).collect());
        let select = |replica: &Replica, after: Option<&str>, now| {
            let is_responsible = is_responsible(replica);
            let uptime_ms = host.now().mono_ms() - started_ms;
            SweepStep::in_collection(replica, COLLECTION, after, |name, document| {
                is_responsible && !busy.contains(name) && is_abandoned(replica, name, document, uptime_ms, now)
            })
        };
        sweep(&host, select, Replica::expire).await;
    }
}
