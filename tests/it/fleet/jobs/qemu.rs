//! Three hosts in network namespaces keep one real qemu running, through faults.
//!
//! Two witnesses look for a second qemu, and neither asks Folkmoot. A thread reads the list of processes. And each qemu
//! inherits a file lock, so the kernel notices even the shortest overlap.
//! `FOLKMOOT_FAULTS` sets the number of faults, and `FOLKMOOT_SEED` chooses their order and their times.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use folkmoot_lab::driver::{Hosts, obstacle};
use folkmoot_sim::scenario::Network;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{has_processes, line_in, read};
use crate::harness::{Cluster, LIMIT, Launch, Node, Reaped, eventually, program_in, program_path, run, stays, until};

const HOSTS: usize = 3;
const LEASE: Duration = Duration::from_secs(9);
/// Just under a third of the lease. A killed node is away for longer, because it must also start.
const SHORT: Duration = Duration::from_millis(2_950);
const RECOVERY: Duration = Duration::from_secs(60);
/// With `-S`, the processor of the guest does not start.
const QEMU: &str = "exec 9> mutex; flock -n 9 || echo $FOLKMOOT_WORKER >> overlaps
    exec qemu-system-x86_64 -S -m 16 -nodefaults -display none -name $FOLKMOOT_WORKER";

#[derive(Debug, Clone, Copy)]
enum Outage {
    Cut,
    KillNode,
    PauseNode,
    KillSupervisor,
    PauseSupervisor,
}

/// Each fault hits the host of the VM.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Must disturb neither the VM, nor the commands of `lock run` and `queue work`.
    Short(Outage),
    /// Lasts until another host runs the VM.
    Long(Outage),
    RestartSupervisor,
    Migrate,
}

const FAULTS: [Fault; 10] = [
    Fault::Migrate,
    Fault::Short(Outage::KillNode),
    Fault::Long(Outage::Cut),
    Fault::Short(Outage::Cut),
    Fault::Short(Outage::PauseNode),
    Fault::Long(Outage::KillNode),
    Fault::Long(Outage::PauseNode),
    Fault::Long(Outage::KillSupervisor),
    Fault::Long(Outage::PauseSupervisor),
    Fault::RestartSupervisor,
];

#[tokio::test]
#[ignore = "needs root, qemu, `ip` and /dev/net/tun"]
async fn one_qemu_runs_on_three_hosts_through_faults() {
    assert_eq!(obstacle(), None);
    Command::new("qemu-system-x86_64").arg("--version").output().expect("qemu is installed");
    let number = |name: &str, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let count = number("FOLKMOOT_FAULTS", 3) as usize;
    let seed = number("FOLKMOOT_SEED", 1);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults: Vec<Fault> = FAULTS.into_iter().cycle().take(count).collect();
    faults.shuffle(&mut rng);

    // The names of the namespaces contain the id of this process. So no other test may use them now.
    let room = Cluster::start_alone(0).await;
    let dir = room.dir().canonicalize().unwrap();
    let most = observe(dir.clone());
    let mut fleet = Fleet::start(dir.clone()).await;
    for (round, fault) in faults.into_iter().enumerate() {
        print!("seed {seed}, fault {}: {fault:?}: ", round + 1);
        fleet.suffer(fault, round, &mut rng).await;
        fleet.settled().await;
        assert_eq!((most.load(Ordering::Relaxed), read(dir.join("overlaps"))), (1, String::new()));
    }
    fleet.ask(0, "vm stop web").unwrap();
    assert_eq!(qemus(&dir), []);

    // Both witnesses must be able to see a second qemu.
    let mut rogue = Command::new("sh");
    rogue.args(["-c", QEMU]).env("FOLKMOOT_WORKER", "h0").current_dir(&dir);
    let _rogues = [(); 2].map(|()| Reaped(rogue.spawn().unwrap()));
    eventually("two qemu", async || most.load(Ordering::Relaxed), |most| *most == 2).await;
    line_in(dir.join("overlaps")).await;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Qemu {
    pid: u32,
    host: usize,
}

/// The live qemu processes whose working directory is `dir`.
fn qemus(dir: &Path) -> Vec<Qemu> {
    let qemu = |pid: u32| {
        fs::read_link(format!("/proc/{pid}/cwd")).ok().filter(|cwd| cwd == dir)?;
        let words = read(format!("/proc/{pid}/cmdline").into());
        let (_, host) = words.strip_prefix("qemu-system")?.split_once("-name\0h")?;
        Some(Qemu { pid, host: host.trim_end_matches('\0').parse().ok()? })
    };
    let pids = fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut found: Vec<Qemu> = pids.filter_map(qemu).collect();
    // The search takes time. Only those that are still alive have run at the same moment.
    found.retain(|found| qemu(found.pid).is_some());
    found
}

/// Returns the highest number of qemu processes so far. The observer ends when the number is dropped.
fn observe(dir: PathBuf) -> Arc<AtomicUsize> {
    let most = Arc::new(AtomicUsize::new(0));
    let shared = Arc::downgrade(&most);
    std::thread::spawn(move || {
        while let Some(most) = shared.upgrade() {
            most.fetch_max(qemus(&dir).len(), Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    most
}

struct Fleet {
    supervisors: Vec<Reaped>,
    nodes: Vec<Node>,
    hosts: Hosts,
    dir: PathBuf,
}

impl Fleet {
    async fn start(dir: PathBuf) -> Self {
        let hosts = Hosts::new(HOSTS, Network::default(), 1).unwrap();
        let launches = [0, 1, 2].map(|host| Launch::new(&dir, &format!("h{host}"), "sled").on(&hosts.seats()[host]));
        let [a, b, c] = launches.each_ref().map(|launch| launch.listen.as_str());
        let join = run(&["invite", "--new", a, b, c], LIMIT).await.ok().trim().to_owned();
        let mut fleet = Self { supervisors: Vec::new(), nodes: Vec::new(), hosts, dir };
        for launch in launches {
            fleet.nodes.push(launch.joining(&join).with("--host-report=on").start().await);
        }
        until("three voters", RECOVERY, async || {
            let view = fleet.ask(0, "members ls --voters")?;
            (view["changing"] == false && view["voters"][HOSTS - 1].is_string()).then_some(()).ok_or(view.to_string())
        })
        .await;
        fleet.ask(0, "vm create web --cpus 1 --memory-mb 16").unwrap();
        fleet.supervisors = (0..HOSTS).map(|host| fleet.supervisor(host)).collect();
        fleet
    }

    async fn suffer(&mut self, fault: Fault, round: usize, rng: &mut StdRng) {
        let old = self.settled().await;
        let dir = self.dir.clone();
        let jobs = if matches!(fault, Fault::Short(_)) { self.jobs(old.host, round).await } else { Vec::new() };
        let is_undisturbed = async || {
            assert_eq!(qemus(&dir), [old]);
            jobs.iter().for_each(|(_, mutex)| assert!(has_processes(mutex.clone()), "{mutex:?}"));
        };
        // This moves the fault to any moment between two renewals.
        stays(SHORT.mul_f64(rng.random()), &is_undisturbed).await;
        match fault {
            Fault::Short(outage) => {
                self.begin(outage, old.host);
                stays(SHORT, &is_undisturbed).await;
                self.end(outage, old.host).await;
                stays(LEASE - SHORT, &is_undisturbed).await;
                println!("undisturbed");
            }
            Fault::Long(outage) => {
                self.begin(outage, old.host);
                assert_ne!(self.successor(old).await.host, old.host);
                self.end(outage, old.host).await;
            }
            Fault::RestartSupervisor => {
                self.begin(Outage::KillSupervisor, old.host);
                self.end(Outage::KillSupervisor, old.host).await;
                self.successor(old).await;
            }
            Fault::Migrate => {
                let target = (old.host + rng.random_range(1..HOSTS)) % HOSTS;
                self.ask(rng.random_range(0..HOSTS), &format!("vm migrate web --to h{target}")).unwrap();
                assert_eq!(self.successor(old).await.host, target);
            }
        }
    }

    fn begin(&mut self, outage: Outage, host: usize) {
        match outage {
            Outage::Cut => links(host).for_each(|(from, to)| self.hosts.switch().network.faults.cut(from, to)),
            Outage::KillNode => self.nodes[host].kill(),
            Outage::PauseNode => self.nodes[host].freeze(),
            Outage::KillSupervisor => signal(&self.supervisors[host], Signal::KILL),
            Outage::PauseSupervisor => signal(&self.supervisors[host], Signal::STOP),
        }
    }

    async fn end(&mut self, outage: Outage, host: usize) {
        match outage {
            Outage::Cut => links(host).for_each(|(from, to)| self.hosts.switch().network.faults.heal(from, to)),
            Outage::KillNode => self.nodes[host].restart().await,
            Outage::PauseNode => self.nodes[host].thaw(),
            Outage::KillSupervisor => self.supervisors[host] = self.supervisor(host),
            Outage::PauseSupervisor => signal(&self.supervisors[host], Signal::CONT),
        }
    }

    async fn successor(&self, old: Qemu) -> Qemu {
        let began = Instant::now();
        let next = async || qemus(&self.dir).into_iter().find(|qemu| *qemu != old).ok_or_else(String::new);
        let next = until("the next qemu", RECOVERY, next).await;
        println!("from h{} to h{} in {:.1?}", old.host, next.host, began.elapsed());
        next
    }

    /// Waits until one qemu runs, and every node names its host and no other.
    async fn settled(&mut self) -> Qemu {
        assert!(self.supervisors.iter_mut().all(|standby| standby.0.try_wait().unwrap().is_none()), "a standby ended");
        until("one qemu that all nodes know", RECOVERY, async || {
            let [qemu] = qemus(&self.dir)[..] else { return Err("not exactly one qemu".to_owned()) };
            let worker = format!("h{}", qemu.host);
            for host in 0..HOSTS {
                let vm = self.ask(host, "vm show web")?;
                let shown = json!([vm["host"], vm["running_on"], vm["condition"], vm["lease"]]);
                if shown != json!([worker, [worker], "running", "held"]) {
                    return Err(format!("{qemu:?} runs, but h{host} shows {vm}"));
                }
            }
            Ok(qemu)
        })
        .await
    }

    /// Starts `lock run` and `queue work`. Returns each with the file that its command has locked.
    async fn jobs(&self, host: usize, round: usize) -> Vec<(Reaped, PathBuf)> {
        self.ask(host, &format!("task create --queue queue{round} --payload 1")).unwrap();
        let mut jobs = Vec::new();
        for (group, verb) in [("lock", "run"), ("queue", "work")] {
            let name = format!("{group}{round}");
            let script = format!("exec 9> {name}; flock 9; echo >&9; exec sleep 600");
            jobs.push((self.holder(host, &format!("{group} {verb} {name}"), &script), self.dir.join(&name)));
            line_in(self.dir.join(name)).await;
        }
        jobs
    }

    fn supervisor(&self, host: usize) -> Reaped {
        self.holder(host, &format!("vm run web --standby --worker h{host}"), QEMU)
    }

    fn holder(&self, host: usize, words: &str, script: &str) -> Reaped {
        let mut command = self.on(host, &format!("{words} --lease {}s -- sh -c", LEASE.as_secs()));
        let log = File::options().create(true).append(true).open(self.dir.join(format!("holders{host}.log"))).unwrap();
        command.arg(script);
        Reaped(command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap())
    }

    fn ask(&self, host: usize, words: &str) -> Result<Value, String> {
        let output = self.on(host, words).arg("--json").output().unwrap();
        let answer = serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
        answer.ok_or_else(|| format!("{words}: {output:?}"))
    }

    fn on(&self, host: usize, words: &str) -> Command {
        let mut command = program_in(&self.hosts.seats()[host].namespace, &program_path());
        command.args(words.split(' ')).current_dir(&self.dir);
        command.env("FOLKMOOT_DATA_DIR", self.dir.join(format!("h{host}")));
        command
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for host in (0..HOSTS).filter(|_| std::thread::panicking()) {
            let log = read(self.dir.join(format!("holders{host}.log")));
            let lines: Vec<&str> = log.lines().collect();
            println!("the end of holders{host}.log:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

fn links(host: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS).filter(move |other| *other != host).flat_map(move |other| [(host, other), (other, host)])
}

fn signal(process: &Reaped, signal: Signal) {
    kill_process(Pid::from_child(&process.0), signal).unwrap();
}
