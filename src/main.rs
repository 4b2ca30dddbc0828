//! The `folkmoot` command.

mod allocator;

fn main() -> std::process::ExitCode {
    folkmoot_cli::main()
}
