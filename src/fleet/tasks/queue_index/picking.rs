//! Picks the task that a worker gets next: the first one of its queues that fits.
//!
//! The ready tasks of a queue are grouped by their *shape*, which is what they require. So a pick looks at each shape
//! once, and never at the tasks that do not fit.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use folkmoot_base::requirements::Requirements;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::contention::{Proposer, Share, head_start_ms};
use super::{IndexedQueue, IndexedTask, QueueIndex, QueueSortKey};
use crate::host::Host;
use crate::tasks::attempts::own_name;
use crate::tasks::fit::Offer;
use crate::tasks::offline::{Rivals, reached_hosts};
use crate::tasks::{COLLECTION, Task, TaskError};
use crate::workers::{Resources, Withheld};

/// In a contended queue, a node looks for a task of its share among this many of the first ones.
const CONTENDED_CHOICE: usize = 512;
/// A node prepares up to this many of its next tasks, and two more for each claim that is under way.
const AHEAD_IN_STREAK: usize = 16;
const AHEAD_MAX: usize = 128;
/// It prepares none if its last pick is older than this, because other nodes would probably take them.
const AHEAD_MS: u64 = 1_000;
/// A node without a quorum chooses among this many of the first offline tasks.
const OFFLINE_CHOICE: usize = 64;
/// When pools have had to pass over a task for this long, one of them keeps room for it. That one may be stuck with
/// long tasks, so another joins it each time that the wait has doubled.
pub const PATIENCE_MS: u64 = 30_000;
/// A pool checks this often whether it is the one that keeps room.
const CHOICE_EVERY_MS: u64 = 1_000;
/// A pool keeps no more room for a task when its workers have not asked for it for this long.
const FORGOTTEN_MS: u64 = 2 * PATIENCE_MS;

/// A task's place in its queue, and its id.
pub(super) type Place = (QueueSortKey, Arc<str>);

/// What a task requires, and whether it goes on without a quorum.
pub(super) type Shape = (Arc<Requirements>, bool);

/// The tasks of one queue that can be handed out, by shape and in order. No set is empty.
#[derive(Debug, Default)]
pub(super) struct ReadyTasks(BTreeMap<Shape, BTreeSet<Place>>);

impl ReadyTasks {
    pub fn insert(&mut self, id: Arc<str>, task: &IndexedTask) {
        self.0.entry(task.shape()).or_default().insert((task.sort_key, id));
    }

    pub fn remove(&mut self, id: &Arc<str>, task: &IndexedTask) {
        let shape = task.shape();
        if self.0.get_mut(&shape).is_some_and(|all| all.remove(&(task.sort_key, id.clone())) && all.is_empty()) {
            self.0.remove(&shape);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// What the tasks of each shape require, and their number.
    pub fn counts(&self) -> impl Iterator<Item = (&Requirements, usize)> {
        self.0.iter().map(|((wanted, _), all)| (&**wanted, all.len()))
    }

    fn contains(&self, id: &Arc<str>, task: &IndexedTask) -> bool {
        self.0.get(&task.shape()).is_some_and(|all| all.contains(&(task.sort_key, id.clone())))
    }
}

/// The first task that a pool has had to pass over, because its other tasks left too little room.
#[derive(Clone, Debug)]
pub(super) struct PassedOver {
    place: Place,
    since_ms: u64,
    seen_ms: u64,
    chosen_ms: u64,
    /// True once later tasks get only what this one does not need.
    keeps_room: bool,
}

/// Says when this node prepares its next tasks of a queue.
#[derive(Debug, Default)]
pub(super) struct Lookahead {
    picked_ms: Option<u64>,
    /// After this many picks, half of the prepared tasks are left.
    picks_left: usize,
    /// The picks since the last pause or loss. A member without a vote cannot see that another node has prepared the
    /// same tasks, so it must prepare only a few until it knows its rivals.
    streak: usize,
}

impl Lookahead {
    fn is_due_at_pick(&mut self, now_ms: u64) -> bool {
        let is_busy = self.picked_ms.replace(now_ms).is_some_and(|last_ms| now_ms < last_ms + AHEAD_MS);
        self.picks_left = self.picks_left.saturating_sub(1);
        self.streak = if is_busy { self.streak + 1 } else { 0 };
        is_busy && self.picks_left == 0
    }
}

/// What a claim asks the index for.
pub(in crate::tasks) struct Wish<'a> {
    pub queues: &'a [String],
    pub worker: &'a str,
    /// True if this node has no quorum, and hands out offline tasks by itself.
    pub is_offline: bool,
    /// The tasks that this claim has tried in vain.
    pub shunned: &'a BTreeSet<String>,
    /// An attempt whose resources count as free.
    pub finished: Option<&'a str>,
}

/// A task that the index hides from other requests until [`QueueIndex::put_back`].
#[derive(Debug)]
pub(in crate::tasks) struct Pick {
    pub id: String,
    /// The pool from which the task takes resources, if it needs any.
    pub pool: Option<String>,
    pub turn: Turn,
    /// True if the claim should give up as soon as another node asks for the same task.
    pub yields: bool,
}

/// Says which node has the most right to a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::tasks) enum Turn {
    Own,
    /// Another node, which has had enough time to take it.
    Missed,
    Others,
}

impl Pick {
    /// A task that the caller has named, and that takes no resources.
    pub fn named(id: String) -> Self {
        Self { id, pool: None, turn: Turn::Others, yields: false }
    }
}

impl QueueIndex {
    /// True if a task of the queue is due.
    pub(in crate::tasks) fn has_ready(&mut self, queue: &str, now_ms: u64) -> bool {
        let Some(pending) = self.queues.get_mut(queue) else { return false };
        pending.move_due(now_ms, &self.tasks);
        !pending.ready.is_empty()
    }

    /// Picks a task that is due and fits the worker. Normally that is the first one. Where nodes would collide, it is a
    /// later one of the same priority. Now and then, this also lets the node prepare the tasks that it will pick next.
    pub(in crate::tasks) fn pick<H: Host>(&mut self, host: &H, wish: &Wish<'_>) -> Option<Pick> {
        let now_ms = host.now().mono_ms();
        wish.queues.iter().for_each(|queue| _ = self.has_ready(queue, now_ms));
        let has_requirements = self.shapes(wish).any(|(wanted, _)| !wanted.is_empty());
        let offer =
            if has_requirements { host.read_replica(|it| Offer::of(it, wish.worker)) } else { Offer::default() };
        let free = offer.room.less(&self.admissions.used(&offer.pool, wish.finished));
        let kept = has_requirements.then(|| self.task_to_keep_room_for(host, wish, &offer, &free)).flatten();
        let first = self.fitting(wish, &offer, &free, kept.as_ref()).next()?.1.clone();
        let own_name = || host.read_replica(own_name).unwrap_or_default();
        let mut share = self.share(wish, own_name, now_ms);
        let is_in_order = share.is_none() && !wish.is_offline;
        let rival = is_in_order.then(|| host.read_replica(|replica| replica.rival_for(&name_of(&first)))).flatten();
        if rival.is_some_and(|rival| rival.has_won) {
            self.note_lost(host, wish.queues, &first);
            share = self.share(wish, own_name, now_ms);
        }

        let fitting = || self.fitting(wish, &offer, &free, kept.as_ref());
        let (id, turn) = if wish.is_offline {
            let (id, is_own_turn) = self.choose_offline(host, wish, fitting())?;
            (id, if is_own_turn { Turn::Own } else { Turn::Others })
        } else if let Some(share) = &share {
            host.read_replica(|replica| {
                self.choose_in_share(wish, fitting(), share, |id| proposer(replica, id), now_ms)
            })?
        } else {
            // The ballot of an older task is probably that of a node which has prepared it, and has no worker for it.
            let age_ms = now_ms.saturating_sub_signed(self.tasks[&first].since_ms);
            let is_being_claimed = rival.is_some_and(|rival| age_ms < head_start_ms(rival.round_trip_ms));
            (&*first, if is_being_claimed { Turn::Others } else { Turn::Own })
        };
        let id = id.to_owned();
        let wanted = self.tasks[id.as_str()].requires.clone();
        let ballots_are_new = share.is_some() || self.is_untouched(&id);
        let yields = host.read_replica(|replica| may_yield(replica, &id, ballots_are_new));
        let pick = Pick { turn, yields, ..self.hide(host, id, &offer, &wanted.needs) };

        if turn != Turn::Others && !wish.is_offline && self.note_pick(&pick, now_ms) {
            let fitting = self.fitting(wish, &offer, &free, kept.as_ref());
            let names = host.read_replica(|replica| {
                let upcoming = self.upcoming(&pick, fitting, share.as_ref(), |id| proposer(replica, id), now_ms);
                Vec::from_iter(upcoming.into_iter().map(name_of))
            });
            if let Some(queue) = self.queues.get_mut(&self.tasks[pick.id.as_str()].queue) {
                queue.lookahead.picks_left = names.len() / 2;
            }
            host.prepare_ahead(names);
        }
        Some(pick)
    }

    /// The share of this node in the first of the queues that is contended.
    pub(super) fn share(&mut self, wish: &Wish<'_>, own_name: impl Fn() -> String, now_ms: u64) -> Option<Share> {
        wish.queues.iter().find_map(|queue| self.queues.get_mut(queue)?.contention.share(&own_name, now_ms))
    }

    /// True if no worker has been at work in the task's queue since the task is ready. Then no node has had a reason to
    /// ask the voters about it, unless it is claiming the task right now.
    fn is_untouched(&self, id: &str) -> bool {
        let task = &self.tasks[id];
        !task.is_counted && self.queues.get(&task.queue).is_some_and(|queue| queue.worked_ms < Some(task.since_ms))
    }

    /// Returns true if it is time to prepare further tasks.
    pub(super) fn note_pick(&mut self, pick: &Pick, now_ms: u64) -> bool {
        let Some((id, task)) = self.tasks.get_key_value(pick.id.as_str()) else { return false };
        let Some(queue) = self.queues.get_mut(&task.queue) else { return false };
        if pick.turn == Turn::Own {
            queue.contention.note_own_pick(&(task.sort_key, id.clone()), now_ms);
        }
        queue.lookahead.is_due_at_pick(now_ms)
    }

    /// The tasks that this node should prepare, because it will pick them next.
    fn upcoming<'a>(
        &self,
        pick: &Pick,
        fitting: impl Iterator<Item = &'a Place>,
        share: Option<&Share>,
        proposer: impl Fn(&str) -> Proposer,
        now_ms: u64,
    ) -> Vec<&'a str> {
        let streak = self.queues.get(&self.tasks[pick.id.as_str()].queue).map_or(0, |queue| queue.lookahead.streak);
        let wanted = ((streak / 2).min(AHEAD_IN_STREAK) + 2 * self.busy.len()).min(AHEAD_MAX);
        let Some(share) = share else { return fitting.take(wanted).map(|(_, id)| &**id).collect() };
        let choice = Vec::from_iter(fitting.take(CONTENDED_CHOICE).map(|place| (place, proposer(&place.1))));
        // The others leave prepared tasks alone. So all nodes finish together only if each prepares less near the end.
        let wanted = wanted.min((share.part_of(choice.len()) / 2).max(2 * self.busy.len()));
        let (own, others): (Vec<_>, Vec<_>) = choice.into_iter().partition(|(place, by)| share.includes(place, *by));
        let is_free = |((_, id), by): &(&Place, Proposer)| {
            *by == Proposer::Nobody && share.has_waited_for(id, *by, self.tasks[id].since_ms, now_ms)
        };
        let free = others.into_iter().rev().filter(is_free);
        own.into_iter().chain(free).take(wanted).map(|((_, id), _)| &**id).collect()
    }

    /// Picks one particular task, or says why it does not fit the worker.
    pub(in crate::tasks) fn pick_task<H: Host>(
        &mut self,
        host: &H,
        task: &Task,
        worker: &str,
    ) -> Result<Pick, TaskError> {
        let offer = host.read_replica(|replica| Offer::of(replica, worker));
        if self.busy.contains(&task.id) {
            return Err(TaskError::Contended(task.id.clone()));
        }
        offer.check(&task.requires, &self.used_by_tasks(&offer.pool))?;
        Ok(self.hide(host, task.id.clone(), &offer, &task.requires.needs))
    }

    fn hide<H: Host>(&mut self, host: &H, id: String, offer: &Offer, needs: &Resources) -> Pick {
        self.busy.insert(id.clone());
        let pool = (!needs.is_empty()).then(|| offer.pool.clone());
        if pool.is_some() && !host.planted(Mutant::PicksNotCounted) {
            self.admissions.pick(&id, &offer.pool, needs);
        }
        Pick { pool, ..Pick::named(id) }
    }

    /// Offers a task again after an attempt to claim it.
    pub(in crate::tasks) fn put_back(&mut self, id: &str) {
        self.busy.remove(id);
        self.admissions.put_back(id);
    }

    /// Marks the queues of a claim as contended, because another node has won this task or is about to.
    pub(in crate::tasks) fn note_lost<H: Host>(&mut self, host: &H, queues: &[String], id: &str) {
        let now_ms = host.now().mono_ms();
        let rival = host.read_replica(|replica| {
            let rival = replica.rival_for(&name_of(id))?;
            Some((replica.members().get(&rival.node)?.name.clone(), rival.round_trip_ms))
        });
        for name in queues {
            let Some(queue) = self.queues.get_mut(name) else { continue };
            if let Some((rival, round_trip_ms)) = &rival {
                queue.contention.note_rival(rival, *round_trip_ms, now_ms);
            }
            queue.contention.note_loss(now_ms);
            // The next tasks of this node are other ones now.
            (queue.lookahead.picks_left, queue.lookahead.streak) = (0, 0);
        }
    }

    pub(in crate::tasks) fn note_claim_time(&mut self, queue: &str, took_ms: u64) {
        if let Some(queue) = self.queues.get_mut(queue) {
            queue.contention.note_claim_time(took_ms);
        }
    }

    /// Names another node if only that one can give the worker some ready tasks of these queues.
    pub fn refers_elsewhere<H: Host>(&self, host: &H, queues: &[String], worker: &str) -> Option<Withheld> {
        let wish = Wish { queues, worker, is_offline: false, shunned: &BTreeSet::new(), finished: None };
        let mut with_needs = self.shapes(&wish).map(|(wanted, _)| wanted).filter(|it| !it.needs.is_empty()).peekable();
        with_needs.peek()?;
        let offer = host.read_replica(|replica| Offer::of(replica, worker));
        with_needs.find_map(|wanted| offer.refers_elsewhere(wanted))
    }

    fn queues_of<'a>(&'a self, wish: &Wish<'a>) -> impl Iterator<Item = &'a IndexedQueue> + use<'a> {
        wish.queues.iter().filter_map(|queue| self.queues.get(queue))
    }

    /// Each shape that the claim could get, with its ready tasks.
    fn shapes<'a>(
        &'a self,
        wish: &Wish<'a>,
    ) -> impl Iterator<Item = (&'a Requirements, &'a BTreeSet<Place>)> + use<'a> {
        let only_offline = wish.is_offline;
        let shapes = self.queues_of(wish).flat_map(|queue| &queue.ready.0);
        shapes
            .filter(move |((_, is_offline), _)| *is_offline || !only_offline)
            .map(|((wanted, _), all)| (&**wanted, all))
    }

    /// The tasks that fit into `free`, in order, and only those of the highest priority. The tasks after `kept`
    /// must leave room for that one.
    pub(super) fn fitting<'a>(
        &'a self,
        wish: &Wish<'a>,
        offer: &Offer,
        free: &Resources,
        kept: Option<&'a Place>,
    ) -> impl Iterator<Item = &'a Place> + use<'a> {
        let spare = kept.map_or_else(|| free.clone(), |(_, id)| free.less(&self.tasks[id].requires.needs));
        let shapes = self.shapes(wish).filter(|(wanted, _)| free.covers(&wanted.needs) && offer.has_room_for(wanted));
        let shunned = wish.shunned;
        let lists = shapes.map(|(wanted, all)| {
            let last = kept.filter(|_| !spare.covers(&wanted.needs));
            let allowed = all.iter().take_while(move |place| last.is_none_or(|last| *place <= last));
            allowed.filter(move |(_, id)| !self.busy.contains(&**id) && !shunned.contains(&**id))
        });
        let mut merged = merged(lists.collect()).peekable();
        let urgency = merged.peek().map(|((urgency, _), _)| *urgency);
        merged.take_while(move |((of, _), _)| Some(*of) == urgency)
    }

    /// Chooses a task of a contended queue: the first of this node's share, if there is one.
    pub(super) fn choose_in_share<'a>(
        &'a self,
        wish: &Wish<'a>,
        fitting: impl Iterator<Item = &'a Place>,
        share: &Share,
        proposer: impl Fn(&str) -> Proposer,
        now_ms: u64,
    ) -> Option<(&'a str, Turn)> {
        // The others leave a node its share only once it has won a task. Until then, it has to get out of their way.
        let wanted = 4_usize.saturating_pow(wish.shunned.len().saturating_sub(1) as u32);
        let mut own = Vec::new();
        let mut others = Vec::new();
        for place in fitting.take(CONTENDED_CHOICE) {
            if share.includes(place, proposer(&place.1)) {
                own.push(&*place.1)
            } else {
                others.push(&*place.1)
            }
            if own.len() == wanted {
                break;
            }
        }
        if let Some(id) = own.pop() {
            return Some((id, Turn::Own));
        }
        // The other nodes take their tasks from the front.
        match others
            .iter()
            .copied()
            .rfind(|id| share.has_waited_for(id, proposer(id), self.tasks[*id].since_ms, now_ms))
        {
            Some(id) => Some((id, Turn::Missed)),
            None => Some((others.pop()?, Turn::Others)),
        }
    }

    fn choose_offline<'a, H: Host>(
        &'a self,
        host: &H,
        wish: &Wish<'a>,
        fitting: impl Iterator<Item = &'a Place>,
    ) -> Option<(&'a str, bool)> {
        let now_ms = host.now().mono_ms();
        let age_ms = |since_ms: i64| now_ms.saturating_sub_signed(since_ms);
        let idle_ms =
            |name: &str| self.queues_of(wish).filter_map(|it| it.serving_hosts.get(name)).max().copied().map(age_ms);
        let (here, reached) = host.read_replica(|replica| (own_name(replica), reached_hosts(replica)));
        let first = fitting.take(OFFLINE_CHOICE).map(|(_, id)| (&**id, age_ms(self.tasks[id].since_ms)));
        Rivals::new(&here?, &reached, idle_ms).choose(first)
    }

    /// Notes the first task that the pool has to pass over. Returns it if the pool keeps room for it.
    fn task_to_keep_room_for<H: Host>(
        &mut self,
        host: &H,
        wish: &Wish<'_>,
        offer: &Offer,
        free: &Resources,
    ) -> Option<Place> {
        let now_ms = host.now().mono_ms();
        let too_large =
            self.shapes(wish).filter(|(wanted, _)| !free.covers(&wanted.needs) && offer.has_room_for(wanted));
        let first = too_large.filter_map(|(_, all)| all.first()).min().cloned();
        let is_still_waiting = |known: &PassedOver| {
            let task = self.tasks.get(&known.place.1).filter(|task| offer.has_room_for(&task.requires));
            let is_ready = |task: &IndexedTask| {
                self.queues.get(&task.queue).is_some_and(|it| it.ready.contains(&known.place.1, task))
            };
            task.is_some_and(is_ready) && now_ms <= known.seen_ms + FORGOTTEN_MS
        };
        let known = self.passed_over.get(&offer.pool).cloned().filter(is_still_waiting);
        let new = |place| PassedOver { place, since_ms: now_ms, seen_ms: now_ms, chosen_ms: 0, keeps_room: false };
        let Some(mut passed) = known.or_else(|| first.clone().map(new)) else {
            self.passed_over.remove(&offer.pool);
            return None;
        };
        // The time goes on for an earlier task, or a stream of them would keep all of them waiting.
        if let Some(first) = first.filter(|first| *first <= passed.place) {
            (passed.place, passed.seen_ms) = (first, now_ms);
        }
        if !passed.keeps_room && now_ms >= passed.chosen_ms + CHOICE_EVERY_MS {
            passed.chosen_ms = now_ms;
            passed.keeps_room = self.is_chosen(host, &offer.pool, &passed.place.1, now_ms - passed.since_ms);
        }
        let kept = passed.keeps_room.then(|| passed.place.clone());
        self.passed_over.insert(offer.pool.clone(), passed);
        kept
    }

    /// True if this pool is one of those that keep room for a task. Each node finds the same ones: a hash orders the
    /// pools that could take the task, and that are busy with its queue.
    fn is_chosen<H: Host>(&self, host: &H, pool: &str, id: &str, waited_ms: u64) -> bool {
        let Some(others) = (waited_ms / PATIENCE_MS).checked_ilog2().filter(|_| !host.planted(Mutant::RoomNotKept))
        else {
            return false;
        };
        let task = &self.tasks[id];
        let place = |pool: &str| xxh3_64_with_seed(pool.as_bytes(), xxh3_64(id.as_bytes()));
        let could_take =
            |other: &&str| host.read_replica(|replica| Offer::of(replica, other)).could_take(&task.requires);
        let mut before =
            self.admissions.pools(Some(&task.queue)).filter(|other| place(other) < place(pool)).filter(could_take);
        before.nth(others as usize).is_none()
    }
}

fn name_of(id: &str) -> String {
    format!("{COLLECTION}/{id}")
}

fn proposer(replica: &Replica, id: &str) -> Proposer {
    match replica.consensus().last_proposer(&name_of(id)) {
        None if replica.consensus().is_voter(&replica.id().node) => Proposer::Nobody,
        None => Proposer::Unseen,
        Some(node) if node == replica.id().node => Proposer::ThisNode,
        Some(_) => Proposer::OtherNode,
    }
}

fn may_yield(replica: &Replica, id: &str, ballots_are_new: bool) -> bool {
    // Two nodes that kept yielding the same task to each other would never get it.
    if proposer(replica, id) == Proposer::OtherNode {
        return false;
    }
    // A member without a vote cannot tell a rival from an old ballot, which is no reason to leave the exact order.
    ballots_are_new || replica.consensus().is_voter(&replica.id().node)
}

/// Merges sorted lists. It reads no more of them than its caller takes.
fn merged<'a>(mut lists: Vec<impl Iterator<Item = &'a Place>>) -> impl Iterator<Item = &'a Place> {
    let mut heads =
        BinaryHeap::from_iter(lists.iter_mut().enumerate().filter_map(|(n, list)| Some(Reverse((list.next()?, n)))));
    std::iter::from_fn(move || {
        let Reverse((place, n)) = heads.pop()?;
        heads.extend(lists[n].next().map(|next| Reverse((next, n))));
        Some(place)
    })
}
