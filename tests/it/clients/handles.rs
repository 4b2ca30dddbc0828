//! Typed collections, locks and queues. Each test runs the same code on an embedded node and through a client.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use folkmoot::{Client, CollectionEvent, Durability, ErrorKind, Handle, Node};
use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::{Task, TaskSpec};
use folkmoot_node::testing::TestCluster;
use folkmoot_node::{AttemptFailed, Claim, LockOptions, Query, WorkOptions};
use futures::{FutureExt, StreamExt};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::harness::LIMIT;

/// No test lasts this long, so only a release can free a lock or a task.
const LEASE: Duration = Duration::from_secs(3_600);

pub(super) fn lock_options(holder: &str) -> LockOptions {
    LockOptions { lease: LEASE, wait: LIMIT, ..LockOptions::of(holder) }
}

pub(super) fn work_options() -> WorkOptions {
    WorkOptions { lease: LEASE, ..WorkOptions::of("ada") }
}

pub(super) async fn client_of(node: &Node) -> Client {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap();
    tokio::spawn(folkmoot::server::serve(node.clone(), listener, Default::default(), std::future::pending()));
    client
}

/// The two ways to use a node, each with a name for its documents, locks and queues.
pub(super) async fn both(node: &Node) -> [(&'static str, Handle); 2] {
    [("embedded", node.handle()), ("remote", client_of(node).await.handle())]
}

/// Three voters, and a last member that does not vote.
pub(super) async fn cluster() -> TestCluster {
    TestCluster::start_with(4, |index, node| if index == 3 { node.ephemeral(true) } else { node }).await.unwrap()
}

/// The moment at which a future is dropped.
#[derive(Debug, Clone, Copy)]
enum Cut {
    /// As soon as it has reached this await point.
    Waiting(u32),
    /// At this await point, when its answer is there but unread.
    Woken(u32),
    /// After the work in the background has had this much time. The future is not polled meanwhile.
    Later(Duration),
}

struct Alarm(Notify);

impl Wake for Alarm {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Returns `None` if the future was dropped before it had finished.
async fn run_until<F: Future>(cut: Cut, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let alarm = Arc::new(Alarm(Notify::new()));
    let waker = Waker::from(alarm.clone());
    for point in 0.. {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        match cut {
            Cut::Waiting(last) if point == last => break,
            Cut::Later(time) => return timeout(time, alarm.0.notified()).await.ok().and(future.now_or_never()),
            _ => timeout(LIMIT, alarm.0.notified()).await.expect("the future is woken"),
        }
        if matches!(cut, Cut::Woken(last) if point == last) {
            break;
        }
    }
    None
}

/// Calls `attempt` with each await point, until it returns true because its future has finished. Then calls it with a
/// few delays, which let a request in the background get to different steps.
async fn at_each_cut(mut attempt: impl AsyncFnMut(Cut) -> bool) {
    // On a busy host, other threads can finish the work during the first poll.
    let mut finished = 0;
    while attempt(Cut::Waiting(0)).await {
        finished += 1;
        assert!(finished < 20, "no future was dropped");
    }
    attempt(Cut::Woken(0)).await;
    let mut point = 1;
    while !attempt(Cut::Waiting(point)).await {
        attempt(Cut::Woken(point)).await;
        point += 1;
    }
    for ms in [1, 2, 4, 8, 16, 32] {
        attempt(Cut::Later(Duration::from_millis(ms))).await;
    }
}

async fn flush(handle: &Handle) {
    timeout(LIMIT, handle.flush()).await.expect("the work in the background ends");
}

async fn assert_lock(handle: &Handle, name: &str, holder: Option<&str>, cut: Cut) {
    flush(handle).await;
    let lock = handle.lock(name).read().await.unwrap();
    assert_eq!((lock.holder.as_deref(), lock.waiting), (holder, Vec::new()), "{name}, {cut:?}");
}

pub(super) async fn push(handle: &Handle, queue: &str, max_attempts: u32) -> String {
    handle.queue(queue).push(&TaskSpec { max_attempts, backoff_ms: 0, ..TaskSpec::default() }).await.unwrap()
}

pub(super) async fn claim(handle: &Handle, queue: &str) -> Claim {
    handle.queue(queue).claim(&work_options(), LIMIT).await.unwrap().expect("the queue has a task")
}

async fn task_after_flush(node: &Node, handle: &Handle, id: &str) -> Task {
    flush(handle).await;
    node.tasks().get(id).unwrap()
}

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Pair {
    left: i64,
    right: i64,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_is_dropped_at_any_await_point_is_applied_wholly_or_not_at_all() {
    let cluster = cluster().await;
    for (way, handle) in both(&cluster.nodes()[0]).await {
        let pairs = handle.collection::<Pair>(way).unwrap().durability(Durability::Replicas(2));
        let read = async |id| {
            flush(&handle).await;
            pairs.get(id).await.unwrap().unwrap_or_default()
        };
        let mut count = 0;
        at_each_cut(async |cut| {
            count += 1;
            let key = format!("{way}-{count}").parse().unwrap();
            let edits = || vec![Edit::incr("left", 1), Edit::incr("right", 1)];
            let finished = run_until(cut, pairs.edit_once(&key, "counted", edits())).await.map(Result::unwrap);
            let pair = read("counted").await;
            assert_eq!(pair.left, pair.right, "{way}, {cut:?}");
            assert!(pair.left == count || (pair.left == count - 1 && finished.is_none()), "{way}, {cut:?}");
            let repeat = pairs.edit_once(&key, "counted", edits()).await.unwrap();
            assert_eq!(repeat.replayed, pair.left == count, "{way}, {cut:?}");
            assert_eq!(read("counted").await, Pair { left: count, right: count }, "{way}, {cut:?}");
            finished.is_some()
        })
        .await;
        for is_update in [false, true] {
            at_each_cut(async |cut| {
                let old = read("plain").await;
                let new = Pair { left: old.left + 1, right: old.right + 1 };
                let finished = match is_update {
                    true => run_until(cut, pairs.update("plain", |pair| *pair = new.clone())).await,
                    false => run_until(cut, pairs.put("plain", &new)).await,
                };
                let finished = finished.map(Result::unwrap);
                let pair = read("plain").await;
                assert!(pair == new || (pair == old && finished.is_none()), "{way}, {cut:?}: {pair:?}");
                finished.is_some()
            })
            .await;
        }
        let later = timeout(LIMIT, pairs.update("plain", |pair| pair.left = 0)).await;
        later.expect("no dropped update holds its document").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_lock_that_is_dropped_at_any_await_point_holds_nothing() {
    let cluster = cluster().await;
    for node in [&cluster.nodes()[0], &cluster.nodes()[3]] {
        for (way, handle) in both(node).await {
            let lock = handle.lock(way);
            let ada = lock_options("ada");
            at_each_cut(async |cut| {
                let guard = run_until(cut, lock.acquire(&ada)).await.map(Result::unwrap);
                let has_finished = guard.is_some();
                drop(guard);
                assert_lock(&handle, way, None, cut).await;
                has_finished
            })
            .await;
            at_each_cut(async |cut| {
                let ran = run_until(cut, lock.run(&ada, |_| sleep(Duration::from_millis(1)))).await;
                assert_lock(&handle, way, None, cut).await;
                ran.map(Result::unwrap).is_some()
            })
            .await;
            at_each_cut(async |cut| {
                let guard = lock.acquire(&ada).await.unwrap();
                assert!(!guard.writes_may_be_missing(), "{way}, {cut:?}");
                let released = run_until(cut, guard.release()).await;
                assert_lock(&handle, way, None, cut).await;
                released.map(Result::unwrap).is_some()
            })
            .await;

            let other = cluster.nodes()[1].lock(way).acquire(&lock_options("bob")).await.unwrap();
            for cut in [Cut::Waiting(0), Cut::Later(Duration::from_millis(5)), Cut::Later(Duration::from_millis(300))] {
                assert!(run_until(cut, lock.acquire(&ada)).await.is_none());
                assert_lock(&handle, way, Some("bob"), cut).await;
            }
            other.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_is_dropped_at_any_await_point_uses_up_no_attempt() {
    let cluster = cluster().await;
    for node in [&cluster.nodes()[0], &cluster.nodes()[3]] {
        for (way, handle) in both(node).await {
            let name = format!("{way}-{}", node.name());
            let queue = handle.queue(&name);
            let options = work_options();
            let id = push(&handle, &name, 1).await;
            let assert_untouched = async |cut: Cut| {
                let task = task_after_flush(node, &handle, &id).await;
                assert_eq!((task.state, task.attempt), (TaskState::Pending, 0), "{name}, {cut:?}");
            };
            at_each_cut(async |cut| {
                let has_finished = run_until(cut, queue.claim(&options, LIMIT)).await.map(Result::unwrap).is_some();
                assert_untouched(cut).await;
                has_finished
            })
            .await;
            at_each_cut(async |cut| {
                let has_finished =
                    run_until(cut, node.tasks().claim(&id, &options)).await.map(Result::unwrap).is_some();
                flush(&node.handle()).await;
                assert_untouched(cut).await;
                has_finished
            })
            .await;
            claim(&handle, &name).await.complete(json!("once")).await.unwrap();

            at_each_cut(async |cut| {
                let id = push(&handle, &name, 1).await;
                let completed = run_until(cut, claim(&handle, &name).await.complete(json!(7))).await;
                let task = task_after_flush(node, &handle, &id).await;
                assert_eq!((task.state, task.result), (TaskState::Done, Some(json!(7))), "{name}, {cut:?}");
                completed.map(Result::unwrap).is_some()
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_worker_gives_its_task_back_and_a_panic_uses_up_an_attempt() {
    let node = Node::builder().start().await.unwrap();
    for (way, handle) in both(&node).await {
        let id = push(&handle, way, 1).await;
        let has_begun = Notify::new();
        let hang = |_| async {
            has_begun.notify_one();
            std::future::pending::<Result<Value, AttemptFailed>>().await
        };
        let queue = handle.queue(way);
        let options = work_options();
        tokio::select! {
            ended = queue.work(&options, std::future::pending(), hang) => panic!("{ended:?}"),
            () = has_begun.notified() => {}
        }
        let task = task_after_flush(&node, &handle, &id).await;
        assert_eq!((task.state, task.attempt), (TaskState::Pending, 0), "{way}");

        let claim = claim(&handle, way).await;
        let panicked = tokio::spawn(async move {
            let _claim = claim;
            panic!("planted");
        });
        assert!(panicked.await.is_err());
        assert_eq!(task_after_flush(&node, &handle, &id).await.state, TaskState::Failed, "{way}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_notices_that_its_task_is_cancelled() {
    let node = Node::builder().start().await.unwrap();
    for (way, handle) in both(&node).await {
        let id = push(&handle, way, 3).await;
        // A client learns of it at a renewal. An embedded claim must not need one.
        let lease = if way == "remote" { Duration::from_secs(9) } else { LEASE };
        let claim = handle.queue(way).claim(&WorkOptions { lease, ..work_options() }, LIMIT).await.unwrap().unwrap();
        assert!(!claim.is_cancelled());
        node.tasks().cancel(&id).await.unwrap();
        timeout(LIMIT, claim.cancelled()).await.expect(way);
        drop(claim);
        assert_eq!(task_after_flush(&node, &handle, &id).await.state, TaskState::Cancelled, "{way}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_waits_for_the_release_of_a_guard_that_was_just_dropped() {
    let cluster = cluster().await;
    let [other, .., node] = cluster.nodes() else { unreachable!() };
    drop(node.lock("l").acquire(&lock_options("ada")).await.unwrap());
    node.shutdown().await.unwrap();
    assert_eq!(other.lock("l").read().await.unwrap().holder, None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_guard_renews_its_lease() {
    let node = Node::builder().start().await.unwrap();
    let lease = Duration::from_secs(6);
    let check = async |(way, handle): (&str, Handle)| {
        push(&handle, way, 1).await;
        let guard = handle.lock(way).acquire(&LockOptions { lease, ..lock_options("ada") }).await.unwrap();
        let claim = handle.queue(way).claim(&WorkOptions { lease, ..work_options() }, LIMIT).await.unwrap().unwrap();
        let refused = handle.lock(way).acquire(&LockOptions { wait: 2 * lease, ..lock_options("bob") }).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Held, "{way}");
        assert_eq!((guard.check(), claim.check()), (Ok(()), Ok(())), "{way}");
        claim.complete(Value::Null).await.unwrap();
    };
    futures::future::join_all(both(&node).await.map(&check)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_dropped_guard_releases_after_its_pending_writes_or_else_with_a_warning() {
    let cluster = TestCluster::start(3).await.unwrap();
    let [a, b, c] = cluster.nodes() else { unreachable!() };
    for (way, handle) in both(a).await {
        for heals in [true, false] {
            let name = format!("{way}-{heals}");
            // A lock that protects writes would wait for their result instead of giving up.
            let unprotected = LockOptions { protect_writes: false, ..lock_options("ada") };
            let guard = handle.lock(&name).acquire(&unprotected).await.unwrap();
            let cut = cluster.partition(&[&[a, b], &[c]]);
            let pairs = handle.collection::<Pair>(way).unwrap().durability(Durability::Replicas(3));
            let mut write = pin!(pairs.incr(&name, "left", 1));
            assert!(poll_fn(|context| Poll::Ready(write.as_mut().poll(context))).await.is_pending());
            drop(guard);
            sleep(Duration::from_millis(300)).await;
            assert_eq!(b.lock(&name).read().await.unwrap().holder.as_deref(), Some("ada"), "{name}");
            let _cut = (!heals).then_some(cut);
            let lock = b.lock(&name);
            let bob = lock_options("bob");
            let (_, next) = tokio::join!(write, lock.acquire(&bob));
            assert_eq!(next.unwrap().writes_may_be_missing(), !heals, "{name}");
            assert_eq!(b.collection::<Pair>(way).unwrap().get(&name).await.unwrap().unwrap().left, 1, "{name}");
        }
        cluster.settle().await.unwrap();
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
enum Phase {
    Running { percent: u32 },
    Done { code: u32 },
    Failed { why: String },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Job {
    phase: Phase,
    labels: BTreeMap<String, u32>,
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_typed_writes_through_clients_keep_an_enum_whole_and_merge_a_map() {
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    let here = client_of(a).await.collection::<Job>("jobs").unwrap();
    let there = client_of(b).await.collection::<Job>("jobs").unwrap();
    let running = Job { phase: Phase::Running { percent: 1 }, labels: BTreeMap::new() };
    here.create("updated", &running).await.unwrap();
    cluster.settle().await.unwrap();
    let cut = cluster.partition(&[&[a], &[b]]);
    let phases = [Phase::Done { code: 0 }, Phase::Failed { why: "disk".into() }];
    for ((jobs, label), phase) in [(&here, "a"), (&there, "b")].into_iter().zip(&phases) {
        let job = Job { phase: phase.clone(), labels: [(label.to_owned(), 1)].into() };
        jobs.put("put", &job).await.unwrap();
        jobs.update("updated", |old| *old = job.clone()).await.unwrap();
    }
    drop(cut);
    cluster.settle().await.unwrap();
    for (id, job) in here.list().await.unwrap() {
        let job = job.unwrap();
        assert!(phases.contains(&job.phase), "{id}: {job:?}");
        assert_eq!(Vec::from_iter(job.labels.keys()), ["a", "b"], "{id}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_edits_keep_an_enum_whole_and_merge_a_map() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Plan {
        phase: Phase,
        labels: BTreeMap<String, u32>,
        steps: BTreeMap<String, Phase>,
        first: Job,
    }
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    let running = Phase::Running { percent: 1 };
    let first = Job { phase: running.clone(), labels: BTreeMap::new() };
    let old = Plan { phase: running, labels: BTreeMap::new(), steps: BTreeMap::new(), first };
    let phases = [Phase::Done { code: 0 }, Phase::Failed { why: "disk".into() }];
    for ((way, here), (_, there)) in both(a).await.into_iter().zip(both(b).await) {
        let here = here.collection::<Plan>(way).unwrap();
        let there = there.collection::<Plan>(way).unwrap();
        here.put("old", &old).await.unwrap();
        cluster.settle().await.unwrap();
        let cut = cluster.partition(&[&[a], &[b]]);
        for ((plans, label), phase) in [(&here, "a"), (&there, "b")].into_iter().zip(&phases) {
            let edits = |last| {
                let labels = Edit::set("labels", BTreeMap::from([(label, 1)]));
                vec![Edit::set("phase", phase), labels, Edit::set("steps", BTreeMap::from([("x", phase)])), last]
            };
            plans.edit("old", edits(Edit::set_key("first", "phase", phase))).await.unwrap();
            let first = Job { phase: phase.clone(), labels: BTreeMap::new() };
            let key = format!("{way}-{label}").parse().unwrap();
            for is_repeat in [false, true] {
                let written = plans.edit_once(&key, "new", edits(Edit::set("first", &first))).await.unwrap();
                assert_eq!(written.replayed, is_repeat, "{way}");
            }
        }
        drop(cut);
        cluster.settle().await.unwrap();
        for id in ["old", "new"] {
            let plan = here.get(id).await.expect(way).unwrap();
            for phase in [&plan.phase, &plan.steps["x"], &plan.first.phase] {
                assert!(phases.contains(phase), "{way}, {id}: {plan:?}");
            }
            assert_eq!(Vec::from_iter(plan.labels.keys()), ["a", "b"], "{way}, {id}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn more_replicas_than_members_are_refused_in_both_ways() {
    let cluster = TestCluster::start(2).await.unwrap();
    let node = &cluster.nodes()[0];
    for (way, handle) in both(node).await {
        let pairs = handle.collection::<Pair>(way).unwrap().durability(Durability::Replicas(2));
        pairs.put("p", &Pair::default()).await.unwrap();
        let pairs = pairs.durability(Durability::Replicas(3));
        for outcome in [pairs.incr("p", "left", 1).await, pairs.update("p", |pair| pair.right = 1).await] {
            assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Invalid, "{way}");
        }
        assert_eq!(pairs.get("p").await.unwrap(), Some(Pair::default()), "{way}");
    }
    assert_eq!(node.write(Vec::new(), Durability::Replicas(3)).await.unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_gives_the_same_answers_and_errors_in_both_ways() {
    let node = Node::builder().start().await.unwrap();
    for (way, handle) in both(&node).await {
        let pairs = handle.collection::<Pair>(way).unwrap();
        let untyped = handle.collection::<Value>(way).unwrap();
        let mut large = pairs.watch_where("left > 1");
        for (id, left) in [("a", 1), ("b", 3), ("c", 1)] {
            pairs.create(id, &Pair { left, right: 0 }).await.unwrap();
        }
        untyped.put("odd", &json!({ "left": 0, "right": "text" })).await.unwrap();
        pairs.incr("c", "right", 1).await.unwrap();
        let errors = [
            (pairs.create("a", &Pair::default()).await.map(drop), ErrorKind::PreconditionFailed),
            (pairs.update("none", |_| ()).await.map(drop), ErrorKind::NotFound),
            (pairs.delete("none").await.map(drop), ErrorKind::NotFound),
            (pairs.remove("none", "tags", 1).await.map(drop), ErrorKind::NotFound),
            (pairs.get("odd").await.map(drop), ErrorKind::WrongType),
            (pairs.update("c", |pair| pair.right += 1).await.map(drop), ErrorKind::Invalid),
            (pairs.edit("a", vec![Edit::set("left", f64::NAN)]).await.map(drop), ErrorKind::Invalid),
            (pairs.find("left >").await.map(drop), ErrorKind::Invalid),
            (pairs.watch_where("left >").next().await.unwrap().map(drop), ErrorKind::Invalid),
        ];
        for (index, (outcome, kind)) in errors.into_iter().enumerate() {
            assert_eq!(outcome.map_err(|error| error.kind()), Err(kind), "{way}, call {index}");
        }
        assert_eq!(pairs.update("a", |_| ()).await.unwrap().dot, None, "{way}");
        let listed = Vec::from_iter(pairs.list().await.unwrap().into_iter().map(|(id, it)| (id, it.is_ok())));
        assert_eq!(json!(listed), json!([["a", true], ["b", true], ["c", true], ["odd", false]]), "{way}");
        let largest = pairs.find(Query::default().sort("-left").limit(1)).await.unwrap();
        assert!(matches!(&largest[..], [(id, Ok(_))] if id == "b"), "{way}: {largest:?}");
        assert_eq!(pairs.count_by("left", "left > 0").await.unwrap()[0].count, 2, "{way}");

        assert!(matches!(large.next().await, Some(Ok(CollectionEvent::Enter { id, .. })) if id == "b"), "{way}");
        assert!(matches!(large.next().await, Some(Ok(CollectionEvent::Synced))), "{way}");
        pairs.clone().update("b", |pair| pair.left = 0).await.unwrap();
        assert!(matches!(large.next().await, Some(Ok(CollectionEvent::Leave { id })) if id == "b"), "{way}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_handles_of_a_client_follow_what_it_has_written_without_them() {
    let cluster = TestCluster::start(2).await.unwrap();
    let [a, b] = cluster.nodes() else { unreachable!() };
    // A clock names only the writes that some member still lacks.
    let _cut = cluster.partition(&[&[a], &[b]]);
    let client = client_of(a).await;
    let pairs = client.collection::<Pair>("pairs").unwrap();
    pairs.put("p", &Pair::default()).await.unwrap();
    // An update that changes nothing only shows the clock of the session, which a release would pass on.
    let last_write = async || {
        let token = pairs.update("p", |_| ()).await.unwrap().token;
        token.entries.iter().filter(|entry| entry.is_own).map(|entry| entry.seq).max()
    };
    let first = last_write().await;
    client.documents().incr(&"other/a".parse().unwrap(), "n", 1, &Default::default()).await.unwrap();
    let second = last_write().await;
    client.queues().push("q", &TaskSpec::default()).await.unwrap();
    let third = last_write().await;
    assert!(first < second && second < third, "{first:?}, {second:?}, {third:?}");
}
