//! Secrets appear in no output of a node or a command, even if they are given in the wrong place.

use std::fs;
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};

use crate::commands::bundle::{bundle, unpack};
use crate::harness::files::below;
use crate::harness::{Cluster, LIMIT, Launch, Node, process, run_with_input};

/// A leak counts if it has this many consecutive bytes of a secret.
const PIECE_BYTES: usize = 12;

/// The outputs of the test, each with a description.
#[derive(Default)]
struct Outputs(Vec<(String, Vec<u8>)>);

impl Outputs {
    fn add(&mut self, place: impl Into<String>, bytes: impl Into<Vec<u8>>) {
        self.0.push((place.into(), bytes.into()));
    }

    async fn add_command(&mut self, line: &str, variables: &[(&str, &str)]) -> Option<i32> {
        let ended = run_with_input(&line.split(' ').collect::<Vec<_>>(), variables, "", LIMIT).await;
        self.add(format!("command {line}"), ended.stdout + &ended.stderr);
        ended.code
    }

    /// Adds all files of a data directory, except the file that stores the keys.
    fn add_files(&mut self, dir: &Path) {
        for file in below(dir).into_iter().filter(|file| file.is_file() && !file.ends_with("cluster.keys")) {
            self.add(format!("file {}", file.strip_prefix(dir).unwrap().display()), fs::read(&file).unwrap());
        }
    }

    /// The places that contain a piece of `secret`: as bytes, in hex, as a list of numbers, or in base64.
    fn with(&self, secret: &[u8]) -> Vec<&str> {
        let piece = &secret[8..8 + PIECE_BYTES];
        let hex = hex::encode(piece);
        let listed = format!("{piece:?}").trim_matches(['[', ']']).to_owned();
        let base64 = (0..3).map(|shift| URL_SAFE_NO_PAD.encode(&secret[8 + shift..][..PIECE_BYTES]));
        let texts = base64.chain([hex, listed.replace(' ', ""), listed]);
        let needles: Vec<Vec<u8>> = texts.map(String::into_bytes).chain([piece.to_vec()]).collect();
        let has = |bytes: &[u8], needle: &Vec<u8>| bytes.windows(needle.len()).any(|window| window == needle);
        let leaks = self.0.iter().filter(|(_, bytes)| needles.iter().any(|needle| has(bytes, needle)));
        leaks.map(|(place, _)| place.as_str()).collect()
    }
}

/// The cluster key and the seed of the CA in a join string.
fn keys_in(join_string: &str) -> [Vec<u8>; 2] {
    let bytes = URL_SAFE_NO_PAD.decode(&join_string[3..]).unwrap();
    [bytes[18..50].to_vec(), bytes[50..82].to_vec()]
}

fn talkative(launch: Launch) -> Launch {
    Launch { listen: launch.listen.replace("127.0.0.1", "0.0.0.0"), ..launch }.with("--log=debug")
}

/// Gives a secret to commands and requests that do not expect one.
async fn misplace(secret: &str, node: &Node, outputs: &mut Outputs) {
    let api = ("FOLKMOOT_API", &*node.ready.api);
    for line in ["", "get ", "status --api ", "token rm ", "lock renew l --token ", "config show --psk a --store "] {
        assert_ne!(outputs.add_command(&format!("{line}{secret}"), &[api]).await, Some(0), "{line}");
    }
    let damaged = format!("{secret}x");
    for variable in ["FOLKMOOT_TOKEN", "FOLKMOOT_CONNECT"] {
        assert_ne!(outputs.add_command("status", &[api, (variable, &damaged)]).await, Some(0), "{variable}");
    }
    assert_ne!(outputs.add_command("config show", &[("FOLKMOOT_JOIN", &damaged)]).await, Some(0));
    for path in [format!("/{secret}"), format!("/v1/vms?limit={secret}"), format!("/v1/docs/vms/{secret}")] {
        outputs.add("error answer", node.http.get(&path).await.body);
    }
    outputs.add("error answer", node.http.ask("GET", "/v1/vms", &[("authorization", secret)], Value::Null).await.body);
}

#[tokio::test]
async fn planted_secrets_appear_in_no_output() {
    let mut cluster = Cluster::empty().await;
    let encryption_key = rand::random::<[u8; 32]>();
    let control = rand::random::<[u8; 32]>();
    let key_text = blake3::Hash::from(encryption_key).to_string();
    cluster.launch(talkative(cluster.next("redb"))).await;
    let invite = async |node: &Node| node.cli(&["invite"]).await.ok().trim().to_owned();
    let first_string = invite(&cluster[0]).await;
    let mut second = talkative(cluster.next("sled")).joining(&first_string);
    second.variables.push(("FOLKMOOT_ENCRYPTION_KEY", key_text.clone()));
    cluster.launch(second).await;
    cluster.all_joined().await;
    cluster[0].cli(&["keys", "rotate", "--ca"]).await.ok();
    let second_string = invite(&cluster[0]).await;
    let token = cluster[0].cli(&["token", "create", "ci", "--role", "admin", "--json"]).await.json();
    let secret = token["secret"].as_str().unwrap();
    let connect = token["connect"].as_str().unwrap();
    // This value is no secret. The search must find it, or it would not find a secret either.
    cluster[0].http.put("notes/a", json!({ "text": URL_SAFE_NO_PAD.encode(control) })).await.ok();

    let mut outputs = Outputs::default();
    for secret in [secret, connect, &second_string] {
        misplace(secret, &cluster[0], &mut outputs).await;
    }
    let all =
        [("FOLKMOOT_CONNECT", connect), ("FOLKMOOT_JOIN", &second_string), ("FOLKMOOT_ENCRYPTION_KEY", &key_text)];
    let reports = "status,status --json,members peers --json,keys show --json,token ls --all --json,\
                   config show --origin,config show --json,export,export tokens members,history diff --from -1h --json,\
                   checkpoint create";
    let audit = format!("timeline export --api {}", cluster[0].ready.api);
    for line in reports.split(',').chain([&*audit]) {
        assert_eq!(
            outputs.add_command(line, &all).await,
            Some(0),
            "{:?}",
            outputs.0.last().map(|it| str::from_utf8(&it.1))
        );
    }
    let file = cluster.dir().join("bundle");
    let log = cluster.dir().join("pasted.log");
    let hash = blake3::hash(secret.as_bytes()).to_string();
    fs::write(&log, format!("{}{secret} {connect} {second_string} {key_text}\n", cluster[1].stderr())).unwrap();
    let made = bundle(&cluster[1].launch, &file, &["--log-file", log.to_str().unwrap()], &all).await;
    let files = unpack(&file);
    let bundled = format!("{}{}{files:?}", made.ok(), made.stderr);
    let node_key = fs::read_to_string(cluster[0].launch.data_dir.join("node.key")).unwrap();
    bundle(&cluster[0].launch, &file.with_extension("0"), &[], &[]).await.ok();
    let both = format!("{bundled}{:?}", unpack(&file.with_extension("0")));
    assert!(files.contains_key("status.json") && files["log.txt"].contains("fm1[hidden]"), "{made:?}");
    for hidden in [&*hash, node_key.split(' ').nth(2).unwrap()] {
        assert!(!both.contains(&hidden[..24]), "a bundle has the hash of the token, or the node key");
    }
    outputs.add("bundle", both);
    for node in &mut cluster.nodes {
        outputs.add("metrics", node.http.get("/metrics").await.body);
        outputs.add("process list", process::arguments(node.pid()));
        // A node saves its history when it stops.
        node.stop().await;
        outputs.add("log", node.stderr() + &node.ready_line);
    }
    outputs.add_files(&cluster[0].launch.data_dir);

    let found = outputs.with(&control).join("\n");
    for place in ["command export", "command history diff", "file store/", "file history/", "file checkpoints/"] {
        assert!(found.contains(place), "the search does not work in `{place}`, only in:\n{found}");
    }
    assert!(!found.contains("bundle"), "a bundle has the content of a document");
    let [key, ca] = keys_in(&first_string);
    let [next_key, next_ca] = keys_in(&second_string);
    let token_text = secret.as_bytes()[secret.len() - 32..].to_vec();
    for (name, secret) in
        [("key", key), ("CA", ca), ("next key", next_key), ("next CA", next_ca), ("token", token_text)]
    {
        assert_eq!(outputs.with(&secret), [""; 0], "the {name} leaked");
    }
    assert_eq!(outputs.with(&encryption_key), [""; 0], "the encryption key leaked");
}
