//! Simulates operators and the hosts that run their VMs. Operators create, start, stop and migrate VMs. Operators and
//! hosts use the same workflows as a real node. A VM pauses or dies together with the process of its host. Another host
//! takes over after the lease has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::{Edit, Write};
use folkmoot_fleet::capacity::{Amounts, Capacities};
use folkmoot_fleet::deciding::read_decided;
use folkmoot_fleet::host::either;
use folkmoot_fleet::leases::LeaseKeeper;
use folkmoot_fleet::vms::{COLLECTION, Power, Vm, VmSpec, Vms as Workflows};
use folkmoot_fleet::{Host, capacity};
use serde_json::Map;

use super::flows::SimHost;
use super::oracle::vms::History;
use super::oracle::wrong;
use super::probe::Probe;
use super::rng::Rng;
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
    pub history: History,
}

/// A host that runs a VM.
#[derive(Clone, Copy, Debug)]
struct Owner {
    token: u64,
    /// When the lease ends, on the host's own clock.
    ends: Duration,
}

fn id(vm: usize) -> String {
    format!("v{vm}")
}

fn name(vm: usize) -> String {
    format!("{COLLECTION}/v{vm}")
}

/// The worker of a host.
fn worker(host: usize) -> String {
    format!("h{host}")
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
        let spec = VmSpec { cpus: 1, memory_mb: 64, disks: [("root".to_owned(), 10)].into(), ..VmSpec::default() };
        let made = (Address::parse(&name(self.made)).ok()?, Write::Put(spec.fields().ok()?));
        self.made += 1;
        Some(made)
    }
}

/// Runs a VM until the host loses the lease, or until an operator orders a stop.
async fn serve(host: SimHost, vm: usize, lease: Duration, is_awaited: bool) {
    if !host.reserves_vm(vm) {
        return;
    }
    let (vms, worker, place) = (Workflows::on(host.clone()), worker(host.index()), (host.index(), vm));
    if let Ok(run) = vms.run(&id(vm), &worker, lease, Duration::ZERO).await {
        let token = run.grant.token;
        let mut keeper = LeaseKeeper::of(host.clone(), &run.grant, lease);
        // The answer can arrive so late that the lease is about to end. Then the host does not start the VM.
        if keeper.check().is_ok() {
            let owner = Owner { token, ends: keeper.ends_at() };
            host.report(move |world| world.vm_runs(place, owner, is_awaited));
            while let Ok(Ok(())) = either(keeper.renewed(), host.stop_ordered(vm)).await {
                let ends = keeper.ends_at();
                host.report(move |world| world.vm_renewed(place, ends));
            }
            host.report(move |world| _ = world.vms.owners.remove(&place));
            host.reached(Probe::VmStopped);
        }
        let stopped = vms.stop(&id(vm), &worker, token).await;
        if stopped.is_ok_and(|stopped| stopped.unreleased.is_none()) {
            host.report(move |world| _ = world.vms.freed.insert((vm, token)));
        }
    }
    host.releases_vm(vm);
}

/// Cleans up what an earlier process of this host left behind. Stops the VMs that are still listed as running here, and
/// releases unused capacity. The cleanup repeats, because the node may learn of these leftovers late, or may reach no
/// quorum.
async fn tidy(host: SimHost) {
    let (vms, capacities, worker) = (Workflows::on(host.clone()), Capacities::on(host.clone()), worker(host.index()));
    loop {
        for vm in (0..VMS_MAX).filter(|vm| host.reserves_vm(*vm)) {
            let ran = vms.get(&id(vm)).ok().filter(|vm| vm.running_on.contains(&worker));
            if let Some(token) = ran.and_then(|vm| vm.running_under.get(&worker).copied()) {
                let _ = vms.stop(&id(vm), &worker, token).await;
            }
            host.releases_vm(vm);
        }
        if let Ok(read) = capacities.read(&worker) {
            let _ = capacities.tend(&read).await;
            let _ = vms.leave_unused_room(&read).await;
        }
        host.sleep(Duration::from_millis(500)).await;
    }
}

impl World {
    /// Starts the worker of a host, together with its process.
    pub(super) fn worker_starts(&mut self, host: usize) {
        if self.plan.scenario.workload.mix.contains_key(&Kind::Vm) {
            self.begin_flow(host, None, (0..VMS_MAX).map(name).chain([room_of(host)]).collect(), tidy);
        }
    }

    /// An operator creates a VM, or acts on one at the host `home`.
    pub(super) fn operator_acts(&mut self, home: usize, transaction: &mut Transaction) {
        let hosts = self.hosts.len();
        let vms = &mut self.vms;
        if vms.made == 0 || vms.made < VMS_MAX && vms.rng.happens(0.1) {
            transaction.writes.extend(vms.new_vm());
            return;
        }
        let place = (home, vms.rng.index(vms.made));
        let (draw, to) = (vms.rng.below(10), worker(vms.rng.index(hosts)));
        match vms.rng.below(20) {
            0 => return self.offer_room(home, transaction),
            1 => return self.stop_with_invented_token(place, &to),
            _ => {}
        }
        let Some(vm) = self.vm_at(place) else { return };
        let is_awaited = vm.migration.as_ref().map(|migration| migration.to == worker(home));
        match self.vms.owners.get(&place).map(|owner| owner.token) {
            Some(_) if draw < 4 => self.guest_writes(place),
            Some(_) if draw < 5 => self.order_stop(place),
            Some(token) if draw < 6 => self.begin_flow(home, None, vec![name(place.1)], move |sim_host| async move {
                if Workflows::on(sim_host.clone()).migrate(&id(place.1), token, &to).await.is_ok() {
                    sim_host.order_stop(place.1);
                }
            }),
            Some(_) => {
                let edits = vm.grow("root", vm.disks.get("root").copied().unwrap_or_default() + draw);
                self.edit_vm(place, edits.unwrap_or_default());
            }
            // A host rarely claims a VM that is migrating to another host.
            None if draw < 8 && (is_awaited != Some(false) || draw < 2) => self.run_vm(place, is_awaited == Some(true)),
            // On a real node, a voter takes a VM back after the lease has run out. This call fails while the lease is
            // still valid.
            None if draw < 9 => self.begin_flow(home, None, vec![name(place.1)], move |sim_host| async move {
                if Workflows::on(sim_host.clone()).take_back(&id(place.1)).await == Ok(true) {
                    sim_host.reached(Probe::VmLapsed);
                }
            }),
            None => self.begin_flow(home, None, vec![name(place.1)], move |sim_host| async move {
                if let Ok(address) = Address::parse(&name(place.1)) {
                    let _ = read_decided(&sim_host, &address).await;
                }
            }),
        }
    }

    /// An operator reports that a worker has stopped a VM. The report has a token that was never granted, so the node
    /// must refuse the report.
    fn stop_with_invented_token(&mut self, (home, vm): Place, worker: &str) {
        let worker = worker.to_owned();
        self.begin_flow(home, None, vec![name(vm)], move |sim_host| async move {
            if Workflows::on(sim_host.clone()).stop(&id(vm), &worker, u64::MAX).await.is_ok() {
                let text = format!("{worker} stopped v{vm} with a token that was never granted");
                sim_host.report(move |world| world.record_verdict(home, wrong("vms", text)));
            }
        });
    }

    /// Gives the worker of a host enough capacity for all VMs.
    fn offer_room(&mut self, home: usize, transaction: &mut Transaction) {
        let Ok(address) = Address::parse(&room_of(home)) else { return };
        if !self.is_visible(home, address.as_str()) {
            return transaction.writes.push((address, Write::Put(Map::new())));
        }
        self.begin_flow(home, None, vec![room_of(home)], move |sim_host| async move {
            let limits: Amounts = [("cpus", VMS_MAX as u64)].into_iter().collect();
            let _ = Capacities::on(sim_host).limit(&worker(home), &limits).await;
        });
    }

    fn vm_at(&self, (host, vm): Place) -> Option<Vm> {
        let view = self.hosts[host].replica()?.view(&name(vm))?;
        Some(Vm::of(&name(vm), &view.fields, Vec::new()))
    }

    /// The host's own clock.
    pub(super) fn clock(&self, host: usize) -> Duration {
        Duration::from_micros(self.now(host).mono_us)
    }

    fn edit_vm(&mut self, (host, vm): Place, edits: Vec<Edit>) {
        if let (Ok(address), false) = (Address::parse(&name(vm)), edits.is_empty()) {
            self.write(host, &[(address, Write::Edits(edits))]);
        }
    }

    fn run_vm(&mut self, place: Place, is_awaited: bool) {
        let lease = Duration::from_millis(self.vms.rng.between(200, 1_500));
        let documents = vec![name(place.1), room_of(place.0)];
        self.begin_flow(place.0, Some(name(place.1)), documents, move |sim_host| {
            serve(sim_host, place.1, lease, is_awaited)
        });
    }

    fn order_stop(&mut self, place: Place) {
        self.notify_flows(place.0, |sim_host| sim_host.order_stop(place.1));
    }

    /// A host begins to run a VM.
    fn vm_runs(&mut self, (host, vm): Place, owner: Owner, is_awaited: bool) {
        self.note(host, None, What::Write, || format!("runs v{vm} under {}", owner.token));
        let last = self.vms.history.last(&name(vm));
        let taken = last.is_some_and(|(_, token)| !self.vms.freed.contains(&(vm, token)));
        self.probes.reached(Probe::VmRuns);
        self.probes.reached_if(Probe::VmTakenOver, taken);
        self.probes.reached_if(Probe::VmMigrated, is_awaited);
        self.vms.owners.insert((host, vm), owner);
        self.check_owner((host, vm));
        self.guest_writes((host, vm));
        if let Some(run) = &mut self.vms.closing {
            run.insert(vm);
            self.order_stop((host, vm));
        }
    }

    fn vm_renewed(&mut self, place: Place, ends: Duration) {
        self.probes.reached(Probe::VmRenewed);
        if let Some(owner) = self.vms.owners.get_mut(&place) {
            owner.ends = ends;
        }
        self.check_owner(place);
    }

    /// Reads each VM whose document has changed at this node, and checks the result.
    pub(super) fn check_vms(&mut self, host: usize, names: &[Arc<str>]) {
        for vm in (0..self.vms.made).filter(|vm| names.iter().any(|changed| **changed == *name(*vm))) {
            let Some(read) = self.vm_at((host, vm)) else { continue };
            let verdict = self.vms.history.check_read(&name(vm), &read);
            self.record_verdict(host, verdict);
        }
    }

    /// Checks that no other host runs the VM. A paused host counts as an owner until its lease ends.
    fn check_owner(&mut self, place: Place) {
        let Some(token) = self.vms.owners.get(&place).map(|owner| owner.token) else { return };
        let counts = |(host, _): &Place, owner: &Owner| !self.hosts[*host].paused || self.clock(*host) < owner.ends;
        let others = self.vms.owners.iter().filter(|(other, _)| other.1 == place.1 && **other != place);
        let others: Vec<(usize, u64)> =
            others.filter(|(other, owner)| counts(other, owner)).map(|(other, owner)| (other.0, owner.token)).collect();
        let verdict = self.vms.history.runs(&name(place.1), place.0, token, &others);
        self.record_verdict(place.0, verdict);
    }

    /// A guest writes to the disk of its VM. The disk checks the token.
    fn guest_writes(&mut self, place: Place) {
        let Some(token) = self.vms.owners.get(&place).map(|owner| owner.token) else { return };
        match self.vms.history.write(&name(place.1), place.0, token) {
            Ok(refused) => self.probes.reached_if(Probe::VmWriteRefused, refused),
            Err(wrong) => self.record_verdict(place.0, Err(wrong)),
        }
    }

    /// Lets the guests of a host write as soon as its paused process resumes. They write before the host can notice
    /// that a lease has ended.
    pub(super) fn resume_guests(&mut self, host: usize) {
        let owned: Vec<Place> = self.vms.owners.range((host, 0)..(host + 1, 0)).map(|(place, _)| *place).collect();
        owned.into_iter().for_each(|place| self.guest_writes(place));
    }

    /// After the faults are healed, every VM must run once. Afterwards, all capacity must be free again. This check
    /// finds lost VMs, and VMs that a dead host still holds.
    pub(super) fn run_all_vms(&mut self) {
        let Some(home) = self.home_with_quorum().filter(|_| self.vms.made > 0) else { return };
        let mut vms = (0..self.vms.made).filter_map(|vm| self.vm_at((home, vm)));
        if let Some(vm) = vms.find(|vm| !vm.running_on.is_empty() && vm.power == Power::Stopped) {
            let text = format!("{} runs on {:?}, but a read shows it as stopped", vm.id, vm.running_on);
            return self.record_verdict(home, wrong("vms", text));
        }
        self.vms.closing = Some(BTreeSet::new());
        let owned: Vec<Place> = self.vms.owners.keys().copied().collect();
        owned.into_iter().for_each(|place| self.order_stop(place));
        let left = |world: &Self| -> Vec<usize> {
            let was_run = |vm: &usize| world.vms.closing.as_ref().is_some_and(|run| run.contains(vm));
            (0..world.vms.made).filter(|vm| !was_run(vm) && world.vm_at((home, *vm)).is_some()).collect()
        };
        let taken = |world: &Self| -> Vec<String> {
            world.stayers().into_iter().filter_map(|host| world.room_taken(host)).collect()
        };
        let are_done = |world: &Self| {
            let are_idle = !world.flows.is_any_busy(COLLECTION) && world.vms.owners.is_empty();
            are_idle && left(world).is_empty() && taken(world).is_empty()
        };
        let are_run = self.pursue(self.now_us + END_US, 300_000, are_done, |world| {
            left(world).into_iter().for_each(|vm| world.run_vm((home, vm), false));
        });
        if !are_run {
            let (left, taken) = (left(self), taken(self));
            let text = format!(
                "long after the last fault, these VMs cannot run: {left:?}; this capacity is still reserved: {taken:?}"
            );
            return self.record_verdict(home, wrong("vms", text));
        }
        if self.finding.is_none() {
            self.decided.complete.extend([COLLECTION, capacity::COLLECTION]);
        }
    }

    /// The placements on the worker of a host, if it has any.
    fn room_taken(&self, host: usize) -> Option<String> {
        let view = self.hosts[host].replica()?.view(&room_of(host))?;
        let read = capacity::Capacity::of(&worker(host), &view.fields, false).ok()?;
        let (placed, _) = read.placements();
        (!placed.is_empty()).then(|| format!("{}: {placed:?}", worker(host)))
    }
}
