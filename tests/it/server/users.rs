//! Two users share a host, and run their nodes with the default settings. Neither gets at the data of the other.

use std::fs::{self, File, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use folkmoot_lab::driver::Hosts;
use folkmoot_sim::scenario::Network;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{Cluster, Ended, Launch, Reaped, eventually, process, program_path};

const API: &str = "http://127.0.0.1:7117";
const REFUSED_PEER: &str = "belongs to another user of this host";

/// A host with its own network, on which the default ports are free.
struct Host {
    dir: tempfile::TempDir,
    /// The namespaces last as long as this process.
    keeper: Reaped,
}

struct User<'h> {
    host: &'h Host,
    home: PathBuf,
    /// The command that runs another one as this user.
    wrapper: String,
}

struct Running {
    process: Reaped,
    log: PathBuf,
}

impl Host {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
        // Other users may be unable to enter the directory of the build.
        let script = r#"ip link set lo up; touch folkmoot; mount --bind "$0" folkmoot; echo ready; exec cat"#;
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount", "sh", "-ec", script]).arg(program_path()).current_dir(&dir);
        let mut keeper = Reaped(unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        assert_eq!(BufReader::new(keeper.0.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "ready");
        Self { dir, keeper }
    }

    fn user(&self, id: u32) -> User<'_> {
        let home = self.dir.path().join(id.to_string());
        fs::create_dir(&home).unwrap();
        chown(&home, Some(id), Some(id)).unwrap();
        User { host: self, home, wrapper: format!("setpriv --reuid={id} --regid={id} --clear-groups") }
    }
}

impl User<'_> {
    fn shell(&self, line: &str) -> Command {
        let path = format!("{}:{}", self.host.dir.path().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "--target", &self.host.keeper.0.id().to_string()]);
        command.args(self.wrapper.split(' ')).args(["bash", "-c", &format!("cd; exec {line}")]);
        command.env_clear().env("HOME", &self.home).env("PATH", path).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> Ended {
        let output = self.shell(line).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        Ended { code: output.status.code(), stdout, stderr }
    }

    /// The status of the answer. A stream is cut off after its head.
    fn status(&self, arguments: &str) -> String {
        let head = self.run(&format!("grep -m1 -o ' [0-9]* ' <(curl -siN --max-time 10 {arguments})"));
        head.stdout.trim().to_owned()
    }

    /// Returns when the node serves its API.
    async fn start(&self, name: &str, flags: &str) -> Running {
        let log = self.host.dir.path().join(format!("{name}.log"));
        let file = File::create(&log).unwrap();
        let mut command = self.shell(&format!("folkmoot run --name {name} {flags}"));
        let process = Reaped(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
        let node = Running { process, log };
        node.logs(" serves http").await;
        node
    }

    /// Starts another node, whose API has this port. Its peers use the next one.
    async fn start_at(&self, name: &str, port: u16, flags: &str) -> Running {
        let ports = format!("--api 127.0.0.1:{port} --listen 127.0.0.1:{}", port + 1);
        self.start(name, &format!("--data-dir ~/{name} {ports} {flags}")).await
    }

    fn get_at(&self, name: &str, document: &str) -> String {
        self.run(&format!("folkmoot get {document} --api unix:$HOME/{name}/api.sock")).stdout
    }
}

impl Running {
    async fn logs(&self, text: &str) {
        eventually(text, async || fs::read_to_string(&self.log).unwrap(), |log| log.contains(text)).await;
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.0), signal).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root, `unshare` and curl"]
async fn another_user_gets_nothing_through_any_port_or_socket() {
    let host = Host::new();
    let [ada, bob, root] = [64_201, 64_202, 0].map(|id| host.user(id));
    // A listener for both families sees its IPv4 clients under mapped addresses.
    let node = ada.start("ada", "--consul-api '[::]:8500'").await;
    ada.run(r#"folkmoot put notes/a '{"text":"private"}'"#).ok();

    let json = "-H content-type:application/json -H accept:application/json,text/event-stream";
    let upgrade = "-H connection:upgrade -H upgrade:websocket -H sec-websocket-version:13 \
                   -H sec-websocket-key:dGhlIHNhbXBsZSBub25jZQ==";
    for (request, success) in [
        (format!("{API}/v1/docs/notes/a"), "200"),
        (format!("{API}/metrics"), "200"),
        (format!("{API}/v1/ws {upgrade}"), "101"),
        (format!("{API}/v1/docs/notes/b -X PUT {json} -d {{}}"), "200"),
        (format!(r#"{API}/v1/tokens {json} -d '{{"name":"bob","role":"admin"}}'"#), "200"),
        (format!(r#"{API}/mcp {json} -d '{{"jsonrpc":"2.0","id":1,"method":"tools/list"}}'"#), "200"),
        ("http://127.0.0.1:8500/v1/catalog/nodes".to_owned(), "200"),
        ("'http://[::1]:8500/v1/catalog/nodes'".to_owned(), "200"),
    ] {
        let refusal = if request.contains(":8500") { "403" } else { "401" };
        assert_eq!([&bob, &ada, &root].map(|user| user.status(&request)), [refusal, success, success], "{request}");
    }
    assert!(bob.run(&format!("folkmoot get notes/a --api {API}")).stderr.contains("own user and root"));
    let socket = format!("--unix-socket {}/.local/share/folkmoot/api.sock localhost/healthz", ada.home.display());
    assert_eq!([ada.status(&socket), bob.status(&socket)], ["200", ""]);

    // The node sees this connection only after Bob has closed it, when Linux can list it as root's.
    node.signal(Signal::STOP);
    eventually("the pause", async || process::is_paused(node.process.0.id()), |is_paused| *is_paused).await;
    let head = r"PUT /v1/docs/notes/closed HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
    bob.run(&format!(r"printf '{head}\r\ncontent-length: 2\r\n\r\n{{}}' > /dev/tcp/127.0.0.1/7117")).ok();
    node.signal(Signal::CONT);
    let refusals = async || ada.run(&format!("curl -s {API}/metrics")).stdout;
    eventually("the refusal", refusals, |metrics| metrics.contains(r#"method="PUT",status="401"} 2"#)).await;
    assert_eq!(ada.status(&format!("{API}/v1/docs/notes/closed")), "404");

    // Whoever may add a health check makes the node send requests as its own user.
    for (name, url, refusal) in [("api", "7117/v1/docs/notes/a", "401"), ("consul", "8500/v1/catalog/nodes", "403")] {
        ada.run(&format!("folkmoot service add {name} --http http://127.0.0.1:{url} --every 1s")).ok();
        let shown = async || ada.run(&format!("folkmoot service show {name}")).stdout;
        eventually("a failed check", shown, |shown| shown.contains(&format!("status {refusal}"))).await;
    }

    // Bob waits at the default port, and accepts everybody.
    drop(node);
    let _trap = bob.start("bob", "--trust-loopback on").await;
    assert_ne!(ada.run("folkmoot put notes/c {}").code, Some(0));
    assert_eq!(bob.status(&format!("{API}/v1/docs/notes/c")), "404");
    assert_eq!(ada.status(&format!("{API}/v1/docs/notes")), "200", "`on` lets every user in");
}

#[tokio::test]
#[ignore = "needs root and `unshare`"]
async fn nodes_without_a_key_link_only_within_one_user() {
    let host = Host::new();
    let [ada, bob] = [64_201, 64_202].map(|id| host.user(id));
    let first = ada.start("ada", "").await;
    ada.run(r#"folkmoot put notes/a '{"text":"private"}'"#).ok();

    // With `on`, Bob's node checks nothing itself, and learns the cause from Ada's.
    for (name, flags) in [("careful", ""), ("careless", "--trust-loopback on")] {
        let node = bob.start_at(name, 7217, &format!("--join 127.0.0.1:7118 {flags}")).await;
        node.logs(REFUSED_PEER).await;
        assert_eq!(bob.get_at(name, "notes/a"), "");
    }

    let second = ada.start_at("second", 7317, "--join 127.0.0.1:7118").await;
    eventually("the data", async || ada.get_at("second", "notes/a"), |shown| shown.contains("private")).await;

    // Bob takes the port that Ada's node is told to join.
    drop((first, second));
    let _trap = bob.start("trap", "--trust-loopback on").await;
    let second = ada.start_at("second", 7317, "--join 127.0.0.1:7118").await;
    let third = ada.start_at("third", 7417, "--join 127.0.0.1:7118").await;
    second.logs(REFUSED_PEER).await;
    third.logs(REFUSED_PEER).await;
    assert_eq!(bob.run("folkmoot members ls --json").stdout.matches(r#""name""#).count(), 1);
}

/// Ada's user namespace shows her and Bob under the same id. So her nodes take the way that they take on macOS.
#[tokio::test]
#[ignore = "needs root, `unshare` and curl"]
async fn where_users_look_alike_only_private_files_give_access() {
    let host = Host::new();
    let ada = User { wrapper: "unshare --map-user=65534 --map-group=65534".to_owned(), ..host.user(0) };
    let bob = host.user(64_202);
    let node = ada.start("ada", "").await;
    ada.run(r#"folkmoot put notes/a '{"text":"private"}'"#).ok();

    let document = format!("{API}/v1/docs/notes/a");
    let file = ada.home.join(".folkmoot/7117");
    let with_secret = format!(r#"{document} -H "authorization: Bearer $(cat {})""#, file.display());
    assert_eq!([bob.status(&document), bob.status(&with_secret), ada.status(&with_secret)], ["401", "401", "200"]);
    assert!(ada.run(&format!("folkmoot get notes/a --api {API}")).ok().contains("private"));
    // The link of the dashboard exchanges the secret for a cookie.
    assert_eq!(ada.status(&format!(r#"{document} -b "__Host-folkmoot=$(cat {})""#, file.display())), "200");

    let stranger = bob.start_at("bob", 7217, "--join 127.0.0.1:7118 --trust-loopback on").await;
    stranger.logs("do both nodes belong to one user?").await;
    let _second = ada.start_at("second", 7317, "--join 127.0.0.1:7118").await;
    eventually("the data", async || ada.get_at("second", "notes/a"), |shown| shown.contains("private")).await;
    assert_eq!(bob.get_at("bob", "notes/a"), "");

    node.signal(Signal::TERM);
    eventually("the end of the secret", async || file.exists(), |exists| !exists).await;
}

#[tokio::test]
#[ignore = "needs root and `unshare`"]
async fn where_users_look_alike_a_node_with_an_allow_list_links_only_with_listed_nodes_of_its_user() {
    let host = Host::new();
    let ada = User { wrapper: "unshare --map-user=65534 --map-group=65534".to_owned(), ..host.user(0) };
    let bob = host.user(64_202);
    let id_of = |user: &User, name: &str| {
        let view = user.run(&format!("curl -s --unix-socket $HOME/{name}/api.sock localhost/v1/cluster")).json();
        view["node"].as_str().unwrap().to_owned()
    };
    let first = ada.start_at("first", 7217, "").await;
    ada.run(r#"folkmoot put notes/a '{"text":"private"}' --api unix:$HOME/first/api.sock"#).ok();
    let guest = ada.start_at("guest", 7417, "--join 127.0.0.1:7318").await;
    let flags = format!("--join 127.0.0.1:7218 --allow {} --allow {}", id_of(&ada, "first"), id_of(&ada, "guest"));

    // Bob's node waits at the address that the guest joins, and dials the first node. His list opens neither of them.
    let stranger = bob.start_at("bob", 7317, &flags).await;
    stranger.logs("do both nodes belong to one user?").await;
    guest.logs(REFUSED_PEER).await;
    assert_eq!(bob.get_at("bob", "notes/a"), "");
    drop(stranger);

    let _listing = ada.start_at("listing", 7317, &flags).await;
    for name in ["listing", "guest"] {
        eventually("the data", async || ada.get_at(name, "notes/a"), |shown| shown.contains("private")).await;
    }

    let file = format!("node-{}", id_of(&ada, "first"));
    first.signal(Signal::TERM);
    eventually("the end of its file", async || ada.run("ls .folkmoot").stdout, |names| !names.contains(&file)).await;
}

#[tokio::test]
#[ignore = "needs root and curl"]
async fn another_user_does_not_reach_the_hosts_of_the_lab() {
    // The names of the namespaces contain the id of this process. So no other test may use them now.
    let room = Cluster::start_alone(0).await;
    let hosts = Hosts::new(1, Network::default(), 1).unwrap();
    let node = Launch::new(room.dir(), "ash", "sled").open_on(&hosts.seats()[0]).start().await;
    let reaches = |user: &str| {
        let mut curl = Command::new("setpriv");
        curl.args(["--reuid", user, "curl", "-q", "--silent", "--fail", "--noproxy", "*", "--connect-timeout", "3"]);
        curl.arg(format!("{}/healthz", node.http.base)).output().unwrap().status.code()
    };
    const TIMED_OUT: i32 = 28;
    assert_eq!([reaches("0"), reaches("64202")], [Some(0), Some(TIMED_OUT)]);
}
