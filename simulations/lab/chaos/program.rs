//! The user's command. One copy runs for each node.
//!
//! Each copy has a guard (`guards/guard.rs`). The guard ends all processes of the copy when this process
//! ends, even after `kill -9`.

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::Millis;
use folkmoot_guards::guard;
use folkmoot_guards::protocol::{Assignment, Channel, Ending, Order, Report};
use folkmoot_node::runtime::huge_pages;
use folkmoot_sim::node_name;
use folkmoot_sim::trace::{Entry, What};
use folkmoot_system::descendants::with_variables;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::process::Child;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::chaos::timeline::{entry, progress};
use crate::chaos::verdict::Verdict;
use crate::driver::NodeInfo;

/// The variable that gives the command the name of its node.
pub const NODE_VARIABLE: &str = "FOLKMOOT_NODE";
/// These variables belong to the user's real cluster. A test must not reach that cluster.
const CREDENTIALS: [&str; 4] = ["FOLKMOOT_CONNECT", "FOLKMOOT_TOKEN", "FOLKMOOT_CA_FILE", "FOLKMOOT_JOIN_FILE"];
/// The time that a script gets to end, without `--wait`.
const WAIT_DEFAULT: Duration = Duration::from_secs(30);
/// A copy must end within this time after SIGTERM.
const STOP_TIME: Duration = Duration::from_secs(10);
/// The time between SIGTERM and SIGKILL if the run is interrupted.
const GRACE: Duration = Duration::from_secs(2);
/// A longer line of output is shown as several lines.
const LINE_BYTES_MAX: u64 = 4 << 10;
/// The report page has this many lines of each copy. The terminal shows all lines.
const PAGE_LINES_MAX: usize = 1_000;
/// A verdict repeats this many lines of a copy that failed.
const LAST_LINES_MAX: usize = 8;

#[derive(Debug)]
pub struct Program {
    words: Vec<OsString>,
    start: Instant,
    output: Output,
    copies: BTreeMap<usize, Instance>,
    tasks: JoinSet<()>,
}

/// The copy of one node.
#[derive(Debug)]
struct Instance {
    orders: mpsc::Sender<Order>,
    /// How and when the copy has ended.
    ended: watch::Receiver<Option<(Ending, Duration)>>,
    lines: Arc<Mutex<Lines>>,
    /// True if the copy still ran when it got SIGTERM.
    is_terminated: bool,
    /// Set if the copy had to end by itself within this time, and did not.
    overdue: Option<Duration>,
}

#[derive(Debug, Default)]
struct Lines {
    count: usize,
    first: Vec<Entry>,
    last: VecDeque<String>,
}

impl Program {
    /// All times count from `start`.
    pub fn new(words: &[OsString], start: Instant, output: Output) -> Self {
        Self { words: words.to_vec(), start, output, copies: BTreeMap::new(), tasks: JoinSet::new() }
    }

    /// Starts the copy of a node. Returns the process of its guard.
    pub async fn start(&mut self, info: &NodeInfo) -> Result<Child, Error> {
        let node = info.index;
        let api = info.client.api();
        let failed = |error| Error::Failed(format!("cannot start the command: {error}"));
        let (process, mut guard, printed) = start_guard(node, api, &info.join_address()).map_err(failed)?;
        guard.send(&Assignment { command: self.words.clone(), vm: None }).await;
        let (orders, received) = mpsc::channel(1);
        let (ends, ended) = watch::channel(None);
        let lines = Arc::<Mutex<Lines>>::default();
        let start = self.start;
        let output = self.output;
        let shown = self.tasks.spawn(show(printed, node, lines.clone(), start, output));
        let api = api.to_owned();
        self.tasks.spawn(async move {
            let ending = follow(guard, received).await;
            if ending == Ending::GuardDied {
                kill_orphans(node, &api);
            }
            let at = start.elapsed();
            // The pipe may still hold the last lines.
            let _ = timeout(GRACE, async {
                while !shown.is_finished() {
                    sleep(Duration::from_millis(5)).await;
                }
            })
            .await;
            output.say(progress(at, &format!("the command of {} {}", node_name(node), in_words(&ending))));
            ends.send_replace(Some((ending, at)));
        });
        self.copies.insert(node, Instance { orders, ended, lines, is_terminated: false, overdue: None });
        Ok(process)
    }

    /// Sends a signal to all processes of a copy.
    pub async fn signal(&mut self, node: usize, signal: Signal) {
        let Some(copy) = self.copies.get_mut(&node).filter(|copy| copy.runs()) else { return };
        copy.is_terminated |= signal == Signal::TERM;
        // An error means that the copy has just ended.
        let _ = copy.orders.send(Order::Signal(signal.as_raw())).await;
    }

    /// Stops the copy of a node that leaves. The copy may need its node until it has ended.
    pub async fn end(&mut self, node: usize) {
        self.signal(node, Signal::TERM).await;
        if let Some(copy) = self.copies.get_mut(&node) {
            let _ = timeout(STOP_TIME, copy.ended.wait_for(Option::is_some)).await;
        }
    }

    pub fn runs(&self) -> bool {
        self.copies.values().any(Instance::runs)
    }

    pub fn runs_at(&self, node: usize) -> bool {
        self.copies.get(&node).is_some_and(Instance::runs)
    }

    /// Returns the time that the copies get to end by themselves. `None` for a worker that never ends. If one copy has
    /// ended with success, the command is a script. Then a copy that does not end hangs.
    pub fn time_to_end(&self, wait: Option<Duration>) -> Option<Duration> {
        let is_done = |copy: &Instance| !copy.is_terminated && copy.ending() == Some(Ending::Exited(0));
        wait.or(self.copies.values().any(is_done).then_some(WAIT_DEFAULT))
    }

    /// Ends all copies. A copy that still runs has failed if it had the time `waited` to end by itself.
    pub async fn stop(&mut self, waited: Option<Duration>) {
        if self.runs() {
            let words = match waited {
                Some(_) => "stopping the command, which has not ended in time",
                None => "stopping the command with SIGTERM. If it must end by itself, add --wait 30s",
            };
            self.output.say(progress(self.start.elapsed(), words));
        }
        for node in Vec::from_iter(self.copies.keys().copied()) {
            self.copies.entry(node).and_modify(|copy| copy.overdue = waited.filter(|_| copy.runs()));
            self.signal(node, Signal::TERM).await;
        }
        let deadline = Instant::now() + STOP_TIME;
        for copy in self.copies.values_mut() {
            if timeout_at(deadline, copy.ended.wait_for(Option::is_some)).await.is_err() {
                // The guard kills at once if its deadline is long over.
                let _ = copy.orders.send(Order::StopAt(Duration::ZERO)).await;
                let _ = timeout(STOP_TIME, copy.ended.wait_for(Option::is_some)).await;
            }
        }
    }

    /// Judges how the copies have ended. Call this after [`Program::stop`].
    pub fn verdict(&self) -> Verdict {
        let wrong = self.copies.iter().filter_map(|(node, copy)| {
            let lines = copy.lines.lock();
            let last: String = lines.last.iter().map(|line| format!("\n  | {line}")).collect();
            Some(format!("the command of {} {}{last}", node_name(*node), copy.failure()?))
        });
        Verdict::new("the command succeeds", self.copies.len(), wrong.collect())
    }

    /// The output and the end of each copy, for the report page.
    pub fn entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (node, copy) in &self.copies {
            entries.extend(copy.lines.lock().first.iter().cloned());
            if let Some((ending, at)) = &*copy.ended.borrow() {
                let what = if copy.failure().is_some() { What::Alert } else { What::Event };
                entries.push(entry(at.as_micros() as u64, *node, what, format!("the command {}", in_words(ending))));
            }
        }
        entries
    }
}

impl Instance {
    fn runs(&self) -> bool {
        self.ended.borrow().is_none()
    }

    fn ending(&self) -> Option<Ending> {
        self.ended.borrow().clone().map(|(ending, _)| ending)
    }

    fn failure(&self) -> Option<String> {
        const TERM: u8 = Signal::TERM.as_raw() as u8;
        if let Some(waited) = self.overdue {
            let waited = Millis(waited.as_millis() as u64);
            return Some(format!("hangs: it has not ended {waited} after the last fault. --wait sets this time"));
        }
        match self.ending().unwrap_or(Ending::Stopped) {
            Ending::Exited(0) => None,
            // A shell reports a signal as 128 plus its number.
            Ending::Signalled(TERM) | Ending::Exited(143) if self.is_terminated => None,
            Ending::Stopped => Some(format!("hangs: it has not ended {} s after SIGTERM", STOP_TIME.as_secs())),
            ending => Some(in_words(&ending)),
        }
    }
}

fn in_words(ending: &Ending) -> String {
    match ending {
        Ending::Exited(code) => format!("ended with exit code {code}"),
        Ending::Signalled(15) => "was ended by SIGTERM".to_owned(),
        Ending::Signalled(number) => format!("was ended by signal {number}"),
        Ending::Stopped => "was killed".to_owned(),
        Ending::Unusable { cause, .. } => format!("did not start: {cause}"),
        Ending::NotStarted => "did not start".to_owned(),
        Ending::GuardDied => format!("lost its parent, the process `{}`", guard::NAME),
    }
}

/// Returns the guard, the channel to it, and the pipe with the stdout and the stderr of the command.
fn start_guard(node: usize, api: &str, join: &str) -> io::Result<(Child, Channel, pipe::Receiver)> {
    let (reader, writer) = io::pipe()?;
    let (mut command, channel) = guard::command(File::open("/dev/null")?.into(), None, GRACE)?;
    for variable in CREDENTIALS {
        command.env_remove(variable);
    }
    // Python would keep its output until the end, and lose it at SIGTERM.
    command.env("FOLKMOOT_API", api).env(NODE_VARIABLE, node_name(node)).env("PYTHONUNBUFFERED", "1");
    command.env("FOLKMOOT_JOIN", join);
    command.process_group(0).stdout(writer.try_clone()?).stderr(writer);
    let process = huge_pages::with_original_setting(|| command.spawn())?;
    Ok((process, channel, pipe::Receiver::from_owned_fd(reader.into())?))
}

/// Passes orders to the guard. Returns when no process of the copy is left.
async fn follow(mut guard: Channel, mut orders: mpsc::Receiver<Order>) -> Ending {
    loop {
        tokio::select! {
            report = guard.receive::<Report>() => match report {
                Some(Report::Starting | Report::Started(_) | Report::Stuck) => {}
                Some(Report::Ended { ending, .. }) => return ending,
                None => return Ending::GuardDied,
            },
            Some(order) = orders.recv() => guard.send(&order).await,
        }
    }
}

/// Prints each line with the name of the node, and keeps some lines.
async fn show(printed: pipe::Receiver, node: usize, lines: Arc<Mutex<Lines>>, start: Instant, output: Output) {
    let mut printed = BufReader::new(printed);
    let mut bytes = Vec::new();
    while (&mut printed).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes).await.is_ok_and(|read| read > 0) {
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        let at = start.elapsed();
        bytes.clear();
        output.say(progress(at, &format!("{} | {line}", node_name(node))));
        lines.lock().keep(at, node, line);
        // A command that prints without a pause must not delay the faults.
        tokio::task::yield_now().await;
    }
}

impl Lines {
    fn keep(&mut self, at: Duration, node: usize, line: String) {
        self.count += 1;
        if self.count <= PAGE_LINES_MAX + 1 {
            let text = match self.count <= PAGE_LINES_MAX {
                true => format!("the command prints: {line}"),
                false => "the command prints more lines, which this page leaves out".to_owned(),
            };
            self.first.push(entry(at.as_micros() as u64, node, What::Event, text));
        }
        if self.last.len() == LAST_LINES_MAX {
            self.last.pop_front();
        }
        self.last.push_back(line);
    }
}

/// The guards of all copies. They outlive a run that is interrupted.
#[derive(Debug, Default)]
pub struct Guards(Mutex<Vec<Child>>);

impl Guards {
    pub fn add(&self, guard: Child) {
        let mut guards = self.0.lock();
        guards.retain_mut(|guard| matches!(guard.try_wait(), Ok(None)));
        guards.push(guard);
    }

    /// Waits until no process of a copy is left. Call this after the run has ended, or was dropped.
    pub async fn wait(self) {
        let deadline = Instant::now() + STOP_TIME;
        for mut guard in self.0.into_inner() {
            let _ = timeout_at(deadline, guard.wait()).await;
        }
    }
}

/// Kills what a dead guard has left. Only the processes of its copy have this address.
fn kill_orphans(node: usize, api: &str) {
    let ids = with_variables(&[("FOLKMOOT_API", api.to_owned()), (NODE_VARIABLE, node_name(node))]);
    for id in ids.iter().filter_map(|id| Pid::from_raw(id.parse().ok()?)) {
        let _ = kill_process(id, Signal::KILL);
    }
}
