//! `folkmoot keys ca`: prints the certificate of the cluster's CA.

use clap::Args;
use folkmoot_client::Client;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;

/// Print the CA certificate that curl and browsers need for TLS.
///
/// The certificate authority (CA) signs the certificates of all nodes of the cluster. Its certificate is not secret.
/// This program does not need it if it has a client string.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot keys ca > ca.pem
  curl --cacert ca.pem https://10.0.0.5:7117/healthz")]
pub struct CaArgs;

pub async fn ca(client: &Client, output: Output) -> Result<(), Error> {
    let answer = client.get("/v1/ca").await?;
    let pem = String::from_utf8_lossy(&answer.body);
    match output.json {
        true => output.compact(&json!({ "certificate": pem })),
        false => output.line(Block(pem.trim_end().to_owned())),
    }
}
