//! `agent`: the agents of a task.

use clap::{Args, Subcommand};
use folkmoot_fleet::agents::{Agent, AgentChange};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table};

use crate::input;
use crate::shared_args::RemoteArgs;

/// Manage the agents of a task.
///
/// Every write of an agent is also a heartbeat. An agent that is silent for 15 s counts as gone. The agents talk to
/// each other with `folkmoot message … --task TASK`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot agent join build-7 ada --role lead
  folkmoot agent set build-7 ada --state testing --data '{\"shard\":3}'
  folkmoot agent ls build-7
  folkmoot agent set build-7 ada  # only a heartbeat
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
    /// Change the state, the role or the data of an agent. Without options, only send a heartbeat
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

pub async fn agent(RemoteArgs { api, command }: RemoteArgs<AgentCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let agents = client.agents();
    match command {
        AgentCommand::Join { agent: AgentArgs { task, agent }, role } => {
            output.either(&agents.join(&task, &agent, role).await?, || format!("{agent} has joined {task}"))
        }
        AgentCommand::Set { agent: AgentArgs { task, agent }, state, role, data } => {
            let change = AgentChange { state, role, data: input::fields(&data)?.into_iter().collect() };
            let is_heartbeat = change.state.is_none() && change.role.is_none() && change.data.is_empty();
            let now = if is_heartbeat { "alive" } else { "updated" };
            output.either(&agents.change(&task, &agent, &change).await?, || format!("{agent} is {now}"))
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

fn cells(agent: &Agent) -> [String; 4] {
    let [role, state] = [&agent.role, &agent.state].map(|text| text.clone().unwrap_or_default());
    [agent.agent.clone(), if agent.alive { "yes" } else { "no" }.to_owned(), role, state]
}
