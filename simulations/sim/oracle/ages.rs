//! Checks that the age of a value depends on its arrival, not on the clock of its writer.

use std::ops::Bound;

use folkmoot_core::engine::{Now, Replica};

use super::{Verdict, wrong};
use crate::workload::COLLECTION;

/// The check adds this offset to the current time before it reads the ages.
const LATER_MS: u64 = 60_000;

/// Checks the field `beat`, which many clients write.
pub fn check(replica: &Replica, now: Now) -> Verdict {
    let later = Now { wall_ms: now.wall_ms + LATER_MS, mono_us: now.mono_us + LATER_MS * 1_000 };
    let from = format!("{COLLECTION}/");
    let documents =
        replica.state().documents_from(Bound::Included(&from)).take_while(|(name, _)| name.starts_with(&from));
    for (name, document) in documents {
        if let Some(age_ms) =
            replica.arrival_times().age_ms(document, "beat", later).filter(|age_ms| *age_ms < LATER_MS / 2)
        {
            return wrong("ages", format!("{name} is over {LATER_MS} ms old, but its age counts as {age_ms} ms"));
        }
    }
    Ok(())
}
