//! `ls` finds documents, with indexes that follow a catch-up and a restart.

use serde_json::json;

use crate::harness::{Cluster, LIMIT, Node};

/// Repeats a search until it uses an index, and returns its lines.
async fn with_index(node: &Node, collection: &str, args: &[&str]) -> String {
    let args = [&["ls", collection, "--explain"], args].concat();
    let search = async {
        loop {
            let ended = node.cli(&args).await;
            if ended.stderr.starts_with("used the index") {
                return ended.ok().to_owned();
            }
        }
    };
    tokio::time::timeout(LIMIT, search).await.expect("the search never used an index")
}

#[tokio::test]
async fn a_node_that_catches_up_or_restarts_finds_documents_with_its_indexes() {
    let mut cluster = Cluster::start(2).await;
    let schema = json!({"index": ["host", "size"]});
    assert_eq!(cluster[0].http.ask("PUT", "/v1/schemas/things", &[], schema).await.status, 200);
    cluster.agree().await;
    cluster.partition(&[&[0], &[1]]).await;
    // The catch-up has more documents than one step indexes, and the sorted list has two pages.
    for first in [0, 800] {
        let fields = |n: u64| json!({"host": format!("h{}", n % 2), "size": n});
        let put = |n: u64| json!({"op": "put", "collection": "things", "id": n.to_string(), "fields": fields(n)});
        let batch = json!({"writes": (first..first + 800).map(put).collect::<Vec<_>>()});
        assert_eq!(cluster[0].http.ask("POST", "/v1/batch", &[], batch).await.status, 200);
    }
    cluster.heal().await;
    cluster.agree().await;
    let odd = with_index(&cluster[1], "things", &["--where", "host == 'h1' && size > 1596", "--select", "size"]).await;
    assert_eq!(odd, "1597\t{\"size\":1597}\n1599\t{\"size\":1599}\n");
    cluster[1].kill();
    cluster.restart(1).await;
    cluster.agree().await;
    assert_eq!(with_index(&cluster[1], "things", &["--count-by", "host"]).await, "h0\t800\nh1\t800\n");
    let sorted = cluster[1].cli(&["ls", "things", "--sort", "-size"]).await;
    let ids = sorted.ok().lines().map(|line| line.split('\t').next().unwrap().parse::<u64>().unwrap());
    assert!(ids.eq((0..1_600).rev()));
    let typo = cluster[1].cli(&["ls", "things", "--where", "size > 1 && hots == 'h1'"]).await;
    let place = "\n    size > 1 && hots == 'h1'\n                ^\n  fields: host, size";
    assert!(typo.failed(2).contains(place), "{}", typo.stderr);
}

#[tokio::test]
async fn the_memory_of_a_vm_can_be_named_like_a_field() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    for (id, memory) in [("small", "512"), ("large", "4096")] {
        node.cli(&["vm", "create", id, "--cpus", "2", "--memory-mb", memory]).await.ok();
    }
    node.http.put("vms/plain", json!({ "power_state": "stopped", "memory_mb": 2048 })).await.ok();
    let search = ["ls", "vms", "--where", "memory_mb > 1024", "--sort", "-memory_mb", "--select", "memory_mb"];
    let expected = "large\t{\"memory_mb\":4096}\nplain\t{\"memory_mb\":2048}\n";
    assert_eq!(node.cli(&search).await.ok(), expected);
    node.http.ask("PUT", "/v1/schemas/vms", &[], json!({ "index": ["memory_mb"] })).await.ok();
    assert_eq!(with_index(node, "vms", &search[2..]).await, expected);
    let watched = node.cli(&["watch", "vms", "--where", "memory_mb == 512", "--limit", "1"]).await;
    assert!(watched.ok().starts_with("enter\tvms/small"), "{watched:?}");

    node.http.put("other/a", json!({ "size": { "memory_mb": 1 } })).await.ok();
    assert_eq!(node.cli(&["ls", "other", "--where", "doc.memory_mb == 1"]).await.ok(), "");
    let misspelt = node.cli(&["ls", "vm", "--where", "cpus == 2"]).await;
    assert!(misspelt.ok().is_empty() && misspelt.stderr.contains("`vm` has no documents"), "{misspelt:?}");
}

#[tokio::test]
async fn a_count_tells_a_string_from_the_value_that_it_looks_like() {
    let cluster = Cluster::start(1).await;
    for (id, value) in [json!(null), json!("null"), json!(4), json!("4"), json!("four")].into_iter().enumerate() {
        cluster[0].http.put(&format!("things/{id}"), json!({ "v": value })).await.ok();
    }
    let counted = cluster[0].cli(&["ls", "things", "--count-by", "v"]).await;
    assert_eq!(counted.ok(), "null\t1\n4\t1\n\"4\"\t1\nfour\t1\n\"null\"\t1\n");
}

#[tokio::test]
async fn delimiters_give_one_document_of_each_folder_and_leave_the_others_unread() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let large = (100..400).flat_map(|n| [format!("a/{n}"), format!("b/x/{n}")]);
    let ids = large.chain(["a", "a/\u{10ffff}z", "b/=1", "b/=2", "b/y/1", "c"].map(str::to_owned));
    let put = |id: String| json!({"op": "put", "collection": "files", "fields": {"late": id.ends_with('9')}, "id": id});
    http.ask("POST", "/v1/batch", &[], json!({"writes": ids.map(put).collect::<Vec<_>>()})).await.ok();

    for (query, expected, examined) in [
        ("delimiters=/", "a a/100 b/=1 c", 4),
        ("delimiters=/&prefix=b/", "b/=1 b/=2 b/x/100 b/y/1", 4),
        ("delimiters=/%3D&prefix=b/", "b/=1 b/x/100 b/y/1", 3),
        ("delimiters=/&where=late", "a/109 b/x/109", 24),
        ("delimiters=/&limit=2", "a a/100", 3),
        ("delimiters=/&after=a/100", "b/=1 c", 2),
    ] {
        let page = http.get(&format!("/v1/docs/files?explain=true&{query}")).await.ok();
        let found: Vec<_> = page["items"].as_array().unwrap().iter().map(|item| item["id"].as_str().unwrap()).collect();
        assert_eq!(found.join(" "), expected, "{query}");
        assert_eq!(page["explain"]["examined"], examined, "{query}");
    }
    http.get("/v1/docs/files?delimiters=/&sort=late").await.refused(400, "bad-parameter");
}

#[tokio::test]
async fn a_sum_is_exact_and_names_what_it_leaves_out() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let large = 1_u64 << 53;
    let runs = [
        ("a", json!(large)),
        ("a", json!(1)),
        ("b", json!(0.5)),
        ("b", json!(2)),
        ("b", json!("3")),
        ("c", json!(null)),
    ];
    for (id, (team, hours)) in runs.into_iter().enumerate() {
        node.http.put(&format!("runs/{id}"), json!({ "team": team, "hours": hours })).await.ok();
    }
    let by_team = node.cli(&["ls", "runs", "--count-by", "team", "--sum", "hours"]).await;
    assert_eq!(by_team.ok(), format!("a\t2\t{}\nb\t3\t2.5\nc\t1\t0\n", large + 1));
    assert!(by_team.stderr.contains("leaves out runs/4"), "{}", by_team.stderr);
    assert_eq!(node.cli(&["ls", "runs", "--where", "team == 'none'", "--sum", "hours"]).await.ok(), "0\n");
}
