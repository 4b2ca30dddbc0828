//! Commands and requests about conflicts: with short ids, for resolved conflicts, with new policies, and with mistakes.

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::conflict::{ConflictCluster, EAST, MANUAL, WEST, id, put_text, without_authors};
use crate::harness::{Cluster, LIMIT, run};

/// Starts three nodes with a conflict in each of these documents: the west wrote 9, and then the east wrote 3.
async fn with_conflicts(documents: &[&str]) -> ConflictCluster {
    let world = ConflictCluster::start().await;
    for document in documents {
        world.http(WEST).put(document, json!({ "f": 1 })).await.ok();
    }
    let writes: Vec<_> = documents.iter().map(|name| (*name, json!({ "f": 9 }), json!({ "f": 3 }))).collect();
    world.both(&writes).await;
    world
}

#[tokio::test]
async fn the_total_number_of_rules_is_limited_and_the_error_names_the_limit() {
    let world = ConflictCluster::start().await;
    let rule = |n: usize| json!({ "name": n.to_string(), "fields": [format!("f{n}")], "resolver": "max" });
    let policy = |rules: usize| json!({ "rules": (0..rules).map(rule).collect::<Vec<_>>() });
    for name in ["a", "b", "c", "d"] {
        world.http(WEST).put(&format!("policies/{name}"), json!({ "definition": policy(64) })).await.ok();
    }
    world.http(WEST).put("policies/d", json!({ "definition": policy(63) })).await.ok();
    let refused = world.http(WEST).put("policies/e", json!({ "definition": policy(2) })).await;
    let problem = refused.json();
    assert_eq!((refused.status, problem["title"].as_str()), (422, Some("The policy is not valid")));
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("have 255, and all policies together can have 256"), "{problem}");
    world.http(WEST).put("policies/e", json!({ "definition": policy(1) })).await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_preview_lists_only_conflicts_that_would_change_and_has_pages() {
    let world = with_conflicts(&["machines/1", "machines/2", "machines/3"]).await;
    let dir = tempfile::tempdir().unwrap();
    let write = |text: &str| {
        let path = dir.path().join("policy.toml");
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let file = write("[[rules]]\nname = \"most\"\nresolver = \"max\"\n");
    world.cli(&["conflicts", "policy", "put", "fleet", &file]).await.ok();
    assert_eq!(world.reads("machines/1", "f").await, 9);
    let same = world.cli(&["conflicts", "policy", "test", &file]).await;
    assert_eq!(same.ok(), "");
    assert!(same.stderr.starts_with("0 of 3 conflicts would change"), "{same:?}");

    let some = "[[rules]]\nname = \"latest\"\nwhen = \"id != '3'\"\nresolver = \"last_writer\"\n";
    let answer = world.cli(&["conflicts", "policy", "test", &write(some)]).await;
    assert!(answer.stderr.contains("2 of 3 conflicts would change"), "{answer:?}");
    assert!(
        answer.ok().lines().all(|line| line.contains("9 by max") && line.contains("3 by last_writer")),
        "{answer:?}"
    );
    let mut after = String::new();
    for (page, last) in [(0, false), (1, true)] {
        let path = format!("/v1/policies/preview?limit=1{after}");
        let media = [("content-type", "application/toml")];
        let answer = world.http(0).send("POST", &path, &media, some.to_owned()).await.unwrap().ok();
        assert_eq!((&answer["count"], &answer["of"]), (&json!(2), &json!(3)), "page {page}: {answer}");
        assert_eq!((answer["changed"].as_array().unwrap().len(), answer["next"].is_null()), (1, last), "{answer}");
        assert_ne!(answer["changed"][0]["now"]["document"], "machines/3");
        let named = answer["changed"][0]["then"]["policy"].as_str().unwrap();
        assert!(named.starts_with("previewed@") && named.ends_with("/latest"), "{answer}");
        after = format!("&after={}", answer["next"].as_str().unwrap_or_default());
    }
    let missing = world.cli(&["conflicts", "policy", "rm", "nothere"]).await;
    assert!(missing.failed(4).contains("folkmoot ls policies") && !missing.stderr.contains("PUT"), "{missing:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn an_id_can_be_shortened_and_a_resolved_conflict_reports_its_outcome() {
    let world = ConflictCluster::start().await;
    world.schema("things", MANUAL).await;
    world.http(WEST).put("things/1", json!({ "f": 1 })).await.ok();
    world.both(&[("things/1", json!({ "f": "a" }), json!({ "f": "b" }))]).await;
    let conflict = world.conflict("things/1").await;
    let short = &id(&conflict)[..6];
    let shown = world.cli(&["--json", "conflicts", "show", short]).await.json();
    assert_eq!(without_authors(as_in_api(shown)), conflict);
    assert!(world.cli(&["conflicts", "show", &short[..3]]).await.failed(2).contains("at least 4"));
    world.cli(&["conflicts", "resolve", short, "--value", "c", "--by", "ada"]).await.ok();
    world.0.agree().await;

    for ended in [
        world.cli(&["conflicts", "show", short]).await,
        world.cli(&["conflicts", "resolve", id(&conflict), "--value", "d"]).await,
    ] {
        let words = ended.failed(4);
        assert!(words.contains("resolved by \"ada\", with \"c\""), "{words}");
        assert!(words.contains(&format!("conflicts/{}", id(&conflict))), "{words}");
    }
    let detail =
        world.http(EAST).get(&format!("/v1/conflicts/{}", id(&conflict))).await.refused(404, "no-such-conflict");
    assert!(detail.contains("resolved by \"ada\""), "{detail}");
    world.cli(&["conflicts", "undo", "--decision", short]).await.ok();
    let detail = world.http(1).get(&format!("/v1/conflicts/{}", id(&conflict))).await.refused(404, "no-such-conflict");
    assert!(detail.contains("opened again"), "{detail}");

    // Anybody can write notes. The ids of these two begin with the same digits.
    for name in ["0123456789ab", "0123456789cd"] {
        let note = json!({ "status": "resolved", "document": format!("things/{name}"), "field": "f" });
        world.http(1).put(&format!("conflicts/{name}"), note).await.ok();
    }
    let ambiguous = world.cli(&["conflicts", "undo", "--decision", "012345"]).await;
    assert!(ambiguous.failed(2).contains("0123456789ab  things/0123456789ab f"), "{ambiguous:?}");
    assert!(ambiguous.stderr.contains("0123456789cd"), "{ambiguous:?}");
}

#[tokio::test]
async fn the_ledger_marks_a_value_as_overruled_only_if_readers_did_not_see_it() {
    let world = ConflictCluster::start().await;
    let schema = "[fields.all]\ntype = \"contested\"\nresolver = \"keep_all\"\n\
                  [fields.each]\ntype = \"contested\"\nresolver = \"union\"\n[fields.many]\ntype = \"mv\"\n";
    world.schema("things", schema).await;
    world.http(WEST).put("things/1", json!({ "all": 0, "each": [], "many": 0, "same": 0, "last": 0 })).await.ok();
    let side = |n: u64| json!({ "all": n, "each": [n], "many": n, "same": "alike", "last": n });
    world.both(&[("things/1", side(1), side(2))]).await;
    let items = world.http(0).get("/v1/ledger?document=things/1").await.ok()["items"].take();
    for item in items.as_array().unwrap() {
        let message = item["says"].as_str().unwrap();
        let overruled = item["overruled"].as_bool().unwrap();
        let expected = match (item["field"].as_str().unwrap(), item["value"].as_u64()) {
            ("all" | "many", Some(1)) => message == "kept with the other values",
            ("each", _) => message == "merged with others",
            ("last", Some(1)) => overruled && message.starts_with("overruled by "),
            _ => message == "stood" || message == "kept with the other values",
        };
        assert!(expected && (overruled == message.starts_with("overruled")), "{item}");
    }
    assert!(items.as_array().unwrap().iter().all(|item| item["field"] != "same"), "equal values overrule nothing");
    let table = world.cli(&["conflicts", "ledger", "things/1"]).await;
    assert!(table.ok().contains(" kept ") && table.stdout.contains(" merged "), "{table:?}");
    let shown = world.cli(&["get", "things/1"]).await;
    shown.ok();
    assert!(shown.stderr.contains("last was written concurrently: 2, 1"), "{shown:?}");
    assert!(!shown.stderr.contains("same was"), "both wrote the same: {shown:?}");
}

#[tokio::test]
#[ignore = "slow"]
async fn usage_errors_have_exit_code_2_even_if_the_node_finds_them() {
    let cluster = Cluster::start(1).await;
    let api = cluster[0].ready.api.clone();
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).to_str().unwrap().to_owned()
    };
    let good = file("good.toml", "[[rules]]\nname = \"r\"\nresolver = \"max\"\n");
    let starred = file("starred.toml", "[[rules]]\nname = \"r\"\nresolver = \"max\"\nfields = [\"a*b\"]\n");
    let empty = file("empty.toml", "about = \"nothing\"\n");
    let twice = file("twice.toml", &"[[rules]]\nname = \"r\"\nresolver = \"max\"\n".repeat(2));
    let long = "x".repeat(200);
    let wrong: &[&[&str]] = &[
        &["conflicts", "ls", "--status", "closed"],
        &["conflicts", "ls", "No Such"],
        &["conflicts", "ls", "--older-than", "soon"],
        &["conflicts", "show", ""],
        &["conflicts", "show", "4f"],
        &["conflicts", "resolve", "4f2c"],
        &["conflicts", "resolve", "4f2c", "--value", "1", "--choose", "x:1"],
        &["conflicts", "undo", "--decision", "nobody", "--by", &long],
        &["conflicts", "ledger", "nodocument"],
        &["conflicts", "ledger", "--limit", "0"],
        &["conflicts", "ledger", "--limit", "5000"],
        &["timeline", "--conflict", "4f0"],
        &["timeline", "--conflict", "nonsense"],
        &["timeline", "--document", "Vms"],
        &["timeline", "--from", "soon"],
        &["timeline", "import", &good],
        &["conflicts", "policy", "put", "fleet", &empty],
        &["conflicts", "policy", "put", "fleet", &twice],
        &["conflicts", "policy", "put", "", &good],
        &["conflicts", "policy", "put", "a\nb", &good],
        &["conflicts", "policy", "put", "fleet", "/nowhere/policy.toml"],
        &["conflicts", "policy", "put", "fleet", &starred],
        &["conflicts", "policy", "test", &starred],
        &["conflicts", "policy", "show", ""],
        &["conflicts", "policy", "rm", "a/.."],
        &["agent", "knowledge", "add", "x", "--confidence", "NaN"],
        &["agent", "knowledge", "add", "x", "--confidence", "inf"],
        &["agent", "knowledge", "add", "x", "--confidence", "-0.5"],
        &["agent", "knowledge", "add", "x", "--confidence", "7"],
        &["agent", "knowledge", "add", ""],
        &["agent", "knowledge", "add", "x", "--type", ""],
        &["agent", "knowledge", "add", "x", "--id", "a\nb"],
        &["agent", "knowledge", "add", "x", "--source", &"s".repeat(2_000)],
        &["agent", "knowledge", "ls", "--source", &"s".repeat(2_000)],
        &["agent", "knowledge", "ls", "--similar", ""],
        &["agent", "knowledge", "ls", "--similar"],
        &["conflicts", "advisor", "train", "--by", &long],
        &["conflicts", "advisor", "show", ""],
        &["put", "schemas/vms", "{\"definition\":{\"fields\":{\"a\":{\"type\":\"nonsense\"}}}}"],
        &["lock", "acquire", ""],
        &["task", "create", "--queue", "", "--payload", "1"],
        &["get", "vms/1", "--consistency", "eventual"],
        &["get", "vms/1", "--clock", "noclock"],
    ];
    for args in wrong {
        let ended = run(&[args, &["--api", &api][..]].concat(), LIMIT).await;
        assert_eq!(ended.code, Some(2), "{args:?}: {ended:?}");
    }
    assert!(
        put_text(
            &cluster[0].http,
            "/v1/policies/p",
            "[[rules]]\nname = \"r\"\nresolver = \"max\"\nfields = [\"a*b\"]\n"
        )
        .await
        .refused(422, "bad-policy")
        .contains("line 4")
    );
    let null = json!({ "type": "fact", "content": "x", "confidence": null });
    cluster[0].http.ask("POST", "/v1/knowledge", &[], null).await.refused(422, "bad-item");
}

#[tokio::test]
#[ignore = "slow"]
async fn the_audit_and_the_advisor_report_missing_data_with_the_documented_exit_codes() {
    let world = with_conflicts(&["machines/1"]).await;
    let id = world.conflict("machines/1").await["id"].as_str().unwrap().to_owned();
    let short = world.cli(&["timeline", "--conflict", &id[..6], "--json"]).await;
    assert!(!short.ok().is_empty() && short.stdout.lines().all(|line| line.contains(&id)), "{short:?}");
    let nothing = world.cli(&["timeline", "--document", "machines/none"]).await;
    assert_eq!((nothing.ok(), nothing.stderr.trim()), ("", "no records: `folkmoot history` lists ordinary writes"));

    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).to_str().unwrap().to_owned()
    };
    let export = world.cli(&["timeline", "export"]).await.ok().to_owned();
    let own = file("own.jsonl", &export);
    let offline = world.cli(&["timeline", "verify", &own, "--json", "--offline"]).await.json();
    assert_eq!((&offline["anchors_from"], &offline["proven_to"]), (&json!("nobody"), &Value::Null), "{offline}");
    let said = run(&["timeline", "verify", &own, "--offline"], LIMIT).await;
    assert!(said.ok().contains("only that the chain is consistent"), "{said:?}");
    assert!(!world.cli(&["timeline", "verify", &own]).await.ok().contains("that another node keeps"));
    let refused = world.cli(&["timeline", "import", &own]).await;
    assert!(refused.failed(1).contains("the audit of this node itself"), "{refused:?}");
    let place = export.lines().position(|line| line.contains("\"record\"")).unwrap();
    let cut: Vec<&str> = export.lines().enumerate().filter(|(at, _)| *at != place).map(|(_, line)| line).collect();
    let cut = file("cut.jsonl", &(cut.join("\n") + "\n"));
    let refused = run(&["timeline", "import", &cut, "--api", &world.http(WEST).base], LIMIT).await;
    assert!(refused.failed(8).contains("changed the audit records"), "{refused:?}");

    assert!(world.cli(&["conflicts", "advisor", "show"]).await.ok().starts_with("off: "));
    for (args, code) in
        [(&["train"][..], 1), (&["show", "--accuracy"], 1), (&["show", &id], 1), (&["show", &"0".repeat(32)], 4)]
    {
        let ended = world.cli(&[&["conflicts", "advisor"], args].concat()).await;
        assert_eq!(ended.code, Some(code), "{args:?}: {ended:?}");
    }
    let eval = world.cli(&["conflicts", "advisor", "show", "--accuracy"]).await;
    assert!(eval.failed(1).contains("needs 50 decisions to learn from, but has 0"), "{eval:?}");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn an_oversized_request_still_gets_its_error_response() {
    let cluster = Cluster::start(1).await;
    let address = cluster[0].ready.api.trim_start_matches("http://").to_owned();
    // These requests are refused for their size, media type and path, before the whole body has arrived.
    for (path, media, bytes, status) in [
        ("/v1/docs/vms/1", "application/json", 100 << 20, "413"),
        ("/v1/docs/vms/1", "image/png", 20 << 20, "415"),
        ("/v1/nothing", "application/json", 20 << 20, "404"),
    ] {
        let exchange = async {
            let mut stream = TcpStream::connect(&address).await.unwrap();
            let head = format!(
                "PUT {path} HTTP/1.1\r\nhost: {address}\r\ncontent-type: {media}\r\ncontent-length: {bytes}\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).await.unwrap();
            let piece = vec![b' '; 1 << 20];
            for _ in 0..bytes >> 20 {
                stream.write_all(&piece).await.unwrap();
            }
            let mut head = [0; 12];
            stream.read_exact(&mut head).await.unwrap();
            String::from_utf8_lossy(&head).into_owned()
        };
        let head = timeout(LIMIT, exchange).await.expect("it answers");
        assert_eq!(head, format!("HTTP/1.1 {status}"), "{path} {media}");
    }
}

#[tokio::test]
async fn a_field_with_a_dot_and_a_key_of_a_map_have_separate_conflicts() {
    let world = ConflictCluster::start().await;
    world.schema("things", "[fields.\"a.b\"]\ntype = \"contested\"\nresolver = \"min\"").await;
    let policy = "[[rules]]\nname = 'r'\nfields = ['\"x.y\".z']\nresolver = 'min'";
    put_text(world.http(WEST), "/v1/policies/p", policy).await.ok();
    let document = |[a, b, c, d]: [u32; 4]| json!({ "a.b": a, "a": { "b": b }, "x.y": { "z": c }, "x": { "y.z": d } });
    world.http(WEST).put("things/1", document([0; 4])).await.ok();
    world.both(&[("things/1", document([1, 2, 3, 4]), document([5, 6, 7, 8]))]).await;
    assert_eq!(world.http(EAST).fields("things/1").await, document([1, 6, 3, 8]));

    let conflicts = world.conflicts_of("things/1").await;
    assert_eq!(conflicts.len(), 4);
    let of = |path: &str| id(conflicts.iter().find(|conflict| conflict["field"] == path).expect(path));
    assert!(world.cli(&["conflicts", "undo", "things/1"]).await.failed(2).contains("has several conflicts"));
    world.cli(&["conflicts", "resolve", of("a.b"), "--value", "20"]).await.ok();
    world.cli(&["conflicts", "resolve", of(r#""x.y".z"#), "--value", "30"]).await.ok();
    world.cli(&["conflicts", "undo", of("x.y.z")]).await.ok();
    assert_eq!(world.http(1).fields("things/1").await, document([1, 20, 30, 4]));
    assert_eq!(world.conflict("things/1").await["field"], r#""a.b""#);
    let ledger = world.http(1).get("/v1/ledger?document=things/1").await.ok();
    let of_field = ledger["items"].as_array().unwrap().iter().filter(|item| item["field"] == r#""a.b""#);
    assert_eq!(Vec::from_iter(of_field.map(|item| &item["now"])), [1, 1]);
}

#[tokio::test]
async fn a_conflict_is_shown_and_resolved_by_its_document_and_a_number_or_a_host() {
    let world = with_conflicts(&["things/1", "things/2"]).await;
    let name = async |node: usize| world.http(node).cluster().await["name"].as_str().unwrap().to_owned();
    let west = name(WEST).await;
    let east = name(EAST).await;
    let shown = world.cli(&["conflicts", "show", "things/1"]).await;
    let rows = shown.ok().lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let values = rows.filter(|row| matches!(row[..], [_, _, .., time, _] if time.ends_with('Z')));
    let values = values.map(|row| [row[0], row[1], row[row.len() - 1]]);
    assert_eq!(Vec::from_iter(values), [["1", &east, "3"], ["2", &west, "9"]], "{}", shown.ok());

    world.cli(&["conflicts", "resolve", "things/1", "--choose", "3"]).await.failed(2);
    world.cli(&["conflicts", "resolve", "things/1", "--choose", "2"]).await.ok();
    world.cli(&["conflicts", "resolve", "things/2", "--choose", &west]).await.ok();
    assert_eq!([world.reads("things/1", "f").await, world.reads("things/2", "f").await], [9, 9]);
    assert!(world.cli(&["conflicts", "show", "things/1"]).await.failed(4).contains("has no conflict"));
}

#[tokio::test]
async fn the_check_waits_for_the_rules_across_documents() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let over = "over = { collection = 'jobs', where = 'item.host == id', sum = 'cpus' }";
    put_text(&node.http, "/v1/schemas/hosts", &format!("[[rules]]\nname = 'r'\n{over}\ncheck = 'total <= 8'"))
        .await
        .ok();
    node.http.put("hosts/big", json!({})).await.ok();
    node.cli(&["conflicts", "ls", "--check"]).await.ok();
    node.http.put("jobs/j", json!({ "host": "big", "cpus": 16 })).await.ok();
    node.cli(&["conflicts", "ls", "--check"]).await.failed(5);
    node.http.delete("jobs/j").await.ok();
    node.cli(&["conflicts", "ls", "--check"]).await.ok();
}

/// A command prints the time of a sibling as text, and the number of the API beside it.
fn as_in_api(mut conflict: serde_json::Value) -> serde_json::Value {
    for sibling in conflict["siblings"].as_array_mut().unwrap() {
        sibling["at"] = sibling.as_object_mut().unwrap().remove("at_ms").unwrap();
    }
    conflict
}
