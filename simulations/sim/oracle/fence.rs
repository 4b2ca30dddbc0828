//! Resources with one writer at a time. A resource refuses a token below the highest that it has seen.

use std::collections::BTreeMap;

use folkmoot_core::engine::paxos::Lock;

use super::{Verdict, wrong};

#[derive(Debug, Default)]
pub struct Resources {
    highest: BTreeMap<String, u64>,
    /// The holder of each resource and token.
    holders: BTreeMap<(String, u64), String>,
}

impl Resources {
    /// Simulates a write. Returns true if the resource refuses the write because it has seen a higher token.
    pub fn write(&mut self, name: &str, token: u64) -> bool {
        let highest = self.highest.entry(name.to_owned()).or_default();
        let overtaken = token < *highest;
        *highest = token.max(*highest);
        overtaken
    }

    /// Returns the holder of this token, or `None` if no client has received an answer that names the holder.
    pub fn holder(&self, name: &str, token: u64) -> Option<&str> {
        self.holders.get(&(name.to_owned(), token)).map(String::as_str)
    }

    /// Checks the holder that a decision names. No token may have two holders.
    pub fn held(&mut self, oracle: &'static str, name: &str, lock: &Lock) -> Verdict {
        let Some(held) = &lock.held else { return Ok(()) };
        let known = self.holders.entry((name.to_owned(), lock.token)).or_insert_with(|| held.holder.clone());
        if *known == held.holder {
            return Ok(());
        }
        wrong(oracle, format!("{} and {known} both hold {name} with the token {}", held.holder, lock.token))
    }
}
