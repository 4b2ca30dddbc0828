//! The arguments of `folkmoot mcp`, and the server on stdin and stdout.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_mcp::{Call, MEMORY_DEFAULT, Server};
use folkmoot_node::SessionToken;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::Relay;
use rmcp::ServiceExt;
use rmcp::service::ServerInitializeError;
use tokio::sync::watch;

use super::gateway::OverHttp;
use super::stdio::Stdio;
use super::{launch, transfer};
use crate::input;

/// The time for giving back the leases of an agent. An MCP client kills its server a few seconds after it has left.
const GIVE_BACK_TIME: Duration = Duration::from_secs(3);

/// Give AI agents a shared memory, tasks, locks and messages.
///
/// Without a subcommand, this is a server of the Model Context Protocol (MCP) on stdin and stdout. Your MCP client
/// starts it. It uses your node on this host. If none runs, it starts one, which keeps running in the background. Other
/// users of the host need a token for that node.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Add this line to the mcpServers of your client:
  \"memory\": { \"command\": \"folkmoot\", \"args\": [\"mcp\"] }

Examples:
  folkmoot mcp import memory.jsonl        # add the file of the reference memory server
  folkmoot mcp export                     # print the memory
  folkmoot mcp --memory project-x export  # print a separate memory
  folkmoot mcp stop                       # stop the node that this command has started")]
pub struct McpArgs {
    /// The collection of the knowledge graph. Choose another one to keep the memory of a project separate
    #[arg(long, value_name = "NAME", default_value = MEMORY_DEFAULT, value_parser = input::collection, global = true)]
    memory: String,
    #[command(flatten)]
    api: ApiArg,
    #[command(subcommand)]
    command: Option<McpCommand>,
}

#[derive(Debug, Subcommand)]
enum McpCommand {
    /// Add the entities and relations of a file to the memory. You can safely repeat this
    Import {
        /// The file of the reference memory server, or the result of the tool read_graph
        file: PathBuf,
    },
    /// Print the memory as JSON lines, in the format of the reference memory server
    Export,
    /// Stop the node that `folkmoot mcp` has started. Its data stays
    Stop,
    /// Leave the session of the caller, and run a node
    #[command(hide = true)]
    Detach { log: PathBuf },
}

pub async fn mcp(McpArgs { memory, api, command }: McpArgs, output: Output) -> Result<(), Error> {
    let (on_close, closed) = watch::channel(false);
    let connect = async || OverHttp::connect(api.clone(), closed.clone(), output).await.map(Arc::new);
    match command {
        None => serve(Server::new(connect().await?, &memory).connected(), on_close, output).await,
        Some(McpCommand::Import { file }) => {
            let graph = transfer::read(&file)?;
            transfer::import(&Call::new(connect().await?, &memory, SessionToken::default()), graph, output).await
        }
        Some(McpCommand::Export) => {
            transfer::export(&Call::new(connect().await?, &memory, SessionToken::default()), output).await
        }
        Some(McpCommand::Stop) => {
            api.refuse_flags()?;
            launch::stop(output).await
        }
        Some(McpCommand::Detach { log }) => Err(launch::detach(&log)),
    }
}

/// Serves until the client closes stdin, or until a signal comes. Then frees the agent's tasks and locks.
async fn serve(server: Server, on_close: watch::Sender<bool>, output: Output) -> Result<(), Error> {
    if std::io::stdin().is_terminal() {
        output.say("waiting for an MCP client on stdin. Press Ctrl-C to stop. See `folkmoot mcp --help`");
    }
    let mut signals = Relay::listen()?;
    let stdio = Stdio::open(on_close.clone(), output);
    let serving = async {
        match server.clone().serve(stdio).await {
            Ok(running) => running.waiting().await.map(drop).map_err(|error| Error::Failed(error.to_string())),
            Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
            Err(error) => Err(Error::Failed(format!("the client did not begin an MCP conversation: {error}"))),
        }
    };
    let outcome = tokio::select! {
        outcome = serving => outcome,
        _ = signals.end() => Ok(()),
    };
    on_close.send_replace(true);
    if tokio::time::timeout(GIVE_BACK_TIME, server.disconnect()).await.is_err() {
        output.say("cannot give back the agent's tasks and locks: they become free when their leases end");
    }
    outcome
}
