//! Three hosts start the same job each night, while processes are killed or paused and the network is cut.
//!
//! The job itself writes down each start and each end. The test compares these files with `folkmoot lock show --runs`.
//! `FOLKMOOT_NIGHTS` sets the number of nights, and `FOLKMOOT_SEED` chooses the faults.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Background, has_processes, line_in, read};
use crate::harness::Cluster;

const HOSTS: usize = 3;
/// The job runs until the file `NIGHT.gate` exists. A second start of a night ends at once.
const JOB: &str = "exec 9> $FOLKMOOT_PERIOD.mutex; flock 9; echo HOST $$ >> $FOLKMOOT_PERIOD.starts
    [ $(wc -l < $FOLKMOOT_PERIOD.starts) = 1 ] || exit
    until [ -e $FOLKMOOT_PERIOD.gate ]; do sleep 0.05; done; echo HOST >> $FOLKMOOT_PERIOD.ends";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillHolder,
    PauseHolder,
    KillCommand,
    KillNode,
    PauseNode,
    Partition,
}

/// The time and the place of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// This many milliseconds after the hosts have started, while they compete for the lock.
    Early { host: usize, after_ms: u64 },
    /// A host that waits for the lock.
    Waiter,
    /// The host that runs the job. The job ends right after the fault.
    ShortJob,
    /// The host that runs the job. The job would run forever.
    LongJob,
}

/// The two hardest cases come first, so that a short run has them.
fn plan(night: u64, rng: &mut StdRng) -> (Fault, Target) {
    use Fault::{KillCommand, KillHolder, KillNode, Partition, PauseHolder, PauseNode};
    let fault = [KillHolder, PauseHolder, KillCommand, KillNode, PauseNode, Partition][rng.random_range(0..6)];
    let early = Target::Early { host: rng.random_range(0..HOSTS), after_ms: rng.random_range(0..120) };
    match night {
        1 => (KillHolder, Target::LongJob),
        2 => (Partition, Target::LongJob),
        _ => (fault, [early, early, Target::Waiter, Target::ShortJob, Target::LongJob][rng.random_range(0..5)]),
    }
}

fn start(cluster: &Cluster, host: usize, night: &str) -> Background {
    let words = format!("lock run backup --once {night} --holder {host} --lease 1500ms --wait 18s");
    Background::start(&cluster[host], cluster.dir(), &words, &JOB.replace("HOST", &host.to_string()))
}

/// Returns the exit codes of the hosts. A killed holder has none.
async fn pass_night(cluster: &mut Cluster, night: &str, (fault, target): (Fault, Target)) -> Vec<i32> {
    let dir = cluster.dir().to_owned();
    let file = |kind: &str| dir.join(format!("{night}.{kind}"));
    let mut holders: Vec<Background> = (0..HOSTS).map(|host| start(cluster, host, night)).collect();
    let victim = if let Target::Early { host, after_ms } = target {
        // This pause waits for no condition. It moves the fault to another step of the start.
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        host
    } else {
        let runner: usize = line_in(file("starts")).await[..1].parse().unwrap();
        (runner + usize::from(target == Target::Waiter)) % HOSTS
    };
    let others: Vec<usize> = (0..HOSTS).filter(|host| *host != victim).collect();
    match fault {
        Fault::KillHolder => holders[victim].signal(Signal::KILL),
        Fault::PauseHolder => holders[victim].signal(Signal::STOP),
        Fault::KillCommand => {
            let pid = read(file("starts")).strip_prefix(&format!("{victim} ")).and_then(|pid| pid.trim().parse().ok());
            let _ = pid.and_then(Pid::from_raw).map(|pid| kill_process(pid, Signal::KILL));
        }
        Fault::KillNode => cluster[victim].kill(),
        Fault::PauseNode => cluster[victim].freeze(),
        Fault::Partition => cluster.partition(&[&[victim], &others[..]]).await,
    }
    if target != Target::LongJob {
        std::fs::write(file("gate"), "").unwrap();
    }
    let mut codes = Vec::new();
    for host in others {
        codes.extend(holders[host].ended().await.code);
        assert!(!has_processes(file("mutex")), "night {night}: the job still ran when host {host} had the lock");
    }
    match fault {
        Fault::KillHolder | Fault::KillCommand => {}
        Fault::PauseHolder => holders[victim].signal(Signal::CONT),
        Fault::KillNode => cluster.restart(victim).await,
        Fault::PauseNode => cluster[victim].thaw(),
        Fault::Partition => cluster.heal().await,
    }
    codes.extend(holders[victim].ended().await.code);
    cluster.all_joined().await;
    codes
}

#[tokio::test]
#[ignore = "slow"]
async fn a_nightly_job_runs_exactly_once_or_the_night_is_reported() {
    let number = |name: &str, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let nights = number("FOLKMOOT_NIGHTS", 3);
    let seed = number("FOLKMOOT_SEED", 1);
    let mut cluster = Cluster::start(HOSTS).await;
    let mut rng = StdRng::seed_from_u64(seed);
    cluster.voters(HOSTS).await;
    let mut states: BTreeMap<String, u64> = BTreeMap::new();
    let lines = |cluster: &Cluster, file: String| read(cluster.dir().join(file)).lines().count();
    for number in 1..=nights {
        let night = format!("{number:04}");
        let (fault, target) = plan(number, &mut rng);
        println!("seed {seed}, night {night}: {fault:?}, {target:?}");
        let codes = pass_night(&mut cluster, &night, (fault, target)).await;

        // One host comes late, and must skip the night.
        let late = rng.random_range(0..HOSTS);
        std::fs::write(cluster.dir().join(format!("{night}.gate")), "").unwrap();
        let before = lines(&cluster, format!("{night}.starts"));
        let skipped = start(&cluster, late, &night).ended().await;
        let [starts, ends] = ["starts", "ends"].map(|kind| lines(&cluster, format!("{night}.{kind}")));
        assert!(starts <= 1, "night {night} started {starts} times");
        assert_eq!(starts, before, "only the late host started night {night}");

        let list = cluster[late].cli(&["lock", "show", "--runs", "backup", "--json"]).await;
        let run: Value = serde_json::from_str(list.ok().lines().last().unwrap()).unwrap();
        let story = format!("night {night}: {starts} starts, {ends} ends, exit codes {codes:?}, {run}, {skipped:?}");
        let (is_true, code) = match run["state"].as_str().unwrap() {
            "done" => (starts == 1 && ends == 1, 0),
            "failed" => (starts == 1 && fault == Fault::KillCommand, 137),
            "stopped" => (fault != Fault::KillCommand, 124),
            // Every holder that survives reports the end of its run.
            "unknown" => (fault == Fault::KillHolder, 122),
            _ => (false, 0),
        };
        assert!(run["period"] == night && is_true && skipped.code == Some(code), "{story}");
        // A host may get the lock before the late report arrives.
        assert!(codes.contains(&code) && codes.iter().all(|other| [code, 122].contains(other)), "{story}");
        *states.entry(run["state"].as_str().unwrap().to_owned()).or_default() += 1;
    }
    println!("{nights} nights: {states:?}");
    let count = |state: &str| states.get(state).copied().unwrap_or_default();
    // The first two nights are never done, and the first is always unknown.
    assert!(count("unknown") <= 1 + nights / 5 && count("done") >= nights.saturating_sub(3) / 2, "{states:?}");
}
