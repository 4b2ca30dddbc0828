//! The `folkmoot-bench` command.

fn main() -> std::process::ExitCode {
    folkmoot_allocator::configure();
    // The lab starts a node by calling this executable with `run`. So the nodes always come from the same build as the
    // benchmark. A program `folkmoot` in the same directory could be missing or outdated. The hosts of a trial also run
    // jobs. Their arguments begin with `--api`, and they call this executable with `guard` or `vm`.
    match std::env::args_os().nth(1) {
        Some(command) if matches!(command.to_str(), Some("run" | "--api" | "guard" | "vm")) => folkmoot_cli::main(),
        _ => folkmoot_benchmarks::main(),
    }
}
