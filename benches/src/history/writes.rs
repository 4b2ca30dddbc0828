//! Measures durable writes with and without history, and the size of the archive.

use std::path::Path;
use std::time::Duration;

use folkmoot_lab::processes::{Plan, Process, stop_nodes};
use folkmoot_terminal::output::Output;

use super::Measured;
use crate::measurement::{Measurement, Target};
use crate::writes::{KEYS, Protocol, Server};

/// A `put` writes its one field, and the existence of the document.
const OPS_PER_WRITE: u64 = 2;

pub async fn measure(dir: &Path, rounds: u64, writes: u64, output: Output) -> Measured<Vec<Measurement>> {
    let (mut processes, mut servers) = (Vec::new(), Vec::new());
    for history in ["off", "on"] {
        let flags = vec![format!("--history={history}")];
        let plan = Plan { names: vec![history.into()], dir: dir.into(), flags, ..Plan::default() };
        let process = Process::start(&plan, 0, None).await?;
        let mut server = Server::new(&format!("history {history}"), Protocol::Folkmoot, &process.ready.api);
        take_turn(&mut server, 64, KEYS.min(writes), &mut (0, Duration::ZERO)).await?;
        servers.push(server);
        processes.push(process);
    }
    let mut figures = Vec::new();
    for (clients, name) in [(1, "durable writes, 1 client"), (64, "durable writes, 64 clients")] {
        // The archive works in bursts. A total includes them, but a median would hide them.
        let mut totals = [(0, Duration::ZERO); 2];
        for round in 0..rounds as usize {
            output.say(format!("{name}: round {} of {rounds}", round + 1));
            for index in [round % 2, (round + 1) % 2] {
                take_turn(&mut servers[index], clients, writes, &mut totals[index]).await?;
            }
        }
        let [off, on] =
            [0, 1].map(|n| Measurement::rate(format!("{name}, {}", servers[n].name), totals[n].0, totals[n].1));
        let slower =
            Measurement::once(format!("{name}: slower with history"), 100.0 * (1.0 - on.value / off.value), "%");
        figures.extend([off, on, slower.with_target(Target::AtMost(10.0))]);
    }
    stop_nodes(processes).await?;
    figures.push(archive_size("puts of 100 bytes", &dir.join("on"), servers[1].written * OPS_PER_WRITE)?);
    Ok(figures)
}

/// Makes at least `writes` writes. Adds their number and their time to `total`.
async fn take_turn(server: &mut Server, clients: usize, writes: u64, total: &mut (u64, Duration)) -> Measured<()> {
    let end = server.written + writes;
    while server.written < end {
        let (times, took) = server.load(clients, Duration::from_millis(250)).await?;
        *total = (total.0 + times.len() as u64, total.1 + took);
    }
    Ok(())
}

/// Measures the archive of a node that has stopped.
pub fn archive_size(workload: &str, data_dir: &Path, ops: u64) -> Measured<Measurement> {
    let sizes = data_dir.join("history").read_dir()?.map(|entry| Ok(entry?.metadata()?.len()));
    let bytes = sizes.sum::<Measured<u64>>()?;
    let name = format!("archive for a million ops, {workload}");
    Ok(Measurement { samples: ops, ..Measurement::once(name, bytes as f64 / ops as f64, "MB") })
}
