//! Hosts in network namespaces, around a router in a namespace of its own.
//!
//! The kernel forwards the packets. The switch of `chaos` can also delay them, but it copies each one through this
//! process, and the nodes need that processor time. A bridge would need an ARP entry for each pair of hosts, and all
//! namespaces together may have only 1,024.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_lab::driver::Packets;
use folkmoot_lab::driver::namespace::{OUTSIDE, Spaces, ip};
use folkmoot_lab::processes::HostNetwork;
use folkmoot_system::process::Process;
use folkmoot_terminal::exit::Error;
use rustix::process::{Pid, Signal, geteuid, kill_process};

use super::fault::Roles;

/// The index of the router's address.
const GATEWAY: usize = OUTSIDE - 1;
const THIN: &str = "root tbf rate 1mbit burst 16kb latency 200ms";

/// Dropping this value kills the processes of all hosts, and removes the network.
#[derive(Debug)]
pub struct Network {
    spaces: Spaces,
    roles: Roles,
}

impl Network {
    pub fn new(roles: Roles) -> Result<Self, Error> {
        folkmoot_system::needs_linux("the trial").map_err(Error::Failed)?;
        if !geteuid().is_root() {
            return Err(Error::Failed("network namespaces need root: run the trial with sudo".to_owned()));
        }
        let network = Self { spaces: Spaces::new(roles.hosts + 1), roles };
        let built = network.build();
        built.map_err(|error| Error::Failed(format!("{error}. The trial needs iproute2, nftables and procps")))?;
        Ok(network)
    }

    fn build(&self) -> Result<(), Error> {
        let router = self.router();
        let device = self.spaces.outside_device();
        let [outside, gateway] = [OUTSIDE, GATEWAY].map(|index| self.spaces.address(index));
        ip(&format!("netns add {router}"))?;
        self.configure(&router, "net.ipv4.ip_forward=1")?;
        ip(&format!("link add {device} up type veth peer name outside netns {router}"))?;
        ip(&format!("addr add {outside} peer {gateway} dev {device}"))?;
        ip(&format!("-n {router} link set outside up"))?;
        ip(&format!("-n {router} addr add {gateway} peer {outside} dev outside"))?;
        for (host, HostNetwork { namespace, address }) in self.seats().iter().enumerate() {
            ip(&format!("netns add {namespace}"))?;
            self.configure(namespace, "net.ipv4.ip_forward=0")?;
            ip(&format!("-n {namespace} link set lo up"))?;
            // Answers to this process leave through `api`. So they neither count as traffic nor fill the thin link.
            for (link, target) in [("peers", "default"), ("api", outside.as_str())] {
                ip(&format!("-n {router} link add {link}{host} up type veth peer name {link} netns {namespace}"))?;
                ip(&format!("-n {namespace} link set {link} up"))?;
                ip(&format!("-n {namespace} route add {target} via {gateway} dev {link} onlink"))?;
            }
            ip(&format!("-n {namespace} addr add {address} dev peers"))?;
            ip(&format!("-n {router} addr add {gateway} peer {address} dev peers{host}"))?;
            ip(&format!("route add {address} via {gateway}"))?;
        }
        let thin = self.roles.thin();
        let private = self.set(&self.roles.behind_nat());
        ip(&format!("netns exec {router} tc qdisc add dev peers{thin} {THIN}"))?;
        ip(&format!("netns exec {} tc qdisc add dev peers {THIN}", self.spaces.name(thin)))?;
        self.nft(&format!(
            "add table lab; add chain lab cuts {{ type filter hook forward priority 0; }}; \
             add chain lab inbound {{ type filter hook forward priority 1; }}; \
             add rule lab inbound ip daddr {private} ip saddr != {outside} ct state new drop; \
             add chain lab outbound {{ type nat hook postrouting priority 100; }}; \
             add rule lab outbound ip saddr {private} ip daddr != {outside} masquerade"
        ))
    }

    /// A request and its answer take different links, which the reverse path filter would refuse.
    fn configure(&self, namespace: &str, setting: &str) -> Result<(), Error> {
        let filter = "net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0";
        ip(&format!("netns exec {namespace} sysctl {filter} {setting}")).map(drop)
    }

    /// Kills all processes of a host, including those that its jobs have started.
    pub fn kill_processes(&self, host: usize) {
        let ids = ip(&format!("netns pids {}", self.spaces.name(host))).unwrap_or_default();
        for id in ids.lines().filter_map(|id| Pid::from_raw(id.parse().ok()?)) {
            // An error means that the process has just ended.
            let _ = kill_process(id, Signal::KILL);
        }
    }

    fn router(&self) -> String {
        self.spaces.name(self.roles.hosts)
    }

    fn set(&self, hosts: &[usize]) -> String {
        format!("{{ {} }}", hosts.iter().map(|host| self.spaces.address(*host)).collect::<Vec<_>>().join(", "))
    }

    fn nft(&self, commands: &str) -> Result<(), Error> {
        ip(&format!("netns exec {} nft {commands}", self.router())).map(drop)
    }
}

impl Packets for Network {
    fn seats(&self) -> Vec<HostNetwork> {
        let seat = |host| HostNetwork { namespace: self.spaces.name(host), address: self.spaces.address(host) };
        (0..self.roles.hosts).map(seat).collect()
    }

    /// Senders with the same cuts share one rule. The new rules replace the old ones in one step.
    fn set_cuts(&self, cuts: &BTreeSet<(usize, usize)>) -> Result<(), Error> {
        let mut senders: BTreeMap<Vec<usize>, Vec<usize>> = BTreeMap::new();
        for of_sender in Vec::from_iter(cuts).chunk_by(|a, b| a.0 == b.0) {
            senders.entry(of_sender.iter().map(|(_, to)| *to).collect()).or_default().push(of_sender[0].0);
        }
        let rules = senders.iter().map(|(to, from)| {
            format!("; add rule lab cuts ip saddr {} ip daddr {} drop", self.set(from), self.set(to))
        });
        self.nft(&format!("flush chain lab cuts{}", String::from_iter(rules)))
    }

    fn is_behind_nat(&self, host: usize) -> bool {
        self.roles.behind_nat().contains(&host)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        (0..self.roles.hosts).for_each(|host| self.kill_processes(host));
    }
}

/// The bytes that the host of a process has sent to other hosts, with all headers.
pub fn sent_bytes(process: u32) -> Option<u64> {
    let devices = std::fs::read_to_string(Process::of(process).kernel_file("net/dev")?).ok()?;
    devices.lines().find_map(|line| line.trim().strip_prefix("peers:")?.split_whitespace().nth(8)?.parse().ok())
}
