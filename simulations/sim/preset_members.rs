//! The past of a cluster before the run: its known members, and the earlier starts of its first node.

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::members::gate::{FEATURE_LEVEL, LEVEL, OPENED};
use folkmoot_core::engine::paxos::Take;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::{AwaitedDurability, Input, Now, Output, Replica};
use folkmoot_fleet::vms::{self, Vm, VmSpec, fields_of};
use serde_json::{Value as Json, json};

use super::ageing;
use super::driver::Driver;
use super::leased::{LEASE, hosts_of, vm_name};
use super::names::node_name;
use super::oracle::ledger::copies;
use super::world::{Next, World};

impl World {
    /// Lets the first host record all members, and copies its disk to the other hosts. The hosts then start as if they
    /// had run before. The first host is the only voter, until the others have joined it.
    fn preset_members(&mut self) {
        self.record_members();
        if self.plan.scenario.cluster.leased_vms > 0 {
            self.run_earlier_with(Self::start_vms);
        }
        let image = self.hosts[0].disk.image().shared();
        for host in self.hosts.iter_mut().skip(1) {
            host.disk.restore(image.clone());
        }
    }

    pub(super) fn record_members(&mut self) {
        let member = |host: usize| {
            let mut fields = joined(&self.hosts[host].name);
            fields["region"] = json!(self.network.region(host));
            (format!("members/{}", self.hosts[host].node), fields)
        };
        let members = (0..self.hosts.len()).map(member).collect();
        self.run_earlier(members);
    }

    /// Each start leaves a replica with a live write.
    fn preset_starts(&mut self, starts: u16) {
        (0..starts).for_each(|start| self.run_earlier(vec![(format!("starts/{start}"), json!({ "n": start }))]));
    }

    fn preset_bystander(&mut self) {
        let mut fields = joined("bystander");
        // It must not open the gate for the others.
        if !self.plan.scenario.cluster.previous_level.is_empty() {
            fields[LEVEL] = json!(FEATURE_LEVEL - 1);
            fields[OPENED] = json!(FEATURE_LEVEL - 1);
        }
        self.run_earlier(vec![(format!("members/{}", self.node_id("bystander")), fields)]);
    }

    fn start_vms(&mut self, replica: &mut Replica) {
        let Ok(fields) = fields_of(&VmSpec { cpus: 1, memory_mb: 64, ..VmSpec::default() }) else { return };
        for vm in 0..self.plan.scenario.cluster.leased_vms {
            let name = vm_name(vm);
            let worker = node_name(hosts_of(vm, self.hosts.len()).0);
            self.write_recorded(replica, &name, Write::Put(fields.clone()));
            let request = RequestId(u128::MAX - vm as u128);
            let run = Vm::run(Take { holder: worker.clone(), lease: LEASE, request });
            let Ok(change) = run.change(request, replica.schemas().of(vms::COLLECTION).0) else { continue };
            self.record_change(replica, &name, |replica, now| _ = replica.propose_fields_change(&name, change, now));
            let Some((guard, view)) = replica.consensus().acceptor().document_register(&name).zip(replica.view(&name))
            else {
                continue;
            };
            let edits = vms::started(&Vm::of(&name, &view.fields, Vec::new()), &worker, guard.lock.token);
            self.write_recorded(replica, &name, Write::Edits(edits));
        }
    }

    /// Starts the first node, lets it write these documents, and stops it.
    fn run_earlier(&mut self, documents: Vec<(String, Json)>) {
        self.run_earlier_with(|world, replica| {
            for (name, fields) in documents {
                let Json::Object(fields) = fields else { continue };
                world.write_recorded(replica, &name, Write::Put(fields));
            }
        });
    }

    fn run_earlier_with(&mut self, act: impl FnOnce(&mut Self, &mut Replica)) {
        let loaded = self.load(0).unwrap_or_default();
        let now = self.now(0);
        let config = self.config(0, &loaded);
        let mut replica = Replica::new(config, self.hosts[0].keys.clone(), loaded, now);
        self.persist(0, &mut replica);
        act(self, &mut replica);
        replica.flush_store(now);
        self.persist(0, &mut replica);
    }

    fn write_recorded(&mut self, replica: &mut Replica, name: &str, write: Write) {
        let Ok(address) = Address::parse(name) else { return };
        self.record_change(replica, name, |replica, now| {
            _ = replica.write(&[(address, write)], AwaitedDurability::Here, now)
        });
    }

    fn record_change(&mut self, replica: &mut Replica, name: &str, change: impl FnOnce(&mut Replica, Now)) {
        let before = copies(replica, &[name.to_owned()]);
        let from = replica.own_seq();
        change(replica, self.now(0));
        self.persist(0, replica);
        let verdict = self.ledger.record(replica, from, &before, 0);
        self.record_verdict(0, verdict);
    }

    pub(super) fn persist(&mut self, host: usize, replica: &mut Replica) {
        let now = self.now(host);
        let disk = &mut self.hosts[host].disk;
        loop {
            for output in replica.drain() {
                if let Output::Persist { ticket, write } = output {
                    disk.in_flight.insert(ticket, write);
                }
            }
            let Some(ticket) = disk.in_flight.keys().next().copied() else { return };
            disk.finish(ticket);
            replica.handle(Input::Persisted { ticket }, now);
        }
    }
}

/// Adds the first hosts, with the disks that their past has left, and plans their starts.
pub(super) fn add_first_hosts(driver: &mut Driver) {
    let world = &mut driver.world;
    let cluster = world.plan.scenario.cluster.clone();
    for host in 0..cluster.nodes {
        let index = world.add_host();
        let skew = world.rng.between(0, 2 * cluster.skew_ms) as i64 - cluster.skew_ms as i64;
        world.hosts[index].clock.offset_ms = skew;
        let start_us = if host == 0 { 0 } else { world.rng.below(cluster.start_within.as_us() + 1) };
        if ageing::sleeper(world) != Some(host) {
            world.at(start_us, Next::Start { host });
        }
        world.at(start_us + 1_000, Next::Dial { host });
    }
    world.preset_starts(cluster.earlier_starts);
    if cluster.bystander {
        world.preset_bystander();
    }
    if cluster.acquainted {
        world.preset_members();
    }
    ageing::preset_age(driver);
}

/// The document of a member of a cluster whose gate is open.
fn joined(name: &str) -> Json {
    json!({ "name": name, "status": "joined", LEVEL: FEATURE_LEVEL, OPENED: FEATURE_LEVEL })
}
