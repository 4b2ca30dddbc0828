//! Supervised VMs. A shell script stands in for each.
//!
//! The script locks a file for as long as it lives, as qemu locks its disk. So the kernel finds even the shortest
//! overlap, and the oracle needs no clock and no answer of a node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;

use folkmoot_system::process::Process;
use folkmoot_terminal::exit::Error;

use super::fault::{Roles, host_of, name};
use super::fleet::{Fleet, Job};
use super::journal::{Journal, Oracle};
use super::stand_in::StandIn;

const STAND_IN: &str = r#"cd "$(dirname "$0")" || exit
exec 9>> "$FOLKMOOT_VM.disk"
if flock --nonblock 9; then state=alone; else state=twice; fi
echo "$(date -u +%T.%N) $FOLKMOOT_VM $FOLKMOOT_WORKER $$ $state $FOLKMOOT_FENCING_TOKEN" >> starts.log
exec sleep infinity
"#;

/// The id of each VM, and the three hosts that can run it. The first VMs use the special hosts.
pub fn placements(roles: Roles) -> impl Iterator<Item = (String, [usize; 3])> {
    let active = roles.active().len();
    let hosts = move |vm: usize| [0, 1, 2].map(|third| (active - 1 - vm + third * active / 3) % active);
    (0..(roles.members / 8).max(2)).map(move |vm| (format!("vm{vm}"), hosts(vm)))
}

#[derive(Debug)]
pub struct Vms {
    stand_in: StandIn,
    roles: Roles,
    /// The host and the process id of each VM's last start.
    latest: RefCell<BTreeMap<String, (usize, String)>>,
}

impl Vms {
    pub fn new(out: &Path, roles: Roles) -> Result<Self, Error> {
        Ok(Self { stand_in: StandIn::new(out.join("vms"), STAND_IN)?, roles, latest: RefCell::default() })
    }

    pub fn supervisors(&self, lease: &str) -> Vec<Job> {
        let script = self.stand_in.script();
        let job = |vm: &str, host| {
            let arguments = ["vm", "run", vm, "--standby", lease, "--worker", &name(host), "--", "sh", &script];
            Job { host, arguments: arguments.map(String::from).to_vec() }
        };
        placements(self.roles).flat_map(|(vm, hosts)| hosts.map(|host| job(&vm, host))).collect()
    }

    pub async fn create(&self, fleet: &Fleet) -> Result<(), Error> {
        for (vm, _) in placements(self.roles) {
            fleet.run(0, &format!("vm create {vm} --cpus 2 --memory-mb 2048")).await?;
        }
        Ok(())
    }

    /// Judges the starts since the last call.
    pub fn read_starts(&self, journal: &Journal) {
        for line in self.stand_in.new_starts() {
            if let [_, vm, worker, process, "alone", ..] = line.split(' ').collect::<Vec<_>>()[..]
                && let Some(host) = host_of(worker).filter(|host| self.roles.active().contains(host))
            {
                journal.note(&format!("{vm} has started on {worker}"));
                journal.record(Oracle::Vms, Ok(1));
                self.latest.borrow_mut().insert(vm.to_owned(), (host, process.to_owned()));
            } else {
                journal.violation(Oracle::Vms, &format!("a VM started while its disk was in use: {line}"));
            }
        }
    }

    pub fn owners(&self) -> Vec<usize> {
        self.latest.borrow().values().map(|(host, _)| *host).collect()
    }

    /// Each VM that has a standby on a host with a quorum must run on such a host.
    pub fn check_running(&self, has_quorum: impl Fn(usize) -> bool, journal: &Journal) -> Result<usize, Error> {
        self.read_starts(journal);
        let mutex = |process: &str| Process::of(process.parse().ok()?).kernel_file("fd/9");
        let lives = |process: &str| mutex(process).is_some_and(|mutex| mutex.exists());
        for (vm, _) in placements(self.roles).filter(|(_, hosts)| hosts.iter().any(|host| has_quorum(*host))) {
            if !self.latest.borrow().get(&vm).is_some_and(|(host, process)| has_quorum(*host) && lives(process)) {
                return Err(Error::Oracle(format!("{vm} does not run, although a standby has a quorum")));
            }
        }
        Ok(1)
    }
}
