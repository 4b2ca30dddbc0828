//! The `folkmoot` command.

/// With the allocator of glibc, a busy node spends a fifth of its time on allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    folkmoot::cli::main()
}
