//! Makes the nodes of any system distant from each other: each advertises a relay, which delays its traffic.

use std::io;
use std::time::Duration;

use folkmoot_terminal::exit::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const CHUNK_BYTES_MAX: usize = 64 << 10;
/// While this many chunks are on their way in one direction, the sender waits.
const CHUNKS_MAX: usize = 1_024;

/// Dropping this value closes the relays and their connections.
#[derive(Debug, Default)]
pub struct Relays {
    /// Zero if the nodes talk to each other directly.
    round_trip: Duration,
    tasks: JoinSet<()>,
}

impl Relays {
    pub fn new(round_trip: Duration) -> Self {
        Self { round_trip, tasks: JoinSet::new() }
    }

    pub(super) fn are_needed(&self) -> bool {
        !self.round_trip.is_zero()
    }

    /// The port that a node must advertise if it listens on `port`.
    pub(super) async fn in_front_of(&mut self, port: u16) -> Result<u16, Error> {
        if !self.are_needed() {
            return Ok(port);
        }
        let failed = |error| Error::Failed(format!("cannot start a relay: {error}"));
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.map_err(failed)?;
        let front = listener.local_addr().map_err(failed)?.port();
        self.tasks.spawn(serve(listener, port, self.round_trip / 2));
        Ok(front)
    }
}

async fn serve(listener: TcpListener, port: u16, delay: Duration) {
    let mut connections = JoinSet::new();
    while let Ok((caller, _)) = listener.accept().await {
        // An error ends only its connection, as it would without a relay.
        while connections.try_join_next().is_some() {}
        connections.spawn(connect(caller, port, delay));
    }
}

async fn connect(caller: TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let node = TcpStream::connect(("127.0.0.1", port)).await?;
    caller.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_node, to_node) = node.into_split();
    tokio::try_join!(carry(from_caller, to_node, delay), carry(from_node, to_caller, delay)).map(drop)
}

/// It goes on reading while earlier bytes wait, so the delay does not limit the rate.
async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) -> io::Result<()> {
    let (sender, mut receiver) = mpsc::channel(CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let len @ 1.. = from.read(&mut buffer).await? {
            sender.send((Instant::now() + delay, buffer[..len].to_vec())).await.map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };
    let write = async move {
        while let Some((due, chunk)) = receiver.recv().await {
            sleep_until(due).await;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
