//! Edits that lose against the deletion of their document.

use serde_json::json;

use crate::harness::conflict::{ConflictCluster, EAST, WEST, id, listed, merge, next_millisecond, values};

const SCHEMA: &str = "[fields.body]\ntype = 'text'\n[fields.beat]\ntype = 'lww'\nttl_ms = 3600000";

#[tokio::test]
async fn a_lost_edit_is_listed_and_an_undo_brings_the_document_back_with_it() {
    let mut world = ConflictCluster::start().await;
    world.schema("apps", SCHEMA).await;
    let body = "one two ";
    world.http(WEST).put("apps/old", json!({ "image": "v1", "owner": "ann", "body": body, "tmp": 1 })).await.ok();
    world.http(WEST).put("apps/beating", json!({ "beat": 1 })).await.ok();
    world.0.agree().await;
    world.http(EAST).incr("apps/old", "hits", 5).await.ok();
    world.cut().await;

    merge(world.http(EAST), "apps/old", json!({ "owner": "bob", "tmp": null, "body": "one two end" })).await;
    world.http(EAST).incr("apps/old", "hits", 2).await.ok();
    merge(world.http(EAST), "apps/beating", json!({ "beat": 2 })).await;
    next_millisecond().await;
    merge(world.http(WEST), "apps/old", json!({ "image": "v2", "owner": "cy" })).await;
    world.http(WEST).incr("apps/old", "hits", 10).await.ok();
    for node in [WEST, 1] {
        world.http(node).delete("apps/beating").await;
    }
    world.http(WEST).delete("apps/old").await.ok();
    world.heal().await;

    let conflict = world.conflict("apps/old").await;
    assert_eq!([&conflict["class"], &conflict["status"]], ["deletion", "settled"]);
    assert_eq!(values(&conflict["siblings"]), [&json!({ "owner": "bob", "hits": null, "body": "one two end" })]);
    assert_eq!(conflict["siblings"][0]["replica"], world.http(EAST).cluster().await["replica"]);
    world.0[1].stop().await;
    world.0.restart(1).await;
    assert_eq!(listed(world.http(1), "").await, std::slice::from_ref(&conflict), "a heartbeat is not listed");

    let refused = world.cli(&["conflicts", "resolve", "apps/old", "--choose", "1"]).await;
    assert!(refused.failed(1).contains(&format!("conflicts undo {}", id(&conflict))));
    world.cli(&["conflicts", "undo", "apps/old"]).await.ok();
    assert!(world.conflicts_of("apps/old").await.is_empty());
    let expected = json!({ "image": "v2", "owner": "bob", "hits": 17, "body": "one two end" });
    assert_eq!(world.http(EAST).fields("apps/old").await, expected);
}

#[tokio::test]
async fn a_lost_edit_stays_out_of_the_next_document_with_the_name() {
    let mut world = ConflictCluster::start().await;
    world.schema("desks", SCHEMA).await;
    world.http(WEST).put("desks/1", json!({ "user": "ann", "beat": 1 })).await.ok();
    world.cut().await;

    let bob = json!({ "user": "bob" });
    world.http(WEST).delete("desks/1").await.ok();
    world.http(WEST).put("desks/1", bob.clone()).await.ok();
    next_millisecond().await;
    merge(world.http(EAST), "desks/1", json!({ "user": "anne", "role": "admin", "beat": 2 })).await;
    world.http(EAST).incr("desks/1", "hits", 5).await.ok();
    world.heal().await;

    let conflict = world.conflict("desks/1").await;
    assert_eq!([&conflict["class"], &conflict["status"]], ["deletion", "settled"]);
    assert_eq!(values(&conflict["siblings"]), [&json!({ "user": "anne", "role": "admin" })]);
    world.0[1].stop().await;
    world.0.restart(1).await;
    assert_eq!(listed(world.http(1), "").await, std::slice::from_ref(&conflict));
    for node in 0..3 {
        assert_eq!(world.http(node).fields("desks/1").await, json!({ "user": "bob", "hits": 5 }));
        let admins = world.http(node).get("/v1/docs/desks?where=role%3D%3D%22admin%22").await.ok();
        assert_eq!(admins["items"], json!([]));
    }
    assert!(world.cli(&["conflicts", "undo", "desks/1"]).await.failed(1).contains("another document has its name"));

    merge(world.http(EAST), "desks/1", json!({ "role": "guest" })).await;
    assert_eq!(world.reads("desks/1", "role").await, "guest");
    assert_eq!(values(&world.conflict("desks/1").await["siblings"]), [&json!({ "user": "anne" })]);
    world.http(EAST).put("desks/1", bob).await.ok();
    assert!(world.conflicts_of("desks/1").await.is_empty());
}
