//! Tells a command that has found no node how to reach a running `folkmoot cluster`.
//!
//! No command turns to such a cluster by itself. While the real node of the host is down, a script would write its data
//! to a throwaway cluster, and `status` would report that all is well.

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;

use super::control::{self, Address};

/// Adds the way to each local cluster, if `error` says that no node runs at an address of this host.
pub async fn with_advice(error: Error) -> Error {
    let inner = match &error {
        Error::WithCode(_, inner) => inner.as_ref(),
        other => other,
    };
    let Error::Client(cause) = inner else { return error };
    match advice(cause).await {
        Some(advice) => Error::Advised { error: Box::new(error), advice },
        None => error,
    }
}

/// A line for each local cluster, if `error` says that no node runs at an address of this host.
pub async fn advice(error: &folkmoot_client::Error) -> Option<String> {
    let folkmoot_client::Error::Unreachable { api, .. } = error else { return None };
    let is_local = ["unix:", "http://127.0.0.1:", "http://localhost:"].iter().any(|start| api.starts_with(start));
    // Whoever has a credential means another cluster, and would send the credential along.
    let has_credential = ["FOLKMOOT_CONNECT", "FOLKMOOT_TOKEN"].into_iter().find_map(std::env::var_os).is_some();
    if !is_local || has_credential {
        return None;
    }
    let mut lines = Vec::from_iter(control::addresses().await.into_iter().map(line));
    lines.sort();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

fn line(address: Option<Address>) -> String {
    let Some(Address { dir, api }) = address else {
        return "A `folkmoot cluster` runs, but has not told its address. Its table has the URLs for --api".to_owned();
    };
    let dir = word(&dir);
    match api {
        Some(api) => {
            format!("To use the `folkmoot cluster` in {dir}, add `--api {api}`, or `export FOLKMOOT_API={api}`")
        }
        None => format!("No node of the `folkmoot cluster` in {dir} runs. Try `folkmoot cluster start node-1`"),
    }
}
