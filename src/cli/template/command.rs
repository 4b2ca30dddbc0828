//! Renders, replaces and reloads, until a signal ends the command.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_node::runtime::huge_pages;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::signals::{Signals, stopped};
use serde_json::json;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::sources::{Source, Sources};
use super::{file, render};

/// Changes within this time share one reload.
const GATHER: Duration = Duration::from_millis(250);
/// The first pause after a failure. It doubles up to the longest pause, after which an edit of the template applies.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The reload command is killed after this time. systemd gives a reload as long.
const RELOAD_TIME_MAX: Duration = Duration::from_secs(90);

/// Keep a file up to date with documents and services.
///
/// Renders a Jinja template, and renders it again whenever its data changes. If the result differs from the file, this
/// command replaces the file atomically, and runs the reload command. If the node is down or not ready, or if the
/// template fails, the old file stays.
///
/// A template can call `service(NAME, tag=TAG)`, `services()`, `doc("COLLECTION/ID", default=VALUE)` and
/// `docs(COLLECTION, where=FILTER)`. Nothing is escaped, so quote each value with the filter `shell`, `nginx` or
/// `tojson`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot template web.conf.j2 /etc/nginx/conf.d/web.conf -- nginx -s reload
  folkmoot template settings.j2 settings.json --once")]
pub struct TemplateArgs {
    /// The template
    #[arg(value_name = "IN")]
    input: PathBuf,
    /// The file to write
    #[arg(value_name = "OUT")]
    out: PathBuf,
    /// Render once, and exit
    #[arg(long)]
    once: bool,
    /// The command to run after each change of the file
    #[arg(last = true, value_name = "RELOAD")]
    reload: Vec<String>,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn template(args: TemplateArgs, output: Output) -> Result<(), Error> {
    let client = args.api.client()?;
    let mut signals = Signals::listen()?;
    render::check(&args.input)?;
    if args.input.canonicalize().ok() == args.out.canonicalize().ok() {
        return Err(Error::Usage("the result would replace the template: choose another OUT".to_owned()));
    }
    let mut sources = Sources::new(&client);
    // A proxy must not keep its old backends for as long as a dead host stays away, so these reads can give way.
    let client = client.with_ordered_reads();
    let mut failure = None;
    let mut pause = PAUSE_MIN;
    loop {
        let mut used = BTreeSet::new();
        let rendered = tokio::select! {
            rendered = render_if_ready(&client, &args, &mut used) => rendered,
            () = signals.end() => return if args.once { Err(stopped()) } else { Ok(()) },
        };
        let is_complete = rendered.is_ok();
        // No signal interrupts this, because that would kill the reload halfway.
        let applied = async { apply(&args, &rendered?, output).await }.await;
        if args.once {
            return applied;
        }
        sources.follow(used, is_complete);
        let before = std::mem::replace(&mut failure, applied.err().map(|error| error.to_string()));
        pause = match &failure {
            None => PAUSE_MAX,
            Some(_) if before.is_none() => PAUSE_MIN,
            Some(_) => PAUSE_MAX.min(pause * 2),
        };
        match &failure {
            _ if failure == before => {}
            Some(cause) if file::is_reload_due(&args.out) => output.say(format!("{cause}. Trying again")),
            Some(cause) => output.say(format!("{cause}. {} is unchanged. Trying again", args.out.display())),
            None => output.say(format!("{} is up to date again", args.out.display())),
        }
        tokio::select! {
            _ = timeout(pause, sources.changed()) => sleep(GATHER).await,
            () = signals.end() => return Ok(()),
        }
    }
}

async fn render_if_ready(client: &Client, args: &TemplateArgs, used: &mut BTreeSet<Source>) -> Result<String, Error> {
    check_ready(client).await?;
    let text = render::render(client, &args.input, used).await?;
    // A node without data may have replaced the first one meanwhile.
    check_ready(client).await?;
    Ok(text)
}

/// A node with a full disk still follows the other members.
async fn check_ready(client: &Client) -> Result<(), Error> {
    match client.get("/readyz").await {
        Err(folkmoot_client::Error::Refused(it)) if it.extensions.get("serves_reads") == Some(&json!(true)) => Ok(()),
        answer => Ok(answer.map(drop)?),
    }
}

async fn apply(args: &TemplateArgs, text: &str, output: Output) -> Result<(), Error> {
    let out = args.out.display().to_string();
    let unwritable = |error: std::io::Error| Error::Failed(format!("cannot write {out}: {error}"));
    if file::replace(&args.out, text, !args.reload.is_empty()).map_err(unwritable)? {
        // The file matters more than this line.
        let _ = output.either(&json!({ "written": out }), || format!("wrote {out}"));
    }
    if let (true, [program, arguments @ ..]) = (file::is_reload_due(&args.out), &args.reload[..]) {
        let failed = |cause| Error::Failed(format!("{out} is new, but the reload command `{program}` failed: {cause}"));
        reload(program, arguments).await.map_err(failed)?;
        file::on_reloaded(&args.out).map_err(unwritable)?;
    }
    Ok(())
}

async fn reload(program: &str, arguments: &[String]) -> Result<(), String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let mut child = huge_pages::with_original_setting(|| command.spawn()).map_err(|error| error.to_string())?;
    match timeout(RELOAD_TIME_MAX, child.wait()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(status)) => Err(status.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it did not end within {} s", RELOAD_TIME_MAX.as_secs())),
    }
}
