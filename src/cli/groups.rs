//! The groups of commands whose subcommands come from several modules.
//!
//! A group without a doc comment takes its help from its flattened part.

use clap::{Args, Subcommand};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::shared_args::RemoteArgs;
use crate::{about, advisor, agent, bundle, capacity, conflicts, doctor, knowledge, man, policy, worker};

#[derive(Debug, Subcommand)]
pub enum Conflicts {
    #[command(flatten)]
    Own(conflicts::ConflictsCommand),
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    #[command(subcommand)]
    Advisor(advisor::AdvisorCommand),
}

pub async fn conflicts(RemoteArgs { api, command }: RemoteArgs<Conflicts>, output: Output) -> Result<(), Error> {
    match command {
        Conflicts::Own(command) => conflicts::conflicts(RemoteArgs { api, command }, output).await,
        Conflicts::Policy(command) => policy::policy(RemoteArgs { api, command }, output).await,
        Conflicts::Advisor(command) => advisor::advisor(RemoteArgs { api, command }, output).await,
    }
}

#[derive(Debug, Subcommand)]
pub enum Worker {
    #[command(flatten)]
    Own(worker::WorkerCommand),
    #[command(subcommand)]
    Capacity(capacity::CapacityCommand),
}

pub async fn worker(RemoteArgs { api, command }: RemoteArgs<Worker>, output: Output) -> Result<(), Error> {
    match command {
        Worker::Own(command) => worker::worker(RemoteArgs { api, command }, output).await,
        Worker::Capacity(command) => capacity::capacity(RemoteArgs { api, command }, output).await,
    }
}

#[derive(Debug, Subcommand)]
#[command(about = "Manage the agents of a task, and share knowledge among agents")]
pub enum Agent {
    #[command(flatten)]
    Own(agent::AgentCommand),
    #[command(subcommand)]
    Knowledge(knowledge::KnowledgeCommand),
}

pub async fn agent(RemoteArgs { api, command }: RemoteArgs<Agent>, output: Output) -> Result<(), Error> {
    match command {
        Agent::Own(command) => agent::agent(RemoteArgs { api, command }, output).await,
        Agent::Knowledge(command) => knowledge::knowledge(RemoteArgs { api, command }, output).await,
    }
}

#[derive(Debug, Subcommand)]
pub enum ConfigGroup {
    #[command(flatten)]
    Own(about::ConfigCommand),
    Completions(about::CompletionsArgs),
    Man(man::ManArgs),
}

pub fn config(command: ConfigGroup, output: Output) -> Result<(), Error> {
    match command {
        ConfigGroup::Own(command) => about::config(command, output),
        ConfigGroup::Completions(args) => about::completions(&args, output),
        ConfigGroup::Man(args) => man::man(&args, output),
    }
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Doctor {
    #[command(subcommand)]
    command: Option<bundle::BundleCommand>,
    #[command(flatten)]
    own: doctor::DoctorArgs,
}

pub async fn doctor(Doctor { command, own }: Doctor, output: Output) -> Result<(), Error> {
    match command {
        None => doctor::doctor(own, output).await,
        Some(command) => bundle::bundle(command, output).await,
    }
}
