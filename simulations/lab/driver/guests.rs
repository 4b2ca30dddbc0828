//! Receives the *guests*: the nodes that other programs start, and that join this cluster. Their side is
//! [`folkmoot_node::monitoring::guest`].
//!
//! A guest gets an index after those of the driver's own nodes, and a file with its faults like theirs. Its *host* is
//! the member through which it came. A member that does not report to the driver is a *stranger*. No cut begins while a
//! stranger runs, and no node accepts a stranger's messages while a cut holds.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use folkmoot_client::view::ClusterView;
use folkmoot_core::clock::ClusterId;
use folkmoot_core::clock::id::parse_hex;
use folkmoot_fleet::leases::LeaseLogRecord;
use folkmoot_node::monitoring::guest::{
    Arrival, GuestActivity, GuestChannel, GuestReport, is_test_cluster, socket_name,
};
use folkmoot_system::sockets::SocketName;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;
use futures::future::join_all;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::nodes::{Driver, NodeInfo};
use super::waits::VIEW_TIMEOUT;

/// Each guest takes two file descriptors of the driver. A guest that returns under its name counts once.
const GUESTS_MAX: usize = 256;
/// A guest that was linked before the driver started reports within this time, and a dead member counts as down.
const STRANGER_WAIT: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A node of another program. It stays in the list while it is away, so that its cuts still hold when it returns.
#[derive(Debug, Clone)]
pub struct Guest {
    pub index: usize,
    pub name: String,
    pub id: String,
    /// Takes the questions for the guest's view. It is closed while the guest is away.
    questions: mpsc::Sender<oneshot::Sender<ClusterView>>,
}

impl Guest {
    /// False once the node has stopped. A paused node counts as present.
    pub fn is_present(&self) -> bool {
        !self.questions.is_closed()
    }

    /// `None` if the guest is away, or does not answer in time.
    pub async fn view(&self) -> Option<ClusterView> {
        let (answer, answered) = oneshot::channel();
        let asked = async {
            self.questions.send(answer).await.ok()?;
            answered.await.ok()
        };
        timeout(VIEW_TIMEOUT, asked).await.ok()?
    }
}

/// What the programs of all guests have done.
#[derive(Debug, Clone, Default)]
pub struct GuestWork {
    pub writes: u64,
    /// The time in ms, the guest's host among the driver's nodes, and an answer of the voters about a lease.
    pub leases: Vec<(u64, usize, LeaseLogRecord)>,
}

/// The sockets at which guests arrive.
#[derive(Debug)]
pub(super) struct Reception {
    sockets: Mutex<BTreeMap<String, Socket>>,
    arrived: mpsc::Sender<GuestChannel>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<GuestChannel>>,
    /// `None` unless somebody reads it. It would grow for as long as a cluster runs.
    work: Option<Mutex<GuestWork>>,
}

/// Dropping it closes the socket.
#[derive(Debug)]
struct Socket {
    _name: SocketName,
    _accepting: JoinSet<()>,
}

impl Reception {
    pub fn new(records_work: bool) -> Self {
        let (arrived, waiting) = mpsc::channel(GUESTS_MAX);
        Self { sockets: Mutex::default(), arrived, waiting: waiting.into(), work: records_work.then(Mutex::default) }
    }

    /// Opens the sockets for a node that has just started. Guests would not stay in a cluster whose id lacks the mark
    /// of a test, so they must remain strangers there.
    pub async fn open_for(&self, node: &NodeInfo) -> Result<(), Error> {
        let failed = |error: io::Error| Error::Failed(format!("cannot open a socket for guests: {error}"));
        let cluster = node.client.cluster_view().await.ok().and_then(|view| view.cluster_id);
        if let Some(cluster) = cluster.filter(|id| parse_hex(id).map(ClusterId).is_some_and(is_test_cluster)) {
            self.open(&cluster).map_err(failed)?;
        }
        if self.sockets.lock().is_empty() {
            return Ok(());
        }
        self.open(&node.ready.node).map_err(failed)
    }

    fn open(&self, id: &str) -> io::Result<()> {
        let mut sockets = self.sockets.lock();
        if sockets.contains_key(id) {
            return Ok(());
        }
        let name = SocketName::new(&socket_name(id));
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(UnixListener::bind(name.address())?, self.arrived.clone()));
        sockets.insert(id.to_owned(), Socket { _name: name, _accepting: accepting });
        Ok(())
    }

    fn record(&self, host: usize, activity: GuestActivity) {
        let Some(work) = &self.work else { return };
        let mut work = work.lock();
        work.writes += activity.writes;
        work.leases.extend(activity.leases.into_iter().map(|(at_ms, lease)| (at_ms, host, lease)));
    }
}

async fn accept(listener: UnixListener, arrived: mpsc::Sender<GuestChannel>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // The process has no file descriptor left. Without the pause, it would spin.
            sleep(LOOK_EVERY).await;
            continue;
        };
        if let Some(channel) = GuestChannel::new(stream) {
            let _ = arrived.send(channel).await;
        }
    }
}

impl Driver {
    /// Serves the guests. A driver that expects guests must run this beside its other work.
    pub async fn receive_guests(&self) -> Infallible {
        if let Some(reception) = &self.reception {
            let mut waiting = reception.waiting.lock().await;
            let arrivals = stream::poll_fn(|context| waiting.poll_recv(context));
            // An error means that the guest has gone, or was refused. It then has no link that escapes the faults.
            let serve = |channel| async move { _ = self.serve(reception, channel).await };
            arrivals.for_each_concurrent(2 * GUESTS_MAX, serve).await;
        }
        std::future::pending().await
    }

    /// The guests in the order of their arrival, also those that are away.
    pub fn guests(&self) -> Vec<Guest> {
        self.state().guests.clone()
    }

    /// Each guest with its view, if it answers.
    pub async fn guest_views(&self) -> Vec<(Guest, Option<ClusterView>)> {
        let guests = self.guests();
        let views = join_all(guests.iter().map(Guest::view)).await;
        guests.into_iter().zip(views).collect()
    }

    pub fn guest_work(&self) -> GuestWork {
        let work = self.reception.as_ref().and_then(|reception| reception.work.as_ref());
        work.map(|work| work.lock().clone()).unwrap_or_default()
    }

    /// The names of the driver's nodes and of the guests, by their index.
    pub fn names(&self) -> Vec<String> {
        self.plan().names.iter().cloned().chain(self.guests().into_iter().map(|guest| guest.name)).collect()
    }

    /// The driver's own node that has this name or id, or through which such a guest came.
    pub fn host_of(&self, name_or_id: &str) -> Option<usize> {
        let by_id = || self.ids().into_iter().find(|(_, id)| id == name_or_id).map(|(index, _)| index);
        let index = self.names().iter().position(|name| name == name_or_id).or_else(by_id)?;
        Some(self.links().host_of(index))
    }

    /// Fails if a member runs that would not follow a cut.
    pub async fn check_no_strangers(&self) -> Result<(), Error> {
        let deadline = Instant::now() + STRANGER_WAIT;
        while let Some(stranger) = self.find_stranger().await {
            if Instant::now() >= deadline {
                return Err(Error::Failed(format!(
                    "nothing was cut, because the member {} does not follow the faults of this test. Stop it, or run \
                     it with this version of Folkmoot, on this host and as this user. If an earlier version has \
                     created the cluster's data, start the cluster in an empty directory",
                    word(&stranger)
                )));
            }
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    async fn find_stranger(&self) -> Option<String> {
        self.reception.as_ref()?;
        let views = self.views().await;
        let known: BTreeSet<String> = self.ids().into_values().collect();
        let mut members = views.into_iter().filter_map(|(_, view)| view).flat_map(|view| view.members);
        let stranger = members.find(|it| !known.contains(&it.node) && !matches!(&*it.state, "down" | "left"))?;
        Some(stranger.name)
    }

    async fn serve(&self, reception: &Reception, mut channel: GuestChannel) -> io::Result<()> {
        let arrival: Arrival = channel.receive().await?;
        let (questions, mut asked) = mpsc::channel(1);
        let index = {
            let _turn = self.turn.lock().await;
            let index = self.enrol(reception, arrival, questions)?;
            // All others must know the guest before it sends its first message.
            self.write_faults().map_err(|error| io::Error::other(error.to_string()))?;
            self.tell_faults().await.map_err(|error| io::Error::other(error.to_string()))?;
            index
        };
        channel.send(&self.faults_file(index).canonicalize()?).await?;
        let host = self.links().host_of(index);
        let mut asker: Option<oneshot::Sender<ClusterView>> = None;
        loop {
            tokio::select! {
                report = channel.receive::<GuestReport>() => match (report?, asker.take()) {
                    (GuestReport::View(view), Some(answer)) => _ = answer.send(*view),
                    (GuestReport::View(_), None) => {}
                    (GuestReport::Activity(activity), waiting) => {
                        reception.record(host, activity);
                        asker = waiting;
                    }
                },
                Some(answer) = asked.recv(), if asker.is_none() => {
                    channel.send(&()).await?;
                    asker = Some(answer);
                }
            }
        }
    }

    /// Returns the index of the guest. A node without a data directory has a new id after each start, so the name
    /// counts too.
    fn enrol(
        &self,
        reception: &Reception,
        Arrival { node: id, name, peer }: Arrival,
        questions: mpsc::Sender<oneshot::Sender<ClusterView>>,
    ) -> io::Result<usize> {
        let through = self.ids().into_iter().find(|(_, id)| *id == peer).map_or(0, |(index, _)| index);
        let first = self.plan().names.len();
        let mut state = self.state();
        let namesake = state.guests.iter().rfind(|guest| guest.name == name);
        let earlier = state.guests.iter().find(|guest| guest.id == id).or(namesake.filter(|it| !it.is_present()));
        let earlier = earlier.map(|guest| (guest.index, guest.id.clone()));
        // The earlier start of a namesake may still be stopping. Its cuts must hold for the new one.
        let host = namesake.map_or(through, |guest| guest.index);
        if earlier.is_none() && state.guests.len() >= GUESTS_MAX {
            return Err(io::Error::other(format!("the cluster already has {GUESTS_MAX} guests")));
        }
        reception.open(&id)?;
        let Some((index, earlier_id)) = earlier else {
            let index = first + state.guests.len();
            state.links.add_guest(index, host);
            state.guests.push(Guest { index, name, id, questions });
            return Ok(index);
        };
        if earlier_id != id {
            reception.sockets.lock().remove(&earlier_id);
        }
        state.guests[index - first] = Guest { index, name, id, questions };
        Ok(index)
    }
}
