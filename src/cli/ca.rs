//! `folkmoot keys show --ca`: prints the certificate of the cluster's CA.

use folkmoot_client::Client;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use serde_json::json;

pub async fn ca(client: &Client, output: Output) -> Result<(), Error> {
    let answer = client.get("/v1/ca").await?;
    let pem = String::from_utf8_lossy(&answer.body);
    match output.json {
        true => output.compact(&json!({ "certificate": pem })),
        false => output.line(Block(pem.trim_end().to_owned())),
    }
}
