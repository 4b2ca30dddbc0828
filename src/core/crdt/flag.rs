//! The field type `flag`, a boolean. Both `true` and `false` are stored as entries, so a disabled flag differs from a
//! missing one. If a flag is enabled and disabled concurrently, the schema determines which value wins. A flag is
//! written like any [register](super::register).

use serde_json::Value as Json;

use super::live::LiveEntry;
use super::register::RegisterRules;
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const FLAG: KindRules = KindRules {
    family: Family::Register(&RegisterRules {
        read: |live, options| read(live, options.disable_wins).map(Json::from),
        winner: None,
        takes_any_value: false,
        shows_all_values: false,
        has_write_conflicts: true,
        keeps_first_entry: false,
    }),
    fits: Json::is_boolean,
    expected: "true or false",
    overruling: Overruling::Value,
    restore: Restore::Exactly,
};

/// `None` when nothing was written yet.
pub fn read(live: &[LiveEntry<'_>], disable_wins: bool) -> Option<bool> {
    let winner = !disable_wins;
    let encoded_winner = Value::Bool(winner).encode();
    let mut shown = None;
    for entry in live {
        if entry.value == encoded_winner {
            return Some(winner);
        }
        if let Ok(Value::Bool(_)) = Value::decode(entry.value) {
            shown = Some(!winner);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::live::entry;

    #[test]
    fn the_schema_says_which_side_wins() {
        let [on, off] = [true, false].map(|on| Value::Bool(on).encode());
        let both = [entry(1, 1, 1, &on), entry(1, 2, 1, &off)];
        assert_eq!((read(&both, false), read(&both, true)), (Some(true), Some(false)));
        assert_eq!((read(&both[..1], true), read(&both[1..], false)), (Some(true), Some(false)));
        assert_eq!(read(&[], false), None);
    }
}
