//! Workers at a node without a quorum: their reports are saved, and their offline tasks go on.

use std::fs;
use std::time::Duration;

use folkmoot::tasks::WorkOptions;
use folkmoot_client::Client;
use folkmoot_contract::ClientString;
use serde_json::{Value, json};

use super::{Background, line_in, read};
use crate::harness::{Cluster, Ended, LIMIT, Node, eventually, program_path, run_with_input, until};

/// The node that is cut off.
const WEST: usize = 0;
const EAST: usize = 1;

async fn cut(cluster: &Cluster) {
    cluster.agree().await;
    cluster.partition(&[&[WEST], &[1, 2]]).await;
    cluster[WEST].without_quorum().await;
}

async fn cli(node: &Node, words: &str) -> Ended {
    node.cli(&Vec::from_iter(words.split(' '))).await
}

/// Repeats a command while the node has no quorum, because on a busy host a link can flap.
async fn with_quorum(node: &Node, words: &str) -> Ended {
    until(words, 3 * LIMIT, async || {
        let ended = cli(node, words).await;
        if ended.code == Some(7) { Err(format!("{ended:?}")) } else { Ok(ended) }
    })
    .await
}

/// Waits until the voters have settled the task, and every node knows. Returns it.
async fn settled(cluster: &Cluster, id: &str, state: &str) -> Value {
    let path = format!("/v1/tasks/{id}");
    cluster.all_have_quorum().await;
    for node in cluster.running() {
        node.http.shows(&path, |task| task["state"] == state && task["provisional"] == false).await;
    }
    cluster[WEST].http.get(&path).await.ok()
}

#[tokio::test]
async fn each_kind_of_worker_saves_its_report_without_a_quorum() {
    let cluster = Cluster::voting(3).await;
    let (west, dir) = (&cluster[WEST], cluster.dir());
    for id in ["by-token", "by-id", "given-back", "job", "rust"] {
        cli(west, &format!("task create {id} --queue {id} --max-attempts 1")).await.ok();
    }
    let claim = async |id| with_quorum(west, &format!("task claim {id} --worker ada --lease 1h --json")).await.json();
    let [by_token, by_id, given_back] = [claim("by-token").await, claim("by-id").await, claim("given-back").await];
    let script = "echo > up; until [ -e go ]; do sleep 0.05; done; echo 7";
    let mut worker = Background::start(west, dir, "queue work job --lease 1h --until-empty", script);
    line_in(dir.join("up")).await;
    let client = Client::new(&west.http.base).unwrap();
    let options = WorkOptions { lease: Duration::from_secs(3_600), ..WorkOptions::of("ada") };
    let rust = client.queue("rust").claim(&options, LIMIT).await.unwrap().unwrap();
    assert!(rust.attempt_id().is_some() && !rust.is_provisional());
    cut(&cluster).await;

    cli(west, &format!("task renew by-token --token {}", by_token["token"])).await.failed(7);
    let saved = cli(west, &format!("task complete by-token --token {} --result 7", by_token["token"])).await;
    assert!(saved.ok().contains("provisional") && saved.stderr.contains("is saved"), "{saved:?}");
    let attempt_id = by_id["task"]["attempt_id"].as_str().unwrap();
    cli(west, &format!("task fail by-id --attempt-id {attempt_id} --error broken")).await.ok();
    cli(west, &format!("task give-back given-back --token {}", given_back["token"])).await.ok();
    rust.complete(7.into()).await.unwrap();
    fs::write(dir.join("go"), "").unwrap();
    let worked = worker.ended().await;
    assert!(worked.ok().starts_with("job\t") && worked.stderr.contains("is saved"), "{worked:?}");
    assert!(cli(west, "task ls --queue job").await.ok().contains("provisional"));

    cluster.heal().await;
    for id in ["by-token", "job", "rust"] {
        let task = settled(&cluster, id, "done").await;
        assert_eq!(json!([task["result"], task["attempt"]]), json!([7, 1]), "{id}");
    }
    settled(&cluster, "given-back", "pending").await;
    settled(&cluster, "by-id", "failed").await;
    let shown = cli(west, "task show by-id").await;
    assert_eq!(shown.json()["attempts"][0]["id"], attempt_id);
    assert!(["ada", "failed", "broken"].iter().all(|word| shown.stderr.contains(word)), "{shown:?}");
}

#[tokio::test]
async fn a_report_goes_to_a_node_with_a_quorum_if_the_client_has_one() {
    let cluster = Cluster::voting(3).await;
    let west = &cluster[WEST];
    let token = cli(west, "token create job --role=write --bearer").await.ok().trim().to_owned();
    cli(west, "task create t").await.ok();
    let claim = with_quorum(west, "task claim t --worker ada --lease 1h").await;
    cut(&cluster).await;
    cluster[EAST].http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    let addresses = cluster.running().map(|node| node.http.base.clone()).collect();
    let connect = ClientString { addresses, token, ca: None }.encode();
    let words = ["task", "complete", "t", "--token", claim.ok().trim()];
    // While the link between the other two flaps, the report is rightly saved at the first node.
    until("a report at the voters", 3 * LIMIT, async || {
        run_with_input(&words, &[("FOLKMOOT_CONNECT", &connect)], "", 3 * LIMIT).await.ok();
        let task = cluster[EAST].http.get("/v1/tasks/t").await.ok();
        if task["state"] == "done" { Ok(()) } else { Err(task.to_string()) }
    })
    .await;
}

#[tokio::test]
async fn a_queue_gives_its_new_tasks_a_default_that_each_can_overrule() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let is_offline = async |words: &str| {
        let id = cli(node, &format!("task create --queue q{words}")).await;
        cli(node, &format!("task show {}", id.ok().trim())).await.json()["offline"].clone()
    };
    assert_eq!([is_offline("").await, is_offline(" --offline").await], [false, true]);
    assert!(cli(node, "queue set q --offline on").await.ok().contains("without a quorum"));
    assert_eq!([is_offline("").await, is_offline(" --no-offline").await], [true, false]);
    assert!(cli(node, "queue ls").await.ok().trim_end().ends_with(" on"));
    cli(node, "queue set q --offline off").await.ok();
    assert_eq!(is_offline("").await, false);
}

#[tokio::test]
#[ignore = "slow: offline claims begin after 10 s"]
async fn a_worker_that_is_cut_off_keeps_its_job_and_empties_its_offline_queue() {
    let cluster = Cluster::voting(3).await;
    let (west, dir) = (&cluster[WEST], cluster.dir());
    cli(west, "queue set q --offline on").await.ok();
    cli(west, "task create long --queue q").await.ok();
    let script = format!(
        "set -e; echo $FOLKMOOT_TASK >> started; [ $FOLKMOOT_TASK != long ] || until [ -e go ]; do sleep 0.05; done
         '{}' task progress $FOLKMOOT_TASK 50 >&2; echo $FOLKMOOT_FENCING_TOKEN",
        program_path().display()
    );
    // The node gives up a worker that is silent for a lease, and a slow host must not look like that.
    let mut worker = Background::start(west, dir, "queue work q --jobs 2 --lease 20s --until-empty", &script);
    line_in(dir.join("started")).await;
    cut(&cluster).await;
    cli(west, "task create short --queue q").await.ok();
    until("the end of the lease", 10 * LIMIT, async || {
        let task = cluster[EAST].http.get("/v1/tasks/long").await.ok();
        if task["state"] == "pending" { Ok(()) } else { Err(task.to_string()) }
    })
    .await;
    west.http.shows("/v1/tasks/short", |task| task["state"] == "done").await;
    fs::write(dir.join("go"), "").unwrap();
    worker.ended().await.ok();
    let waited = cli(west, "task show long --wait 1h").await;
    assert!(waited.json()["provisional"] == true && waited.stderr.contains("is provisional"), "{waited:?}");

    cluster.heal().await;
    let [long, short] = [settled(&cluster, "long", "done").await, settled(&cluster, "short", "done").await];
    assert_eq!(json!([long["progress"], short["progress"], short["result"]]), json!([50, 50, 0]));
    assert_eq!(read(dir.join("started")), "long\nshort\n");
}

#[tokio::test]
#[ignore = "slow: the worker waits for a minute"]
async fn a_worker_does_the_offline_tasks_and_then_gives_up_on_those_that_need_a_quorum() {
    let cluster = Cluster::voting(3).await;
    let west = &cluster[WEST];
    cut(&cluster).await;
    cli(west, "queue set q --offline on").await.ok();
    cli(west, "task create ordinary --queue q --no-offline").await.ok();
    cli(west, "task create offline --queue q").await.ok();
    cli(west, "task create elsewhere --queue other").await.ok();
    cli(west, "task create blocked --queue q --after elsewhere").await.ok();
    cli(west, "task create cancelled --queue q").await.ok();
    cli(west, "task cancel cancelled").await.ok();
    let words = ["queue", "work", "q", "--until-empty", "--", "true"];
    let ended = run_with_input(&words, &[("FOLKMOOT_API", &west.http.base)], "", 30 * LIMIT).await;
    assert!(ended.code == Some(7) && ended.stderr.contains("2 tasks left"), "{ended:?}");
    assert!(ended.stdout.starts_with("offline\tq\tdone") && ended.stdout.lines().count() == 1, "{ended:?}");
}

#[tokio::test]
#[ignore = "slow: offline claims begin after 10 s"]
async fn a_shell_worker_goes_on_with_the_token_0_before_and_after_the_heal() {
    let cluster = Cluster::voting(3).await;
    let west = &cluster[WEST];
    let token = cli(west, "token create job --role=write --bearer").await.ok().trim().to_owned();
    cut(&cluster).await;
    // The first node has a quorum, but has never heard of these tasks.
    let addresses = [EAST, WEST].map(|node| cluster[node].http.base.clone()).to_vec();
    let connect = ClientString { addresses, token, ca: None }.encode();
    let anywhere = async |words: &str| {
        run_with_input(&Vec::from_iter(words.split(' ')), &[("FOLKMOOT_CONNECT", &connect)], "", LIMIT).await
    };
    for id in ["early", "late"] {
        cli(west, &format!("task create {id} --queue q --offline --payload 7")).await.ok();
        let claimed = cli(west, "task claim --queue q --worker ada --lease 1h --wait 1h").await;
        assert_eq!(claimed.ok(), format!("{id}\t0\t7\n"));
    }
    for words in ["progress early", "progress early 50", "renew early", "complete early"] {
        anywhere(&format!("task {words} --token 0")).await.ok();
    }

    cluster.heal().await;
    settled(&cluster, "early", "done").await;
    let renew = async || cli(west, "task renew late --token 0 --json").await;
    eventually("a token", renew, |renewed| renewed.code == Some(0) && renewed.json()["token"] != 0).await;
    cli(west, "task complete late --token 0").await.ok();
    assert_eq!(settled(&cluster, "late", "done").await["attempts"].as_array().unwrap().len(), 1);
}

#[tokio::test]
#[ignore = "slow: offline claims begin after 10 s"]
async fn a_provisional_claim_gets_its_token_after_the_heal() {
    let cluster = Cluster::voting(3).await;
    let west = &cluster[WEST];
    cut(&cluster).await;
    cli(west, "task create t --queue q --offline").await.ok();
    let client = Client::new(&west.http.base).unwrap();
    let claim = client.queue("q").claim(&WorkOptions::of("ada"), 2 * LIMIT).await.unwrap().unwrap();
    assert!(claim.is_provisional() && claim.token().get() == 0);
    claim.start().await.unwrap();
    claim.progress(50.into()).await.unwrap();

    cluster.heal().await;
    eventually("a token", async || (claim.token().get(), claim.is_provisional()), |it| it.0 > 0 && !it.1).await;
    let (token, attempt_id) = (claim.token().get(), claim.attempt_id().unwrap().to_owned());
    claim.complete(7.into()).await.unwrap();
    let task = settled(&cluster, "t", "done").await;
    assert_eq!(json!([task["attempt_id"], task["ended_under"]]), json!([attempt_id, token]));
}
