//! Lists the hard limits that a node can run into, each with what it counts, what happens at the limit, and advice for
//! the operator. The runbook of the alert `limit_near` in `docs/cluster/alerts.md` repeats this list.

macro_rules! limits {
    ($($variant:ident $name:literal: $counts:literal, $effect:literal, $advice:literal;)*) => {
        /// A resource with a hard limit, such as disk space or watches. The alert `limit_near` warns before it runs
        /// out.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Limit {
            $(#[doc = concat!("The ", $counts, ".")] $variant,)*
        }

        impl Limit {
            /// All limits.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The name in alerts and metrics.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// What is counted, what happens at the limit, and what to do.
            pub(super) fn texts(self) -> [&'static str; 3] {
                match self {
                    $(Self::$variant => [$counts, $effect, $advice],)*
                }
            }
        }
    };
}

limits! {
    Disk "disk": "bytes of the disk, or of its last 5 GiB",
        "this node refuses writes",
        "Free some space, or enlarge the disk";
    DiskBudget "disk_budget": "bytes of the disk budget",
        "this node refuses writes",
        "Raise the setting `disk_budget`, or store the checkpoints off the host";
    Memory "memory": "bytes of the memory budget",
        "this node refuses writes that add data",
        "Delete documents, or give the node more memory and check the setting `memory_budget`";
    CatchUp "catch_up": "bytes of memory for a catch-up",
        "this node cannot catch up, and tries again every 10 minutes",
        "Restart the node with more memory or a higher `memory_budget`, or delete documents at another member";
    Indexes "indexes": "bytes of memory for indexes",
        "this node does not build an index after a start or a change of its schema, so searches are slow",
        "Remove indexes from the schemas, or restart the node with more memory and check the setting `memory_budget`";
    OpenFiles "open_files": "open files",
        "connections and writes fail",
        "Raise the limit of open files, for example with LimitNOFILE, and restart the node";
    Registers "registers": "registers for locks, tasks and VMs",
        "this voter accepts no new locks or tasks",
        "Replace or evict lost hosts, so that the voters can free unused registers";
    Replicas "replicas": "recorded starts of nodes",
        "new members cannot join",
        "Stop nodes that restart in a loop. Plan to move the data to a new cluster with `folkmoot export`";
    Peers "peers": "remembered peers",
        "this node refuses new peers",
        "Evict lost members. Let short-lived workers be clients, not members";
    Links "links": "connections to nodes that are not members",
        "this node refuses further such nodes, but no member",
        "Add fewer hosts at once, and stop the nodes that cannot join";
    IdempotencyKeys "idempotency_keys": "idempotency keys",
        "this node refuses writes with new keys",
        "Raise the setting `idempotency_keys`, or lower `idempotency_age`";
    Tokens "tokens": "active access tokens",
        "you cannot create tokens",
        "Revoke unused tokens with `folkmoot token rm`";
    Messages "messages": "messages and receivers",
        "nodes refuse new messages",
        "Send messages with a shorter time to live";
    Services "services": "services",
        "you cannot add services",
        "Remove unused services with `folkmoot service rm`";
    Instances "instances": "instances of services on this node",
        "you cannot register instances here",
        "Remove unused instances with `folkmoot service rm`";
    Workers "workers": "workers",
        "claims register no further workers",
        "Delete old workers with `folkmoot rm workers/ID`";
    Vms "vms": "VMs",
        "assignments do not count further VMs",
        "Delete old VMs with `folkmoot rm vms/ID`";
    Snapshots "snapshots": "snapshots of a VM",
        "the VM takes no more snapshots",
        "Hidden snapshots count too. Stop the VM, and create it under a new id";
    Reservations "reservations": "reservations that one node, or all lost nodes, made on a worker",
        "further reservations fail",
        "Release reservations, or spread the work over more workers";
    CapacityRights "capacity_rights": "rights to the capacity of a worker",
        "further nodes cannot reserve capacity there",
        "Place the work through fewer nodes, and evict lost hosts";
    PolicyRules "policy_rules": "rules of policies",
        "you cannot add policies",
        "Combine rules, or remove a policy";
    RuleDocuments "rule_documents": "documents that a rule across documents reads",
        "the rule is no longer checked",
        "Delete documents, or remove the rule from the schema";
    KnowledgeItems "knowledge_items": "items of knowledge",
        "new items are not compared",
        "Delete old items of knowledge";
    KnowledgeBytes "knowledge_bytes": "bytes of knowledge",
        "new items are not compared",
        "Delete old items of knowledge";
    Watches "watches": "watches of all kinds",
        "this node refuses new watches",
        "Spread the clients over more nodes";
    WatchedDocuments "watched_documents": "documents in filtered watches",
        "filtered watches fail",
        "Use narrower filters";
    HttpWatches "http_watches": "watches over HTTP",
        "this node refuses new watches",
        "Use WebSockets, or spread the clients over more nodes and tokens";
    WaitingRequests "waiting_requests": "requests that wait for a lock or a task",
        "this node refuses further ones",
        "Spread the clients over more nodes and tokens";
    Sockets "sockets": "WebSockets",
        "this node refuses new WebSockets",
        "Raise the limit of open files, or spread the clients over more nodes and tokens";
    Subscriptions "subscriptions": "subscriptions",
        "this node refuses new subscriptions",
        "Spread the clients over more nodes and tokens";
    SubscribedWatches "subscribed_watches": "mailboxes and prefixes in subscriptions",
        "this node refuses new subscriptions",
        "Spread the clients over more nodes and tokens";
}
