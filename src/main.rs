//! The `folkmoot` command.

fn main() -> std::process::ExitCode {
    #[cfg(feature = "production")]
    folkmoot_allocator::configure();
    folkmoot_cli::main()
}
