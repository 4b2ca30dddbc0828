//! The promises of `docs/fleet/discovery.md` about the field `available` of an instance.
//!
//! Under all faults, an instance that has always been up never fails. So a pause of its node causes no timeout, and no
//! TTL ends. Within a settled group of linked hosts, three more rules hold:
//!
//! - One failure takes an instance out, on every node within one interval, plus the time of the check and of one write.
//! - An instance returns after `failures` passes in a row at the latest.
//! - A check that changes nothing writes nothing.

use folkmoot_fleet::services::{Health, Instance, instance};

use super::services::{SETTLE_MS, Stability, delivery_ms, settled_group};
use super::wrong;
use crate::instances::{FAILURES, HEARTBEAT_MS, INTERVAL_MS, MockInstance, TIMEOUT_MS, TTL_MS};
use crate::names::node_name;
use crate::probe::Probe;
use crate::services::Mode;
use crate::world::World;

#[derive(Debug, Default)]
pub struct Judge {
    stability: Stability,
}

impl Judge {
    /// Compares the instances that a host shows with the mocks.
    pub(crate) fn look(&mut self, world: &mut World, host: usize, mocks: &[MockInstance]) {
        self.stability.look(world);
        let Some(group) = settled_group(world, host) else { return };
        for mock in mocks.iter().filter(|mock| group.contains(&mock.host)) {
            let is_up = mock.mode == Mode::Up;
            if !self.is_steady_for(world, mock, if is_up { FAILURES } else { 1 }) || read(world, mock).is_none() {
                continue;
            }
            let view = world.hosts[host].replica().and_then(|replica| replica.view(mock.address.as_str()));
            let shown = view.and_then(|view| view.fields.get("available")?.as_bool());
            if shown != Some(is_up) {
                let shown = shown.map_or("missing", |shown| if shown { "available" } else { "unavailable" });
                let text = format!("{}, but {} shows it as {shown}", describe(world, mock), node_name(host));
                return world.record_verdict(host, wrong("instances", text));
            }
            world.probes.reached_if(Probe::InstanceTakenOut, !is_up);
            world.probes.reached_if(Probe::InstanceReturned, is_up && mock.changed_us.is_some());
        }
    }

    /// Checks a change of the document of an instance at its own host.
    pub(crate) fn on_changed(&mut self, world: &mut World, mock: &MockInstance) {
        self.stability.look(world);
        let has_failed = read(world, mock).is_some_and(|instance| instance.status.health == Health::Failing);
        // The breaker of a failing instance moves on only if there is a recovery command to run.
        let may_move = mock.mode != Mode::Up && mock.instance.spec.recover.is_some();
        let is_checked = world.now_us < world.plan.scenario.workload.until.as_us();
        let is_steady = self.is_steady_for(world, mock, FAILURES) && settled_group(world, mock.host).is_some();
        let cause = if has_failed && mock.changed_us.is_none() {
            "its node reports a failure"
        } else if is_checked && is_steady && !may_move {
            "its document has changed"
        } else {
            return;
        };
        world.record_verdict(mock.host, wrong("instances", format!("{}, but {cause}", describe(world, mock))));
    }

    /// True if the node had the time for so many results since the last change, and for their delivery.
    fn is_steady_for(&self, world: &World, mock: &MockInstance, results: u32) -> bool {
        let (every_ms, takes_ms) = match (mock.instance.spec.checks[0].ttl_ms, mock.mode) {
            (None, _) => (INTERVAL_MS, TIMEOUT_MS),
            (Some(_), Mode::Hanging) => (TTL_MS, 0),
            (Some(_), _) => (HEARTBEAT_MS, 0),
        };
        let settled_us = self.stability.disturbed_us + SETTLE_MS * 1_000;
        let since_us = settled_us.max(mock.defined_us).max(mock.changed_us.unwrap_or(0));
        world.now_us >= since_us + (u64::from(results) * every_ms + takes_ms + delivery_ms(world).0) * 1_000
    }
}

/// The instance at its own host.
fn read(world: &World, mock: &MockInstance) -> Option<Instance> {
    instance::read(world.hosts[mock.host].replica()?, mock.address.as_str())
}

fn describe(world: &World, mock: &MockInstance) -> String {
    let for_ms = (world.now_us - mock.changed_us.unwrap_or(0)) / 1_000;
    format!("{} has been {:?} for {for_ms} ms", mock.address, mock.mode)
}
