//! `cargo bench -p folkmoot-bench [-- ARGUMENTS]` builds the program `folkmoot-bench`, and runs it. Without arguments,
//! it measures the main figures.
//!
//! Cargo builds a bench target with the profile `bench` and the default features, which is not what users run. So this
//! target only calls Cargo again, with the profile and the feature of the packages. Both then share their crates.

use std::env;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

/// `cargo bench --profile dev` only checks that a benchmark works, so it takes the quickest build.
const BUILD: &[&str] = if cfg!(debug_assertions) { &[] } else { &["--profile=dist", "--features=production"] };

fn main() -> ExitCode {
    let mut arguments: Vec<OsString> = env::args_os().skip(1).collect();
    // Only `cargo bench` adds this flag. `cargo test --all-targets` runs this program too.
    if arguments.pop_if(|last| last == "--bench").is_none() {
        return ExitCode::SUCCESS;
    }
    if arguments.is_empty() {
        let out = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("measurements");
        arguments = vec!["headline".into(), "--out".into(), out.into()];
    }

    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["run", "--locked", "--package=folkmoot-benchmarks"]).args(BUILD).arg("--").args(arguments);
    // Cargo has changed into the folder of this package. Paths in the arguments begin at the root of the project.
    cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    // The build script of `ring` watches these variables, so they would rebuild it and all crates above it.
    for (name, _) in env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            cargo.env_remove(name);
        }
    }
    eprintln!("cannot run Cargo: {}", cargo.exec());
    ExitCode::FAILURE
}
