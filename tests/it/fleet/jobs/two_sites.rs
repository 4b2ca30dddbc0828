//! Two sites replay a trace through a cut of a minute, in which a worker of each site is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Background, line_in, read};
use crate::harness::{Cluster, LIMIT, until};
use crate::lab::openb;

const SITES: [(&str, &[usize]); 2] = [("east", &[0, 1, 2]), ("west", &[3, 4])];
const CUT: Duration = Duration::from_secs(60);
/// The pods that arrive during the cut.
const PODS: usize = 240;
/// The pods that both sites have when the cut begins, and that either may run.
const SHARED: usize = 20;

/// Each run notes its task and its site, and takes as long as its payload says.
fn script(site: &str) -> String {
    format!("read -r seconds; echo $FOLKMOOT_TASK {site} >> runs; sleep $seconds")
}

/// The name of each pod, and its lifetime on a scale that ends at half a second.
fn pods(dir: &Path) -> Vec<(String, f64)> {
    let text = read(openb::files(dir).1);
    let pod = |line: &str| {
        let cells = Vec::from_iter(line.split(','));
        let [created, deleted] = [8, 9].map(|column| cells[column].parse::<f64>().unwrap_or_default());
        (cells[0].to_owned(), ((deleted - created).max(1.0).log10() * 6.0).round().min(50.0) / 100.0)
    };
    text.lines().skip(1).take(SHARED + PODS).map(pod).collect()
}

/// The sites that have started each task, in order.
fn runs(dir: &Path) -> BTreeMap<String, Vec<String>> {
    let mut runs = BTreeMap::<String, Vec<String>>::new();
    for (id, site) in read(dir.join("runs")).lines().filter_map(|line| line.split_once(' ')) {
        runs.entry(id.to_owned()).or_default().push(site.to_owned());
    }
    runs
}

#[tokio::test]
#[ignore = "slow"]
async fn each_site_keeps_working_through_a_cut_and_the_report_names_exactly_what_ran_twice() {
    let cluster = Cluster::start_alone(5).await;
    cluster.voters(5).await;
    let dir = cluster.dir();
    let create = async |node: usize, queue: &str, (id, seconds): &(String, f64)| {
        let spec = json!({ "queue": queue, "payload": seconds, "offline": true });
        cluster[node].http.post(&format!("/v1/tasks/{id}"), spec).await.ok();
    };
    let pods = pods(dir);
    let (shared, own) = pods.split_at(SHARED);
    for pod in shared {
        create(0, "shared", pod).await;
    }
    // These workers get one task each, and die with it.
    let mut victims = Vec::new();
    for (site, nodes) in SITES {
        create(nodes[0], site, &(format!("hangs-{site}"), 0.0)).await;
        let hang = format!("echo $FOLKMOOT_TASK {site} >> runs; echo > {site}-is-up; exec sleep 900");
        victims.push(Background::start(&cluster[nodes[0]], dir, &format!("queue work {site} --lease 10s"), &hang));
        line_in(dir.join(format!("{site}-is-up"))).await;
    }
    cluster.agree().await;

    cluster.partition(&SITES.map(|(_, nodes)| nodes)).await;
    let cut_at = Instant::now();
    let mut workers = Vec::new();
    for (site, nodes) in SITES {
        cluster[nodes[0]].http.shows("/v1/cluster", |view| view["partitioned"] == true).await;
        let words = format!("queue work {site},shared --lease 10s --jobs 2");
        workers.extend(nodes[..2].iter().map(|node| Background::start(&cluster[*node], dir, &words, &script(site))));
    }
    for (n, pod) in own.iter().enumerate() {
        let (site, nodes) = SITES[n % 2];
        create(nodes[n / 2 % 2], site, pod).await;
        if n == PODS / 4 {
            victims.iter_mut().for_each(|victim| victim.signal(Signal::KILL));
        }
        tokio::time::sleep_until((cut_at + CUT * n as u32 / PODS as u32).into()).await;
    }
    for (site, nodes) in SITES {
        for (queue, all) in [(site, PODS / 2 + 1), ("shared", SHARED)] {
            cluster[nodes[0]].http.shows(&format!("/v1/queues/{queue}"), |queue| queue["tasks"]["done"] == all).await;
        }
    }
    cluster.heal().await;

    for node in cluster.running() {
        let is_settled = |task: &Value| {
            task["state"] == "done" && task["attempts"].as_array().unwrap().iter().all(|it| it["provisional"].is_null())
        };
        let all_are = |page: &Value| {
            page["items"].as_array().unwrap().iter().filter(|task| is_settled(task)).count() == SHARED + PODS + 2
        };
        node.http.shows("/v1/tasks?limit=1000", all_are).await;
    }
    cluster.agree().await;
    let runs = runs(dir);
    let twice =
        BTreeSet::from_iter(runs.iter().filter(|(_, sites)| sites.len() > 1).map(|(id, _)| format!("tasks/{id}")));
    let foreseen = shared.iter().map(|(id, _)| id.as_str()).chain(["hangs-east", "hangs-west"]);
    assert!(foreseen.into_iter().all(|id| twice.contains(&format!("tasks/{id}"))), "{twice:?}");
    eprintln!("{} of the sites' own {PODS} tasks ran twice", twice.len() - SHARED - 2);
    until("the report", 3 * LIMIT, async || {
        let report = cluster[4].cli(&["partition", "show", "--list", "ran_twice", "--json"]).await;
        let name = |line: &str| Some(serde_json::from_str::<Value>(line).ok()?["name"].as_str()?.to_owned());
        let named = BTreeSet::from_iter(report.stdout.lines().filter_map(name));
        let wrong = Vec::from_iter(named.symmetric_difference(&twice));
        if wrong.is_empty() { Ok(()) } else { Err(format!("{wrong:?} {}", report.stderr)) }
    })
    .await;
}
