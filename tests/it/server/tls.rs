//! How clients reach the API: TLS from other hosts, the Unix socket, and client strings.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use folkmoot_contract::ClientString;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::ParsedCertificate;
use serde_json::json;

use crate::harness::files::write_private;
use crate::harness::{Cluster, Ended, Http, LIMIT, Launch, Node, eventually, run_with_input};

const USAGE: i32 = 2;
const DENIED: i32 = 6;
const EXPIRY: &str = "folkmoot_tls_certificate_expiry_timestamp_seconds";

async fn cli(args: &[&str], variables: &[(&str, &str)]) -> Ended {
    run_with_input(args, variables, "", LIMIT).await
}

/// Starts a node that listens on all addresses.
async fn open_node(launch: Launch) -> Node {
    let node = Launch { api: "0.0.0.0:0".to_owned(), ..launch }.start().await;
    assert!(!node.ready.api.contains("//127.0.0.1:"), "this host has no address besides loopback");
    node
}

/// Starts two such nodes that share a cluster key, and waits until each knows the URL of the other.
async fn keyed_pair() -> Cluster {
    let mut cluster = Cluster::empty().await;
    // A node creates a cluster key if other hosts can connect to it as peers.
    let first = Launch { listen: "/ip4/0.0.0.0/tcp/0".to_owned(), ..cluster.next("sled") };
    cluster.nodes.push(open_node(first).await);
    let second = cluster.next("sled").joining(cluster[0].cli(&["invite"]).await.ok().trim());
    cluster.nodes.push(open_node(second).await);
    cluster.all_joined().await;
    cluster.agree().await;
    cluster
}

/// The client string of a new token.
async fn printed_string(node: &Node) -> String {
    node.cli(&["token", "create", "ci", "--role", "admin"]).await.ok().trim().to_owned()
}

/// Saves the CA of `node` beside its data directory. Returns the path.
async fn save_ca(node: &Node) -> String {
    let path = node.launch.data_dir.with_extension("pem");
    fs::write(&path, node.cli(&["keys", "show", "--ca"]).await.ok()).unwrap();
    path.display().to_string()
}

/// A token for `node`.
async fn token(node: &Node) -> String {
    node.cli(&["token", "create", "ci", "--role", "admin", "--bearer"]).await.ok().trim().to_owned()
}

/// A client string for the CA in the file `ca`.
fn client_string(addresses: &[&str], token: &str, ca: &str) -> String {
    let ca = CertificateDer::from_pem_file(ca).unwrap();
    let key = ParsedCertificate::try_from(&ca).unwrap().subject_public_key_info();
    let ca = ring::digest::digest(&ring::digest::SHA256, &key).as_ref().try_into().ok();
    ClientString { addresses: addresses.iter().map(|url| url.to_string()).collect(), token: token.to_owned(), ca }
        .encode()
}

#[tokio::test]
#[ignore = "needs a network address besides loopback, and `curl`"]
async fn other_hosts_need_tls_and_verify_the_node_with_the_ca_of_any_member() {
    let cluster = keyed_pair().await;
    let node = &cluster[1];
    let url = &node.ready.api;
    let ca = save_ca(&cluster[0]).await;
    let token = token(node).await;
    assert!(url.starts_with("https://") && !url.contains("0.0.0.0"), "{url}");

    let plain = Http::new(&url.replace("https:", "http:"));
    assert!(plain.put("apps/a", json!({})).await.refused(403, "tls-required").contains("https://"));
    assert_eq!(node.http.get("/v1/docs/apps/a").await.status, 404, "the refused write was not applied");
    assert!(cli(&["status", "--api", &plain.base], &[]).await.failed(DENIED).contains("use https://"));

    let variables = [("FOLKMOOT_TOKEN", &*token), ("FOLKMOOT_CA_FILE", &ca)];
    cli(&["put", "apps/a", "{}", "--api", url], &variables).await.ok();
    assert!(cli(&["status", "--api", &plain.base], &variables).await.failed(USAGE).contains("not encrypted"));
    let curl =
        Command::new("curl").args(["-sS", "--noproxy", "*", "--cacert", &ca, &format!("{url}/healthz")]).output();
    assert_eq!(curl.as_ref().unwrap().stdout, br#"{"status":"ok"}"#, "{curl:?}");
}

#[tokio::test]
#[ignore = "needs a network address besides loopback"]
async fn a_printed_client_string_survives_the_loss_of_a_node_but_not_a_new_ca() {
    let mut cluster = keyed_pair().await;
    let old = printed_string(&cluster[0]).await;
    cli(&["put", "apps/a", "{}"], &[("FOLKMOOT_CONNECT", &old)]).await.ok();
    cluster[0].cli(&["keys", "rotate", "--ca"]).await.ok();
    assert!(cli(&["status"], &[("FOLKMOOT_CONNECT", &old)]).await.failed(DENIED).contains("keys rotate --ca"));

    let new = printed_string(&cluster[0]).await;
    let addresses = new.parse::<ClientString>().unwrap().addresses;
    assert_eq!([addresses.first(), addresses.last()], [Some(&cluster[0].ready.api), Some(&cluster[1].ready.api)]);
    cluster.agree().await;
    cluster[0].kill();
    cli(&["get", "apps/a"], &[("FOLKMOOT_CONNECT", &new)]).await.ok();
}

#[tokio::test]
#[ignore = "needs a network address besides loopback"]
async fn without_a_cluster_key_a_client_string_names_only_its_own_node() {
    let mut cluster = Cluster::start(1).await;
    let other = open_node(cluster.next("memory")).await;
    cluster.nodes.push(other);
    cluster.all_joined().await;
    cluster.agree().await;
    let string = printed_string(&cluster[0]).await;
    assert_eq!(string.parse::<ClientString>().unwrap().addresses, [cluster[0].ready.api.replace("http:", "https:")]);
    cli(&["status"], &[("FOLKMOOT_CONNECT", &string)]).await.ok();
}

#[tokio::test]
#[ignore = "needs a network address besides loopback"]
async fn an_insecure_node_accepts_plain_http_and_tls_from_other_hosts() {
    let cluster = Cluster::empty().await;
    let node = open_node(cluster.next("memory").with("--insecure")).await;
    Http::new(&node.ready.api).put("apps/a", json!({})).await.ok();
    let url = node.ready.api.replace("http:", "https:");
    cli(&["get", "apps/a", "--api", &url, "--ca-file", &save_ca(&node).await], &[]).await.ok();
}

#[tokio::test]
async fn a_client_string_reaches_only_the_cluster_of_its_ca() {
    let ours = Cluster::start(1).await;
    let theirs = Cluster::start(1).await;
    let [url, foreign] = [&ours, &theirs].map(|cluster| cluster[0].ready.api.replace("http:", "https:"));
    let ca = save_ca(&ours[0]).await;
    let token = token(&ours[0]).await;
    let string = client_string(&["https://127.0.0.1:1", &foreign, &url], &token, &ca);
    let connect = [("FOLKMOOT_CONNECT", &*string)];
    cli(&["put", "apps/a", "{}"], &connect).await.ok();
    assert_eq!(theirs[0].http.get("/v1/docs/apps/a").await.status, 404);
    let file = ours[0].launch.data_dir.with_extension("connect").display().to_string();
    fs::write(&file, format!("{string}\n")).unwrap();
    fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    assert!(cli(&["get", "apps/a", "--connect-file", &file], &[]).await.failed(6).contains("chmod 600"));
    fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
    cli(&["get", "apps/a", "--connect-file", &file], &[("FOLKMOOT_CONNECT", "ignored")]).await.ok();

    assert!(cli(&["status", "--api", &foreign], &connect).await.failed(DENIED).contains("keys rotate --ca"));
    let unknown = cli(&["status", "--api", &foreign, "--ca-file", &ca], &[]).await;
    assert!(unknown.failed(DENIED).contains("`folkmoot keys show --ca`"), "{unknown:?}");
    // A host without CA certificates can use plain HTTP and client strings.
    let bare = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "/nonexistent"), connect[0]];
    cli(&["status"], &bare).await.ok();
    cli(&["status", "--api", &ours[0].ready.api], &bare[..2]).await.ok();
    assert!(cli(&["status", "--api", &url], &bare[..2]).await.failed(1).contains("--ca-file"));
}

#[tokio::test]
async fn a_client_string_does_not_choose_the_node_of_a_command_that_acts_on_one_node() {
    let cluster = Cluster::start(1).await;
    let url = cluster[0].ready.api.replace("http:", "https:");
    let connect = [("FOLKMOOT_CONNECT", &*printed_string(&cluster[0]).await)];
    for line in [
        "members leave --yes",
        "members recover --version 1",
        "checkpoint rm --keep-last 1",
        "worker capacity give-back ash",
        "timeline export",
    ] {
        let ended = cli(&Vec::from_iter(line.split(' ')), &connect).await;
        assert!(ended.failed(USAGE).contains("Add --api") && ended.stderr.contains(&url), "{line}: {ended:?}");
    }
    assert!(cli(&["members", "leave", "--api", &url], &connect).await.failed(USAGE).contains("would remove node-0"));
}

#[tokio::test]
async fn a_secret_in_the_wrong_place_is_refused_and_not_printed() {
    let token = format!("fmt1_ci_{}", "s".repeat(43));
    let string = ClientString { addresses: vec!["https://a:1".to_owned()], token: token.clone(), ca: None }.encode();
    let key = "--tls-key=-----BEGIN PRIVATE KEY-----ssssssss";
    for (args, variable, text) in [
        (&["status", "--api", &*string][..], ("A", ""), "FOLKMOOT_CONNECT"),
        (&["status", "--api", &token], ("A", ""), "FOLKMOOT_TOKEN"),
        (&["status", "--connect-file", &string], ("A", ""), "FOLKMOOT_CONNECT"),
        (&["status", "--ca-file", &string], ("A", ""), "FOLKMOOT_CONNECT"),
        (&["status"], ("FOLKMOOT_API", &*string), "FOLKMOOT_CONNECT"),
        (&["status"], ("FOLKMOOT_TOKEN", &string), "FOLKMOOT_CONNECT"),
        (&["status"], ("FOLKMOOT_TOKEN", ""), "FOLKMOOT_TOKEN is set, but empty"),
        (&["status"], ("FOLKMOOT_CONNECT", ""), "FOLKMOOT_CONNECT is set, but empty"),
        (&["status"], ("FOLKMOOT_CONNECT", &token), "not a client string"),
        (&["status"], ("FOLKMOOT_CONNECT", &string[..60]), "damaged"),
        (&["config", "show", "--api", &string], ("A", ""), "not a secret"),
        (&["config", "show", key], ("A", ""), "not its content"),
    ] {
        let ended = cli(args, &[variable]).await;
        let words = ended.failed(USAGE);
        assert!(words.contains(text) && !words.contains("ssssssss") && !words.contains(&string[20..40]), "{words}");
    }
}

#[tokio::test]
async fn local_commands_use_the_socket_in_the_data_directory() {
    let mut cluster = Cluster::start(1).await;
    let dir = cluster[0].launch.data_dir.clone();
    let socket = dir.join("api.sock");
    let config = dir.with_extension("toml");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let local = [("FOLKMOOT_DATA_DIR", dir.to_str().unwrap())];
    cli(&["put", "apps/a", "{}"], &local).await.ok();
    cli(&["get", "apps/a", "--api", &format!("unix:{}", socket.display())], &[]).await.ok();
    fs::write(&config, format!("data_dir = {dir:?}")).unwrap();
    cli(&["get", "apps/a"], &[("FOLKMOOT_CONFIG", config.to_str().unwrap())]).await.ok();
    cli(&["get", "apps/a"], &[local[0], ("FOLKMOOT_API", "127.0.0.1:1")]).await.failed(3);

    // A second node on the same directory is refused, and leaves the socket alone.
    Launch { data_dir: dir.clone(), ..cluster.next("sled") }.refused().await.failed(DENIED);
    cli(&["get", "apps/a"], &local).await.ok();
    cluster[0].kill();
    assert!(socket.exists());
    cluster.restart(0).await;
    cli(&["get", "apps/a"], &local).await.ok();
    cluster[0].stop().await;
    assert!(!socket.exists());
}

#[tokio::test]
async fn a_node_runs_without_its_socket() {
    let cluster = Cluster::empty().await;
    let launch = cluster.next("memory");
    let deep = Launch { data_dir: launch.data_dir.with_file_name("d".repeat(120)), ..launch }.start().await;
    eventually("the warning", async || deep.stderr(), |log| log.contains("cannot serve the API on the socket")).await;
    deep.cli(&["status"]).await.ok();
    let off = cluster.next("memory").with("--socket=off").start().await;
    assert!(!off.launch.data_dir.join("api.sock").exists() && !off.stderr().contains("socket"));
}

/// Writes a certificate for `localhost` that expires when `year` starts. Returns its expiry as in the metric.
pub fn write_certificate(chain: &Path, key: &Path, year: i32) -> f64 {
    let pair = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(year, 1, 1);
    fs::write(chain, params.self_signed(&pair).unwrap().pem()).unwrap();
    write_private(key, pair.serialize_pem());
    params.not_after.unix_timestamp() as f64
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn a_node_reloads_the_certificate_of_its_operator() {
    let cluster = Cluster::empty().await;
    let launch = cluster.next("memory");
    let [chain, key, old] = ["chain", "key", "old"].map(|end| launch.data_dir.with_extension(end));
    let launch = launch.with(format!("--tls-cert={}", chain.display()));
    assert!(launch.refused().await.failed(USAGE).contains("give both"));
    let launch = launch.with(format!("--tls-key={}", key.display()));
    assert!(launch.refused().await.failed(USAGE).contains("cannot read"));

    let first = write_certificate(&chain, &key, 2100);
    fs::copy(&chain, &old).unwrap();
    let node = launch.start().await;
    let url = format!("https://localhost:{}", node.ready.api_port());
    let status = async |ca: &Path| cli(&["status", "--api", &url, "--ca-file", ca.to_str().unwrap()], &[]).await;
    assert_eq!(node.http.metric(EXPIRY).await, first);
    assert!(node.cli(&["keys", "show", "--ca"]).await.failed(4).contains("tls_cert"));
    // The file in this variable replaces the CAs of the system.
    cli(&["status", "--api", &url], &[("SSL_CERT_FILE", old.to_str().unwrap())]).await.ok();

    fs::write(&chain, "-----BEGIN CERTIFICATE-----\n").unwrap();
    let served = async || (status(&old).await.ok().to_owned(), node.stderr());
    eventually("the error in the log", served, |(_, log)| log.contains("keeps its old certificate")).await;
    let second = write_certificate(&chain, &key, 2101);
    eventually("the new certificate", async || status(&chain).await.code, |code| *code == Some(0)).await;
    assert_eq!(node.http.metric(EXPIRY).await, second);
    status(&old).await.failed(DENIED);
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: its own connections do not send the secret of the user")]
async fn byte_order_marks_hide_no_certificate_and_no_key() {
    let cluster = Cluster::empty().await;
    let [chain, key, bundle] = ["chain", "key", "bundle"].map(|name| cluster.dir().join(name));
    let from_windows = |path: &Path| format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
    write_certificate(&bundle, &cluster.dir().join("other"), 2100);
    write_certificate(&chain, &key, 2100);
    fs::write(&bundle, from_windows(&bundle) + from_windows(&chain).as_str()).unwrap();
    for path in [&chain, &key] {
        fs::write(path, from_windows(path)).unwrap();
    }
    let launch = cluster.next("memory").with(format!("--tls-cert={}", chain.display()));
    let node = launch.with(format!("--tls-key={}", key.display())).start().await;
    let url = format!("https://localhost:{}", node.ready.api_port());
    for ca in [&chain, &bundle] {
        for variable in ["FOLKMOOT_CA_FILE", "SSL_CERT_FILE"] {
            cli(&["status", "--api", &url], &[(variable, ca.to_str().unwrap())]).await.ok();
        }
    }

    fs::write(&bundle, Vec::from_iter(from_windows(&chain).encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
    let refused = cli(&["status", "--api", &url, "--ca-file", bundle.to_str().unwrap()], &[]).await;
    assert!(refused.failed(USAGE).contains("save it as UTF-8"));
}
