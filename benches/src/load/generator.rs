//! Sends writes and reads on a schedule. It shares the processors with the nodes, so it is only one thread.
//!
//! It does not use Tokio, whose timers can be a millisecond late. That is more than a write takes.

use std::collections::VecDeque;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_system::sockets::Poller;
use folkmoot_terminal::exit::Error;

use super::latency::{Latencies, Recent};
use super::ledger::Ledger;
use super::nodes::NODES;
use super::wire::{Answer, Connection};

pub const WRITE: &str = "write";
pub const REFUSED_WRITE: &str = "refused write";
pub const READ: &str = "read";

const TEXT_BYTES: usize = 100;
/// Each text is a random slice of a pool with this many random letters. So the history cannot compress the texts much.
const LETTERS: usize = 1 << 20;
/// The reads of all nodes together, in each phase.
const READS_PER_S: f64 = 100.0;
const READ_CONNECTIONS: usize = 16;
/// After the end of a phase, the generator waits this long for answers.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(10);

/// The times at which requests are sent. A rate counts the requests per second to all nodes together.
#[derive(Debug, Clone, Copy)]
pub enum Pace {
    /// A closed loop: each connection sends its next request when it gets an answer.
    Closed,
    /// An open loop: requests are due at even intervals. A latency counts from the due time, so it includes the wait
    /// for a free connection.
    Open(f64),
    /// Like `Open`, for a rate that the nodes cannot serve. A latency starts when the request is sent. A request is not
    /// sent if it finds no free connection by the end of the phase.
    Flood(f64),
}

#[derive(Debug, Clone, Copy)]
pub struct Phase {
    pub pace: Pace,
    /// The connections for writes to each node.
    pub connections: usize,
    pub length: Duration,
    /// Without reads, the phase creates the documents: it ends early after one write to each.
    pub has_reads: bool,
}

#[derive(Debug, Default)]
pub struct LoadOutcome {
    pub latencies: Latencies,
    pub writes_sent: u64,
    /// Writes that got no clear answer, and reads that failed.
    pub failed_writes: u64,
    pub failed_reads: u64,
    pub first_failure: Option<String>,
    /// The time from the first request to the last answer.
    pub took: Duration,
}

#[derive(Debug, Clone)]
pub struct Generator {
    /// The address of each node's API, without `http://`.
    pub addresses: Vec<String>,
    pub ledger: Arc<Ledger>,
    pub recent: Arc<Recent>,
}

impl Generator {
    pub async fn run(&self, phase: Phase) -> Result<LoadOutcome, Error> {
        let generator = self.clone();
        let (done, outcome) = tokio::sync::oneshot::channel();
        // A runtime would wait for a blocking task, so Ctrl-C could not end the command.
        std::thread::spawn(move || done.send(Run::new(generator, phase).and_then(Run::finish)));
        let outcome = outcome.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        outcome.map_err(|error| {
            Error::Failed(format!("cannot use a connection to a node: {error}. Check `ulimit -n` and --connections"))
        })
    }
}

/// The writes or the reads of one node.
struct Lane {
    node: usize,
    writes: bool,
    pace: Pace,
    sent: u64,
    sent_max: u64,
    /// The connections take turns, so that the node closes none of them as idle.
    free: VecDeque<usize>,
}

impl Lane {
    /// The due time of the next request, from the start of the phase. `None` if the lane cannot send it.
    fn due(&self, now: Duration, length: Duration) -> Option<Duration> {
        let nth = |per_s: f64| {
            // The nodes take turns. Reads have an offset, so that they do not coincide with writes.
            let turn = (self.sent * NODES as u64 + self.node as u64) as f64 + if self.writes { 0.0 } else { 0.5 };
            Duration::from_secs_f64(turn / per_s)
        };
        let due = match self.pace {
            // The thread may not run at all during a very short phase.
            Pace::Closed if self.sent == 0 => Duration::ZERO,
            Pace::Closed => now,
            Pace::Open(per_s) => nth(per_s),
            Pace::Flood(per_s) => nth(per_s).max(now),
        };
        (due < length && self.sent < self.sent_max && !self.free.is_empty()).then_some(due)
    }
}

struct Slot {
    connection: Connection,
    lane: usize,
    /// The due time and the document of the request that waits for its answer.
    request: Option<(Duration, usize)>,
}

struct Run {
    generator: Generator,
    length: Duration,
    poller: Poller,
    lanes: Vec<Lane>,
    slots: Vec<Slot>,
    waiting: usize,
    letters: String,
    start: Instant,
    outcome: LoadOutcome,
}

impl Run {
    fn new(generator: Generator, phase: Phase) -> io::Result<Self> {
        let poller = Poller::new()?;
        let mut lanes = Vec::new();
        let mut slots = Vec::new();
        let reads = phase.has_reads.then_some((false, Pace::Open(READS_PER_S), READ_CONNECTIONS));
        let sent_max = if phase.has_reads { u64::MAX } else { (generator.ledger.documents() / NODES) as u64 };
        for (writes, pace, connections) in reads.into_iter().chain([(true, phase.pace, phase.connections)]) {
            for (node, address) in generator.addresses.iter().enumerate() {
                let free = slots.len()..slots.len() + connections;
                for slot in free.clone() {
                    slots.push(Slot { connection: connect(&poller, address, slot)?, lane: lanes.len(), request: None });
                }
                lanes.push(Lane { node, writes, pace, sent: 0, sent_max, free: free.collect() });
            }
        }
        let mut random = vec![0_u8; LETTERS];
        rand::fill(&mut random[..]);
        let letters = random.into_iter().map(|byte| char::from(b'a' + byte % 26)).collect();
        let length = phase.length;
        let outcome = LoadOutcome::default();
        Ok(Self { generator, length, poller, lanes, slots, waiting: 0, letters, start: Instant::now(), outcome })
    }

    fn finish(mut self) -> io::Result<LoadOutcome> {
        let mut ready = Vec::new();
        let mut scratch = vec![0; 4 << 10];
        let end = self.length + DRAIN_TIME_MAX;
        while self.start.elapsed() < end {
            let next = self.send_due()?;
            if next.is_none() && self.waiting == 0 {
                break;
            }
            let wait = next.unwrap_or(end).saturating_sub(self.start.elapsed());
            self.poller.wait(self.slots.iter().map(|slot| slot.connection.stream.as_fd()), wait, &mut ready)?;
            for slot in ready.drain(..) {
                match self.slots[slot].connection.receive(&mut scratch) {
                    Ok(answer) => answer.into_iter().for_each(|answer| self.on_answer(slot, answer)),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => self.on_broken(slot, &error)?,
                }
            }
        }
        self.outcome.took = self.start.elapsed();
        (0..self.slots.len()).for_each(|slot| self.on_answer(slot, Answer::Unclear("no answer came".to_owned())));
        Ok(self.outcome)
    }

    /// Sends at most one request of each lane, so that no lane delays the others. Returns the next due time.
    fn send_due(&mut self) -> io::Result<Option<Duration>> {
        let now = self.start.elapsed();
        for lane in 0..self.lanes.len() {
            if let Some(due) = self.lanes[lane].due(now, self.length).filter(|due| *due <= now) {
                self.send(lane, due)?;
            }
        }
        Ok(self.lanes.iter().filter_map(|lane| lane.due(now, self.length)).min())
    }

    fn send(&mut self, lane: usize, due: Duration) -> io::Result<()> {
        let lane = &mut self.lanes[lane];
        let Some(slot) = lane.free.pop_front() else { return Ok(()) };
        // Each node has its own documents, so the writes cause no conflicts.
        let document = lane.sent as usize % (self.generator.ledger.documents() / NODES) * NODES + lane.node;
        let Slot { connection, request, .. } = &mut self.slots[slot];
        *request = Some((due, document));
        lane.sent += 1;
        self.waiting += 1;
        self.outcome.writes_sent += u64::from(lane.writes);
        let sent = match lane.writes {
            true => {
                connection.write(document, &self.letters[rand::random_range(0..LETTERS - TEXT_BYTES)..][..TEXT_BYTES])
            }
            false => connection.read(document),
        };
        sent.or_else(|error| self.on_broken(slot, &error))
    }

    fn on_answer(&mut self, slot: usize, answer: Answer) {
        let Some((due, document)) = self.slots[slot].request.take() else { return };
        let lane = &mut self.lanes[self.slots[slot].lane];
        let latency = self.start.elapsed().saturating_sub(due);
        lane.free.push_back(slot);
        self.waiting -= 1;
        let kind = match (lane.writes, answer) {
            (true, Answer::Success) => {
                self.generator.ledger.on_acknowledged(document);
                WRITE
            }
            (true, Answer::Busy) => REFUSED_WRITE,
            (false, Answer::Success) => READ,
            (writes, failure) => {
                if writes {
                    self.generator.ledger.on_unknown(document);
                }
                *(if writes { &mut self.outcome.failed_writes } else { &mut self.outcome.failed_reads }) += 1;
                self.outcome.first_failure.get_or_insert_with(|| format!("{failure:?}"));
                return;
            }
        };
        self.outcome.latencies.add(kind, latency);
        self.generator.recent.lock().add(kind, latency);
    }

    fn on_broken(&mut self, slot: usize, error: &io::Error) -> io::Result<()> {
        self.on_answer(slot, Answer::Unclear(error.to_string()));
        let address = &self.generator.addresses[self.lanes[self.slots[slot].lane].node];
        self.slots[slot].connection = connect(&self.poller, address, slot)?;
        Ok(())
    }
}

fn connect(poller: &Poller, address: &str, slot: usize) -> io::Result<Connection> {
    let connection = Connection::open(address)?;
    poller.add(connection.stream.as_fd(), slot)?;
    Ok(connection)
}
