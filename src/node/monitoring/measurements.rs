//! Collects the counters, gauges and histograms of all layers of the node, which the API serves to Prometheus at
//! `/metrics`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use folkmoot_core::conflict::Class;
use folkmoot_core::conflict::policy::To;
use folkmoot_core::crdt::{FieldKind, Resolver};
use folkmoot_core::document::rule::Severity;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::conflicts::escalation::ESCALATED;
use folkmoot_core::engine::timing::DurationHistogram;
use folkmoot_core::history::audit;
use folkmoot_fleet::repeats;

#[cfg(doc)]
use crate::Node;
use crate::cluster::membership::member_state_name;
use crate::data::conflicts::RecoveryKind;
use crate::fleet::capacity::Capacities;
use crate::fleet::workers::Workers;
use crate::monitoring::Monitor;
use crate::monitoring::alerts::Alerts;
use crate::monitoring::queue_metrics::queue_metrics;
use crate::net;
use crate::runtime::metrics::{Metric, MetricKind, counter, gauge, labelled};

/// The name of the series with the values of workers and hosts.
pub(super) const WORKER_METRIC: &str = "folkmoot_worker_metric";

thread_local! {
    /// True while [`Monitor::metrics`] should leave out [`WORKER_METRIC`]. It is a thread-local, because the registry
    /// of the metrics calls that function on the thread that renders it, and passes no arguments.
    static SKIPS_WORKERS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `render` without [`WORKER_METRIC`]. Reading that metric has a cost: it makes this node fetch the measurements
/// of all hosts.
pub(super) fn without_worker_metrics<T>(render: impl FnOnce() -> T) -> T {
    SKIPS_WORKERS.set(true);
    let rendered = render();
    SKIPS_WORKERS.set(false);
    rendered
}

impl Monitor {
    /// See [`Node::metrics`].
    pub fn metrics(self: &Arc<Self>) -> Vec<Metric> {
        let mut metrics = engine_metrics(self);
        let splits = self.node.state.conflicts.split_brains();
        metrics.push(counter(
            "folkmoot_split_brain_total",
            "VMs that started before their old host reported a stop",
            splits,
        ));
        metrics.extend(RecoveryKind::ALL.map(|kind| {
            let help = "Requests to this node that brought back earlier values";
            let count = self.node.state.conflicts.recoveries(kind);
            labelled(counter("folkmoot_recoveries_total", help, count), [("kind", kind.name())])
        }));
        metrics.extend(self.node.inner.replica.hold_times().into_iter().map(|(mode, held)| {
            let help = "Time that one reader or writer held the replica's lock";
            labelled(timing("folkmoot_replica_lock_seconds", help, &held), [("mode", mode)])
        }));
        let longest = self.node.inner.replica.longest_hold().as_secs_f64();
        let help = "The longest time that the replica's lock was held since the start";
        metrics.push(gauge("folkmoot_replica_lock_longest_seconds", help, longest));
        let memory = &self.node.inner.memory;
        metrics.push(gauge("folkmoot_memory_budget_bytes", "The memory budget", memory.bytes as f64));
        metrics.extend(self.node.inner.bottleneck.metrics(&self.node.inner));
        metrics.extend(queue_metrics(&self.node));
        metrics.extend(Workers::of(&self.node).counts().unwrap_or_default().into_iter().map(|(state, count)| {
            let help = "Workers by their state, as this node knows them";
            labelled(gauge("folkmoot_workers", help, count as f64), [("state", state)])
        }));
        if !SKIPS_WORKERS.get() {
            metrics.extend(worker_metrics(self));
        }
        metrics.extend(crate::runtime::process::metrics());
        metrics.extend(Capacities::of(&self.node).metrics());
        metrics.extend(self.fleet.services.metrics());
        metrics.extend(self.fleet.instances.metrics());
        metrics.extend(self.fleet.cache.metrics());
        metrics.extend(self.checkpoints.metrics());
        metrics.extend(Alerts::of(self).metrics());
        if let Some(net) = &self.node.inner.io.net {
            metrics.extend(network_metrics(&net.statistics()));
        }
        metrics
    }
}

/// Leaves out stale values, so that the last value of a dead worker keeps no alert firing.
fn worker_metrics(monitor: &Monitor) -> impl Iterator<Item = Metric> {
    Workers::of(&monitor.node).request_measurements();
    Workers::of(&monitor.node).metrics(&Default::default()).unwrap_or_default().into_iter().flat_map(
        |(name, summary)| {
            summary.workers.into_iter().filter(|(_, metric)| !metric.stale).map(move |(worker, metric)| {
                let help = "A value that a worker has published, or a measurement of its host";
                labelled(gauge(WORKER_METRIC, help, metric.value), [("metric", &name), ("worker", &worker)])
            })
        },
    )
}

fn engine_metrics(monitor: &Monitor) -> Vec<Metric> {
    let replica = monitor.node.inner.replica.read();
    let counts = replica.state().counts();
    let state = replica.state();
    let keys = crate::data::idempotency::record_count(&replica);
    let clients = repeats::client_count(&replica);
    let records =
        keys + state.collections().find(|(name, _)| *name == repeats::COLLECTION).map_or(0, |(_, count)| count);
    let lock_waits = monitor.node.inner.quorum_requests.lock_waits();
    let storage_failed = replica.disk().has_storage_failed() || monitor.node.inner.storage_trouble().is_some();
    let members = |state: &str| {
        let count = replica.members().present().filter(|id| member_state_name(&replica, id) == state).count();
        let help = "Members by state, as this node sees them";
        labelled(gauge("folkmoot_members", help, count as f64), [("state", state)])
    };
    vec![
        gauge("folkmoot_documents", "Visible documents", (counts.documents - records) as f64),
        gauge("folkmoot_idempotency_keys", "Idempotency keys that this node remembers", keys as f64),
        gauge("folkmoot_client_records", "Clients whose last write this node remembers", clients as f64),
        gauge("folkmoot_cells", "Cells in the state", counts.cells as f64),
        gauge("folkmoot_entries", "Live entries and tombstones in the state", counts.entries as f64),
        gauge("folkmoot_removal_records", "Tombstones that a member may lack", counts.tombstones as f64),
        gauge("folkmoot_state_bytes", "Estimated memory of the state", state.bytes() as f64),
        gauge("folkmoot_replicas", "Replicas in the clock", state.writer_count() as f64),
        gauge("folkmoot_parked_batches", "Batches that wait for an earlier one", replica.parked_batches().len() as f64),
        flag("folkmoot_partitioned", "1 if a member cannot be reached", !replica.membership().unreachable().is_empty()),
        members("alive"),
        members("suspect"),
        members("down"),
        members("unlinked"),
        gauge("folkmoot_log_bytes", "Size of the write-ahead log", replica.disk().log_bytes() as f64),
        gauge(
            "folkmoot_history_bytes",
            "Size of the history",
            monitor.node.inner.io.history.bytes.load(Ordering::Relaxed) as f64,
        ),
        counter("folkmoot_commits", "Commits; each one syncs a group of writes", replica.statistics().commits),
        counter("folkmoot_flushes", "Flushes of committed writes to the store", replica.statistics().flushes),
        flag("folkmoot_storage_failed", "1 if the store refuses writes", storage_failed),
    ]
    .into_iter()
    .chain(traffic_metrics(&replica))
    .chain(conflict_metrics(&replica))
    .chain(ballot_metrics(&replica))
    .chain([timing("folkmoot_lock_wait_seconds", "Time from the request of a lock to its grant", &lock_waits)])
    .collect()
}

/// The counters for writes, gossip and catch-up since the node started.
fn traffic_metrics(replica: &Replica) -> Vec<Metric> {
    let statistics = replica.statistics();
    vec![
        counter("folkmoot_ops_written", "Ops that this node wrote", statistics.ops_written),
        counter("folkmoot_ops_applied", "Ops of other nodes that were applied as they arrived", statistics.ops_applied),
        counter("folkmoot_batches_sent", "Batches that this node signed and sent", statistics.batches_sent),
        counter(
            "folkmoot_batches_applied",
            "Batches of other nodes that were applied as they arrived",
            statistics.batches_applied,
        ),
        counter("folkmoot_batches_duplicate", "Batches that were known already", statistics.batches_duplicate),
        counter(
            "folkmoot_batches_parked",
            "Batches that arrived before the ones they depend on",
            statistics.batches_parked,
        ),
        counter(
            "folkmoot_batches_dropped",
            "Batches that were dropped for lack of room; catch-up delivers them later",
            statistics.batches_dropped,
        ),
        counter(
            "folkmoot_messages_malformed",
            "Messages that could not be decoded; each one closed its link",
            statistics.malformed,
        ),
        counter("folkmoot_messages_refused", "Messages from peers that this node ignored", statistics.refused),
        counter("folkmoot_pulls", "Catch-up sessions that this node requested", statistics.pulls),
        counter("folkmoot_pulls_complete", "Catch-up sessions that compared everything", statistics.pulls_full),
        counter("folkmoot_pulls_broken", "Catch-up sessions that ended early", statistics.pulls_broken),
        counter("folkmoot_cells_pulled", "Cells received by catch-up", statistics.cells_pulled),
        counter("folkmoot_reused_bytes", "Bytes of cells kept from interrupted catch-ups", statistics.bytes_reused),
        counter("folkmoot_pulled_bytes", "Bytes of cells received by catch-up", statistics.bytes_pulled),
        counter("folkmoot_serves", "Catch-up sessions that this node served", statistics.serves),
    ]
}

/// Counts conflicts and audit records since the start. The counters exclude records from earlier runs.
fn conflict_metrics(replica: &Replica) -> Vec<Metric> {
    let counts = replica.audit().counts();
    let waiting = replica.conflicts().undecided_len();
    let mut metrics = vec![
        gauge("folkmoot_conflicts_open", "Conflicts that wait for a decision", waiting as f64),
        counter("folkmoot_conflicts_manual_total", "Conflicts that had to wait for a decision", counts.manual),
        counter(
            "folkmoot_overruled_writes_total",
            "Values that lost against a concurrent write",
            replica.conflicts().ledger().overruled_count(),
        ),
        counter("folkmoot_invariant_violations_total", "Violated invariants", counts.invariants),
        gauge(
            "folkmoot_audit_bytes",
            "Size of the audit's records, in memory and on disk",
            replica.audit().bytes() as f64,
        ),
    ];
    // The series of all counters begin at 0. Otherwise `increase()` in Prometheus misses their first event.
    metrics.extend(audit::Kind::ALL.map(|kind| {
        let count = counts.records.get(&kind).copied().unwrap_or_default();
        labelled(counter("folkmoot_audit_events_total", "Audit records, by kind", count), [("kind", kind.name())])
    }));
    let kinds = Class::ALL.into_iter().flat_map(|class| Severity::ALL.map(|severity| (class, severity)));
    metrics.extend(kinds.map(|(class, severity)| {
        let count = counts.detected.get(&(class, severity)).copied().unwrap_or_default();
        let labels = [("class", class.name()), ("severity", severity.name())];
        labelled(counter("folkmoot_conflicts_detected_total", "Conflicts found", count), labels)
    }));
    metrics.extend(from_zero(resolutions(), &counts.resolutions).map(|((strategy, outcome), count)| {
        let metric = counter("folkmoot_conflicts_resolutions_total", "Results of conflicts, by strategy", count);
        labelled(metric, [("strategy", strategy), ("outcome", outcome)])
    }));
    // A histogram has about 20 series. So only the strategies in use get one.
    metrics.extend(counts.took.iter().map(|(strategy, took)| {
        let help = "Time from the newest write of a conflict to its resolution";
        labelled(timing("folkmoot_conflict_resolution_seconds", help, took), [("strategy", strategy)])
    }));
    let policies = replica.schemas().policies().iter().map(|(name, ..)| name.to_owned());
    metrics.extend(from_zero(policies, &counts.policies).map(|(policy, count)| {
        let metric = counter("folkmoot_policy_applications_total", "Conflicts whose resolver a policy chose", count);
        labelled(metric, [("policy", &policy)])
    }));
    metrics.extend(from_zero(FieldKind::ALL.map(FieldKind::name), &counts.merges).map(|(kind, count)| {
        let help = "Concurrent values of registers that were merged";
        labelled(counter("folkmoot_crdt_merges_total", help, count), [("type", kind)])
    }));
    metrics
}

/// The `counts`, with a 0 for each of the `expected` labels that has no count yet.
fn from_zero<K: Clone + Ord>(
    expected: impl IntoIterator<Item = K>,
    counts: &BTreeMap<K, u64>,
) -> impl Iterator<Item = (K, u64)> {
    let mut all = counts.clone();
    for labels in expected {
        all.entry(labels).or_default();
    }
    all.into_iter()
}

/// Each strategy with each outcome that the audit can count for it.
fn resolutions() -> impl Iterator<Item = (&'static str, &'static str)> {
    let resolvers = Resolver::ALL.map(Resolver::name).into_iter().chain(["none"]);
    resolvers
        .flat_map(|resolver| [(resolver, "settled"), (resolver, "waits")])
        .chain([("json", "settled"), ("write", "settled")])
        .chain(["decided", "reopened", "undone", "overruled"].map(|outcome| ("manual", outcome)))
        .chain(To::ALL.map(|to| (to.name(), ESCALATED)))
}

/// Counts the quorum requests that this node has made since it started.
fn ballot_metrics(replica: &Replica) -> Vec<Metric> {
    let consensus = replica.consensus();
    let statistics = replica.consensus().statistics();
    let outcome = |outcome: &str, count: u64| {
        let help = "Ballots that this node started, by result";
        labelled(counter("folkmoot_ballots_total", help, count), [("outcome", outcome)])
    };
    let voters = consensus.voters().map_or(0, |voters| voters.set.len());
    let held = "Locks that are held, as this voter knows them; 0 if the node is not a voter";
    let registers = "Registers that this voter keeps for locks, documents and tasks; at most 1,048,576";
    vec![
        gauge("folkmoot_voters", "Voters, as this node knows them", voters as f64),
        flag("folkmoot_quorum", "1 if this node reaches a majority of the voters", replica.membership().has_quorum()),
        outcome("decided", statistics.decided),
        outcome("no_quorum", statistics.no_quorum),
        outcome("undecided", statistics.unknown),
        outcome("refused", statistics.refused),
        counter(
            "folkmoot_ballots_overtaken_total",
            "Ballots that lost to another node's ballot and were tried again",
            statistics.lost,
        ),
        timing("folkmoot_ballot_seconds", "Time from a request to its decision", consensus.latency()),
        gauge("folkmoot_locks_held", held, consensus.locks_held().len() as f64),
        gauge("folkmoot_ballot_registers", registers, consensus.acceptor().len() as f64),
    ]
}

fn network_metrics(net: &net::Statistics) -> Vec<Metric> {
    vec![
        counter("folkmoot_net_in_bytes", "Bytes of messages received", net.bytes_in),
        counter("folkmoot_net_out_bytes", "Bytes of messages sent", net.bytes_out),
        counter("folkmoot_net_frames_in", "Frames received", net.frames_in),
        counter("folkmoot_net_frames_out", "Frames sent", net.frames_out),
        counter("folkmoot_net_messages_in", "Messages received", net.messages_in),
        counter("folkmoot_net_messages_out", "Messages sent", net.messages_out),
        counter(
            "folkmoot_net_compression_tried",
            "Frames over 1 KiB that this node tried to compress",
            net.compression_tried,
        ),
        counter("folkmoot_net_compression_paid", "Frames that were sent compressed", net.compression_paid),
        counter(
            "folkmoot_net_compression_raw_bytes",
            "Size of the compressed frames before compression",
            net.compression_raw_bytes,
        ),
        counter(
            "folkmoot_net_compression_wire_bytes",
            "Size of the compressed frames after compression",
            net.compression_wire_bytes,
        ),
        counter("folkmoot_net_links_up", "Links opened", net.links_up),
        counter("folkmoot_net_links_down", "Links ended", net.links_down),
        counter("folkmoot_net_relayed_bytes", "Bytes passed on between members behind NAT", net.relayed_bytes),
        counter("folkmoot_net_dials", "Dials", net.dials),
        counter("folkmoot_net_dials_failed", "Dials that failed", net.dials_failed),
        counter("folkmoot_net_refused", "Connections and streams refused", net.refused),
        counter("folkmoot_net_malformed", "Streams closed because the peer broke the protocol", net.malformed),
        counter("folkmoot_net_queue_overflows", "Links closed because the peer was too slow", net.queue_overflows),
        counter("folkmoot_net_write_stalls", "Links closed because the peer read nothing", net.write_stalls),
        counter("folkmoot_net_restarts", "Restarts of the transport", net.restarts),
    ]
}

fn flag(name: &'static str, help: &'static str, is_on: bool) -> Metric {
    gauge(name, help, f64::from(u8::from(is_on)))
}

fn timing(name: &'static str, help: &'static str, timing: &DurationHistogram) -> Metric {
    let seconds = |us: u64| us as f64 / 1e6;
    let buckets = timing.buckets().map(|(end_us, count)| (end_us.map_or(f64::INFINITY, seconds), count)).collect();
    let value = seconds(timing.sum_us());
    Metric { name, help, kind: MetricKind::Histogram { buckets }, labels: Vec::new(), value }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::document::Address;
    use serde_json::json;

    use crate::{DocumentWrite, Durability, Node, WriteBody};

    #[tokio::test]
    async fn the_counters_of_conflicts_begin_at_zero() {
        let node = Node::builder().start().await.unwrap();
        let policy = json!({ "definition": { "rules": [{ "name": "all", "resolver": "max" }] } });
        let body = WriteBody::Put(policy.as_object().unwrap().clone());
        let write = DocumentWrite::new(Address::parse("policies/p").unwrap(), body);
        node.write(vec![write], Durability::Memory).await.unwrap();
        let metrics = node.metrics();
        for (name, labels) in [
            ("folkmoot_conflicts_resolutions_total", vec!["last_writer", "settled"]),
            ("folkmoot_conflicts_resolutions_total", vec!["manual", "decided"]),
            ("folkmoot_conflicts_resolutions_total", vec!["notify", "escalated"]),
            ("folkmoot_policy_applications_total", vec!["p"]),
            ("folkmoot_crdt_merges_total", vec!["lww"]),
        ] {
            let mut of_name = metrics.iter().filter(|it| it.name == name);
            let found = of_name.find(|it| it.labels.iter().map(|(_, value)| value.as_str()).eq(labels.iter().copied()));
            assert_eq!(found.map(|it| it.value), Some(0.0), "{name} {labels:?}");
        }
    }
}
