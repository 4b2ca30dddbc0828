//! `vm run ID -- COMMAND`: stops, migrations, drains, and what the cluster says after a supervisor has died.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use super::{Background, has_processes, kill, line_in, read};
use crate::harness::{Cluster, Ended, eventually, stays};

/// Writes its own id and that of its guard to the file `WORKER.pids`.
const GUEST: &str = "echo $$ $PPID > $FOLKMOOT_WORKER.pids; exec sleep 60";
/// Shuts down after SIGTERM, as soon as the file `gate` exists.
const SLOW_GUEST: &str = "trap 'echo > asked; until [ -e gate ]; do sleep 0.05; done; kill $! && echo > clean' TERM
    sleep 60 & echo $FOLKMOOT_FENCING_TOKEN > token; wait";

/// One node with one VM. Each test has its own id for the VM, because a supervisor sees the processes of all tests.
struct Site {
    cluster: Cluster,
    id: &'static str,
}

impl Site {
    async fn new(id: &'static str) -> Self {
        let site = Self { cluster: Cluster::start(1).await, id };
        site.cli("vm create ID --cpus 1 --memory-mb 1").await.ok();
        site
    }

    async fn manual(id: &'static str) -> Self {
        let site = Self::new(id).await;
        site.cli("vm set --failover manual ID").await.ok();
        site
    }

    async fn cli(&self, words: &str) -> Ended {
        self.cluster[0].cli(&words.replace("ID", self.id).split(' ').collect::<Vec<_>>()).await
    }

    /// Starts a supervisor, and waits until it says `first`.
    async fn supervisor(&self, options: &str, script: &str, first: &str) -> Background {
        let words = format!("vm run {} --lease 3s --worker {options}", self.id);
        let script = format!("exec 9> mutex; flock -n 9 || echo >> overlaps; {script}");
        let supervisor = Background::start(&self.cluster[0], self.cluster.dir(), &words, &script);
        text(&supervisor, first).await;
        supervisor
    }

    async fn runs_on(&self, workers: &[&str]) {
        self.cluster[0].http.shows(&format!("/v1/vms/{}", self.id), |vm| vm["running_on"] == json!(workers)).await;
    }

    async fn line(&self, file: &str) -> String {
        line_in(self.cluster.dir().join(file)).await
    }

    fn has_guest(&self) -> bool {
        has_processes(self.cluster.dir().join("mutex"))
    }

    fn overlaps(&self) -> usize {
        read(self.cluster.dir().join("overlaps")).len()
    }
}

async fn text(supervisor: &Background, words: &str) {
    eventually(words, async || supervisor.stderr(), |said| said.contains(words)).await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_supervisor_frees_the_vm_and_exits_with_the_code_of_its_command() {
    let site = Site::new("codes").await;
    let variables = "vm run ID --worker ash -- printenv FOLKMOOT_VM FOLKMOOT_WORKER FOLKMOOT_FENCING_TOKEN MISSING";
    let printed = site.cli(variables).await;
    assert_eq!((printed.code, printed.stdout.as_str()), (Some(1), "codes\nash\n1\n"));
    assert_eq!(site.cli("vm run ID -- false").await.code, Some(1));
    assert_eq!(site.cli("vm run ID --standby -- no-such-program").await.code, Some(127));
    assert!(site.cli("vm run ID -- qemu -daemonize").await.failed(2).contains("foreground"));
    site.cli("vm run none -- true").await.failed(125);

    let stubborn = format!("trap '' TERM; {GUEST}");
    let mut ash = site.supervisor("ash --standby --stop-timeout 100ms", &stubborn, "starts").await;
    site.line("ash.pids").await;
    site.cli("vm run ID --worker oak -- true").await.failed(121);
    assert!(site.cli("vm run ID --worker ash -- true").await.failed(125).contains("already runs"));
    ash.signal(Signal::TERM);
    ash.ended().await.ok();
    assert!(!site.has_guest());
    assert_eq!(site.cli("vm ls").await.rows(), "codes\tstopped\t-\tcrashed 2 times\n");

    // A new VM does not inherit the stop of a deleted one.
    for words in ["vm stop ID", "rm vms/ID", "vm create ID --cpus 1 --memory-mb 1"] {
        site.cli(words).await.ok();
    }
    assert_eq!(site.cli("vm run ID -- false").await.code, Some(1));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_vm_that_was_deleted_during_its_run_and_created_again_can_be_stopped() {
    let site = Site { cluster: Cluster::voting(3).await, id: "ghost" };
    let creations = ["vm create ID --cpus 1 --memory-mb 1", "vm create ID-by-hand --cpus 1 --memory-mb 1"];
    for words in creations {
        site.cli(words).await.ok();
    }
    site.cluster.agree().await;
    site.cluster.partition(&[&[0, 1], &[2]]).await;
    for name in ["vms/ghost", "vms/ghost-by-hand"] {
        site.cluster[2].cli(&["rm", name]).await.ok();
    }
    let ash = site.supervisor("ash --standby", GUEST, "starts").await;
    site.line("ash.pids").await;
    site.cli("vm run ID-by-hand --worker oak --lease 10m").await.ok();
    site.cluster.heal().await;
    site.cluster.agree().await;
    text(&ash, "may be deleted").await;
    for words in creations {
        site.cli(words).await.ok();
    }
    site.cli("vm stop ID").await.ok();
    assert!(!site.has_guest());
    let report = "vm stop ghost-by-hand --worker oak --token 1";
    assert!(site.cli("vm stop ID-by-hand").await.failed(1).contains(report));
    site.cli(report).await.ok();
    site.cli("vm stop ID-by-hand").await.ok();
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_command_that_succeeds_at_once_keeps_the_vm_from_all_other_hosts() {
    let site = Site::new("daemon").await;
    assert!(site.cli("vm run ID -- virsh start web").await.failed(2).contains("--libvirt"));
    let mut ash = site.supervisor("ash --standby", "until [ -e gate ]; do sleep 0.05; done", "starts").await;
    let oak = site.supervisor("oak --standby", GUEST, "ash has VM").await;
    std::fs::write(site.cluster.dir().join("gate"), "").unwrap();
    let report = "vm stop daemon --worker ash --token 1";
    assert!(ash.ended().await.failed(2).contains(report));
    text(&oak, "stays stopped").await;
    assert!(site.cli("vm ls").await.rows().contains("OUT OF CONTROL on ash"));
    site.cli("put vms/ID {\"note\":1}").await.ok();
    assert!(site.cli("vm start ID").await.failed(6).contains(report));

    // A new supervisor finds no process of the command, which proves nothing.
    site.cluster[0].http.shows("/v1/vms/daemon", |vm| vm["host"].is_null()).await;
    let again = site.supervisor("ash --standby", GUEST, "stays stopped").await;
    site.runs_on(&["ash"]).await;
    drop(again);
    site.cli(report).await.ok();
    site.cli("vm start ID").await.ok();
    site.line("oak.pids").await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_vm_that_keeps_crashing_raises_an_alert_and_stays_down_until_a_start() {
    let site = Site::new("crashes").await;
    let http = &site.cluster[0].http;
    for _ in 0..4 {
        assert_eq!(site.cli("vm run ID -- false").await.code, Some(1));
    }
    assert_eq!(http.get("/v1/vms/crashes").await.ok()["restarts"], 4);
    http.shows("/v1/alerts", |list| list["alerts"].to_string().contains("has crashed 4 times in a row. On")).await;

    // The series began two minutes ago.
    let mut crashes = http.get("/v1/vms/crashes").await.ok()["crashes"].clone();
    crashes["first_ms"] = json!(crashes["first_ms"].as_u64().unwrap() - 120_000);
    site.cluster[0].cli(&["patch", "vms/crashes", &json!({ "crashes": crashes }).to_string()]).await.ok();
    let ash = site.supervisor("ash --standby", &format!("[ -e repaired ] || exit 3; {GUEST}"), "exit code 3").await;
    text(&ash, "stays stopped until `folkmoot vm start crashes`").await;
    let only_alert = "has crashed 5 times in a row, and stays stopped. On ash, it has ended with exit code 3";
    http.shows("/v1/alerts", |list| list["alerts"][0].to_string().contains(only_alert) && list["alerts"][1].is_null())
        .await;

    std::fs::write(site.cluster.dir().join("repaired"), "").unwrap();
    site.cli("vm start ID").await.ok();
    site.line("ash.pids").await;
    http.shows("/v1/alerts", |list| list["alerts"] == json!([])).await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_reloaded_supervisor_keeps_its_guest_and_its_lease() {
    let site = Site::new("reloads").await;
    let mut ash = site.supervisor("ash", SLOW_GUEST, "starts").await;
    site.line("token").await;
    for count in 1..=2 {
        ash.signal(Signal::USR1);
        eventually("the reload", async || ash.stderr(), |said| said.matches("keeps running").count() == count).await;
    }
    stays(Duration::from_secs(4), async || assert!(site.has_guest())).await;
    std::fs::write(site.cluster.dir().join("gate"), "").unwrap();
    site.cli("vm stop ID").await.ok();
    site.line("clean").await;
    ash.ended().await.ok();
    assert_eq!(site.line("token").await, "1");
}

#[tokio::test]
#[ignore = "slow"]
async fn vms_go_to_the_standby_with_the_most_room_and_never_stop_for_a_move_that_cannot_succeed() {
    let site = Site::new("rooms").await;
    let http = &site.cluster[0].http;
    site.cli("vm create rooms2 --cpus 1 --memory-mb 3").await.ok();
    site.cli("patch vms/ID {\"size\":{\"cpus\":1,\"memory_mb\":4}}").await.ok();
    let supervise = |id: &str, worker: &str| {
        let words = format!("vm run {id} --standby --worker {worker}");
        Background::start(&site.cluster[0], site.cluster.dir(), &words, "exec sleep 600")
    };
    let host_of = async |id: &str| http.get(&format!("/v1/vms/{id}")).await.ok()["host"].clone();
    let has_standbys = async |id: &str, count: usize| {
        http.shows(&format!("/v1/vms/{id}/standbys"), |it| it["standbys"].as_array().unwrap().len() == count).await
    };
    let mut supervisors = Vec::new();
    for id in ["rooms", "rooms2"] {
        site.cli(&format!("vm stop {id}")).await.ok();
    }
    for (worker, memory_mb) in [("tiny", 2), ("small", 5), ("large", 20)] {
        site.cli(&format!("worker register {worker} --cpus 8 --memory-mb {memory_mb}")).await.ok();
        supervisors.extend(["rooms", "rooms2"].map(|id| supervise(id, worker)));
    }
    for id in ["rooms", "rooms2"] {
        has_standbys(id, 2).await;
        site.cli(&format!("vm start {id}")).await.ok();
        http.shows(&format!("/v1/vms/{id}"), |vm| vm["power"] == "running").await;
        assert_eq!(host_of(id).await, "large");
        has_standbys(id, 1).await;
    }

    assert!(site.cli("vm migrate ID --to tiny").await.stderr.contains("needs 4 of `memory_mb`, but only 2 are free"));
    // Each VM fits on `small`, but not both.
    assert!(site.cli("worker drain large --migrate").await.failed(1).contains("VM rooms2 cannot move"));
    assert_eq!(http.get("/v1/workers/large").await.ok()["status"], "active");
    assert!(supervisors.iter().all(|supervisor| !supervisor.stderr().contains("stopping")));

    site.cli("worker register spare --cpus 8 --memory-mb 4").await.ok();
    supervisors.push(supervise("rooms2", "spare"));
    has_standbys("rooms2", 2).await;
    site.cli("worker drain large --migrate --wait").await.ok();
    assert_eq!([host_of("rooms").await, host_of("rooms2").await], ["small", "spare"]);
}

#[tokio::test]
#[ignore = "slow: waits for several leases"]
async fn a_worker_is_its_node_and_a_second_host_cannot_use_its_name() {
    let site = Site { cluster: Cluster::voting(3).await, id: "clones" };
    site.cli("vm create ID --cpus 1 --memory-mb 1 --failover manual").await.ok();
    let name = site.cluster[0].http.get("/v1/cluster").await.ok()["name"].as_str().unwrap().to_owned();
    let dir = site.cluster.dir();
    // The guest hides its variables, because another host could not see them either.
    let guest = "echo $$ $PPID > $FOLKMOOT_WORKER.pids; exec env -i sleep 60";
    let mut first = Background::start(&site.cluster[0], dir, "vm run clones --standby --lease 3s", guest);
    let pids = site.line(&format!("{name}.pids")).await;
    site.cluster[1].http.shows("/v1/vms/clones", |vm| vm["running_on"] == json!([name])).await;
    let words = format!("vm run clones --standby --lease 3s --worker {name}");
    let second = Background::start(&site.cluster[1], dir, &words, "echo > twice; exec sleep 60");
    text(&second, "give each host its own `name`").await;

    first.signal(Signal::STOP);
    site.cluster[1].http.shows("/v1/vms/clones", |vm| vm["condition"] == "expired").await;
    let refused = site.cluster[2].cli(&["vm", "run", "clones", "--worker", &name]).await;
    assert!(refused.failed(6).contains("another host"));
    stays(Duration::from_secs(3), async || assert!(!dir.join("twice").exists())).await;

    // After a power cut, the host itself may go on.
    pids.split_whitespace().rev().for_each(kill);
    first.signal(Signal::KILL);
    let rebooted = Background::start(&site.cluster[0], dir, "vm run clones --standby --lease 3s", guest);
    text(&rebooted, "starts VM").await;
    assert!(!dir.join("twice").exists());
}

#[tokio::test]
#[ignore = "needs Linux, and a network card or a readable UUID of the mainboard"]
async fn a_supervisor_tells_its_host_from_a_clone_that_has_the_same_node() {
    let site = Site::manual("copied").await;
    let http = &site.cluster[0].http;
    let request = json!({ "worker": "ash", "lease_ms": 100, "supervisor": true, "machine": "clone" });
    http.post("/v1/vms/copied/run", request).await.ok();
    http.shows("/v1/vms/copied", |vm| vm["lease"] == "expired").await;
    let report = "vm stop copied --worker ash --token 1";
    let _ash = site.supervisor("ash --standby", GUEST, report).await;
    assert!(!site.has_guest());
    site.cli(report).await.ok();
    site.line("ash.pids").await;
    assert!(http.fields("vms/copied").await["granted_to"]["host"].as_str().unwrap().contains(" on machine "));
}

#[tokio::test]
#[ignore = "slow: waits for a lease"]
async fn a_second_host_with_the_same_name_does_not_confirm_the_stop_of_the_first() {
    let site = Site { cluster: Cluster::voting(3).await, id: "twins" };
    site.cli("vm create ID --cpus 1 --memory-mb 1").await.ok();
    let mut first = site.supervisor("ash", "echo $$ $PPID > ash.pids; exec env -i sleep 60", "starts").await;
    let pids = site.line("ash.pids").await;
    let (guest, guard) = pids.split_once(' ').unwrap();
    first.signal(Signal::STOP);
    kill(guard);
    let _oak = site.supervisor("oak --standby", GUEST, "starts").await;
    site.cluster[1].http.shows("/v1/vms/twins", |vm| vm["running_on"] == json!(["ash", "oak"])).await;
    let second = Background::start(&site.cluster[1], site.cluster.dir(), "vm run twins --standby --worker ash", GUEST);
    text(&second, "another host").await;
    site.runs_on(&["ash", "oak"]).await;
    kill(guest);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_stop_waits_for_the_guest_and_lasts_until_a_start() {
    let site = Site::new("stops").await;
    let mut ash = site.supervisor("ash", SLOW_GUEST, "starts").await;
    let report = format!("vm stop ID --worker ash --token {}", site.line("token").await);
    let oak = site.supervisor("oak --standby", GUEST, "ash has VM").await;
    let shut_down = async {
        site.line("asked").await;
        // The shutdown takes longer than the lease.
        let has_lease = async || assert_eq!(site.cluster[0].http.get("/v1/vms/stops").await.ok()["host"], "ash");
        stays(Duration::from_secs(4), has_lease).await;
        std::fs::write(site.cluster.dir().join("gate"), "").unwrap();
    };
    tokio::join!(site.cli(&report), shut_down).0.ok();
    assert!(!site.has_guest());
    site.line("clean").await;
    ash.ended().await.ok();
    text(&oak, "stays stopped").await;
    assert!(site.cli("vm run ID --worker elm").await.failed(5).contains("folkmoot vm start stops"));

    site.cli("vm start ID").await.ok();
    site.line("oak.pids").await;
    site.cli("vm stop ID").await.ok();
    assert_eq!((site.has_guest(), site.overlaps()), (false, 0));
    assert_eq!(site.cli("vm ls").await.rows(), "stops\tstopped\t-\tkept stopped\n");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_standby_takes_a_vm_that_its_target_leaves_free_unless_it_is_drained() {
    let site = Site::new("moves").await;
    site.cli("worker register idle --cpus 1 --memory-mb 1").await.ok();
    let mut ash = site.supervisor("ash", GUEST, "starts").await;
    let oak = site.supervisor("oak --wait 10m", GUEST, "ash has VM").await;
    site.cli("worker drain oak").await.ok();
    site.cli("vm migrate ID --to oak").await.failed(5);
    assert!(site.cli("vm migrate ID --to typo").await.failed(2).contains("no standby"));
    site.cli("worker heartbeat idle").await.ok();
    assert!(site.cli("vm migrate ID --to idle").await.failed(2).contains("no standby"));
    assert!(site.has_guest());
    // This standby dies between its answer and its turn.
    let heartbeat = || site.cluster[0].http.post("/v1/vms/moves/heartbeat", json!({ "worker": "idle", "host": "far" }));
    let answer = async {
        site.cluster[0].http.shows("/v1/docs/vms/moves", |vm| vm["fields"]["standby_call"] == "idle").await;
        heartbeat().await.ok();
    };
    tokio::join!(site.cli("vm migrate ID --to idle"), answer).0.ok();
    ash.ended().await.ok();
    text(&oak, "moves to idle").await;
    text(&oak, "is drained").await;
    assert!(!site.has_guest());
    site.cli("worker drain --undo oak").await.ok();
    site.line("oak.pids").await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn the_loss_of_either_supervisor_or_guard_leaves_no_split() {
    let site = Site::new("losses").await;
    let mut ash = site.supervisor("ash", GUEST, "starts").await;
    site.line("ash.pids").await;
    let mut oak = site.supervisor("oak --wait 1m", GUEST, "waiting").await;
    ash.signal(Signal::KILL);
    site.line("oak.pids").await;
    site.runs_on(&["oak"]).await;

    let mut elm = site.supervisor("elm --wait 1m", GUEST, "waiting").await;
    oak.signal(Signal::STOP);
    let pids = site.line("elm.pids").await;
    site.runs_on(&["elm"]).await;
    oak.signal(Signal::CONT);
    assert_eq!(oak.ended().await.code, Some(124));

    kill(pids.split_once(' ').unwrap().1);
    assert_eq!(elm.ended().await.code, Some(122));
    site.runs_on(&[]).await;
    assert_eq!((site.has_guest(), site.overlaps()), (false, 0));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_supervisor_ends_a_split_only_after_the_old_guest_has_ended() {
    let site = Site::new("splits").await;
    let mut ash = site.supervisor("ash", GUEST, "starts").await;
    let pids = site.line("ash.pids").await;
    let (guest, guard) = pids.split_once(' ').unwrap();
    ash.signal(Signal::STOP);
    kill(guard);
    ash.signal(Signal::KILL);
    let _ash = site.supervisor("ash --standby", GUEST, &format!("`kill {guest}`")).await;
    assert_eq!(site.overlaps(), 0);

    let _oak = site.supervisor("oak --standby", GUEST, "starts").await;
    let is_split = async || assert_eq!(site.cluster[0].http.get("/v1/vms/splits").await.ok()["split"], true);
    stays(Duration::from_millis(1_500), is_split).await;
    assert!(site.cli("vm stop ID").await.stderr.contains("may still run on ash"));
    kill(guest);
    site.runs_on(&[]).await;
}

#[tokio::test]
#[ignore = "slow: waits for several leases"]
async fn with_manual_failover_a_vm_outlives_the_quorum_and_only_a_person_moves_it() {
    let mut site = Site { cluster: Cluster::voting(3).await, id: "manual" };
    site.cli("vm create ID --cpus 1 --memory-mb 1 --failover manual").await.ok();
    let mut ash = site.supervisor("ash", GUEST, "starts").await;
    site.line("ash.pids").await;
    let oak = site.supervisor("oak --standby", GUEST, "its failover is manual").await;
    [1, 2].into_iter().for_each(|voter| site.cluster[voter].kill());
    stays(Duration::from_secs(7), async || assert!(site.has_guest())).await;
    site.cli("vm set --failover auto --all").await.failed(7);
    site.cluster.restart(1).await;
    site.cluster[0].http.shows("/v1/vms/manual", |vm| vm["lease"] == "held").await;

    // A supervisor that cannot confirm the change keeps its VM.
    ash.signal(Signal::STOP);
    assert!(site.cli("vm set --failover auto --all").await.ok().contains("when its supervisor has confirmed"));
    stays(Duration::from_secs(7), async || assert!(site.has_guest())).await;
    assert!(site.cli("vm run ID --worker elm").await.failed(6).contains("vm stop manual --worker ash --token 1"));
    ash.signal(Signal::CONT);
    site.cluster[0].http.shows("/v1/vms/manual", |vm| vm["failover"] == "auto").await;
    site.runs_on(&["ash"]).await;

    site.cli("vm set --failover manual ID").await.ok();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(site.cli("vm stop ID --worker ash --token 1").await.failed(6).contains("try again"));
    // The host dies: nothing on it reports the stop.
    ash.signal(Signal::STOP);
    site.line("ash.pids").await.split_whitespace().rev().for_each(kill);
    site.cluster[0].http.shows("/v1/vms/manual", |vm| vm["condition"] == "expired").await;
    stays(Duration::from_secs(4), async || assert!(!site.has_guest())).await;
    site.cli("rm vms/ID").await.failed(6);
    assert!(site.cli("vm stop ID").await.failed(1).contains("may still run on ash"));
    site.cli("vm start ID").await.ok();
    site.cli("vm stop ID --worker ash --token 1").await.ok();
    text(&oak, "starts").await;
    site.runs_on(&["oak"]).await;
    assert_eq!(site.overlaps(), 0);
}

#[tokio::test]
#[ignore = "slow: waits for several leases"]
async fn with_manual_failover_a_vm_outlives_a_node_that_hangs_before_the_first_renewal() {
    let site = Site::manual("early").await;
    let script = format!("kill -STOP {}; {GUEST}", site.cluster[0].pid());
    let _ash = site.supervisor("ash", &script, "starts").await;
    site.line("ash.pids").await;
    stays(Duration::from_secs(7), async || assert!(site.has_guest())).await;
    site.cluster[0].thaw();
    site.cluster[0].http.shows("/v1/vms/early", |vm| vm["lease"] == "held" && vm["condition"] == "running").await;
    assert!(site.has_guest());
}

#[tokio::test]
#[ignore = "slow: waits for several starts, and for an alert"]
async fn with_manual_failover_a_vm_starts_again_only_on_its_own_worker_until_a_person_moves_it() {
    let site = Site::manual("pinned").await;
    let http = &site.cluster[0].http;
    let oak_pids = site.cluster.dir().join("oak.pids");
    let next_start = async |worker: &str| {
        let pids = site.line(&format!("{worker}.pids")).await;
        std::fs::remove_file(site.cluster.dir().join(format!("{worker}.pids"))).unwrap();
        pids.split_once(' ').unwrap().0.to_owned()
    };
    let mut ash = site.supervisor("ash --standby", GUEST, "starts").await;
    let guest = next_start("ash").await;
    let oak = site.supervisor("oak --standby", GUEST, "its failover is manual").await;
    kill(&guest);
    next_start("ash").await;
    site.cli("vm stop ID").await.ok();
    site.cli("vm start ID").await.ok();
    next_start("ash").await;

    // The guard reports the stop of a killed supervisor. The next supervisor ends as in a reboot.
    ash.signal(Signal::KILL);
    http.shows("/v1/vms/pinned", |vm| vm["pinned_to"] == "ash").await;
    let mut ash = site.supervisor("ash --standby", GUEST, "starts").await;
    next_start("ash").await;
    ash.signal(Signal::TERM);
    ash.ended().await.ok();
    text(&oak, "only `ash` may start it").await;
    assert!(site.cli("vm run ID --worker elm -- true").await.failed(121).contains("folkmoot vm migrate pinned"));
    assert_eq!(site.cli("vm ls").await.rows(), "pinned\tstopped\t-\tDOWN, manual failover, pinned to ash\n");
    http.shows("/v1/alerts", |list| list["alerts"].to_string().contains("ash does not start it")).await;
    assert!(!oak_pids.exists());

    site.cli("vm migrate ID --to oak").await.ok();
    next_start("oak").await;
    assert_eq!(site.overlaps(), 0);
}
