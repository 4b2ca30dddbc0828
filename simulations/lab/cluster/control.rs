//! The socket that carries a request to a running cluster: one line of JSON in each direction.
//!
//! It is a Unix socket with a [`SocketName`], so the length of `--dir` does not matter. Both ends check that the other
//! belongs to the same user.
//!
//! The name is `folkmoot-cluster-UID-SESSION-DIR-RANDOM`. `SESSION` and `DIR` are hashes of `$XDG_RUNTIME_DIR` and of the
//! cluster's directory. Because of the random part, no other user can take the name first.

use std::convert::Infallible;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use folkmoot_contract::base::shell;
use folkmoot_system::sockets::SocketName;
use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use futures::{StreamExt, stream};
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::request::{ControlRequest, Reply};
use crate::driver::Driver;

const LINE_BYTES_MAX: u64 = 64 << 10;
/// Further requests wait in the socket.
const REQUESTS_MAX: usize = 64;
/// A running cluster reads a request, or names its directory, within this time.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);
/// A command that has failed waits only this long for the address of a cluster, which may be starting or suspended.
const ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// The cluster may still be starting, and other faults may come first. `settle` adds its own time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Serialize, Deserialize)]
enum Question {
    Dir,
    Address,
    Request(ControlRequest),
}

#[derive(Debug, Serialize, Deserialize)]
enum Answer {
    Done(Reply),
    Address(Address),
    Usage(String),
    Failed(String),
    TimedOut(String),
}

/// Where a cluster runs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Address {
    pub dir: String,
    /// The URL of the first node that is neither killed nor paused.
    pub api: Option<String>,
}

/// The end of the running cluster.
#[derive(Debug)]
pub(super) struct Control {
    listener: UnixListener,
    _name: SocketName,
    dir: PathBuf,
}

impl Control {
    /// Fails if a cluster already runs in `dir`.
    pub async fn bind(dir: &Path) -> Result<Self, Error> {
        let failed = |error: io::Error| Error::Failed(format!("cannot open the socket of the cluster: {error}"));
        let dir = dir.canonicalize().map_err(failed)?;
        if running().await.unwrap_or_default().iter().any(|other| other.dir == hash(&dir)) {
            let advice = "stop it with Ctrl-C, or choose another --dir";
            return Err(Error::Failed(format!("a cluster already runs in {}: {advice}", dir.display())));
        }
        let name = format!("{}{}-{}-{:x}", prefix(), session(), hash(&dir), RandomState::new().hash_one(()));
        let name = SocketName::new(&name);
        Ok(Self { listener: UnixListener::bind(name.address()).map_err(failed)?, _name: name, dir })
    }

    /// Answers requests. Dropping the future closes the socket.
    pub async fn serve(self, driver: &Driver) -> Infallible {
        loop {
            let streams = stream::repeat(()).then(|()| self.accept());
            streams.for_each_concurrent(REQUESTS_MAX, |stream| self.answer(stream, driver)).await;
        }
    }

    async fn accept(&self) -> UnixStream {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) if is_same_user(&stream) => return stream,
                Ok(_) => {}
                // The process has no file descriptor left. Without the pause, it would spin.
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        }
    }

    async fn answer(&self, mut stream: UnixStream, driver: &Driver) {
        let answer = match timeout(LINE_TIMEOUT, read(&mut stream)).await {
            Ok(Ok(Question::Dir)) => Answer::Done(self.dir.display().to_string().into()),
            Ok(Ok(Question::Address)) => Answer::Address(Address {
                dir: self.dir.display().to_string(),
                api: driver.running().into_iter().next().map(|node| node.ready.api),
            }),
            Ok(Ok(Question::Request(request))) => match request.carry_out(driver).await {
                Ok(reply) => Answer::Done(reply),
                Err(Error::Usage(text)) => Answer::Usage(text),
                Err(Error::TimedOut(text)) => Answer::TimedOut(text),
                Err(error) => Answer::Failed(error.to_string()),
            },
            _ => Answer::Failed(String::from("the cluster cannot read the request: use the program that started it")),
        };
        // An error means that the command has gone.
        let _ = write(&mut stream, &answer).await;
    }
}

/// Sends a request to the cluster in `dir`, or to the only one.
pub(super) async fn send(dir: Option<&Path>, request: &ControlRequest) -> Result<Reply, Error> {
    let mut cluster = choose(dir).await?;
    let limit = match request {
        ControlRequest::Settle { within } => ANSWER_TIMEOUT + Duration::from_millis(within.0),
        _ => ANSWER_TIMEOUT,
    };
    let advice = "Look at the terminal of `folkmoot cluster`";
    match timeout(limit, cluster.ask(&Question::Request(request.clone()))).await {
        Ok(Ok(Answer::Done(reply))) => Ok(reply),
        Ok(Ok(Answer::Usage(text))) => Err(Error::Usage(text)),
        Ok(Ok(Answer::Failed(text))) => Err(Error::Failed(text)),
        Ok(Ok(Answer::TimedOut(text))) => Err(Error::TimedOut(text)),
        Ok(Ok(Answer::Address(_)) | Err(_)) => {
            Err(Error::Failed(format!("the cluster ended before it answered. {advice}")))
        }
        Err(_) => Err(Error::Failed(format!("the cluster did not answer within {} s. {advice}", limit.as_secs()))),
    }
}

/// The address of each cluster of this login. `None` stands for a cluster that does not tell it.
pub(super) async fn addresses() -> Vec<Option<Address>> {
    let session = session();
    let clusters = running().await.unwrap_or_default().into_iter().filter(|cluster| cluster.session == session);
    let ask = |mut cluster: Running| async move {
        match timeout(ADDRESS_TIMEOUT, cluster.ask(&Question::Address)).await {
            Ok(Ok(Answer::Address(address))) => Some(address),
            _ => None,
        }
    };
    join_all(clusters.map(ask)).await
}

async fn choose(dir: Option<&Path>) -> Result<Running, Error> {
    let all = running().await.map_err(|error| Error::Failed(error.to_string()))?;
    let wanted = dir.map(|dir| hash(&dir.canonicalize().unwrap_or_default()));
    let session = session();
    let fits = |cluster: &Running| wanted.as_ref().map_or(cluster.session == session, |dir| cluster.dir == *dir);
    let (mut fitting, others): (Vec<_>, Vec<_>) = all.into_iter().partition(fits);
    match (fitting.len(), dir) {
        (1, _) => Ok(fitting.remove(0)),
        (0, Some(dir)) => {
            let start = format!("Start one with `folkmoot cluster --dir {}`", shell::path(dir));
            Err(Error::Failed(format!("no cluster runs in {}. {start}", dir.display())))
        }
        (0, None) => {
            let choice = if others.is_empty() { "" } else { ", or choose one of another login:" };
            let list = list(others).await;
            Err(Error::Failed(format!("no local cluster runs. Start one with `folkmoot cluster`{choice}{list}")))
        }
        (count, _) => Err(Error::Usage(format!("{count} local clusters run. Choose one:{}", list(fitting).await))),
    }
}

async fn list(clusters: Vec<Running>) -> String {
    let line = |mut cluster: Running| async move {
        match timeout(LINE_TIMEOUT, cluster.ask(&Question::Dir)).await {
            Ok(Ok(Answer::Done(dir))) => format!("\n--dir {}", dir.message),
            _ => String::from("\n(a cluster that does not answer yet)"),
        }
    };
    join_all(clusters.into_iter().map(line)).await.concat()
}

/// A connection to a cluster of this user, with the hashes from its name.
struct Running {
    stream: UnixStream,
    session: String,
    dir: String,
}

impl Running {
    async fn connect(name: &str, address: &Path) -> Option<Self> {
        let mut parts = name.strip_prefix(&prefix())?.split('-').map(String::from);
        let session = parts.next()?;
        let dir = parts.next()?;
        let stream = UnixStream::connect(address).await.ok().filter(is_same_user)?;
        Some(Self { stream, session, dir })
    }

    async fn ask(&mut self, question: &Question) -> io::Result<Answer> {
        write(&mut self.stream, question).await?;
        read(&mut self.stream).await
    }
}

async fn running() -> io::Result<Vec<Running>> {
    let mut clusters = Vec::new();
    for (name, address) in SocketName::find(&prefix())? {
        clusters.extend(Running::connect(&name, &address).await);
    }
    Ok(clusters)
}

fn is_same_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == geteuid().as_raw())
}

fn prefix() -> String {
    format!("folkmoot-cluster-{}-", geteuid().as_raw())
}

/// Tests that run side by side each set their own `XDG_RUNTIME_DIR`.
fn session() -> String {
    hash(Path::new(&std::env::var_os("XDG_RUNTIME_DIR").unwrap_or_default()))
}

fn hash(path: &Path) -> String {
    let mut hasher = DefaultHasher::new();
    path.as_os_str().hash(&mut hasher);
    format!("{:x}", hasher.finish())
}

async fn read<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

async fn write(stream: &mut UnixStream, value: &impl Serialize) -> io::Result<()> {
    stream.write_all(format!("{}\n", serde_json::to_string(value)?).as_bytes()).await
}
