//! Two small programs for the scripts of these tests. macOS has neither `flock` nor `env --default-signal`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

/// `flock [-n] DESCRIPTOR`
const FLOCK: &str = "#include <stdlib.h>
#include <sys/file.h>
int main(int count, char **words) { return flock(atoi(words[count - 1]), LOCK_EX | (count > 2 ? LOCK_NB : 0)) != 0; }
";

/// `detached PATH ARGUMENT…` runs a program without a terminal, and with the default actions of all signals.
const DETACHED: &str = "#include <signal.h>
#include <unistd.h>
int main(int count, char **words) {
    for (int number = 1; number < 32; number++) signal(number, SIG_DFL);
    setsid();
    return execv(words[1], words + 1);
}
";

/// The directory with both programs.
pub static TOOLS: LazyLock<PathBuf> = LazyLock::new(|| {
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR")).join("job-tools");
    fs::create_dir_all(&tools).unwrap();
    // Another run of the tests may be using the programs.
    let scratch = tempfile::tempdir_in(&tools).unwrap();
    for (name, code) in [("flock", FLOCK), ("detached", DETACHED)] {
        let source = scratch.path().join("main.c");
        let built = scratch.path().join(name);
        fs::write(&source, code).unwrap();
        assert!(Command::new("cc").arg("-o").args([&built, &source]).status().unwrap().success());
        fs::rename(built, tools.join(name)).unwrap();
    }
    tools
});
