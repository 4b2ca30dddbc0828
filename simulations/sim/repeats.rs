//! Clients that number their increments, and repeat them. Their requests and answers get lost, come late, or reach the
//! wrong node. The nodes decide with the same code as a real node.

use std::collections::BTreeMap;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_fleet::repeats::{Admission, ClientRetention, NumberedWrite, Refusal, Ticket, plan_expiry};

use super::driver::Driver;
use super::oracle::durability::DiskEpoch;
use super::oracle::ledger::GlobalDot;
use super::oracle::repeats::{RepeatHistory, check_memory};
use super::probe::Probe;
use super::rng::Rng;
use super::workload::{COUNTER, Transaction};
use super::world::World;

/// The nodes remember few clients, so that records expire while their clients repeat.
const RETENTION: ClientRetention = ClientRetention { clients_max: 16, idle_ms: 4_000 };
const DOCUMENT: &str = "counters/numbered";

#[derive(Debug, Default)]
pub struct Repeats {
    rng: Rng,
    history: RepeatHistory,
    clients: BTreeMap<usize, Client>,
    /// Requests that the network delivers later. Nobody waits for their answers.
    delayed: Vec<Request>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Client {
    ticket: Option<Ticket>,
    unanswered: Option<Request>,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    client: usize,
    host: usize,
    ticket: Ticket,
    write: usize,
}

impl Repeats {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "repeats"), ..Self::default() }
    }

    /// Lets a client repeat its unanswered write, or begin the next one.
    pub(super) fn act(&mut self, driver: &mut Driver, home: usize, client: usize) {
        let Self { rng, delayed, .. } = self;
        if !delayed.is_empty() && rng.happens(0.05) {
            let late = delayed.swap_remove(rng.index(delayed.len()));
            self.serve_numbered(driver, late);
        }
        let state = self.clients.get(&client).copied().unwrap_or_default();
        let Some(request) =
            state.unanswered.or_else(|| self.begin_numbered(&mut driver.world, home, client, state.ticket))
        else {
            return;
        };
        let answer = match self.rng.below(100) {
            0..8 => {
                self.delayed.push(request);
                None
            }
            // A load balancer chooses the node.
            8..12 => self.serve_numbered(driver, Request { host: home, ..request }),
            12..25 => self.serve_numbered(driver, request).and(None),
            _ => self.serve_numbered(driver, request),
        };
        if let Some(Ok((dot, disk))) = answer {
            let verdict = self.history.confirmed(request.write, dot, disk);
            driver.world.record_verdict(request.host, verdict);
        }
        let repeats = matches!(answer, None | Some(Err(Refusal::CatchingUp))) && !self.rng.happens(0.01);
        let state = Client { ticket: Some(request.ticket), unanswered: repeats.then_some(request) };
        self.clients.insert(client, state);
    }

    fn begin_numbered(
        &mut self,
        world: &mut World,
        host: usize,
        client: usize,
        previous: Option<Ticket>,
    ) -> Option<Request> {
        // Some programs end, and new ones take their place.
        let previous = previous.filter(|_| !self.rng.happens(0.1));
        let ticket = Ticket::issue(world.hosts[host].replica()?, previous, self.rng.bits(), world.now(host));
        Some(Request { client, host, ticket, write: self.history.begin() })
    }

    /// Returns `None` if the node is down, or if the write is not on its disk yet.
    fn serve_numbered(
        &mut self,
        driver: &mut Driver,
        request: Request,
    ) -> Option<Result<(GlobalDot, DiskEpoch), Refusal>> {
        let Request { client, host, ticket, write } = request;
        let numbered = NumberedWrite::new("token", ticket, write as u64, String::new()).ok()?;
        let is_new = admit_numbered(&driver.world, host, &numbered)? == Ok(Admission::New);
        let replica = driver.world.hosts[host].replica()?;
        if is_new && numbered.is_of_new_client(replica) {
            let writes = plan_expiry(replica, RETENTION, driver.world.now(host));
            Self::write_for_repeater(driver, host, client, writes);
        }
        match admit_numbered(&driver.world, host, &numbered)? {
            Ok(Admission::New) => self.apply_numbered(driver, request, &numbered).and(None),
            Ok(Admission::Repeat { dot, .. }) => {
                driver.world.probes.reached(Probe::RepeatRecognised);
                let replica = driver.world.hosts[host].replica()?;
                let writer = driver.world.ledger.number(replica.state().replica_table().id(dot.slot()));
                replica.disk().durable().covers(dot).then_some(Ok(((writer, dot.seq()), driver.world.disk_epoch(host))))
            }
            Err(refusal) => {
                driver.world.probes.reached_if(Probe::RepeatExpired, refusal == Refusal::Expired);
                driver.world.probes.reached_if(Probe::RepeatOvertaken, refusal == Refusal::Overtaken);
                if refusal == Refusal::CatchingUp {
                    driver.world.probes.reached(Probe::RepeatWaits);
                    driver.locally(host, &[], |replica, now| {
                        replica.request_clock_reports(HybridTime::from_ms(now.wall_ms), now)
                    });
                }
                Some(Err(refusal))
            }
        }
    }

    fn apply_numbered(&mut self, driver: &mut Driver, request: Request, numbered: &NumberedWrite) -> Option<()> {
        let Request { client, host, ticket, write } = request;
        let world = &mut driver.world;
        let replica = world.hosts[host].replica()?;
        let is_of_new_client = numbered.is_of_new_client(replica);
        let has_restarted = Ticket::issue(replica, Some(ticket), 0, world.now(host)) != ticket;
        world.probes.reached_if(Probe::RepeatAfterRestart, has_restarted);
        let increment = Write::Upsert(vec![Edit::Incr { field: COUNTER.to_owned(), by: 1 }]);
        let record = (numbered.address().clone(), Write::Put(numbered.record("")));
        Self::write_for_repeater(driver, host, client, vec![(Address::parse(DOCUMENT).ok()?, increment), record])?;
        let world = &mut driver.world;
        let process = world.hosts[host].process.as_ref()?;
        let dot = (world.ledger.number(&process.replica.id()), process.replica.own_seq());
        let mut verdict = self.history.applied(write, ticket.client, dot, &process.shadow);
        if is_of_new_client {
            verdict = verdict.and_then(|()| check_memory(&process.replica, RETENTION.clients_max));
        }
        world.record_verdict(host, verdict);
        Some(())
    }

    /// Returns `None` if nothing was written.
    fn write_for_repeater(
        driver: &mut Driver,
        host: usize,
        client: usize,
        writes: Vec<(Address, Write)>,
    ) -> Option<()> {
        let documents: Vec<String> = writes.iter().map(|(address, _)| address.to_string()).collect();
        driver.transact(host, client, Transaction { writes, ..Transaction::default() }, &documents).then_some(())
    }

    pub(super) fn check_at_end(&mut self, world: &mut World, in_use: &[DiskEpoch]) {
        for host in world.stayers() {
            let Some(process) = &world.hosts[host].process else { continue };
            let counter = process.replica.view(DOCUMENT).and_then(|view| view.fields.get(COUNTER)?.as_u64());
            let verdict = self.history.check_counts(counter.unwrap_or(0), in_use, &process.shadow);
            world.record_verdict(host, verdict);
        }
    }
}

fn admit_numbered(world: &World, host: usize, numbered: &NumberedWrite) -> Option<Result<Admission, Refusal>> {
    let process = world.hosts[host].process.as_ref().filter(|_| world.hosts[host].is_up())?;
    Some(numbered.admit(&process.replica, (world.now_us - process.started_us) / 1_000, world.now(host)))
}
