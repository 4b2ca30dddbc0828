//! Converts node ids to and from libp2p's peer ids, and reads the swarm key file of a private network.

use folkmoot_core::clock::NodeId;
use libp2p::PeerId;
use libp2p::identity::{Keypair, PublicKey, ed25519};

use crate::secret::Secret;

/// `None` for a peer whose key is not ed25519.
pub(super) fn node_id(peer: &PeerId) -> Option<NodeId> {
    NodeId::from_peer_id(&peer.to_bytes())
}

/// `None` if the 32 bytes are not a point on the curve: such a node cannot exist.
pub(super) fn peer_id(node: &NodeId) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(&node.0).ok()?;
    Some(PublicKey::from(key).to_peer_id())
}

pub(super) fn keypair(seed: &[u8; 32]) -> Option<Keypair> {
    Keypair::ed25519_from_bytes(*seed).ok()
}

/// The reason why a swarm key file cannot be used. No message quotes a line, because it may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SwarmKeyError {
    /// The first line is wrong.
    #[error("line 1 of the swarm key must be `/key/swarm/psk/1.0.0/`")]
    Header,
    /// The encoding is not hex.
    #[error("line 2 of the swarm key must be `/base16/` (other encodings are not read)")]
    Encoding,
    /// The key has the wrong length.
    #[error("line 3 of the swarm key must be 64 hex digits; it has {digits} characters")]
    Length {
        /// The number of characters.
        digits: usize,
    },
    /// A character is not a hex digit.
    #[error("line 3 of the swarm key: `{found}` at column {column} is not a hex digit")]
    Digit {
        /// The character.
        found: char,
        /// Its column.
        column: usize,
    },
    /// Text follows the key.
    #[error("line {line} of the swarm key: nothing may follow the key on line 3")]
    Trailing {
        /// The line of that text.
        line: usize,
    },
}

/// Reads a libp2p swarm key. Its three lines are `/key/swarm/psk/1.0.0/`, `/base16/`, and 32 bytes in hex.
pub fn parse_swarm_key(text: &str) -> Result<Secret, SwarmKeyError> {
    let mut lines = text.lines().map(str::trim_end);
    let header = lines.next().unwrap_or_default();
    if header != "/key/swarm/psk/1.0.0/" {
        return Err(SwarmKeyError::Header);
    }
    let encoding = lines.next().unwrap_or_default();
    if encoding != "/base16/" {
        return Err(SwarmKeyError::Encoding);
    }
    let key = parse_hex(lines.next().unwrap_or_default())?;
    match lines.position(|line| !line.is_empty()) {
        Some(extra) => Err(SwarmKeyError::Trailing { line: extra + 4 }),
        None => Ok(key),
    }
}

fn parse_hex(line: &str) -> Result<Secret, SwarmKeyError> {
    // Errors end up in logs. So show only the invalid character, and never the rest of the key.
    if let Some((at, found)) = line.chars().enumerate().find(|(_, c)| !c.is_ascii_hexdigit()) {
        return Err(SwarmKeyError::Digit { found, column: at + 1 });
    }
    Secret::from_hex(line.as_bytes()).ok_or(SwarmKeyError::Length { digits: line.len() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_id_and_the_peer_id_print_the_same() {
        let pair = keypair(&[3; 32]).unwrap();
        let peer = pair.public().to_peer_id();
        let node = node_id(&peer).unwrap();
        assert_eq!(peer_id(&node), Some(peer));
        assert_eq!(node.to_string(), peer.to_string());
    }

    #[test]
    fn a_swarm_key_round_trips_through_its_file_format() {
        let key: [u8; 32] = std::array::from_fn(|i| i as u8 * 7);
        let file = libp2p::pnet::PreSharedKey::new(key).to_key_file();
        assert_eq!(parse_swarm_key(&file), Ok(Secret::new(&key)));
        assert_eq!(parse_swarm_key(file.trim_end()), Ok(Secret::new(&key)));
        assert_eq!(parse_swarm_key(&file.replace('\n', "\r\n")), Ok(Secret::new(&key)));
        assert_eq!(
            parse_swarm_key(
                &file.to_uppercase().replace("/KEY/SWARM/PSK/", "/key/swarm/psk/").replace("/BASE", "/base")
            ),
            Ok(Secret::new(&key))
        );
    }

    #[test]
    fn a_bad_swarm_key_names_its_line() {
        let cases = [
            ("", "line 1"),
            ("/key/swarm/psk/2.0.0/\n/base16/\n00", "line 1"),
            ("/key/swarm/psk/1.0.0/\n/base64/\nAAAA", "line 2"),
            ("/key/swarm/psk/1.0.0/\n/base16/\n", "line 3"),
            ("/key/swarm/psk/1.0.0/\n/base16/\n00ff", "4 characters"),
            ("/key/swarm/psk/1.0.0/\n/base16/\n00zz", "column 3"),
            ("/key/swarm/psk/1.0.0/\n/base16/\né", "column 1"),
        ];
        for (text, expected) in cases {
            let error = parse_swarm_key(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
        let extra = format!("/key/swarm/psk/1.0.0/\n/base16/\n{}\n\nmore", "0".repeat(64));
        assert_eq!(parse_swarm_key(&extra), Err(SwarmKeyError::Trailing { line: 5 }));
    }
}
