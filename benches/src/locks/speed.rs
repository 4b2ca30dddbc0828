//! Measures how long each service needs for one lock, and how many decisions it makes per second. Also measures one
//! sync of the disk that all services use.

use std::path::Path;
use std::time::{Duration, Instant};

use folkmoot_lab::processes::spawn_all;
use folkmoot_terminal::exit::Error;

use super::CLIENTS;
use super::rows::{DISK, SYNC};
use super::service::{Kind, Service};
use crate::measurement::Measurement;
use crate::sync;

/// Runs one round: takes each measurement at all services in turn.
pub async fn measure(
    services: &[Service],
    dir: &Path,
    round: u64,
    samples: u64,
    length: Duration,
) -> Result<Vec<(&'static str, Measurement)>, Error> {
    let mut figures = vec![(DISK, Measurement::times(SYNC, &sync::append(dir, 4 << 10, samples)?))];
    // Each round begins with a different service.
    let turn = || services.iter().cycle().skip(round as usize % services.len()).take(services.len());
    for service in turn() {
        figures.push((service.name(), acquire_new(service, round * samples, samples).await?));
    }
    for service in turn() {
        figures.push((service.name(), acquire_again(service, samples).await?));
    }
    // Both kinds of etcd locks renew their lease in the same way, so measure only one kind.
    for service in turn().filter(|service| service.kind != Kind::EtcdTxn) {
        figures.push((service.name(), renew(service, samples).await?));
    }
    for service in turn() {
        figures.push((service.name(), decide(service, length).await?));
    }
    Ok(figures)
}

/// Acquires locks that were never used. Their names are numbered, starting at `first`.
async fn acquire_new(service: &Service, first: u64, samples: u64) -> Result<Measurement, Error> {
    let mut times = Vec::new();
    for n in first..first + samples {
        let name = format!("cold-{n}");
        let before = Instant::now();
        service.acquire(&name).await?;
        times.push(before.elapsed());
    }
    Ok(Measurement::times("lock acquire, new", &times))
}

/// Acquires a lock that was just released at the same node.
async fn acquire_again(service: &Service, samples: u64) -> Result<Measurement, Error> {
    let mut times = Vec::new();
    let mut held = service.acquire("warm").await?;
    for _ in 0..samples {
        service.release(&held).await?;
        let before = Instant::now();
        held = service.acquire("warm").await?;
        times.push(before.elapsed());
    }
    service.release(&held).await?;
    Ok(Measurement::times("lock acquire, just released", &times))
}

async fn renew(service: &Service, samples: u64) -> Result<Measurement, Error> {
    let mut times = Vec::new();
    let held = service.acquire("renewed").await?;
    for _ in 0..samples {
        let before = Instant::now();
        service.renew(&held).await?;
        times.push(before.elapsed());
    }
    service.release(&held).await?;
    Ok(Measurement::times("lock renew", &times))
}

/// Measures the decisions per second at one node. Each client acquires and releases its own lock in a loop. Each
/// acquisition and each release counts as one decision.
async fn decide(service: &Service, length: Duration) -> Result<Measurement, Error> {
    let start = Instant::now();
    let client = |n| {
        let service = service.clone();
        async move {
            let (name, mut decided) = (format!("own-{n}"), 0);
            while start.elapsed() < length {
                let held = service.acquire(&name).await?;
                service.release(&held).await?;
                decided += 2;
            }
            Ok(decided)
        }
    };
    let decided = spawn_all((0..CLIENTS).map(client)).await?.into_iter().sum();
    Ok(Measurement::rate(format!("decisions, {CLIENTS} clients"), decided, start.elapsed()))
}
