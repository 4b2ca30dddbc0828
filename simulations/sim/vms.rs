//! Simulates operators and the hosts that run their VMs. Operators create, start, stop and migrate VMs. Operators and
//! hosts use the same workflows as a real node. A VM pauses or dies together with the process of its host. Another host
//! takes over after the lease has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::QuorumError;
use folkmoot_fleet::capacity::{Amounts, Capacities};
use folkmoot_fleet::deciding::{DecideError, read_decided};
use folkmoot_fleet::host::either;
use folkmoot_fleet::leases::{LeaseKeeper, read_lock};
use folkmoot_fleet::vms::{
    COLLECTION, FailoverMode, Power, Vm, VmCaller, VmError, VmRenewer, VmSpec, Vms as Workflows, fields_of,
};
use folkmoot_fleet::{Host, capacity};
use serde_json::Map;

use super::deletion::delete;
use super::driver::Driver;
use super::exemption::Exemption;
use super::flows::SimHost;
use super::names::node_name as worker;
use super::oracle::vms::{Pins, VmHistory};
use super::oracle::wrong;
use super::probe::Probe;
use super::rng::Rng;
use super::simulation::Simulation;
use super::trace::What;
use super::workload::{Kind, Transaction};
use super::world::World;

/// Maximum number of VMs in a run.
const VMS_MAX: usize = 4;
/// After the faults are healed, every VM must start within this time. The limit allows for leases of up to 1.5 s, and
/// for requests to the voters.
const END_US: u64 = 60_000_000;
/// The index of a host and the index of a VM.
type Place = (usize, usize);

#[derive(Debug, Default)]
pub struct Vms {
    rng: Rng,
    made: usize,
    /// The running VMs.
    owners: BTreeMap<Place, Owner>,
    /// The VMs that an owner has released, each with the fencing token of this owner.
    freed: BTreeSet<(usize, u64)>,
    /// The VMs that have run since everything was healed. This field is `None` until the final check begins. The final
    /// check stops each VM as soon as the VM runs.
    closing: Option<BTreeSet<usize>>,
    pub history: VmHistory,
    pins: Pins,
}

/// A host that runs a VM.
#[derive(Clone, Copy, Debug)]
struct Owner {
    token: u64,
    /// When the lease ends, on the host's own clock.
    ends: Duration,
    /// True if the VM runs on after that.
    is_lasting: bool,
    /// True if the worker had a reservation for the VM when the run began.
    has_room: bool,
}

fn id(vm: usize) -> String {
    format!("v{vm}")
}

fn name(vm: usize) -> String {
    format!("{COLLECTION}/v{vm}")
}

fn creation(vm: usize) -> Option<(Address, Write)> {
    let spec = VmSpec { cpus: 1, memory_mb: 64, disks: [("root".to_owned(), 10)].into(), ..VmSpec::default() };
    Some((Address::parse(&name(vm)).ok()?, Write::Put(fields_of(&spec).ok()?)))
}

fn room_of(host: usize) -> String {
    format!("{}/{}", capacity::COLLECTION, worker(host))
}

impl Vms {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "vms"), ..Self::default() }
    }

    /// Forgets the running VMs of a host whose process has stopped.
    pub fn host_stops(&mut self, host: usize) {
        self.owners.retain(|(at, _), _| *at != host);
    }

    fn new_vm(&mut self) -> Option<(Address, Write)> {
        let made = creation(self.made)?;
        self.made += 1;
        Some(made)
    }

    /// Starts the worker of a host, together with its process.
    pub(super) fn on_start(world: &mut World, host: usize) {
        if world.plan.scenario.workload.mix.contains_key(&Kind::Vm) {
            let caller = caller_in(world);
            world.begin_flow(host, None, move |sim_host| tidy(sim_host, caller));
        }
    }

    /// An operator creates a VM, or acts on one at the host `home`. Returns the write of a VM's owner.
    pub(super) fn act(
        &mut self,
        world: &mut World,
        home: usize,
        transaction: &mut Transaction,
    ) -> Option<(Address, Write)> {
        let hosts = world.hosts.len();
        if self.made == 0 || self.made < VMS_MAX && self.rng.happens(0.1) {
            transaction.writes.extend(self.new_vm());
            return None;
        }
        let place = (home, self.rng.index(self.made));
        let draw = self.rng.below(10);
        let to = worker(self.rng.index(hosts));
        match self.rng.below(20) {
            0 => Self::offer_room(world, home, transaction),
            1 if draw < 4 => self.create_again(world, place),
            1 => Self::stop_with_invented_token(world, place, &to),
            2..5 if world.plan.scenario.cluster.manual_failover => self.change_failover(world, place, draw < 6),
            _ => return self.operate(world, place, draw, to),
        }
        None
    }

    fn operate(&mut self, world: &mut World, place: Place, draw: u64, to: String) -> Option<(Address, Write)> {
        let home = place.0;
        let vm = vm_at(world, place)?;
        let is_awaited = vm.migration.as_ref().map(|migration| migration.to == worker(home));
        match self.owners.get(&place).map(|owner| owner.token) {
            // A run must last until the next fault.
            Some(_) if world.plan.scenario.cluster.manual_failover && self.rng.happens(0.8) => {}
            Some(_) if draw < 4 => self.guest_writes(world, place),
            Some(_) if draw < 5 => Self::order_stop(world, place),
            Some(token) if draw < 6 => self.order(world, place, move |vms| async move {
                vms.migrate(&id(place.1), token, &to).await?;
                vms.host.order_stop(place.1);
                Ok(())
            }),
            Some(_) => {
                let edits = vm.grow("root", vm.disks.get("root").copied().unwrap_or_default() + draw);
                let edits = edits.ok().filter(|edits| !edits.is_empty())?;
                return Some((Address::parse(&name(place.1)).ok()?, Write::Edits(edits)));
            }
            // A host rarely claims a VM that is migrating to another host.
            None if draw < 8 && (is_awaited != Some(false) || draw < 2) => {
                self.run_vm(world, place, is_awaited == Some(true))
            }
            None => world.begin_flow(home, None, move |sim_host| async move {
                if let Ok(address) = Address::parse(&name(place.1)) {
                    let _ = read_decided(&sim_host, &address).await;
                }
            }),
        }
        None
    }

    /// An operator deletes a VM that no worker holds as far as this node knows, and creates a new one with its id.
    fn create_again(&mut self, world: &mut World, place: Place) {
        let Some((address, put)) = creation(place.1) else { return };
        self.order(world, place, move |vms| async move {
            if vms.get(address.id()).is_ok_and(|vm| !vm.is_held()) {
                match delete(&vms.host, &address).await {
                    Ok(true) => _ = vms.host.write(&[(address, put)]),
                    Ok(false) | Err(DecideError::Held { .. }) => {}
                    Err(error) => return Err(VmError::Decide(error)),
                }
            }
            Ok(())
        });
    }

    /// A deletion has failed after its decision. In the final check, an operator repeats it, as the error advises.
    fn repeat_deletion(&mut self, world: &mut World, place: Place) {
        if world.probes.exempt_if(Exemption::DeletionRepeated, self.closing.is_some()) {
            self.create_again(world, place);
        }
    }

    /// An operator reports that a worker has stopped a VM. The report has a token that was never granted, so the node
    /// must refuse the report.
    fn stop_with_invented_token(world: &mut World, (home, vm): Place, worker: &str) {
        let worker = worker.to_owned();
        world.begin_flow(home, None, move |sim_host| async move {
            if Workflows::on(sim_host.clone()).stop(&id(vm), &worker, u64::MAX).await.is_ok() {
                let text = format!("{worker} stopped v{vm} with a token that was never granted");
                sim_host.report(move |_, world| world.record_verdict(home, wrong("vms", text)));
            }
        });
    }

    fn change_failover(&mut self, world: &mut World, (home, vm): Place, is_manual: bool) {
        let mode = if is_manual { FailoverMode::Manual } else { FailoverMode::Auto };
        let change = move |vms: Workflows<SimHost>| async move { vms.set_failover(&id(vm), mode).await.map(drop) };
        match is_manual {
            true => {
                world.begin_flow(home, None, move |sim_host| async move { _ = change(Workflows::on(sim_host)).await })
            }
            false => self.order(world, (home, vm), change),
        }
    }

    /// An operator gives an order that lets the VM move.
    fn order<F>(&mut self, world: &mut World, (home, vm): Place, order: impl FnOnce(Workflows<SimHost>) -> F)
    where
        F: Future<Output = Result<(), VmError>> + Send + 'static,
    {
        self.pins.order_begins(vm);
        world.begin_flow(home, None, move |sim_host| {
            let order = order(Workflows::on(sim_host.clone()));
            async move {
                // After any other failure, the voters may still carry out the order.
                if matches!(
                    order.await,
                    Ok(()) | Err(VmError::Decide(DecideError::Quorum(QuorumError::NoQuorum { .. })))
                ) {
                    sim_host.report(move |programs, _| programs.vms.pins.order_ends(vm));
                }
            }
        });
    }

    /// An operator sees that a host is off, and reports that its VM has ended.
    fn confirm_end(world: &mut World, (home, vm): Place, lost: usize) {
        world.begin_flow(home, None, move |sim_host| async move {
            if let Ok(lock) = read_lock(&sim_host, &name(vm)).await {
                let vms = Workflows::on(sim_host);
                let _ = vms.report_stop(VmCaller::Other, &id(vm), &worker(lost), lock.token, true).await;
            }
        });
    }

    /// Runs a VM at `home`. With manual failover, its last host must run it, or be reported as off. If it is pinned to
    /// another host, an operator moves it first. A host that has replaced the VM's host counts as another one.
    fn run_last(&mut self, world: &mut World, (home, vm): Place) {
        let manual = vm_at(world, (home, vm)).filter(|vm| !vm.failover.is_auto());
        let is_replaced = |index: usize| {
            let node = world.hosts[index].replica().map(|replica| format!("node {}", replica.id().node));
            let earlier = manual.as_ref().and_then(|vm| vm.host_of(&worker(index)));
            node.zip(earlier).is_some_and(|(node, earlier)| node != earlier)
        };
        let pinned_to = manual.as_ref().and_then(|vm| vm.pinned_to.as_ref());
        if pinned_to.is_some_and(|pinned_to| *pinned_to != worker(home) || is_replaced(home)) {
            let to = worker(home);
            return self.order(
                world,
                (home, vm),
                move |vms| async move { vms.migrate(&id(vm), 0, &to).await.map(drop) },
            );
        }
        let host = manual.as_ref().and_then(|vm| vm.host.clone());
        match (0..world.hosts.len()).find(|index| Some(worker(*index)) == host) {
            Some(lost) if world.hosts[lost].process.is_none() || !world.hosts[lost].stays || is_replaced(lost) => {
                self.pins.order_begins(vm);
                Self::confirm_end(world, (home, vm), lost)
            }
            last => self.run_vm(world, (last.unwrap_or(home), vm), false),
        }
    }

    /// Gives the worker of a host enough capacity for all VMs.
    fn offer_room(world: &mut World, home: usize, transaction: &mut Transaction) {
        let Ok(address) = Address::parse(&room_of(home)) else { return };
        if !world.is_visible(home, address.as_str()) {
            return transaction.writes.push((address, Write::Put(Map::new())));
        }
        world.begin_flow(home, None, move |sim_host| async move {
            let limits: Amounts = [("cpus", VMS_MAX as u64)].into_iter().collect();
            let _ = Capacities::on(sim_host).set_limits(&worker(home), &limits).await;
        });
    }

    fn run_vm(&mut self, world: &mut World, place: Place, is_awaited: bool) {
        let lease = Duration::from_millis(self.rng.between(200, 1_500));
        let caller = caller_in(world);
        world.begin_flow(place.0, Some(name(place.1)), move |sim_host| {
            serve(sim_host, caller, place.1, lease, is_awaited)
        });
    }

    fn order_stop(world: &mut World, place: Place) {
        world.notify_flows(place.0, |sim_host| sim_host.order_stop(place.1));
    }

    /// A host begins to run a VM.
    fn vm_runs(&mut self, world: &mut World, (host, vm): Place, owner: Owner, is_awaited: bool) {
        world.note(host, None, What::Write, || format!("runs v{vm} under {}", owner.token));
        let last = self.history.last(&name(vm));
        let taken = last.is_some_and(|(_, token)| !self.freed.contains(&(vm, token)));
        world.probes.reached(Probe::VmRuns);
        world.probes.reached_if(Probe::VmTakenOver, taken);
        world.probes.reached_if(Probe::VmMigrated, is_awaited);
        self.owners.insert((host, vm), owner);
        world.record_verdict(host, self.pins.check_start(vm, host));
        self.check_owner(world, (host, vm));
        self.guest_writes(world, (host, vm));
        if let Some(run) = &mut self.closing {
            run.insert(vm);
            Self::order_stop(world, (host, vm));
        }
    }

    fn vm_renewed(&mut self, world: &mut World, place: Place, ends: Duration, is_lasting: bool) {
        world.probes.reached(Probe::VmRenewed);
        if let Some(owner) = self.owners.get_mut(&place) {
            world.probes.reached_if(Probe::VmOutlivedLease, owner.is_lasting && world.clock(place.0) > owner.ends);
            world.probes.reached_if(Probe::VmBecameAuto, owner.is_lasting && !is_lasting);
            owner.ends = ends;
            owner.is_lasting = is_lasting;
            let lacks_room =
                world.hosts[place.0].replica().and_then(|replica| is_reserved(replica, place)) == Some(false);
            if owner.has_room && lacks_room {
                world.record_verdict(place.0, wrong("vms", format!("v{} runs, but its reservation is gone", place.1)));
            }
        }
        self.check_owner(world, place);
    }

    /// Reads each VM whose document has changed at this node, and checks the result.
    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        for vm in (0..self.made).filter(|vm| names.iter().any(|changed| **changed == *name(*vm))) {
            let Some(read) = vm_at(world, (host, vm)) else { continue };
            let verdict = self.history.check_read(&name(vm), &read);
            world.record_verdict(host, verdict);
        }
    }

    /// Checks that no other host runs the VM. A paused host counts as an owner until its lease ends.
    fn check_owner(&mut self, world: &mut World, place: Place) {
        let Some(token) = self.owners.get(&place).map(|owner| owner.token) else { return };
        let counts = |(host, _): &Place, owner: &Owner| {
            !world.hosts[*host].paused || owner.is_lasting || world.clock(*host) < owner.ends
        };
        let others = self.owners.iter().filter(|(other, _)| other.1 == place.1 && **other != place);
        let (others, late): (Vec<_>, Vec<_>) = others.partition(|(other, owner)| counts(other, owner));
        let others = Vec::from_iter(others.into_iter().map(|(other, owner)| (other.0, owner.token)));
        world.probes.exempt_if(Exemption::LateHolder, !late.is_empty());
        let verdict = self.history.runs(&name(place.1), place.0, token, &others);
        world.record_verdict(place.0, verdict);
    }

    /// A guest writes to the disk of its VM. The disk checks the token.
    fn guest_writes(&mut self, world: &mut World, place: Place) {
        let Some(token) = self.owners.get(&place).map(|owner| owner.token) else { return };
        match self.history.write(&name(place.1), place.0, token) {
            Ok(refused) => world.probes.reached_if(Probe::VmWriteRefused, refused),
            Err(wrong) => world.record_verdict(place.0, Err(wrong)),
        }
    }

    /// Lets the guests of a host write as soon as its paused process resumes. They write before the host can notice
    /// that a lease has ended.
    pub(super) fn resume_guests(&mut self, world: &mut World, host: usize) {
        let owned: Vec<Place> = self.owners.range((host, 0)..(host + 1, 0)).map(|(place, _)| *place).collect();
        owned.into_iter().for_each(|place| self.guest_writes(world, place));
    }
}

fn caller_in(world: &World) -> VmCaller {
    if world.plan.scenario.cluster.manual_failover { VmCaller::Supervisor } else { VmCaller::Other }
}

/// Runs a VM until the host loses the lease, or until an operator orders a stop.
async fn serve(host: SimHost, caller: VmCaller, vm: usize, lease: Duration, is_awaited: bool) {
    if !host.reserves_vm(vm) {
        return;
    }
    let vms = Workflows::on(host.clone());
    let worker = worker(host.index());
    let place = (host.index(), vm);
    let orders = host.query(move |programs, _| programs.vms.pins.orders(vm)).await;
    let started = vms.run_as(caller, &id(vm), &worker, lease, Duration::ZERO).await;
    if matches!(started, Err(VmError::Deleted(_))) {
        host.report(move |programs, world| programs.vms.repeat_deletion(world, place));
    }
    if let Ok(run) = started {
        let token = run.grant.token;
        let orders = orders.filter(|_| !run.failover.is_auto());
        let mut keeper = LeaseKeeper::of(VmRenewer::new(vms.clone(), run.failover), &run.grant, lease);
        // The answer can arrive so late that the lease is about to end. Then the host does not start the VM.
        if keeper.check().is_ok() {
            let has_room = host.read_replica(|replica| is_reserved(replica, place) == Some(true));
            let owner = Owner { token, ends: keeper.ends_at(), is_lasting: keeper.is_lasting(), has_room };
            host.report(move |programs, world| programs.vms.vm_runs(world, place, owner, is_awaited));
            while let Ok(renewed) = either(keeper.renewed(), host.stop_ordered(vm)).await {
                if let Err(lost) = renewed {
                    let cause = lost.to_string();
                    host.report(move |programs, world| {
                        world.record_verdict(place.0, programs.vms.pins.check_loss(vm, orders, &cause))
                    });
                    break;
                }
                let ends = keeper.ends_at();
                let is_lasting = keeper.is_lasting();
                host.report(move |programs, world| programs.vms.vm_renewed(world, place, ends, is_lasting));
            }
            host.report(move |programs, _| _ = programs.vms.owners.remove(&place));
            host.reached(Probe::VmStopped);
        }
        let stopped = vms.stop_as(caller, &id(vm), &worker, token).await;
        if stopped.is_ok_and(|stopped| stopped.unreleased.is_none()) {
            host.report(move |programs, _| {
                programs.vms.freed.insert((vm, token));
                if programs.vms.history.last(&name(vm)) == Some((place.0, token)) {
                    programs.vms.pins.released(vm, place.0, orders);
                }
            });
        }
    }
    host.releases_vm(vm);
}

/// Reports the stop of the VMs that an earlier process of this host has left listed as running. This repeats, because
/// the node may learn of them late, or may reach no quorum.
async fn tidy(host: SimHost, caller: VmCaller) {
    let vms = Workflows::on(host.clone());
    let worker = worker(host.index());
    loop {
        for vm in (0..VMS_MAX).filter(|vm| host.reserves_vm(*vm)) {
            let ran = vms.get(&id(vm)).ok().filter(|vm| vm.running_on.contains(&worker));
            if let Some(token) = ran.and_then(|vm| vm.running_under.get(&worker).copied()) {
                let _ = vms.stop_as(caller, &id(vm), &worker, token).await;
            }
            host.releases_vm(vm);
        }
        host.sleep(Duration::from_millis(500)).await;
    }
}

impl Simulation {
    /// After the faults are healed, every VM must run once. Afterwards, all capacity must be free again. This check
    /// finds lost VMs, and VMs that a dead host still holds.
    pub(super) fn run_all_vms(&mut self) {
        let world = &mut self.driver.world;
        let Some(home) = world.home_with_quorum().filter(|_| self.driver.programs.vms.made > 0) else {
            return;
        };
        let mut vms = (0..self.driver.programs.vms.made).filter_map(|vm| vm_at(world, (home, vm)));
        if let Some(vm) = vms.find(|vm| !vm.running_on.is_empty() && vm.power == Power::Stopped) {
            let text = format!("{} runs on {:?}, but a read shows it as stopped\n{vm:?}", vm.id, vm.running_on);
            return world.record_verdict(home, wrong("vms", text));
        }
        self.driver.programs.vms.closing = Some(BTreeSet::new());
        let owned: Vec<Place> = self.driver.programs.vms.owners.keys().copied().collect();
        owned.into_iter().for_each(|place| Vms::order_stop(world, place));
        let left = |driver: &Driver| -> Vec<usize> {
            let was_run = |vm: &usize| driver.programs.vms.closing.as_ref().is_some_and(|run| run.contains(vm));
            (0..driver.programs.vms.made)
                .filter(|vm| !was_run(vm) && vm_at(&driver.world, (home, *vm)).is_some())
                .collect()
        };
        let taken = |driver: &Driver| -> Vec<String> {
            driver.world.stayers().into_iter().filter_map(|host| room_taken(&driver.world, host)).collect()
        };
        let are_done = |driver: &Driver| {
            let are_idle = !driver.world.flows.is_any_busy(COLLECTION) && driver.programs.vms.owners.is_empty();
            are_idle && left(driver).is_empty() && taken(driver).is_empty()
        };
        let are_run = self.pursue(self.driver.world.now_us + END_US, 300_000, are_done, |driver| {
            left(driver).into_iter().for_each(|vm| driver.programs.vms.run_last(&mut driver.world, (home, vm)));
        });
        if !are_run {
            let left =
                Vec::from_iter(left(&self.driver).into_iter().filter_map(|vm| vm_at(&self.driver.world, (home, vm))));
            let taken = taken(&self.driver);
            let text = format!(
                "long after the last fault, these VMs cannot run: {left:?}; this capacity is still reserved: {taken:?}"
            );
            return self.driver.world.record_verdict(home, wrong("vms", text));
        }
        let world = &mut self.driver.world;
        if world.finding.is_none() {
            world.decided.complete.extend([COLLECTION, capacity::COLLECTION]);
        }
    }
}

fn vm_at(world: &World, (host, vm): Place) -> Option<Vm> {
    let view = world.hosts[host].replica()?.view(&name(vm))?;
    Some(Vm::of(&name(vm), &view.fields, Vec::new()))
}

/// True if the worker of a host has a valid reservation for the VM. `None` if the worker has no capacity, as after the
/// deletion of all data at the end of a run.
fn is_reserved(replica: &Replica, (host, vm): Place) -> Option<bool> {
    let read = capacity::Capacity::of(&worker(host), &replica.view(&room_of(host))?.fields, false).ok()?;
    Some(read.placements().0.iter().any(|placed| placed.thing == name(vm)))
}

/// The placements on the worker of a host, if it has any.
fn room_taken(world: &World, host: usize) -> Option<String> {
    let view = world.hosts[host].replica()?.view(&room_of(host))?;
    let read = capacity::Capacity::of(&worker(host), &view.fields, false).ok()?;
    let (placed, _) = read.placements();
    (!placed.is_empty()).then(|| format!("{}: {placed:?}", worker(host)))
}
