//! `agent`: the agents of a task, and their messages.

use clap::{Args, Subcommand};
use folkmoot_client::AgentClient;
use folkmoot_contract::{Letter, Message, Messages};
use folkmoot_fleet::agents::{Agent, AgentChange};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, word};

use crate::ask::{Ask, KeyArg};
use crate::input;
use crate::message::say_if_dropped;

/// Manage the agents of a task, and send messages between them.
///
/// Every write of an agent is also a heartbeat. An agent that is silent for 15 s counts as gone. Messages have the same
/// order on every node. Each receiver has a mailbox of 1,000 messages. See `folkmoot message --help`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot agent join build-7 ada --role lead
  folkmoot agent set build-7 ada --state testing --data '{\"shard\":3}'
  folkmoot agent send build-7 ada 'shard 3 is red' --to bob
  folkmoot agent inbox build-7 bob  # prints a position; continue there with --since
  folkmoot agent ls build-7
  folkmoot agent heartbeat build-7 ada
  folkmoot agent leave build-7 ada")]
pub enum AgentCommand {
    /// Join a task, or come back to it
    Join {
        #[command(flatten)]
        agent: AgentArgs,
        /// The role of the agent: any text
        #[arg(long)]
        role: Option<String>,
    },
    /// Change the state, the role or the data of an agent
    Set {
        #[command(flatten)]
        agent: AgentArgs,
        /// The new state: any text
        #[arg(long)]
        state: Option<String>,
        /// The new role: any text
        #[arg(long)]
        role: Option<String>,
        /// The keys to change, as a JSON object. The value null removes a key
        #[arg(long, value_name = "JSON", default_value = "{}")]
        data: String,
    },
    /// Send a heartbeat
    Heartbeat(AgentArgs),
    /// Send a message to another agent, or to all agents of the task. This is also a heartbeat
    Send {
        /// The task
        task: String,
        /// The agent that sends the message
        from: String,
        /// The message. If it is not valid JSON, it is sent as text
        body: String,
        /// The receiver [default: all agents of the task]
        #[arg(long, value_name = "AGENT")]
        to: Option<String>,
        /// A message id that you choose. If you get no answer, you can safely send the message again with the same id
        #[arg(long)]
        id: Option<String>,
        #[command(flatten)]
        key: KeyArg,
    },
    /// List the messages for an agent, including broadcasts from other agents
    Inbox {
        #[command(flatten)]
        agent: AgentArgs,
        #[command(flatten)]
        page: PageArgs,
    },
    /// List all messages of a task
    Messages {
        /// The task
        task: String,
        #[command(flatten)]
        page: PageArgs,
    },
    /// Show an agent
    Show(AgentArgs),
    /// List the agents of a task
    Ls {
        /// The task
        task: String,
    },
    /// Leave a task
    Leave {
        #[command(flatten)]
        agent: AgentArgs,
        /// Also delete the agent and its messages
        #[arg(long)]
        forget: bool,
    },
}

#[derive(Debug, Args)]
pub struct AgentArgs {
    /// The task
    task: String,
    /// The agent
    agent: String,
}

#[derive(Debug, Args)]
pub struct PageArgs {
    /// Continue after this position. Use the position that the previous call printed
    #[arg(long, value_name = "POSITION")]
    since: Option<String>,
    /// The maximum number of messages to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u64,
}

pub async fn agent(Ask { api, command }: Ask<AgentCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let agents = client.agents();
    match command {
        AgentCommand::Join { agent: AgentArgs { task, agent }, role } => {
            output.either(&agents.join(&task, &agent, role).await?, || format!("{agent} has joined {task}"))
        }
        AgentCommand::Set { agent: AgentArgs { task, agent }, state, role, data } => {
            let change = AgentChange { state, role, data: input::fields(&data)?.into_iter().collect() };
            output.either(&agents.change(&task, &agent, &change).await?, || format!("{agent} is updated"))
        }
        AgentCommand::Heartbeat(AgentArgs { task, agent }) => {
            let receipt = agents.change(&task, &agent, &AgentChange::default()).await?;
            output.either(&receipt, || format!("{agent} is alive"))
        }
        AgentCommand::Send { task, from, body, to, id, key } => {
            let letter = Letter { to, body: input::value(&body)?, id };
            let sent = client.with_idempotency_key(key.idempotency_key).agents().send(&task, &from, &letter).await?;
            if let Some(to) = &letter.to {
                say_if_unknown(agents, &task, Some(to), output).await;
            }
            say_if_dropped(&sent.dropped, output);
            output.answer(sent, |sent| sent.id.clone())
        }
        AgentCommand::Inbox { agent: AgentArgs { task, agent }, page: PageArgs { since, limit } } => {
            let inbox = agents.inbox(&task, &agent, since, limit).await?;
            if inbox.items.is_empty() {
                say_if_unknown(agents, &task, Some(&agent), output).await;
            }
            show(&inbox, output)
        }
        AgentCommand::Messages { task, page: PageArgs { since, limit } } => {
            let messages = agents.messages(&task, since, limit).await?;
            if messages.items.is_empty() {
                say_if_unknown(agents, &task, None, output).await;
            }
            show(&messages, output)
        }
        AgentCommand::Show(AgentArgs { task, agent }) => output.pretty(&agents.get(&task, &agent).await?),
        AgentCommand::Ls { task } => {
            let table = Table::new(["AGENT", "ALIVE", "ROLE", "STATE"]).wrap(&[2, 3]).if_empty("no agents");
            output.rows(table, &agents.list(&task).await?.items, cells)
        }
        AgentCommand::Leave { agent: AgentArgs { task, agent }, forget } => {
            let (receipt, done) = match forget {
                true => (agents.forget(&task, &agent).await?, "was deleted from"),
                false => (agents.leave(&task, &agent).await?, "has left"),
            };
            output.either(&receipt, || format!("{agent} {done} {task}"))
        }
    }
}

/// Warns if the agent has not joined the task, because its name may be misspelt. If `name` is `None`, the function
/// warns about a task without agents. Neither case is an error, because an agent can join later.
async fn say_if_unknown(agents: AgentClient<'_>, task: &str, name: Option<&str>, output: Output) {
    let Ok(known) = agents.list(task).await else { return };
    if !known.items.iter().any(|known| name.is_none_or(|name| known.agent == name)) {
        let name = name.map_or_else(String::new, |name| format!(" {name}"));
        output.say(format!("no agent{name} has joined task {task} yet"));
    }
}

fn cells(agent: &Agent) -> [String; 4] {
    let [role, state] = [&agent.role, &agent.state].map(|text| text.clone().unwrap_or_default());
    [agent.agent.clone(), if agent.alive { "yes" } else { "no" }.to_owned(), role, state]
}

/// Prints one page of messages. Also prints the position from which the user can continue.
fn show(read: &Messages, output: Output) -> Result<(), Error> {
    if output.json {
        return output.compact(read);
    }
    for Message { from, to, body, .. } in &read.items {
        let body = body.as_str().map_or_else(|| body.to_string(), str::to_owned);
        output.line(format!("{from}\t{}\t{}", to.as_deref().unwrap_or("all"), word(&body)))?;
    }
    if read.dropped {
        output.say("warning: a mailbox was full, and dropped messages that you missed");
    }
    let more = if read.more { "there are more messages; " } else { "" };
    output.say(format!("{more}continue with --since {}", read.next));
    Ok(())
}
