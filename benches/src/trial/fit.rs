//! Tasks that need GPUs, in bursts that are too large for their host. A shell script stands in for the work.
//!
//! Each script locks a file for as long as it lives. At its start, it adds up the GPUs of the locked files of its host.
//! So the oracle sees what really runs at once, and needs no clock and no answer of a node.

use std::cell::Cell;
use std::path::Path;

use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_contract::base::workers::Resources;
use folkmoot_terminal::exit::Error;

use super::fault::{Roles, name};
use super::fleet::{Fleet, Job};
use super::journal::{Journal, Oracle};
use super::stand_in::StandIn;

pub const QUEUE: &str = "sized";
const GPUS_PER_HOST: u64 = 4;
/// The GPUs of each task of a burst, and whether it is an offline task. Each kind alone is too much for a host.
const BURST: [(u64, bool); 6] = [(1, false), (1, true), (2, true), (1, false), (3, false), (2, true)];

/// The argument is the host, and the payload is the number of GPUs. Only one script of a host counts at a time, so all
/// that it counts were alive when it began.
const STAND_IN: &str = r#"cd "$(dirname "$0")" || exit
read -r gpus
exec 8>> "$1.turn" && flock 8 || exit
exec 9> "$1.$$.share" && flock 9 || exit
echo "$gpus" >&9
used=0
for share in "$1".*.share; do
  if flock --nonblock "$share" true; then rm "$share"; else used=$((used + $(cat "$share"))); fi
done
echo "$(date -u +%T.%N) $1 $FOLKMOOT_TASK $gpus $used" >> starts.log
exec 8>&-
echo "$gpus"
exec sleep 2
"#;

#[derive(Debug)]
pub struct Fit {
    stand_in: StandIn,
    roles: Roles,
    bursts: Cell<usize>,
}

impl Fit {
    pub fn new(out: &Path, roles: Roles) -> Result<Self, Error> {
        Ok(Self { stand_in: StandIn::new(out.join("fit"), STAND_IN)?, roles, bursts: Cell::new(0) })
    }

    pub fn workers(&self, lease: &str) -> Vec<Job> {
        let script = self.stand_in.script();
        let job = |host| {
            let worker = name(host);
            let arguments = ["queue", "work", QUEUE, lease, "--worker", &worker, "--", "sh", &script, &worker];
            Job { host, arguments: arguments.map(String::from).to_vec() }
        };
        self.roles.workers().map(job).to_vec()
    }

    /// The update replaces the whole capacity, so it also names enough processors and memory for all VMs.
    pub async fn declare_capacity(&self, fleet: &Fleet) -> Result<(), Error> {
        for host in self.roles.workers() {
            let capacity = format!("--cpus 64 --memory-mb 65536 --resource gpus={GPUS_PER_HOST}");
            fleet.run(host, &format!("worker update {} {capacity}", name(host))).await?;
        }
        Ok(())
    }

    /// Chooses the next host that is up, and returns tasks that only this host may take.
    pub fn next_burst(&self, is_up: impl Fn(&usize) -> bool) -> Option<(usize, [TaskSpec; BURST.len()])> {
        let turn = self.bursts.replace(self.bursts.get() + 1);
        let host = self.roles.workers().into_iter().filter(&is_up).cycle().nth(turn)?;
        let task = |(gpus, offline): (u64, bool)| TaskSpec {
            queue: QUEUE.to_owned(),
            payload: gpus.into(),
            needs: Resources([("gpus".to_owned(), gpus)].into()),
            worker: Some(name(host)),
            offline: Some(offline),
            ..TaskSpec::default()
        };
        Some((host, BURST.map(task)))
    }

    /// Judges the starts since the last call.
    pub fn read_starts(&self, journal: &Journal) {
        for line in self.stand_in.new_starts() {
            journal.record(Oracle::Fit, judge(&line));
        }
    }
}

/// A task that runs alone proves nothing, so only a start beside another task counts.
fn judge(start: &str) -> Result<usize, Error> {
    let malformed = || Error::Oracle(format!("a task has logged `{start}`"));
    let [_, host, task, own, used] = start.split(' ').collect::<Vec<_>>()[..] else { return Err(malformed()) };
    let (Ok(own), Ok(used)) = (own.parse::<u64>(), used.parse::<u64>()) else { return Err(malformed()) };
    if used > GPUS_PER_HOST {
        return Err(Error::Oracle(format!("with the task {task}, {host} uses {used} of its {GPUS_PER_HOST} GPUs")));
    }
    Ok(usize::from(used > own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_counts_beside_another_task_and_up_to_the_capacity() {
        let judged = ["3 3", "3 4", "3 5", "3"].map(|gpus| judge(&format!("12:00:00 node-2 t {gpus}")).ok());
        assert_eq!(judged, [Some(0), Some(1), None, None]);
    }
}
