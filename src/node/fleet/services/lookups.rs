//! Resolves the host names in health checks, with the resolver of the system.
//!
//! A lookup blocks a thread, and continues after its check has timed out. So all checks of one name share one lookup.
//! Otherwise one name without an answer would use up the lookups of all other names.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_fleet::services::{CHECKS_AT_ONCE_MAX, CheckOutcome};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The maximum number of names that a node looks up at once.
const LOOKUPS_MAX: usize = CHECKS_AT_ONCE_MAX;
/// The texts of glibc, musl and macOS for a name without an address. The standard library does not return the code.
const NO_SUCH_NAME: [&str; 5] =
    ["service not known", "No address associated", "does not resolve", "no usable address", "nodename nor servname"];

type DnsResult = Result<Vec<IpAddr>, CheckOutcome>;

/// The DNS lookups that are in flight, by host name, so that concurrent checks of one name share one lookup.
#[derive(Clone, Default)]
pub(super) struct DnsLookups(Arc<Mutex<HashMap<String, DnsLookup>>>);

struct DnsLookup {
    began: Instant,
    found: watch::Receiver<Option<DnsResult>>,
}

impl DnsLookups {
    pub async fn resolve(&self, name: &str) -> DnsResult {
        let mut found = self.join(name, resolve_with_system)?;
        let found = found.wait_for(Option::is_some).await.ok().and_then(|found| found.clone());
        found.unwrap_or(Err(CheckOutcome::NotStarted))
    }

    /// True if a lookup of this name has had no answer for this time.
    pub fn is_stalled(&self, name: &str, time: Duration) -> bool {
        self.0.lock().get(name).is_some_and(|lookup| lookup.began.elapsed() >= time)
    }

    /// Joins the running lookup of a name, or starts one.
    fn join(&self, name: &str, ask: fn(&str) -> DnsResult) -> Result<watch::Receiver<Option<DnsResult>>, CheckOutcome> {
        let mut running = self.0.lock();
        if let Some(lookup) = running.get(name) {
            return Ok(lookup.found.clone());
        }
        if running.len() >= LOOKUPS_MAX {
            return Err(CheckOutcome::NotStarted);
        }
        let (sender, found) = watch::channel(None);
        let lookups = self.clone();
        let key = name.to_owned();
        // A stopping runtime waits for its blocking tasks, but not for this thread.
        let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
            let found = ask(&key);
            lookups.0.lock().remove(&key);
            sender.send_replace(Some(found));
        });
        thread.map_err(|_| CheckOutcome::NotStarted)?;
        running.insert(name.to_owned(), DnsLookup { began: Instant::now(), found: found.clone() });
        Ok(found)
    }
}

fn resolve_with_system(name: &str) -> DnsResult {
    let addresses = (name, 0_u16).to_socket_addrs().map_err(|error| outcome_of(&error))?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// A check fails only if the DNS answers that the name has no address. Any other error blocks the check.
fn outcome_of(error: &io::Error) -> CheckOutcome {
    let text = error.to_string();
    if NO_SUCH_NAME.iter().any(|part| text.contains(part)) {
        CheckOutcome::Unreachable
    } else {
        CheckOutcome::NotStarted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_without_an_answer_does_not_block_other_names() {
        static GATE: Mutex<()> = Mutex::new(());
        let lookups = DnsLookups::default();
        let closed = GATE.lock();
        let hang: fn(&str) -> DnsResult = |_| {
            drop(GATE.lock());
            Err(CheckOutcome::Unreachable)
        };
        let mut waiting: Vec<_> = (0..=LOOKUPS_MAX).map(|_| lookups.join("dead", hang).unwrap()).collect();
        assert!(lookups.join("other", |_| Ok(Vec::new())).is_ok());
        assert!(lookups.is_stalled("dead", Duration::ZERO));
        drop(closed);
        assert_eq!(
            *waiting[LOOKUPS_MAX].wait_for(Option::is_some).await.unwrap(),
            Some(Err(CheckOutcome::Unreachable))
        );
        assert!(!lookups.is_stalled("dead", Duration::ZERO));
    }

    #[test]
    fn a_failure_of_the_resolver_does_not_count_against_the_service() {
        let outcome = |text| outcome_of(&io::Error::other(format!("failed to lookup address information: {text}")));
        assert_eq!(outcome("Temporary failure in name resolution"), CheckOutcome::NotStarted);
        assert_eq!(outcome("Name or service not known"), CheckOutcome::Unreachable);
    }
}
