//! `cache run`: runs a command under the lease of a key, and stores its output.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use folkmoot_client::{Client, Deadline, unless_frozen};
use folkmoot_contract::{CacheAnswer, CacheLease, CacheLookup, ProblemKind, WAIT_MS_MAX};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::cache::{EntryOptions, Key, Stored, VALUE_BYTES_MAX};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

use super::command::KeepArgs;
use super::key::{default_key, visible_variables};
use crate::input;

/// In `cache run --keys`, the key replaces this argument.
const PLACEHOLDER: &str = "{}";
/// If too many callers wait at the node, the next lookup follows after a random pause from this range, in ms.
const PAUSE_MS: std::ops::Range<u64> = 200..1_000;
/// The longest wait for the release of a lease. If the release fails, the lease expires by itself.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct CacheRunArgs {
    /// The key of the entry. All users and hosts share it, so it must differ whenever the output can differ [default: a
    /// hash of the command line, the variables, the working directory, the user and the host]
    #[arg(long)]
    key: Option<String>,
    /// Warm the cache: run the command for each key of this file that is not cached, and print only the counts. The
    /// file has one key on each line, and `-` is stdin. The key replaces the argument `{}` of the command. To use such
    /// an entry later, give its key with --key
    #[arg(long, value_name = "FILE", conflicts_with = "key")]
    keys: Option<PathBuf>,
    /// With --keys, the number of commands that run at once
    #[arg(long, value_name = "N", default_value_t = 4, requires = "keys")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    jobs: u16,
    #[command(flatten)]
    fill: FillArgs,
}

#[derive(Debug, Args)]
struct FillArgs {
    /// A name that you choose for this kind of entry, such as `dns`
    tool: String,
    #[command(flatten)]
    keep: KeepArgs,
    /// If this process is killed, a waiting caller takes over after this time. The lease is renewed while the command
    /// runs
    #[arg(long, value_name = "DURATION", default_value = "5s")]
    lease: Millis,
    /// The longest wait for another caller that runs the command. After this time, the command runs without the cache
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    wait: Millis,
    /// The command and its arguments. No shell reads them, so use `sh -c` for pipes
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub async fn run(
    client: &Client,
    CacheRunArgs { key, keys, jobs, fill }: CacheRunArgs,
    output: Output,
) -> Result<(), Error> {
    if let Some(keys) = keys {
        return warm(client, &keys, jobs, &fill, output).await;
    }
    let key = key.map_or_else(|| default_key(&fill.command), Ok)?;
    fill.check(&key)?;
    let lease = match fill.look_up(client, &key).await {
        Ok(CacheAnswer::Hit(hit)) if output.json => return output.compact(&json!({ "hit": true, "value": hit.value })),
        Ok(CacheAnswer::Hit(hit)) => return print(&hit.value, output),
        Ok(CacheAnswer::Fill { lease }) => Some(CacheLease { key, lease }),
        Ok(CacheAnswer::Busy | CacheAnswer::Full) => {
            output.say("the cache is busy with other callers, so the command runs without it");
            None
        }
        Err(folkmoot_client::Error::Refused(problem)) if problem.status < 500 => {
            return Err(folkmoot_client::Error::Refused(problem).into());
        }
        Err(error) => {
            output.say(format!("the command runs without the cache: {error}"));
            None
        }
    };
    let shows = !output.json;
    let (value, _) = fill.compute(client, lease, &fill.command, shows, output).await?;
    match value {
        _ if shows => Ok(()),
        Some(value) => output.compact(&json!({ "hit": false, "value": value })),
        None => Err(Error::Failed("the output is above 1 MiB: run the command without --json".to_owned())),
    }
}

async fn warm(client: &Client, keys: &Path, jobs: u16, fill: &FillArgs, output: Output) -> Result<(), Error> {
    if !fill.command.iter().any(|argument| argument == PLACEHOLDER) {
        return Err(Error::Usage(
            "the command needs the key: write `{}` as a whole argument. To use the key inside an argument, write \
             sh -c 'curl \"http://host/$1\"' sh {}"
                .to_owned(),
        ));
    }
    let text = if keys.as_os_str() == "-" { input::stdin()? } else { input::file(keys)? };
    let keys: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    keys.iter().try_for_each(|key| fill.check(key))?;
    let mut results = stream::iter(keys).map(|key| fill.warm(client, key, output)).buffer_unordered(jobs.into());
    let mut present = 0;
    let mut computed = 0;
    let mut failed = 0;
    while let Some(result) = results.next().await {
        match result? {
            Warmed::Present => present += 1,
            Warmed::Computed => computed += 1,
            Warmed::Failed => failed += 1,
        }
    }
    let counts = json!({ "computed": computed, "present": present, "failed": failed });
    output.either(&counts, || format!("{computed} computed, {present} already cached, {failed} failed"))?;
    if failed > 0 { Err(Error::Failed("some keys are not cached: see the messages above".to_owned())) } else { Ok(()) }
}

enum Warmed {
    Present,
    Computed,
    Failed,
}

impl FillArgs {
    /// Refuses bad arguments before the command runs.
    fn check(&self, key: &str) -> Result<(), Error> {
        let check = || -> Result<EntryOptions, folkmoot_node::Error> {
            Key::new(&self.tool, key)?;
            let options = self.keep.tags.iter().try_fold(EntryOptions::default(), |options, tag| options.tag(tag))?;
            self.keep.ttl.iter().try_fold(options, |options, ttl| options.ttl(Duration::from_millis(ttl.0)))
        };
        check().map(drop).map_err(|error| Error::Usage(error.to_string()))
    }

    /// Repeats the lookup until `wait` is over, because one request can wait only for a short time.
    async fn look_up(&self, client: &Client, key: &str) -> Result<CacheAnswer, folkmoot_client::Error> {
        let began = Instant::now();
        let left_ms = || self.wait.0.saturating_sub(began.elapsed().as_millis() as u64);
        // The first request does not wait. If it did, a frozen node would look like one that waits for a value.
        let mut wait_ms = 0;
        loop {
            let lookup = CacheLookup { key: key.to_owned(), lease_ms: self.lease.0, wait_ms };
            let answer = client.cache().lookup(&self.tool, &lookup);
            let answer = if wait_ms == 0 { answered_at_once(client, answer).await } else { answer.await };
            match answer {
                Ok(CacheAnswer::Busy) => {}
                // If all these callers ran the command now, they would overload the tool.
                Err(folkmoot_client::Error::Refused(problem))
                    if problem.status == 429 || problem.kind() == Some(ProblemKind::Busy) =>
                {
                    tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE_MS).min(left_ms()))).await;
                }
                answer => return answer,
            }
            wait_ms = left_ms().min(WAIT_MS_MAX);
            if wait_ms == 0 {
                return Ok(CacheAnswer::Busy);
            }
        }
    }

    async fn warm(&self, client: &Client, key: &str, output: Output) -> Result<Warmed, Error> {
        let failure = match self.look_up(client, key).await? {
            CacheAnswer::Hit(_) => return Ok(Warmed::Present),
            CacheAnswer::Busy | CacheAnswer::Full => "the cache is busy with other callers".to_owned(),
            CacheAnswer::Fill { lease } => {
                let with_key =
                    |argument: &OsString| if argument == PLACEHOLDER { key.into() } else { argument.clone() };
                let command: Vec<OsString> = self.command.iter().map(with_key).collect();
                let lease = Some(CacheLease { key: key.to_owned(), lease });
                match self.compute(client, lease, &command, false, output).await {
                    Ok((_, true)) => return Ok(Warmed::Computed),
                    Ok((_, false)) => "the output was not stored".to_owned(),
                    Err(error) => error.to_string(),
                }
            }
        };
        output.say(format!("{key}: {failure}"));
        Ok(Warmed::Failed)
    }

    /// Runs the command, and renews the lease meanwhile. Returns the output, and whether the node stored it. A failure
    /// of the cache is only a warning, because the command has done its work.
    async fn compute(
        &self,
        client: &Client,
        lease: Option<CacheLease>,
        command: &[OsString],
        shows: bool,
        output: Output,
    ) -> Result<(Option<Value>, bool), Error> {
        let Some(lease) = lease else { return Ok((execute(command, shows, output).await?, false)) };
        let renew = async {
            loop {
                tokio::time::sleep(Duration::from_millis(self.lease.0 / 3)).await;
                let _ = client.cache().renew(&self.tool, &lease).await;
            }
        };
        let executed = tokio::select! {
            executed = execute(command, shows, output) => executed,
            never = renew => never,
        };
        let Ok(Some(value)) = executed else {
            let _ = tokio::time::timeout(RELEASE_TIME_MAX, client.cache().release(&self.tool, &lease)).await;
            return executed.inspect(|_| output.say("not cached: the output is above 1 MiB")).map(|_| (None, false));
        };
        let entry = self.keep.entry(lease.key, value, Some(lease.lease));
        let stored = answered_at_once(client, client.cache().put(&self.tool, &entry)).await;
        let outcome = stored.map(|stored| stored.outcome);
        let wanted = if self.keep.replicate { Stored::Replicated } else { Stored::Local };
        match &outcome {
            Ok(outcome) if [wanted, Stored::Superseded].contains(outcome) => {}
            Ok(outcome) => output.say(self.keep.describe(*outcome).to_owned()),
            Err(error) => output.say(format!("not cached: {error}")),
        }
        Ok((Some(entry.value), matches!(outcome, Ok(Stored::Local | Stored::Replicated | Stored::Superseded))))
    }
}

/// For a request that does not wait at the node. A slow node gets its time, but a frozen one is left after 2 s.
async fn answered_at_once<T>(
    client: &Client,
    answer: impl Future<Output = Result<T, folkmoot_client::Error>>,
) -> Result<T, folkmoot_client::Error> {
    unless_frozen(client.clone(), Deadline::after(Duration::ZERO), answer).await
}

/// Runs a command, and returns its stdout as a value. Returns `None` if the output is too large for the cache. If
/// `shows` is true, the output is also printed as it arrives.
async fn execute(command: &[OsString], shows: bool, output: Output) -> Result<Option<Value>, Error> {
    let Some((program, arguments)) = command.split_first() else { return Err(Error::Usage("name a command".into())) };
    folkmoot_node::runtime::huge_pages::resume();
    let mut spawning = Command::new(program);
    spawning.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    spawning.env_clear().envs(visible_variables());
    let mut child = spawning.spawn().map_err(|error| {
        let (code, why) = folkmoot_guards::cannot_run(program, &error);
        output.say(why);
        Error::Exited(code)
    })?;
    let failed = |error: io::Error| Error::Failed(format!("cannot follow {}: {error}", program.display()));
    let mut kept = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    while let Some(stdout) = &mut child.stdout
        && let len @ 1.. = stdout.read(&mut buffer).await.map_err(failed)?
    {
        if shows {
            output.binary(&buffer[..len])?;
        }
        if kept.len() <= VALUE_BYTES_MAX {
            kept.extend_from_slice(&buffer[..len]);
        }
    }
    let status = child.wait().await.map_err(failed)?;
    if !status.success() {
        return Err(Error::Exited(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8));
    }
    Ok((kept.len() <= VALUE_BYTES_MAX).then(|| match String::from_utf8(kept) {
        Ok(text) => Value::String(text),
        Err(binary) => json!({ "base64": STANDARD.encode(binary.as_bytes()) }),
    }))
}

/// Prints a cached output. Another program may have stored it, so a terminal gets no control characters.
fn print(value: &Value, output: Output) -> Result<(), Error> {
    let bytes = match value {
        Value::String(text) => Some(text.as_bytes().to_vec()),
        _ => value["base64"].as_str().and_then(|text| STANDARD.decode(text).ok()),
    };
    match bytes {
        None => output.line(value.to_string()),
        Some(bytes) if bytes.is_empty() || !output.stdout_is_terminal() => output.binary(&bytes),
        Some(bytes) => output.line(Block(String::from_utf8_lossy(&bytes).trim_end_matches('\n').to_owned())),
    }
}
