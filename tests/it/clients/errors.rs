//! A failure has the same kind at an embedded node and through a client, and `?` takes the errors of all handles.

use std::time::Duration;

use folkmoot::cache::Key;
use folkmoot::client::{RequestOptions, WriteOptions};
use folkmoot::contract::ProblemKind;
use folkmoot::document::{Address, DocumentWrite, Edit};
use folkmoot::quorum::LockOptions;
use folkmoot::schemas::Schema;
use folkmoot::tasks::TaskSpec;
use folkmoot::testing::TestCluster;
use folkmoot::vms::VmSpec;
use folkmoot::{Durability, Error, ErrorKind, FencingToken, Node};
use serde_json::json;

use super::handles::client_of;
use crate::harness::LIMIT;

const LEASE: Duration = Duration::from_secs(3_600);

/// The server finds the problem by the inner type of an error, so this also checks the problem.
#[track_caller]
fn assert_both<A, B>(
    embedded: Result<A, Error>,
    remote: Result<B, folkmoot::client::Error>,
    kind: ErrorKind,
    problem: ProblemKind,
) {
    let embedded = embedded.err().expect("the node refuses");
    let remote = remote.err().expect("the server refuses");
    assert_eq!(embedded.kind(), kind, "{embedded}");
    assert_eq!(remote.kind(), Some(problem), "{remote}");
    assert_eq!(Error::from(remote).kind(), kind);
}

#[tokio::test]
async fn a_refusal_of_an_application_has_the_same_kind_embedded_and_remote() -> Result<(), Error> {
    use ErrorKind::{Held, Invalid, NoRoom, NotFound, NotHolder, PreconditionFailed, WrongState};
    use ProblemKind as Problem;

    let node = Node::builder().start().await?;
    let client = client_of(&node).await;
    node.schemas().set("hosts", &Schema::from_json("{}")?).await?;
    assert_eq!(Key::new("a/b", "key").unwrap_err().kind(), Invalid);

    let spec = TaskSpec::default();
    node.tasks().create("t", &spec).await?;
    assert_both(node.tasks().get("none"), client.tasks().get("none").await, NotFound, Problem::NotFound);
    let again = node.tasks().create("t", &spec).await;
    assert_both(again, client.tasks().create("t", &spec).await, PreconditionFailed, Problem::PreconditionFailed);
    assert_both(node.tasks().retry("t").await, client.tasks().retry("t").await, WrongState, Problem::WrongState);
    let never = TaskSpec { max_attempts: 0, ..spec };
    assert_both(
        node.tasks().create("u", &never).await,
        client.tasks().create("u", &never).await,
        Invalid,
        Problem::BadTask,
    );

    node.vms().create("db", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await?;
    let run = node.vms().run("db", "ash", LEASE, Duration::ZERO).await?;
    let request = serde_json::from_value(json!({ "worker": "oak", "lease_ms": 60_000 })).unwrap();
    let second = node.vms().run("db", "oak", LEASE, Duration::ZERO).await;
    assert_both(second, client.vms().run("db", &request).await, Held, Problem::Held);
    let wrong = run.grant.token + 1;
    let renewed = node.vms().renew("db", FencingToken::new(wrong)).await;
    assert_both(renewed, client.vms().renew("db", wrong).await, NotHolder, Problem::NotHolder);
    assert_eq!(node.vms().get("db")?.host, client.vms().get("db").await?.host);

    let memory = |mb| [("memory_mb", mb)].into_iter().collect();
    node.capacity().set_limits("elm", &memory(100)).await?;
    let placed = node.capacity().place("elm", "jobs/1", &memory(101)).await;
    assert_both(placed, client.capacity().place("elm", "jobs/1", &memory(101)).await, NoRoom, Problem::NoRoom);

    assert_both(node.workers().get("none"), client.workers().get("none").await, NotFound, Problem::NotFound);
    assert_both(node.services().get("none"), client.services().get("none").await, NotFound, Problem::NotFound);
    assert_both(node.agents("t").get("none"), client.agents().get("t", "none").await, NotFound, Problem::NotFound);
    node.shutdown().await?;
    Ok(())
}

#[tokio::test]
async fn a_node_that_is_cut_off_tells_an_applied_write_from_a_refused_one() -> Result<(), Error> {
    let cluster = TestCluster::start(3).await?;
    let node = &cluster.nodes()[0];
    let client = client_of(node).await;
    let cut = cluster.partition(&[&[node]]);

    let address: Address = "stats/today".parse()?;
    node.collection("stats")?.put("today", &json!({})).await?;
    let edits = || vec![Edit::incr("runs", 1)];
    let durability = Durability::Replicas(2);
    let options = WriteOptions { durability: Some(durability), ..WriteOptions::default() };
    let (embedded, remote) = tokio::join!(
        node.write(vec![DocumentWrite::edit(address.clone(), edits())], durability),
        client.documents().edit(&address, edits(), &options),
    );
    assert_both(embedded, remote, ErrorKind::NotDurable, ProblemKind::NotReplicated);
    assert_eq!(
        client.documents().get(&address, Default::default(), &RequestOptions::default()).await?.fields["runs"],
        2
    );

    let has_lost_quorum = async {
        while node.quorum().voters().quorum {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(LIMIT, has_lost_quorum).await.unwrap();
    let options = LockOptions { wait: Duration::ZERO, ..LockOptions::of("ash") };
    for handle in [node.handle(), client.handle()] {
        let refused = handle.lock("backup").acquire(&options).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::NoQuorum, "{refused}");
    }
    drop(cut);
    cluster.shutdown().await;
    Ok(())
}
