//! Two workers do the tasks of a queue. One of them is paused and loses its task to the other.
//!
//! `cargo run --example task_queue`

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot::tasks::{AttemptFailed, Claim, Queue, TaskSpec, TaskState, WorkOptions};
use folkmoot::{FencingToken, Node};
use serde_json::json;

/// Much longer than any step of this example takes.
const PATIENCE: Duration = Duration::from_secs(30);

/// The system that the work writes to. It remembers the highest token of each task, and refuses lower ones.
#[derive(Debug, Default)]
struct Outbox {
    sent: BTreeMap<String, FencingToken>,
}

impl Outbox {
    fn send(&mut self, claim: &Claim) -> Result<(), String> {
        let highest = self.sent.entry(claim.task().id.clone()).or_insert(claim.token());
        if claim.token() < *highest {
            return Err(format!("token {} is too late: the outbox has seen token {highest}", claim.token()));
        }
        *highest = claim.token();
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().start().await?;
    let queue = node.queue("mail");
    for to in ["ada", "bob", "cleo"] {
        let spec = TaskSpec { payload: json!({ "to": to }), backoff_ms: 10, ..TaskSpec::default() };
        queue.push(&spec).await?;
    }

    let lease = Duration::from_millis(500);
    let ash = WorkOptions { lease, ..WorkOptions::of("ash") };
    let stuck = queue.claim(&ash, PATIENCE).await?.ok_or("there is a task")?;
    println!("ash has {} with the token {}, and is paused", stuck.task().payload, stuck.token());
    // This blocks the only thread, so that the claim cannot renew. The voters then hand the task out again.
    std::thread::sleep(2 * lease);

    let mut outbox = Outbox::default();
    work(&queue, &mut outbox).await?;

    // Ash continues. Its message is refused, and so is its report on the task.
    println!("{}", outbox.send(&stuck).unwrap_err());
    println!("{}", stuck.complete(json!("by ash")).await.unwrap_err());
    node.shutdown().await?;
    Ok(())
}

/// Does all tasks of the queue. The second attempt of the first task fails, and the third one succeeds.
async fn work(queue: &Queue, outbox: &mut Outbox) -> Result<(), Box<dyn std::error::Error>> {
    while queue.depth().await? != [(TaskState::Done, 3)].into() {
        // The claim renews its lease for as long as we have it.
        let claim = queue.claim(&WorkOptions::of("oak"), PATIENCE).await?.ok_or("a task is left")?;
        println!("oak makes attempt {} of {}", claim.task().attempt, claim.task().payload);
        if claim.task().attempt == 2 {
            claim.fail(AttemptFailed { error: "no route".to_owned(), retry: true }).await?;
        } else {
            outbox.send(&claim)?;
            claim.complete(json!("sent")).await?;
        }
    }
    Ok(())
}

#[test]
fn it_runs() {
    main().unwrap();
}
