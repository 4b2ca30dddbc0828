//! Real nodes give the right answers about the past after a partition, a crash and a late join.
//!
//! The expected answers come from a journal that the test keeps. All nodes use the clock of this host.

use std::path::Path;
use std::time::UNIX_EPOCH;

use folkmoot_contract::Time;
use folkmoot_core::clock::HybridTime;
use folkmoot_sim::rng::Rng;
use serde_json::{Value, json};

use crate::harness::{Cluster, LIMIT, Node, eventually, until};

/// A write, and the collection `notes` after it. The stamp of the write is between the two times.
struct Step {
    sent_ms: u64,
    answered_ms: u64,
    notes: Value,
}

struct Journal {
    steps: Vec<Step>,
    rng: Rng,
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

impl Journal {
    async fn begin(node: &Node) -> Self {
        node.http.incr("notes/shared", "count", 1).await.ok();
        let first = Step { sent_ms: 0, answered_ms: now_ms(), notes: json!({ "shared": { "count": 1 } }) };
        Self { steps: vec![first], rng: Rng::new(19) }
    }

    fn last(&self) -> &Step {
        self.steps.last().unwrap()
    }

    /// Makes a random write. Each node deletes only its own document, so the order of the stamps gives the result.
    async fn write(&mut self, node: &Node) {
        eventually("the next millisecond", async || now_ms(), |now| *now > self.last().answered_ms + 1).await;
        let mut notes = self.last().notes.clone();
        let n = self.steps.len();
        let sent_ms = now_ms();
        let own = &node.launch.name;
        let http = &node.http;
        let reply = match self.rng.below(4) {
            0 => {
                notes["shared"]["count"] = json!(notes["shared"]["count"].as_u64().unwrap() + 1);
                http.incr("notes/shared", "count", 1).await
            }
            1 => {
                notes["shared"]["text"] = json!(n.to_string());
                http.ops("notes/shared", json!([{ "field": "text", "set": n.to_string() }])).await
            }
            2 if notes.as_object_mut().unwrap().remove(own).is_some() => http.delete(&format!("notes/{own}")).await,
            _ => {
                notes[own] = json!({ format!("field{}", n % 2): n });
                http.put(&format!("notes/{own}"), notes[own].clone()).await
            }
        };
        reply.ok();
        self.steps.push(Step { sent_ms, answered_ms: now_ms(), notes });
    }

    async fn write_everywhere(&mut self, cluster: &Cluster) {
        for _ in 0..6 {
            for node in cluster.running() {
                self.write(node).await;
            }
        }
    }

    /// Picks the step first, because the test spends most of its time waiting without writes.
    fn random_time(&mut self) -> u64 {
        let n = self.rng.index(self.steps.len() - 1);
        self.rng.between(self.steps[n].answered_ms, self.steps[n + 1].answered_ms)
    }

    /// A write that was under way at `ms` may count or not.
    fn check(&self, ms: u64, notes: &Value) {
        let first = self.steps.partition_point(|step| step.answered_ms <= ms) - 1;
        let right: Vec<_> = self.steps[first..].iter().take_while(|it| it.sent_ms <= ms).map(|it| &it.notes).collect();
        assert!(right.contains(&notes), "at {ms}, after step {first}: {notes} is not in {}", json!(right));
    }
}

/// Lists the notes at a time. Also returns the coverage of the answer.
async fn notes_at(node: &Node, ms: u64) -> (Value, Value) {
    let page = node.http.get(&format!("/v1/docs/notes?at={}", Time(HybridTime::end_of_ms(ms)))).await.ok();
    let items = page["items"].as_array().unwrap().iter();
    (items.map(|item| (item["id"].as_str().unwrap(), item["fields"].clone())).collect(), page["coverage"].clone())
}

/// Waits for an answer that is complete and final.
async fn final_notes_at(node: &Node, ms: u64) -> Value {
    until(&format!("a final answer from {}", node.launch.name), LIMIT, async || {
        let (notes, coverage) = notes_at(node, ms).await;
        let is_final = coverage["complete"] == true && coverage["missing_members"] == json!([]);
        if is_final { Ok(notes) } else { Err(coverage.to_string()) }
    })
    .await
}

fn archive_files(data_dir: &Path) -> impl Iterator<Item = String> {
    let entries = data_dir.join("history").read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
}

#[tokio::test]
#[ignore = "slow"]
async fn all_nodes_know_the_same_past_after_a_partition_a_crash_and_a_late_join() {
    let mut cluster = Cluster::start(4).await;
    let mut journal = Journal::begin(&cluster[0]).await;
    cluster.agree().await;
    journal.write_everywhere(&cluster).await;
    cluster.partition(&[&[0, 1], &[2, 3]]).await;
    journal.write_everywhere(&cluster).await;
    let (_, coverage) = notes_at(&cluster[0], journal.last().answered_ms).await;
    assert!(coverage["missing_members"].as_array().unwrap().contains(&json!("node-2")), "{coverage}");
    cluster[1].kill();
    journal.write_everywhere(&cluster).await;
    cluster.restart(1).await;
    journal.write_everywhere(&cluster).await;
    cluster.heal().await;
    cluster.add("redb").await;
    cluster.all_joined().await;
    cluster.agree().await;
    let without = cluster.launch(cluster.next("sled").with("--history=off")).await;
    cluster.all_joined().await;
    cluster.agree().await;
    journal.write_everywhere(&cluster).await;

    for _ in 0..100 {
        let ms = journal.random_time();
        let notes = final_notes_at(&cluster[0], ms).await;
        journal.check(ms, &notes);
        for node in &cluster.nodes[1..] {
            assert_eq!(final_notes_at(node, ms).await, notes, "{} at {ms}", node.launch.name);
        }
    }
    cluster[without].stop().await;
    assert_eq!(archive_files(&cluster[without].launch.data_dir).next(), None);
}

/// Fills the log until the node writes an archive file, and kills the node. Returns true if the file stayed unfinished.
async fn kill_while_archiving(node: &mut Node, rng: &mut Rng) -> bool {
    let data_dir = node.launch.data_dir.clone();
    let is_writing = || archive_files(&data_dir).any(|name| name.ends_with(".tmp"));
    let fill = async {
        loop {
            let noise: String = (0..8_192).map(|_| rng.bits().to_string()).collect();
            node.http.put("noise/1", json!({ "noise": noise })).await.ok();
        }
    };
    // The file exists only for milliseconds, so this loop does not sleep.
    let watch = async {
        while !is_writing() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = fill => {}
        seen = tokio::time::timeout(LIMIT, watch) => seen.expect("the node writes an archive file"),
    }
    node.kill();
    is_writing()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_kill_during_archiving_leaves_at_most_a_known_gap() {
    let mut cluster = Cluster::start(1).await;
    let mut journal = Journal::begin(&cluster[0]).await;
    let mut kills = 0;
    let mut hits = 0;
    while hits < 2 {
        assert!(kills < 20, "only {hits} of {kills} kills left an unfinished file");
        journal.write_everywhere(&cluster).await;
        hits += usize::from(kill_while_archiving(&mut cluster[0], &mut journal.rng).await);
        kills += 1;
        cluster.restart(0).await;
        for step in &journal.steps {
            let (notes, coverage) = notes_at(&cluster[0], step.answered_ms).await;
            assert!(notes == step.notes || coverage["complete"] == false, "{notes}, not {}: {coverage}", step.notes);
        }
    }
    // A gap must end.
    until("the history of new writes", LIMIT, async || {
        journal.write(&cluster[0]).await;
        let (notes, coverage) = notes_at(&cluster[0], journal.last().answered_ms).await;
        (coverage["complete"] == true).then(|| assert_eq!(notes, journal.last().notes)).ok_or(coverage.to_string())
    })
    .await;
}
