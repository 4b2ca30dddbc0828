//! `worker drain`: keeps new work from a worker, and waits until it has none.

use std::time::Duration;

use clap::Args;
use folkmoot_client::{Client, Deadline, Failover};
use folkmoot_contract::WorkerWork;
use folkmoot_core::clock::Millis;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};

use crate::evacuation;

/// The pause between two looks at the worker. Two looks in a row must find no work, because another node may have
/// handed out work just before it learned of the drain.
const LOOK: Duration = Duration::from_secs(1);

/// Give a worker no new tasks, VMs or reservations, until you end the drain with --undo
///
/// Its tasks run to their end. Its VMs run until you migrate or stop them, or use --migrate. The worker stays drained
/// when it restarts. A drain of a host also drains the workers on it, except those that you have registered.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The worker's id
    #[arg(required_unless_present = "wait")]
    id: Option<String>,
    /// Wait until the worker has no task and no VM. With a duration, exit with 10 if that takes longer
    #[arg(long, value_name = "DURATION")]
    wait: Option<Option<String>>,
    /// Move its VMs, one at a time, each to the standby with the most room. If one has nowhere to go, nothing changes
    #[arg(long)]
    migrate: bool,
    /// End the drain, so that the worker gets new work again
    #[arg(long, conflicts_with_all = ["wait", "migrate"])]
    undo: bool,
}

pub async fn drain(args: DrainArgs, client: &Client, output: Output) -> Result<(), Error> {
    let DrainArgs { id, mut wait, migrate, undo } = args;
    // In `--wait ID`, the parser takes the id for the duration.
    let id = id.or_else(|| wait.as_mut()?.take());
    let id = id.ok_or_else(|| Error::Usage("name the worker, as in `folkmoot worker drain w1 --wait`".to_owned()))?;
    if undo {
        return output.either(&client.workers().undrain(&id).await?, || format!("worker {id} gets work again"));
    }
    let limit = wait.clone().flatten().map(|text| text.parse::<Millis>()).transpose().map_err(Error::Usage)?;
    let end = Deadline::after(limit.map_or(Duration::MAX, |limit| Duration::from_millis(limit.0)));
    let nodes = client.failover();
    let id = id.as_str();
    let moves = if migrate { evacuation::plan(client, id, output).await? } else { Vec::new() };
    let receipt = match limit {
        Some(_) => nodes.within(end, |client: Client| async move { client.workers().drain(id).await }).await?,
        None => client.workers().drain(id).await?,
    };
    for planned in &moves {
        planned.carry_out(client, end, output).await?;
    }
    if wait.is_none() {
        return output.either(&receipt, || format!("worker {id} gets no new work"));
    }
    wait_until_idle(&nodes, id, limit, end, output).await?;
    output.either(&receipt, || format!("worker {id} is drained, and has no work left"))
}

async fn wait_until_idle(
    nodes: &Failover,
    id: &str,
    limit: Option<Millis>,
    end: Deadline,
    output: Output,
) -> Result<(), Error> {
    let mut said = String::new();
    let mut was_idle = false;
    loop {
        let look = nodes.within(end, |client: Client| async move { client.workers().work(id).await });
        let obstacle = match look.await {
            Ok(WorkerWork { drained: false, stale: false, .. }) => {
                return Err(Error::Failed(format!("somebody has undrained worker {id}, so it gets new work")));
            }
            Ok(work) => obstacle(id, &work),
            Err(error) if error.is_temporary() => Some(format!("no node answers: {}", error.cause())),
            Err(error) => return Err(error.into()),
        };
        if std::mem::replace(&mut was_idle, obstacle.is_none()) && was_idle {
            return Ok(());
        }
        if let Some(obstacle) = obstacle {
            if let Some(limit) = limit.filter(|_| end.has_passed()) {
                return Err(Error::TimedOut(format!("after {limit}, {obstacle}. The worker stays drained")));
            }
            if obstacle != said {
                output.say(format!("waiting: {obstacle}"));
                said = obstacle;
            }
        }
        tokio::time::sleep(if was_idle { LOOK } else { LOOK.min(end.left()) }).await;
    }
}

/// The reason why the drain is not complete.
fn obstacle(id: &str, work: &WorkerWork) -> Option<String> {
    let tasks = many(work.tasks, "task");
    let vms = many(work.vms, "VM");
    match work {
        WorkerWork { stale: true, .. } => Some("the node reaches no quorum, or is catching up".to_owned()),
        WorkerWork { tasks: 0, vms: 0, .. } => None,
        WorkerWork { vms: 0, .. } => Some(format!("worker {id} still has {tasks}")),
        _ => Some(format!(
            "worker {id} still has {tasks} and {vms}. `folkmoot vm ls` lists the VMs, and --migrate moves \
             them. If the worker is dead, report each stop with `folkmoot vm stop --worker --token`"
        )),
    }
}
