//! `worker drain --migrate`: moves the VMs of a worker to other hosts.
//!
//! It plans all moves first, so that no VM stops if the host cannot become empty. Then it moves one VM at a time, and
//! ends at the first that does not arrive, so that a fault of a target takes down only one VM.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_client::{Client, Deadline};
use folkmoot_contract::base::shell;
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{Vm, VmMigration, VmStandby};
use folkmoot_fleet::vms::Size;
use folkmoot_fleet::workers::Resources;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

const LOOK: Duration = Duration::from_millis(200);
/// A stopped VM starts again within this time: its target has one lease, and then any standby may take it.
const ARRIVAL_TIME: Duration = Duration::from_secs(120);
/// A VM has arrived if it runs for this long. A start that fails is reported as a crash within this time.
const TRIAL_TIME: Duration = Duration::from_secs(8);

/// The move of one VM.
pub struct Move {
    vm: String,
    from: String,
    token: u64,
    to: String,
}

/// A VM that must move, and the standbys on other hosts that have room for it alone.
struct Evacuee {
    id: String,
    from: String,
    token: u64,
    size: Option<Size>,
    standbys: Vec<VmStandby>,
}

/// Finds a target for each VM that runs on the worker, or on a worker of its host. Changes nothing.
pub async fn plan(client: &Client, worker: &str, output: Output) -> Result<Vec<Move>, Error> {
    let mut site = Site { client, worker, known: BTreeMap::new() };
    let mut evacuees = Vec::new();
    for Vm { id, host, size, running_under, supervised_on, strays, keep_stopped, .. } in site.vms().await? {
        let running = host.and_then(|host| running_under.get_key_value(&host)).filter(|_| !keep_stopped);
        let Some((from, &token)) = running else {
            output.say(format!("VM {id} does not run, and stays with {worker}. `folkmoot vm migrate` moves it"));
            continue;
        };
        if !supervised_on.contains(from) {
            return Err(refusal(&id, "your own program runs it: move it with `folkmoot vm migrate`, or stop it"));
        }
        if let Some(other) = strays.keys().next() {
            return Err(refusal(&id, &format!("it may run out of control on {other}: see `folkmoot alerts`")));
        }
        let mut standbys = Vec::new();
        for standby in client.vms().standbys(&id).await?.standbys {
            if !site.includes(&standby.worker).await? {
                standbys.push(standby);
            }
        }
        evacuees.push(Evacuee { id, from: from.clone(), token, size, standbys });
    }
    // The large ones are the hardest to place.
    evacuees.sort_by_key(|vm| Reverse(vm.size.map(|size| size.memory_mb)));
    best_places(&evacuees)
}

/// Spreading the VMs can waste the room that the last one needs. Then each takes the smallest gap instead.
fn best_places(evacuees: &[Evacuee]) -> Result<Vec<Move>, Error> {
    place(evacuees, |standby| standby.room_mb.saturating_neg()).or_else(|_| place(evacuees, |standby| standby.room_mb))
}

/// Gives each VM, in turn, the standby with the lowest cost among those that still have room.
fn place(evacuees: &[Evacuee], cost: fn(&VmStandby) -> i64) -> Result<Vec<Move>, Error> {
    let mut planned = BTreeMap::<String, Resources>::new();
    let mut moves = Vec::new();
    for Evacuee { id, from, token, size, standbys } in evacuees {
        let mut targets = standbys.clone();
        for standby in &mut targets {
            standby.take(&planned.get(&standby.worker).cloned().unwrap_or_default());
        }
        targets.retain(|standby| size.and_then(|size| standby.lacks(size)).is_none());
        let Some(VmStandby { worker: to, .. }) = targets.into_iter().min_by_key(cost) else {
            let cause = match standbys.is_empty() {
                true => {
                    "no other worker has both a standby and room for it: start one with `folkmoot vm run --standby`"
                }
                false => "its standbys have no room beside the other VMs that move: add capacity, or stop a VM",
            };
            return Err(refusal(id, cause));
        };
        planned.entry(to.clone()).or_default().add(&size.map(Resources::from).unwrap_or_default());
        moves.push(Move { vm: id.clone(), from: from.clone(), token: *token, to });
    }
    Ok(moves)
}

fn refusal(vm: &str, cause: &str) -> Error {
    Error::Failed(format!("VM {vm} cannot move, because {cause}. Nothing was changed"))
}

impl Move {
    /// Returns when the VM runs on another worker, or an operator has stopped it.
    pub async fn carry_out(&self, client: &Client, end: Deadline, output: Output) -> Result<(), Error> {
        let Self { vm: id, from, token, to } = self;
        let failure = |cause: String| Error::Failed(format!("{cause}. Worker {from} stays drained"));
        let has_left = |vm: &Vm| vm.running_under.get(from) != Some(token);
        let before = client.vms().get(id).await?;
        if has_left(&before) {
            return Ok(());
        }
        let order = client.vms().migrate(id, &VmMigration { token: *token, to: to.clone() }).await;
        order.map_err(|error| failure(format!("cannot move VM {id} to {to}: {}", error.cause())))?;
        output.say(format!("moving VM {id} from {from} to {to}"));
        let mut stopped_at = None;
        let mut started_at = None;
        loop {
            tokio::time::sleep(LOOK).await;
            let vm = client.vms().get(id).await?;
            let runs_elsewhere = vm.host.as_ref().is_some_and(|host| host != from && vm.running_on.contains(host));
            if vm.restarts > before.restarts || vm.strays.keys().any(|worker| worker != from) {
                return Err(failure(format!(
                    "VM {id} has failed after its move to {to}: read the supervisor's output"
                )));
            }
            started_at = runs_elsewhere.then(|| started_at.unwrap_or_else(boot_time));
            if started_at.is_some_and(|at| boot_time() >= at + TRIAL_TIME) || vm.keep_stopped {
                return Ok(());
            }
            if has_left(&vm) || vm.condition.is_failing() || !vm.strays.is_empty() {
                stopped_at.get_or_insert_with(boot_time);
            }
            let is_late = end.has_passed() || stopped_at.is_some_and(|at| boot_time() > at + ARRIVAL_TIME);
            if is_late && started_at.is_none() {
                let cause = format!("VM {id} has not arrived on {to}: see `folkmoot vm show {}`", shell::operand(id));
                return Err(match end.has_passed() {
                    true => Error::TimedOut(format!("{cause}. Worker {from} stays drained")),
                    false => failure(cause),
                });
            }
        }
    }
}

/// A worker, with the automatic workers on its host.
struct Site<'a> {
    client: &'a Client,
    worker: &'a str,
    /// The answers of [`Site::includes`].
    known: BTreeMap<String, bool>,
}

impl Site<'_> {
    /// The VMs that it has, or that are pinned to it.
    async fn vms(&mut self) -> Result<Vec<Vm>, Error> {
        let mut found = Vec::new();
        let mut after = None;
        loop {
            let page = self.client.vms().list(after).await?;
            for vm in page.items {
                if let Some(host) = vm.host.as_ref().or(vm.pinned_to.as_ref())
                    && self.includes(host).await?
                {
                    found.push(vm);
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(found);
            }
        }
    }

    async fn includes(&mut self, worker: &str) -> Result<bool, Error> {
        if let Some(known) = self.known.get(worker) {
            return Ok(*known);
        }
        let is_included = match self.client.workers().get(worker).await {
            _ if worker == self.worker => true,
            Ok(found) => found.worker.hosts().any(|host| host == self.worker),
            Err(error) if error.status() == Some(404) => false,
            Err(error) => return Err(error.into()),
        };
        self.known.insert(worker.to_owned(), is_included);
        Ok(is_included)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vms_that_do_not_fit_when_spread_fit_into_the_smallest_gaps() {
        let standby = |(worker, mb): (&str, u16)| VmStandby {
            worker: worker.to_owned(),
            room_mb: mb.into(),
            free: Resources::new(8, mb.into()),
        };
        let evacuees = [3_000, 2_000, 1_500].map(|memory_mb| Evacuee {
            id: memory_mb.to_string(),
            from: "ash".to_owned(),
            token: 1,
            size: Some(Size { cpus: 1, memory_mb }),
            standbys: [("oak", 4_096), ("elm", 3_072)].map(standby).into(),
        });
        let targets = Vec::from_iter(best_places(&evacuees).unwrap().into_iter().map(|planned| planned.to));
        assert_eq!(targets, ["elm", "oak", "oak"]);
    }
}
