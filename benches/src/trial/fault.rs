//! The roles of the hosts, and the fault of each round. A host is an index.

use std::collections::BTreeSet;
use std::ops::Range;

/// The name of a host, of its member and of its worker.
pub use folkmoot_lab::driver::node_name as name;

pub fn host_of(name: &str) -> Option<usize> {
    name.strip_prefix("node-")?.parse::<usize>().ok()?.checked_sub(1)
}

pub fn names<'a>(hosts: impl IntoIterator<Item = &'a usize>) -> String {
    hosts.into_iter().map(|host| name(*host)).collect::<Vec<_>>().join(", ")
}

/// The last four of the permanent members are special. The ephemeral hosts come after them.
#[derive(Debug, Clone, Copy)]
pub struct Roles {
    /// The number of permanent members.
    pub members: usize,
    pub hosts: usize,
}

impl Roles {
    /// A sixth of the hosts are ephemeral.
    pub const fn of(hosts: usize) -> Self {
        Self { members: hosts - hosts / 6, hosts }
    }

    pub fn ephemeral(self) -> Range<usize> {
        self.members..self.hosts
    }

    pub fn thin(self) -> usize {
        self.members - 4
    }

    pub fn behind_nat(self) -> [usize; 2] {
        [self.members - 3, self.members - 2]
    }

    /// The hosts that run `queue work`.
    pub fn workers(self) -> [usize; 3] {
        [1, self.thin(), self.behind_nat()[0]]
    }

    pub fn off(self) -> usize {
        self.members - 1
    }

    /// All permanent members except the one that is off.
    pub fn active(self) -> Range<usize> {
        0..self.off()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// All processes are killed, and the host returns with an empty disk.
    Replacement,
    /// All processes are killed.
    Crash,
    /// All processes get SIGTERM.
    Restart,
}

/// One host is down, and the others are split in two sides.
#[derive(Debug, Clone)]
pub struct Fault {
    pub outage: Outage,
    pub down: usize,
    /// The smaller side comes first.
    pub sides: [Vec<usize>; 2],
    /// The voters before the fault.
    pub voters: Vec<usize>,
}

impl Fault {
    /// `owners` are the hosts that run VMs. Three outages and four kinds of hosts give all pairs in twelve rounds.
    pub fn of_round(round: usize, roles: Roles, voters: Vec<usize>, owners: &[usize]) -> Self {
        let active = roles.active().len();
        let turn = round / 4;
        let pick = |hosts: &[usize], turn: usize| hosts.iter().copied().cycle().nth(turn);
        let down = match round % 4 {
            0 => pick(&voters, turn),
            1 => pick(owners, turn),
            2 => Some(roles.thin() + (turn + turn / 3) % 3),
            _ => None,
        };
        let down = down.unwrap_or(round % active);
        let size = [1, active / 4, (active - 1) / 2, 2, active / 3][round % 5];
        let owner = owners.iter().copied().filter(|host| *host != down).cycle().nth(round);
        let mut small = BTreeSet::from_iter(owner);
        for host in roles.active().map(|host| (host + round * 7) % active).filter(|host| *host != down) {
            if small.len() < size {
                small.insert(host);
            }
        }
        let (small, large) = roles.active().filter(|host| *host != down).partition(|host| small.contains(host));
        let outage = [Outage::Replacement, Outage::Crash, Outage::Restart][round % 3];
        Self { outage, down, sides: [small, large], voters }
    }

    /// The hosts that `host` can reach, including itself. The list is empty for a host that is down.
    pub fn side_of(&self, host: usize) -> &[usize] {
        self.sides.iter().find(|side| side.contains(&host)).map_or(&[], Vec::as_slice)
    }

    /// Each host of a side once. The `turn` chooses the first.
    pub fn in_turn(&self, side: usize, turn: usize) -> impl Iterator<Item = usize> {
        let hosts = &self.sides[side];
        hosts.iter().copied().cycle().skip(turn).take(hosts.len())
    }

    pub fn voters_reached(&self, host: usize) -> usize {
        self.voters.iter().filter(|voter| self.side_of(host).contains(voter)).count()
    }

    pub fn has_quorum(&self, host: usize) -> bool {
        self.voters_reached(host) > self.voters.len() / 2
    }
}
