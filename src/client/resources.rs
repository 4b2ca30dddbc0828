//! The operations of the HTTP API that take and return JSON.

use folkmoot_contract::base::agents::{Agent, AgentChange};
use folkmoot_contract::base::audit::Patterns;
use folkmoot_contract::base::cache::CacheStatistics;
use folkmoot_contract::base::capacity::{Amounts, Placed};
use folkmoot_contract::base::instances::{Instance, InstanceSpec};
use folkmoot_contract::base::partitions::{Finding, FindingKind, Partition};
use folkmoot_contract::base::policy::Policy;
use folkmoot_contract::base::services::ServiceSpec;
use folkmoot_contract::base::tasks::{QueueChange, Task, TaskSpec};
use folkmoot_contract::base::vms::{Migration, VmSpec};
use folkmoot_contract::base::workers::{Assignment, WorkerSpec};
use folkmoot_contract::{ConflictFilter, *};
use reqwest::Method;
use serde_json::json;

use super::address::{query, segment};
use super::{Body, Client, Error, RequestOptions};

/// Defines a client for each resource, with a method for each operation:
///
/// ```text
/// method[names in the path](other arguments) -> Answer = VERB "path" request;
/// ```
///
/// The names in the path are the first arguments of the method. They are percent-encoded, and must not be empty.
/// [`Client::call`] sends the request. The resources that only the command line needs have `#[doc(hidden)]`.
macro_rules! resources {
    ($($(#[$about:meta])* $resource:ident = $(#[$hidden:meta])? $getter:ident {$(
        $(#[$doc:meta])+
        $method:ident $([$($name:ident),+])? $(($($argument:ident: $type:ty),+))? -> $answer:ty
            = $verb:ident $path:literal $($request:expr)?;
    )+})+) => {$(
        $(#[$about])*
        #[derive(Debug, Clone, Copy)]
        pub struct $resource<'c>(pub(super) &'c Client);

        impl Client {
            #[doc = concat!("The operations of a [`", stringify!($resource), "`].")]
            $(#[$hidden])?
            pub fn $getter(&self) -> $resource<'_> {
                $resource(self)
            }
        }

        impl $resource<'_> {$(
            $(#[$doc])+
            #[doc = ""]
            #[doc = concat!("Sends `", stringify!($verb), " ", $path, "`.")]
            pub async fn $method(self $($(, $name: &str)+)? $($(, $argument: $type)+)?) -> Result<$answer, Error> {
                $($(let $name = segment($name)?;)+)?
                self.0.call(Method::$verb, &format!($path), &($($request)?)).await
            }
        )+}
    )+};
}

resources! {
    /// The documents of a cluster. See docs/data/documents.md for what each kind of write means.
    DocumentClient = documents {
        /// Writes several documents atomically.
        batch(batch: &Batch) -> Receipt = POST "/v1/batch" batch;
        /// Finds the documents whose embeddings are most similar to a vector.
        nearest[collection](query: &NearestQuery) -> Neighbours = POST "/v1/nearest/{collection}" query;
    }

    /// The past states of documents. See `docs/data/history.md` for how to name times and documents.
    HistoryClient = history {
        /// Tells up to which time the node has the writes of all members.
        horizon -> Horizon = GET "/v1/horizon";
        /// Returns a page of the documents that differ. The page starts after the given name.
        diff(documents: &str, from: &str, to: &str, after: Option<String>) -> Diff
            = GET "/v1/diff" json!({ "documents": documents, "from": from, "to": to, "after": after, "limit": 1_000 });
    }

    /// The checkpoints in the node's destination. See `docs/cluster/checkpoints.md`.
    CheckpointClient = #[doc(hidden)] checkpoints {
        /// Writes a checkpoint of the current state.
        create(request: &NewCheckpoint) -> CheckpointView = POST "/v1/checkpoints" request;
        /// Returns a page of checkpoints, the newest first. The page starts after the given id.
        list(after: Option<String>) -> CheckpointPage = GET "/v1/checkpoints" json!({ "after": after });
        /// Describes a checkpoint.
        get[id] -> CheckpointView = GET "/v1/checkpoints/{id}";
        /// Reads a checkpoint back, and checks that it is intact.
        verify[id] -> CheckpointView = POST "/v1/checkpoints/{id}/verify";
        /// Deletes the selected checkpoints.
        forget(request: &ForgetCheckpoints) -> ForgottenCheckpoints = POST "/v1/checkpoints/forget" request;
    }

    /// The VMs of a cluster. See `docs/fleet/vms.md` for what each call means.
    VmClient = vms {
        /// Defines a VM.
        create[id](spec: &VmSpec) -> Receipt = POST "/v1/vms/{id}" spec;
        /// Reads a VM.
        get[id] -> Vm = GET "/v1/vms/{id}";
        /// Returns a page of VMs. The page starts after the given id.
        list(after: Option<String>) -> VmPage = GET "/v1/vms" json!({ "after": after });
        /// Gets the lease to run a VM.
        run[id](request: &VmRunRequest) -> VmRun = POST "/v1/vms/{id}/run" request;
        /// Extends the lease of a running VM.
        renew[id](token: u64) -> VmRun = PUT "/v1/vms/{id}/run" LockToken { token };
        /// Extends the lease for a supervisor, which follows the failover of the VM.
        renew_following[id](request: &VmRenewal) -> VmRun = PUT "/v1/vms/{id}/run" request;
        /// Chooses automatic or manual failover.
        set_failover[id](request: &VmFailover) -> VmFailover = PUT "/v1/vms/{id}/failover" request;
        /// Reports that a VM has stopped, and ends its lease.
        stop[id](request: &VmStopRequest) -> VmStopped = DELETE "/v1/vms/{id}/run" request;
        /// Reads a VM for its supervisor or a standby, and shows that this worker is alive.
        heartbeat[id](request: &VmHeartbeat) -> SupervisedVm = POST "/v1/vms/{id}/heartbeat" request;
        /// Lists the standbys that could take a VM, the one with the most room first.
        standbys[id] -> VmStandbys = GET "/v1/vms/{id}/standbys";
        /// Orders the supervisor to stop a VM, and lets no worker run it.
        keep_stopped[id] -> Vm = POST "/v1/vms/{id}/stop";
        /// Ends the order to stop a VM.
        start[id] -> Vm = POST "/v1/vms/{id}/start";
        /// Sets the migration target. It can start the VM after you stop it here.
        migrate[id](request: &VmMigration) -> Migration = POST "/v1/vms/{id}/migrate" request;
        /// Adds a disk, or makes it larger.
        grow_disk[id](request: &VmDisk) -> Receipt = POST "/v1/vms/{id}/disks" request;
        /// Records a snapshot.
        snapshot[id](request: &VmSnapshot) -> Receipt = POST "/v1/vms/{id}/snapshots" request;
    }

    /// The workers of a cluster. See `docs/fleet/workers.md` for what each call means.
    WorkerClient = workers {
        /// Adds a worker, or brings it back.
        register[id](spec: &WorkerSpec) -> Receipt = PUT "/v1/workers/{id}" spec;
        /// Changes the given fields of a worker.
        update[id](spec: &WorkerSpec) -> Receipt = PATCH "/v1/workers/{id}" spec;
        /// Reports that a worker is alive.
        heartbeat[id](request: &WorkerHeartbeat) -> Receipt = POST "/v1/workers/{id}/heartbeat" request;
        /// Stops giving new work to a worker.
        drain[id] -> Receipt = POST "/v1/workers/{id}/drain";
        /// Gives work to a drained worker again.
        undrain[id] -> Receipt = DELETE "/v1/workers/{id}/drain";
        /// Records that a worker has left.
        leave[id] -> Receipt = DELETE "/v1/workers/{id}";
        /// Names the worker that stands for this host, if the node runs here.
        own -> OwnWorker = GET "/v1/own-worker";
        /// Reads a worker.
        get[id] -> Worker = GET "/v1/workers/{id}";
        /// Counts the tasks and VMs that a worker has.
        work[id] -> WorkerWork = GET "/v1/workers/{id}/work";
        /// Returns a page of workers. The page starts after the given id. `labels` is a filter, such as
        /// `zone=eu,disk=ssd`.
        list(active: bool, status: Option<String>, labels: Option<String>, after: Option<String>) -> WorkerPage
            = GET "/v1/workers" json!({ "active": active, "status": status, "labels": labels, "after": after });
        /// Publishes the metrics of a worker.
        publish[id](request: &PublishedMetrics) -> Receipt = POST "/v1/workers/{id}/metrics" request;
        /// Returns the metrics of all workers. `name` and `labels` are optional filters.
        metrics(name: Option<String>, labels: Option<String>) -> WorkerMetrics
            = GET "/v1/worker-metrics" json!({ "name": name, "labels": labels });
        /// Lists the active workers that can run a job. Reserves nothing.
        assign(needs: &WorkNeeds) -> Assignment = POST "/v1/assign" needs;
    }

    /// The cache of a node. See `docs/fleet/cache.md` for what each call means.
    CacheClient = cache {
        /// Reads a cached value.
        get[tool](key: &str) -> CacheHit = GET "/v1/cache/{tool}/entry" json!({ "key": key });
        /// Stores a value.
        put[tool](entry: &CacheEntry) -> CacheStored = PUT "/v1/cache/{tool}/entry" entry;
        /// Extends the lease to compute a value.
        renew[tool](lease: &CacheLease) -> CacheLeaseState = PUT "/v1/cache/{tool}/lease" lease;
        /// Ends a lease without a value, so that another caller can compute it.
        release[tool](lease: &CacheLease) -> CacheLeaseState = DELETE "/v1/cache/{tool}/lease" lease;
        /// Removes the selected entries of a tool.
        invalidate[tool](selection: &CacheSelection) -> CacheInvalidated = DELETE "/v1/cache/{tool}" selection;
        /// Removes the selected entries of every tool.
        invalidate_in_all_tools(selection: &CacheSelection) -> CacheInvalidated = DELETE "/v1/cache" selection;
        /// Lists the keys of a tool.
        list[tool](limit: u64) -> CacheKeys = GET "/v1/cache/{tool}" json!({ "limit": limit });
        /// Reads the counters of the cache.
        statistics -> CacheStatistics = GET "/v1/cache";
    }

    /// The services of a cluster, and their health. See `docs/fleet/services.md` for what each call means.
    ServiceClient = services {
        /// Defines a service, or replaces its definition.
        add[name](spec: &ServiceSpec) -> Receipt = PUT "/v1/services/{name}" spec;
        /// Reads a service with its health.
        get[name] -> ServiceStatus = GET "/v1/services/{name}";
        /// Returns a page of services. The page starts after the given name.
        list(after: Option<String>) -> ServicePage = GET "/v1/services" json!({ "after": after });
        /// Lists the changes of the health of a service.
        events[name] -> ServiceEvents = GET "/v1/services/{name}/events";
        /// Deletes a service.
        remove[name] -> Receipt = DELETE "/v1/services/{name}";
    }

    /// The instances of services. See `docs/fleet/discovery.md` for what each call means.
    InstanceClient = instances {
        /// Registers an instance on the node of this client, or replaces its instance with this id.
        register[service, id](spec: &InstanceSpec) -> Instance = PUT "/v1/instances/{service}/{id}" spec;
        /// Returns a page of instances.
        list(query: &InstanceQuery) -> InstancePage = GET "/v1/instances" query;
        /// Reports the health of an instance that has a TTL.
        heartbeat[service, id](healthy: bool) -> Instance
            = POST "/v1/instances/{service}/{id}/heartbeat" InstanceHeartbeat { healthy };
        /// Lists the changes of the health of an instance. The default node is that of this client.
        events[service, id](node: Option<&str>) -> ServiceEvents
            = GET "/v1/instances/{service}/{id}/events" json!({ "node": node });
    }

    /// The tasks of a cluster. See `docs/fleet/tasks.md` for what each call means.
    TaskClient = tasks {
        /// Creates a task with this id.
        create[id](spec: &TaskSpec) -> Receipt = POST "/v1/tasks/{id}" spec;
        /// Reads a task.
        get[id] -> Task = GET "/v1/tasks/{id}";
        /// Waits until one of several tasks has finished.
        finished(awaited: &AwaitedTasks) -> FinishedTasks = POST "/v1/results" awaited;
        /// Returns a page of tasks. The page starts after the given id. `queue` and `state` are optional filters.
        list(queue: Option<String>, state: Option<String>, after: Option<String>) -> TaskPage
            = GET "/v1/tasks" json!({ "queue": queue, "state": state, "after": after });
        /// Cancels a task.
        cancel[id] -> Task = POST "/v1/tasks/{id}/cancel";
        /// Puts a failed or cancelled task back into its queue.
        retry[id] -> Task = POST "/v1/tasks/{id}/retry";
    }

    /// The queues of a cluster.
    QueueClient = #[doc(hidden)] queues {
        /// Adds a task to a queue.
        push[queue](spec: &TaskSpec) -> TaskPushed = POST "/v1/queues/{queue}" spec;
        /// Sets how long a queue keeps finished tasks, whether its new tasks are offline, and whether it is paused.
        set[queue](change: &QueueChange) -> Receipt = PATCH "/v1/queues/{queue}" change;
        /// Retries a page of the failed tasks of a queue. The page starts after the given id.
        retry_failed[queue](after: Option<String>) -> QueueRetried
            = POST "/v1/queues/{queue}/retry" QueueRetry { after };
        /// Deletes a page of the failed tasks of a queue. The page starts after the given id.
        discard_failed[queue](after: Option<String>) -> QueueDiscarded
            = POST "/v1/queues/{queue}/discard" QueueRetry { after };
        /// Cancels a page of the unfinished tasks of a queue.
        cancel[queue](request: &QueueCancel) -> QueueCancelled = POST "/v1/queues/{queue}/cancel" request;
        /// Counts the tasks of a queue, and says whether they are out of the reach of a worker.
        get_for[queue](worker: &str) -> QueueView = GET "/v1/queues/{queue}" json!({ "worker": worker });
        /// Counts the tasks of a queue.
        get[queue] -> QueueView = GET "/v1/queues/{queue}";
        /// Lists the queues.
        list -> Queues = GET "/v1/queues";
    }

    /// The agents of a task. See `docs/fleet/teams.md` for what each call means.
    AgentClient = agents {
        /// Adds an agent to a task, or brings it back.
        join[task, agent](role: Option<String>) -> Receipt = PUT "/v1/tasks/{task}/agents/{agent}" AgentRole { role };
        /// Changes an agent. An empty change is only a heartbeat.
        change[task, agent](change: &AgentChange) -> Receipt = PATCH "/v1/tasks/{task}/agents/{agent}" change;
        /// Records that an agent has left. Its messages stay.
        leave[task, agent] -> Receipt = DELETE "/v1/tasks/{task}/agents/{agent}";
        /// Deletes the agent and its messages.
        forget[task, agent] -> Receipt = DELETE "/v1/tasks/{task}/agents/{agent}?forget=true";
        /// Reads an agent.
        get[task, agent] -> Agent = GET "/v1/tasks/{task}/agents/{agent}";
        /// Lists the agents of a task, including those that have left.
        list[task] -> AgentList = GET "/v1/tasks/{task}/agents";
    }

    /// Messages between workers and agents. A [`Session`](super::Session) can also subscribe to them.
    MessageClient = messages {
        /// Sends a message to one receiver, to a group, or to all.
        send(message: &NewMessage) -> Sent = POST "/v1/messages" message;
        /// Returns the messages that a receiver has not acknowledged. `groups` has names that are separated by commas.
        read[name](groups: Option<String>, task: Option<String>, since: Option<String>, limit: u64) -> InboxPage
            = GET "/v1/inboxes/{name}" json!({ "groups": groups, "task": task, "since": since, "limit": limit });
        /// Returns the messages to all receivers in a task, including acknowledged ones.
        read_task(task: &str, since: Option<String>, limit: u64) -> InboxPage
            = GET "/v1/messages" json!({ "task": task, "since": since, "limit": limit });
        /// Stores that a receiver has handled all messages up to a position.
        acknowledge[name](handled: &Acknowledgement) -> Receipt = POST "/v1/inboxes/{name}/acknowledge" handled;
    }

    /// The locks of a cluster.
    LockClient = #[doc(hidden)] locks {
        /// Extends the lease of a lock.
        renew[name](token: u64) -> LockGrant = PUT "/v1/locks/{name}" LockToken { token };
        /// Frees a lock.
        release[name](token: u64) -> LockReleased = DELETE "/v1/locks/{name}" LockToken { token };
        /// Releases a lock, and stops warning later holders of the writes that may be missing now.
        release_and_dismiss_warning[name](token: u64) -> LockReleased
            = DELETE "/v1/locks/{name}" LockRelease { token, dismiss_warning: true };
        /// Reads the state of a lock.
        get[name] -> LockView = GET "/v1/locks/{name}";
        /// Returns a page of the locks that are held. The page starts after the given name.
        list(after: Option<String>) -> Locks = GET "/v1/locks" json!({ "after": after });
    }

    /// The capacity of workers. See `docs/fleet/capacity.md` for what each call means.
    CapacityClient = capacity {
        /// Sets the limits of a worker.
        set_limits[worker](limits: &Amounts) -> Capacity = PUT "/v1/capacity/{worker}" limits;
        /// Reads the limits of a worker, and their use.
        get[worker] -> Capacity = GET "/v1/capacity/{worker}";
        /// Returns a page of worker capacities. The page starts after the given worker.
        list(after: Option<String>) -> CapacityPage = GET "/v1/capacity" json!({ "after": after });
        /// Reserves capacity for a VM, a task or anything else.
        place[worker, thing](amounts: &Amounts) -> Placed = PUT "/v1/capacity/{worker}/placements/{thing}" amounts;
        /// Frees the capacity of a placement.
        release[worker, thing] -> Released = DELETE "/v1/capacity/{worker}/placements/{thing}";
        /// Gives back this node's unused share of the capacity.
        give_back[worker] -> GivenBack = POST "/v1/capacity/{worker}/give-back";
        /// Takes back the share of a lost replica.
        reclaim[worker](replica: String) -> Reclaimed
            = POST "/v1/capacity/{worker}/reclaim" CapacityReclaim { replica };
    }

    /// The conflicts of a cluster, and decisions on them.
    ConflictClient = conflicts {
        /// A page of conflicts.
        list(filter: &ConflictFilter, limit: usize) -> ConflictPage = GET "/v1/conflicts" json!({
            "status": filter.status, "severity": filter.severity, "collection": filter.collection,
            "older_than_ms": filter.older_than_ms, "after": filter.after, "limit": limit, "document": filter.document,
        });
        /// A page of the conflicts that a person or the voters have ended. It ignores the filter's `status`.
        list_resolved(filter: &ConflictFilter, limit: usize) -> ConflictPage = GET "/v1/conflicts" json!({
            "status": Conflict::RESOLVED, "severity": filter.severity, "collection": filter.collection,
            "older_than_ms": filter.older_than_ms, "after": filter.after, "limit": limit, "document": filter.document,
        });
        /// Waits until the node has checked all writes that it has acknowledged. `behind` is true if it gave up.
        check -> ConflictPage = GET "/v1/conflicts" json!({ "check": true, "limit": 1 });
        /// Reads a conflict with its values.
        get[id] -> Conflict = GET "/v1/conflicts/{id}";
        /// Resolves a conflict. With `dry_run`, nothing is written.
        resolve[id](request: &Resolution, dry_run: bool) -> Resolved
            = POST "/v1/conflicts/{id}/resolve?dry_run={dry_run}" request;
        /// Opens a resolved conflict again.
        reopen[id](by: &By) -> Reopened = POST "/v1/conflicts/{id}/reopen" by;
        /// Restores an overruled value. `id` is the id of a conflict, or the dot of a value in the ledger.
        undo[id](request: &Undo) -> Resolved = POST "/v1/conflicts/{id}/undo" request;
        /// Returns a page of the node's ledger. With `document`, returns only the values of that document.
        ledger(document: Option<String>, limit: u64) -> Ledger
            = GET "/v1/ledger" json!({ "document": document, "limit": limit });
    }

    /// The schemas of the collections. See `docs/data/documents.md` for what a schema declares.
    SchemaClient = schemas {
        /// Lists the schemas.
        list -> CollectionSchemas = GET "/v1/schemas";
        /// Reads the schema of a collection.
        get[collection] -> CollectionSchema = GET "/v1/schemas/{collection}";
        /// Declares the schema of a collection.
        set[collection](definition: &serde_json::Value) -> Receipt = PUT "/v1/schemas/{collection}" definition;
        /// Declares a schema even if it deletes documents, or if many documents break its rules.
        force[collection](definition: &serde_json::Value) -> Receipt
            = PUT "/v1/schemas/{collection}?force=true" definition;
        /// Tells what a schema would do to the documents that exist.
        effect[collection](definition: &serde_json::Value) -> SchemaEffect
            = POST "/v1/schemas/{collection}/check" definition;
    }

    /// The active policies.
    PolicyClient = #[doc(hidden)] policies {
        /// Lists the policies.
        list -> Policies = GET "/v1/policies";
        /// Reads a policy.
        get[name] -> NamedPolicy = GET "/v1/policies/{name}";
        /// Creates or replaces a policy.
        set[name](definition: &Policy) -> Receipt = PUT "/v1/policies/{name}" definition;
        /// Creates or replaces a policy even if it changes many current conflicts.
        force[name](definition: &Policy) -> Receipt = PUT "/v1/policies/{name}?force=true" definition;
    }

    /// The network partitions that have ended.
    PartitionClient = #[doc(hidden)] partitions {
        /// Returns a page of partitions, the newest first. With `before`, returns only partitions older than that id.
        list(before: Option<String>, limit: Option<usize>) -> PartitionPage
            = GET "/v1/partitions" json!({ "before": before, "limit": limit });
        /// Reads the report of a partition.
        get[id] -> Partition = GET "/v1/partitions/{id}";
        /// Returns a page of the findings of one kind, such as the tasks that ran twice.
        findings[id](kind: FindingKind, after: Option<String>, limit: Option<usize>) -> Page<Finding>
            = GET "/v1/partitions/{id}/findings" json!({ "kind": kind, "after": after, "limit": limit });
        /// Resolves one page of the conflicting writes of the sides.
        resolve[id](request: &PartitionResolution) -> Page<ResolvedClash> = POST "/v1/partitions/{id}/resolve" request;
    }

    /// The advisor of a node.
    AdvisorClient = #[doc(hidden)] advisor {
        /// Reads the state of the advisor.
        status -> Advisor = GET "/v1/advisor";
        /// Trains the advisor on past decisions.
        train(by: &By) -> AdvisorTrained = POST "/v1/advisor/train" by;
        /// Returns a suggestion with its reasons.
        explain(question: &AdvisorQuestion) -> AdvisorExplanation = POST "/v1/advisor/explain" question;
    }

    /// Items that agents share. See `docs/fleet/knowledge.md` for how items are compared.
    KnowledgeClient = knowledge {
        /// Stores an item, and compares it with the others.
        add(item: &KnowledgeItem) -> KnowledgeAdded = POST "/v1/knowledge" item;
        /// Returns a page of items.
        list(filter: &KnowledgeFilter) -> KnowledgeListing = GET "/v1/knowledge" filter;
        /// Finds duplicates, contradictions and overlaps. Stores nothing.
        similar(question: &KnowledgeQuestion) -> KnowledgeSimilar = POST "/v1/knowledge/similar" question;
        /// Tells which observations of a memory are superseded or disputed.
        review[memory](question: &MemoryQuestion) -> MemoryReview = POST "/v1/memories/{memory}/review" question;
    }

    /// The replicas of a cluster. An id may be shortened to its first digits. `by` is recorded as the author of a
    /// change.
    ReplicaClient = #[doc(hidden)] replicas {
        /// Reads a replica.
        get[id] -> Replica = GET "/v1/replicas/{id}";
        /// Returns a page of replicas. The page starts after the given id. `of` selects the replicas of one node.
        list(of: Option<String>, after: Option<String>) -> Replicas
            = GET "/v1/replicas" json!({ "of": of, "after": after });
        /// Holds back the writes of a replica.
        fence[id, by](fence: &NewFence) -> Replica = POST "/v1/replicas/{id}/fence?by={by}" fence;
        /// Lifts a fence, and accepts the writes that it held back.
        release[id, by](reason: String) -> Replica = POST "/v1/replicas/{id}/release?by={by}" FenceReason { reason };
        /// Drops the writes that a fence held back.
        discard[id, by](reason: String) -> Replica = POST "/v1/replicas/{id}/discard?by={by}" FenceReason { reason };
    }

    /// The audit chain of a node, and the chains that it imported. See `docs/cluster/audit.md` for what a chain proves.
    AuditClient = #[doc(hidden)] audit {
        /// Returns a page of the records that match.
        list(query: &AuditQuery) -> AuditPage = GET "/v1/audit" query;
        /// Verifies the node's own chain, or one that it imported.
        verify(node: Option<String>) -> AuditReport = GET "/v1/audit/verify" json!({ "node": node });
        /// Returns the signed heads that this node stores, from all members.
        anchors -> AuditAnchors = GET "/v1/audit/anchors";
        /// Finds patterns in the conflicts between `period.since_ms` and `period.until_ms`.
        patterns(period: &AuditQuery) -> Patterns = GET "/v1/audit/patterns" period;
        /// Lists the changes whose previous state is in the audit, the newest first.
        rollback_points(limit: u64) -> RollbackPoints = GET "/v1/audit/rollback-points" json!({ "limit": limit });
    }

    /// The access tokens of a cluster. See `docs/cluster/tokens.md`.
    TokenClient = #[doc(hidden)] access_tokens {
        /// Creates a token. Only this answer has its secret. The audit names `by` as its creator.
        create[by](request: &NewToken) -> CreatedToken = POST "/v1/tokens?by={by}" request;
        /// Returns a page of tokens. The page starts after the given id.
        list(after: Option<String>) -> Page<AccessToken> = GET "/v1/tokens" json!({ "after": after });
        /// Revokes the token with this id, or all tokens with this name.
        revoke[token, by] -> RevokedTokens = DELETE "/v1/tokens/{token}?by={by}";
    }

    /// The join string and the cluster key.
    KeyClient = #[doc(hidden)] keys {
        /// Returns the string with which a new node joins.
        invite -> Invitation = GET "/v1/invite";
        /// Describes the cluster key.
        status -> ClusterKey = GET "/v1/keys";
        /// Replaces the cluster key. If `ca` is true, also replaces the certificate authority of the API. Without
        /// `force`, the node refuses to lock out an absent member.
        rotate(ca: bool, force: bool) -> Rotation = POST "/v1/keys/rotate?ca={ca}&force={force}";
    }

    /// The alerts of one node.
    AlertClient = #[doc(hidden)] alerts {
        /// Lists the alerts.
        list -> AlertList = GET "/v1/alerts";
        /// Lists the rules that raise alerts.
        rules -> AlertRules = GET "/v1/alerts/rules";
    }

    /// The members of a cluster, as one node sees them.
    MemberClient = #[doc(hidden)] members {
        /// Lists the members.
        peers -> Peers = GET "/v1/peers";
        /// Lists the voters.
        voters -> Voters = GET "/v1/voters";
        /// Declares that a majority of the voters is lost. Read `docs/fleet/locks.md` first.
        recover_voters(version: u64) -> Voters = POST "/v1/voters/recover" VotersVersion { version };
        /// Lets the cluster use the features of this version, although some members run an older one.
        open_gate -> GateView = POST "/v1/cluster/open-gate";
        /// Asks a quorum to evict a lost member from the cluster. `by` is recorded as the author of the request.
        /// Then rotates the cluster key, unless `keep_key` is true.
        evict[node, by](keep_key: bool, force: bool) -> Evicted
            = DELETE "/v1/peers/{node}?by={by}&keep_key={keep_key}&force={force}";
        /// Removes the node from its cluster permanently.
        leave -> Left = POST "/v1/leave";
        /// Deletes the writes that the node's host had not sent when the cluster forgot it.
        discard_unsent -> UnsentDiscarded = DELETE "/v1/unsent";
    }
}

impl MemberClient<'_> {
    /// Brings back the writes that the node's host had not sent when the cluster forgot it. Waits until that has ended.
    pub async fn resend(self, request: ResendRequest) -> Result<ResendReport, Error> {
        let mut body = Body::json(json!(request));
        body.wait = RestoreRequest::TIME_MAX;
        self.0.parse(&self.0.send(Method::POST, "/v1/unsent/resend", Some(body), &RequestOptions::default()).await?)
    }
}

impl InstanceClient<'_> {
    /// Removes an instance. The default node is that of this client.
    pub async fn remove(self, service: &str, id: &str, node: Option<&str>) -> Result<Instance, Error> {
        let path = format!("/v1/instances/{}/{}{}", segment(service)?, segment(id)?, query(&json!({ "node": node })));
        self.0.call(Method::DELETE, &path, &()).await
    }
}

impl Client {
    /// The cluster as the node sees it.
    pub async fn cluster_view(&self) -> Result<ClusterView, Error> {
        self.read("/v1/cluster").await
    }
}

impl PolicyClient<'_> {
    /// Returns a page of the conflicts that a policy would change. The page starts after the given id.
    pub async fn preview(self, definition: &Policy, after: Option<String>) -> Result<PolicyPreview, Error> {
        let query = query(&json!({ "limit": 1_000, "after": after }));
        self.0.call(Method::POST, &format!("/v1/policies/preview{query}"), definition).await
    }
}

impl CheckpointClient<'_> {
    /// Downloads a checkpoint as one full file, and passes it to `write` in pieces.
    pub async fn export<E: From<Error>>(self, id: &str, write: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        self.0.download(&format!("/v1/checkpoints/{}/export", segment(id)?), write).await
    }
}

impl AuditClient<'_> {
    /// Exports an audit chain as JSON lines.
    pub async fn export(self, node: Option<String>) -> Result<String, Error> {
        let answer = self.0.get(&format!("/v1/audit/export{}", query(&json!({ "node": node })))).await?;
        Ok(String::from_utf8_lossy(&answer.body).into_owned())
    }

    /// Imports the chain that another node has exported.
    pub async fn import(self, lines: String) -> Result<AuditImported, Error> {
        let body = Some(Body::lines(lines));
        self.0.parse(&self.0.send(Method::POST, "/v1/audit/import", body, &RequestOptions::default()).await?)
    }
}
