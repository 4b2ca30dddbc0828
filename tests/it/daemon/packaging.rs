//! The features that the packages need: messages for systemd, man pages, and the check of the settings' owner.
//! `packaging/test` checks the packages themselves.

use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::{
    Cluster, LIMIT, Launch, Reaped, eventually, free_port, program, program_path, run, run_with_input, until,
};

/// Waits for a message that contains `wanted`, and returns it. Skips other messages.
async fn message(systemd: &UnixDatagram, wanted: &str) -> String {
    let mut buffer = [0; 4_096];
    let mut last = String::new();
    until(wanted, LIMIT, async || {
        while let Ok(len) = systemd.recv(&mut buffer) {
            last = String::from_utf8_lossy(&buffer[..len]).into_owned();
            if last.contains(wanted) {
                return Ok(last.clone());
            }
        }
        Err(format!("the last message was {last:?}"))
    })
    .await
}

#[tokio::test]
async fn systemd_follows_a_node_from_its_start_to_its_end() {
    let _room = Cluster::empty().await;
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_nonblocking(true).unwrap();
    let mut oak = Launch::new(dir.path(), "oak", "redb");
    let ash = Launch::new(dir.path(), "ash", "redb");
    let string = run(&["invite", "--new", &oak.listen, &ash.listen], LIMIT).await.ok().trim().to_owned();
    oak.variables = vec![("NOTIFY_SOCKET", socket.display().to_string()), ("WATCHDOG_USEC", "120000000".to_owned())];

    // With a string in --join, the program starts itself again. It must still find the socket.
    let mut oak = oak.joining(&string).start().await;
    message(&systemd, "STATUS=starting").await;
    // The start ends although the other host is missing.
    assert!(message(&systemd, "READY=1").await.starts_with("STATUS=not ready: no cluster yet"));
    assert!(message(&systemd, &ash.listen).await.ends_with("\nWATCHDOG=1\n"));

    let mut ash = ash.joining(&string).start().await;
    message(&systemd, "STATUS=ready; 2 of 2 members alive").await;
    ash.stop().await;
    message(&systemd, "STATUS=ready; 1 of 2 members alive").await;
    oak.stop().await;
    message(&systemd, "STOPPING=1").await;
    message(&systemd, "STATUS=stopped").await;

    oak.launch.store = "paper".to_owned();
    oak.launch.join.clear();
    oak.launch.refused().await.failed(2);
    message(&systemd, "STATUS=failed: --store").await;
}

#[tokio::test]
async fn commands_have_man_pages_with_their_examples() {
    let dir = tempfile::tempdir().unwrap();
    let pages = run(&["config", "man", "--json", dir.path().to_str().unwrap()], LIMIT).await.json()["pages"].clone();
    assert_eq!(pages, std::fs::read_dir(dir.path()).unwrap().count());
    let page = |name: &str| std::fs::read_to_string(dir.path().join(format!("{name}.1")));
    assert!(page("folkmoot").unwrap().contains("folkmoot\\-lock(1)"));
    assert!(page("folkmoot-lock-acquire").unwrap().contains("\\-\\-lease"));
    assert!(page("folkmoot-run").unwrap().contains(".SH EXAMPLES\n.nf\n  folkmoot run "));
    assert!(page("folkmoot-chaos-worker").is_err() && page("folkmoot-help").is_err());
    run(&["config", "man", "/dev/null/man1"], LIMIT).await.failed(2);
}

/// The unit restarts a node after the exit code 1, but not after 2. The address of a VPN can come late at a boot.
#[tokio::test]
#[ignore = "needs a host with net.ipv4.ip_nonlocal_bind = 0"]
async fn an_address_that_the_host_does_not_have_yet_is_not_a_wrong_setting() {
    assert!(std::net::TcpListener::bind("198.51.100.77:0").is_err(), "this host lets programs listen on any address");
    let dir = tempfile::tempdir().unwrap();
    let mut api = Launch::new(dir.path(), "oak", "memory");
    let mut peers = Launch::new(dir.path(), "ash", "memory");
    api.api = "198.51.100.77:7117".to_owned();
    peers.listen = "/ip4/198.51.100.77/tcp/7118".to_owned();
    for launch in [api, peers] {
        assert!(launch.refused().await.failed(1).contains("does not have the address"));
    }
}

#[tokio::test]
async fn a_node_announces_a_limited_number_of_addresses() {
    let listen = |builder: folkmoot_node::Builder, _| builder.listen("/ip4/127.0.0.1/tcp/0");
    let node = (0..64).fold(folkmoot_node::Node::builder(), listen).start().await.unwrap();
    let addresses = async || Some(node.listen_addresses().len()).filter(|count| *count >= 32).ok_or_else(String::new);
    assert_eq!(until("the addresses", LIMIT, addresses).await, 32);
    node.shutdown().await.unwrap();
}

#[tokio::test]
#[ignore = "needs root and `unshare`"]
async fn a_node_that_is_the_first_process_of_a_container_leaves_no_zombies() {
    let cluster = Cluster::empty().await;
    let api = format!("127.0.0.1:{}", free_port());
    let orphans = cluster.dir().join("orphans");
    // The orphan leaves the process group of the command, and outlives the shell.
    let check = format!("check=setsid sh -c 'sleep 0.2; echo >> {}' & sleep 0.1", orphans.display());
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child", "--mount-proc"]).arg(program_path()).arg("run");
    command.args(["--store=memory", "--listen=127.0.0.1:0", "--api", &api, "--check-commands", &check]);
    command.arg("--data-dir").arg(cluster.dir().join("node")).stdout(Stdio::null()).stderr(Stdio::null());
    let parent = Reaped(command.spawn().unwrap());
    let url = format!("http://{api}");
    let add = ["service", "add", "db", "--command", "check", "--every", "1s", "--api", &url];
    eventually("a service", async || run(&add, LIMIT).await.code, |code| *code == Some(0)).await;
    let ended = async || std::fs::read_to_string(&orphans).unwrap_or_default().lines().count();
    eventually("three orphans", ended, |count| *count >= 3).await;
    let children = |id: &str| {
        let threads = std::fs::read_dir(format!("/proc/{id}/task")).unwrap().flatten();
        String::from_iter(threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("children"))))
    };
    let node = children(&parent.0.id().to_string());
    eventually("a node without children", async || children(node.trim()), String::is_empty).await;
    let show = async || run(&["service", "show", "db", "--api", &url], LIMIT).await.stdout;
    eventually("a passed check", show, |shown| shown.contains("healthy")).await;
}

#[tokio::test]
#[ignore = "needs root and `unshare`"]
async fn a_signal_ends_a_command_that_is_the_first_process_of_a_container() {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--kill-child"]).stderr(Stdio::null());
        command
    };
    assert!(
        unshare().arg("true").status().is_ok_and(|status| status.success()),
        "this test needs root and `unshare`, to create a namespace for process ids"
    );
    // The command waits for its document.
    let mut command = unshare();
    command.args([env!("CARGO_BIN_EXE_folkmoot"), "put", "a/b", "-"]).stdin(Stdio::piped());
    let mut parent = Reaped(command.spawn().unwrap());
    let children = format!("/proc/{0}/task/{0}/children", parent.0.id());
    let status = until("the end of the command", LIMIT, async || {
        // The kernel drops a signal that comes before the handler, so repeat it.
        let child = std::fs::read_to_string(&children).ok().and_then(|text| Pid::from_raw(text.trim().parse().ok()?));
        let _ = child.map(|child| kill_process(child, Signal::TERM));
        parent.0.try_wait().unwrap().ok_or_else(String::new)
    });
    assert_eq!(status.await.code(), Some(130));
}

#[tokio::test]
#[ignore = "needs root, `unshare` and `ip`"]
async fn a_host_with_many_addresses_uses_no_mdns() {
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-ec", script]).stdin(Stdio::piped()).stdout(Stdio::null());
        command
    };
    let addresses = "ip link add d0 type veth peer name d1; ip link set lo up
        for n in $(seq 100); do echo addr add 10.96.0.$n/32 dev d0; done | ip -batch -";
    assert!(
        unshare(addresses).stderr(Stdio::null()).status().is_ok_and(|status| status.success()),
        "this test needs root, `unshare` and `ip`, to create a network namespace"
    );
    let dir = tempfile::tempdir().unwrap();
    let run = r#"exec "$0" run --exit-with-parent --config /dev/null --listen /ip4/0.0.0.0/tcp/7118 --data-dir data"#;
    let mut command = unshare(&format!("{addresses}\n{run}"));
    let log = dir.path().join("log");
    command.arg(env!("CARGO_BIN_EXE_folkmoot")).current_dir(dir.path()).stderr(std::fs::File::create(&log).unwrap());
    let node = Reaped(command.spawn().unwrap());
    eventually("the start", async || std::fs::read_to_string(&log).unwrap(), |log| log.contains("is a member")).await;
    assert!(std::fs::read_to_string(&log).unwrap().contains("too many addresses for mDNS"));
    assert!(std::fs::read_dir(format!("/proc/{}/fd", node.0.id())).unwrap().count() < 100);
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_settings_of_another_user_in_the_working_directory_are_refused() {
    assert!(rustix::process::geteuid().is_root(), "this test needs root, to give a file to another user");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("folkmoot.toml");
    std::fs::write(&file, "name = 'planted'").unwrap();
    std::os::unix::fs::chown(&file, Some(4_242), None).unwrap();
    let output = |args: [&str; 2], (name, value)| {
        let output = program().args(args).current_dir(dir.path()).env_remove("SUDO_UID").env(name, value).output();
        output.map(|output| String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()).unwrap()
    };
    assert!(output(["get", "vms/1"], ("SUDO_UID", "1000")).contains("belongs to the user with the id 4242"));
    for variable in [("SUDO_UID", "4242"), ("FOLKMOOT_CONFIG", file.to_str().unwrap())] {
        assert!(!output(["config", "show"], variable).contains("planted"));
    }
    // The name can lead to another file after its check. So the owner of the open file counts too.
    std::fs::rename(dir.path().join("folkmoot.toml"), dir.path().join("other")).unwrap();
    std::os::unix::fs::symlink("other", dir.path().join("folkmoot.toml")).unwrap();
    assert!(output(["get", "vms/1"], ("SUDO_UID", "1000")).contains("belongs to the user with the id 4242"));
}

/// After `git clone`, the file belongs to the user, although a stranger wrote it.
#[test]
fn the_settings_in_the_working_directory_choose_the_node_only_if_the_user_names_them() {
    let dir = tempfile::tempdir().unwrap();
    let stranger = std::os::unix::net::UnixListener::bind(dir.path().join("api.sock")).unwrap();
    stranger.set_nonblocking(true).unwrap();
    let put = |settings: &str, variable: Option<(&str, &str)>| {
        std::fs::write(dir.path().join("folkmoot.toml"), settings).unwrap();
        let output = program().args(["put", "a/b", "{}"]).envs(variable).current_dir(dir.path()).output();
        String::from_utf8_lossy(&output.unwrap().stderr).into_owned()
    };
    // Without the check, `data_dir = 'missing'` and `socket = 'off'` would lead to the loopback port.
    for settings in ["socket = 'api.sock'", "data_dir = '.'", "data_dir = 'missing'", "socket = 'off'"] {
        for token in [None, Some(("FOLKMOOT_TOKEN", "fmt1_ci_s3cret"))] {
            let error = put(settings, token);
            assert!(error.contains("If you trust the file"), "{settings}: {error}");
            assert!(stranger.accept().is_err());
        }
    }
    let file = dir.path().join("folkmoot.toml");
    let error = put("socket = 'named.sock'\ntrust_loopback = 'off'", Some(("FOLKMOOT_CONFIG", file.to_str().unwrap())));
    assert!(
        error.contains(&format!("unix:{}", dir.path().canonicalize().unwrap().join("named.sock").display())),
        "{error}"
    );

    // These variables were meant for another directory. They must not lead to the stranger's socket.
    let elsewhere = tempfile::tempdir().unwrap();
    let own = elsewhere.path().join("own.toml");
    std::fs::write(&own, "data_dir = '.'").unwrap();
    let own_dir = elsewhere.path().canonicalize().unwrap();
    for (variable, expected) in [
        (("FOLKMOOT_CONFIG", "folkmoot.toml"), "needs an absolute path"),
        (("FOLKMOOT_API", "unix:api.sock"), "needs an absolute path"),
        (("FOLKMOOT_CONFIG", "/missing/folkmoot.toml"), "cannot read /missing/folkmoot.toml"),
        (("FOLKMOOT_CONFIG", own.to_str().unwrap()), own_dir.to_str().unwrap()),
        (("FOLKMOOT_DATA_DIR", "."), "depends on the working directory"),
    ] {
        let error = put("socket = './api.sock'", Some(variable));
        assert!(error.contains(expected), "{variable:?}: {error}");
        assert!(stranger.accept().is_err());
    }
    // Remove the file, because the doctor refuses it. Then only the variable names the stranger's socket.
    std::fs::remove_file(&file).unwrap();
    let doctor = program().arg("doctor").env("FOLKMOOT_API", "unix:api.sock").current_dir(dir.path()).output();
    assert!(String::from_utf8_lossy(&doctor.unwrap().stdout).contains("needs an absolute path"));
    assert!(stranger.accept().is_err());
    // `run` reads its settings in the same way. It must not create a second data directory here.
    let shown = program().args(["config", "show", "--config"]).arg(&own).current_dir(dir.path()).output();
    assert!(String::from_utf8_lossy(&shown.unwrap().stdout).contains(own_dir.to_str().unwrap()));
}

#[tokio::test]
async fn a_command_does_not_try_the_default_port_if_the_settings_name_another_node() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("settings.toml");
    for (settings, code, expected) in [
        (format!("data_dir = {:?}", dir.path()), 3, "api.sock"),
        ("data-dir = '/srv/other'".to_owned(), 2, "no setting `data-dir`"),
        (format!("data_dir = {config:?}"), 3, "api.sock"),
        ("socket = 'off'\napi = '127.0.0.1:1'".to_owned(), 2, "another address"),
        ("socket = 'off'\napi = '127.0.0.2:7117'".to_owned(), 2, "another address"),
    ] {
        std::fs::write(&config, settings).unwrap();
        let variables = [("FOLKMOOT_CONFIG", config.to_str().unwrap())];
        let ended = run_with_input(&["get", "vms/1"], &variables, "", LIMIT).await;
        assert!(ended.failed(code).contains(expected), "{ended:?}");
    }
}

#[test]
fn no_command_reads_an_endless_settings_file_in_the_working_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("folkmoot.toml");
    let error = |args: [&str; 2]| {
        let output = program().args(args).env("FOLKMOOT_DATA_DIR", dir.path()).current_dir(dir.path()).output();
        String::from_utf8_lossy(&output.unwrap().stderr).into_owned()
    };
    std::os::unix::fs::symlink("/dev/zero", &file).unwrap();
    assert!(error(["config", "show"]).contains("--config"));
    assert!(error(["get", "vms/1"]).contains("api.sock"));
}

/// Every user can listen on the default port while the node is down.
#[tokio::test]
async fn a_command_does_not_try_the_loopback_port_of_a_node_that_distrusts_its_users() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("settings.toml");
    std::fs::write(&config, format!("data_dir = {:?}\ntrust_loopback = 'off'", dir.path())).unwrap();
    let ended = run_with_input(&["get", "vms/1"], &[("FOLKMOOT_CONFIG", config.to_str().unwrap())], "", LIMIT).await;
    assert!(ended.failed(3).contains("api.sock"), "{ended:?}");
}
