//! Agents share a board of chores.
//!
//! Two nodes share a board of chores, as if they were on two hosts. Each agent uses its own node: it does chores,
//! counts its attempts, and adds its name. At the end, both boards are equal, and no write is lost.
//!
//! ```sh
//! cargo run --example embed
//! ```

use std::collections::BTreeSet;
use std::error::Error;
use std::net::TcpListener;
use std::time::Duration;

use folkmoot::{Collection, CollectionEvent, Node, SessionToken};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};

/// An item of the board. Fields get their types from the collection's schema, or from the way they are written: an
/// increment makes `attempts` a counter, and an added element makes `marks` a set.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Chore {
    title: String,
    state: String,
    attempts: i64,
    marks: BTreeSet<String>,
}

const CHORES: usize = 5;
const AGENTS: [&str; 4] = ["ada", "bob", "cleo", "dan"];
/// Much longer than any step of this example takes.
const PATIENCE: Duration = Duration::from_secs(10);

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Without a data directory, a node keeps everything in memory. The first node creates the cluster, and the second
    // joins it.
    let address = free_address()?;
    let hall = Node::builder().name("hall").listen(&address).start().await?;
    let field = Node::builder().name("field").listen("/ip4/127.0.0.1/tcp/0").join(&address).start().await?;

    // Each write returns a token. With it, another node can wait until it has the write.
    let board = hall.collection::<Chore>("chores")?;
    let remote_board = field.collection::<Chore>("chores")?;
    let mut written = SessionToken::default();
    for n in 0..CHORES {
        let chore =
            Chore { title: format!("chore {n}"), state: "pending".into(), attempts: 0, marks: BTreeSet::default() };
        written.merge(&board.put(&format!("c-{n}"), &chore).await?.token);
    }
    field.wait_for(&written, PATIENCE).await?;
    println!("the board of {} has {} chores at {}", hall.name(), remote_board.list().await?.len(), field.name());

    // A watch on one node sees the changes of all agents.
    let (first, second) = AGENTS.split_at(AGENTS.len() / 2);
    let (here, there, watched) =
        tokio::join!(work(&board, first), work(&remote_board, second), until_all_are_done(&remote_board));
    watched?;
    let here = here?;
    let there = there?;
    hall.wait_for(&there, PATIENCE).await?;
    field.wait_for(&here, PATIENCE).await?;

    let chores = all_chores(&board).await?;
    for (id, chore) in &chores {
        println!(
            "{id}  {}  {} attempts  {}",
            chore.state,
            chore.attempts,
            Vec::from_iter(chore.marks.clone()).join(" ")
        );
        // Every agent tried each chore once. Counters add up, and sets are merged.
        assert_eq!(chore.attempts, AGENTS.len() as i64);
        assert_eq!(chore.marks, AGENTS.map(String::from).into());
        assert_eq!(chore.state, "done");
    }
    assert_eq!(chores.len(), CHORES);
    assert_eq!(chores, all_chores(&remote_board).await?);
    assert_eq!(hall.cluster().status().state_digest, field.cluster().status().state_digest);
    println!("both boards are equal");

    field.shutdown().await?;
    hall.shutdown().await?;
    Ok(())
}

/// A list has a result for each document. This program gives up if one of them is no chore.
async fn all_chores(board: &Collection<Chore>) -> Result<Vec<(String, Chore)>, folkmoot::Error> {
    board.list().await?.into_iter().map(|(id, chore)| chore.map(|chore| (id, chore))).collect()
}

/// Each agent of `names` does every chore once. Returns a token, so that another node can wait for these writes.
async fn work(board: &Collection<Chore>, names: &[&str]) -> Result<SessionToken, Box<dyn Error>> {
    let mut written = SessionToken::default();
    for name in names {
        for (id, _) in board.list().await? {
            // Concurrent edits are merged, so no increment and no mark is lost.
            written.merge(&board.incr(&id, "attempts", 1).await?.token);
            written.merge(&board.add(&id, "marks", *name).await?.token);
            // An update reads the value, changes it, and writes the difference. If another write on this node comes in
            // between, the update starts again. It does not wait for other nodes, which is why it cannot count.
            written.merge(&board.update(&id, |chore| chore.state = "done".into()).await?.token);
        }
    }
    Ok(written)
}

/// Watches the board until every chore is done.
async fn until_all_are_done(board: &Collection<Chore>) -> Result<(), folkmoot::Error> {
    let mut events = board.watch();
    let mut done = BTreeSet::new();
    while done.len() < CHORES
        && let Some(event) = events.try_next().await?
    {
        if let CollectionEvent::Enter { id, document } | CollectionEvent::Update { id, document } = event
            && document?.state == "done"
            && done.insert(id.clone())
        {
            println!("{id} is done");
        }
    }
    Ok(())
}

/// A free port. Real hosts use fixed ports.
fn free_address() -> std::io::Result<String> {
    let port = TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port();
    Ok(format!("/ip4/127.0.0.1/tcp/{port}"))
}

#[test]
fn it_runs() {
    main().unwrap();
}
