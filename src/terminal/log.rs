//! Log lines on stderr.

use std::{fmt, io};

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer as _, Registry, reload};

use super::escape;
pub use super::json_log::choose_json;
use super::json_log::{self, Record};
use super::stderr::Stderr;
pub use super::stderr::{flush, rotate};

/// The reason why logging could not be set up. Nothing changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    #[error(
        "the log filter `{filter}` does not parse ({reason}): write levels like `info` or `warn,folkmoot_node::net=debug`"
    )]
    Filter { filter: String, reason: String },
    #[error("this process already has a logger; set it up once, at its start")]
    AlreadySet,
}

/// Changes the log filter while the process runs.
#[derive(Debug, Clone)]
pub struct LogFilter(reload::Handle<Targets, Registry>);

impl LogFilter {
    /// Uses a new filter from now on. An invalid filter changes nothing.
    pub fn set(&self, filter: &str) -> Result<(), LogError> {
        let targets = targets(filter)?;
        // This fails only while the process exits. By that time, logging has stopped.
        let _ = self.0.reload(targets);
        Ok(())
    }
}

/// Sends this process's log lines to stderr from now on. `filter` gives one level, or a level for each module, as in
/// `info,folkmoot_node::net=debug`.
pub fn init(filter: &str) -> Result<LogFilter, LogError> {
    let (targets, handle) = reload::Layer::new(targets(filter)?);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(|| Stderr)
        .with_ansi(io::IsTerminal::is_terminal(&io::stderr()))
        .event_format(Line { is_json: json_log::is_on() })
        .with_filter(targets);
    tracing_subscriber::registry().with(lines).try_init().map_err(|_| LogError::AlreadySet)?;
    Ok(LogFilter(handle))
}

/// The crates that write to the log, and the targets that are not named after a module.
const TARGETS: &str = "folkmoot::leases folkmoot::waits folkmoot_cli folkmoot_client folkmoot_core folkmoot_fleet \
    folkmoot_handles folkmoot_mcp folkmoot_node folkmoot_server folkmoot_terminal automerge axum h2 hickory_proto \
    hyper_util if_watch libp2p_core libp2p_dns libp2p_identify libp2p_kad libp2p_mdns libp2p_noise libp2p_pnet \
    libp2p_quic libp2p_swarm libp2p_tcp libp2p_yamux mio multistream_select netlink_proto object_store quinn_proto \
    quinn_udp redb reqwest rmcp rtnetlink rustls sled tokio_tungstenite tungstenite yamux";

/// Reads a filter as the user has written it, and returns it in the form that [`init`] takes.
///
/// The parser of `tracing` takes any unknown word for the name of a module, and turns off all that a filter does not
/// name. So `warning` or `verbose` would silence the node.
pub fn parse_filter(text: &str) -> Result<String, String> {
    let mut default = None;
    let mut parts = Vec::new();
    for part in text.to_ascii_lowercase().split(',').map(str::trim).filter(|part| !part.is_empty()) {
        if let Some((name, level)) = part.split_once('=') {
            parts.push(format!("{}={}", parse_target(name.trim())?, parse_level(level.trim())?));
        } else if let Ok(target) = parse_target(part) {
            parts.push(format!("{target}=trace"));
        } else if default.replace(parse_level(part)?).is_some() {
            return Err(format!("`{text}` has two levels for all modules: give only the lowest that you want to see"));
        }
    }
    if default.is_none() && parts.is_empty() {
        return Err("the filter is empty: give a level, such as `info` or `off`".to_owned());
    }
    parts.insert(0, default.unwrap_or("info").to_owned());
    Ok(parts.join(","))
}

fn parse_level(text: &str) -> Result<&'static str, String> {
    let word = if text == "warning" { "warn" } else { text };
    let level = ["off", "error", "warn", "info", "debug", "trace"].into_iter().find(|level| *level == word);
    level.ok_or_else(|| {
        format!("`{text}` is not a level: use off, error, warn, info, debug or trace, as in info,folkmoot=debug")
    })
}

fn parse_target(text: &str) -> Result<String, String> {
    let target = text.replace('-', "_");
    let is_within = |inner: &str, outer: &str| {
        inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['_', ':']))
    };
    let is_word = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let is_module = |known: &str| target.strip_prefix(known).is_some_and(|rest| rest.starts_with("::"));
    let is_known = TARGETS.split(' ').any(|known| is_within(known, &target) || is_module(known));
    if is_known && target.split("::").all(is_word) {
        return Ok(target);
    }
    Err(format!("no module `{text}` writes to the log: name one as the log does, such as folkmoot_node::net"))
}

fn targets(filter: &str) -> Result<Targets, LogError> {
    let invalid = |error| LogError::Filter { filter: filter.to_owned(), reason: format!("{error}") };
    let targets: Targets = filter.parse().map_err(invalid)?;
    // The crate `rmcp` logs several lines for each request to `/mcp`, and some quote the request.
    Ok(if filter.contains("rmcp") { targets } else { targets.with_target("rmcp", LevelFilter::OFF) })
}

/// Formats a record as `<time>  INFO <target>: <message> <name>=<value>…`, or as JSON. The result is always one line.
struct Line {
    is_json: bool,
}

impl<S, N> FormatEvent<S, N> for Line
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if self.is_json {
            return writer.write_str(&Record::of(event).line());
        }
        let mut message = String::new();
        let mut fields = String::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| match field.name() {
            "message" => message = format!("{value:?}"),
            name => fields += &format!(" {name}={value:?}"),
        });
        let level = event.metadata().level();
        let target = event.metadata().target();
        let (dim, colour, plain) = match (writer.has_ansi_escapes(), *level) {
            (false, _) => ("", "", ""),
            (true, Level::ERROR) => ("\x1b[2m", "\x1b[31m", "\x1b[0m"),
            (true, Level::WARN) => ("\x1b[2m", "\x1b[33m", "\x1b[0m"),
            (true, _) => ("\x1b[2m", "\x1b[32m", "\x1b[0m"),
        };
        writer.write_str(dim)?;
        SystemTime.format_time(&mut writer)?;
        writeln!(
            writer,
            "{plain} {colour}{level:>5}{plain} {dim}{target}:{plain} {}",
            escape(&folkmoot_contract::redact(&(message + &fields)), &[])
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::Seek;
    use std::sync::Arc;

    use super::*;

    fn logged(format: Line, log: impl FnOnce()) -> String {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(file.clone()).event_format(format);
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines), log);
        (&*file).rewind().unwrap();
        io::read_to_string(&*file).unwrap()
    }

    #[test]
    fn a_json_line_keeps_the_types_of_its_fields_and_hides_secrets() {
        let text = logged(Line { is_json: true }, || {
            let name = format!("\"\u{202e}\nfmt1_{}", "a".repeat(40));
            tracing::warn!(peers = 3, %name, level = true, "lost {name}");
        });
        assert!(text.lines().count() == 1 && !text.contains('\u{202e}'), "{text}");
        let mut line: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert!(line["timestamp"].take().as_str().unwrap().ends_with('Z'));
        let name = "\"\u{202e}\nfmt1_[hidden]";
        let expected = serde_json::json!({
            "timestamp": null, "level": "WARN", "target": module_path!(), "message": format!("lost {name}"),
            "fields": { "peers": 3, "name": name, "level": true },
        });
        assert_eq!(line, expected);
    }

    #[test]
    fn a_plain_line_is_one_line_whatever_the_values_hold() {
        let text = logged(Line { is_json: false }, || {
            let name = "a\n2026-01-01 ERROR forged\u{1b}[2J\u{202e}";
            tracing::warn!(peers = 3, %name, said = name, "lost {name}");
        });
        assert_eq!(text.lines().count(), 1, "{text}");
        assert!(!text.contains(['\u{1b}', '\u{202e}']), "{text}");
        let said = r"a\n2026-01-01 ERROR forged\u001b[2J\u202e";
        let target = module_path!();
        assert!(text.contains(&format!(" WARN {target}: lost {said} peers=3 name={said} said=")), "{text}");
    }

    #[test]
    fn a_filter_is_read_as_it_was_meant_or_refused() {
        for (text, meant) in [
            ("warning", "warn"),
            ("WARN", "warn"),
            ("debug,", "debug"),
            ("Folkmoot-Node::net = Debug, warning", "warn,folkmoot_node::net=debug"),
            ("libp2p=debug", "info,libp2p=debug"),
            ("folkmoot", "info,folkmoot=trace"),
            ("off,folkmoot::leases=debug", "off,folkmoot::leases=debug"),
        ] {
            assert_eq!(parse_filter(text).as_deref(), Ok(meant));
        }
        let levels = ["", ",", "verbose", "auto", "0", "/var/log/a", "info,error", "folkmoot=", "info folkmoot=debug"];
        let targets = ["folkmot=debug", "net=debug", "folkmoot::net=debug", "folkmoot_node:net=debug", "level=info"];
        for text in levels.iter().chain(&targets) {
            assert!(parse_filter(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_filter_that_does_not_parse_is_named() {
        let error = init("info,folkmoot=loud").unwrap_err();
        assert!(error.to_string().contains("loud"), "{error}");
    }
}
