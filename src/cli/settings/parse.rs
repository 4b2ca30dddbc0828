//! Turns the text of a setting into its value.
//!
//! Every source (flag, variable or file) provides a string or a list of strings. So all sources use the same parsers.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use folkmoot_contract::has_secret;
use folkmoot_core::clock::Millis;
use folkmoot_fleet::cache::TTL_MAX;
use folkmoot_node::net::parse_listen_address;
use folkmoot_node::store::location::{self, Base};
use folkmoot_node::{EmbeddingsEndpoint, LoopbackTrust};
use folkmoot_terminal::local::on_off;
use serde::Serialize;

/// A value, and the text that `config show` prints for it.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct Parsed<T> {
    text: String,
    #[serde(skip)]
    pub value: T,
}

/// Parses a type that has its own text form.
pub fn displayed<T: FromStr<Err: Display> + Display>(text: &str) -> Result<Parsed<T>, String> {
    let value = text.parse::<T>().map_err(|error| error.to_string())?;
    Ok(Parsed { text: value.to_string(), value })
}

/// The table cannot name `location::path` itself, because that function is generic.
pub fn path(text: &str, base: &Base) -> Result<PathBuf, String> {
    location::path(text, base)
}

/// The error does not quote a text that may be a private key.
pub fn pem_path(text: &str, base: &Base) -> Result<PathBuf, String> {
    if text.contains("-----") {
        return Err(String::from("give the path of a PEM file, not its content"));
    }
    path(text, base)
}

const NAME_BYTES_MAX: usize = 128;

/// A name must be a valid id in `workers/`, and a single word in tables and logs.
pub fn name(text: &str) -> Result<String, String> {
    let is_bad = |c: char| c.is_control() || c.is_whitespace() || c == '/';
    if text.len() > NAME_BYTES_MAX || text.contains(is_bad) || ["", ".", ".."].contains(&text) {
        return Err(format!("`{text}` is not a valid name: use 1 to {NAME_BYTES_MAX} bytes without spaces and `/`"));
    }
    location::check_text(text)?;
    Ok(text.to_owned())
}

pub fn region(text: &str) -> Result<String, String> {
    location::check_text(text)?;
    if text.len() > NAME_BYTES_MAX {
        return Err(format!("`{text}` is not a valid region: use at most {NAME_BYTES_MAX} bytes"));
    }
    Ok(text.to_owned())
}

pub fn key_age(text: &str) -> Result<Millis, String> {
    let age = text.parse::<Millis>().ok().filter(|age| age.0 >= 1_000);
    age.ok_or_else(|| format!("`{text}` is not a time of at least 1s: write it like 30m or 24h"))
}

pub fn key_count(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|count| *count > 0).ok_or_else(|| format!("`{text}` is not a whole number above 0"))
}

/// A cleanup reads all entries, and so does the invalidation of a tag. Lookups must wait meanwhile.
const CACHE_ENTRIES_MAX: usize = 100_000;

pub fn cache_entries(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|count| (1..=CACHE_ENTRIES_MAX).contains(count));
    count.ok_or_else(|| format!("`{text}` is not a number from 1 to {CACHE_ENTRIES_MAX}"))
}

pub fn cache_ttl(text: &str) -> Result<Millis, String> {
    let ttl = text.parse::<Millis>().ok().filter(|ttl| (1..=TTL_MAX.as_millis()).contains(&u128::from(ttl.0)));
    ttl.ok_or_else(|| format!("`{text}` is not a time from 1ms to 7d: write it like 30s or 5m"))
}

pub fn on_off_auto(text: &str) -> Result<Option<bool>, String> {
    match text {
        "auto" => Ok(None),
        _ => on_off(text).map(Some).map_err(|error| format!("{error} nor `auto`")),
    }
}

pub fn loopback_trust(text: &str) -> Result<Parsed<LoopbackTrust>, String> {
    let value = match text {
        "own" => LoopbackTrust::Own,
        _ => on_off(text).map_err(|error| format!("{error} nor `own`"))?.into(),
    };
    Ok(Parsed { text: value.to_string(), value })
}

pub fn listen(text: &str) -> Result<String, String> {
    parse_listen_address(text).map_err(|error| error.to_string())
}

pub fn advertise(text: &str) -> Result<String, String> {
    // Each of these words is also a valid name of a host.
    if location::is_switch_word(text) {
        return Err(format!("`{text}` is not an address: give one, or leave the setting out"));
    }
    folkmoot_node::net::parse_advertised_address(text).map_err(|error| error.to_string())
}

/// Accepts the same address formats as the client. So `run` and the other commands can share FOLKMOOT_API.
pub fn socket(text: &str) -> Result<SocketAddr, String> {
    if has_secret(text) {
        return Err(String::from("give the address to listen on, not a secret; write it as 127.0.0.1:7117"));
    }
    let bare = text.strip_prefix("http://").or(text.strip_prefix("https://")).unwrap_or(text).trim_end_matches('/');
    if let Ok(port) = bare.parse::<u16>() {
        return Ok(([127, 0, 0, 1], port).into());
    }
    let bare = bare.strip_prefix("localhost:").map_or_else(|| bare.to_owned(), |port| format!("127.0.0.1:{port}"));
    bare.parse().map_err(|_| format!("`{text}` is not an address with a port; write it as 127.0.0.1:7117"))
}

/// The address of a server that is off by default. `0` would start it on any free port.
pub fn optional_socket(text: &str) -> Result<SocketAddr, String> {
    if ["0", "1"].contains(&text) {
        return Err(format!("`{text}` is not an address: write it as 127.0.0.1:8600, or leave the setting out"));
    }
    socket(text)
}

pub fn embeddings(text: &str) -> Result<Parsed<EmbeddingsEndpoint>, String> {
    let endpoint = displayed(text)?;
    // Quote only the model, because the URL may have a key.
    location::check_text(text.split_once('#').unwrap_or_default().1)?;
    Ok(endpoint)
}

pub fn age(text: &str) -> Result<Parsed<u64>, String> {
    Ok(Parsed { text: text.to_owned(), value: age_ms(text)? })
}

pub fn size(text: &str) -> Result<Parsed<u64>, String> {
    Ok(Parsed { text: text.to_owned(), value: size_bytes(text)? })
}

pub fn age_ms(text: &str) -> Result<u64, String> {
    match text.parse() {
        Ok(Millis(ms @ 1..)) => Ok(ms),
        _ => Err(format!("`{text}` is not an age: write it as 12h or 7d")),
    }
}

fn size_bytes(text: &str) -> Result<u64, String> {
    let units = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("MB", 1_000_000), ("GB", 1_000_000_000)];
    let in_unit = |(unit, bytes): (&str, u64)| text.strip_suffix(unit)?.trim().parse::<u64>().ok()?.checked_mul(bytes);
    let bytes = units.into_iter().find_map(in_unit).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("`{text}` is not a size: write a whole number and a unit, as in 500MiB or 2GiB"))
}

/// The limit is one day. A larger value is probably a typing error.
const CLOCK_SKEW_MS_MAX: u64 = 86_400_000;

pub fn skew(text: &str) -> Result<Millis, String> {
    match text.parse() {
        Ok(time @ Millis(..=CLOCK_SKEW_MS_MAX)) => Ok(time),
        _ => Err(format!("`{text}` is not valid: give a time of 1d or less, such as 500ms")),
    }
}

/// With a shorter time, the cluster would replace a voter during an ordinary restart.
const REPLACE_AFTER_MS_MIN: u64 = 5_000;

pub fn patience(text: &str) -> Result<Millis, String> {
    match text.parse() {
        Ok(time @ Millis(REPLACE_AFTER_MS_MIN..)) => Ok(time),
        _ => Err(format!("`{text}` is not valid: give a time of {} or more, such as 2m", Millis(REPLACE_AFTER_MS_MIN))),
    }
}

pub fn interval(text: &str) -> Result<Option<Millis>, String> {
    match text.parse() {
        _ if text == "off" => Ok(None),
        Ok(time @ Millis(1_000..)) => Ok(Some(time)),
        _ => Err(format!("`{text}` is not valid: give `off`, or a time of 1s or more, such as 5m")),
    }
}

pub fn kept(text: &str) -> Result<usize, String> {
    text.parse::<u16>().map(usize::from).map_err(|_| format!("`{text}` is not a number from 0 to {}", u16::MAX))
}

pub fn log_format(text: &str) -> Result<String, String> {
    match text {
        "text" | "json" => Ok(text.to_owned()),
        _ => Err(format!("`{text}` is neither `text` nor `json`")),
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::clock::NodeId;
    use folkmoot_node::store::StoreKind;

    use super::*;

    #[test]
    fn an_api_address_is_the_same_with_and_without_a_scheme() {
        for text in ["127.0.0.1:7117", "http://127.0.0.1:7117", "http://127.0.0.1:7117/", "localhost:7117", "7117"] {
            assert_eq!(socket(text), Ok("127.0.0.1:7117".parse().unwrap()), "{text}");
        }
        assert!(socket("127.0.0.1").is_err());
        assert_eq!(socket("https://10.0.0.5:7117"), socket("10.0.0.5:7117"));
        assert!(socket("unix:/run/api.sock").is_err());
    }

    #[test]
    fn invalid_values_are_refused() {
        assert!("rocksdb".parse::<StoreKind>().is_err());
        assert_eq!((age_ms("7d"), size_bytes("2GiB")), (Ok(604_800_000), Ok(2 << 30)));
        assert!(age_ms("7").is_err() && size_bytes("2").is_err() && size_bytes("0GiB").is_err());
        assert_eq!((key_age("2d"), interval("1d")), (Ok(Millis(172_800_000)), Ok(Some(Millis(86_400_000)))));
        assert!(on_off("maybe").is_err());
        assert_eq!(on_off_auto("auto"), Ok(None));
        assert_eq!(on_off_auto("off"), Ok(Some(false)));
        assert!(listen("10.0.0.5").is_err());
        assert_eq!(listen("10.0.0.5:7118").unwrap(), "/ip4/10.0.0.5/tcp/7118");
        assert!(displayed::<NodeId>("12D3").is_err());
        assert!(name("a b").is_err() && name("").is_err() && name("a/b").is_err() && name("worker-1.eu").is_ok());
        assert!(skew("500").is_err() && skew("2d").is_err() && skew("500ms").is_ok());
        assert!(name("${HOSTNAME}").is_err() && name("%H").is_err() && region("eu # near").is_err());
        assert!(optional_socket("0").is_err() && optional_socket("8600").is_ok());
        assert!(embeddings("http://h#m # small").is_err() && embeddings("http://u:$k@h#a/m:1").is_ok());
        assert!(advertise("auto").is_err() && advertise("h1").is_ok());
    }
}
