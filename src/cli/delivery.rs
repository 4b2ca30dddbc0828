//! `delivery`: tells whether the work of a node has reached the rest of the cluster.

use std::time::Duration;

use clap::Args;
use folkmoot_core::clock::Millis;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Text};

/// Check that this node's work has reached the cluster.
///
/// Run this before you switch off or wipe a host. The work is delivered when a majority of the voters has saved all
/// writes that the node has acknowledged so far, also before a restart, and has settled its provisional reports about
/// tasks. Otherwise the command says how much is missing and why, and exits with 12. With a client string, name the
/// node with --api.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot delivery
  folkmoot delivery --wait 10m")]
pub struct DeliveryArgs {
    /// Wait this long for the delivery, and exit with 10 if it takes longer. Later writes do not count
    #[arg(long, value_name = "DURATION")]
    wait: Option<Millis>,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn delivery(DeliveryArgs { wait, api }: DeliveryArgs, output: Output) -> Result<(), Error> {
    let client = api.client_of_one_node()?;
    let delivery = client.delivery(Duration::from_millis(wait.map_or(0, |wait| wait.0))).await?;
    if delivery.delivered {
        return output.either(&delivery, || delivery.detail.clone());
    }
    if output.json {
        output.compact(&delivery)?;
    }
    Err(match wait {
        Some(wait) if !delivery.is_final() => Error::TimedOut(format!("after {wait}, {}", delivery.detail.escaped())),
        _ => Error::Undelivered(delivery.detail),
    })
}
