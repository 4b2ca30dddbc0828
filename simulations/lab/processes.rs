//! Starts nodes as child processes of this executable. They run on the loopback interface, or in network
//! namespaces. [`crate::driver`] makes a cluster of them.
//!
//! Each node watches its stdin. When this process ends, the kernel closes that pipe, and the node ends too. Each node
//! has its own process group. So Ctrl-C reaches only this process, which then shuts the nodes down cleanly.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_client::view::ClusterView;
use folkmoot_node::runtime::huge_pages;
use folkmoot_node::runtime::startup::Ready;
use folkmoot_system::process::Process as Usage;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::on_off;
use folkmoot_terminal::signals::{Signals, stopped};
use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, sleep, timeout, timeout_at};

const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// A node must stop within this time after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const READY_LINE_BYTES_MAX: u64 = 64 << 10;
const LOG_TAIL_BYTES_MAX: u64 = 8 << 10;
const LOG_TAIL_LINES_MAX: usize = 12;

/// Names the file with the faults of a node's links. A node of an older version would refuse an unknown flag, and an
/// unknown variable with the prefix `FOLKMOOT_`.
pub const FAULTS_FILE_VARIABLE: &str = "CHAOS_FAULTS_FILE";

/// The settings for starting the node processes.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    pub names: Vec<String>,
    /// Holds one data dir and one log for each node.
    pub dir: PathBuf,
    /// Node i serves its API on port `base_port + 2i`, and listens for peers on the next port. With `None`, the
    /// operating system chooses free ports.
    pub base_port: Option<u16>,
    pub store: Option<String>,
    pub chaos: bool,
    pub host_report: bool,
    /// The program of the nodes. With `None`, it is this executable.
    pub program: Option<PathBuf>,
    /// Further flags for `folkmoot run`.
    pub flags: Vec<String>,
    /// Further flags for single nodes, each with the index of its node.
    pub node_flags: Vec<(usize, String)>,
    /// The namespace of each node. The list is empty if all nodes run on loopback.
    pub seats: Vec<HostNetwork>,
    /// The node that creates the cluster.
    pub founder: usize,
    pub guests: Guests,
}

/// Whether the nodes of other programs take part in the faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Guests {
    /// No other program brings a node.
    #[default]
    None,
    /// A fault can name a guest.
    ByName,
    /// A guest stands for the node through which it came: it has the same cuts and delays, and its work is recorded.
    AsTheirHosts,
}

impl Plan {
    /// False if the node's own flags keep it from becoming a voter.
    pub fn may_vote(&self, node: usize) -> bool {
        let abstains = |flag: &str| flag.strip_prefix("--vote=").is_some_and(|value| on_off(value) == Ok(false));
        !self.flags_of(node).any(|flag| flag == "--ephemeral" || abstains(flag))
    }

    fn flags_of(&self, node: usize) -> impl Iterator<Item = &str> {
        self.node_flags.iter().filter(move |(index, _)| *index == node).map(|(_, flag)| flag.as_str())
    }
}

/// A network namespace and the address that a node has in it.
#[derive(Debug, Clone)]
pub struct HostNetwork {
    pub namespace: String,
    pub address: String,
}

/// The settings that differ between the starts of a node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Launch {
    pub join: Option<String>,
    /// The ports for the API and for peers. They replace those of the plan.
    pub ports: Option<[u16; 2]>,
    pub faults_file: Option<PathBuf>,
}

/// A running node process.
#[derive(Debug)]
pub struct Process {
    pub name: String,
    pub ready: Ready,
    pub client: Client,
    child: Child,
    log: PathBuf,
}

/// Stops nodes with SIGTERM, also paused ones. Fails if a node had to be killed.
pub async fn stop_nodes(mut nodes: Vec<Process>) -> Result<(), Error> {
    nodes.iter().for_each(|node| node.signal(Signal::CONT));
    let killed = stop(nodes.iter_mut().map(|node| &mut node.child).collect()).await;
    match killed.iter().map(|index| nodes[*index].name.as_str()).collect::<Vec<_>>() {
        killed if killed.is_empty() => Ok(()),
        killed => Err(Error::Failed(format!("did not stop within 10 s and were killed: {}", killed.join(", ")))),
    }
}

/// Adds up all the series of one counter in a Prometheus text page.
pub fn sum_of(page: &str, counter: &str) -> Option<u64> {
    let is_it = |line: &&str| line.strip_prefix(counter).is_some_and(|rest| rest.starts_with(['{', ' ']));
    let values = page.lines().filter(is_it).filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    values.map(|value| value as u64).reduce(|sum, value| sum + value)
}

/// True if each view shows at least `nodes` live members, and no member is missing.
pub fn all_connected(views: &[ClusterView], nodes: usize) -> bool {
    views.iter().all(|view| view.alive() >= nodes && !view.partitioned)
}

/// The polling interval. It is short enough to measure how fast nodes converge, but puts little load on them.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// Calls `ask` until it returns an answer. `what` describes the expected state, for the timeout error.
pub async fn until<T>(
    what: &str,
    limit: Duration,
    mut ask: impl AsyncFnMut() -> Result<Option<T>, Error>,
) -> Result<T, Error> {
    let start = Instant::now();
    loop {
        if let Some(answer) = ask().await? {
            return Ok(answer);
        }
        if start.elapsed() > limit {
            return Err(Error::Failed(format!("not reached within {} s: {what}", limit.as_secs())));
        }
        sleep(POLL).await;
    }
}

/// Runs `work` until it is done, or until a signal comes. A signal drops `work`, which kills the processes that it
/// started.
pub async fn until_signal<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        done = work => done,
        () = signals.end() => Err(stopped()),
    }
}

/// A cluster has at most this many voters.
const VOTERS_MAX: usize = 5;
/// Members become voters within seconds. A busy machine takes longer.
const VOTERS_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the cluster has chosen all its voters, and every node knows them. With fewer voters, the smaller side of
/// a partition could have a quorum.
pub async fn wait_for_voters(clients: &[Client]) -> Result<(), Error> {
    wait_for_voters_with(clients, clients.len(), |voters, expected| voters == expected).await
}

/// `is_enough` gets the number of voters, and the number that `eligible` nodes choose.
pub(crate) async fn wait_for_voters_with(
    clients: &[Client],
    eligible: usize,
    is_enough: fn(usize, usize) -> bool,
) -> Result<(), Error> {
    let nodes = eligible.min(VOTERS_MAX);
    let expected = nodes.saturating_sub(usize::from(nodes.is_multiple_of(2)));
    until(&format!("{expected} voters that all nodes know"), VOTERS_TIMEOUT, async || {
        let known = join_all(clients.iter().map(|client| client.members().voters())).await;
        let ready =
            known.iter().flatten().filter(|it| is_enough(it.voters.len(), expected) && !it.changing && it.quorum);
        Ok((ready.count() == clients.len()).then_some(()))
    })
    .await
}

impl Process {
    /// Starts node `index` and waits until it is ready.
    pub(crate) async fn launch(plan: &Plan, index: usize, launch: Launch) -> Result<Self, Error> {
        let name = plan.names[index].clone();
        let log = plan.dir.join(format!("{name}.log"));
        let program = plan.program.clone().map_or_else(program, Ok)?;
        let mut command = match plan.seats.get(index) {
            None => Command::new(program),
            Some(seat) => {
                // `ip netns exec` replaces itself with the program. So the process id stays the same.
                let mut inside = Command::new("ip");
                inside.args(["netns", "exec", &seat.namespace]).arg(program);
                inside
            }
        };
        command.args(arguments(plan, index, &launch)?).stdout(Stdio::piped());
        command.envs(launch.faults_file.map(|file| (FAULTS_FILE_VARIABLE, file)));
        let mut child = spawn(command, "FOLKMOOT_", &log)?;
        let stdout = child.stdout.take();
        let died = |cause: &str| Error::Failed(format!("{name} {cause}. The end of its log:\n{}", log_tail(&log)));
        let ready = match timeout(READY_TIMEOUT, ready_line(stdout)).await {
            Ok(ready) => ready.map_err(|cause| died(&cause))?,
            Err(_) => return Err(died(&format!("was not ready within {} s", READY_TIMEOUT.as_secs()))),
        };
        let client = Client::new(&ready.api)?;
        Ok(Self { name, ready, client, child, log })
    }

    /// The exit status and the last messages of a process that has ended.
    pub fn ended(&mut self) -> Option<(ExitStatus, String)> {
        let status = self.child.try_wait().ok()??;
        Some((status, log_tail(&self.log)))
    }

    /// The process id, or `None` after the exit of the process was detected.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    pub fn signal(&self, number: Signal) {
        signal(&self.child, number);
    }

    /// Kills the process and waits until it is gone.
    pub async fn kill(mut self) {
        let _ = self.child.kill().await;
    }
}

/// The path of this executable.
pub fn program() -> Result<PathBuf, Error> {
    std::env::current_exe().map_err(|error| Error::Failed(format!("cannot find this program: {error}")))
}

/// Starts a child process that is killed when its handle is dropped. After `kill -9` of this process, the child ends
/// only if it watches its parent.
///
/// The child's stderr goes to `log`. The child inherits no environment variables with the prefix `settings`, so only
/// its arguments configure it.
pub fn spawn(mut command: Command, settings: &str, log: &Path) -> Result<Child, Error> {
    for (variable, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with(settings)) {
        command.env_remove(variable);
    }
    let mut started = || {
        let messages = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::piped()).stderr(messages).process_group(0).kill_on_drop(true);
        huge_pages::with_original_setting(|| command.spawn())
    };
    started().map_err(|error| Error::Failed(format!("cannot start a process that logs to {}: {error}", log.display())))
}

/// See [`Usage::resident_bytes`].
pub fn resident_bytes(id: u32) -> Option<u64> {
    Usage::of(id).resident_bytes()
}

/// See [`Usage::allocated_bytes`].
pub fn allocated_bytes(id: u32) -> Option<u64> {
    Usage::of(id).allocated_bytes()
}

/// See [`Usage::processor_s`].
pub fn processor_s(id: u32) -> Option<f64> {
    Usage::of(id).processor_s()
}

/// The space that the files take on the disk. A file that vanishes meanwhile does not count.
pub fn disk_bytes(dir: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_dir() => disk_bytes(&entry.path()),
        file => file.map_or(0, |file| file.blocks() * 512),
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(bytes).sum()
}

pub fn signal(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // An error means that the child has just ended.
        let _ = kill_process(pid, signal);
    }
}

/// Sends SIGTERM to all children, and SIGKILL after ten seconds. Returns the indexes of the killed children.
pub async fn stop(children: Vec<&mut Child>) -> Vec<usize> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    for child in &children {
        signal(child, Signal::TERM);
    }
    let mut killed = Vec::new();
    for (index, child) in children.into_iter().enumerate() {
        if timeout_at(deadline, child.wait()).await.is_err() {
            killed.push(index);
            let _ = child.kill().await;
        }
    }
    killed
}

fn arguments(plan: &Plan, index: usize, launch: &Launch) -> Result<Vec<String>, Error> {
    let name = &plan.names[index];
    let (address, api, peers) = match (plan.seats.get(index), plan.base_port) {
        (Some(seat), _) => (seat.address.as_str(), 7117, 7118),
        (None, None) => ("127.0.0.1", 0, 0),
        (None, Some(base)) => {
            let peers = u16::try_from(usize::from(base) + 2 * index + 1);
            let peers = peers.map_err(|_| Error::Usage(format!("--base-port {base} leaves no ports for all nodes")))?;
            ("127.0.0.1", peers - 1, peers)
        }
    };
    let [api, peers] = launch.ports.unwrap_or([api, peers]);
    let mut arguments =
        ["run", "--json", "--exit-with-parent", "--mdns=off", "--config=/dev/null"].map(String::from).to_vec();
    arguments.extend([
        format!("--data-dir={}", plan.dir.join(name).display()),
        format!("--name={name}"),
        format!("--api={address}:{api}"),
        format!("--listen=/ip4/{address}/tcp/{peers}"),
    ]);
    let host_report = Some(if plan.host_report { "on" } else { "off" });
    for (flag, default) in [("--host-report=", host_report), ("--store=", plan.store.as_deref())] {
        let has_own = plan.flags_of(index).any(|own| own.starts_with(flag));
        arguments.extend(default.filter(|_| !has_own).map(|value| format!("{flag}{value}")));
    }
    arguments.extend(plan.flags.iter().cloned());
    arguments.extend(plan.flags_of(index).map(String::from));
    arguments.extend(launch.join.iter().map(|join| format!("--join={join}")));
    arguments.extend(plan.chaos.then(|| String::from("--chaos")));
    // Clients are outside of the namespace, so the API cannot listen on loopback. Only this machine reaches its
    // address.
    arguments.extend((!plan.seats.is_empty()).then(|| String::from("--insecure")));
    Ok(arguments)
}

/// Reads the ready line, and discards all later output so that the pipe never fills up.
async fn ready_line(stdout: Option<ChildStdout>) -> Result<Ready, String> {
    let mut lines = BufReader::new(stdout.ok_or("has no stdout")?);
    let mut line = String::new();
    let read = (&mut lines).take(READY_LINE_BYTES_MAX).read_line(&mut line).await;
    match read {
        Ok(0) => return Err(String::from("ended before it was ready")),
        Ok(_) => {}
        Err(error) => return Err(format!("cannot be read: {error}")),
    }
    let ready = serde_json::from_str(&line).map_err(|error| format!("gave no ready line ({error}): {line}"))?;
    tokio::spawn(async move { tokio::io::copy(&mut lines, &mut tokio::io::sink()).await });
    Ok(ready)
}

/// The end of a log, which shows why a process died.
pub fn log_tail(log: &Path) -> String {
    let read = || -> std::io::Result<String> {
        let mut file = File::open(log)?;
        let start = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES_MAX);
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_else(|error| format!("(cannot read {}: {error})", log.display()));
    let lines: Vec<&str> = text.lines().collect();
    let skipped = lines.len().saturating_sub(LOG_TAIL_LINES_MAX);
    lines[skipped..].iter().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(base_port: Option<u16>) -> Plan {
        let names = ["a", "b"].map(String::from).to_vec();
        Plan { names, dir: "/d".into(), base_port, store: Some("redb".into()), chaos: true, ..Plan::default() }
    }

    #[test]
    fn a_node_gets_its_own_ports_and_the_join_address() {
        let launch = Launch { join: Some("/ip4/127.0.0.1/tcp/7201".into()), ..Launch::default() };
        let arguments = arguments(&plan(Some(7200)), 1, &launch).unwrap();
        for argument in [
            "--api=127.0.0.1:7202",
            "--listen=/ip4/127.0.0.1/tcp/7203",
            "--join=/ip4/127.0.0.1/tcp/7201",
            "--data-dir=/d/b",
            "--exit-with-parent",
            "--chaos",
        ] {
            assert!(arguments.iter().any(|given| given == argument), "{argument} is missing in {arguments:?}");
        }
        assert!(super::arguments(&plan(Some(65534)), 1, &launch).is_err());
    }

    #[test]
    fn all_series_of_one_counter_are_added() {
        let page = "# TYPE a_total counter\na_total{peer=\"x\"} 5\na_total{peer=\"y}\"} 7\na_total_more 9\nb_total 1\n";
        assert_eq!(sum_of(page, "a_total"), Some(12));
        assert_eq!(sum_of(page, "b_total"), Some(1));
        assert_eq!(sum_of(page, "c_total"), None);
    }

    #[test]
    fn only_the_last_lines_of_a_log_are_shown() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        std::fs::write(&log, (0..10_000).map(|n| format!("line {n}\n")).collect::<String>()).unwrap();
        let words = log_tail(&log);
        assert_eq!(words.lines().count(), LOG_TAIL_LINES_MAX);
        assert!(words.ends_with("line 9999\n"));
    }
}
