//! `lock run`, `queue work` and `vm run`: commands that run under a lease.

mod heal;
mod libvirt;
mod lock;
mod manual;
mod nights;
mod offline;
mod operating;
mod qemu;
mod queue;
mod tools;
mod two_sites;
mod vm;
mod writes;
mod writes_under_faults;

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use self::tools::TOOLS;
use crate::harness::{Ended, LIMIT, Node, Reaped, program, until};

/// A `folkmoot` command that runs beside the test.
struct Background {
    process: Reaped,
    /// Its stdout and stderr are in this directory.
    files: tempfile::TempDir,
}

impl Background {
    /// Starts `folkmoot WORDS -- sh -c SCRIPT` in the directory `dir`.
    fn start(node: &Node, dir: &Path, words: &str, script: &str) -> Self {
        Self::start_with(("FOLKMOOT_API", &node.http.base), dir, words, script)
    }

    fn start_with(variable: (&str, &str), dir: &Path, words: &str, script: &str) -> Self {
        let files = tempfile::tempdir().unwrap();
        let stream = |name: &str| File::create(files.path().join(name)).unwrap();
        // Under `nohup` or `&`, the tests ignore some signals. The command must not inherit that.
        let program = program();
        let mut command = Command::new(TOOLS.join("detached"));
        command.arg(program.get_program()).env("PATH", format!("{}:{}", TOOLS.display(), env::var("PATH").unwrap()));
        program.get_envs().for_each(|(removed, _)| _ = command.env_remove(removed));
        command.args(words.split(' ')).args(["--", "sh", "-c", script]).env(variable.0, variable.1);
        command.current_dir(dir).stdin(Stdio::null()).stdout(stream("out")).stderr(stream("err"));
        Self { process: Reaped(command.spawn().unwrap()), files }
    }

    /// Does nothing if the process has ended.
    fn signal(&mut self, signal: Signal) {
        if self.process.0.try_wait().unwrap().is_none() {
            kill_process(Pid::from_child(&self.process.0), signal).unwrap();
        }
    }

    fn stderr(&self) -> String {
        read(self.files.path().join("err"))
    }

    async fn ended(&mut self) -> Ended {
        let status = until("the end of a command", LIMIT, async || {
            self.process.0.try_wait().unwrap().ok_or_else(|| self.stderr())
        });
        let code = status.await.code();
        Ended { code, stdout: read(self.files.path().join("out")), stderr: self.stderr() }
    }
}

/// Returns an empty text if the file is missing.
fn read(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Waits until a script has written a line to this file.
async fn line_in(path: PathBuf) -> String {
    let line = async || Some(read(path.clone())).filter(|text| text.ends_with('\n')).ok_or(format!("{path:?}"));
    until("a line from the script", LIMIT, line).await.trim_end().to_owned()
}

/// The scripts lock a file, and all their processes inherit this lock. So the kernel knows if one of them is left.
fn has_processes(mutex: PathBuf) -> bool {
    File::open(mutex).is_ok_and(|file| file.try_lock_shared().is_err())
}

fn kill(pid: &str) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
}
