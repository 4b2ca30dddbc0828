//! The writes of a command under `lock run`, and of a future under `Lock::run`.

use std::fs;
use std::path::Path;

use folkmoot::quorum::LockOptions;
use folkmoot_client::{Address, Client, SessionOptions, WriteOptions};
use folkmoot_contract::ProblemKind;
use futures::future::join_all;
use serde_json::{Map, json};

use super::{Background, line_in};
use crate::harness::{Cluster, Node, program_path};

/// Starts `lock run l WORDS`. Its command waits for the file `go`, and then runs `script`, in which `$F` is the
/// program. Also returns the fencing token.
async fn stalled(node: &Node, dir: &Path, words: &str, script: &str) -> (Background, String) {
    let program = program_path().display().to_string();
    let wait = "echo $FOLKMOOT_FENCING_TOKEN > token; until [ -e go ]; do sleep 0.05; done";
    let words = format!("lock run l --lease 1h {words}");
    let holder = Background::start(node, dir, words.trim_end(), &format!("export F='{program}'; {wait}; {script}"));
    (holder, line_in(dir.join("token")).await)
}

/// Ends a grant behind the back of its holder. The next holder writes `successor`.
async fn take_over(node: &Node, token: &str) {
    node.cli(&["lock", "release", "l", "--token", token]).await.ok();
    let program = program_path();
    let put = [program.to_str().unwrap(), "put", "accounts/ada", r#"{"by":"successor"}"#];
    node.cli(&[&["lock", "run", "l", "--wait", "1m", "--"], &put[..]].concat()).await.ok();
}

#[tokio::test]
async fn a_command_that_is_cut_off_gets_no_receipt_and_its_successor_sees_its_earlier_write() {
    let cluster = Cluster::voting(3).await;
    let dir = cluster.dir();
    let script = r#"$F put accounts/bob '{"cents":1}' && echo > saved || exit
        until [ -e cut ]; do sleep 0.05; done; $F put accounts/bob '{"cents":2}'"#;
    let (mut holder, token) = stalled(&cluster[0], dir, "", script).await;
    fs::write(dir.join("go"), "").unwrap();
    line_in(dir.join("saved")).await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cluster[0].without_quorum().await;
    fs::write(dir.join("cut"), "").unwrap();
    assert_eq!(holder.ended().await.code, Some(7));
    assert_eq!(cluster[0].http.fields("accounts/bob").await["cents"], 1);

    take_over(&cluster[1], &token).await;
    assert_eq!(cluster[1].http.fields("accounts/bob").await["cents"], 1);
}

#[tokio::test]
async fn no_command_under_a_lock_reads_at_a_node_that_lacks_the_write_of_the_last_holder() {
    let cluster = Cluster::voting(3).await;
    let program = program_path();
    let run = ["lock", "run", "l", "--lease", "1h", "--wait", "1m", "--"];
    cluster.partition(&[&[0, 1], &[2]]).await;
    let put = [program.to_str().unwrap(), "put", "accounts/ada", r#"{"cents":1}"#];
    cluster[0].cli(&[&run[..], &put].concat()).await.ok();

    // The commands end at the same time. `echo` keeps the pieces of each message together.
    let script = format!(
        r#"for read in 'get accounts/ada' 'ls accounts' export; do echo "$('{}' $read --api {} 2>&1)" & done; wait"#,
        program.display(),
        cluster[2].http.base
    );
    let said = cluster[0].cli(&[&run[..], &["sh", "-c", &script]].concat()).await.ok().to_owned();
    let refusal = "lacks writes of earlier holders of the lock l; try again, or name another node";
    assert_eq!(said.matches(refusal).count(), 3, "{said}");
}

#[tokio::test]
async fn the_commands_of_a_former_holder_are_refused_unless_they_are_outside_its_lock() {
    let cluster = Cluster::start(1).await;
    let other = Cluster::start(1).await;
    let node = &cluster[0];
    let put = r#"$F put accounts/ada '{"by":"former"}'"#;
    let to_other = format!("{put} --api {}", other[0].http.base);
    let cases = [
        ("", put.to_owned(), 5, "successor"),
        ("", "$F rm accounts/ada".to_owned(), 5, "successor"),
        ("", format!("$F lock run inner -- {put}"), 5, "successor"),
        ("", format!("$F lock run inner --no-protect-writes -- {put}"), 5, "successor"),
        ("", to_other, 0, "successor"),
        ("", format!("env -u FOLKMOOT_HELD_LOCKS {put}"), 0, "former"),
        ("--no-protect-writes", put.to_owned(), 0, "former"),
    ];
    for (words, script, code, writer) in cases {
        let dir = tempfile::tempdir().unwrap();
        let (mut holder, token) = stalled(node, dir.path(), words, &script).await;
        take_over(node, &token).await;
        fs::write(dir.path().join("go"), "").unwrap();
        let ended = holder.ended().await;
        assert_eq!(ended.code, Some(code), "{words} {script}: {ended:?}");
        assert_eq!(node.http.fields("accounts/ada").await["by"], writer, "{words} {script}");
    }
    assert_eq!(other[0].http.fields("accounts/ada").await["by"], "former");
}

#[tokio::test]
async fn the_rust_client_marks_the_writes_of_a_protected_future_and_no_others() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let client = Client::new(&node.http.base).unwrap();
    let session = client.session(SessionOptions::default());
    let lease = std::time::Duration::from_secs(3_600);
    let guard = client.lock("l").acquire(&LockOptions { lease, ..LockOptions::of("ada") }).await.unwrap();
    take_over(node, &guard.token().to_string()).await;

    let options = &WriteOptions::default();
    let [ada, beside] = ["ada", "beside"].map(|id| Address::new("accounts", id).unwrap());
    let fields = || Map::from_iter([("by".to_owned(), json!("former"))]);
    let write_in_each_way = async |address: &Address| {
        let queued = [(); 3].map(|()| session.put(address, fields(), options).unwrap());
        let direct = [(); 3].map(|()| client.documents().put(address, fields(), options));
        let (queued, direct) = tokio::join!(join_all(queued), join_all(direct));
        let updated = session.update(address, |fields| _ = fields.insert("n".to_owned(), json!(1)), options).await;
        let write = json!({ "op": "delete", "collection": "accounts", "id": address.id() });
        let batch = client.post("/v1/batch", json!({ "writes": [write] })).await;
        let mut refusals = vec![updated.err().map(|error| error.kind()), batch.err().map(|error| error.kind())];
        refusals.extend(queued.into_iter().map(|result| result.err().map(|error| error.kind())));
        refusals.extend(direct.into_iter().map(|result| result.err().map(|error| error.kind())));
        refusals
    };
    let (protected, ordinary) = tokio::join!(guard.protect(write_in_each_way(&ada)), write_in_each_way(&beside));
    assert_eq!(protected, [Some(Some(ProblemKind::NotHolder)); 8]);
    assert_eq!(ordinary, [None; 8]);
    assert_eq!(node.http.fields("accounts/ada").await, json!({ "by": "successor" }));
}
