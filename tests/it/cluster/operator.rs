//! Every command of an operator, in a cluster as it usually is. The commands and their answers are in `operator.txt`.
//!
//! They go to `h-asked`, which does not vote. The permanent member `h-off` is off, the ephemeral member `h-ended` has
//! just ended, and the ephemeral member `h-back` has just returned after its expiry.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::time::Instant;

use clap::{Command, CommandFactory};
use folkmoot_cli::Cli;
use futures::future::join_all;
use serde_json::{Value, json};

use super::keys::{invite, open, restart};
use crate::harness::conflict::next_millisecond;
use crate::harness::{Cluster, LIMIT, Launch, Node, until};

const VOTER: usize = 0;
/// The voter that was cut off for a moment.
const CUT: usize = 2;
const ASKED: usize = 3;
const OFF: usize = 4;
const ENDED: usize = 5;
const BACK: usize = 6;

/// The files that the commands read, in `$DIR`.
const FILES: [(&str, &str); 6] = [
    ("policy.toml", "[[rules]]\nname = 'oldest'\ncollections = ['notes']\nresolver = 'first_writer'"),
    ("schema.toml", "[fields.host]\ntype = 'quorum'"),
    ("plan.j2", "the plan is {{ doc('notes/plan').text }}"),
    ("export.jsonl", r#"{"collection":"things","id":"east","fields":{"embedding":[1,0]}}"#),
    ("keys", "oak\nelm"),
    (
        "memory.jsonl",
        r#"{"type":"entity","name":"ash","entityType":"host","observations":[]}
           {"type":"entity","name":"oak","entityType":"host","observations":[]}"#,
    ),
];

#[tokio::test]
#[ignore = "slow: waits for an expiry, and runs every command"]
async fn every_command_works_at_a_member_that_does_not_vote_while_others_are_absent() {
    let cluster = normal_cluster().await;
    for (name, text) in FILES {
        std::fs::write(cluster.dir().join(name), format!("{text}\n")).unwrap();
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let partitions = cluster[ASKED].http.get("/v1/partitions").await.ok();
    let replica = |node: usize| cluster[node].ready.replica.rsplit('/').next().unwrap().to_owned();
    let variables = [
        ("$DIR", cluster.dir().display().to_string()),
        ("$LISTENER", listener.local_addr().unwrap().to_string()),
        ("$PARTITION", partitions["items"][0]["id"].as_str().unwrap().to_owned()),
        ("$VOTER_API", cluster[VOTER].http.base.clone()),
        ("$OFF_NODE", cluster[OFF].id().to_owned()),
        ("$OFF_REPLICA", replica(OFF)),
        ("$ENDED_REPLICA", replica(ENDED)),
    ];
    let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
    let mut operator = Operator { cluster: &cluster, variables };
    let mut failures = Vec::new();
    for line in lines().filter(|line| line.kind != "skip") {
        if let Err(failure) = operator.follow(&line).await {
            failures.push(format!("{} {}: {failure}", line.kind, line.command));
        }
    }
    assert!(failures.is_empty(), "{} commands have failed:\n\n{}", failures.len(), failures.join("\n\n"));
}

#[test]
fn each_command_has_a_line() {
    let program = Cli::command();
    let mut missing = BTreeSet::new();
    add_commands(&program, "", &mut missing);
    assert!(missing.contains(" history") && missing.contains(" timeline verify"), "{missing:?}");
    for line in lines() {
        assert!(["do", "both", "same", "soon", "skip"].contains(&line.kind), "`{}` is no kind", line.kind);
        let mut command = &program;
        let mut path = String::new();
        for word in line.command.split_whitespace() {
            let Some(below) = command.find_subcommand(word) else { break };
            command = below;
            path = format!("{path} {word}");
        }
        assert!(!path.is_empty(), "`{}` is no command", line.command);
        missing.retain(|it| *it != path && !(line.command.ends_with(" *") && it.starts_with(&format!("{path} "))));
    }
    assert!(missing.is_empty(), "add these commands to operator.txt: {missing:?}");
}

/// Adds the path of each command that can be run, from this one down.
fn add_commands(command: &Command, path: &str, paths: &mut BTreeSet<String>) {
    if !command.is_subcommand_required_set() {
        paths.insert(path.to_owned());
    }
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        add_commands(below, &format!("{path} {}", below.get_name()), paths);
    }
}

async fn normal_cluster() -> Cluster {
    let mut cluster = Cluster::busy().await;
    let dir = cluster.dir().to_owned();
    // Other tests add addresses to this host. A link through one of them would break when its test ends.
    let host =
        |name: &str| open(Launch::new(&dir, name, "sled")).with("--host-report=on").with("--advertise=127.0.0.1");
    cluster.launch(host("voter-0")).await;
    let string = invite(&cluster[VOTER]).await;
    let others = [
        host("voter-1"),
        host("voter-2"),
        host("h-asked").with("--vote=off"),
        host("h-off").with("--vote=off"),
        host("h-ended").with("--ephemeral").with("--expire-after=1h"),
        host("h-back").with("--ephemeral").with("--expire-after=5s"),
    ];
    cluster.nodes.extend(join_all(others.map(|launch| launch.joining(&string).start())).await);
    cluster.all_joined().await;
    cluster.voters(3).await;

    // What the absent members leave behind.
    cluster[BACK].http.shows("/v1/workers/h-back", |worker| worker["alive"] == true).await;
    for (node, command) in [
        (OFF, "service add web --port 80"),
        (ENDED, "service add web --port 80"),
        (ENDED, "worker capacity set shared cpus=8"),
        (ENDED, "worker capacity place shared small cpus=1"),
        (BACK, "service add web --port 80"),
        (BACK, "incr things/counted n 100"),
        (BACK, "worker update h-back --cpus 4"),
        (BACK, "worker drain h-back"),
    ] {
        cluster[node].cli(&arguments(command)).await.ok();
    }
    let audit = cluster[OFF].cli(&["timeline", "export"]).await;
    std::fs::write(dir.join("audit.jsonl"), audit.ok()).unwrap();
    cluster.agree().await;
    cluster[OFF].stop().await;
    cluster[BACK].kill();

    write_on_both_sides(&cluster).await;
    until("h-back has expired", 2 * LIMIT, async || {
        let http = &cluster[ASKED].http;
        let listed = json!([http.cluster().await["members"].take(), http.get("/v1/workers").await.ok()]).to_string();
        if listed.contains("h-back") { Err(listed) } else { Ok(()) }
    })
    .await;
    // On a busy host, it must not expire again.
    cluster[BACK].launch.more.retain(|flag| !flag.starts_with("--expire-after"));
    restart(&mut cluster[BACK], &[string.as_str()]).await;
    cluster.agree().await;
    cluster[ENDED].kill();
    for node in [VOTER, ASKED] {
        sees(&cluster[node], &cluster[BACK], "alive").await;
        sees(&cluster[node], &cluster[ENDED], "down").await;
    }
    cluster
}

/// Leaves the report of a partition, and a conflict in each of three notes. The minority writes last.
async fn write_on_both_sides(cluster: &Cluster) {
    let majority = [VOTER, 1, ASKED, ENDED];
    cluster.partition(&[&majority, &[CUT]]).await;
    for node in majority {
        for (observer, lost) in [(node, CUT), (CUT, node), (node, OFF)] {
            sees(&cluster[observer], &cluster[lost], "down").await;
        }
    }
    for (node, text) in [(ASKED, "east"), (CUT, "west")] {
        for note in ["notes/a", "notes/b", "notes/c"] {
            cluster[node].http.put(note, json!({ "text": text })).await.ok();
        }
        next_millisecond().await;
    }
    cluster.heal().await;
    cluster[ASKED].http.shows("/v1/partitions", |page| page["items"][0]["complete"] == true).await;
}

async fn sees(observer: &Node, member: &Node, state: &str) {
    let is_so = |listed: &Value| listed["node"] == member.id() && listed["state"] == state;
    observer.http.shows("/v1/cluster", |view| view["members"].as_array().unwrap().iter().any(is_so)).await;
}

/// A line of `operator.txt`.
struct Line {
    kind: &'static str,
    command: &'static str,
    expected: Vec<&'static str>,
}

fn lines() -> impl Iterator<Item = Line> {
    include_str!("operator.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let (kind, rest) = line.split_once(' ').unwrap();
        let mut parts = rest.split('|').map(str::trim);
        Line { kind, command: parts.next().unwrap(), expected: parts.collect() }
    })
}

struct Operator<'a> {
    cluster: &'a Cluster,
    variables: BTreeMap<String, String>,
}

impl Operator<'_> {
    async fn follow(&mut self, line: &Line) -> Result<(), String> {
        let deadline = Instant::now() + LIMIT;
        loop {
            let here = self.ask(ASKED, line).await;
            if line.kind == "do" || here.is_err() && line.kind != "soon" {
                return here.map(drop);
            }
            let outcome = match (here, self.ask(VOTER, line).await) {
                (Ok(here), Ok(there)) if line.kind == "same" && here != there => {
                    Err(format!("the answers differ\n{here}\nThe voter prints:\n{there}"))
                }
                (here, there) => here.and(there).map(drop),
            };
            if outcome.is_ok() || Instant::now() > deadline {
                return outcome;
            }
        }
    }

    /// Runs the command once. Returns its stdout if the answer is as expected.
    async fn ask(&mut self, node: usize, line: &Line) -> Result<String, String> {
        let cluster = self.cluster;
        let command = self.fill(line.command);
        let name = &cluster[node].launch.name;
        let ended = tokio::time::timeout(LIMIT, cluster[node].cli(&arguments(&command))).await;
        let ended = ended.map_err(|_| format!("at {name}, it did not end within {LIMIT:?}"))?;
        let output = format!("{}\n{}", ended.stdout, ended.stderr);
        let mut code = 0;
        let mut unmet = Vec::new();
        for expected in &line.expected {
            if let Some(number) = expected.strip_prefix("exit ") {
                code = number.parse::<i32>().unwrap();
            } else if self.finds(expected.trim_start_matches('!'), &output) == expected.starts_with('!') {
                unmet.push(self.fill(expected));
            }
        }
        if ended.code != Some(code) {
            unmet.push(format!("exit {code}"));
        }
        match unmet.is_empty() {
            true => Ok(ended.stdout),
            false => Err(format!("expected {unmet:?}, but at {name} it ended with {:?}:\n{output}", ended.code)),
        }
    }

    /// True if the output has the words of the pattern in a row. Remembers the words that new variables stand for.
    fn finds(&mut self, pattern: &str, output: &str) -> bool {
        let pattern = self.fill(pattern);
        let wanted = words(&pattern);
        let printed = words(output);
        let fits = |(wanted, word): (&&str, &&str)| wanted == word || wanted.starts_with(['*', '$']);
        let Some(found) = printed.windows(wanted.len()).find(|row| wanted.iter().zip(row.iter()).all(fits)) else {
            return false;
        };
        let named = wanted.iter().zip(found).filter(|(wanted, _)| wanted.starts_with('$'));
        self.variables.extend(named.map(|(name, word)| (name.to_string(), word.to_string())));
        true
    }

    fn fill(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name.as_str(), value))
    }
}

/// Splits a command at its spaces, except between single quotes.
fn arguments(command: &str) -> Vec<&str> {
    let mut arguments = Vec::new();
    for (n, part) in command.split('\'').enumerate() {
        if n % 2 == 1 { arguments.push(part) } else { arguments.extend(part.split_whitespace()) }
    }
    arguments
}

/// The words of a text without their punctuation, so that prose, tables and JSON can be compared alike.
fn words(text: &str) -> Vec<&str> {
    let words = text.split(|it: char| it.is_whitespace() || ",;\"`()[]{}".contains(it));
    words.map(|word| word.trim_matches([':', '.'])).filter(|word| !word.is_empty()).collect()
}
