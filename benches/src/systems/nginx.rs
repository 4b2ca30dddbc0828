//! Starts nginx as one process that gives a fixed answer. It shows what HTTP alone costs.

use std::path::Path;

use folkmoot_lab::processes::{spawn, until};
use folkmoot_terminal::exit::Error;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use super::servers::{READY_TIMEOUT, free_ports};
use crate::writes::{Protocol, Server};

/// Returns the process, and a client. The client sends the requests of Folkmoot, and each answer has `body_len` bytes.
pub async fn start(body_len: usize, dir: &Path) -> Result<(Child, Server), Error> {
    let (address, body) = (format!("127.0.0.1:{}", free_ports(1)?[0]), "x".repeat(body_len));
    // The default directories need root.
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path tmp;")).concat();
    let settings = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ {paths} access_log off; keepalive_requests 1000000000; default_type application/json;
                 server {{ listen {address}; return 200 {body}; }} }}"
    );
    std::fs::write(dir.join("nginx.conf"), settings)
        .map_err(|error| Error::Failed(format!("cannot write into {}: {error}", dir.display())))?;
    let mut command = Command::new("nginx");
    command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
    let child = spawn(command, "NGINX", &dir.join("nginx.log"))?;
    until("nginx accepts connections", READY_TIMEOUT, async || Ok(TcpStream::connect(&address).await.ok())).await?;
    Ok((child, Server::new("nginx", Protocol::Folkmoot, &address)))
}

pub async fn is_installed() -> bool {
    Command::new("nginx").arg("-v").output().await.is_ok()
}
