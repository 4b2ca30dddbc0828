//! The client string `fmc1…`: everything that a client needs to reach a cluster, as one word.
//!
//! After the prefix comes unpadded base64url of these bytes:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | 1 if the hash of a CA follows, else 0 |
//! | 32 or 0 | the SHA-256 of the CA's public key |
//! | any | the token, and then each address, separated by line feeds |
//! | 4 | the CRC-32 of all bytes before, little-endian. The clients in other languages check it too |

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use folkmoot_base::ParseError;

const PREFIX: &str = "fmc1";
/// The maximum number of addresses. A client needs up to 3 s to give up on each.
pub const CLIENT_ADDRESSES_MAX: usize = 8;
/// The maximum length of a client string. A token of 128 bytes and eight URLs with the longest DNS names need 3,100.
pub const CLIENT_STRING_BYTES_MAX: usize = 4 << 10;
const TOKEN_BYTES_MAX: usize = 128;
const CHECKSUM_BYTES: usize = 4;

/// Addresses, a token, and the CA that signs the certificates of the nodes. It is as secret as its token.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientString {
    /// The URLs of some nodes, in the order in which a client tries them.
    pub addresses: Vec<String>,
    /// The secret of the access token.
    pub token: String,
    /// The SHA-256 of the CA's public key (`SubjectPublicKeyInfo`). `None` if the operator provides the certificates.
    pub ca: Option<[u8; 32]>,
}

impl ClientString {
    /// The text to give to a client. It contains the secret.
    pub fn encode(&self) -> String {
        let mut bytes = vec![u8::from(self.ca.is_some())];
        bytes.extend(self.ca.iter().flatten());
        bytes.extend(self.token.bytes());
        for address in &self.addresses {
            bytes.push(b'\n');
            bytes.extend(address.bytes());
        }
        bytes.extend(checksum(&bytes));
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// True if `text` is meant as a client string, even a damaged one. A host name such as `fmc1.example.com` is not.
    pub fn resembles(text: &str) -> bool {
        text.trim().starts_with(PREFIX) && !text.contains(['.', ':'])
    }

    /// True if `token` has the size and the characters of a token. Only a node can tell whether it is valid.
    pub fn is_token(token: &str) -> bool {
        (1..=TOKEN_BYTES_MAX).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic())
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (bytes, _) = bytes.split_last_chunk().filter(|(bytes, sum)| checksum(bytes) == **sum)?;
        let (ca, rest) = match bytes.split_first()? {
            (0, rest) => (None, rest),
            (1, rest) => rest.split_first_chunk().map(|(ca, rest)| (Some(*ca), rest))?,
            _ => return None,
        };
        let mut lines = std::str::from_utf8(rest).ok()?.split('\n').map(str::to_owned);
        let token = lines.next().filter(|token| Self::is_token(token))?;
        let addresses: Vec<String> = lines.collect();
        (1..=CLIENT_ADDRESSES_MAX).contains(&addresses.len()).then_some(Self { addresses, token, ca })
    }
}

impl FromStr for ClientString {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let encoded = text.trim().strip_prefix(PREFIX).ok_or_else(no_prefix)?;
        let encoded = Some(encoded).filter(|_| text.len() <= CLIENT_STRING_BYTES_MAX);
        encoded.and_then(Self::decode).ok_or_else(damaged)
    }
}

/// Leaves out the token.
impl fmt::Debug for ClientString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientString").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32fast::hash(bytes).to_le_bytes()
}

/// No message quotes the text, because it may be a secret.
fn no_prefix() -> ParseError {
    ParseError::new(format!(
        "this is not a client string: a client string starts with `{PREFIX}`, and `folkmoot token create` prints one"
    ))
}

fn damaged() -> ParseError {
    ParseError::new("the client string is incomplete or damaged: copy it again")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "fmt1_ci_0123456789012345678901234567890123456789abc";

    fn sample(ca: Option<[u8; 32]>) -> ClientString {
        let addresses = vec!["https://10.0.0.5:7117".to_owned(), "https://[fd00::5]:7117".to_owned()];
        ClientString { addresses, token: TOKEN.to_owned(), ca }
    }

    #[test]
    fn a_client_string_is_one_url_safe_word_that_parses_back() {
        for string in [sample(None), sample(Some([b'\n'; 32]))] {
            let text = string.encode();
            assert!(text.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)), "{text}");
            assert_eq!(format!(" {text}\n").parse(), Ok(string));
        }
        let longest = vec![format!("https://{}:65535", "a".repeat(253)); CLIENT_ADDRESSES_MAX];
        let longest = ClientString { addresses: longest, token: "t".repeat(TOKEN_BYTES_MAX), ca: Some([1; 32]) };
        assert_eq!(longest.encode().parse(), Ok(longest));
    }

    #[test]
    fn every_cut_and_every_changed_character_is_detected() {
        let text = sample(Some([9; 32])).encode();
        for at in PREFIX.len()..text.len() {
            assert_eq!(text[..at].parse::<ClientString>(), Err(damaged()));
            let changed =
                format!("{}{}{}", &text[..at], if &text[at..=at] == "A" { "B" } else { "A" }, &text[at + 1..]);
            assert_eq!(changed.parse::<ClientString>(), Err(damaged()));
        }
        assert_eq!(TOKEN.parse::<ClientString>(), Err(no_prefix()));
    }

    #[test]
    fn a_string_beyond_the_limits_is_refused() {
        for string in [
            ClientString { addresses: Vec::new(), ..sample(None) },
            ClientString { addresses: vec!["a:1".to_owned(); CLIENT_ADDRESSES_MAX + 1], ..sample(None) },
            ClientString { addresses: vec!["a".repeat(CLIENT_STRING_BYTES_MAX)], ..sample(None) },
            ClientString { token: "t".repeat(TOKEN_BYTES_MAX + 1), ..sample(None) },
            ClientString { token: "a b".to_owned(), ..sample(None) },
        ] {
            assert!(string.encode().parse::<ClientString>().is_err(), "{string:?}");
        }
    }

    #[test]
    fn debug_output_has_no_token() {
        assert!(!format!("{:?}", sample(None)).contains("fmt1_"));
    }

    #[test]
    fn a_host_name_does_not_resemble_a_client_string() {
        assert!(ClientString::resembles(&sample(None).encode()) && !ClientString::resembles("fmc1.example.com"));
    }
}
