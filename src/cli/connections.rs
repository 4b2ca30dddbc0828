//! `folkmoot connections`: the summary of a node's WebSockets.

use clap::Args;
use folkmoot_contract::SocketSummary;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, bytes};

/// Count the WebSocket connections and subscriptions of this node.
///
/// Also shows how many clients are slow, why connections have ended, and the numbers for each token.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot connections
  folkmoot connections --json")]
pub struct ConnectionsArgs {
    #[command(flatten)]
    api: ApiArg,
}

pub async fn connections(args: ConnectionsArgs, output: Output) -> Result<(), Error> {
    let summary: SocketSummary = args.api.client()?.read("/v1/ws/connections").await?;
    if output.json {
        return output.compact(&summary);
    }
    output.line(format!("connections: {} of at most {}", summary.connections, summary.connections_max))?;
    output.line(format!("subscriptions: {} of at most {}", summary.subscriptions, summary.subscriptions_max))?;
    output.line(format!("connections that wait for an acknowledgement: {}", summary.waiting))?;
    output.line(format!("memory of large unsent events: {}", bytes(summary.reserved_bytes)))?;
    output.line(format!("events sent: {}", summary.events))?;
    for (reason, count) in &summary.closed {
        output.line(format!("closed ({reason}): {count}"))?;
    }
    let mut table = Table::new(["TOKEN", "CONNECTIONS", "SUBSCRIPTIONS"]);
    for token in &summary.tokens {
        table.add_row([token.id.clone(), token.connections.to_string(), token.subscriptions.to_string()]);
    }
    if summary.tokens.is_empty() { Ok(()) } else { output.table(table) }
}
