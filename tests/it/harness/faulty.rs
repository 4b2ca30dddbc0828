//! A proxy that makes any HTTP server on loopback behave like an outside service in trouble. It passes bytes on
//! unchanged, so signed requests stay valid.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fault {
    /// Closes each connection without an answer.
    Refuse,
    /// Answers with this status.
    Status(u16),
    /// Answers 429, with this many seconds in `Retry-After`.
    Limit(u64),
    /// Reads the request and never answers it, not even after the recovery.
    Hang,
    /// Delays each part of the server's answers by this time.
    Slow(Duration),
}

/// The faults that the work for each outside service must outlast.
pub const OUTAGES: [Fault; 5] = [Fault::Refuse, Fault::Status(500), Fault::Status(503), Fault::Limit(3), Fault::Hang];

pub struct FaultyProxy {
    pub address: SocketAddr,
    fault: watch::Sender<Option<Fault>>,
    arrivals: Arc<Mutex<Vec<(Instant, Fault)>>>,
    task: JoinHandle<()>,
}

impl FaultyProxy {
    /// Starts without a fault.
    pub async fn before(server: SocketAddr) -> Self {
        assert!(server.ip().is_loopback());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (fault, mut faults) = watch::channel(None::<Fault>);
        let arrivals: Arc<Mutex<Vec<(Instant, Fault)>>> = Arc::default();
        let log = arrivals.clone();
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let fault = *faults.borrow_and_update();
                log.lock().unwrap().extend(fault.map(|fault| (Instant::now(), fault)));
                tokio::spawn(serve(client, server, fault, faults.clone()));
            }
        });
        Self { address, fault, arrivals, task }
    }

    /// Also closes the connections to the server, because a client would go on using them.
    pub fn fail(&self, fault: Fault) {
        self.fault.send_replace(Some(fault));
    }

    pub fn recover(&self) {
        self.fault.send_replace(None);
    }

    /// The times of the connections that have met this fault. Except with [`Fault::Slow`], each is one request.
    pub fn arrivals(&self, fault: Fault) -> Vec<Instant> {
        self.arrivals.lock().unwrap().iter().filter(|(_, met)| *met == fault).map(|(at, _)| *at).collect()
    }
}

impl Drop for FaultyProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    mut client: TcpStream,
    server: SocketAddr,
    fault: Option<Fault>,
    mut faults: watch::Receiver<Option<Fault>>,
) -> io::Result<()> {
    let delay = match fault {
        Some(Fault::Refuse) => return Ok(()),
        Some(Fault::Status(status)) => return answer(client, status, String::new()).await,
        Some(Fault::Limit(seconds)) => return answer(client, 429, format!("retry-after: {seconds}\r\n")).await,
        Some(Fault::Hang) => return copy(&mut client, &mut sink()).await.map(drop),
        Some(Fault::Slow(delay)) => delay,
        None => Duration::ZERO,
    };
    tokio::select! {
        ended = forward(client, server, delay) => ended,
        _ = faults.changed() => Ok(()),
    }
}

async fn answer(mut client: TcpStream, status: u16, headers: String) -> io::Result<()> {
    // A client takes an answer that comes before its request for an error, and so it does a reset for unread bytes.
    client.read_u8().await?;
    let head = format!("HTTP/1.1 {status} Fault\r\n{headers}content-length: 0\r\nconnection: close\r\n\r\n");
    client.write_all(head.as_bytes()).await?;
    copy(&mut client, &mut sink()).await.map(drop)
}

async fn forward(mut client: TcpStream, server: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let answers = async {
        let mut part = vec![0; 1 << 20];
        while let len @ 1.. = from_server.read(&mut part).await? {
            tokio::time::sleep(delay).await;
            to_client.write_all(&part[..len]).await?;
        }
        io::Result::Ok(())
    };
    tokio::select! {
        ended = copy(&mut from_client, &mut to_server) => ended.map(drop),
        ended = answers => ended,
    }
}
