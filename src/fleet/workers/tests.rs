use folkmoot_core::document::builtin;
use folkmoot_core::engine::Now;
use folkmoot_core::engine::test_cluster::TestCluster;

use super::*;

fn worker(id: &str, fields: Json) -> Worker {
    worker_of(id, fields.as_object().unwrap(), true)
}

fn offering(id: &str, cpus: u64, memory_mb: u64) -> Worker {
    worker(id, json!({ "status": "active", "capacity": { "cpus": cpus, "memory_mb": memory_mb } }))
}

fn ranked(workers: &[Worker], taken: &BTreeMap<String, Resources>, needs: Resources) -> Vec<String> {
    let needs = Needs { needs, ..Needs::default() };
    let ranked = assign(workers, taken, &needs, 10).unwrap().candidates;
    ranked.into_iter().map(|candidate| candidate.worker).collect()
}

#[test]
fn every_field_of_a_worker_is_declared() {
    let schema = builtin(COLLECTION).unwrap();
    let more = ["status", "heartbeat", "capacity", "labels", "running_tasks", "tasks_started", "tasks_finished"];
    for name in
        HOST_METRICS.into_iter().chain(more).chain(["node", automatic::FIELD, "left_drained", figures::LISTED_CLAIMS])
    {
        assert!(schema.field(name).is_some(), "{name}");
    }
    assert!(schema.field("heartbeat").unwrap().ttl_ms.is_some());
}

#[test]
fn registering_reactivates_a_worker_that_left_but_not_a_draining_worker() {
    let spec = WorkerSpec { capacity: Some(Resources::new(4, 1024)), ..WorkerSpec::default() };
    let becomes = |status: &str| {
        let edits = register(Some(&worker("w", json!({ "status": status }))), &spec, 7).unwrap();
        edits.iter().any(|edit| *edit == set_status(Status::Active))
    };
    assert_eq!(["active", "draining", "gone", "resting"].map(becomes), [false, false, true, true]);
    assert_eq!(register(None, &spec, 7).unwrap().len(), 3, "capacity, heartbeat and status");
    assert_eq!(registration_status_edit(None), Some(set_status(Status::Active)));
}

#[test]
fn a_worker_that_left_cannot_drain_or_send_heartbeats_until_it_registers() {
    let gone = worker("w", json!({ "status": "gone" }));
    let refused = Err(WorkerError::Gone("w".into()));
    assert_eq!(
        (change_status(&gone, Status::Draining), change_status(&gone, Status::Active), heartbeat(&gone, None, 7)),
        (refused.clone(), refused.clone(), refused)
    );
    let draining = worker("w", json!({ "status": "draining" }));
    assert_eq!(
        (change_status(&draining, Status::Draining).unwrap(), change_status(&draining, Status::Active).unwrap()),
        (vec![set_status(Status::Draining)], vec![set_status(Status::Active)])
    );
    assert!(!draining.is_active() && !gone.is_active());
}

#[test]
fn a_worker_without_a_heartbeat_is_silent_and_not_active() {
    let fields = json!({ "status": "active", "heartbeat": 5 });
    let silent = worker_of("w", fields.as_object().unwrap(), false);
    assert_eq!((silent.state(), silent.is_active(), silent.heartbeat_ms), (SILENT, false, Some(5)));
    assert_eq!(worker("w", fields).state(), "active");
    let states =
        ["active", "draining", "gone", "resting"].map(|status| worker("w", json!({ "status": status })).state());
    assert!(states.iter().all(|state| STATES.contains(state)), "{states:?}");
}

#[test]
fn a_heartbeat_counts_new_tasks_as_started_and_missing_tasks_as_finished() {
    let worker = worker("w", json!({ "status": "active", "running_tasks": ["a", "b"] }));
    let edits = heartbeat(&worker, Some(&["b".to_owned(), "c".to_owned()].into()), 9).unwrap();
    assert!(edits.contains(&Edit::Add { field: "running_tasks".into(), value: "c".into() }));
    assert!(edits.contains(&Edit::Remove { field: "running_tasks".into(), value: "a".into() }));
    assert!(edits.contains(&Edit::Incr { field: "tasks_started".into(), by: 1 }));
    assert_eq!(edits.len(), 5);
    assert_eq!(heartbeat(&worker, Some(&worker.running_tasks), 9).unwrap(), [heartbeat_edit(9)]);
    let many = (0..=RUNNING_MAX).map(|n| n.to_string()).collect();
    assert!(matches!(heartbeat(&worker, Some(&many), 9), Err(WorkerError::TooMany { .. })));
}

#[test]
fn labels_change_separately_and_their_number_is_limited() {
    let now = worker("w", json!({ "labels": { "zone": "eu", "disk": "ssd" } }));
    let labels = [("zone".to_owned(), None), ("gpu".to_owned(), Some("a".to_owned())), ("no".to_owned(), None)];
    let edits = update(Some(&now), &WorkerSpec { labels: labels.into(), ..WorkerSpec::default() }).unwrap();
    let taken = Edit::UnsetKey { field: "labels".into(), key: "zone".into() };
    assert_eq!(edits, [Edit::SetKey { field: "labels".into(), key: "gpu".into(), value: "a".into() }, taken]);
    let many = (0..LABELS_MAX).map(|n| (n.to_string(), Some("x".to_owned()))).collect();
    let refused = update(Some(&now), &WorkerSpec { labels: many, ..WorkerSpec::default() });
    assert_eq!(refused, Err(WorkerError::TooMany { what: "labels", max: LABELS_MAX }));
    let nameless = [(String::new(), Some("x".to_owned()))].into();
    assert!(update(None, &WorkerSpec { labels: nameless, ..WorkerSpec::default() }).is_err());
}

#[test]
fn a_selector_names_labels_and_their_values() {
    let eu = worker("w", json!({ "labels": { "zone": "eu", "disk": "ssd" } }));
    let selects = |text: &str| text.parse::<Selector>().unwrap().selects(&eu);
    assert!(selects("") && selects("zone=eu") && selects("zone=eu,disk=ssd"));
    assert!(!selects("zone=us") && !selects("zone=eu,gpu=a"));
    assert!("zone".parse::<Selector>().is_err());
    assert!("zone=eu,zone=us".parse::<Selector>().is_err());
}

#[test]
fn the_worker_with_the_most_room_is_first_and_ids_break_ties() {
    let fleet = [offering("oak", 8, 4096), offering("ash", 8, 4096), offering("elm", 2, 65_536)];
    assert_eq!(ranked(&fleet, &BTreeMap::new(), Resources::new(1, 1024)), ["ash", "oak", "elm"]);
    assert_eq!(ranked(&fleet, &BTreeMap::new(), Resources::new(1, 4096)), ["elm", "ash", "oak"]);
    // Resources in use are subtracted. A worker without enough free capacity is left out.
    let taken = [("ash".to_owned(), Resources::new(6, 0))].into();
    assert_eq!(ranked(&fleet, &taken, Resources::new(1, 1024)), ["oak", "ash", "elm"]);
    assert_eq!(ranked(&fleet, &taken, Resources::new(4, 1024)), ["oak"]);
    let backwards: Vec<Worker> = fleet.iter().rev().cloned().collect();
    assert_eq!(ranked(&backwards, &taken, Resources::new(1, 1024)), ["oak", "ash", "elm"]);
}

#[test]
fn work_goes_to_active_workers_that_have_what_it_needs() {
    let mut fleet = [offering("ash", 8, 4096), offering("oak", 8, 4096), offering("elm", 8, 4096)];
    fleet[0].status = Status::Draining;
    fleet[1].alive = false;
    assert_eq!(ranked(&fleet, &BTreeMap::new(), Resources::new(1, 1)), ["elm"]);
    assert_eq!(ranked(&fleet, &BTreeMap::new(), Resources([("gpus".to_owned(), 1)].into())), [""; 0]);
    // If the work needs no resources, the worker with the fewest tasks comes first.
    let idle = worker("yew", json!({ "status": "active" }));
    let busy = worker("box", json!({ "status": "active", "running_tasks": ["a"] }));
    assert_eq!(ranked(&[busy, idle], &BTreeMap::new(), Resources::default()), ["yew", "box"]);
    let needs = Needs { labels: "zone=eu".parse().unwrap(), ..Needs::default() };
    assert_eq!(assign(&fleet, &BTreeMap::new(), &needs, 10).unwrap().candidates, []);
    assert_eq!(assign(&fleet, &BTreeMap::new(), &Needs::default(), 0).unwrap().candidates, []);
}

#[test]
fn workers_that_do_not_fit_are_counted_by_reason() {
    let statuses = ["gone", "draining", "resting"].map(|status| worker(status, json!({ "status": status })));
    let silent = Worker { alive: false, ..offering("silent", 8, 4096) };
    let eu = |worker: Worker| Worker { labels: [("zone".to_owned(), "eu".to_owned())].into(), ..worker };
    let bare = worker("bare", json!({ "status": "active" }));
    let small = offering("s", 1, 1);
    let full = offering("f", 4, 4);
    let automatic = worker("automatic", json!({ "status": "active", "automatic": {} }));
    let fleet = statuses.into_iter().chain([silent, automatic, offering("us", 8, 8), eu(bare), eu(small), eu(full)]);
    let needs = Needs { needs: Resources::new(2, 2), labels: "zone=eu".parse().unwrap() };
    let taken = [("f".to_owned(), Resources::new(3, 0))].into();
    let assignment = assign(&fleet.collect::<Vec<_>>(), &taken, &needs, 10).unwrap();
    assert_eq!(assignment.candidates, []);
    assert_eq!(assignment.left_out, REASONS.map(|(reason, _)| (reason.to_owned(), 1)).into());
}

#[test]
fn a_clock_in_the_future_removes_no_drained_worker() {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let mut net = TestCluster::new(1);
    for status in ["active", "draining"] {
        net.put(0, &format!("workers/{status}"), json!({ "automatic": { "host": "ash" }, "status": status }));
    }
    net.run(1_000);
    net.restart(0, None);
    let removed_at = |now| {
        ["workers/active", "workers/draining"].map(|name| {
            automatic::is_abandoned(net.replica(0), name, net.replica(0).state().document(name).unwrap(), 0, now)
        })
    };
    assert_eq!(removed_at(Now { wall_ms: net.now.wall_ms + YEAR_MS, ..net.now }), [true, false]);
    assert_eq!(removed_at(Now { mono_us: net.now.mono_us + 1_000 * YEAR_MS, ..net.now }), [true, true]);
}
