//! Calls every operation as every kind of caller. The expected roles are listed here, independently of the routes.

use std::time::Duration;

use folkmoot_contract::{Durability, NewToken, Role};
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_fleet::Host;
use folkmoot_fleet::messages::Inbox;
use folkmoot_node::cluster::lock::RawLock;
use folkmoot_node::{DocumentWrite, InboxEvent, WriteBody};
use futures::StreamExt;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::super::operation::Operation;
use super::super::routes::operations;
use crate::test_server::{Answer, Events, Server};

const PUBLIC: &str = "health readiness readCa logOut";
const READ: &str = "readOwnWorker listVmStandbys \
    issueTicket withdrawWait listServices readService listServiceEvents \
    listInstances listInstanceEvents listServiceTargets \
    readCacheStatistics listCacheKeys readCacheEntry listWorkerMetrics readWorkerWork \
    metrics describe logIn readDocument listDocuments listVersions diffDocuments watch listConflicts \
    readConflict readLedger readLock listLocks listVms readVm listTasks readTask listQueues readQueue listAgents \
    readAgent listMessages listWorkers readWorker assignWork listCapacity readCapacity listKnowledge \
    similarKnowledge findNearest reviewMemory openSocket mcp \
    awaitTasks readHorizon listChanges summarizeVms listInbox exportDocuments readDelivery";
const WRITE: &str = "addService removeService registerInstance removeInstance heartbeatInstance \
    postMessage acknowledgeMessages \
    invalidateCache invalidateTool storeCacheEntry lookUpCacheEntry renewCacheLease \
    releaseCacheLease publishWorkerMetrics updateQueue retryQueue cancelQueue discardFailedTasks \
    putDocument patchDocument deleteDocument writeBatch shareWrites importDocuments restoreDocuments \
    resolveConflict acquireLock renewLock releaseLock createVm runVm renewVm stopVm migrateVm growVmDisk snapshotVm \
    keepVmStopped startVm beatVm setVmFailover \
    createTask claimTask renewTask giveTaskBack startTask progressTask completeTask failTask cancelTask retryTask \
    pushTask claimFromQueue joinAgent changeAgent leaveAgent registerWorker updateWorker leaveWorker \
    heartbeatWorker drainWorker undrainWorker setCapacity place releasePlacement giveBackCapacity addKnowledge";

/// These operations need the role `read`, and a token that is not limited to collections.
const CLUSTER: &str = "readCluster readLag readTrends listPeers readVoters listAlerts listAlertRules \
    listPartitions listPartitionFindings readPartition listReplicas readReplica listCheckpoints readCheckpoint readAudit auditPatterns \
    listRollbackPoints listMemberTargets";

/// These operations use no documents, or their handlers check the documents.
const ANY_SCOPE: &str = "readOwnWorker \
    issueTicket metrics describe logIn mcp openSocket watch listDocuments findNearest writeBatch \
    importDocuments diffDocuments restoreDocuments listConflicts readConflict resolveConflict readLedger listLocks \
    awaitTasks readHorizon withdrawWait reviewMemory listChanges postMessage listMessages listInbox acknowledgeMessages \
    listInstances listInstanceEvents listServiceTargets registerInstance removeInstance heartbeatInstance shareWrites \
    exportDocuments readDelivery";

/// The lowest role that may call an operation. `None` if it is public.
fn lowest_role(operation: &Operation) -> Option<Role> {
    let is_in = |ids: &str| ids.split_whitespace().any(|id| id == operation.id);
    [(PUBLIC, None), (READ, Some(Role::Read)), (CLUSTER, Some(Role::Read)), (WRITE, Some(Role::Write))]
        .into_iter()
        .find_map(|(ids, role)| is_in(ids).then_some(role))
        .unwrap_or(Some(Role::Admin))
}

fn is_of_cluster(operation: &Operation) -> bool {
    CLUSTER.split_whitespace().any(|id| id == operation.id)
}

/// The path of an operation, with `collection` and `name` in its placeholders.
fn path(operation: &Operation, collection: &str, name: &str) -> String {
    let fill = |segment| match segment {
        "{collection}" => collection,
        _ if segment.starts_with('{') => name,
        _ => segment,
    };
    operation.path.split('/').map(fill).collect::<Vec<_>>().join("/")
}

/// Sends requests with a token, to a node that does not trust loopback.
struct Holder<'s> {
    server: &'s Server,
    id: String,
    authorization: String,
}

impl Server {
    async fn holder(&self, request: Value) -> Holder<'_> {
        let request: NewToken = serde_json::from_value(request).unwrap();
        let issued = self.node.access_tokens().create(request, "ada").await.unwrap();
        Holder { server: self, id: issued.token.id, authorization: format!("Bearer {}", issued.secret) }
    }

    /// Writes as a workflow, because some built-in collections take no plain write.
    fn plant(&self, name: &str) {
        let write = Write::Put(json!({ "note": format!("planted in {name}") }).as_object().unwrap().clone());
        self.node.data().write_with(|_| vec![(name.parse().unwrap(), write)]).unwrap();
    }

    /// Gives the field `note` two concurrent values, and returns the id of the conflict.
    async fn plant_conflict(&self, name: &str) -> String {
        self.plant(name);
        let values = vec![json!(format!("planted in {name}")), json!("other")];
        let write = DocumentWrite::edit(
            name.parse().unwrap(),
            vec![Edit::Siblings { field: "note".into(), key: None, values }],
        );
        self.node.write(vec![write], Durability::Memory).await.unwrap();
        let (conflicts, _) = self.node.conflicts().list(&Default::default(), 100).unwrap();
        conflicts.into_iter().find(|conflict| conflict.document == name).unwrap().id
    }
}

impl Holder<'_> {
    async fn ask(&self, method: &str, path: &str, body: Value) -> Answer {
        let headers = [("authorization", &*self.authorization), ("content-type", "application/json")];
        self.server.ask(method, path, &headers, body.to_string().as_bytes()).await
    }

    async fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, Value::Null).await
    }

    fn header_line(&self) -> String {
        format!("authorization: {}\r\nconnection: close\r\n", self.authorization)
    }
}

fn text(answer: &Answer) -> String {
    String::from_utf8_lossy(&answer.body).into_owned()
}

#[test]
fn the_expected_operations_exist() {
    for id in [PUBLIC, READ, CLUSTER, WRITE, ANY_SCOPE].into_iter().flat_map(str::split_whitespace) {
        assert!(operations().any(|operation| operation.id == id), "{id}");
    }
}

#[tokio::test]
async fn every_operation_accepts_exactly_its_roles() {
    let server = Server::with_tokens().await;
    for role in Role::ALL {
        let holder = server.holder(json!({ "name": "t", "role": role })).await;
        for operation in operations() {
            let query = match operation.id {
                // A watch does not end, and `leave` ends the node. The parameters are checked after the permission.
                "watch" | "leave" => "?unknown",
                _ => "",
            };
            let answer =
                holder.ask(operation.method.as_str(), &(path(operation, "things", "a") + query), json!({})).await;
            match lowest_role(operation) <= Some(role) {
                true => assert!(![401, 403].contains(&answer.status), "{role} {operation:?}: {}", text(&answer)),
                false => {
                    let id = operation.id;
                    assert_eq!(answer.status, 403, "if `{role}` may call {id}, add it to READ, CLUSTER or WRITE");
                    assert!(answer.problem("forbidden").contains("needs the role"), "{role} {operation:?}");
                }
            }
        }
    }
}

#[tokio::test]
async fn every_operation_refuses_missing_and_invalid_tokens_and_foreign_pages() {
    let server = Server::with_tokens().await;
    let admin = server.holder(json!({ "name": "admin", "role": "admin" })).await;
    let expired = server.holder(json!({ "name": "expired", "role": "admin", "ttl_ms": 1 })).await;
    let revoked = server.holder(json!({ "name": "revoked", "role": "admin" })).await;
    assert_eq!(admin.ask("DELETE", "/v1/tokens/revoked", Value::Null).await.status, 200);
    while expired.get("/metrics").await.status == 200 {}
    let unknown = Holder { server: &server, id: String::new(), authorization: format!("{}x", admin.authorization) };
    let before = server.node.cluster().status();
    for operation in operations() {
        let method = operation.method.as_str();
        let path = path(operation, "things", "a");
        let anonymous = server.json(method, &path, json!({})).await;
        assert!(!text(&anonymous).contains(before.cluster_id.as_deref().unwrap()), "{operation:?}");
        if lowest_role(operation).is_none() {
            assert_eq!(anonymous.status, 200, "{operation:?}");
        } else {
            assert!(anonymous.problem("no-token").contains("`folkmoot token create "), "{operation:?}");
            assert_eq!((anonymous.status, anonymous.header("www-authenticate")), (401, "Bearer"));
        }
        for (holder, reason) in [(&expired, "has expired"), (&revoked, "was revoked"), (&unknown, "does not know")] {
            let detail = holder.ask(method, &path, json!({})).await.problem("invalid-token");
            assert!(detail.contains(reason) && detail.contains(&holder.id), "{operation:?}: {detail}");
        }
        let token = ("authorization", &*admin.authorization);
        server.ask(method, &path, &[token, ("host", "evil.example")], b"{}").await.problem("foreign-host");
        server.ask(method, &path, &[token, ("origin", "https://evil.example")], b"{}").await.problem("foreign-origin");
    }
    server.get("/v1/nothing").await.problem("no-token");
    assert_eq!(server.node.cluster().status().collections, before.collections);
}

#[tokio::test]
async fn every_operation_needs_the_collection_of_its_path() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "write", "collections": ["other"] })).await;
    for operation in operations().filter(|operation| matches!(lowest_role(operation), Some(Role::Read | Role::Write))) {
        if ANY_SCOPE.split_whitespace().any(|id| id == operation.id) {
            continue;
        }
        let path = path(operation, "things", "a");
        if is_of_cluster(operation) {
            assert!(holder.get(&path).await.problem("forbidden").contains("the state of the cluster"), "{operation:?}");
            continue;
        }
        let documents = match path.split('/').skip(2).collect::<Vec<_>>()[..] {
            ["docs" | "history", ..] => "things/a".to_owned(),
            ["vm-summary"] => "vms/*".to_owned(),
            ["queues", ..] => "tasks/*".to_owned(),
            ["assign" | "worker-metrics"] => "workers/*".to_owned(),
            ["cache", "a", ..] => "cache/a/*".to_owned(),
            [collection, "a", ..] => format!("{collection}/a"),
            [collection, ..] => format!("{collection}/*"),
            [] => panic!("{operation:?} names no collection: add it to CLUSTER or ANY_SCOPE"),
        };
        let answer = holder.ask(operation.method.as_str(), &path, json!({})).await;
        assert_eq!(answer.status, 403, "{operation:?} must check `{documents}`, or be in ANY_SCOPE");
        assert!(text(&answer).contains(&format!("no access to `{documents}`")), "{operation:?}: {}", text(&answer));
    }
}

/// Tries every way to read and write the document `name`.
async fn assert_out_of_reach(holder: &Holder<'_>, name: &str) {
    let address: Address = name.parse().unwrap();
    let collection = address.collection();
    let id = address.id();
    let before = holder.server.node.read(&address).unwrap().document;
    let of_path = |operation: &&Operation| {
        operation.path.contains("{collection}") || operation.path.starts_with(&format!("/v1/{collection}"))
    };
    let requests = operations().filter(of_path).filter(|it| !it.id.contains("Conflict") && !is_of_cluster(it));
    let mut requests: Vec<_> = requests.map(|it| (it.method.as_str(), path(it, collection, id), json!({}))).collect();
    let put = json!({ "op": "put", "collection": collection, "id": id, "fields": {} });
    let exported = json!({ "collection": collection, "id": id, "fields": {} });
    requests.extend([
        ("POST", "/v1/batch".to_owned(), json!({ "writes": [put] })),
        ("POST", "/v1/import".to_owned(), json!({ "documents": [exported] })),
        ("POST", format!("/v1/locks/{name}"), json!({ "holder": "eve", "lease_ms": 1_000 })),
        ("GET", format!("/v1/docs/{name}?at=now"), Value::Null),
        ("GET", format!("/v1/docs/{collection}?at=now"), Value::Null),
        ("GET", format!("/v1/watch?prefix={name}/"), Value::Null),
        ("GET", format!("/v1/export?collections={collection}"), Value::Null),
    ]);
    for documents in [name, collection, "*"] {
        requests.push(("GET", format!("/v1/diff?from=-1h&documents={documents}"), Value::Null));
        requests.push((
            "POST",
            "/v1/restore".to_owned(),
            json!({ "documents": documents, "at": "-1h", "force": true }),
        ));
    }
    for (method, path, body) in requests {
        assert_eq!(holder.ask(method, &path, body).await.status, 403, "{method} {path}");
    }
    assert_eq!(holder.server.node.read(&address).unwrap().document, before);
}

#[tokio::test]
async fn a_token_reaches_no_document_outside_its_collections() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "write", "collections": ["open", "vms/eu-*"] })).await;
    for name in ["open2/a", "vms/us-1", "vms/eu", "tasks/a", "workers/a", "capacity/a", "knowledge/a"] {
        server.plant(name);
        assert_out_of_reach(&holder, name).await;
    }
    for (method, path) in
        [("GET", "/v1/queues"), ("POST", "/v1/queues/q"), ("POST", "/v1/assign"), ("GET", "/v1/locks/a")]
    {
        holder.ask(method, path, json!({})).await.problem("forbidden");
    }
    assert_eq!(holder.ask("POST", "/v1/vms/eu-1", json!({ "memory_mb": 1, "cpus": 1 })).await.status, 200);
    let allowed = [("PUT", "/v1/docs/open/a"), ("GET", "/v1/docs/vms?prefix=eu-")];
    for (method, path) in allowed.into_iter().chain([("GET", "/v1/diff?from=-1h&documents=open")]) {
        assert_eq!(holder.ask(method, path, json!({})).await.status, 200, "{method} {path}");
    }
}

#[tokio::test]
async fn only_admins_reach_system_collections() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "write" })).await;
    assert_out_of_reach(&holder, &format!("tokens/{}", holder.id)).await;
    let of_nodes = ["members", "schemas", "policies", "advisor", "replicas", "partitions", "conflicts"];
    for name in of_nodes.into_iter().chain([
        "idempotency",
        "lock_fences",
        "mailboxes",
        "partition_findings",
        "repeats",
        "write_authors",
    ]) {
        assert_out_of_reach(&holder, &format!("{name}/a")).await;
    }
}

#[tokio::test]
async fn a_token_for_part_of_a_collection_is_not_told_that_it_has_no_conflicts() {
    let server = Server::with_tokens().await;
    server.plant_conflict("open/eu-1").await;
    for scope in ["open/eu-*", "open/eu-1"] {
        let holder = server.holder(json!({ "name": "t", "role": "write", "collections": [scope] })).await;
        for filter in ["collection=open", "document=open/eu-1"] {
            holder.get(&format!("/v1/conflicts?{filter}")).await.problem("forbidden");
        }
    }
}

#[tokio::test]
async fn lists_of_conflicts_and_locks_show_only_the_documents_of_the_token() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "write", "collections": ["open", "locks/open"] })).await;
    let open = server.plant_conflict("open/a").await;
    let closed = server.plant_conflict("closed/a").await;
    for name in ["open", "closed", "closed/a"] {
        RawLock::of(server.node.data(), name).acquire("ada", Duration::from_secs(60), Duration::ZERO).await.unwrap();
    }
    for path in ["/v1/conflicts", "/v1/ledger", "/v1/locks", "/v1/locks?limit=1", &format!("/v1/conflicts/{open}")] {
        let text = text(&holder.get(path).await);
        assert!(text.contains("\"open") && !text.contains("closed"), "{path}: {text}");
    }
    // The entries of other documents take no place in a page, and `next` does not reveal them.
    assert_eq!(holder.get("/v1/ledger?limit=1").await.value()["items"][0]["document"], "open/a");
    assert_eq!(holder.get("/v1/conflicts?limit=1").await.value()["next"], Value::Null);
    let resolve = async |id| {
        holder.ask("POST", &format!("/v1/conflicts/{id}/resolve"), json!({ "value": 1, "by": "root" })).await
    };
    resolve(&closed).await.problem("no-such-conflict");
    holder.get(&format!("/v1/conflicts/{closed}")).await.problem("no-such-conflict");
    assert_eq!(resolve(&open).await.status, 200);
    let note = server.node.read(&Address::new("conflicts", &open).unwrap()).unwrap().document.unwrap();
    assert_eq!(note.view.fields["by"], format!("root (token {})", holder.id));
}

#[tokio::test]
async fn a_conflict_of_a_rule_over_another_collection_needs_both_collections() {
    let server = Server::with_tokens().await;
    let admin = server.holder(json!({ "name": "admin", "role": "admin" })).await;
    let one = server.holder(json!({ "name": "one", "role": "write", "collections": ["hosts", "inboxes"] })).await;
    let both = json!({ "name": "both", "role": "read", "collections": ["hosts", "servers", "inboxes"] });
    let both = server.holder(both).await;
    let watch = async |holder: &Holder<'_>| server.events("/v1/watch?conflicts=true", &holder.header_line()).await;
    let mut of_one = watch(&one).await;
    let mut of_both = watch(&both).await;
    let next_conflict = async |events: &mut Events| loop {
        let (name, _, note) = events.next().await.unwrap();
        if name.starts_with("conflict") {
            break (name, note);
        }
    };
    let put = async |path: &str, body: Value| assert!(admin.ask("PUT", path, body).await.status < 300, "{path}");
    let over = json!({ "collection": "servers", "where": "item.host == id", "sum": "mb" });
    put("/v1/schemas/hosts", json!({ "rules": [{ "name": "fits", "over": over, "check": "total <= doc.mb" }] })).await;
    put("/v1/docs/servers/web", json!({ "host": "oak", "mb": 777_123 })).await;
    put("/v1/docs/hosts/oak", json!({ "mb": 0, "notify": ["ops"] })).await;
    let (_, note) = next_conflict(&mut of_both).await;
    let path = format!("/v1/conflicts/{}", note["id"].as_str().unwrap());
    let mut inbox = server.node.messages().subscribe(Inbox::of("ops"), Default::default()).unwrap();
    let reported = async { while !matches!(inbox.next().await, Some(InboxEvent::Delivery(..))) {} };
    tokio::time::timeout(Duration::from_secs(30), reported).await.unwrap();

    let assert_hidden = async |paths: &[&str]| {
        for path in paths {
            assert!(text(&both.get(path).await).contains("is 777123"), "{path}");
            assert_eq!(one.get(path).await.value()["items"], json!([]), "{path}");
        }
    };
    assert_hidden(&["/v1/conflicts", "/v1/inboxes/ops"]).await;
    assert_eq!(both.get(&path).await.status, 200);
    one.get(&path).await.problem("no-such-conflict");
    one.ask("POST", &format!("{path}/resolve"), json!({ "value": 1 })).await.problem("no-such-conflict");

    // The report and the events outlive the rule.
    put("/v1/schemas/hosts", json!({ "rules": [{ "name": "other", "check": "true" }] })).await;
    assert_eq!(next_conflict(&mut of_both).await.0, "conflict-ended");
    assert_hidden(&["/v1/inboxes/ops"]).await;
    server.plant_conflict("hosts/elm").await;
    assert_eq!(next_conflict(&mut of_one).await.1["document"], "hosts/elm");
}

#[tokio::test]
async fn a_watch_shows_only_the_documents_of_its_token_and_ends_with_the_token() {
    let server = Server::with_tokens().await;
    for collections in [json!(["open"]), Value::Null] {
        let holder = server.holder(json!({ "name": "t", "role": "read", "collections": collections })).await;
        let mut events = server.events("/v1/watch?conflicts=true&from=-1h", &holder.header_line()).await;
        while let (name, _, data) = events.next().await.unwrap()
            && name != "ready"
        {
            assert!(name == "replay" || data["collection"] == "open", "{data}");
        }
        server.holder(json!({ "name": "other", "role": "read" })).await;
        server.plant(&format!("open/{}", holder.id));
        assert_eq!(events.next().await.unwrap().2["collection"], "open");
        server.node.access_tokens().revoke(&holder.id, "ada").await.unwrap();
        server.plant(&format!("open/after-{}", holder.id));
        assert_eq!(events.next().await, None);
    }
}

#[tokio::test]
async fn a_filtered_watch_shows_only_the_documents_of_its_token_and_no_other_token_resumes_it() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "read", "collections": ["open/eu-*"] })).await;
    server.plant("open/ap-1");
    server.plant("open/eu-1");
    let path = "/v1/watch?prefix=open&where=true";
    let mut events = server.events(path, &holder.header_line()).await;
    let (_, start, _) = events.next().await.unwrap();
    assert_eq!(events.next().await.unwrap().2["id"], "eu-1");
    assert_eq!(events.next().await.unwrap().2["documents"], 1);
    let admin = server.holder(json!({ "name": "admin", "role": "admin" })).await;
    admin.get(&format!("{path}&since={start}")).await.problem("position-expired");
    holder.get("/v1/watch?prefix=ope&where=true").await.problem("forbidden");
}

#[tokio::test]
async fn a_request_does_nothing_if_its_token_is_revoked_while_it_waits() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "admin" })).await;
    let head = |path: &str, body: &str| {
        let token = holder.header_line();
        let len = body.len();
        format!("POST {path} HTTP/1.1\r\nhost: HOST\r\n{token}expect: 100-continue\r\ncontent-length: {len}\r\n\r\n")
    };
    // The interim answer shows that the node has accepted the token, and waits for the body.
    let grant = r#"{"name":"back","role":"admin"}"#;
    let mut delayed = server.begin(&head("/v1/tokens", grant)).await;
    delayed.read_exact(&mut [0; 25]).await.unwrap();
    let lock = RawLock::of(server.node.data(), "l");
    let wait = r#"{"holder":"eve","lease_ms":60000,"wait_ms":20000}"#;
    let held = lock.acquire("ada", Duration::from_secs(60), Duration::ZERO).await.unwrap();
    let waiter = server.begin(&(head("/v1/locks/l", wait) + wait)).await;
    while lock.read().await.unwrap().waiting.is_empty() {}

    server.node.access_tokens().revoke("t", "ada").await.unwrap();
    delayed.write_all(grant.as_bytes()).await.unwrap();
    lock.release(held.token).await.unwrap();
    for mut client in [delayed, waiter] {
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.contains("HTTP/1.1 401"), "{answer}");
    }
    assert_eq!(
        (server.node.access_tokens().list(None, 9).unwrap().0.len(), lock.read().await.unwrap().holder),
        (1, None)
    );
}

#[tokio::test]
async fn one_token_cannot_take_all_watches() {
    let server = Server::with_tokens().await;
    let mut open = Vec::new();
    for name in ["greedy", "other"] {
        let holder = server.holder(json!({ "name": name, "role": "read" })).await;
        for _ in 0..3 {
            let mut events = server.events("/v1/watch", &holder.header_line()).await;
            assert_eq!(events.next().await.unwrap().0, "ready");
            open.push(events);
        }
        holder.get("/v1/watch").await.problem("rate-limited");
    }
}

#[tokio::test]
async fn a_token_above_its_rate_is_refused_and_other_tokens_go_on() {
    let server = Server::with_tokens().await;
    let slow = server.holder(json!({ "name": "slow", "role": "read", "rate": 3 })).await;
    let other = server.holder(json!({ "name": "other", "role": "read", "rate": 3 })).await;
    let start = std::time::Instant::now();
    let mut accepted = 0.0;
    let refused = loop {
        match slow.get("/healthz").await {
            answer if answer.status == 200 => accepted += 1.0,
            answer => break answer,
        }
        assert!(accepted <= 3.0 + 3.0 * start.elapsed().as_secs_f64(), "{accepted} requests were accepted");
    };
    assert!(accepted >= 3.0 && refused.problem("rate-limited").contains("3 requests per second"));
    assert_eq!((refused.status, refused.header("retry-after")), (429, "1"));
    assert_eq!(other.get("/healthz").await.status, 200);
}

#[tokio::test]
async fn loopback_is_trusted_unless_the_request_has_a_token_or_comes_from_a_proxy() {
    let server = Server::start().await;
    assert_eq!(server.get("/v1/tokens").await.status, 200);
    server.ask("GET", "/v1/tokens", &[("x-forwarded-for", "10.0.0.9")], b"").await.problem("no-token");
    server.holder(json!({ "name": "t", "role": "read" })).await.get("/v1/tokens").await.problem("forbidden");
}

#[tokio::test]
async fn a_browser_keeps_its_token_in_a_cookie_that_scripts_cannot_read() {
    let server = Server::with_tokens().await;
    let holder = server.holder(json!({ "name": "t", "role": "read" })).await;
    let login = holder.ask("POST", "/v1/login", Value::Null).await;
    let (cookie, terms) = login.header("set-cookie").split_once("; ").unwrap();
    assert!(["HttpOnly", "Secure", "SameSite=Strict"].iter().all(|term| terms.contains(term)), "{terms}");
    let cookies = format!("theme=dark; {cookie}");
    assert_eq!(server.ask("GET", "/v1/vms", &[("cookie", &cookies)], b"").await.status, 200);
    server.node.access_tokens().revoke("t", "ada").await.unwrap();
    server.ask("GET", "/v1/vms", &[("cookie", &cookies)], b"").await.problem("invalid-token");
    let logout = server.ask("DELETE", "/v1/login", &[("cookie", &cookies)], b"").await;
    assert!(logout.header("set-cookie").contains("Max-Age=0"), "{logout:?}");
}

#[tokio::test]
async fn a_search_tells_nothing_about_documents_outside_the_prefix_of_the_token() {
    let server = Server::with_tokens().await;
    let schema = json!({"definition": {"index": ["note"], "fields": {"hidden_declared": {"type": "lww"}}}});
    for (name, fields) in [("schemas/things", schema), ("things/theirs/1", json!({"note": 1, "hidden_field": 1}))] {
        let write = DocumentWrite::new(name.parse().unwrap(), WriteBody::Put(fields.as_object().unwrap().clone()));
        server.node.write(vec![write], Durability::Memory).await.unwrap();
    }
    for name in ["things/mine/1", "things/mine/2"] {
        server.plant(name);
    }
    let limited = server.holder(json!({"name": "a", "role": "read", "collections": ["things/mine/*"]})).await;
    let get = async |query: &str| limited.get(&format!("/v1/docs/things?prefix=mine/&{query}")).await;
    limited.get("/v1/docs/things?count_by=note").await.problem("forbidden");
    get("where=true&explain=true").await.problem("forbidden");
    assert_eq!(get("count_by=note").await.value()["groups"].as_array().unwrap().len(), 2);
    assert_eq!(get("where=note==1").await.value()["items"], json!([]));
    assert!(get("where=note%3E%27a%27").await.value().get("warning").is_none());
    let typo = get("where=nope==1").await;
    assert_eq!((&typo.value()["fields"], &typo.value()["column"]), (&json!(["note"]), &json!(1)));
    assert!(!text(&typo).contains("hidden"));
    get("where=hidden_field==1").await.problem("bad-query");

    let whole = server.holder(json!({"name": "b", "role": "read", "collections": ["things"]})).await;
    let first = whole.get("/v1/docs/things?sort=note&limit=1&explain=true").await.value();
    assert_eq!((&first["items"][0]["id"], &first["explain"]["indexes"]), (&json!("theirs/1"), &json!(["note"])));
    get(&format!("sort=note&after={}", first["next"].as_str().unwrap())).await.problem("cursor-expired");
}

#[tokio::test]
async fn a_token_of_one_vm_cannot_move_a_worker_off_its_drained_host() {
    let server = Server::start().await;
    let holder = server.holder(json!({ "name": "tenant", "role": "write", "collections": ["vms/a"] })).await;
    server.json("POST", "/v1/vms/a", json!({ "cpus": 1, "memory_mb": 1 })).await;
    // A worker that has sent no request yet, so that the first one counts.
    let fields = json!({ "automatic": { "host": "drained" }, "status": "active" }).as_object().unwrap().clone();
    server.node.data().write_with(|_| vec![("workers/w".parse().unwrap(), Write::Put(fields))]).unwrap();
    let moved = json!({ "worker": "w", "host": "other" });
    let host = || server.node.workers().get("w").unwrap().host;
    assert_eq!(holder.ask("POST", "/v1/vms/a/heartbeat", moved.clone()).await.status, 200);
    assert_eq!(host().as_deref(), Some("drained"));
    server.json("POST", "/v1/vms/a/heartbeat", moved).await;
    assert_eq!(host().as_deref(), Some("other"));
}

#[tokio::test]
async fn a_token_for_knowledge_cannot_test_guesses_against_the_memory() {
    let server = Server::start().await;
    let holder = server.holder(json!({ "name": "agent", "role": "write", "collections": ["knowledge"] })).await;
    let fact = |code: u32| format!("The door code of the vault is {code}");
    let entity = json!({ "name": "vault", "entityType": "room", "observations": { "k1": fact(4711) } });
    server.json("PUT", "/v1/docs/memory/entities/vault", entity).await;
    for guess in [4710, 4711] {
        let item = json!({ "id": "guess", "type": "fact", "content": fact(guess) });
        assert_eq!(holder.ask("POST", "/v1/knowledge", item).await.value()["findings"], json!([]));
        let is_marked = |list: Value| ["disputed", "superseded_by"].iter().any(|it| !list["items"][0][it].is_null());
        let all = server.get("/v1/knowledge?superseded=true").await;
        let own = holder.get("/v1/knowledge").await.value();
        assert!(guess == 4711 || is_marked(all.value()), "{}", text(&all));
        assert!(own["items"][0]["id"] == "guess" && !is_marked(own.clone()), "{own}");
        holder.ask("DELETE", "/v1/docs/knowledge/guess", Value::Null).await;
    }
}

#[tokio::test]
async fn a_token_cannot_join_or_name_another_service() {
    let server = Server::start().await;
    let holder = server.holder(json!({ "name": "tenant", "role": "write", "collections": ["instances/B*"] })).await;
    assert_eq!(server.json("PUT", "/v1/instances/billing/one", json!({ "port": 1 })).await.status, 200);
    let register = async |path: &str| holder.ask("PUT", &format!("/v1/instances/{path}"), json!({ "port": 2 })).await;
    assert_eq!(register("Billing/two").await.status, 403);
    let refused = register("Blog/one").await;
    assert!(refused.status == 403 && !text(&refused).contains("billing"), "{}", text(&refused));
    assert_eq!(register("Blog/two").await.status, 200);
}
