//! An address that nobody has named is used only if it belongs to a trusted user.

use std::io::Read;
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::process::Command;

use folkmoot_client::{Client, Error, Target};

use super::python::passes;
use crate::harness::Cluster;

fn client_of(user: u32, address: String) -> Client {
    let target = Target { addresses: vec![address], token: Some("fmt1_ci_s3cret".to_owned()), ..Target::default() };
    Client::of_owners(&target, Some(vec![user])).unwrap()
}

async fn assert_refused(address: String) {
    let own = rustix::process::geteuid().as_raw();
    let error = client_of(own + 1, address).get("/healthz").await.unwrap_err();
    assert!(matches!(error, Error::Untrusted { .. }), "{error}");
    assert!(error.to_string().contains(&format!("id {own}")) && error.to_string().contains("--api"), "{error}");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it finds the user of a connection")]
async fn the_port_of_another_user_gets_no_byte() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    assert_refused(listener.local_addr().unwrap().to_string()).await;
    assert_eq!(listener.accept().unwrap().0.read(&mut [0]).unwrap(), 0);

    let cluster = Cluster::start(1).await;
    let target = Target { addresses: vec![cluster[0].ready.api.clone()], ..Target::default() };
    let own = vec![rustix::process::geteuid().as_raw()];
    Client::of_owners(&target, Some(own)).unwrap().get("/healthz").await.unwrap();
}

#[tokio::test]
async fn the_socket_of_another_user_gets_no_byte() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let listener = UnixListener::bind(&path).unwrap();
    assert_refused(format!("unix:{}", path.display())).await;
    assert_eq!(listener.accept().unwrap().0.read(&mut [0]).unwrap(), 0);
}

#[tokio::test]
#[ignore = "needs root, `unshare`, Python, Node and the packages of .ci/install"]
async fn commands_and_clients_send_nothing_to_a_stranger_at_the_default_address() {
    passes(Command::new("unshare").args(["--net", "--mount", "python3", "-B", "clients/conformance/strangers.py"]))
        .await;
}
