//! A name, a prefix and a star mean the same in every command, and no command deletes many documents unasked.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};
use folkmoot_cli::Cli;
use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Node};

/// Arguments that mention documents or collections, but select none. A schema belongs to one whole collection. The
/// commands for conflicts take an id too, so they call `selection::one` only after the parser has run.
const NO_SELECTIONS: [&str; 3] = ["COLLECTION", "ID|DOCUMENT", "ID|DOCUMENT|DOT"];

/// Each visible argument below this command, with the words that lead to it.
fn arguments(command: &Command, path: &str) -> Vec<(String, Arg)> {
    let own = command.get_arguments().filter(|arg| !arg.is_hide_set()).map(|arg| (path.to_owned(), arg.clone()));
    let visible = command.get_subcommands().filter(|below| !below.is_hide_set());
    own.chain(visible.flat_map(|below| arguments(below, &format!("{path} {}", below.get_name())))).collect()
}

/// What the parser of this argument says to the text.
fn parse(arg: &Arg, text: &str) -> Result<(), String> {
    let probe = Command::new("probe").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    probe.try_get_matches_from(["probe", text]).map(drop).map_err(|error| error.to_string())
}

#[test]
fn every_command_selects_documents_with_the_one_parser() {
    let all = arguments(&Cli::command(), "folkmoot");
    let type_of = |command: &str| {
        let (_, arg) = all.iter().find(|(path, arg)| path == command && arg.is_positional()).unwrap();
        arg.get_value_parser().type_id()
    };
    let one = type_of("folkmoot get");
    let several = type_of("folkmoot restore");
    let mut checked = 0;
    for (path, arg) in all.iter().filter(|(_, arg)| arg.get_action().takes_values()) {
        let id = arg.get_id().as_str();
        let name = arg.get_value_names().map_or_else(|| id.to_uppercase(), |names| names[0].to_string());
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let words = format!("{id} {name} {}", arg.get_long().unwrap_or_default()).to_lowercase();
        let kind = arg.get_value_parser().type_id();
        let place = format!("`{path}`, {id}");
        match name.as_str() {
            "DOCUMENTS" => assert_eq!(kind, several, "{place} must have the type `Documents`"),
            "DOCUMENT" => {
                assert_eq!(kind, one, "{place} must use `selection::one`");
                assert_eq!(parse(arg, "=jobs/*"), Ok(()), "{place} must use `selection::one`");
                for text in ["jobs", "jobs/", "jobs/7/", "jobs/*", "jobs/*/state"] {
                    let refusal = parse(arg, text).expect_err(&place);
                    assert!(refusal.contains("takes one document") && refusal.contains("folkmoot ls"), "{refusal}");
                }
            }
            name if NO_SELECTIONS.contains(&name) && arg.is_positional() && !path.ends_with(" ls") => {
                assert!(name != "COLLECTION" || path.starts_with("folkmoot schema"), "{place} must take DOCUMENTS");
                continue;
            }
            // It is where the records go.
            _ if path == "folkmoot import" && id == "collection" => continue,
            // A reservation is often named after its VM, but can have any name.
            _ if help.starts_with("The name of the reservation") => continue,
            _ => {
                let selects = ["document", "collection", "prefix", "pattern"].iter().any(|word| words.contains(word))
                    || ["collection/id", "vms/"].iter().any(|example| help.contains(example))
                    || kind == several;
                assert!(!selects, "{place} seems to select documents: call it DOCUMENT or DOCUMENTS");
                continue;
            }
        }
        checked += 1;
    }
    assert!(checked >= 18, "the walk has found only {checked} arguments");
}

async fn cli(node: &Node, line: &str) -> Ended {
    node.cli(&Vec::from_iter(line.split(' '))).await
}

/// The time of the newest version of a document.
async fn written_at(node: &Node, name: &str) -> String {
    let versions = node.http.get(&format!("/v1/history/{name}")).await.ok();
    versions["items"][0]["at"].as_str().unwrap().to_owned()
}

/// The documents that the lines of a command name. A line of `ls` has only the id, in the collection `p`.
fn names(ended: &Ended) -> BTreeSet<String> {
    let name = |line: Value| match line["document"].as_str() {
        Some(name) => name.to_owned(),
        None => format!("{}/{}", line["collection"].as_str().unwrap_or("p"), line["id"].as_str().unwrap()),
    };
    ended.json_lines().into_iter().map(name).collect()
}

#[tokio::test]
async fn the_same_text_selects_the_same_documents_in_every_command() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("other/mark", json!({})).await.ok();
    let start = written_at(node, "other/mark").await;
    let empty = cli(node, "checkpoint create").await.ok().trim().to_owned();
    // A watch that selects too much would show `p2/a` or `p/ab` before the documents that it must show.
    let all = ["p2/a", "p/ab", "p/a/x/y", "p/a/x", "p/b/x", "p/a*", "p/a"];
    let fields = json!({ "embedding": [1, 0] });
    for name in all {
        node.http.put(name, fields.clone()).await.ok();
    }
    let full = cli(node, "checkpoint create").await.ok().trim().to_owned();
    let filled = written_at(node, "p/a").await;
    let cases: [(&str, &[&str]); 7] = [
        ("p/a", &["p/a"]),
        ("p", &all[1..]),
        ("p/a/", &["p/a/x", "p/a/x/y"]),
        ("p/a*", &["p/a", "p/a*", "p/ab", "p/a/x", "p/a/x/y"]),
        ("p/*/x", &["p/a/x", "p/b/x"]),
        ("p/*/x/", &["p/a/x/y"]),
        ("=p/a*", &["p/a*"]),
    ];
    let expected = |selected: &[&str]| BTreeSet::from_iter(selected.iter().map(|name| name.to_string()));
    for (text, selected) in cases {
        let count = selected.len();
        for line in [
            format!("ls {text}"),
            format!("ls {text} --at {filled}"),
            format!("ls {text} --sort embedding --limit {count}"),
            format!("nearest {text} [1,0]"),
            format!("export {text}"),
            format!("watch {text} --from {start} --limit {count}"),
            format!("watch {text} --where true --limit {count}"),
            format!("history diff {text} --from {start}"),
            format!("checkpoint diff {empty} {full} {text}"),
            format!("restore {text} --at {start} --dry-run --force"),
        ] {
            let ended = cli(node, &format!("--json {line}")).await;
            if line.starts_with("nearest") && text.contains("*/") {
                assert!(ended.failed(2).contains("--where"), "{line}");
            } else {
                assert_eq!(names(&ended), expected(selected), "{line}");
            }
        }
    }
    for (text, selected) in cases {
        let star = if text.ends_with('/') { "*" } else { "" };
        for line in [format!("rm {text}{star} --force"), format!("restore {text} --at {start} --force")] {
            cli(node, &line).await.ok();
            let left = names(&cli(node, "export p*").await);
            assert_eq!(&expected(&all) - &left, expected(selected), "{line}");
            cli(node, &format!("restore p* --at {filled}")).await.ok();
        }
    }
    assert_eq!(cli(node, "get =p/a*").await.json(), fields);
    assert!(cli(node, "ls p/b").await.failed(4).contains("'p/b*'"));
}

#[tokio::test]
async fn a_script_deletes_many_documents_only_with_a_flag() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("prices/old", json!({})).await.ok();
    let at = written_at(node, "prices/old").await;
    for id in ["milk", "rice", "tea"] {
        node.http.put(&format!("prices/{id}"), json!({})).await.ok();
    }
    for (line, count) in [
        (format!("restore prices/ --at {at}"), 3),
        (format!("restore * --at {at}"), 3),
        (format!("restore prices/*i* --at {at}"), 2),
        ("rm prices".to_owned(), 4),
        ("rm prices/*i*".to_owned(), 2),
    ] {
        let ended = cli(node, &line).await;
        let said = ended.failed(2);
        assert!(said.contains(&format!("delete {count} documents (prices/milk")) && said.contains("--force"), "{said}");
    }
    assert!(cli(node, "rm * --force").await.failed(2).contains("one collection"));
    assert_eq!(node.http.list("prices").await.len(), 4);
    assert!(cli(node, &format!("restore prices/ --at {at} --yes")).await.ok().contains("3 deleted"));
    assert!(cli(node, "rm prices/").await.failed(2).contains("delete 1 document "));
    assert_eq!(cli(node, "rm prices/* --force").await.ok(), "deleted 1 document\n");
}

#[tokio::test]
async fn a_restore_refuses_a_time_before_the_cluster() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("prices/tea", json!({})).await.ok();
    for line in ["prices/", "prices/tea", "*", "prices/*a", "prices/ --yes"] {
        let ended = cli(node, &format!("restore {line} --at -2h")).await;
        assert!(ended.failed(5).contains("the cluster did not exist"), "{ended:?}");
    }
    assert_eq!(node.http.post("/v1/restore", json!({ "documents": "prices/", "at": "-2h" })).await.status, 409);
    assert!(cli(node, "restore prices/ --at -2h --force").await.ok().contains("1 deleted"));
}

#[tokio::test]
async fn rm_takes_only_one_document_of_a_built_in_collection() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("tasks/a", json!({ "queue": "mail" })).await.ok();
    for text in ["schemas/", "tokens", "queues/", "workers/*", "tasks", "tasks/*a", "vms/eu-*"] {
        let ended = cli(node, &format!("rm {text} --force")).await;
        let collection = text.split('/').next().unwrap();
        assert!(ended.failed(2).contains(&format!("`folkmoot rm {collection}/ID`")), "{ended:?}");
    }
    assert!(cli(node, "rm members/ --force").await.failed(2).contains("members leave"));
    cli(node, "rm tasks/a").await.ok();
}

#[tokio::test]
async fn rm_with_an_empty_id_deletes_nothing() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("c/a/1", json!({})).await.ok();
    for (text, extent) in [("c/", "WHOLE collection"), ("c/a/", "WHOLE prefix")] {
        let ended = cli(node, &format!("rm {text}")).await;
        assert!(ended.failed(2).contains(extent) && ended.stderr.contains("=c/$id"), "{ended:?}");
        let forced = cli(node, &format!("rm {text} --force")).await;
        assert!(forced.failed(2).contains(&format!("'{text}*'")), "{forced:?}");
    }
    cli(node, "rm =c/ --force").await.failed(2);
    assert_eq!(cli(node, "rm c/* --yes").await.ok(), "deleted 1 document\n");
}

#[tokio::test]
async fn rm_that_stops_says_how_many_documents_may_be_gone() {
    let mut cluster = Cluster::start(2).await;
    for ids in [0..1_000, 1_000..1_004] {
        let put = |id| json!({ "op": "put", "collection": "k", "id": format!("{id}"), "fields": {} });
        cluster[0].http.post("/v1/batch", json!({ "writes": Vec::from_iter(ids.map(put)) })).await.ok();
    }
    cluster[1].kill();
    let ended = cli(&cluster[0], "rm k/* --force --durability replicas:2").await;
    assert_ne!(ended.code, Some(0));
    assert!(ended.stderr.contains("after deleting 0 documents. Up to 1000 more may be deleted"), "{ended:?}");
    assert!(cluster[0].http.list("k").await.len() >= 4);
}

#[tokio::test]
async fn a_restore_of_a_pattern_that_selects_nothing_fails() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    node.http.put("j/1/state", json!({})).await.ok();
    let at = written_at(node, "j/1/state").await;
    for flag in ["", " --dry-run", " --force"] {
        for text in ["j/nope*", "j/*/nope", "j*/nope", "nope*"] {
            let ended = cli(node, &format!("restore {text} --at {at}{flag}")).await;
            assert!(ended.failed(4).contains("selects no document"), "{ended:?}");
        }
        for text in ["j/*/state", "j*"] {
            cli(node, &format!("restore {text} --at {at}{flag}")).await.ok();
        }
    }
}

#[tokio::test]
async fn the_advice_of_a_restore_works_in_a_script() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    for name in ["cfg/app/", "cfg/app/a"] {
        node.http.put(name, json!({})).await.ok();
    }
    let at = written_at(node, "cfg/app/a").await;
    cli(node, "rm cfg/* --force").await.ok();
    for flag in ["--dry-run", "--yes"] {
        let ended = cli(node, &format!("restore cfg/app/ --at {at} {flag}")).await;
        let said = ended.failed(2);
        assert!(said.contains("'cfg/app/*'") && said.contains("'=cfg/app/'") && !said.contains("--force"), "{said}");
    }
    let restored = cli(node, &format!("restore cfg/app/* --at {at}")).await;
    assert_eq!(node.http.list("cfg").await.len(), 2);
    let undo = restored.ok().split_once("to undo it: folkmoot ").unwrap().1;
    cli(node, &undo.trim().replace('\'', "")).await.ok();
    assert_eq!(node.http.list("cfg").await.len(), 0);
}
