//! Three hosts, each with its own libvirtd, keep one guest running on a shared disk, through faults.
//!
//! The guest is the witness, and knows nothing of Folkmoot. It numbers its boots on the disk, and notes there if it
//! still runs after the next boot (`libvirt/guest.s`). The disk is `shareable`, so that no lock of QEMU hides a second
//! copy. A host is a set of namespaces, and a power cut kills its processes, so the real machine is not affected.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use folkmoot_lab::driver::{Hosts, obstacle};
use folkmoot_sim::scenario::Network;
use serde_json::{Value, json};

use super::read;
use crate::harness::{Cluster, LIMIT, Launch, Node, Reaped, program_in, program_path, run, stays, until};

const HOSTS: usize = 3;
const LEASE: Duration = Duration::from_secs(9);
const RECOVERY: Duration = Duration::from_secs(90);
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/fleet/jobs/libvirt");
const QEMU: &str = "$(cat /run/libvirt/qemu/web.pid)";
const LIBVIRTD: &str = "$(cat /run/libvirtd.pid)";
const SUPERVISOR: &str = "$(cat /run/supervisor.pid)";
const GUARD: &str = "$(pgrep --exact lease-guard)";

/// The words on the shared disk, in the order of their sectors.
#[derive(Clone, Copy)]
enum Word {
    Boots,
    Host,
    Writer,
    Overlap,
    CleanShutdown,
    IgnoresButton,
    Ticks,
}

/// One boot of the guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Boot {
    number: u16,
    host: usize,
}

#[tokio::test]
#[ignore = "needs root, libvirt, qemu, `ip` and /dev/net/tun"]
async fn one_libvirt_guest_writes_to_the_shared_disk_through_faults() {
    let mut fleet = Fleet::start().await;
    refusals_and_adoption(&mut fleet).await;
    orders(&mut fleet).await;
    upgrade(&mut fleet).await;
    lost_hosts(&mut fleet).await;
    failing_libvirtd(&mut fleet).await;
    failing_supervisors(&mut fleet).await;
    unkillable_guest(&mut fleet).await;

    // The witness must be able to see a second copy, and so must the cluster.
    let boot = fleet.settled().await;
    fleet.sh(other(boot), "virsh start web");
    until("the overlap", RECOVERY, async || ensure(fleet.word(Word::Overlap) == boot.number, "none")).await;
    fleet.alerts(boot.host, "a second copy").await;
    // The second copy must not replace the real one.
    let refusal = fleet.ask(boot.host, &format!("vm migrate web --to h{}", other(boot))).unwrap_err();
    assert!(refusal.contains("no supervisor controls it"), "{refusal}");
    fleet.sh(boot.host, &format!("kill -KILL {QEMU}"));
    let host = async || fleet.ask(other(boot), "vm show web").unwrap()["host"].clone();
    until("the report of the crash", RECOVERY, async || ensure(host().await.is_null(), "none")).await;
    stays(LEASE, async || assert_eq!(host().await, Value::Null)).await;
}

/// A supervisor refuses a domain that could run twice, and takes over one that runs already.
async fn refusals_and_adoption(fleet: &mut Fleet) {
    for (change, undo, advice) in [
        ("virsh autostart web", "virsh autostart --disable web", "virsh autostart --disable web"),
        ("virsh start --paused web && virsh managedsave web", "virsh managedsave-remove web", "managedsave-remove web"),
    ] {
        fleet.sh(0, change);
        let refused = fleet.try_sh(0, "./folkmoot vm run web --libvirt web");
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(advice), "{refused:?}");
        fleet.sh(0, undo);
    }
    assert_eq!(fleet.try_sh(0, "./folkmoot vm run web --libvirt typo").status.code(), Some(2));

    fleet.sh(0, "virsh start web");
    until("the first boot", RECOVERY, async || ensure(fleet.word(Word::Writer) == 1, "none")).await;
    // While the supervisor cannot take the guest over, no other host may start it.
    fleet.sh(0, "virsh autostart web");
    fleet.supervise(0);
    fleet.alerts(1, "runs there without a lease").await;
    (1..HOSTS).for_each(|host| fleet.supervise(host));
    stays(LEASE / 2, async || assert_eq!(fleet.word(Word::Boots), 1)).await;
    fleet.sh(0, "virsh autostart --disable web");
    assert_eq!(fleet.settled().await, Boot { number: 1, host: 0 });
}

/// A migration and a drain shut the guest down cleanly. One that ignores its power button is killed.
async fn orders(fleet: &mut Fleet) {
    let old = fleet.settled().await;
    fleet.ask(2, "vm migrate web --to h1").unwrap();
    assert_eq!(fleet.successor("a migration", old).await.host, 1);
    assert_eq!(fleet.word(Word::CleanShutdown), old.number);

    let old = fleet.settled().await;
    fleet.ask(0, "worker drain h1 --migrate --wait 1m").unwrap();
    assert_ne!(fleet.successor("a drain", old).await.host, 1);
    assert_eq!(fleet.word(Word::CleanShutdown), old.number);
    fleet.ask(0, "worker drain --undo h1").unwrap();

    let old = fleet.settled().await;
    fleet.set(Word::IgnoresButton, 1);
    fleet.ask(old.host, "vm migrate web --to h1").unwrap();
    assert_eq!(fleet.successor("a guest that ignores its power button", old).await.host, 1);
    assert_ne!(fleet.word(Word::CleanShutdown), old.number);
    // From here on, only SIGKILL ends the guest.

    let old = fleet.settled().await;
    fleet.sh(old.host, &format!("kill -KILL {QEMU}"));
    let new = fleet.successor("a crash", old).await;
    assert_eq!(fleet.ask(new.host, "vm show web").unwrap()["restarts"], 1);

    let old = fleet.settled().await;
    fleet.sh(old.host, "virsh destroy web && sleep 1 && virsh start web");
    let new = fleet.successor("a restart by hand", old).await;
    assert_eq!(new.host, old.host);
    fleet.undisturbed("a restart by hand", new).await;

    fleet.sh(new.host, "virsh suspend web");
    let condition = async || fleet.ask(other(new), "vm show web").map(|vm| vm["condition"].clone());
    until("the report of a pause", RECOVERY, async || ensure(condition().await? == "paused", "none")).await;
    fleet.sh(new.host, "virsh resume web");
    assert_eq!(fleet.settled().await, new);
}

/// The steps of the package: it replaces the program, reloads the supervisors, and restarts the node.
async fn upgrade(fleet: &mut Fleet) {
    let boot = fleet.settled().await;
    fleet.install();
    let runs_new_program = format!("test /proc/{SUPERVISOR}/exe -ef folkmoot");
    for host in 0..HOSTS {
        assert!(!fleet.try_sh(host, &runs_new_program).status.success());
        fleet.sh(host, &format!("kill -USR1 {SUPERVISOR}"));
        until("the reload", LIMIT, async || ensure(fleet.try_sh(host, &runs_new_program).status.success(), "old"))
            .await;
    }
    fleet.nodes[boot.host].kill();
    fleet.nodes[boot.host].restart().await;
    fleet.undisturbed("an upgrade", boot).await;
}

async fn lost_hosts(fleet: &mut Fleet) {
    let old = fleet.settled().await;
    fleet.cut(old.host);
    assert_ne!(fleet.successor("a partition", old).await.host, old.host);
    fleet.heal(old.host);

    let old = fleet.settled().await;
    fleet.machines[old.host] = None;
    fleet.nodes[old.host].kill();
    assert_ne!(fleet.successor("a power cut", old).await.host, old.host);
    fleet.boot(old.host);
    fleet.nodes[old.host].restart().await;
    fleet.supervise(old.host);
}

/// The guest runs on without libvirtd, but still ends in time. No VM is stopped for a host that cannot start it.
async fn failing_libvirtd(fleet: &mut Fleet) {
    for (what, fault, cure) in [
        ("a dead libvirtd", format!("kill -KILL {LIBVIRTD}"), "libvirtd --daemon".to_owned()),
        ("a frozen libvirtd", format!("kill -STOP {LIBVIRTD}"), format!("kill -CONT {LIBVIRTD}")),
    ] {
        let old = fleet.settled().await;
        fleet.sh(old.host, &fault);
        fleet.undisturbed(what, old).await;
        fleet.cut(old.host);
        let new = fleet.successor(&format!("{what} in a partition"), old).await;
        fleet.heal(old.host);
        assert_eq!(fleet.settled().await, new);
        let refusal = fleet.ask(new.host, &format!("vm migrate web --to h{}", old.host)).unwrap_err();
        assert!(refusal.contains("no standby"), "{refusal}");
        assert_eq!(fleet.settled().await, new);
        fleet.sh(old.host, &cure);
    }
}

async fn failing_supervisors(fleet: &mut Fleet) {
    let old = fleet.settled().await;
    fleet.sh(old.host, &format!("kill -STOP {SUPERVISOR}"));
    assert_ne!(fleet.successor("a frozen supervisor", old).await.host, old.host);
    fleet.sh(old.host, &format!("kill -CONT {SUPERVISOR}"));

    let old = fleet.settled().await;
    fleet.sh(old.host, &format!("kill -KILL {SUPERVISOR}"));
    assert_ne!(fleet.successor("a killed supervisor", old).await.host, old.host);
    fleet.supervise(old.host);

    let old = fleet.settled().await;
    fleet.sh(old.host, &format!("kill -KILL {GUARD}"));
    fleet.successor("a killed guard", old).await;

    // systemd kills both, and then runs the unit's `ExecStopPost`.
    let old = fleet.settled().await;
    let kill_both =
        format!("kill -STOP {SUPERVISOR}; kill -KILL {GUARD} {SUPERVISOR}; while pgrep --exact --runstates");
    fleet.sh(old.host, &format!("{kill_both} S,R,D lease-guard; do :; done; ./folkmoot vm end-leftovers web"));
    assert_ne!(fleet.successor("a killed unit", old).await.host, old.host);
    fleet.supervise(old.host);
}

/// A QEMU that waits for a frozen file system survives SIGKILL, and would finish its write afterwards.
async fn unkillable_guest(fleet: &mut Fleet) {
    let old = fleet.settled().await;
    fleet.storage.freeze("--freeze");
    fleet.ask(old.host, &format!("vm migrate web --to h{}", other(old))).unwrap();
    fleet.alerts(other(old), "survived SIGKILL").await;
    let is_kept = async || assert_eq!(fleet.ask(other(old), "vm show web").unwrap()["host"], format!("h{}", old.host));
    stays(LEASE + LEASE / 2, is_kept).await;
    fleet.storage.freeze("--unfreeze");
    fleet.successor("a guest that survives SIGKILL", old).await;
}

fn other(boot: Boot) -> usize {
    (boot.host + 1) % HOSTS
}

fn ensure(holds: bool, otherwise: impl ToString) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_string()) }
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// The shared storage: a small file system of its own, which the test can freeze.
struct Storage(PathBuf);

impl Storage {
    fn mount(dir: &Path) -> Self {
        let image = dir.join("storage.img");
        let folder = dir.join("storage");
        File::create(&image).unwrap().set_len(8 << 20).unwrap();
        fs::create_dir(&folder).unwrap();
        succeed(Command::new("mkfs.ext4").arg("-q").arg(&image));
        succeed(Command::new("mount").args(["-o", "loop,noatime"]).args([&image, &folder]));
        let storage = Self(folder);
        fs::write(storage.disk(), vec![0; 1 << 20]).unwrap();
        storage
    }

    fn disk(&self) -> PathBuf {
        self.0.join("web.img")
    }

    fn freeze(&self, option: &str) {
        succeed(Command::new("fsfreeze").arg(option).arg(&self.0));
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).output();
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// The namespaces of a host. Dropping it cuts the power.
struct Machine {
    _unshare: Reaped,
    /// The id of its first process.
    init: String,
}

struct Fleet {
    storage: Storage,
    machines: Vec<Option<Machine>>,
    nodes: Vec<Node>,
    hosts: Hosts,
    room: Cluster,
}

impl Fleet {
    async fn start() -> Self {
        assert_eq!(obstacle(), None);
        succeed(Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.ci/install")).arg("libvirt"));
        // The names of the namespaces contain the id of this process. So no other test may use them now.
        let room = Cluster::start_alone(0).await;
        let hosts = Hosts::new(HOSTS, Network::default(), 1).unwrap();
        let launches =
            [0, 1, 2].map(|host| Launch::new(room.dir(), &format!("h{host}"), "sled").on(&hosts.seats()[host]));
        let [a, b, c] = launches.each_ref().map(|launch| launch.listen.as_str());
        let join = run(&["invite", "--new", a, b, c], LIMIT).await.ok().trim().to_owned();
        let storage = Storage::mount(room.dir());
        let machines = (0..HOSTS).map(|_| None).collect();
        let mut fleet = Self { storage, machines, nodes: Vec::new(), hosts, room };
        fleet.install();
        for (host, launch) in launches.into_iter().enumerate() {
            fleet.boot(host);
            fleet.nodes.push(launch.joining(&join).with("--host-report=on").start().await);
        }
        until("three voters", RECOVERY, async || {
            let view = fleet.ask(0, "members ls --voters")?;
            ensure(view["changing"] == false && view["voters"][HOSTS - 1].is_string(), view)
        })
        .await;
        fleet.ask(0, "vm create web --cpus 1 --memory-mb 16").unwrap();
        fleet
    }

    /// Puts a new file in the place of the program, as a package manager does.
    fn install(&self) {
        let new = self.room.dir().join("folkmoot.new");
        // A child of another thread could inherit our open file, and then nobody could execute it.
        succeed(Command::new("cp").arg(program_path()).arg(&new));
        fs::rename(new, self.room.dir().join("folkmoot")).unwrap();
    }

    fn boot(&mut self, host: usize) {
        let dir = self.room.dir().join(format!("machine{host}"));
        fs::create_dir_all(&dir).unwrap();
        let assemble = format!("as --32 --defsym HOST={host} -o guest.o {FILES}/guest.s");
        let script = format!("{assemble} && objcopy -O binary -j .text guest.o boot.img && truncate -s 1M boot.img");
        succeed(Command::new("sh").args(["-c", &script]).current_dir(&dir));
        fs::write(dir.join("domain.xml"), domain(&dir.join("boot.img"), &self.storage.disk())).unwrap();
        let mut command = program_in(&self.hosts.seats()[host].namespace, Path::new("unshare"));
        command.args(["--pid", "--mount", "--uts", "--kill-child", "--mount-proc"]).arg(format!("{FILES}/host.sh"));
        let mut unshare = Reaped(command.arg(&dir).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let mut lines = BufReader::new(unshare.0.stdout.take().unwrap()).lines().map_while(Result::ok);
        assert!(lines.any(|line| line == "ready"), "h{host} has not booted");
        let init = read(format!("/proc/{0}/task/{0}/children", unshare.0.id()).into()).trim().to_owned();
        self.machines[host] = Some(Machine { _unshare: unshare, init });
    }

    /// Starts a supervisor as the systemd unit does, without `--worker`.
    fn supervise(&self, host: usize) {
        let options = format!("--standby --libvirt web --lease {}s --stop-timeout 3s", LEASE.as_secs());
        let supervisor = format!("./folkmoot vm run web {options} >> supervisor{host}.log 2>&1");
        self.sh(host, &format!("{supervisor} & echo $! > /run/supervisor.pid"));
    }

    fn cut(&self, host: usize) {
        links(host).for_each(|(from, to)| self.hosts.switch().network.faults.cut(from, to));
    }

    fn heal(&self, host: usize) {
        links(host).for_each(|(from, to)| self.hosts.switch().network.faults.heal(from, to));
    }

    /// Waits for the next boot of the guest.
    async fn successor(&self, what: &str, old: Boot) -> Boot {
        let began = std::time::Instant::now();
        until(what, RECOVERY, async || ensure(self.word(Word::Writer) > old.number, "no new boot")).await;
        let new = self.writer().await;
        println!("{what}: from h{} to h{} in {:.1?}", old.host, new.host, began.elapsed());
        assert_eq!(new.number, old.number + 1, "after {what}");
        new
    }

    /// The guest must outlast a lease.
    async fn undisturbed(&self, what: &str, boot: Boot) {
        stays(LEASE + LEASE / 2, async || assert_eq!(self.writer().await, boot, "after {what}")).await;
        println!("{what}: undisturbed");
    }

    /// Waits until the guest writes. Fails if two copies have ever done so at once.
    async fn writer(&self) -> Boot {
        for _ in 0..2 {
            let ticks = self.word(Word::Ticks);
            until("a write of the guest", RECOVERY, async || ensure(self.word(Word::Ticks) != ticks, "none")).await;
        }
        assert_eq!(self.word(Word::Overlap), 0, "this boot went on writing after the next one had begun");
        Boot { number: self.word(Word::Boots), host: self.word(Word::Host).into() }
    }

    /// Waits until every node names the host of the guest and no other, and knows of both standbys.
    async fn settled(&self) -> Boot {
        until("a guest that all nodes know", RECOVERY, async || {
            let boot = self.writer().await;
            let worker = format!("h{}", boot.host);
            for host in 0..HOSTS {
                let vm = self.ask(host, "vm show web")?;
                let shown = json!([vm["host"], vm["running_on"], vm["condition"], vm["lease"], vm["strays"]]);
                ensure(shown == json!([worker, [worker], "running", "held", null]), format!("h{host} shows {vm}"))?;
                let listed = &self.ask(host, "get vms/web")?["fields"]["standbys"];
                ensure(listed.as_array().map_or(0, Vec::len) == HOSTS - 1, format!("h{host} knows of {listed}"))?;
            }
            Ok(boot)
        })
        .await
    }

    /// Waits for the critical alert `vm_stray` with this text.
    async fn alerts(&self, host: usize, text: &str) {
        until("the alert", RECOVERY, async || {
            let list: Value = serde_json::from_slice(&self.try_sh(host, "./folkmoot alerts --json").stdout).unwrap();
            let is_it = |alert: &Value| {
                alert["kind"] == "vm_stray" && alert["severity"] == "critical" && alert.to_string().contains(text)
            };
            ensure(list["alerts"].as_array().is_some_and(|alerts| alerts.iter().any(is_it)), &list)
        })
        .await;
    }

    fn word(&self, word: Word) -> u16 {
        let mut bytes = [0; 2];
        File::open(self.storage.disk()).unwrap().read_exact_at(&mut bytes, 512 * word as u64).unwrap();
        u16::from_le_bytes(bytes)
    }

    fn set(&self, word: Word, value: u16) {
        let disk = File::options().write(true).open(self.storage.disk()).unwrap();
        disk.write_all_at(&value.to_le_bytes(), 512 * word as u64).unwrap();
    }

    fn ask(&self, host: usize, words: &str) -> Result<Value, String> {
        let output = self.try_sh(host, &format!("./folkmoot {words} --json"));
        let answer = serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success());
        answer.ok_or_else(|| format!("{words}: {output:?}"))
    }

    fn sh(&self, host: usize, script: &str) {
        let output = self.try_sh(host, script);
        assert!(output.status.success(), "{script} on h{host}: {output:?}");
    }

    fn try_sh(&self, host: usize, script: &str) -> Output {
        let init = &self.machines[host].as_ref().expect("the host is on").init;
        let dir = self.room.dir();
        let mut command = program_in(&self.hosts.seats()[host].namespace, Path::new("nsenter"));
        command.args(["--target", init, "--pid", "--mount", "--uts", "sh", "-c"]);
        command.arg(format!("cd {} || exit; {script}", dir.display()));
        command.env("FOLKMOOT_DATA_DIR", dir.join(format!("h{host}"))).stdin(Stdio::null()).output().unwrap()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for host in (0..HOSTS).filter(|_| std::thread::panicking()) {
            let log = read(self.room.dir().join(format!("supervisor{host}.log")));
            let lines: Vec<&str> = log.lines().collect();
            println!("the end of supervisor{host}.log:\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
        }
    }
}

fn links(host: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS).filter(move |other| *other != host).flat_map(move |other| [(host, other), (other, host)])
}

/// The type `qemu` needs no KVM.
fn domain(boot: &Path, shared: &Path) -> String {
    let disk = |file: &Path, device: &str, more: &str| {
        let source = format!("<driver name='qemu' type='raw'/><source file='{}'/>", file.display());
        format!("<disk type='file' device='disk'>{source}<target dev='{device}' bus='ide'/>{more}</disk>")
    };
    format!(
        "<domain type='qemu'><name>web</name><memory unit='MiB'>16</memory>
           <os><type arch='x86_64' machine='pc'>hvm</type></os><features><acpi/></features>
           <devices>{}{}<controller type='usb' model='none'/><memballoon model='none'/></devices>
         </domain>",
        disk(boot, "hda", ""),
        disk(shared, "hdb", "<shareable/>"),
    )
}
