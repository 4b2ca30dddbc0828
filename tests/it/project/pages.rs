//! Runs the commands of README.md and `docs/` as a reader would paste them, in order.
//!
//! Every `sh` block runs in its own shell, so it must set the variables that it uses. Nodes keep running for the whole
//! page. Mark special commands like this:
//!
//! - `Ctrl-C` in a comment: the command does not end by itself. It keeps running beside the others, and must
//!   still run at the end of the page, unless the page ends it with `kill`.
//! - `fails` in a comment: the command must fail. Every other command must succeed.
//! - A `toml` block that begins with a `# folkmoot …` comment is saved under the file name in that command.
//!   Then the command runs.
//! - A block marked `sh by-hand` does not run, because it needs root, several hosts, or minutes. `.ci/skips.txt`
//!   counts these blocks.
//!
//! A page that starts no node gets one on the default port. The test replaces all ports by free ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::harness::files::below;
use crate::harness::{Cluster, SCRIPT_TIMEOUT, free_port, process};

/// The commands of a page mostly wait, so several pages run at once.
const PAGES_AT_ONCE: usize = 3;
/// A command with a wrong argument ends within this time.
const FAILS_WITHIN: Duration = Duration::from_millis(300);

/// Shell code that runs before each block. `up` waits until nodes serve, and `curl` fails if a node refuses a request.
const PRELUDE: &str = r#"
set -uE -o pipefail
trap 'echo "$LINENO" >> "$FAILED"' ERR
curl() { command curl --silent --show-error --fail-with-body "$@"; }
kill() { builtin kill "$@" && echo "${@: -1}" >> killed; }
up() {
    for port in "$@"; do
        for _ in $(seq 300); do
            if command curl --silent --fail "http://127.0.0.1:$port/readyz" > /dev/null; then continue 2; fi
            sleep 0.1
        done
        echo "no node serves on port $port"; cat beside.log; return 1
    done
}
"#;

#[derive(Debug)]
struct Block {
    /// The line number of its first line of code.
    line: usize,
    info: String,
    text: String,
}

fn blocks(page: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut inside = false;
    for (index, line) in page.lines().enumerate() {
        match (inside, line.strip_prefix("```")) {
            (false, Some(info)) => {
                blocks.push(Block { line: index + 2, info: info.trim().to_owned(), text: String::new() });
                inside = true;
            }
            (true, Some(_)) => inside = false,
            (true, None) => blocks.last_mut().unwrap().text.extend([line, "\n"]),
            (false, None) => {}
        }
    }
    blocks
}

/// Splits a line into its code and its comment.
fn parted(line: &str) -> (&str, &str) {
    line.split_once(" # ").unwrap_or((line, ""))
}

/// A page, with its directory, its ports, and the processes that run beside its commands.
struct Page {
    name: String,
    dir: tempfile::TempDir,
    ports: Vec<u16>,
}

/// The ports that the pages use: two for a single node, six for a cluster of three, and two for discovery.
const PORTS: [&str; 10] = ["7117", "7118", "7200", "7201", "7202", "7203", "7204", "7205", "8500", "8600"];

impl Page {
    fn new(name: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        for shared in ["examples", "simulations"] {
            std::os::unix::fs::symlink(root.join(shared), dir.path().join(shared)).unwrap();
        }
        // `--base-port` needs consecutive ports.
        let ports = loop {
            let ports: Vec<u16> = PORTS.iter().map(|_| free_port()).collect();
            // `script` would replace a port such as 17200 a second time.
            let is_replaced = |port: &u16| PORTS.iter().any(|said| port.to_string().contains(said));
            if ports.windows(2).all(|pair| pair[0] + 1 == pair[1]) && !ports.iter().any(is_replaced) {
                break ports;
            }
        };
        Self { name: name.to_owned(), dir, ports }
    }

    /// The text with this page's ports. Commands that do not end by themselves run in the background.
    fn script(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (said, port) in PORTS.iter().zip(&self.ports) {
            text = text.replace(said, &port.to_string());
        }
        let beside = |line: &str| match parted(line) {
            (code, said) if said.contains("Ctrl-C") => {
                let up = match code.split_whitespace().nth(1) {
                    Some("run") => format!("up {}", self.ports[0]),
                    Some("cluster") => format!("up {} {} {}", self.ports[2], self.ports[4], self.ports[6]),
                    _ => "true".to_owned(),
                };
                format!("{code} >> beside.log 2>&1 & echo $! >> beside; {up}\n")
            }
            _ => format!("{line}\n"),
        };
        // `source` returns the exit code of the last command.
        text.lines().map(beside).chain(["true\n".to_owned()]).collect()
    }

    /// Runs a block. Returns each result that differs from the page.
    fn run(&self, line: usize, text: &str) -> Vec<String> {
        let file = |name: &str| self.dir.path().join(name);
        let script = self.script(text);
        let failed = file("failed");
        fs::write(file("prelude.sh"), PRELUDE).unwrap();
        fs::write(file("block.sh"), &script).unwrap();
        fs::write(&failed, "").unwrap();
        let program = Path::new(env!("CARGO_BIN_EXE_folkmoot")).parent().unwrap();
        let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap_or_default());
        let mut shell = Command::new("timeout");
        shell.args([SCRIPT_TIMEOUT, "bash", "-c", "source ./prelude.sh; source ./block.sh; true"]);
        shell.current_dir(self.dir.path());
        for (variable, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("FOLKMOOT_")) {
            shell.env_remove(variable);
        }
        shell.env("PATH", path).env("FAILED", &failed).env("USER", "ada");
        shell.env("FOLKMOOT_API", format!("http://127.0.0.1:{}", self.ports[0]));
        shell.env("FOLKMOOT_LISTEN", format!("/ip4/127.0.0.1/tcp/{}", self.ports[1]));
        // `folkmoot cluster cut` then finds only the cluster of this page.
        shell.env("XDG_RUNTIME_DIR", self.dir.path());
        shell.env("FOLKMOOT_DATA_DIR", file("data"));
        let output = shell.output().unwrap();
        let failed = fs::read_to_string(failed).unwrap();
        let failed: Vec<usize> = failed.lines().map(|line| line.parse().unwrap()).collect();
        let mut wrong = Vec::new();
        if !output.status.success() {
            wrong.push(format!("{}:{line}: the block did not run to its end", self.name));
        }
        for (index, code) in text.lines().enumerate() {
            let fails = parted(code).1.contains("fails");
            let failed = failed.contains(&(index + 1));
            if fails != failed {
                let message =
                    if failed { "fails, but the page does not say so" } else { "succeeds, but the page says `fails`" };
                wrong.push(format!("{}:{}: {message}: {code}", self.name, line + index));
            }
        }
        if !wrong.is_empty() {
            let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            wrong.push(format!("   what the block said:\n{}\n{}", said[0], said[1]));
        }
        wrong
    }

    /// Runs all blocks of the page. Returns each result that differs from the page.
    fn run_all(&self, blocks: &[Block]) -> Vec<String> {
        let mut wrong = Vec::new();
        let mut lines = blocks.iter().filter(|block| block.info == "sh").flat_map(|block| block.text.lines());
        if !lines.any(|line| ["folkmoot run", "folkmoot cluster --"].iter().any(|start| line.starts_with(start))) {
            wrong.extend(self.run(0, "folkmoot run  # Ctrl-C ends it\n"));
        }
        for block in blocks {
            match (block.info.as_str(), block.text.strip_prefix("# folkmoot ")) {
                ("sh", _) => wrong.extend(self.run(block.line, &block.text)),
                ("toml", Some(sent)) => {
                    let (command, schema) = sent.split_once('\n').unwrap();
                    let file = command.split(' ').find(|word| word.ends_with(".toml")).expect("it names a file");
                    fs::write(self.dir.path().join(file), schema).unwrap();
                    wrong.extend(self.run(block.line, &format!("folkmoot {command}\n")));
                }
                _ => {}
            }
        }
        wrong.extend(self.ended_early());
        wrong
    }

    /// The process ids in a file that the scripts write.
    fn pids(&self, file: &str) -> Vec<Pid> {
        let text = fs::read_to_string(self.dir.path().join(file)).unwrap_or_default();
        text.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
    }

    /// Describes the first command marked `Ctrl-C` that has ended by itself.
    fn ended_early(&self) -> Option<String> {
        // No event shows that a command will keep running. So wait until the last one has had time to fail.
        let last_start = fs::metadata(self.dir.path().join("beside")).and_then(|file| file.modified()).ok()?;
        std::thread::sleep(FAILS_WITHIN.saturating_sub(last_start.elapsed().unwrap_or_default()));
        let killed = self.pids("killed");
        let runs = |pid: &Pid| process::runs(pid.as_raw_pid().cast_unsigned());
        let index = self.pids("beside").iter().position(|pid| !runs(pid) && !killed.contains(pid))?;
        let log = fs::read_to_string(self.dir.path().join("beside.log")).unwrap_or_default();
        Some(format!("{}: background command number {} ended without Ctrl-C:\n{log}", self.name, index + 1))
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let pids = self.pids("beside");
        for pid in &pids {
            let _ = kill_process(*pid, Signal::TERM);
        }
        // The data directory is removed next, so wait until nobody writes there.
        for _ in 0..200 {
            if pids.iter().all(|pid| test_kill_process(*pid).is_err()) {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        for pid in pids {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = below(&root.join("docs")).into_iter();
    let mut pages: Vec<PathBuf> = docs.filter(|path| path.extension().is_some_and(|kind| kind == "md")).collect();
    pages.push(root.join("README.md"));
    pages.sort();
    pages
}

#[test]
fn every_page_with_a_rust_block_is_a_doctest() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let library = fs::read_to_string(root.join("src/lib.rs")).unwrap();
    for page in pages() {
        let has_rust = fs::read_to_string(&page).unwrap().contains("```rust");
        let line = format!("#[doc = include_str!(\"../{}\")]", page.strip_prefix(root).unwrap().display());
        assert!(!has_rust || library.contains(&line), "add `{line}` to `mod pages` in src/lib.rs");
    }
}

#[test]
fn the_blocks_that_do_not_run_are_listed() {
    let all = pages().into_iter().flat_map(|page| blocks(&fs::read_to_string(page).unwrap()));
    let count = all.filter(|block| block.info == "sh by-hand").count();
    let line = format!("({count} blocks of the manual that are marked `sh by-hand`)");
    assert!(include_str!("../../../.ci/skips.txt").contains(&line), ".ci/skips.txt lacks the line {line}");
}

#[tokio::test]
#[ignore = "needs `bash`, `curl` and `jq`"]
async fn every_command_of_the_docs_does_what_its_page_says() {
    let _room = Cluster::busy().await;
    let read = |path: PathBuf| {
        (path.file_name().unwrap().to_string_lossy().into_owned(), blocks(&fs::read_to_string(&path).unwrap()))
    };
    // `lab/tutorial.rs` runs the tutorial, as a user who is not root.
    let pages = pages().into_iter().filter(|path| !path.ends_with("testing/tutorial.md"));
    let pages: Vec<(String, Vec<Block>)> = pages.map(read).collect();
    // Set this variable to test a single page.
    let only = std::env::var("FOLKMOOT_PAGE").unwrap_or_default();
    let to_run = pages.iter().filter(|(name, blocks)| name.contains(&only) && blocks.iter().any(|it| it.info == "sh"));
    assert!(to_run.clone().next().is_some(), "no page with commands has `{only}` in its name");
    // The pages choose their ports one after the other, because each page needs consecutive ports.
    let queue = Mutex::new(to_run.map(|(name, blocks)| (Page::new(name), blocks)));
    let next = || queue.lock().unwrap().next();
    let work = || Vec::from_iter(std::iter::from_fn(next).flat_map(|(page, blocks)| page.run_all(blocks)));
    let wrong: Vec<String> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..PAGES_AT_ONCE).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
