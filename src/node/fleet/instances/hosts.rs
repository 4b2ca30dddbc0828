//! Tracks what service discovery must know about the members on which instances run: the address that clients should
//! use, and whether this node reaches the member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Liveness, Now, Replica};

/// A member is unreachable after it was down at this many checks in a row. A short stall must not reload every proxy.
const DOWN_CHECKS: u32 = 4;
/// A member is lost when the voters have not reached it for this long, in ms. Its address may belong to another host.
const LOST_MS: u64 = 60_000;

/// A member of the cluster as service discovery shows it: the host of some instances, with its address and whether this
/// node reaches it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberHost {
    /// The id of its node.
    pub id: NodeId,
    /// The name of its node.
    pub name: String,
    /// The IP address or the name of its host.
    pub address: String,
    /// The URL of its API.
    pub api: String,
    /// Its region. May be empty.
    pub region: String,
    /// True if this node reaches it, directly or through other members.
    pub reachable: bool,
    pub(super) is_lost: bool,
    pub(super) cannot_write: bool,
}

/// Service discovery's view of the cluster's members, on which service instances run: the address of each, and whether
/// it is reachable. It also tracks how long a member has been down, so that a short stall does not make it unreachable.
#[derive(Debug, Default)]
pub(super) struct MemberHosts {
    pub by_name: BTreeMap<String, Arc<MemberHost>>,
    /// The members that are down, and at how many checks.
    down: BTreeMap<NodeId, u32>,
    /// The members that no voter reaches, and since when, in ms. Empty without a quorum.
    missed: BTreeMap<NodeId, u64>,
    lost: BTreeSet<NodeId>,
    unwritable: BTreeSet<NodeId>,
}

impl MemberHosts {
    /// Looks at the liveness of all members. Returns true if a host has changed.
    pub fn update_liveness(&mut self, replica: &Replica, now: Now) -> bool {
        let members = replica.members();
        let membership = replica.membership();
        let now_ms = now.mono_ms();
        let down = members.present().filter(|node| is_down(replica, node));
        let down =
            down.map(|node| (node, self.down.get(&node).map_or(1, |looks| DOWN_CHECKS.min(looks + 1)))).collect();
        let before = std::mem::replace(&mut self.down, down);
        let missed = self.down.keys().filter(|node| membership.has_quorum() && !membership.is_reached(node));
        self.missed = missed.map(|node| (*node, self.missed.get(node).copied().unwrap_or(now_ms))).collect();
        let is_lost = |node: &NodeId| {
            self.lost.contains(node)
                || self.missed.get(node).is_some_and(|since_ms| now_ms >= since_ms + LOST_MS)
                || members.get(node).is_some_and(|member| member.absent_ms >= LOST_MS)
        };
        let lost: BTreeSet<_> = self.down.keys().copied().filter(is_lost).collect();
        let unwritable: BTreeSet<_> = members.present().filter(|node| membership.cannot_write(node)).collect();
        let is_unreachable = |(_, looks): &(&NodeId, &u32)| **looks == DOWN_CHECKS;
        let is_same = before.iter().filter(is_unreachable).eq(self.down.iter().filter(is_unreachable))
            && (&lost, &unwritable) == (&self.lost, &self.unwritable);
        self.lost = lost;
        self.unwritable = unwritable;
        !is_same
    }

    /// True if a member becomes lost unless it returns.
    pub fn has_pending_loss(&self) -> bool {
        self.missed.keys().any(|node| !self.lost.contains(node))
    }

    /// True if no member is down and still counts as reachable.
    pub fn is_settled(&self, replica: &Replica) -> bool {
        replica.members().present().all(|node| self.reaches(&node) != is_down(replica, &node))
    }

    /// Reads the members again. Returns the names of those that have changed, in order.
    pub fn reload(&mut self, replica: &Replica) -> Vec<String> {
        let members = || replica.members().present_entries().map(|(id, member)| (*id, member));
        let mut users: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        // The address of a terminated host goes to the next one.
        for (id, member) in members().filter(|(id, _)| self.reaches(id)) {
            hosts_in(&member.addresses).for_each(|host| users.entry(host).or_default().push(id));
        }
        let before = std::mem::take(&mut self.by_name);
        for (id, member) in members() {
            let is_shared = |host: &str| users.get(host).is_some_and(|users| users.iter().any(|user| *user != id));
            let name = member.name.clone();
            let api = member.api.clone();
            let region = member.region.clone();
            let address = best_address(&member.addresses, is_shared);
            // A lost member can have the same name as its replacement.
            if self.by_name.get(&name).is_none_or(|namesake| !namesake.reachable) {
                let reachable = self.reaches(&id);
                let is_lost = self.lost.contains(&id);
                let cannot_write = self.unwritable.contains(&id);
                let host = MemberHost { id, name, address, api, region, reachable, is_lost, cannot_write };
                self.by_name.insert(host.name.clone(), Arc::new(host));
            }
        }
        let names = before.keys().chain(self.by_name.keys());
        let mut changed: Vec<_> = names.filter(|name| before.get(*name) != self.by_name.get(*name)).cloned().collect();
        changed.sort();
        changed
    }

    fn reaches(&self, node: &NodeId) -> bool {
        self.down.get(node) != Some(&DOWN_CHECKS)
    }
}

/// A node withdraws its outdated results before it announces a new start. So until that announcement has arrived, this
/// node may still have the results from before a reboot.
fn is_down(replica: &Replica, node: &NodeId) -> bool {
    let membership = replica.membership();
    membership.liveness(node) == Liveness::Down || membership.is_unannounced(node)
}

/// The hosts in these multiaddresses. The address of a circuit names the relay, and not the member.
fn hosts_in(addresses: &[String]) -> impl Iterator<Item = &str> {
    addresses.iter().filter(|address| !address.contains("/p2p-circuit")).filter_map(|address| address.split('/').nth(2))
}

/// An address that several members have, such as that of Docker's bridge, does not lead to this member. An IP
/// address is better than a name, which an A record cannot carry.
fn best_address(addresses: &[String], is_shared: impl Fn(&str) -> bool) -> String {
    let rank = |host: &&str| {
        let is_local = match host.parse() {
            Ok(IpAddr::V4(ip)) => ip.is_loopback() || ip.is_link_local(),
            Ok(IpAddr::V6(ip)) => ip.is_loopback() || ip.is_unicast_link_local(),
            Err(_) => false,
        };
        (is_local, is_shared(host), host.parse::<IpAddr>().is_err())
    };
    hosts_in(addresses).min_by_key(rank).map_or_else(|| Ipv4Addr::LOCALHOST.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_a_member_is_its_first_one_that_leads_to_it() {
        let all = ["ip4/127.0.0.1", "ip6/fe80::1", "ip4/172.17.0.1", "ip4/10.0.0.7", "ip4/10.0.1.7"];
        let all = all.map(|host| format!("/{host}/tcp/7118"));
        let best = |count: usize| best_address(&all[..count], |host| host == "172.17.0.1");
        assert_eq!([best(0), best(2), best(3), best(5)], ["127.0.0.1", "127.0.0.1", "172.17.0.1", "10.0.0.7"]);
    }
}
