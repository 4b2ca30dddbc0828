//! Real supervisors of the previous version run one VM with automatic and one with manual failover, while the hosts are
//! upgraded under load. No VM may run twice, and none may restart unless the manual says so.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::workload::Workload;
use super::{PROGRESS_LIMIT, command, is_told_to_upgrade, lines, previous, restart_with};
use crate::harness::{Cluster, Node, Reaped, eventually, process, program_at, program_path, stays, until};

const HOSTS: usize = 4;
/// This host joins when the other three vote, so it does not. The VMs begin there.
const LAST: usize = HOSTS - 1;
/// The default of `vm run`.
const LEASE: Duration = Duration::from_secs(30);

/// A guest locks a file for as long as its process lives, so the kernel notices even the shortest overlap.
const GUEST: &str = "exec 9> $FOLKMOOT_VM.lock; flock -n 9 || echo $FOLKMOOT_WORKER >> $FOLKMOOT_VM.twice; \
                     echo $FOLKMOOT_WORKER $$ >> $FOLKMOOT_VM.starts; exec sleep 3600";

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn vms_run_once_while_nodes_and_supervisors_are_upgraded() {
    let mut cluster = previous_cluster("--vote=off").await;
    let older = cluster[0].launch.program.clone();
    let workload = Workload::new(&cluster).await;
    let mut vms = [Vm::start(&cluster, "auto").await, Vm::start(&cluster, "manual").await];
    let steps = async {
        for host in [0, LAST] {
            upgrade(&mut cluster, host, &vms).await;
            workload.goes_on(&cluster).await;
        }
        // The VMs visit each pair of an old or new supervisor and an old or new node.
        for vm in &mut vms {
            vm.check();
            vm.restart_supervisor(&cluster, 0).await;
            vm.migrate(&cluster, 0).await;
            vm.migrate(&cluster, 1).await;
        }
        restart_with(&mut cluster, 0, older).await;
        for vm in &mut vms {
            vm.migrate(&cluster, 0).await;
            vm.migrate(&cluster, LAST).await;
        }

        for host in 0..LAST {
            assert_eq!(cluster[LAST].http.cluster().await["gate"]["open"], false);
            upgrade(&mut cluster, host, &vms).await;
            workload.goes_on(&cluster).await;
        }
        cluster[LAST].http.shows("/v1/cluster", |view| view["gate"]["open"] == true).await;
        // Only renewals through the open gate can keep a VM for so long.
        stays(LEASE, async || vms.iter().for_each(Vm::check)).await;

        for vm in &mut vms {
            for host in 1..HOSTS {
                vm.check();
                vm.restart_supervisor(&cluster, host).await;
            }
        }
        vms[0].starts_again().await;
        assert_eq!(vms[1].starts_again().await, LAST, "manual failover keeps the VM on its host");
        vms[1].migrate(&cluster, 2).await;
        workload.goes_on(&cluster).await;
    };
    workload.during(HOSTS, steps).await;
    workload.check(&cluster).await;
    for vm in vms {
        vm.finish(&cluster).await;
    }
}

#[tokio::test]
#[ignore = "needs the previous version: run `just deep compatibility`"]
async fn vms_run_once_when_the_gate_cuts_their_host_off() {
    let mut cluster = previous_cluster("--vote=on").await;
    let workload = Workload::new(&cluster).await;
    let mut vms = [Vm::start(&cluster, "auto").await, Vm::start(&cluster, "manual").await];
    let steps = async {
        for host in 0..LAST {
            upgrade(&mut cluster, host, &vms).await;
            for vm in &mut vms {
                vm.restart_supervisor(&cluster, host).await;
                vm.check();
            }
            workload.goes_on(&cluster).await;
        }
        cluster[0].cli(&["members", "open-gate", "--yes"]).await.ok();
        is_told_to_upgrade(&cluster[LAST], "this").await;
        assert_ne!(vms[0].starts_again().await, LAST, "automatic failover moves the VM");
        // The host that is cut off still takes writes, and keeps the VM with manual failover beyond its lease.
        workload.goes_on(&cluster).await;
        stays(LEASE / 3, async || vms.iter().for_each(Vm::check)).await;

        upgrade(&mut cluster, LAST, &vms).await;
        workload.goes_on(&cluster).await;
        vms[1].check();
        vms[1].migrate(&cluster, 0).await;
    };
    workload.during(HOSTS, steps).await;
    workload.check(&cluster).await;
    for vm in vms {
        vm.finish(&cluster).await;
    }
}

/// Only the last host gets the flag.
async fn previous_cluster(flag: &str) -> Cluster {
    let mut cluster = Cluster::busy().await;
    for _ in 0..LAST {
        cluster.launch(previous(cluster.next("sled"))).await;
    }
    cluster.voters(LAST).await;
    cluster.launch(previous(cluster.next("redb").with(flag))).await;
    cluster.all_joined().await;
    cluster
}

/// Does what the package does: it sends SIGUSR1 to the supervisors, and restarts the node.
async fn upgrade(cluster: &mut Cluster, host: usize, vms: &[Vm]) {
    for vm in vms {
        signal(&vm.supervisors[host], Signal::USR1);
    }
    restart_with(cluster, host, program_path()).await;
    cluster.all_joined().await;
}

fn signal(process: &Reaped, signal: Signal) {
    kill_process(Pid::from_child(&process.0), signal).unwrap();
}

/// A VM with a supervisor on each host.
struct Vm {
    id: String,
    dir: PathBuf,
    supervisors: Vec<Reaped>,
    /// The number of starts that the test has caused.
    expected_starts: usize,
}

impl Vm {
    async fn start(cluster: &Cluster, failover: &str) -> Self {
        // A supervisor looks for leftovers of its VM among all processes, so each test needs its own ids.
        let id = format!("{failover}-{}", cluster[0].ready.api_port());
        let create = format!("vm create {id} --cpus 1 --memory-mb 64 --failover {failover}");
        run_at(&cluster[LAST], &create).await;
        cluster.agree().await;
        let mut vm = Self { id, dir: cluster.dir().to_owned(), supervisors: Vec::new(), expected_starts: 0 };
        let first = vm.supervise(&cluster[LAST]).await;
        assert_eq!(vm.starts_again().await, LAST);
        for host in 0..LAST {
            let standby = vm.supervise(&cluster[host]).await;
            vm.supervisors.push(standby);
        }
        vm.supervisors.push(first);
        vm
    }

    /// Waits for the first message of the supervisor, because a signal would kill it before it has set its handlers.
    async fn supervise(&self, node: &Node) -> Reaped {
        let worker = &node.launch.name;
        let log = format!("{}.{worker}.log", self.id);
        let earlier = lines(&self.dir, &log).len();
        let supervisor =
            command(node, &self.dir, &log, &format!("vm run {} --standby --worker {worker}", self.id), GUEST);
        eventually(&log, async || lines(&self.dir, &log).len(), |count| *count > earlier).await;
        supervisor
    }

    /// Does what `systemctl restart` does, so the supervisor gets the version of its node.
    async fn restart_supervisor(&mut self, cluster: &Cluster, host: usize) {
        let old = &mut self.supervisors[host];
        signal(old, Signal::TERM);
        let ended = async || old.0.try_wait().unwrap().ok_or_else(|| "it still runs".to_owned());
        assert!(until("the supervisor's end", PROGRESS_LIMIT, ended).await.success(), "{:#?}", self.log());
        self.supervisors[host] = self.supervise(&cluster[host]).await;
    }

    async fn migrate(&mut self, cluster: &Cluster, to: usize) {
        let name = &cluster[to].launch.name;
        let (from, _) = *self.starts().last().unwrap();
        run_at(&cluster[from], &format!("vm migrate {} --to {name}", self.id)).await;
        assert_eq!(self.starts_again().await, to, "{:#?}", self.log());
    }

    /// Waits for the next start, and returns its host.
    async fn starts_again(&mut self) -> usize {
        self.expected_starts += 1;
        let next =
            async || self.starts().get(self.expected_starts - 1).copied().ok_or_else(|| format!("{:#?}", self.log()));
        let (host, _) = until(&format!("a start of {}", self.id), PROGRESS_LIMIT, next).await;
        self.check();
        host
    }

    /// Checks that the VM runs, has never run twice, and has not restarted unexpectedly.
    fn check(&self) {
        let starts = self.starts();
        assert!(self.overlaps().is_empty(), "{} ran twice: {starts:?} {:#?}", self.id, self.log());
        assert_eq!(starts.len(), self.expected_starts, "{}: {starts:?} {:#?}", self.id, self.log());
        assert!(process::runs(starts.last().unwrap().1), "{} is down: {:#?}", self.id, self.log());
    }

    /// Checks that the cluster knows where the VM runs, and that the test would have noticed a second copy.
    async fn finish(mut self, cluster: &Cluster) {
        let (host, _) = *self.starts().last().unwrap();
        let only_there = serde_json::json!([cluster[host].launch.name]);
        for node in &cluster.nodes {
            node.http.shows(&format!("/v1/vms/{}", self.id), |vm| vm["running_on"] == only_there).await;
        }
        self.check();
        assert!(self.supervisors.iter_mut().all(|it| it.0.try_wait().unwrap().is_none()), "{:#?}", self.log());
        println!("{} ran on the hosts {:?}", self.id, Vec::from_iter(self.starts().iter().map(|(host, _)| host)));

        let _second = second_copy(&self.dir, &self.id);
        eventually("the overlap", async || self.overlaps(), |workers| workers == &["stranger"]).await;
    }

    /// The host and the process id of each start.
    fn starts(&self) -> Vec<(usize, u32)> {
        let parse = |line: &String| {
            let (host, pid) = line.strip_prefix("node-").unwrap().split_once(' ').unwrap();
            (host.parse().unwrap(), pid.parse().unwrap())
        };
        lines(&self.dir, &format!("{}.starts", self.id)).iter().map(parse).collect()
    }

    fn overlaps(&self) -> Vec<String> {
        lines(&self.dir, &format!("{}.twice", self.id))
    }

    /// The messages of each supervisor.
    fn log(&self) -> Vec<Vec<String>> {
        (0..HOSTS).map(|host| lines(&self.dir, &format!("{}.node-{host}.log", self.id))).collect()
    }
}

fn second_copy(dir: &Path, id: &str) -> Reaped {
    let mut guest = Command::new("sh");
    guest.args(["-c", GUEST]).env("FOLKMOOT_VM", id).env("FOLKMOOT_WORKER", "stranger").current_dir(dir);
    Reaped(guest.spawn().unwrap())
}

/// Repeats a command of the host's present version until it succeeds, because a standby may only just be starting.
async fn run_at(node: &Node, words: &str) {
    until(words, PROGRESS_LIMIT, async || {
        let mut command = program_at(&node.launch.program);
        command.args(words.split(' ')).args(["--api", &node.http.base]);
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        output.status.success().then_some(()).ok_or_else(|| String::from_utf8_lossy(&output.stderr).into_owned())
    })
    .await;
}
