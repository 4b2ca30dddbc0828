//! The built-in alerts, with their default settings. `docs/cluster/alerts.md` has a runbook entry for each of them.

use super::health::Area::{self, Checkpoints, Clocks, Conflicts, Limits, Members, Quorum, Replication, Storage, Work};
use super::rules::AlertSeverity::{self, Critical, Info, Warning};

/// An event has no duration. Its alert fires for this long, so that a person sees it.
const EVENT_KEEP_MS: u64 = 15 * 60_000;

/// The definition of a built-in alert, which every node has without any configuration: its name, its texts, and the
/// default settings that a user can override.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct BuiltInAlert {
    /// The name of the alert. Other programs depend on it, so never change it.
    pub kind: &'static str,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The part of the health score that the alert lowers.
    pub area: Area,
    /// What the alert means, in one line.
    pub summary: &'static str,
    /// What to do, unless the condition has more exact advice.
    pub advice: &'static str,
    pub(super) for_ms: u64,
    pub(super) keep_ms: u64,
    pub(super) above: Option<f64>,
    /// True if the alert reports an event, whose condition may be in only one sample. Such an alert must fire at once,
    /// so it cannot have a `for`.
    pub(super) is_event: bool,
}

/// The alerts that every node has.
pub static BUILT_INS: [BuiltInAlert; 50] = [
    state("no_quorum", Critical, Quorum, "This node reaches no majority of the voters")
        .after(5)
        .advise("Start the voters that `folkmoot members ls --voters` marks as unreachable, or repair the network"),
    // A node dials a lost peer every second. So a short loss of a link, or the start of this node, fires no alert.
    state("voter_lost", Warning, Quorum, "This node cannot reach a voter")
        .after(2)
        .advise("Start the host. If it never comes back, add a new host with the same name"),
    state("not_voting", Critical, Quorum, "This node has lost its vote, and reaches no other voter")
        .advise("Start the other voters. If there are none, read `folkmoot members recover --help`"),
    state("key_rotated", Critical, Quorum, "This node has missed a rotation of the cluster key").advise(
        "Run `folkmoot invite` on a member with the new key, and restart this node with that string. With the \
         package, write the string into /etc/folkmoot/join, and run `sudo systemctl restart folkmoot`",
    ),
    event("set_back", Warning, Quorum, "The disk of this voter was set back")
        .advise("Find out who restored the disk. Check that `folkmoot members ls --voters` lists this node again"),
    state("partition", Warning, Members, "This node cannot reach some permanent members").after(10).advise(
        "Start these members, or repair the network. `folkmoot members peers` shows the errors, and `folkmoot \
         timeline --from -1h` what has happened",
    ),
    state("not_joined", Warning, Members, "This node does not have the data of its cluster")
        .after(60)
        .advise("Check that a member runs, and that this host reaches it. See `folkmoot status`"),
    // A host that was just replaced counts as alive for a moment.
    state("name_shared", Critical, Members, "Two live members have the same name")
        .after(10)
        .advise("Set another name on one of these hosts, and restart its node"),
    // A member that was upgraded while it was off needs a moment to announce its version.
    state("outdated_member", Warning, Members, "A member has an older version, which the cluster refuses")
        .after(10)
        .advise("Upgrade Folkmoot on that host"),
    state("second_cluster", Critical, Members, "Another cluster looks for a lost member at this address")
        .advise("See \"A host has created a second cluster\" in docs/cluster/operate.md"),
    state("old_key", Warning, Members, "A node with an old cluster key tries to connect")
        .advise("Stop that node, or let it join again with the string that `folkmoot invite` prints"),
    event("cloned", Critical, Members, "Two processes write as this node")
        .advise("Stop one of the two processes. Start it again with an empty data directory"),
    state("lag", Warning, Replication, "A member has lacked writes for too many seconds")
        .above(30.0)
        .after(10)
        .advise("Run `folkmoot doctor` on that member. Check its disk and its network"),
    event("diverged", Critical, Replication, "A member has the same writes as this node, but different data")
        .advise("The nodes repair this. If it happens again, check the memory of that host"),
    event("mended", Info, Replication, "This node has repaired a divergence")
        .advise("The nodes repair this. If it happens again, check the memory of that host"),
    event("forked", Critical, Replication, "A replica has sent different writes under the same number")
        .advise("Restart the node of this replica. If it happens again, do not trust that host"),
    event("forged", Critical, Replication, "A write does not have the signature of its node")
        .advise("Find out which program runs on that host. Then run `folkmoot members rm NAME --force`"),
    state("fenced", Warning, Replication, "The later writes of a replica are in quarantine")
        .advise("Release or discard the changes: see `folkmoot members replica --help`"),
    state("discarded", Warning, Replication, "A replica still runs although its writes were discarded")
        .advise("Restart the node of this replica with a join string"),
    state("storage_failed", Critical, Storage, "The disk of this node refuses writes, hangs, or is almost full")
        .advise("Free some space, or replace the disk"),
    event("rolled_back", Warning, Storage, "The disk of this node lacks some of its own writes")
        .advise("After a crash, a power cut or a restore, do nothing. In other cases, check the disk"),
    state("writes_waiting", Warning, Storage, "A damaged store has the only copy of some writes")
        .advise("Start the members that are away. Do not delete store.damaged-<time> yet"),
    state("writes_unsent", Warning, Storage, "The old store of this forgotten host has writes that the cluster lacks")
        .advise(
            "Run `folkmoot members resend` on this host to bring them back. Add --dry-run to see them first, or \
             --discard to give them up",
        ),
    state("store_repaired", Warning, Storage, "This node has repaired its damaged store")
        .advise("Check the disk. The alert ends when you restart the node"),
    state("history_failed", Warning, Storage, "This node cannot write its history")
        .advise("Free some space, or remove the cause. Do this before you restart the node"),
    state("history_damaged", Warning, Storage, "A file of this node's history is damaged")
        .advise("Check the disk. Then delete history/*.damaged in the data directory, and restart the node"),
    state("history_short", Warning, Storage, "Too many percent of `history_age` were deleted for lack of room")
        .above(90.0)
        .advise("Raise `history_size`, lower `history_age`, or declare busy fields with `history = false`"),
    // A node that was down has an old checkpoint. It gets a minute to write a new one.
    state("checkpoint_stale", Warning, Checkpoints, "The last checkpoint is too many intervals old")
        .above(3.0)
        .after(60)
        .advise("Run `folkmoot checkpoint create`, and remove the cause of its error"),
    state("checkpoint_failed", Warning, Checkpoints, "This node could not write, ship or prune its checkpoints")
        .advise("Remove the cause, and run `folkmoot checkpoint create`"),
    // Members send their time every five seconds. So one wrong measurement fires no alert.
    state("skewed", Warning, Clocks, "The clock of a member is ahead of this host's clock")
        .after(10)
        .advise("Check the time service of this host, and of the host in this alert"),
    state("clock_behind", Warning, Clocks, "This host's clock is behind the time of its own writes")
        .advise("Check the time service of this host, and of the host in this alert"),
    state("conflict_backlog", Warning, Conflicts, "Too many conflicts wait for a decision")
        .above(10.0)
        .after(300)
        .advise("Resolve the conflicts: see `folkmoot conflicts --help`"),
    // The writes of two nodes can arrive in either order, and break a rule for a moment.
    state("conflict_critical", Critical, Conflicts, "Documents break a critical rule of their schema")
        .after(2)
        .advise("Change the documents, so that the rule holds again"),
    state("conflict_recurring", Warning, Conflicts, "A document has had too many conflicts in ten minutes")
        .above(5.0)
        .advise(
            "`folkmoot conflicts ledger DOCUMENT` shows the fields and the writes. Send these writes to one node, or \
             give the fields a type that merges",
        ),
    state("resolver_failed", Warning, Conflicts, "A custom resolver of this program has panicked, or called the node")
        .advise("Correct the resolver, and restart the program. `folkmoot conflicts ls` shows what it has left open"),
    state("vm_unconfirmed", Warning, Work, "A VM has moved, and its silent old worker has not confirmed the stop")
        .after(2)
        .advise("Start that host again, or make sure that it is off and report the stop with `folkmoot vm stop`"),
    // After a boot, the node of the old host is back before its supervisor can confirm the stop.
    state("vm_split", Critical, Work, "Several live workers report that they run one VM")
        .after(9)
        .advise("End the VM on the worker that does not own it, and report that with `folkmoot vm stop`"),
    // A supervisor that finds its domain running takes it over within this time, if the VM is free.
    state("vm_stray", Critical, Work, "A VM may run where no supervisor controls it")
        .after(5)
        .advise("End the VM on that worker, and report that with `folkmoot vm stop`"),
    state("vm_crashing", Warning, Work, "A VM keeps crashing, or stays stopped because of its crashes")
        .advise("Read the output of its supervisor, and remove the cause. Then run `folkmoot vm start`"),
    // A standby gets some time to take over.
    state("vm_down", Warning, Work, "A VM should run, but no worker has its lease, or it is paused")
        .after(10)
        .advise("Make sure that the VM has ended on its last worker. Then run it again"),
    state("service_unavailable", Warning, Work, "Clients should not use a service")
        .after(5)
        .advise("Repair the service, or its check"),
    // The end of a run can arrive after the release of its lock.
    state("job_failed", Warning, Work, "The last run of a job has not succeeded")
        .after(2)
        .advise("Remove the cause. Then run the period with `--again`, or wait for the next period"),
    // A tenth of a day covers the end of summer time.
    state("job_missed", Warning, Work, "A job has not started for too many intervals")
        .above(1.1)
        .after(5)
        .advise("Check the timer of the job on each host"),
    // After an outage of the cluster, the workers need a moment to come back.
    state("queue_stuck", Warning, Work, "A queue with waiting tasks has not moved for too many seconds")
        .above(300.0)
        .after(10)
        .advise("Start a worker for this queue. `folkmoot worker ls` shows whether its workers are silent or draining"),
    state("task_failed", Warning, Work, "Tasks of a queue have failed for good, and nobody has dealt with them")
        .advise("Remove the cause, and run `folkmoot task retry`, or give the tasks up with `folkmoot task discard`"),
    state("task_result_lost", Warning, Work, "Tasks have succeeded, but were deleted before their reports arrived")
        .advise(
            "Check what this work has changed: \
             `folkmoot ls partition_findings --where '\"lost_to_deletion\" in observed.kinds'` lists the tasks with \
             their results. Keep finished tasks for longer with `folkmoot queue set`",
        ),
    // A server needs some time to restart and to load its model.
    state("embeddings_failed", Warning, Work, "The embeddings endpoint of this node does not work")
        .after(30)
        .advise("Start its server, raise its limit, or correct the setting `embeddings`. Missing vectors then follow"),
    state("webhook_failed", Warning, Work, "This node cannot send its alerts to the webhook")
        .after(30)
        .advise("Start its server, or correct `webhook` in the `alerts_file`. Then reload the node"),
    state("token_expiring", Warning, Limits, "A token expires soon or has expired, and was made for this many hours")
        .above(0.0)
        .advise("Create a token with the same name, and give it to the client"),
    // The value is rounded down, so the alert fires at 80 %.
    state("limit_near", Warning, Limits, "The use of a hard limit is too high, in percent")
        .above(79.0)
        .after(5)
        .advise("Lower the use, or raise the limit"),
];

const fn state(kind: &'static str, severity: AlertSeverity, area: Area, summary: &'static str) -> BuiltInAlert {
    BuiltInAlert { kind, severity, area, summary, advice: "", for_ms: 0, keep_ms: 0, above: None, is_event: false }
}

const fn event(kind: &'static str, severity: AlertSeverity, area: Area, summary: &'static str) -> BuiltInAlert {
    BuiltInAlert { keep_ms: EVENT_KEEP_MS, is_event: true, ..state(kind, severity, area, summary) }
}

impl BuiltInAlert {
    const fn advise(self, advice: &'static str) -> Self {
        Self { advice, ..self }
    }

    const fn after(self, seconds: u64) -> Self {
        Self { for_ms: seconds * 1_000, ..self }
    }

    const fn above(self, threshold: f64) -> Self {
        Self { above: Some(threshold), ..self }
    }
}
