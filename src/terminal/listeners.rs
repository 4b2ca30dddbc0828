//! Lists the TCP sockets that listen, from the tables in `/proc`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// The state of a socket that listens.
const LISTEN: &str = "0A";

#[derive(Debug, Clone, Copy)]
pub struct Listener {
    pub port: u16,
    /// The id of the user who has opened the socket.
    pub user: u32,
    pub inode: u64,
}

/// The listeners in the network namespace of a process. `process` is its directory, such as `/proc/self`. A table that
/// cannot be read counts as empty.
pub fn listeners(process: &Path) -> Vec<Listener> {
    let tables = ["net/tcp", "net/tcp6"].into_iter().flat_map(|name| File::open(process.join(name)));
    let lines = tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok));
    lines.filter_map(|line| parse(&line)).collect()
}

fn parse(line: &str) -> Option<Listener> {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, address, _, LISTEN, _, _, _, user, _, inode, ..] = columns[..] else { return None };
    let port = u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok()?;
    Some(Listener { port, user: user.parse().ok()?, inode: inode.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_has_its_port_and_its_user() {
        let line = "0: 0100007F:1BCD 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1001  0 4711 1 0 100";
        assert!(matches!(parse(line), Some(Listener { port: 7117, user: 1001, inode: 4711 })));
        assert!(parse(&line.replace(" 0A ", " 01 ")).is_none(), "a connection is not a listener");
    }
}
