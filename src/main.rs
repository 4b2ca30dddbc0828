//! The `folkmoot` command.

fn main() -> std::process::ExitCode {
    folkmoot_allocator::configure();
    folkmoot_cli::main()
}
