//! Restarts the transport when its loop panics, so that the node keeps running.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use libp2p::multiaddr::Protocol;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{mpsc, watch};

use super::config::{Config, Error, INBOX_EVENTS_MAX};
use super::dial::DialPlanner;
use super::handle::TransportHandle;
use super::inbox::{EventReceiver, EventSender};
use super::link::LinkTaskContext;
use super::link_sender::{CloseRequest, request_close};
use super::shared::TransportState;
use super::swarm::{SwarmLoop, check_ports_free};
use super::{address, key};

/// The capacity of the channel on which links report their end. The loop never waits for the links, so there is no
/// deadlock.
const ENDED_MAX: usize = 1_024;
const RESTART_MS_MIN: u64 = 100;
const RESTART_MS_MAX: u64 = 10_000;
/// If the transport ran at least this long before it failed, the restart delay is reset to its minimum.
const GOOD_RUN: Duration = Duration::from_secs(30);
/// A shutdown waits at most this long for the links to report their end. The wait is limited, because the node may no
/// longer receive events.
const LAST_WORDS: Duration = Duration::from_millis(200);

/// Starts the transport on the current tokio runtime. Returns an error if the configuration is wrong or a port is
/// taken. Errors after the start are logged.
pub fn start(mut config: Config) -> Result<(TransportHandle, EventReceiver), Error> {
    tokio::runtime::Handle::try_current().map_err(|_| Error::NoRuntime)?;
    // Strangers must not take the file descriptors of the members.
    let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
    config.limits.strangers_max = config.limits.strangers_max.min(files.unwrap_or(usize::MAX) / 8);
    let parse =
        |texts: &[String]| texts.iter().map(|text| Ok(address::parse(text)?.0)).collect::<Result<Vec<_>, Error>>();
    let listen = parse(&config.listen)?;
    if config.own_user_only
        && let Some(quic) = listen.iter().find(|address| address.iter().any(|part| part == Protocol::QuicV1))
    {
        return Err(Error::QuicWithoutUsers { address: quic.to_string() });
    }
    let advertised = parse(&config.advertise)?;
    let seeds = config.seeds.iter().map(|text| address::parse(text)).collect::<Result<Vec<_>, Error>>()?;
    let keypair = key::keypair(&config.secret_key).ok_or(Error::SecretKey)?;
    let local = key::node_id(&keypair.public().to_peer_id()).ok_or(Error::SecretKey)?;
    let mut planner = DialPlanner::new(local, seeds, &config.limits, rand::random());
    planner.allow.clone_from(&config.allow);
    let (inbox, events) = EventSender::new(INBOX_EVENTS_MAX, config.limits.inbox_bytes_max);
    check_ports_free(&listen)?;
    let shared = Arc::new(TransportState::new(config, listen, advertised, local, planner));
    let inbox = Arc::new(inbox);
    // The faults in the file hold from the first link on.
    shared.faults.change(&shared, |_| {});
    let first = TransportRun::new(&shared, &inbox)?;
    let (stopped, stopped_seen) = watch::channel(false);
    tokio::spawn(supervise(shared.clone(), inbox, first, stopped));
    Ok((TransportHandle { shared, stopped: stopped_seen }, events))
}

async fn supervise(
    shared: Arc<TransportState>,
    inbox: Arc<EventSender>,
    first: TransportRun,
    stopped: watch::Sender<bool>,
) {
    let mut failures = 0u32;
    let mut next: Result<TransportRun, Error> = Ok(first);
    loop {
        let began = Instant::now();
        let reason = match next {
            Err(error) => error.to_string(),
            Ok(transport) => {
                let Err(reason) = transport.run().await else { break };
                shared.counters.restarts.add(1);
                shared.addresses.lock().on_stopped();
                shared.planner.lock().reset(shared.now_ms());
                reason
            }
        };
        failures = if began.elapsed() >= GOOD_RUN { 1 } else { failures + 1 };
        let wait_ms = (RESTART_MS_MIN << (failures - 1).min(10)).min(RESTART_MS_MAX);
        tracing::error!(reason, wait_ms, "the transport failed and will be restarted");
        if !wait(&shared, &inbox, wait_ms).await {
            break;
        }
        next = TransportRun::new(&shared, &inbox);
    }
    shared.addresses.lock().on_stopped();
    drop(inbox);
    let _ = stopped.send(true);
}

/// Returns `false` if the node asked to stop or dropped its receiver in the meantime.
async fn wait(shared: &TransportState, inbox: &EventSender, ms: u64) -> bool {
    let until = tokio::time::Instant::now() + Duration::from_millis(ms);
    while !shared.stop.load(Relaxed) {
        tokio::select! {
            () = tokio::time::sleep_until(until) => return true,
            () = shared.wake.notified() => {}
            () = inbox.closed() => return false,
        }
    }
    false
}

/// The transport's event loop from one start until a shutdown or a panic, with the channels that close its links and
/// wait for their end. After a panic, the supervisor replaces it with a new run.
struct TransportRun {
    body: SwarmLoop,
    /// Ends all links.
    closing: Arc<watch::Sender<CloseRequest>>,
    /// This channel closes when the last link has reported its end.
    last_alive: mpsc::Receiver<()>,
}

impl TransportRun {
    fn new(shared: &Arc<TransportState>, inbox: &Arc<EventSender>) -> Result<Self, Error> {
        let (ended, ended_seen) = mpsc::channel(ENDED_MAX);
        let (alive, last_alive) = mpsc::channel(1);
        let closing = Arc::new(watch::Sender::default());
        let shared = shared.clone();
        let inbox = inbox.clone();
        let run = LinkTaskContext { shared, inbox, ended, closing: closing.subscribe(), _alive: alive };
        Ok(Self { body: SwarmLoop::new(run, ended_seen, closing.clone())?, closing, last_alive })
    }

    /// Runs the loop. If the loop panics, waits until every link is reported as down, and returns the reason for the
    /// panic.
    async fn run(mut self) -> Result<(), String> {
        // A panic can leave the loop's own state inconsistent, but that state is dropped with the loop. The shared
        // state stays valid: it is behind locks, no call panics while it holds a lock, and the planner is reset.
        let end = tokio::spawn(self.body.run()).await.map_err(|panic| format!("a bug: {panic}"));
        let reason = match &end {
            Ok(()) => "this node shuts down".to_owned(),
            Err(reason) => format!("the transport restarts: {reason}"),
        };
        request_close(&self.closing, CloseRequest::Now(reason));
        let all_ended = self.last_alive.recv();
        match end {
            Ok(()) => drop(tokio::time::timeout(LAST_WORDS, all_ended).await),
            Err(_) => drop(all_ended.await),
        }
        end
    }
}
