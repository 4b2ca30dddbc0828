//! Makes the join string of a running cluster, the secret invitation with which a new host becomes a member. Also shows
//! which members have which cluster key.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::{ClusterKey, Invitation, MemberKey};
use folkmoot_core::engine::Liveness;
use folkmoot_fleet::alerts::Condition;

use super::join::{ADDRESSES_MAX, JoinString, JoinTarget};
use super::key::KeyGeneration;
use super::{KeyDistributor, KeysError, ROTATED};
use crate::Error;
use crate::data::DataNode;
use crate::net;

/// A join string has the addresses of at most this many members. With more, it would only get longer.
const MEMBERS_MAX: usize = 5;

/// Manages the cluster key, the shared secret without which a node cannot connect. This handle makes join strings,
/// shows which members have which key, and rotates the key.
#[derive(Clone, Debug)]
pub struct Keys {
    pub(in crate::cluster) node: DataNode,
    pub(in crate::cluster) distributor: Arc<KeyDistributor>,
}

impl Keys {
    /// The string with which another host joins this cluster. It has the addresses of this node and of other live
    /// members. It names members behind NAT only if there are no others.
    pub fn invite(&self) -> Result<JoinString, Error> {
        let key = self.distributor.ring.read().current.clone().ok_or(KeysError::NoKey)?;
        let replica = self.node.inner.replica.read();
        if self.node.inner.is_locked_out() {
            return Err(KeysError::LockedOut.into());
        }
        let cluster = replica.cluster().ok_or(KeysError::NoCluster)?;
        let live = replica
            .members()
            .present_entries()
            .filter(|(id, _)| **id != self.node.id() && replica.membership().liveness(id) == Liveness::Alive);
        let others = live.map(|(id, member)| (*id, member.addresses.clone()));
        let hosts = [(self.node.id(), self.node.addresses())].into_iter().chain(others);
        let mut hosts: Vec<_> =
            hosts.map(|(id, addresses)| (replica.membership().attributes(&id), addresses)).collect();
        // This node stays first. In a large cluster, it does not know whether the unlinked members can be dialled.
        hosts[1..].sort_by_key(|(attributes, _)| attributes.reachability);
        if hosts.iter().any(|(attributes, _)| !attributes.is_behind_nat()) {
            hosts.retain(|(attributes, _)| !attributes.is_behind_nat());
        }
        let addresses = choose_addresses(hosts.into_iter().map(|(_, addresses)| addresses).collect());
        if addresses.is_empty() {
            return Err(KeysError::NoAddress.into());
        }
        let target = JoinTarget { cluster, is_new: false, addresses };
        Ok(JoinString { target, key: KeyGeneration { recipients: Vec::new(), ..key } })
    }

    /// Describes the cluster key, and the keys that the members have reported. Contains no secret.
    pub fn status(&self) -> Result<ClusterKey, Error> {
        let own = self.distributor.ring.read().current.as_ref().map(KeyGeneration::id).ok_or(KeysError::NoKey)?;
        let replica = self.node.inner.replica.read();
        let gossip = self.distributor.gossip.lock();
        let members = replica.members().present_entries().map(|(id, member)| {
            let holding = gossip.held_keys(id);
            let next = holding.filter(|holding| holding.newest != holding.current).map(|holding| holding.newest.number);
            let number = if *id == self.node.id() { Some(own.number) } else { holding.map(|held| held.current.number) };
            MemberKey { node: id.to_string(), name: member.name.clone(), number, next }
        });
        Ok(ClusterKey { number: own.number, fingerprint: own.fingerprint(), members: members.collect() })
    }

    pub(crate) fn locked_out_condition(&self) -> Option<Condition> {
        self.node.inner.is_locked_out().then(|| Condition::new("key_rotated", ROTATED))
    }

    pub(crate) fn old_key_condition(&self) -> Option<Condition> {
        let host = self.node.inner.io.net.as_ref()?.host_with_old_key()?;
        let text = format!(
            "a node at {host} has an old cluster key: it has missed a rotation, was evicted, or belongs to the cluster \
             that this one was restored from. Its clients can read old data. Stop it, or let it join again"
        );
        Some(Condition::new("old_key", text))
    }
}

/// Waits for an address that other hosts can reach. A listener on 0.0.0.0 learns its addresses one by one.
pub async fn wait_for_open_address(node: &DataNode, wait: Duration) {
    node.inner.wait_until(wait, || node.addresses().iter().any(|address| net::is_exposed(address))).await;
}

impl From<&JoinString> for Invitation {
    fn from(string: &JoinString) -> Self {
        Self { join: string.reveal(), key_number: string.key_number(), addresses: string.addresses().to_vec() }
    }
}

/// Takes the first address of each host, then the second, and so on. Loopback addresses are used only if there are no
/// others. The addresses name no node, because a host that loses its disk gets a new id.
fn choose_addresses(hosts: Vec<Vec<String>>) -> Vec<String> {
    let usable = |host: &Vec<String>| host.iter().filter_map(|address| net::to_dialable(address)).collect::<Vec<_>>();
    let mut hosts: Vec<Vec<String>> = hosts.iter().map(usable).collect();
    if hosts.iter().flatten().any(|address| net::is_exposed(address)) {
        hosts.iter_mut().for_each(|host| host.retain(|address| net::is_exposed(address)));
    }
    hosts.retain(|host| !host.is_empty());
    let mut chosen = Vec::new();
    for rank in 0..ADDRESSES_MAX {
        for address in hosts.iter().take(MEMBERS_MAX).filter_map(|host| host.get(rank)) {
            if chosen.len() < ADDRESSES_MAX && !chosen.contains(address) {
                chosen.push(address.clone());
            }
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_names_each_host_and_has_loopback_addresses_only_if_there_are_no_others() {
        let host = |ips: &[&str]| ips.iter().map(|ip| format!("/ip4/{ip}/tcp/1")).collect::<Vec<_>>();
        let hosts = vec![host(&["127.0.0.1", "10.0.0.1", "172.17.0.1"]), host(&["10.0.0.2", "172.17.0.1"])];
        assert_eq!(choose_addresses(hosts), host(&["10.0.0.1", "10.0.0.2", "172.17.0.1"]));
        assert_eq!(choose_addresses(vec![host(&["127.0.0.1"])]), host(&["127.0.0.1"]));
    }
}
