//! No node is wrong about a member for long: a member that runs is not down, and one that is lost is. Meanwhile, the
//! timers of the nodes keep running.
//!
//! This holds for faults that cut whole groups apart. If only one link is cut, its ends notice that at its next probe.

use std::collections::BTreeMap;

use folkmoot_core::engine::Liveness;

use super::wrong;
use crate::names::node_name;
use crate::world::World;

/// The time for which a node may be wrong, in µs.
const WRONG_US_MAX: u64 = 10_000_000;
pub const LOOK_US: u64 = 500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Mistake {
    FalselyDown(usize),
    Unnoticed(usize),
    Behind,
}

/// For each host and each of its present mistakes, the time of the first look that saw it, in µs.
#[derive(Debug, Default)]
pub struct Mistakes(BTreeMap<(usize, Mistake), u64>);

impl Mistakes {
    pub fn look(&mut self, world: &mut World) {
        let before = std::mem::take(&mut self.0);
        for host in (0..world.hosts.len()).filter(|host| world.hosts[*host].is_up()) {
            let since = |mistake| before.get(&(host, mistake)).copied().unwrap_or(world.now_us);
            self.0.extend(mistakes(world, host).into_iter().map(|mistake| ((host, mistake), since(mistake))));
        }
        let Some(((host, mistake), _)) = self.0.iter().find(|(_, us)| world.now_us > **us + WRONG_US_MAX) else {
            return;
        };
        let text = match mistake {
            Mistake::FalselyDown(member) => format!("has counted {} as down, although it runs", node_name(*member)),
            Mistake::Unnoticed(member) => format!("has not noticed that {} is lost", node_name(*member)),
            Mistake::Behind => "has not been up to date, so its timers do not run".to_owned(),
        };
        world.record_verdict(*host, wrong("members", format!("for 10 s, {} {text}", node_name(*host))));
    }
}

fn mistakes(world: &World, host: usize) -> Vec<Mistake> {
    let Some(replica) = world.hosts[host].replica() else { return Vec::new() };
    let view = replica.membership();
    let network = &world.network;
    let is_there = |member: &usize| world.hosts[*member].is_up() && network.has_route(host, *member);
    let down = view.unreachable().iter().filter_map(|node| world.host_of(node));
    let lost = (0..world.hosts.len()).filter(|member| *member != host && !is_there(member));
    let unnoticed = lost.filter(|member| view.liveness(&world.hosts[*member].node) != Liveness::Down);
    let behind = (!view.is_up_to_date(world.now(host))).then_some(Mistake::Behind);
    down.filter(is_there).map(Mistake::FalselyDown).chain(unnoticed.map(Mistake::Unnoticed)).chain(behind).collect()
}
