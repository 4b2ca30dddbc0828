use super::*;

#[test]
fn a_task_from_a_fast_clock_comes_before_tasks_that_arrived_later() {
    let now = Now { wall_ms: 100_000, mono_us: 0 };
    let place = |created_ms, age_ms| {
        let task = Task { created_ms, ..Task::of("t", &Default::default(), Vec::new()) };
        Brief::of(&task, age_ms, age_ms, now).place
    };
    assert!(place(3_700_000, 5_000) < place(99_000, 1_000));
    assert!(place(3_700_001, 500) < place(3_700_002, 501), "tasks that arrive together keep their order");
}

fn brief(state: TaskState, priority: i64, created_ms: u64, due_ms: u64) -> Option<Brief> {
    let (queue, place) = ("q".to_owned(), (Reverse(priority), (created_ms, created_ms)));
    Some(Brief { queue, state, cancel: false, place, due_ms, since_ms: due_ms as i64, holder: None })
}

fn drain(queue_index: &mut QueueIndex, now_ms: u64) -> Vec<String> {
    std::iter::from_fn(|| queue_index.pick("q", 0, &BTreeSet::new(), now_ms)).collect()
}

#[test]
fn only_due_tasks_are_picked_by_priority_and_then_by_age() {
    let mut queue_index = QueueIndex::default();
    queue_index.set("young", brief(TaskState::Pending, 0, 9, 0));
    queue_index.set("old", brief(TaskState::Pending, 0, 1, 0));
    queue_index.set("urgent", brief(TaskState::Pending, 5, 9, 0));
    queue_index.set("later", brief(TaskState::Pending, 9, 0, 70));
    queue_index.set("done", brief(TaskState::Done, 9, 0, 0));
    assert_eq!(queue_index.next_ms("q"), Some(0));
    assert_eq!(drain(&mut queue_index, 50), ["urgent", "old", "young"]);
    assert_eq!(queue_index.next_ms("q"), Some(70));
    assert_eq!(drain(&mut queue_index, 70), ["later"]);
    queue_index.put_back("old");
    assert_eq!(drain(&mut queue_index, 70), ["old"], "the other tasks are still hidden");
    assert_eq!(queue_index.depths().next().unwrap().1, [(TaskState::Pending, 4), (TaskState::Done, 1)].into());
}

#[test]
fn in_a_contended_queue_each_node_starts_at_its_own_offset() {
    let mut queue_index = QueueIndex::default();
    (0..9).for_each(|n| queue_index.set(&n.to_string(), brief(TaskState::Pending, 0, n, 0)));
    let none = BTreeSet::new();
    assert_eq!(queue_index.pick("q", 1, &none, 0).as_deref(), Some("0"), "the queue is not contended yet");
    queue_index.note_lost("q", 0);
    let shunned = BTreeSet::from(["1".to_owned()]);
    assert_eq!(queue_index.pick("q", 0, &shunned, 0).as_deref(), Some("2"));
    assert_eq!(queue_index.pick("q", 1, &none, 0).as_deref(), Some("6"));
    assert_eq!(queue_index.pick("q", 7, &none, 0).as_deref(), Some("8"));
    queue_index.set("urgent", brief(TaskState::Pending, 5, 9, 0));
    assert_eq!(queue_index.pick("q", 7, &none, 0).as_deref(), Some("urgent"), "higher priorities come first");
    queue_index.note_lost("q", CONTENDED_MS - 1);
    assert_eq!(
        queue_index.pick("q", 1, &none, CONTENDED_MS).as_deref(),
        Some("1"),
        "a second loss does not extend the contention"
    );
    assert_eq!(queue_index.pick("other", 0, &none, 0), None);
}

#[test]
fn a_removed_task_leaves_nothing_in_the_index() {
    let mut queue_index = QueueIndex::default();
    let unwanted = brief(TaskState::Pending, 0, 1, 0).map(|brief| Brief { cancel: true, ..brief });
    queue_index.set("a", brief(TaskState::Pending, 0, 1, 0));
    queue_index.set("a", unwanted);
    assert_eq!((queue_index.unwanted().count(), drain(&mut queue_index, 9).len()), (1, 0));
    queue_index.set("a", brief(TaskState::Claimed, 0, 1, 0));
    assert_eq!((queue_index.unwanted().count(), drain(&mut queue_index, 9).len()), (0, 0));
    queue_index.set("a", None);
    assert!(queue_index.queues.is_empty() && queue_index.tasks.is_empty());
}
