//! `folkmoot members peers --clients`: the summary of a node's WebSockets.

use folkmoot_client::Client;
use folkmoot_contract::SocketSummary;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, bytes};

pub async fn connections(client: &Client, output: Output) -> Result<(), Error> {
    let summary: SocketSummary = client.read("/v1/ws/connections").await?;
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
    let mut table = Table::new(["WORKER", "TOKEN", "ADDRESS", "SUBSCRIPTIONS", "BACKLOG", "STALLED"]);
    for client in &summary.clients {
        table.add_row([
            if client.workers.is_empty() { "-".to_owned() } else { client.workers.join(", ") },
            client.token.as_deref().unwrap_or("-").to_owned(),
            client.address.as_deref().unwrap_or("unix").to_owned(),
            client.subscriptions.to_string(),
            client.backlog.to_string(),
            format!("{} s", client.stalled_ms / 1_000),
        ]);
    }
    if summary.clients.is_empty() { Ok(()) } else { output.table(table) }
}
