//! A long run with many parts. If a part fails, the run goes on, and its page names the failure.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use serde::Serialize;
use serde_json::json;

use crate::command::profile;
use crate::page::Page;
use crate::scratch::Scratch;

#[derive(Debug, Clone, Args)]
pub struct RunArgs {
    /// Write the page and its plots into this directory. Only a complete run replaces an earlier page
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// A directory on the disk to measure [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Use tiny sizes. This checks that the command works, but the figures mean nothing
    #[arg(long)]
    pub tiny: bool,
}

#[derive(Debug)]
pub struct Run {
    pub tiny: bool,
    output: Output,
    profile: &'static str,
    start: Instant,
    data: Scratch,
    failures: RefCell<Vec<String>>,
}

impl Run {
    pub fn new(args: &RunArgs, output: Output) -> Result<Self, Error> {
        let data = Scratch::new(args.dir.clone())?;
        let profile = profile(output);
        let failures = RefCell::default();
        Ok(Self { tiny: args.tiny, output, profile, start: Instant::now(), data, failures })
    }

    /// The directory for the data of all parts.
    pub fn dir(&self) -> &Path {
        self.data.path()
    }

    pub fn say(&self, text: &str) {
        self.output.say(format!("{:>4} s  {text}", self.start.elapsed().as_secs()));
    }

    /// Records an error as a failure of the run.
    pub fn keep<T>(&self, what: &str, result: Result<T, Error>) -> Option<T> {
        let record = |error: Error| {
            let failure = format!("{what}: {error}");
            self.say(&format!("failed: {failure}"));
            self.failures.borrow_mut().push(failure);
        };
        result.map_err(record).ok()
    }

    /// Runs `work` until it is done, or until a signal comes.
    pub async fn measure(&self, work: impl Future<Output = ()>) {
        let measured = until_signal(async {
            work.await;
            Ok(())
        });
        self.keep("the run", measured.await);
    }

    /// Adds a note on how the page was made, and which parts are missing. Call this before the first plot.
    pub fn introduce(&self, page: &mut Page, command: &str) {
        if !self.failures.borrow().is_empty() {
            self.keep("the page", page.mark_incomplete());
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        page.paragraph(&format!(
            "`folkmoot-bench {command}` wrote this page. All figures are from one run of {} s, with the profile `{}` \
             of Folkmoot {} on a machine with {}. Your figures will differ.",
            self.start.elapsed().as_secs(),
            self.profile,
            env!("CARGO_PKG_VERSION"),
            many(cores as u64, "core"),
        ));
        if self.tiny {
            page.paragraph("**This run used `--tiny`, so its figures mean nothing.**");
        }
        page.list(&self.failures.borrow().iter().map(|failure| format!("Failed: {failure}")).collect::<Vec<_>>());
    }

    /// Prints the results and saves the page. Then fails if a part has failed.
    pub fn finish(self, page: &Page, results: &impl Serialize) -> Result<(), Error> {
        let saved = self.keep("the page", page.save());
        saved.inspect(|path| self.say(&format!("wrote {}", path.display())));
        let failures = self.failures.take();
        let answer = json!({
            "version": env!("CARGO_PKG_VERSION"), "profile": self.profile, "results": results, "failures": failures,
        });
        self.output.either(&answer, || page.text())?;
        match failures.first() {
            None => Ok(()),
            Some(first) => Err(Error::Failed(format!("the results are incomplete: {first}"))),
        }
    }
}
