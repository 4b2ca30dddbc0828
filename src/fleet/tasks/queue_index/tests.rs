use super::contention::{PASSED_MS, Proposer, RIVAL_MS};
use super::*;
use crate::tasks::fit::Offer;

#[test]
fn a_task_from_a_fast_clock_comes_before_tasks_that_arrived_later() {
    let now = Now { wall_ms: 100_000, mono_us: 0 };
    let place = |created_ms, age_ms| {
        let mut task = Task::of("t", &Default::default(), Vec::new());
        task.created_ms = created_ms;
        IndexedTask::of(&task, 0, age_ms, age_ms, now).sort_key
    };
    assert!(place(3_700_000, 5_000) < place(99_000, 1_000));
    assert!(place(3_700_001, 500) < place(3_700_002, 501), "tasks that arrive together keep their order");
}

fn brief(state: TaskState, priority: i64, created_ms: u64, due_ms: u64) -> Option<IndexedTask> {
    let queue = "q".to_owned();
    let sort_key = (Reverse(priority), (created_ms, created_ms, 0));
    let new = IndexedTask::of(&Task::of("t", &Default::default(), Vec::new()), 0, 0, 0, Now::default());
    Some(IndexedTask { queue, state, sort_key, due_ms, since_ms: due_ms as i64, ..new })
}

/// Picks for a worker without labels or capacity, at the node with this name, if it is that node's turn.
fn pick(index: &mut QueueIndex, node: &str, now_ms: u64) -> Option<String> {
    index.has_ready("q", now_ms);
    let shunned = &BTreeSet::new();
    let wish = Wish { queues: &["q".to_owned()], worker: "ash", is_offline: false, shunned, finished: None };
    let share = index.share(&wish, || node.to_owned(), now_ms);
    let (id, turn) = {
        let mut fitting = index.fitting(&wish, &Offer::default(), &Resources::default(), None);
        match share {
            Some(share) => index.choose_in_share(&wish, fitting, &share, |_| Proposer::Nobody, now_ms)?,
            None => (&*fitting.next()?.1, Turn::Own),
        }
    };
    let id = (turn != Turn::Others).then(|| id.to_owned())?;
    index.busy.insert(id.clone());
    index.note_pick(&Pick { turn, ..Pick::named(id.clone()) }, now_ms);
    Some(id)
}

fn drain(queue_index: &mut QueueIndex, now_ms: u64) -> Vec<String> {
    drain_at(queue_index, "elm", now_ms)
}

fn drain_at(queue_index: &mut QueueIndex, node: &str, now_ms: u64) -> Vec<String> {
    std::iter::from_fn(|| pick(queue_index, node, now_ms)).collect()
}

#[test]
fn only_due_tasks_are_picked_by_priority_and_then_by_age() {
    let mut queue_index = QueueIndex::default();
    queue_index.set("young", brief(TaskState::Pending, 0, 9, 0));
    queue_index.set("old", brief(TaskState::Pending, 0, 1, 0));
    queue_index.set("urgent", brief(TaskState::Pending, 5, 9, 0));
    queue_index.set("later", brief(TaskState::Pending, 9, 0, 70));
    queue_index.set("done", brief(TaskState::Done, 9, 0, 0));
    assert_eq!(queue_index.next_due_ms("q"), Some(0));
    assert_eq!(drain(&mut queue_index, 50), ["urgent", "old", "young"]);
    assert_eq!(queue_index.next_due_ms("q"), Some(70));
    assert_eq!(drain(&mut queue_index, 70), ["later"]);
    queue_index.put_back("old");
    assert_eq!(drain(&mut queue_index, 70), ["old"], "the other tasks are still hidden");
    assert_eq!(queue_index.depths().next().unwrap().1, [(TaskState::Pending, 4), (TaskState::Done, 1)].into());
}

/// An index with 300 tasks that have just become ready, whose node has lost a claim to these rivals.
fn contended(claims: &[(&str, usize)]) -> QueueIndex {
    let mut index = QueueIndex::default();
    (0..300).for_each(|n| index.set(&n.to_string(), brief(TaskState::Pending, 0, n, 0)));
    index.queues.get_mut("q").unwrap().contention.note_loss(0);
    for (node, count) in claims {
        (0..*count).for_each(|_| note_claim(&mut index, node, 0));
    }
    index
}

fn note_claim(index: &mut QueueIndex, node: &str, now_ms: u64) {
    index.queues.get_mut("q").unwrap().contention.note_claim(node, now_ms);
}

#[test]
fn the_nodes_divide_a_contended_queue_by_their_speed() {
    let claims = [("ash", 600), ("elm", 300), ("oak", 100)];
    let shares = claims.map(|(node, _)| drain_at(&mut contended(&claims), node, 0));
    assert_eq!(BTreeSet::from_iter(shares.iter().flatten()).len(), 300, "each task has a node");
    assert_eq!(shares.iter().map(Vec::len).sum::<usize>(), 300, "and only one");
    for (share, expected) in shares.iter().zip([180, 90, 30]) {
        assert!(share.len().abs_diff(expected) < 25, "{} tasks in place of about {expected}", share.len());
        assert!(share.is_sorted_by_key(|id| id.parse::<u32>().unwrap()), "{share:?}");
    }
    assert!(!drain_at(&mut contended(&claims), "yew", 0).is_empty(), "a node without a claim has a share too");
}

#[test]
fn a_node_takes_the_tasks_of_others_when_they_are_more_urgent_or_have_waited() {
    let claims = [("ash", 100), ("elm", 100)];
    let of_elm = drain_at(&mut contended(&claims), "elm", 0);
    let mut index = contended(&claims);
    index.set(&of_elm[9], brief(TaskState::Pending, 5, 9, 0));
    assert_eq!(pick(&mut index, "ash", 0), None, "nothing goes before the urgent task, which its node may take");
    assert_eq!(pick(&mut index, "ash", 100).as_ref(), Some(&of_elm[9]));

    let mut index = contended(&claims);
    (0..50).for_each(|_| _ = pick(&mut index, "ash", 0));
    assert!(!of_elm.contains(&pick(&mut index, "ash", PASSED_MS).unwrap()));
    note_claim(&mut index, "elm", PASSED_MS);
    pick(&mut index, "ash", PASSED_MS);
    assert_eq!(pick(&mut index, "ash", 2 * PASSED_MS).as_ref(), Some(&of_elm[0]), "its node is too slow");
}

#[test]
fn the_order_is_exact_again_when_the_other_nodes_have_stopped() {
    let all = Vec::from_iter((0..300).map(|n| n.to_string()));
    assert_eq!(drain_at(&mut contended(&[("ash", 100), ("elm", 100)]), "ash", RIVAL_MS), all);
}

#[test]
fn a_removed_task_leaves_nothing_in_the_index() {
    let mut queue_index = QueueIndex::default();
    let unwanted = brief(TaskState::Pending, 0, 1, 0).map(|brief| IndexedTask { cancel: true, ..brief });
    queue_index.set("a", brief(TaskState::Pending, 0, 1, 0));
    queue_index.set("a", unwanted);
    assert_eq!((queue_index.cancel_requested().count(), drain(&mut queue_index, 9).len()), (1, 0));
    queue_index.set("a", brief(TaskState::Claimed, 0, 1, 0));
    assert_eq!((queue_index.cancel_requested().count(), drain(&mut queue_index, 9).len()), (0, 0));
    queue_index.set("a", None);
    assert!(queue_index.queues.is_empty() && queue_index.tasks.is_empty());
}

fn put(index: &mut QueueIndex, id: &str, state: TaskState, after: &[&str]) {
    let after = after.iter().filter(|_| state != TaskState::Done);
    index.update(id, brief(state, 0, 1, 0), after.map(|other| ((*other).into(), true)).collect());
}

/// The numbers of blocked and of stuck tasks.
fn held_up(index: &mut QueueIndex) -> (u64, u64) {
    let activity = index.activity_of("q", 0);
    (activity.blocked, activity.stuck)
}

#[test]
fn a_failure_makes_all_later_tasks_stuck_until_it_is_retried() {
    let mut index = QueueIndex::default();
    for (id, after) in [("d", &["b", "c"][..]), ("b", &["a"]), ("c", &["a"]), ("a", &[])] {
        put(&mut index, id, TaskState::Pending, after);
    }
    assert_eq!((held_up(&mut index), drain(&mut index, 0)), ((3, 0), vec!["a".to_owned()]));
    put(&mut index, "a", TaskState::Failed, &[]);
    assert_eq!(held_up(&mut index), (3, 3));
    assert_eq!(["a", "b"].map(|id| index.blocker(id).unwrap().to_string()), ["a (failed)", "b (stuck)"]);
    let roots = index.root_blockers(["a", "d", "c", "unknown"]);
    let roots = Vec::from_iter(roots.iter().map(|(id, root)| format!("{id}: {root}")));
    assert_eq!(roots, ["c: a (failed)", "d: a (failed)"]);
    put(&mut index, "a", TaskState::Pending, &[]);
    assert_eq!(held_up(&mut index), (3, 0));
    put(&mut index, "a", TaskState::Done, &[]);
    put(&mut index, "b", TaskState::Done, &["a"]);
    assert_eq!((held_up(&mut index), drain(&mut index, 0)), ((1, 0), vec!["c".to_owned()]));
}

#[test]
fn a_prerequisite_is_offered_for_deletion_only_when_its_dependents_are_done() {
    let mut index = QueueIndex::default();
    let deletable = |index: &QueueIndex| index.finished().flat_map(|(.., ids)| ids).collect::<Vec<_>>().join(" ");
    put(&mut index, "a", TaskState::Done, &[]);
    assert_eq!(deletable(&index), "a");
    for (state, expected) in [(TaskState::Running, ""), (TaskState::Failed, "b"), (TaskState::Done, "a b")] {
        put(&mut index, "b", state, &["a"]);
        assert_eq!(deletable(&index), expected, "{state}");
    }
}

/// The expected counts are worked out anew after each change, from the definitions. The changes also make circles.
#[test]
fn the_counts_follow_from_the_tasks_in_any_order_of_changes() {
    const IDS: [&str; 5] = ["a", "b", "c", "d", "e"];
    let mut index = QueueIndex::default();
    let mut tasks = BTreeMap::new();
    let mut dice = 1_u64;
    let mut roll = |sides: usize| {
        dice = dice.wrapping_mul(0xd134_2543_de82_ef95).wrapping_add(1);
        (dice >> 40) as usize % sides
    };
    for _ in 0..5_000 {
        let id = IDS[roll(5)];
        let kept = tasks.remove(id).filter(|_| roll(4) > 0).map(|(_, after)| after);
        let after: Vec<&str> = kept.unwrap_or_else(|| IDS.into_iter().filter(|_| roll(5) == 0).collect());
        match TaskState::ALL.into_iter().chain([TaskState::Pending; 5]).nth(roll(12)) {
            Some(state) => {
                put(&mut index, id, state, &after);
                tasks.insert(id, (state, after));
            }
            None => index.update(id, None, Edges::new()),
        }
        let done = BTreeSet::from_iter(tasks.iter().filter(|(_, it)| it.0 == TaskState::Done).map(|(id, _)| *id));
        let mut can_end = done.clone();
        for (id, (state, after)) in IDS.iter().flat_map(|_| &tasks) {
            if !state.is_finished() && after.iter().all(|other| can_end.contains(other)) {
                can_end.insert(*id);
            }
        }
        let waiting_for = |good: &BTreeSet<&str>| {
            let pending = tasks.values().filter(|(state, _)| *state == TaskState::Pending);
            pending.filter(|(_, after)| !after.iter().all(|other| good.contains(other))).count() as u64
        };
        assert_eq!(held_up(&mut index), (waiting_for(&done), waiting_for(&can_end)), "{tasks:?}");
    }
    IDS.into_iter().for_each(|id| index.update(id, None, Edges::new()));
    assert!(index.is_empty());
}

#[test]
fn a_claim_has_no_blocked_task_to_skip() {
    let mut index = QueueIndex::default();
    (0..1_000).for_each(|n| put(&mut index, &n.to_string(), TaskState::Pending, &["free"]));
    put(&mut index, "free", TaskState::Pending, &[]);
    assert_eq!(drain(&mut index, 0), ["free"]);
    let ready: usize = index.queues["q"].ready.counts().map(|(_, count)| count).sum();
    assert_eq!((ready, index.queues["q"].later.len()), (1, 0));
}
