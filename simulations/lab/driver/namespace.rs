//! Simulates several hosts on this machine. Each node has its own network namespace. A switch in this process connects
//! the namespaces. It can delay or drop packets.
//!
//! All names contain this process's id, so that several runs on one machine do not collide. Dropping [`Hosts`] removes
//! everything.

use std::collections::BTreeSet;
use std::process::Command;

use folkmoot_sim::scenario::Network as Settings;
use folkmoot_terminal::exit::Error;
use parking_lot::MutexGuard;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use crate::driver::Packets;
use crate::driver::switch::Switch;
use crate::driver::wire::{Wire, device};
use crate::processes::HostNetwork;

/// The prefix of all names. The name of an interface has room for 15 characters.
const PREFIX: &str = "fm";
/// Clients use the IP address with this index. All hosts have lower indexes.
pub const OUTSIDE: usize = 253;

#[derive(Debug)]
pub struct Hosts {
    // This field is dropped first, which removes all network devices.
    wire: Wire,
    spaces: Spaces,
}

/// The namespaces of a run. Dropping this value removes them.
#[derive(Debug)]
pub struct Spaces {
    run: u32,
    count: usize,
}

/// Returns why namespaces do not work on this machine, or `None` if they work.
pub fn obstacle() -> Option<String> {
    if let Err(cause) = folkmoot_system::needs_linux("a network namespace") {
        return Some(cause);
    }
    if !rustix::process::geteuid().is_root() {
        return Some("network namespaces need root".into());
    }
    if Command::new("ip").arg("-V").output().is_err() {
        return Some("`ip` cannot be run: install iproute2".into());
    }
    // The file exists even if the kernel has no TAP devices. Only opening it shows that they work.
    let device = std::fs::File::options().read(true).write(true).open("/dev/net/tun");
    device.err().map(|error| format!("/dev/net/tun cannot be opened, and the hosts' network devices need it: {error}"))
}

impl Hosts {
    /// Creates `count` hosts. The links between them follow `settings`, with random values from `seed`. Clients reach
    /// the hosts from outside. Delays and cuts do not affect clients.
    pub fn new(count: usize, settings: Settings, seed: u64) -> Result<Self, Error> {
        if count >= OUTSIDE {
            let most = OUTSIDE - 1;
            return Err(Error::Usage(format!("{count} nodes are too many: the test network has addresses for {most}")));
        }
        // Create this guard first: it removes the namespaces if a later step fails.
        let spaces = Spaces::new(count);
        let mut devices = Vec::new();
        for host in 0..count {
            // The device moves into the namespace, where it is `eth0`.
            let space = spaces.name(host);
            let name = format!("{PREFIX}{}v{host}", spaces.run);
            ip(&format!("netns add {space}"))?;
            devices.push(device(&name)?);
            ip(&format!("link set {name} netns {space} name eth0 address {}", hardware_address(host)))?;
            ip(&format!("-n {space} addr add {}/24 dev eth0", spaces.address(host)))?;
            ip(&format!("-n {space} link set eth0 up"))?;
            ip(&format!("-n {space} link set lo up"))?;
        }
        // Clients reach the hosts through this device.
        let outside = spaces.outside_device();
        devices.push(device(&outside)?);
        ip(&format!("link set {outside} address {}", hardware_address(count)))?;
        ip(&format!("addr add {}/24 dev {outside}", spaces.address(OUTSIDE)))?;
        ip(&format!("link set {outside} up"))?;
        Ok(Self { wire: Wire::start(devices, Switch::new(settings, seed, count))?, spaces })
    }

    pub fn seats(&self) -> Vec<HostNetwork> {
        let spaces = &self.spaces;
        (0..spaces.count)
            .map(|host| HostNetwork { namespace: spaces.name(host), address: spaces.address(host) })
            .collect()
    }

    /// The switch between the hosts. It forwards nothing while the guard is held.
    pub fn switch(&self) -> MutexGuard<'_, Switch> {
        self.wire.switch()
    }
}

impl Packets for Hosts {
    fn seats(&self) -> Vec<HostNetwork> {
        Hosts::seats(self)
    }

    fn set_cuts(&self, cuts: &BTreeSet<(usize, usize)>) -> Result<(), Error> {
        let mut switch = self.switch();
        let faults = &mut switch.network.faults;
        let hosts = 0..self.spaces.count;
        for (from, to) in hosts.clone().flat_map(|from| hosts.clone().map(move |to| (from, to))) {
            match (faults.is_cut(from, to), cuts.contains(&(from, to))) {
                (false, true) => faults.cut(from, to),
                (true, false) => faults.heal(from, to),
                _ => {}
            }
        }
        Ok(())
    }

    fn is_behind_nat(&self, host: usize) -> bool {
        self.switch().network.is_behind_nat(host)
    }
}

impl Spaces {
    pub fn new(count: usize) -> Self {
        Self { run: std::process::id(), count }
    }

    /// The name of the device in the namespace of this process.
    pub fn outside_device(&self) -> String {
        format!("{PREFIX}o{}", self.run)
    }

    pub fn name(&self, host: usize) -> String {
        format!("{PREFIX}{}n{host}", self.run)
    }

    /// The IP address of a host. RFC 2544 reserves this address range for network tests.
    pub fn address(&self, host: usize) -> String {
        format!("198.18.{}.{}", self.run % 256, host + 1)
    }
}

impl Drop for Spaces {
    fn drop(&mut self) {
        for host in 0..self.count {
            let _ = ip(&format!("netns del {}", self.name(host)));
        }
    }
}

/// The hardware address of a port, in the notation of `ip`.
fn hardware_address(port: usize) -> String {
    Switch::address_of(port).map(|byte| format!("{byte:02x}")).join(":")
}

/// Removes the namespaces of killed runs, and returns their names. The kernel has already removed the devices.
pub fn clean() -> Result<Vec<String>, Error> {
    let mut gone = Vec::new();
    for line in ip("netns list")?.lines() {
        let Some(name) = line.split_whitespace().next() else { continue };
        let run = run_of(name).and_then(|run| Pid::from_raw(run.parse().ok()?));
        if run.is_some_and(|run| test_kill_process(run) == Err(Errno::SRCH)) {
            ip(&format!("netns del {name}"))?;
            gone.push(name.to_owned());
        }
    }
    Ok(gone)
}

/// The id of the run that made a namespace. Namespaces are named `fm<id>n<host>`.
fn run_of(name: &str) -> Option<&str> {
    let (run, host) = name.strip_prefix(PREFIX)?.split_once('n')?;
    let number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    (number(run) && number(host)).then_some(run)
}

/// Runs `ip`, and returns its output.
pub fn ip(arguments: &str) -> Result<String, Error> {
    let said = Command::new("ip").args(arguments.split(' ')).output();
    let said = said.map_err(|error| Error::Failed(format!("cannot run ip: {error}")))?;
    match said.status.success() {
        true => Ok(String::from_utf8_lossy(&said.stdout).into_owned()),
        false => {
            let words = String::from_utf8_lossy(&said.stderr);
            Err(Error::Failed(format!("`ip {arguments}` failed: {}", words.trim())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pings one host from another. Returns the round-trip times in ms.
    fn round_trips(hosts: &Hosts, from: usize, to: usize) -> Vec<f64> {
        let space = hosts.spaces.name(from);
        let address = hosts.spaces.address(to);
        // `ping` fails if no answer comes.
        let said = ip(&format!("netns exec {space} ping -n -c 8 -i 0.1 -W 1 {address}")).unwrap_or_default();
        said.lines().filter_map(|line| line.split_once("time=")?.1.split(' ').next()?.parse().ok()).collect()
    }

    #[test]
    #[ignore = "needs root, `ip`, `ping` and /dev/net/tun"]
    fn pings_have_the_configured_delay_and_a_cut_blocks_them() {
        assert_eq!(obstacle(), None);
        Command::new("ping").arg("-V").output().expect("this test needs `ping`");
        let settings = Settings { delay_ms: [20.0, 20.0], jitter_ms: 0.0, ..Settings::default() };
        let hosts = Hosts::new(3, settings, 1).unwrap();
        let took = round_trips(&hosts, 0, 1);
        // The first ping may be lost while the address is looked up.
        assert!(took.len() >= 7, "{took:?}");
        assert!(took.iter().all(|ms| *ms >= 40.0), "{took:?}");
        // A busy machine delays some pings, so only the fastest counts.
        assert!(took.iter().any(|ms| *ms < 46.0), "{took:?}");
        hosts.switch().network.faults.cut(1, 0);
        assert!(round_trips(&hosts, 0, 1).is_empty(), "the answers are cut");
        assert!(!round_trips(&hosts, 0, 2).is_empty());
        hosts.switch().network.faults.heal(1, 0);
        assert!(!round_trips(&hosts, 0, 1).is_empty());
        let space = hosts.spaces.name(0);
        let outside = format!("{PREFIX}o{}", hosts.spaces.run);
        let statistics = hosts.switch().statistics.clone();
        assert!(statistics.cut >= 8 && statistics.passed > 30, "{statistics:?}");
        drop(hosts);
        assert!(ip(&format!("link show {outside}")).is_err(), "the devices are gone");
        assert!(!ip("netns list").unwrap().contains(&space), "the namespaces are gone");
    }

    #[test]
    fn clean_recognizes_only_the_namespaces_of_runs() {
        assert_eq!(run_of("fm123n0"), Some("123"));
        for other in ["fm123", "fmn0", "fm123nx", "fm12x3n0", "xfm123n0", "format1n2", "fm1n"] {
            assert_eq!(run_of(other), None, "{other}");
        }
    }
}
