//! The `folkmoot` command.

mod allocator;

fn main() -> std::process::ExitCode {
    allocator::configure();
    folkmoot_cli::main()
}
