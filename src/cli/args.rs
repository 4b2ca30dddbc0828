//! Defines the commands, and calls the function of the chosen command.

use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use folkmoot_guards::guard;
use folkmoot_lab::{chaos, cluster, demo, sim};
use folkmoot_node::runtime::huge_pages;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::log;
use folkmoot_terminal::output::{Block, Output};
use folkmoot_terminal::signals::end_at_signal_in_container;
use futures::FutureExt;
use futures::future::LocalBoxFuture;

use crate::overview::Layout;
use crate::shared_args::RemoteArgs;
use crate::{
    about, cache, checkpoint, config, flags, groups, history, keys, lock, ls, mcp, members, message, nearest,
    partition, read, run as node, schema, secrets, service, status, task, template, token, top, transfer, usage, vm,
    watch, write,
};

const AFTER: &str = "\
`folkmoot COMMAND --help` explains a command and shows examples. In a group,
`ls` lists, `show` describes one item, and `rm` removes it. With --json, a list
is one object per line, and a report such as `status`, `alerts` or `doctor` is
one object. The flags --api, --connect-file and --ca-file choose the node. They
can stand before or after the command.

The name of a document is collection/id, as in vms/vm-1. An id can contain
slashes. DOCUMENTS is one name, a collection (vms), all names below a slash
(config/app/), or a pattern in which a star stands for any text ('vms/eu-*').
'=NAME' is one document, even if it has a star or ends with a slash.

A value on the command line is read as JSON if it is valid JSON, else
as text. A value that begins with `{`, `[{`, `[[` or `[\"` must be valid JSON.
A DURATION has a unit: 500ms, 30s, 10m, 2h or 7d. A TIME is a point in time:
14:03, yesterday, or 2h for two hours ago. Data goes to stdout, messages to
stderr. With --json, an error is one object on the last line of stderr.

Exit codes:
  0 success           5 conflict or unmet condition   9   a test found a fault
  1 failure           6 denied, or held by another    10  --wait has run out
  2 wrong usage       7 no quorum                     11  the task has failed
  3 no node answers   8 damaged data                  12  not delivered
  4 not found                                         141 stdout was closed

Start here:
  folkmoot demo  # start three nodes and split their network, in 10 s
  folkmoot run   # run a node on this host
  folkmoot put vms/vm-1 '{\"power_state\":\"running\"}'
  folkmoot incr vms/vm-1 restarts
  folkmoot watch";

/// A replicated state store for fleets.
///
/// Run a node on every worker host. Each node keeps all documents, and answers reads and writes without asking other
/// nodes. The nodes exchange their changes until all have the same state.
#[derive(Debug, Parser)]
#[command(
    name = "folkmoot",
    version,
    arrange_commands(),
    after_long_help = AFTER,
    max_term_width = 110,
    arg_required_else_help = true
)]
pub struct Cli {
    /// Print data and errors as JSON
    #[arg(long, global = true, help_heading = "Global")]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(Box<node::RunArgs>),
    Invite(keys::InviteArgs),
    Keys(RemoteArgs<keys::KeysCommand>),
    Demo(demo::DemoArgs),
    Cluster(cluster::ClusterArgs),
    /// Show the cluster as this node sees it.
    ///
    /// Shows the state of each member, and how many of this node's writes the member has. Also shows digests, the
    /// amount of data, firing alerts, and whether the network is split.
    Status(ApiArg),
    Delivery(super::delivery::DeliveryArgs),
    Alerts(super::alerts::AlertsArgs),
    Top(top::TopArgs),
    Doctor(Box<groups::Doctor>),
    Get(read::GetArgs),
    Ls(ls::LsArgs),
    Nearest(nearest::NearestArgs),
    Put(write::PutArgs),
    Patch(write::PatchArgs),
    /// Delete documents.
    ///
    /// While the history has a document of your own collections, `folkmoot restore` can bring it back, but without the
    /// fields that a quorum decides and those that have no history. It cannot bring back a task.
    Rm(super::rm::RmArgs),
    Incr(write::IncrArgs),
    #[command(subcommand)]
    Set(write::SetCommand),
    Watch(watch::WatchArgs),
    Schema(RemoteArgs<schema::SchemaCommand>),
    History(Box<history::HistoryArgs>),
    Restore(history::RestoreArgs),
    Timeline(Box<super::audit::TimelineArgs>),
    Conflicts(RemoteArgs<groups::Conflicts>),
    Lock(RemoteArgs<lock::LockCommand>),
    Vm(RemoteArgs<vm::VmCommand>),
    Task(RemoteArgs<task::TaskCommand>),
    Queue(RemoteArgs<task::QueueCommand>),
    Worker(RemoteArgs<groups::Worker>),
    Service(RemoteArgs<service::ServiceCommand>),
    Template(template::TemplateArgs),
    Agent(RemoteArgs<groups::Agent>),
    Mcp(mcp::McpArgs),
    Message(RemoteArgs<message::MessageCommand>),
    Partition(RemoteArgs<partition::PartitionCommand>),
    Cache(RemoteArgs<cache::CacheCommand>),
    Members(RemoteArgs<members::MembersCommand>),
    Token(RemoteArgs<token::TokenCommand>),
    Checkpoint(RemoteArgs<checkpoint::CheckpointCommand>),
    Export(transfer::ExportArgs),
    Import(super::import::ImportArgs),
    Sim(sim::SimArgs),
    Chaos(chaos::ChaosArgs),
    #[command(hide = true)]
    ChaosWorker(chaos::WorkerArgs),
    #[command(hide = true)]
    Guard(guard::GuardArgs),
    #[command(subcommand)]
    Config(groups::ConfigGroup),
    /// `folkmoot --version --json`
    #[command(skip)]
    Version,
}

/// Runs the program: parses the command line, runs the command, and prints errors to stderr.
pub fn main() -> ExitCode {
    huge_pages::suspend();
    folkmoot_terminal::local::set_setting_keys(crate::settings::keys());
    let program = flags::with_checked_paths(Cli::command());
    let arguments = flags::move_behind_command(&program, std::env::args_os());
    let texts = || Vec::from_iter(arguments.iter().map(|argument| argument.to_string_lossy().into_owned()));
    let is_node = arguments.get(1).is_some_and(|command| command == "run");
    let fail = |json: bool, error: &Error, message: Block| {
        // If `run` has failed before it had its settings, it has not chosen the format of its log yet.
        if is_node {
            log::choose_json(config::asks_for_json_log(&texts()));
        }
        Output { json }.say_failure(error, message);
    };
    let cli = match program.try_get_matches_from(&arguments).and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        // The error quotes the arguments. A script may have taken them from a document, so `say` escapes control
        // characters.
        Err(error) if error.use_stderr() => {
            let arguments = texts();
            let text = usage::explain(&Cli::command(), &error, &arguments);
            let text = secrets::hide_in_usage_error(&text, arguments.into_iter());
            let error = Error::Usage(text.strip_prefix("error: ").unwrap_or(&text).to_owned());
            fail(flags::asks_for_json(std::env::args_os()), &error, Block(text));
            return ExitCode::from(2);
        }
        Err(version) if version.kind() == ErrorKind::DisplayVersion && std::env::args_os().any(|it| it == "--json") => {
            Cli { json: true, command: Command::Version }
        }
        Err(help) => help.exit(),
    };
    // The stderr of a node is its log, whose format is a setting.
    let json = cli.json && !is_node;
    let Err(error) = run(cli) else { return ExitCode::SUCCESS };
    match error {
        Error::PipeClosed => {}
        Error::Exited(_) if !json => {}
        _ => fail(json, &error, error.message()),
    }
    ExitCode::from(error.code())
}

fn run(cli: Cli) -> Result<(), Error> {
    if let Command::Run(args) = &cli.command {
        args.settings.hide_from_process_list()?;
    }
    // Each running task has a guard, and each VM has supervisors. They must not start a thread for each core.
    let runtime = match cli.command {
        Command::Guard(_) | Command::Vm(_) => tokio::runtime::Builder::new_current_thread().enable_all().build(),
        _ => tokio::runtime::Builder::new_multi_thread().enable_all().build(),
    };
    let runtime = runtime.map_err(|error| Error::Failed(format!("cannot start the runtime: {error}")))?;
    runtime.spawn(huge_pages::resume_when_large());
    let outcome = runtime.block_on(dispatch(cli.command, Output { json: cli.json }));
    // A thread that waits for a hung disk must not keep the process alive.
    runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    outcome
}

async fn dispatch(command: Command, output: Output) -> Result<(), Error> {
    let is_supervisor = matches!(&command, Command::Vm(args) if args.command.is_supervisor());
    if !is_supervisor
        && !matches!(
            command,
            Command::Run(_)
                | Command::Cluster(_)
                | Command::Demo(_)
                | Command::Top(_)
                | Command::Chaos(_)
                | Command::Sim(_)
                | Command::Template(_)
                | Command::Lock(RemoteArgs { command: lock::LockCommand::Run(_), .. })
                | Command::Queue(RemoteArgs { command: task::QueueCommand::Work(_), .. })
        )
    {
        end_at_signal_in_container()?;
    }
    // These commands refuse an unknown variable themselves, or their parent has already warned of it.
    if !matches!(
        command,
        Command::Run(_) | Command::Config(_) | Command::Doctor(_) | Command::Guard(_) | Command::ChaosWorker(_)
    ) {
        config::warnings_about(&config::environment()).into_iter().for_each(|warning| output.say(warning));
    }
    match start(command, output).await {
        Ok(()) => Ok(()),
        Err(error) => Err(cluster::with_advice(error).await),
    }
}

/// Each future is boxed. One future for all commands would contain the state and the drop code of each.
fn start(command: Command, output: Output) -> LocalBoxFuture<'static, Result<(), Error>> {
    match command {
        Command::Run(args) => node::run(*args, output).boxed_local(),
        Command::Invite(args) => keys::invite(args, output).boxed_local(),
        Command::Keys(args) => keys::keys(args, output).boxed_local(),
        Command::Cluster(args) => cluster::cluster(args, config::flag_of_setting, output).boxed_local(),
        Command::Demo(args) => demo::demo(args, output).boxed_local(),
        Command::Alerts(args) => super::alerts::alerts(args, output).boxed_local(),
        Command::Status(args) => status::status(args, output).boxed_local(),
        Command::Delivery(args) => super::delivery::delivery(args, output).boxed_local(),
        Command::Top(args) => top::top(args, output).boxed_local(),
        Command::Doctor(args) => groups::doctor(*args, output).boxed_local(),
        Command::Get(args) => read::get(args, output).boxed_local(),
        Command::Nearest(args) => nearest::nearest(args, output).boxed_local(),
        Command::Ls(args) => ls::ls(args, output).boxed_local(),
        Command::Put(args) => write::put(args, output).boxed_local(),
        Command::Patch(args) => write::patch(args, output).boxed_local(),
        Command::Rm(args) => super::rm::rm(args, output).boxed_local(),
        Command::Incr(args) => write::incr(args, output).boxed_local(),
        Command::Set(write::SetCommand::Add(args)) => write::add(args, output).boxed_local(),
        Command::Set(write::SetCommand::Rm(args)) => write::remove(args, output).boxed_local(),
        Command::Watch(args) => watch::watch(args, output).boxed_local(),
        Command::Schema(args) => schema::schema(args, output).boxed_local(),
        Command::History(args) => history::history(*args, output).boxed_local(),
        Command::Timeline(args) => super::audit::timeline(*args, output).boxed_local(),
        Command::Restore(args) => history::restore(args, output).boxed_local(),
        Command::Conflicts(args) => groups::conflicts(args, output).boxed_local(),
        Command::Lock(args) => lock::lock(args, output).boxed_local(),
        Command::Vm(args) => vm::vm(args, output).boxed_local(),
        Command::Task(args) => task::task(args, output).boxed_local(),
        Command::Queue(args) => task::queue(args, output).boxed_local(),
        Command::Worker(args) => groups::worker(args, output).boxed_local(),
        Command::Service(args) => service::service(args, output).boxed_local(),
        Command::Template(args) => template::template(args, output).boxed_local(),
        Command::Agent(args) => groups::agent(args, output).boxed_local(),
        Command::Mcp(args) => mcp::mcp(args, output).boxed_local(),
        Command::Message(args) => message::message(args, output).boxed_local(),
        Command::Partition(args) => partition::partition(args, output).boxed_local(),
        Command::Cache(args) => cache::cache(args, output).boxed_local(),
        Command::Members(args) => members::members(args, output).boxed_local(),
        Command::Token(args) => token::token(args, output).boxed_local(),
        Command::Checkpoint(args) => checkpoint::checkpoint(args, output).boxed_local(),
        Command::Export(args) => transfer::export(args, output).boxed_local(),
        Command::Import(args) => super::import::import(args, output).boxed_local(),
        Command::Chaos(args) => chaos::chaos(args, output).boxed_local(),
        Command::ChaosWorker(args) => chaos::worker(args).boxed_local(),
        Command::Guard(args) => guard::guard(args).boxed_local(),
        Command::Sim(args) => sim::sim(args, output).boxed_local(),
        Command::Config(command) => async move { groups::config(command, output) }.boxed_local(),
        Command::Version => async move { about::version(output) }.boxed_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_json_flag_works_before_and_after_the_command() {
        for line in [["folkmoot", "--json", "status"], ["folkmoot", "status", "--json"]] {
            assert!(Cli::try_parse_from(line).unwrap().json);
        }
    }

    #[test]
    fn a_bad_address_or_durability_is_a_usage_error() {
        let code = |words: &str| {
            let parsed = Cli::try_parse_from(["folkmoot"].into_iter().chain(words.split(' ')));
            parsed.map_or_else(|error| error.exit_code(), |_| 0)
        };
        assert_eq!(code("get Vms/x"), 2);
        for bad in ["replicas:0", "replicas:", "disk"] {
            assert_eq!(code(&format!("rm vms/x --durability {bad}")), 2, "{bad}");
        }
        for good in ["replicas:3", "memory"] {
            assert_eq!(code(&format!("rm vms/x --durability {good}")), 0, "{good}");
        }
        assert_eq!(code("incr workers/w n -4"), 0);
    }
}
