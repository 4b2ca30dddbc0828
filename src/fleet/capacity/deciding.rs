//! The changes of a worker's capacity that need a quorum. They increase or reduce this replica's *right*, which is the
//! share of the capacity that it may reserve on its own, or take back the right of a dead replica.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::members::member;
use folkmoot_core::engine::paxos::{Decision, QuorumError};
use folkmoot_core::engine::{Liveness, Replica};
use serde_json::json;

use super::accounts::SharedAccount;
use super::placing::{Capacities, Reclaimed, address};
use super::unreserved::unreserved_usage;
use super::{Amounts, CapacityError, ESCROW, Escrow};
use crate::deciding::{DecideError, decide, read_decided};
use crate::host::{Host, locked};

/// The maximum number of attempts when other nodes change the value at the same time.
const ATTEMPTS_MAX: usize = 16;

impl<H: Host> Capacities<H> {
    /// Asks a quorum to replace the decided value by the result of `next`. If another node changed the value meanwhile,
    /// `next` is called again. If `next` leaves the value unchanged, nothing is decided. Returns the decided value and
    /// its version.
    pub(super) async fn decide(
        &self,
        worker: &str,
        mut next: impl FnMut(u64, &Escrow) -> Result<Escrow, CapacityError>,
    ) -> Result<(u64, Escrow), CapacityError> {
        let address = address(worker)?;
        for _ in 0..ATTEMPTS_MAX {
            let read = read_decided(&self.host, &address).await?;
            let before = read.fields.get(ESCROW);
            let escrow = Escrow::of(before)?;
            let next = next(read.version, &escrow)?;
            if next == escrow {
                return Ok((read.version, escrow));
            }
            let is_tested = !self.host.planted(Mutant::GrantNotTested);
            let tests = is_tested.then(|| (ESCROW.to_owned(), before.cloned()));
            let decision = Decision {
                tests: tests.into_iter().collect(),
                // The voters free a register only without a value.
                set: vec![(ESCROW.to_owned(), (next != Escrow::default()).then(|| json!(next)))],
                ..Decision::default()
            };
            match decide(&self.host, self.host.new_request_id(), &address, &decision).await {
                Err(DecideError::Differs { .. }) => {}
                decided => {
                    let decided = decided?;
                    return Ok((decided.version, Escrow::of(decided.fields.get(ESCROW))?));
                }
            }
        }
        Err(CapacityError::Contended(worker.to_owned()))
    }

    /// Requests the right to place a thing, unless the right is large enough by now.
    pub(super) async fn request_right(
        &self,
        worker: &str,
        held: &SharedAccount<H::Time>,
        thing: &str,
        amounts: &Amounts,
    ) -> Result<(), CapacityError> {
        let _one_at_a_time = held.proposal_lock.lock().await;
        let decided = self
            .decide(worker, |version, escrow| {
                let mut account = locked(&held.account);
                account.on_quorum_reply(version, escrow);
                let needed = account.shortfall(thing, amounts)?;
                if needed.is_nothing() {
                    return Ok(escrow.clone());
                }
                let mut read = self.read(worker)?;
                read.escrow = escrow.clone();
                // Earlier recalls are not about the right that this replica gets now.
                *locked(&held.recalls) = read.recalls;
                let unspent = read.unspent_by_others(&account.replica);
                // Two nodes can use their rights at the same time, so no right may cover what these VMs use.
                let occupied = self.host.read_replica(|replica| unreserved_usage(replica, &read, thing));
                let left = escrow.limits.iter().map(|(name, limit)| (name, limit.saturating_sub(occupied.get(name))));
                let lowered = Escrow { limits: left.collect(), ..escrow.clone() };
                let mut granted = lowered.grant(&account.replica, account.from, &needed, self.sharers(), &unspent);
                // The voters were asked only for what this replica's right lacks, but the client asked for all.
                if let Err(CapacityError::NoRoom { resource, needed, free, .. }) = &mut granted {
                    let own = account.unspent().get(resource);
                    *needed += own;
                    *free += own;
                }
                Ok(Escrow { limits: escrow.limits.clone(), ..granted? })
            })
            .await;
        let (version, escrow) = decided?;
        locked(&held.account).on_quorum_reply(version, &escrow);
        Ok(())
    }

    fn sharers(&self) -> usize {
        self.host.read_replica(|replica| replica.members().present().count())
    }

    /// Gives back the unused part of this node's right. Returns the size of that part.
    pub async fn give_back(&self, worker: &str) -> Result<Amounts, CapacityError> {
        self.read(worker)?;
        let Some(held) = self.host.escrow_accounts().get(worker) else { return Ok(Amounts::default()) };
        let _one_at_a_time = held.proposal_lock.lock().await;
        let (replica, from, given, keep) = {
            let mut account = locked(&held.account);
            let given = account.lower_right();
            if given.is_nothing() {
                account.restore_right();
                return Ok(given);
            }
            (account.replica.clone(), account.from, given, account.right.clone())
        };
        // Wait until releases are on the disk. Otherwise a crash could undo them, and the same capacity would be used
        // twice.
        let asked = match self.host.wait_durable().await {
            Err(error) => Err(error.into()),
            Ok(()) => self.decide(worker, |_, escrow| Ok(escrow.give_back(&replica, from, &keep))).await,
        };
        let mut account = locked(&held.account);
        match asked {
            Ok((version, escrow)) => {
                account.on_quorum_reply(version, &escrow);
                Ok(given)
            }
            // The request may have been decided. The quorum's next answer shows the outcome.
            Err(error @ CapacityError::Decide(DecideError::Quorum(QuorumError::Unknown))) => Err(error),
            Err(error) => {
                account.restore_right();
                Err(error)
            }
        }
    }

    /// Asks a quorum to take back the right of a dead replica. A placement of the dead replica is kept only if this
    /// node knows it. So call this function on the node with the most complete data. This is the worker's own node, or
    /// the dead replica's node after its restart. **Placements that this node does not know become void. All later
    /// placements of the dead replica are also void.**
    pub async fn reclaim(&self, worker: &str, gone: ReplicaId) -> Result<Reclaimed, CapacityError> {
        address(worker)?;
        if !self.host.read_replica(|replica| is_gone(replica, &gone)) {
            return Err(CapacityError::NotGone(gone));
        }
        let name = gone.to_string();
        match self.settle(worker, &name).await {
            Err(CapacityError::TooMany { .. }) => self.shrink_right(worker, &name).await,
            settled => settled,
        }
    }

    /// Ends the right of a dead replica, and lets the voters record its placements.
    async fn settle(&self, worker: &str, name: &str) -> Result<Reclaimed, CapacityError> {
        let mut reclaimed = None;
        self.decide(worker, |_, escrow| {
            let mut read = self.read(worker)?;
            read.escrow = escrow.clone();
            let forgets = self.host.planted(Mutant::RightNotSettled);
            let left = if forgets { BTreeMap::new() } else { read.left_by(name) };
            let settled = left.keys().cloned().collect();
            let next = match escrow.settle(name, left) {
                // An earlier attempt with an unknown outcome was decided after all.
                Err(CapacityError::NoRight(_)) if reclaimed.is_some() => return Ok(escrow.clone()),
                next => next?,
            };
            reclaimed = Some(Reclaimed { settled, freed: next.free().minus(&escrow.free()) });
            Ok(next)
        })
        .await?;
        Ok(reclaimed.unwrap_or(Reclaimed { settled: Vec::new(), freed: Amounts::default() }))
    }

    /// Reduces the right of a dead replica to what its placements use, because the voters have no room to record them.
    /// They stay valid under that right.
    async fn shrink_right(&self, worker: &str, name: &str) -> Result<Reclaimed, CapacityError> {
        let read = self.read(worker)?;
        let drops = read.drops_owed_by(name);
        if !drops.is_empty() {
            self.edit_after(&read, drops)?;
            self.host.wait_durable().await?;
        }
        let mut reclaimed = Reclaimed { settled: Vec::new(), freed: Amounts::default() };
        self.decide(worker, |_, escrow| {
            let Some(right) = escrow.rights.get(name) else { return Ok(escrow.clone()) };
            let mut read = self.read(worker)?;
            read.escrow = escrow.clone();
            let unspent = read.unspent_by(|replica| replica == name);
            let next = escrow.give_back(name, right.from, &right.amounts.minus(&unspent));
            reclaimed.freed = unspent;
            Ok(next)
        })
        .await?;
        Ok(reclaimed)
    }
}

/// True if the replica's node has restarted as another replica, is no longer a member, or cannot be reached.
fn is_gone(here: &Replica, gone: &ReplicaId) -> bool {
    if gone.node == here.id().node {
        return *gone != here.id();
    }
    if here.members().get(&gone.node).is_none_or(|member| member.left) {
        return true;
    }
    // A replica's first write records its id in the member document of its node. So `gone` has been replaced if this
    // node has a write of `gone`, but the member document names another replica.
    let is_known = here.state().replica_table().slot(gone).is_some_and(|slot| here.state().clock().get(slot) > 0);
    let view = here.view(&format!("{}/{}", member::COLLECTION, gone.node));
    let runs_as = view.and_then(|view| view.fields.get("replica")?.as_str()?.parse::<ReplicaId>().ok());
    let is_earlier = is_known && runs_as.is_some_and(|runs_as| runs_as != *gone);
    is_earlier || here.membership().liveness(&gone.node) != Liveness::Alive
}
