//! The background tasks that every node has.

use std::time::Duration;

use folkmoot_fleet::upkeep::{self, UpkeepOptions};

use crate::Node;
use crate::monitoring::Monitor;
use crate::runtime::supervisor::TaskLifetime;

impl Node {
    /// Starts the background tasks that every node has. A task that decides what is deleted, freed or taken over
    /// belongs in [`upkeep`], where the simulator runs it too. `docs/internals/testing.md` says for each other task why
    /// it is here.
    pub(super) fn spawn_tasks(&self, key_age: Duration) {
        let Monitor { node, members, fleet, .. } = &**self.monitor();
        let monitor = self.monitor();
        let supervisor = node.supervisor();
        let announcer = members.clone();
        let parts = UpkeepOptions {
            cache: fleet.cache.0.clone(),
            key_age,
            announce: Box::new(move || announcer.announce_again()),
        };
        for (name, task) in upkeep::tasks(node, parts) {
            let inner = node.inner.clone();
            supervisor.spawn(name, TaskLifetime::UntilNodeStops, async move { _ = inner.unless_stopping(task).await });
        }
        supervisor.spawn(
            "watchdog",
            TaskLifetime::UntilNodeStops,
            crate::runtime::watchdog::count_ticks(node.inner.clone()),
        );
        supervisor.spawn("cursors", TaskLifetime::UntilNodeStops, crate::data::find::free_search_memory(node.clone()));
        supervisor.spawn("keys", TaskLifetime::UntilDone, crate::cluster::keys::distribute_keys(members.keys()));
        supervisor.spawn(
            "unsent",
            TaskLifetime::UntilDone,
            crate::cluster::unsent::examine_old_stores(members.clone()),
        );
        supervisor.spawn(
            "knowledge",
            TaskLifetime::UntilNodeStops,
            crate::fleet::knowledge::run_upkeep(fleet.knowledge.clone()),
        );
        supervisor.spawn("reports", TaskLifetime::UntilNodeStops, crate::fleet::messages::send_reports(node.clone()));
        supervisor.spawn(
            "advisor",
            TaskLifetime::UntilNodeStops,
            crate::data::advisor::retrain_on_decisions(node.clone()),
        );
        supervisor.spawn(
            "attributes",
            TaskLifetime::UntilDone,
            crate::runtime::reachability::track_reachability(node.inner.clone()),
        );
        supervisor.spawn(
            "services",
            TaskLifetime::UntilNodeStops,
            crate::fleet::services::run_checks(fleet.services.clone()),
        );
        supervisor.spawn(
            "instances",
            TaskLifetime::UntilNodeStops,
            crate::fleet::instances::run_discovery(fleet.instances.clone()),
        );
        supervisor.spawn(
            "alerts",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::evaluate_regularly(monitor.clone()),
        );
        supervisor.spawn(
            "inspection",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::inspect_regularly(monitor.clone()),
        );
        supervisor.spawn(
            "webhook",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::alerts::deliver_notifications(monitor.clone()),
        );
        supervisor.spawn(
            "watches",
            TaskLifetime::UntilNodeStops,
            crate::data::filtered::forget_idle_sessions(node.clone()),
        );
        supervisor.spawn(
            "trends",
            TaskLifetime::UntilNodeStops,
            crate::monitoring::trends::sample_regularly(monitor.clone()),
        );
    }
}
