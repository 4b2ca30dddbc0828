//! The kinds of records.

use crate::crdt::named::named;

named! {
    /// The kind of an event. Its code is stored on disk and included in hashes. Never change a code, only add new ones.
    /// The code 4 is unused.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
    #[derive(schemars::JsonSchema)]
#[schemars(inline, rename_all = "snake_case")]
    pub enum Kind as "kind" {
        /// A process started. The record names the new incarnation. If the previous process had not stored its last
        /// records, they are lost.
        Started = 1 => "started",
        /// A conflict was found.
        Detected = 2 => "detected",
        /// A conflict was settled.
        Resolved = 3 => "resolved",
        /// A decision replaced the value of a settled conflict.
        Overruled = 5 => "overruled",
        /// A resolver settled a conflict with the value from before the concurrent writes.
        RolledBack = 6 => "rolled_back",
        /// A policy was written or removed.
        PolicyChanged = 7 => "policy_changed",
        /// The membership of a node changed.
        MemberChanged = 8 => "member_changed",
        /// A settled conflict is open again.
        Reopened = 9 => "reopened",
        /// A decision was taken back.
        Undone = 10 => "undone",
        /// An incident, such as damage, a fork or a wrong clock.
        Damage = 11 => "damage",
        /// Old records were removed, up to an anchor.
        Retained = 12 => "retained",
        /// A conflict stayed open for too long, so the node took the action that the policy defines for this case.
        Escalated = 13 => "escalated",
        /// An access token was created, revoked, edited or deleted.
        TokenChanged = 14 => "token_changed",
    }
}

impl Kind {
    /// The number of the kind in a stored record.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The inverse of [`Self::code`].
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.code() == code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_and_names_round_trip() {
        for kind in Kind::ALL {
            assert_eq!(Kind::from_code(kind.code()), Some(kind));
            assert_eq!(kind.name().parse(), Ok(kind));
        }
        assert_eq!([0, 4].map(Kind::from_code), [None; 2]);
        assert_eq!(Kind::from_code(15), None);
        assert!("solved".parse::<Kind>().is_err());
    }
}
