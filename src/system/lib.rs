//! Everything that differs between Linux and macOS, so that no other crate has to ask where it runs, or read `/proc`.
//!
//! Where Linux offers more than POSIX, a function has a second, *portable* version for macOS. The feature `portable`
//! selects it on Linux too, which lets you test it without a Mac. Prefer `if IS_PORTABLE` to `cfg`, because every build
//! then checks both versions.
//!
//! | | |
//! |---|---|
//! | [`clock`] | the clock of leases |
//! | [`descendants`] | finds and signals the processes of a command |
//! | [`files`] | caches, inodes, mounts, and the limit of open files |
//! | [`foreign`] | finds and signals a process that another program has started |
//! | [`inspection`] | what the doctor reads about another process |
//! | [`machine`] | tells this host from its clones |
//! | [`memory`] | the memory of the host, and huge pages |
//! | [`pem`] | files with certificates and keys |
//! | [`private`] | files with secrets that only their user can read |
//! | [`process`] | the resources that a process uses, and the name of this one |
//! | [`signals`] | signals, and the terminal that sends them |
//! | [`sockets`] | the owners of ports, sockets that are found by name, and waiting for many sockets |
//! | [`users`] | the user at the other end of a TCP connection |

pub mod clock;
pub mod descendants;
pub mod files;
pub mod foreign;
pub mod inspection;
pub mod machine;
pub mod memory;
pub mod pem;
pub mod private;
pub mod process;
pub mod signals;
pub mod sockets;
pub mod users;

const IS_PORTABLE: bool = cfg!(portable);

/// Refuses a feature that only Linux has. The error says that `what` needs Linux.
pub fn needs_linux(what: &str) -> Result<(), String> {
    if IS_PORTABLE { Err(format!("{what} needs Linux")) } else { Ok(()) }
}
