//! The smallest form of `folkmoot-bench trial`. `docs/internals/figures.md` says how to run the whole hour.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::time::sleep;

use crate::harness::{RUNNING, program, run};

/// Writes a small trace to `dir`, and returns the arguments of a trial with it.
fn arguments(dir: &Path) -> Vec<String> {
    let mut tasks =
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli,qos,pod_phase,creation_time,scheduled_time,deletion_time\n"
            .to_owned();
    tasks.extend((0..20).map(|n| format!("p{n},1000,64,0,0,LS,Running,{n},{},{}\n", n + 1, n + 5)));
    fs::write(dir.join("tasks"), tasks).unwrap();
    fs::write(dir.join("workers"), "sn,cpu_milli,memory_mib,gpu,model\nw1,2000,512,0,\nw2,8000,512,0,\n").unwrap();
    let paths = ["tasks", "workers", "out"].map(|name| format!("--{name}={}", dir.join(name).display()));
    ["trial", "--nodes=7", "--round-seconds=6"].map(String::from).into_iter().chain(paths).collect()
}

async fn attempt(api: &str, command: &str) -> Output {
    program().args(["--api", api]).args(command.split(' ')).output().await.unwrap()
}

async fn sabotage(api: &str, command: &str) {
    let ended = attempt(api, command).await;
    assert!(ended.status.success(), "{command}: {}", String::from_utf8_lossy(&ended.stderr));
}

/// Deleting a task needs a quorum, which takes a moment after a heal. If the node is down, a later round succeeds.
async fn delete_first_task(api: &str, queue: &str, round: u32) {
    for _ in 0..10 {
        if attempt(api, &format!("rm tasks/{queue}-{round}-0 --force")).await.status.success() {
            return;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test]
#[ignore = "needs root, `ip` and `nft`"]
async fn a_tiny_trial_holds() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = arguments(dir.path());
    let ended = run(&arguments.iter().map(String::as_str).chain(["--rounds=1"]).collect::<Vec<_>>(), &[]).await;
    assert_eq!(ended.code, Some(0), "{}\n{}", ended.stdout, ended.stderr);
    let page = fs::read_to_string(dir.path().join("out/trial.md")).unwrap();
    assert_eq!(page.matches("| held |").count(), 12, "{page}");
    assert!(page.contains("Load of the machine: on average"), "{page}");
    for plot in ["machine", "memory", "disk", "disk-kinds", "idle-traffic"] {
        assert!(page.contains(&format!("(trial/{plot}.svg)")), "{page}");
        assert!(dir.path().join(format!("out/trial/{plot}.svg")).exists());
    }
}

#[tokio::test]
#[ignore = "needs root, `ip` and `nft`"]
async fn a_trial_reports_each_sabotage_and_keeps_its_page_after_ctrl_c() {
    let _room = RUNNING.acquire().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (messages, writer) = std::io::pipe().unwrap();
    let mut command = program();
    command.args(arguments(dir.path())).args(["--rounds=8", "--settle-seconds=2"]);
    let mut trial = command.stdout(Stdio::null()).stderr(writer).spawn().unwrap();
    drop(command);
    let id = Pid::from_raw(trial.id().unwrap().cast_signed()).unwrap();
    let lines = BufReader::new(messages).lines().map(Result::unwrap);
    let mut lines = lines.inspect(|line| println!("{line}"));
    let api = lines.find_map(|line| Some(line.split_once("node-2 serves ")?.1.to_owned())).unwrap();

    // The trial is paused, so that it takes no VM and no node away meanwhile.
    kill_process(id, Signal::STOP).unwrap();
    let copies = ["vm0", "vm1"].map(|vm| {
        let mut copy = Command::new("sh");
        copy.arg(dir.path().join("out/vms/stand-in.sh")).envs([("FOLKMOOT_VM", vm), ("FOLKMOOT_WORKER", "node-99")]);
        copy.kill_on_drop(true).spawn().unwrap()
    });
    let schema = dir.path().join("schema.toml");
    fs::write(&schema, "[fields.left]\ntype = 'contested'\nresolver = 'three_way'\nmerge.default = 'max'\n").unwrap();
    for command in [
        "incr batches/node-2 count -1",
        &format!("schema put stock {}", schema.display()),
        "service add stray --port 1 --ttl 1s",
        r#"put causes/node-2-a {"number":1000000}"#,
        // The nodes hand out more than the hosts have.
        "worker update node-2 --cpus 64 --memory-mb 65536 --resource gpus=64",
        "worker update node-3 --cpus 64 --memory-mb 65536 --resource gpus=64",
        "worker update node-4 --cpus 64 --memory-mb 65536 --resource gpus=64",
    ] {
        sabotage(&api, command).await;
    }
    kill_process(id, Signal::CONT).unwrap();

    let expected = [
        ("nothing acknowledged is lost", "batches/node-2 has count"),
        ("each merge is right", "\"base\":"),
        ("causal order holds", "half a batch"),
        ("causal order holds", "an effect without its cause"),
        ("causal order holds", "an older state than before"),
        ("no VM runs twice", " twice"),
        ("each alert has a cause", "stray"),
        ("offline tasks are done and settled", " is lost"),
        ("no report without a quorum is lost", " is lost"),
        ("no host is overbooked", "of its 4 GPUs"),
        ("each holder of a lock sees the earlier writes", "misses the write"),
    ];
    let mut missing = expected.to_vec();
    let mut round = 0;
    while !missing.is_empty() {
        let line = lines.next().unwrap_or_else(|| panic!("the trial did not report {missing:?}"));
        missing.retain(|(claim, detail)| !line.split_once(claim).is_some_and(|(_, rest)| rest.contains(detail)));
        round += u32::from(line.contains("; the voters are"));
        // Two tasks vanish between their reports and the check.
        if line.contains("the partition ends") {
            kill_process(id, Signal::STOP).unwrap();
            tokio::join!(delete_first_task(&api, "offline", round), delete_first_task(&api, "held", round));
            kill_process(id, Signal::CONT).unwrap();
        }
        // Between two rounds, the writes of the hosts vanish. The session has read them, and has written since.
        if line.contains("the checks took") {
            kill_process(id, Signal::STOP).unwrap();
            sabotage(&api, "rm causes/node-* --force").await;
            attempt(&api, "rm locked/ledger --force").await;
            kill_process(id, Signal::CONT).unwrap();
        }
    }
    drop(copies);
    kill_process(id, Signal::INT).unwrap();
    lines.for_each(drop);
    assert!(!trial.wait().await.unwrap().success());
    let page = fs::read_to_string(dir.path().join("out/trial.md")).unwrap();
    assert!(page.contains("The trial ended early"), "{page}");
    for (claim, _) in expected {
        assert!(page.contains(&format!("| VIOLATED | {claim} |")), "{page}");
    }
    assert!(!Path::new(&format!("/run/netns/fm{}n0", id.as_raw_nonzero())).exists());
}
