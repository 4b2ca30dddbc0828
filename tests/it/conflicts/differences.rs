//! The commands show where long values differ, and give nobody credit for the write of another.

use folkmoot_core::conflict::difference::{change_lines, excerpt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::harness::conflict::{ConflictCluster, EAST, WEST, merge, next_millisecond};
use crate::harness::{LIMIT, until};

const OPEN: &str = r#"{"from":"0.0.0.0/0","port":22}"#;

fn rules() -> Vec<Value> {
    (0..100).map(|n| json!({ "from": "10.0.0.0/8", "port": 1_000 + n })).collect()
}

fn with_open_rule() -> Vec<Value> {
    let mut rules = rules();
    rules.insert(80, serde_json::from_str(OPEN).unwrap());
    rules
}

/// Waits until a command prints all these texts, and returns what it printed. A table wraps its cells, so the white
/// space does not count.
async fn prints(world: &ConflictCluster, command: &[&str], texts: &[&str]) -> String {
    let squeezed = |text: &str| text.split_whitespace().collect::<String>();
    until(&command.join(" "), LIMIT, async || {
        let printed = world.cli(command).await.stdout;
        match texts.iter().find(|text| !squeezed(&printed).contains(&squeezed(text))) {
            None => Ok(printed),
            Some(missing) => Err(format!("{missing} is not in {printed}")),
        }
    })
    .await
}

#[tokio::test]
async fn every_command_shows_where_long_values_differ() {
    let world = ConflictCluster::start().await;
    let image = |tag: &str| format!("{}:{tag}", "registry.example/team/".repeat(20));
    world.http(WEST).put("fw/edge", json!({ "rules": rules(), "image": image("1.0") })).await.ok();
    let created = world.http(WEST).get("/v1/history/fw/edge").await.ok();
    let west = json!({ "rules": rules()[1..], "image": image("2.west") });
    world.partition().await;
    world.write_apart(&[("fw/edge", west, json!({ "rules": with_open_rule(), "image": image("2.east") }))]).await;

    let both = ["team/:2.west", "team/:2.east", OPEN];
    for command in [&["partition", "show"][..], &["timeline"]] {
        let printed = prints(&world, command, &both).await;
        assert!(!printed.contains(":1050"), "an equal rule is in {printed}");
    }
    let added = format!("rules[80]: added {OPEN}");
    prints(&world, &["history", "fw/edge"], &["team/:2.west", "team/:2.east", &added]).await;
    let removed = format!("rules[80]: removed {OPEN}");
    prints(&world, &["conflicts", "show", "fw/edge"], &[&removed, &json!(with_open_rule()).to_string()]).await;
    let restore = ["restore", "fw/edge", "--dry-run", "--at", created["items"][0]["at"].as_str().unwrap()];
    let resolve = ["partition", "resolve", "--keep", "majority", "--dry-run"];
    for command in [restore, resolve] {
        let printed = prints(&world, &command, &[&removed, "team/:2.east"]).await;
        assert!(!printed.contains(":1050"), "an equal rule is in {printed}");
    }
    // These tables wrap two columns side by side, so only short words are sure to stay together.
    for command in ["ls", "ledger"] {
        let printed = prints(&world, &["conflicts", command], &["equal"]).await;
        assert!(!printed.contains(":1001"), "an equal rule is in {printed}");
    }
}

#[tokio::test]
async fn the_node_that_deleted_is_named_also_after_the_name_was_used_again() {
    let world = ConflictCluster::start().await;
    let [west, other, east] = [WEST, 1, EAST].map(|node| world.0[node].id().to_owned());
    // An earlier deletion by another node has nothing to do with the conflicts.
    world.http(1).put("apps/gone", json!({ "n": 0 })).await.ok();
    world.http(1).delete("apps/gone").await.ok();
    world.0.agree().await;
    for name in ["apps/gone", "apps/again", "apps/counted"] {
        world.http(EAST).put(name, json!({ "n": 1 })).await.ok();
    }
    world.partition().await;
    for name in ["apps/gone", "apps/again", "apps/counted"] {
        world.http(WEST).delete(name).await.ok();
    }
    world.http(WEST).put("apps/again", json!({ "n": 7 })).await.ok();
    next_millisecond().await;
    merge(world.http(EAST), "apps/gone", json!({ "n": 2 })).await;
    merge(world.http(EAST), "apps/again", json!({ "new": 2 })).await;
    world.http(EAST).incr("apps/counted", "hits", 1).await.ok();
    world.heal().await;

    for node in [WEST, 1, EAST] {
        let names_west = |conflict: &Value| {
            let deleters = conflict["deleted_by"].as_array().into_iter().flatten().map(|it| &it["node"]);
            deleters.eq([&json!(west)])
        };
        let is_right = |page: &Value| page["items"].as_array().unwrap().iter().filter(|it| names_west(it)).count() == 3;
        world.http(node).shows("/v1/conflicts", is_right).await;
    }
    let members = world.http(WEST).cluster().await["members"].take();
    let name_of = |id: &str| {
        let member = members.as_array().unwrap().iter().find(|member| member["node"] == id).unwrap();
        member["name"].as_str().unwrap().to_owned()
    };
    let deleted = format!("{} deleted the document", name_of(&west));
    let edited = format!("{} wrote", name_of(&east));
    prints(&world, &["conflicts", "ls"], &[&deleted, &edited]).await;
    prints(&world, &["partition", "show"], &[&deleted, &edited]).await;
    prints(&world, &["partition", "resolve", "--keep", "newest", "--dry-run"], &[&deleted]).await;
    prints(&world, &["conflicts", "show", "apps/gone"], &[&format!("deleted by {}", name_of(&west))]).await;

    // The deletion of the successor comes later, and does not change what the timeline says of the first one.
    world.http(1).delete("apps/again").await.ok();
    let is_told = |page: &Value| {
        let text = page["texts"][0].as_str().unwrap_or_default();
        text.starts_with(&name_of(&west)) && text.contains(" deleted apps/again ") && !text.contains(&name_of(&other))
    };
    world.http(1).shows("/v1/audit?document=apps/again", is_told).await;
}

#[tokio::test]
async fn a_nested_conflict_credits_each_node_with_only_its_own_leaves() {
    let world = ConflictCluster::start().await;
    let db = |leaves: Value| json!({ "env": { "db": leaves } });
    world.http(1).put("apps/web", db(json!({ "port": 0, "pool": 5 }))).await.ok();
    let (west, east) = (json!({ "port": 1, "host": "w" }), json!({ "port": 2, "user": "e" }));
    world.partition().await;
    world.write_apart(&[("apps/web", db(west.clone()), db(east.clone()))]).await;

    let conflict = world.conflict("apps/web").await;
    let [newer, older] = [0, 1].map(|n| &conflict["siblings"][n]);
    assert_eq!([&newer["written"], &older["written"]], [&east, &west]);
    assert_eq!(older["value"], json!({ "port": 1, "host": "w", "user": "e", "pool": 5 }), "a choice keeps the rest");
    let writes = [format!("wrote {west}"), format!("wrote {east}")];
    for command in [&["partition", "show"][..], &["timeline"], &["conflicts", "show", "apps/web"]] {
        prints(&world, command, &[&writes[0], &writes[1]]).await;
    }
}

#[tokio::test]
async fn a_nested_conflict_credits_no_write_with_older_leaves_of_its_node() {
    let world = ConflictCluster::start().await;
    let db = |leaves: &Value| json!({ "env": { "db": leaves } });
    let first = json!({ "host": "db1", "port": 1, "pool": { "min": 1, "max": 10 } });
    world.http(WEST).put("apps/web", db(&first)).await.ok();
    merge(world.http(WEST), "apps/web", db(&json!({ "user": "older" }))).await;
    let (west, east) = (json!({ "port": 2, "pool": { "max": 50 } }), json!({ "port": 3, "host": "db2" }));
    world.partition().await;
    world.write_apart(&[("apps/web", db(&west), db(&east))]).await;

    let conflict = world.conflict("apps/web").await;
    assert_eq!([&conflict["siblings"][0]["written"], &conflict["siblings"][1]["written"]], [&east, &west]);
    for command in [&["partition", "show"][..], &["timeline"], &["conflicts", "show", "apps/web"]] {
        prints(&world, command, &[&format!("wrote {west}")]).await;
    }
}

#[tokio::test]
async fn the_history_blames_no_writer_for_undoing_an_edit_that_it_never_saw() {
    let world = ConflictCluster::start().await;
    world.http(WEST).put("fw/edge", json!({ "rules": rules() })).await.ok();
    world.both(&[("fw/edge", json!({ "rules": with_open_rule() }), json!({ "rules": rules()[..99] }))]).await;
    let undone = format!("can undo edits that the writer never saw: rules[80]: removed {OPEN}");
    prints(&world, &["history", "fw/edge"], &[&undone]).await;
}

#[tokio::test]
async fn an_edit_that_lost_against_a_deletion_is_compared_with_the_version_before() {
    let world = ConflictCluster::start().await;
    world.http(WEST).put("fw/edge", json!({ "rules": rules(), "untouched": 1 })).await.ok();
    next_millisecond().await;
    world.cut().await;
    world.http(WEST).delete("fw/edge").await.ok();
    merge(world.http(EAST), "fw/edge", json!({ "rules": with_open_rule() })).await;
    world.heal().await;
    let added = format!("to value 1: rules[80]: added {OPEN}");
    let printed = prints(&world, &["conflicts", "show", "fw/edge"], &[&added]).await;
    assert!(!printed.contains("untouched"), "{printed}");
}

#[test]
fn a_list_is_compared_by_element() {
    let lines = |after: Vec<Value>| change_lines("r", Some(&json!(rules())), Some(&json!(after)));
    assert_eq!(lines(with_open_rule()), [format!("r[80]: added {OPEN}")]);
    assert_eq!(lines(rules()[1..].to_vec()), [r#"r[0]: removed {"from":"10.0.0.0/8","port":1000}"#]);
    let mut moved = rules();
    moved.rotate_right(1);
    assert_eq!(lines(moved), [r#"r[0]: moved {"from":"10.0.0.0/8","port":1099} from [99]"#]);
    let shown = excerpt(&json!(with_open_rule()), &[&json!(rules())], 100);
    assert_eq!(shown, format!("[…80 equal…,{OPEN},…20 equal…]"));
}

#[test]
fn an_excerpt_keeps_an_emoji_whole_and_admits_the_differences_that_it_lacks() {
    let family = "👨‍👩‍👧";
    let text = |middle: &str| json!(format!("{}{middle}{}", family.repeat(200), family.repeat(200)));
    let shown = excerpt(&text("a"), &[&text("b")], 100);
    assert_eq!(shown.replace(family, ""), "\"…a…\"");

    let numbers = |step: u64| Vec::from_iter((0..500).map(|n| u64::MAX - n * 2 - step));
    assert!(excerpt(&json!(numbers(0)), &[&json!(numbers(1))], 100).ends_with(" different…]"));
    let lines = |word: &str| json!(format!("{}{word}\n", "the same words ".repeat(9)).repeat(9));
    assert!(excerpt(&lines("1"), &[&lines("2")], 100).contains("more differences"));
    assert_eq!(change_lines("t", Some(&lines("1")), Some(&lines("2")))[0].matches("2\\n").count(), 9);
}

#[test]
fn values_that_differ_have_excerpts_that_differ() {
    let mut rng = StdRng::seed_from_u64(133);
    for _ in 0..200 {
        let mut variant = || {
            let mut list = Vec::from_iter((0..60).map(|n| json!(n % 7 * 1_000)));
            let mut text = "ab".repeat(150);
            let (from, to) = (rng.random_range(0..59), rng.random_range(0..59));
            match rng.random_range(0..5) {
                0 => list.insert(to, json!(from)),
                1 => list[to] = json!(from + 1),
                2 => list.swap(from, to),
                3 => text.push_str(&"ab".repeat(to)),
                _ => text.insert_str(150, &from.to_string()),
            }
            json!({ "outer": { "list": list, "text": text }, "same": "x".repeat(300) })
        };
        let (one, other) = (variant(), variant());
        let [first, second] = [&one, &other].map(|value| excerpt(value, &[&one, &other], 100));
        assert_eq!(first == second, one == other, "{first} and {second} for {one} and {other}");
        assert!(first.chars().count() < 400, "{first}");
    }
}

#[test]
fn a_long_list_without_a_rival_is_not_spliced() {
    let rules = Value::from_iter((1_000..1_100).map(|port| json!({ "port": port, "action": "allow" })));
    let shown = excerpt(&rules, &[], 100);
    assert!(rules.to_string().starts_with(shown.strip_suffix('…').unwrap()), "{shown}");
}
