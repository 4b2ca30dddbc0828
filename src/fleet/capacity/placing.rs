//! Reserves and releases capacity on workers. To *place* a thing, such as a VM, is to reserve capacity for it. A node
//! does so within its *right*, the share of the worker's capacity that a quorum has granted to it, so only a change of
//! the rights needs a quorum.

use std::sync::Arc;
use std::time::Duration;

pub use folkmoot_base::capacity::{Reclaimed, Released};
use folkmoot_core::clock::ReplicaId;
use folkmoot_core::document::decided::latest_decision;
use folkmoot_core::document::{Address, AddressError, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;

use super::accounts::SharedAccount;
use super::unreserved::check_room;
use super::usage::{drop_cell, placed};
use super::{
    Amounts, COLLECTION, Capacity, CapacityError, ESCROW, Escrow, EscrowAccount, Placed, RECALLS, RESOURCES_MAX,
    check_thing,
};
use crate::arrival::wait_for_earlier_writes;
use crate::deciding::DecideError;
use crate::host::{Host, locked};
use crate::workers::{admit, declared_capacity};
use crate::write::WriteError;

/// The maximum number of attempts to increase a right for one placement. Other placements may use up the increase.
const TRIES_MAX: usize = 8;
/// The maximum number of things that are dropped from one worker in one round.
const DROPPED_AT_ONCE: usize = 64;
/// The time after which a node gives back the unused part of an idle right. A right is idle while less than half of it
/// is used.
const IDLE: Duration = Duration::from_secs(60);
/// A placement waits this long for pending releases, and for the rights that it has recalled. The other nodes look twice
/// a second.
const RECALL_WAIT: Duration = Duration::from_secs(3);
pub(super) const RECALL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the capacity of the cluster's workers. It sets their limits, and reserves and releases resources for
/// things such as VMs.
#[derive(Clone, Debug)]
pub struct Capacities<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
}

impl<H: Host> Capacities<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H) -> Self {
        Self { host }
    }

    /// The capacity as this node knows it.
    pub fn read(&self, worker: &str) -> Result<Capacity, CapacityError> {
        self.host.if_intact(|| self.read_with_version(worker)).map_err(WriteError::from)?.map(|(capacity, _)| capacity)
    }

    /// Like [`Capacities::read`], and also returns the version of the decision.
    pub(super) fn read_with_version(&self, worker: &str) -> Result<(Capacity, u64), CapacityError> {
        let address = address(worker)?;
        self.host.read_replica(|replica| capacity_in(replica, worker, &address))
    }

    /// Asks a quorum to end all limits, rights and reservations of a worker that no longer exists.
    pub async fn clear(&self, worker: &str) -> Result<(), CapacityError> {
        self.decide(worker, |_, _| Ok(Escrow::default())).await.map(drop)
    }

    /// Like [`Capacities::read`]. If the worker has only declared a capacity so far, a quorum first makes that its
    /// limits.
    pub async fn read_enforced(&self, worker: &str) -> Result<Capacity, CapacityError> {
        let read = self.read(worker);
        let address = address(worker)?;
        let declared = self.host.read_replica(|replica| declared_capacity(replica, worker));
        // A document from version 0.2 can declare more kinds of resources. Those of VMs come first.
        let (of_vms, others): (Vec<_>, Vec<_>) =
            declared.0.into_iter().partition(|(resource, _)| ["cpus", "memory_mb"].contains(&resource.as_str()));
        let limits: Amounts = of_vms.into_iter().chain(others).take(RESOURCES_MAX).collect();
        let has_limits = |escrow: &Escrow| escrow.limits.iter().next().is_some();
        if limits.iter().next().is_none() || read.as_ref().is_ok_and(|read| has_limits(&read.escrow)) {
            return read;
        }
        self.host.read_replica(|replica| replica.membership().check_quorum()).map_err(DecideError::from)?;
        if read.is_err() {
            self.host.write_with(|_| vec![(address, Write::Upsert(Vec::new()))])?;
        }
        // The voters may know limits that this node lacks. Without a document, they are those of a deleted capacity.
        let is_new =
            read.is_err() && self.host.read_replica(|replica| replica.membership().is_up_to_date(self.host.now()));
        let next = |_, escrow: &Escrow| match has_limits(escrow) && !(is_new && escrow.allotted().is_nothing()) {
            true => Ok(escrow.clone()),
            false => escrow.set_limits(&limits),
        };
        self.decide(worker, next).await?;
        self.read(worker)
    }

    /// Places a thing on a worker, or changes its size. If this node's right is too small, the node asks a quorum for
    /// more, and if necessary asks the other nodes for their unused rights. The function returns
    /// after the placement is on this node's disk.
    pub async fn place(&self, worker: &str, thing: &str, amounts: &Amounts) -> Result<Placed, CapacityError> {
        self.place_as(worker, thing, amounts, false).await
    }

    /// Like [`Capacities::place`], for the start of a VM. The upkeep releases such a placement once the VM does not run
    /// on the worker. If somebody has reserved more for the VM by hand through this process, that stays.
    pub(crate) async fn place_for_run(
        &self,
        worker: &str,
        thing: &str,
        amounts: &Amounts,
    ) -> Result<Placed, CapacityError> {
        let me = self.me().to_string();
        let is_by_hand =
            |placed: &Placed| placed.thing == thing && placed.by == me && !placed.settled && !placed.for_run;
        let by_hand = self.read(worker)?.placements().0.into_iter().find(is_by_hand);
        let surplus = by_hand.map(|placed| placed.amounts.minus(amounts)).unwrap_or_default();
        self.place_as(worker, thing, &amounts.plus(&surplus), true).await
    }

    async fn place_as(
        &self,
        worker: &str,
        thing: &str,
        amounts: &Amounts,
        for_run: bool,
    ) -> Result<Placed, CapacityError> {
        address(worker)?;
        check_thing(thing)?;
        let read = self.read_enforced(worker).await?;
        // A drained worker keeps its things. So a client can repeat a request, or change a size.
        if let Err(withheld) = admit(&self.host, worker).await
            && self.read(worker)?.placements().0.iter().all(|placed| placed.thing != thing)
        {
            return Err(withheld.into());
        }
        // A placement for a run ends by itself, so it cannot stand in for one that must stay.
        let is_same =
            |placed: &Placed| placed.thing == thing && placed.amounts == *amounts && (for_run || !placed.for_run);
        if let Some(placed) = self.find_repeated(worker, is_same).await? {
            return Ok(placed);
        }
        let deadline = self.host.monotonic_now() + RECALL_WAIT;
        let placed = self.place_anew(worker, thing, amounts, for_run, deadline).await;
        let lacks_room = matches!(placed, Err(CapacityError::NoRoom { .. } | CapacityError::Occupied { .. }));
        if lacks_room && self.wait_for_pending_releases(&read, deadline).await? {
            return self.place_anew(worker, thing, amounts, for_run, deadline).await;
        }
        placed
    }

    /// Makes a new placement. If this replica's right is too small, it first gets a larger one.
    async fn place_anew(
        &self,
        worker: &str,
        thing: &str,
        amounts: &Amounts,
        for_run: bool,
        deadline: H::Time,
    ) -> Result<Placed, CapacityError> {
        let held = self.shared_account(worker)?;
        for _ in 0..TRIES_MAX {
            match self.try_place(worker, &held, thing, amounts, for_run)? {
                Some(placed) => {
                    self.host.wait_durable().await?;
                    return Ok(placed);
                }
                None => {
                    let asked = self.request_right(worker, &held, thing, amounts).await;
                    if let Err(CapacityError::NoRoom { resource, needed, free, .. }) = &asked
                        && self.recall(worker, &held, resource, needed.saturating_sub(*free), deadline).await?
                    {
                        continue;
                    }
                    asked?;
                }
            }
        }
        Err(CapacityError::Contended(worker.to_owned()))
    }

    /// Waits until the releases that were pending in `read` are confirmed, because the caller may count on their room.
    /// Returns false if there were none that could be confirmed.
    async fn wait_for_pending_releases(&self, read: &Capacity, deadline: H::Time) -> Result<bool, CapacityError> {
        let me = self.me().to_string();
        let has_quorum = self.host.read_replica(|replica| replica.membership().has_quorum());
        let can_be_confirmed = |placed: &Placed| match placed.settled {
            true => has_quorum,
            false => placed.by == me || self.is_live_peer(&placed.by),
        };
        let (mut pending, _) = read.placements();
        pending.retain(|placed| read.is_asked_to_drop(placed) && can_be_confirmed(placed));
        if pending.is_empty() {
            return Ok(false);
        }
        while self.host.monotonic_now() < deadline
            && self.read(&read.worker)?.placements().0.iter().any(|placed| pending.contains(placed))
        {
            self.host.sleep(RECALL_POLL_INTERVAL).await;
        }
        Ok(true)
    }

    fn is_live_peer(&self, replica: &str) -> bool {
        let Ok(id) = replica.parse::<ReplicaId>() else { return false };
        self.host.read_replica(|here| id != here.id() && here.membership().is_live(&id))
    }

    /// Asks the other replicas to give back their unused rights, if those that can answer have the `missing` amount.
    /// Returns true if they have done so before the deadline.
    async fn recall(
        &self,
        worker: &str,
        held: &SharedAccount<H::Time>,
        resource: &str,
        missing: u64,
        deadline: H::Time,
    ) -> Result<bool, CapacityError> {
        let read = self.read(worker)?;
        if read.unspent_by(|by| self.is_live_peer(by)).get(resource) < missing || self.host.monotonic_now() >= deadline
        {
            return Ok(false);
        }
        let recalls = read.recalls.wrapping_add(1);
        *locked(&held.recalls) = recalls;
        self.host.edit(&address(worker)?, vec![Edit::Set { field: RECALLS.into(), value: recalls.into() }])?;
        let wanted = read.escrow.free().get(resource) + missing;
        while self.host.monotonic_now() < deadline {
            self.host.sleep(RECALL_POLL_INTERVAL).await;
            if self.read(worker)?.escrow.free().get(resource) >= wanted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the same placement among those of other nodes, and of earlier processes of this node, so that the thing is
    /// not placed twice.
    async fn find_repeated(
        &self,
        worker: &str,
        is_same: impl Fn(&Placed) -> bool,
    ) -> Result<Option<Placed>, CapacityError> {
        let me = self.me().to_string();
        let find = |capacity: &Capacity| {
            let is_so = |placed: &Placed| {
                is_same(placed) && (placed.settled || placed.by != me) && !capacity.is_asked_to_drop(placed)
            };
            capacity.placements().0.into_iter().filter(is_so).min_by_key(|placed| placed.settled)
        };
        if find(&self.read(worker)?).is_none() {
            return Ok(None);
        }
        // The placement may have been released before this request, and then the caller would get nothing.
        wait_for_earlier_writes(&self.host).await;
        if !self.host.read_replica(|replica| replica.membership().has_caught_up()) {
            return Ok(None);
        }
        let found = find(&self.read(worker)?);
        if found.as_ref().is_none_or(|placed| !placed.settled) {
            return Ok(found);
        }
        // Only the voters know whether a settled placement still exists.
        if !self.host.read_replica(|replica| replica.membership().has_quorum()) {
            return Ok(None);
        }
        let (_, escrow) = self.decide(worker, |_, escrow| Ok(escrow.clone())).await?;
        // A release may have arrived while the voters were asked.
        let mut capacity = self.read(worker)?;
        capacity.escrow = escrow;
        Ok(find(&capacity))
    }

    /// Checks, writes and records a placement in one step. Returns `None` if the right is too small.
    fn try_place(
        &self,
        worker: &str,
        held: &SharedAccount<H::Time>,
        thing: &str,
        amounts: &Amounts,
        for_run: bool,
    ) -> Result<Option<Placed>, CapacityError> {
        let mut account = locked(&held.account);
        let (capacity, version) = self.read_with_version(worker)?;
        account.on_replicated_decision(version, &capacity.escrow);
        account.forget_missing(&capacity);
        // While the index is locked, this node picks no task for the room that it is about to reserve.
        let mut index = locked(self.host.queue_index());
        index.refresh(&self.host);
        let tasks =
            if self.host.planted(Mutant::TasksNotCounted) { Default::default() } else { index.used_by_tasks(worker) };
        self.host.read_replica(|replica| check_room(replica, &capacity, thing, amounts, &tasks))?;
        if !account.shortfall(thing, amounts)?.is_nothing() {
            return Ok(None);
        }
        // A thing that is placed again gets a new number, because an unreachable node may have asked to drop the old
        // placement.
        let placement = account.next_placement(thing, amounts, for_run);
        self.host.edit(&address(worker)?, account.place(thing, &placement))?;
        let placed = placed(&account.replica, thing, &placement, false);
        account.record_placed(thing, placement);
        Ok(Some(placed))
    }

    /// Releases a thing. If this node placed the thing, the capacity is free at once. If another node placed it, the
    /// capacity is free when that node learns of the release. If a dead replica placed it, a quorum must agree. A
    /// second release changes nothing.
    pub async fn release(&self, worker: &str, thing: &str) -> Result<Released, CapacityError> {
        // It must not wait for placements that are on their way: it would also release one that is made meanwhile.
        let released = self.release_in_memory(worker, thing).await?;
        self.host.wait_durable().await?;
        Ok(released)
    }

    /// Like [`Capacities::release`], but does not wait for the disk.
    pub(crate) async fn release_in_memory(&self, worker: &str, thing: &str) -> Result<Released, CapacityError> {
        let address = address(worker)?;
        let me = self.me().to_string();
        check_thing(thing)?;
        let (mut capacity, _) = self.read_with_version(worker)?;
        let mut released = Released::Nothing;
        if let Some(held) = self.host.escrow_accounts().get(worker) {
            let mut account = locked(&held.account);
            if let Some(edits) = account.release(thing, &capacity.freed) {
                self.host.edit(&address, edits)?;
                account.record_released(thing);
                released = Released::Freed;
            }
        }
        // If the right of this replica was reclaimed, treat its earlier placements like those of another replica.
        let me = if released == Released::Freed { me } else { String::new() };
        if capacity.is_placed_by_others(thing, &me) {
            let decided = self.decide(worker, |_, escrow| Ok(escrow.clone())).await;
            let sure = decided.is_ok();
            if let Ok((_, escrow)) = decided {
                capacity.escrow = escrow;
            }
            let release = capacity.release(thing, &me, sure);
            released = Released::Freed;
            if sure && !release.settled.is_empty() {
                let forget = |escrow: Escrow, gone: &String| escrow.forget(gone, thing);
                self.decide(worker, |_, escrow| Ok(release.settled.iter().fold(escrow.clone(), forget))).await?;
            }
            if release.needs_other_replica {
                released = Released::Asked;
            }
            if !release.edits.is_empty() {
                self.edit_after(&capacity, release.edits)?;
            }
        }
        Ok(released)
    }

    /// Releases a placement for which [`Capacities::is_of_this_host`] holds. Other placements of the same thing stay.
    pub(crate) async fn release_own(&self, worker: &str, placed: &Placed) -> Result<(), CapacityError> {
        if placed.settled {
            // The entry in `placed` goes first, because it would look like a void placement afterwards.
            if self.read(worker)?.n_of(&placed.by, &placed.thing) == Some(placed.n) {
                self.host.edit(&address(worker)?, vec![drop_cell(&placed.by, &placed.thing)])?;
                self.host.wait_durable().await?;
            }
            return self.decide(worker, |_, escrow| Ok(escrow.forget(&placed.by, &placed.thing))).await.map(drop);
        }
        if let Some(held) = self.host.escrow_accounts().get(worker) {
            let mut account = locked(&held.account);
            let is_there = account.placed.get(&placed.thing).is_some_and(|now| now.n == placed.n);
            if let Some(edits) = account.release(&placed.thing, &self.read(worker)?.freed).filter(|_| is_there) {
                self.host.edit(&address(worker)?, edits)?;
                account.record_released(&placed.thing);
            }
        }
        Ok(self.host.wait_durable().await?)
    }

    /// True if this process has made the placement, or an earlier process of this host whose right has ended.
    pub(crate) fn is_of_this_host(&self, placed: &Placed) -> bool {
        let is_predecessor = |by: ReplicaId| self.host.read_replica(|replica| replica.membership().is_predecessor(&by));
        placed.by == self.me().to_string() || placed.settled && placed.by.parse().is_ok_and(is_predecessor)
    }

    fn shared_account(&self, worker: &str) -> Result<Arc<SharedAccount<H::Time>>, CapacityError> {
        let fresh = EscrowAccount::new(self.me().to_string(), !self.host.planted(Mutant::RightNotHeeded));
        self.host.escrow_accounts().get_or_insert(worker, fresh).ok_or(CapacityError::TooManyWorkers)
    }

    fn me(&self) -> ReplicaId {
        self.host.read_replica(Replica::id)
    }

    /// Does the periodic work for a worker. It takes back the rights of this host's earlier processes, and those of
    /// ephemeral members that are gone. It drops things that other replicas released. It gives back rights that were
    /// unused for a minute, or that another replica needs.
    pub async fn maintain(&self, read: &Capacity) -> Result<(), CapacityError> {
        self.drop_released(read)?;
        // This node must first catch up with the other members. Otherwise `reclaim` would invalidate all placements
        // that this node does not know yet.
        let now = self.host.now();
        if !self.host.read_replica(|replica| {
            replica.membership().has_caught_up() && replica.membership().is_up_to_date_with_quorum(now)
        }) {
            return Ok(());
        }
        let replicas = || read.escrow.rights.keys().filter_map(|replica| replica.parse::<ReplicaId>().ok());
        let earlier = self.host.read_replica(|replica| {
            let members = replica.members();
            let membership = replica.membership();
            let has_ended = |node| members.is_ephemeral(&node) && !members.is_present(&node) && membership.is_leader();
            Vec::from_iter(replicas().filter(|it| membership.is_predecessor(it) || has_ended(it.node)))
        });
        for gone in earlier {
            self.reclaim(&read.worker, gone).await?;
        }
        self.forget_released(read).await?;
        self.give_back_if_due(read).await
    }

    /// Drops each placement of this replica that another replica has released.
    fn drop_released(&self, read: &Capacity) -> Result<(), CapacityError> {
        let Some(held) = self.host.escrow_accounts().get(&read.worker) else { return Ok(()) };
        let mut account = locked(&held.account);
        let (capacity, version) = self.read_with_version(&read.worker)?;
        account.on_replicated_decision(version, &capacity.escrow);
        account.forget_missing(&capacity);
        let due: Vec<String> = account.to_drop(&capacity.freed).take(DROPPED_AT_ONCE).map(str::to_owned).collect();
        for thing in due {
            if let Some(edits) = account.release(&thing, &capacity.freed) {
                self.host.edit(&address(&read.worker)?, edits)?;
                account.record_released(&thing);
            }
        }
        Ok(())
    }

    /// Writes edits that were planned from `read`. Skips edits that are no longer valid.
    pub(super) fn edit_after(&self, read: &Capacity, edits: Vec<Edit>) -> Result<(), CapacityError> {
        let address = address(&read.worker)?;
        let still_valid = |replica: &Replica| match capacity_in(replica, &read.worker, &address) {
            Ok((now, _)) => read.still_valid(edits, &now),
            Err(_) => Vec::new(),
        };
        Ok(self.host.edit_with(&address, still_valid)?)
    }

    /// Finds placements that are marked as freed, but whose replica is dead. Asks a quorum to release them.
    async fn forget_released(&self, read: &Capacity) -> Result<(), CapacityError> {
        if read.settled_though_freed().is_empty() && read.obsolete_drop_requests().is_empty() {
            return Ok(());
        }
        let worker = &read.worker;
        let mut read = read.clone();
        let decided = self.decide(worker, |_, escrow| {
            read.escrow = escrow.clone();
            let freed = read.settled_though_freed();
            Ok(freed.iter().fold(escrow.clone(), |escrow, (gone, thing)| escrow.forget(gone, thing)))
        });
        let (_, escrow) = decided.await?;
        read.escrow = escrow;
        let edits = read.obsolete_drop_requests();
        if edits.is_empty() { Ok(()) } else { self.edit_after(&read, edits) }
    }

    async fn give_back_if_due(&self, Capacity { worker, recalls, .. }: &Capacity) -> Result<(), CapacityError> {
        let Some(held) = self.host.escrow_accounts().get(worker) else { return Ok(()) };
        let is_idle = locked(&held.account).is_idle();
        let is_due = {
            let mut since = locked(&held.idle_since);
            let now = self.host.monotonic_now();
            *since = is_idle.then(|| since.unwrap_or(now));
            since.is_some_and(|since| now >= since + IDLE)
        };
        let is_recalled = *locked(&held.recalls) != *recalls;
        if is_due || is_recalled {
            *locked(&held.idle_since) = None;
            self.give_back(worker).await?;
            *locked(&held.recalls) = *recalls;
        }
        Ok(())
    }
}

fn capacity_in(replica: &Replica, worker: &str, address: &Address) -> Result<(Capacity, u64), CapacityError> {
    let missing = || CapacityError::NoWorker(worker.to_owned());
    let document = replica.state().document(address.as_str()).ok_or_else(missing)?;
    let view = replica.documents().view_of(address.as_str(), document).ok_or_else(missing)?;
    let version =
        latest_decision(document, replica.state().replica_table(), ESCROW).map_or(0, |decided| decided.version);
    Ok((Capacity::of(worker, &view.fields, !replica.membership().has_quorum())?, version))
}

pub(super) fn address(worker: &str) -> Result<Address, AddressError> {
    Address::new(COLLECTION, worker)
}
