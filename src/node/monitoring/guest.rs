//! Lets a node that a program has started take part in the faults of `folkmoot cluster` or `folkmoot chaos`. Such a
//! node is a *guest* of the test cluster.
//!
//! Before a guest uses a link, it tells the test's driver its id and its name, and gets the path of a
//! [file with its faults](crate::net::LinkFaults). It then reports its writes, and answers questions about its state.
//! Both sides send lines of JSON through a Unix socket. The guest needs no setting and no link to another node for
//! this, so a cut also holds after a restart, and between two guests.
//!
//! Two rules protect real clusters. The id of a test cluster has a mark, and a node whose cluster lacks the mark never
//! looks for a driver. And a node listens only to a driver of its own user.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::ClusterView;
use folkmoot_core::clock::{ClusterId, NodeId};
use folkmoot_system::sockets::SocketName;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::monitoring::Monitor;
use crate::monitoring::cluster::Cluster;
use crate::net::{LinkRequest, PeerState, TransportHandle};
pub use crate::runtime::chaos::GuestActivity;

/// A random id has these bytes with a probability of 2^-48. They lie in the half of the id that a restore draws anew.
const TEST_MARK: &[u8; 6] = b"a test";
const MARK_AT: std::ops::Range<usize> = 2..8;
/// At this interval, a guest reads its faults and reports its writes, or looks for a driver.
const TICK: Duration = Duration::from_millis(100);
/// The driver answers between two faults, and a fault can be the start of a node.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(60);
/// A node that stops waits at most this long to report its last writes.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first line of a guest. The driver answers with the path of the guest's faults.
#[derive(Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// The id of the guest.
    pub node: String,
    /// Its name.
    pub name: String,
    /// The id of the node with which it has its first link.
    pub peer: String,
}

/// Each further line of a guest.
#[derive(Debug, Serialize, Deserialize)]
pub enum GuestReport {
    /// What has happened since the last such report.
    Activity(GuestActivity),
    /// The answer to a `null` from the driver.
    View(Box<ClusterView>),
}

/// One end of the socket between a guest and the driver.
#[derive(Debug)]
pub struct GuestChannel(Lines<BufReader<UnixStream>>);

impl GuestChannel {
    /// Returns `None` if the other end belongs to another user.
    pub fn new(stream: UnixStream) -> Option<Self> {
        let is_own = stream.peer_cred().is_ok_and(|peer| peer.uid() == geteuid().as_raw());
        is_own.then(|| Self(BufReader::new(stream).lines()))
    }

    /// Sends one line.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        self.0.get_mut().write_all(line.as_bytes()).await
    }

    /// Waits for one line. Cancelling the wait loses nothing.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let line = self.0.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(serde_json::from_str(&line)?)
    }
}

/// The name of a socket on which the driver receives guests. It has one for the id of its cluster. A new node does not
/// know that id yet, so the driver also has one for the id of each member.
pub fn socket_name(id: &str) -> String {
    format!("folkmoot-guests-{}-{id}", geteuid().as_raw())
}

/// True if the driver of a test has created this cluster.
pub fn is_test_cluster(cluster: ClusterId) -> bool {
    cluster.0[MARK_AT] == *TEST_MARK
}

/// The id for a cluster that the driver of a test creates.
pub(crate) fn new_test_cluster() -> ClusterId {
    let mut cluster = ClusterId(rand::random());
    cluster.0[MARK_AT].copy_from_slice(TEST_MARK);
    cluster
}

/// Runs until the node stops, or turns out to belong to a real cluster.
pub(crate) async fn follow_driver(monitor: Arc<Monitor>, requests: mpsc::Receiver<LinkRequest>) {
    let node = monitor.node.inner.clone();
    let Some(net) = node.io.net.clone() else { return };
    let mut guest = Guest { monitor, net, driver: None };
    node.unless_stopping(guest.run(requests)).await;
    // The faults stay, because the node still sends its last writes.
    let _ = timeout(LAST_REPORT_TIMEOUT, guest.report_activity()).await;
}

struct Guest {
    monitor: Arc<Monitor>,
    net: TransportHandle,
    driver: Option<GuestChannel>,
}

impl Guest {
    async fn run(&mut self, mut requests: mpsc::Receiver<LinkRequest>) {
        let mut due = interval(TICK);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.cluster().is_none_or(is_test_cluster) {
            let outcome = tokio::select! {
                Some(request) = requests.recv() => {
                    let attached = self.attach(request.peer).await;
                    let _ = request.may_start.send(attached.is_ok());
                    attached
                }
                asked = next_question(&mut self.driver) => match asked {
                    Ok(()) => self.report_view().await,
                    Err(error) => Err(error),
                },
                _ = due.tick() => self.on_tick().await,
            };
            if let Err(error) = outcome {
                tracing::info!(%error, "no contact with the test that runs this cluster");
                self.detach();
            }
        }
        self.detach();
    }

    fn cluster(&self) -> Option<ClusterId> {
        self.monitor.node.inner.replica.read().cluster()
    }

    /// Does nothing if no driver runs.
    async fn attach(&mut self, peer: NodeId) -> io::Result<()> {
        let id = match self.cluster() {
            _ if self.driver.is_some() => return Ok(()),
            None => peer.to_string(),
            Some(cluster) if is_test_cluster(cluster) => cluster.to_string(),
            Some(_) => return Ok(()),
        };
        let Some(mut driver) = connect(&id).await else { return Ok(()) };
        let node = &self.monitor.node.inner;
        let name = node.replica.read().config().name.clone();
        driver.send(&Arrival { node: self.net.local_id().to_string(), name, peer: peer.to_string() }).await?;
        let file: PathBuf = timeout(WELCOME_TIMEOUT, driver.receive()).await??;
        // A node that cannot read its faults must not count as a guest.
        std::fs::File::open(&file)?;
        tracing::info!("this is a test cluster, so its faults also hold for this node");
        node.faults.record_activity();
        self.net.follow_faults_file(Some(file));
        self.driver = Some(driver);
        Ok(())
    }

    fn detach(&mut self) {
        if self.driver.take().is_some() {
            self.net.follow_faults_file(None);
        }
    }

    async fn on_tick(&mut self) -> io::Result<()> {
        if self.driver.is_some() {
            // A node that is cut off gets no message that would make it read the file.
            self.net.read_faults_file();
            return self.report_activity().await;
        }
        // The driver may have started after the links of this node.
        match self.net.peers().iter().find(|info| info.state == PeerState::Linked) {
            Some(info) => self.attach(info.peer).await,
            None => Ok(()),
        }
    }

    async fn report_activity(&mut self) -> io::Result<()> {
        let activity = self.monitor.node.inner.faults.take_activity();
        if activity == GuestActivity::default() {
            return Ok(());
        }
        self.report(&GuestReport::Activity(activity)).await
    }

    async fn report_view(&mut self) -> io::Result<()> {
        let view = Cluster::new(self.monitor.members.clone(), self.monitor.clone()).status_without_size();
        self.report(&GuestReport::View(Box::new(view))).await
    }

    async fn report(&mut self, report: &GuestReport) -> io::Result<()> {
        match &mut self.driver {
            Some(driver) => driver.send(report).await,
            None => Ok(()),
        }
    }
}

async fn connect(id: &str) -> Option<GuestChannel> {
    let address = SocketName::address_of(&socket_name(id))?;
    GuestChannel::new(UnixStream::connect(address).await.ok()?)
}

async fn next_question(driver: &mut Option<GuestChannel>) -> io::Result<()> {
    match driver {
        Some(driver) => driver.receive().await,
        None => std::future::pending().await,
    }
}
