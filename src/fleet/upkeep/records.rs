//! Deletes old reports of network partitions with their findings, and old *notes*, which record how a conflict was
//! decided or escalated, once their conflict has ended. The nodes that wrote them cannot do that, because most of them
//! are gone by then.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_core::document::Document;
use folkmoot_core::document::collections::PARTITION_FINDINGS;
use folkmoot_core::engine::conflicts::escalation::COLLECTION as NOTES;
use folkmoot_core::engine::partition::{COLLECTION as REPORTS, FIELD};
use folkmoot_core::engine::{Now, Replica};

use super::sweep::{SweepStep, delete, is_first_voter, sweep};
use super::waiting::{until_documents, until_members};
use super::{UpkeepHost, WriteAges};

/// The collections of these records.
pub const COLLECTIONS: [&str; 3] = [NOTES, REPORTS, PARTITION_FINDINGS];

/// A report stays for `Limits::departed_ms`, and a note this many times as long. By default that is about a year, as in
/// the audit, because people decide few conflicts and the advisor learns from them.
const NOTE_FACTOR: u64 = 12;
/// The number of sweeps within the retention of a report.
const SWEEPS: u64 = 30;
/// The pause after a sweep that has found something, or could not run.
const AGAIN: Duration = Duration::from_secs(5);

pub(super) async fn delete_old<H: UpkeepHost>(host: H) {
    let pause =
        Duration::from_millis(host.read_replica(|replica| replica.config().limits.departed_ms) / SWEEPS).max(AGAIN);
    loop {
        until_documents(&host, &COLLECTIONS).await;
        until_members(&host, is_first_voter).await;
        let may_decide =
            |it: &Replica| it.membership().is_up_to_date_with_quorum(host.now()) && !it.conflicts().is_behind();
        let is_clean = host.read_replica(may_decide)
            && sweep_one(&host, NOTES).await
                & sweep_one(&host, REPORTS).await
                & sweep_one(&host, PARTITION_FINDINGS).await;
        host.sleep(if is_clean { pause } else { AGAIN }).await;
    }
}

/// Returns true if the sweep has read the whole collection, and found nothing old.
async fn sweep_one<H: UpkeepHost>(host: &H, collection: &str) -> bool {
    let ages = host.upkeep_state().ages();
    let has_found = AtomicBool::new(false);
    let has_ended = AtomicBool::new(false);
    let select = |replica: &Replica, after: Option<&str>, _| {
        let now = host.now();
        let step =
            SweepStep::in_collection(replica, collection, after, |name, it| is_old(replica, &ages, name, it, now));
        has_found.fetch_or(!step.selected.is_empty(), Ordering::Relaxed);
        has_ended.store(step.next.is_none(), Ordering::Relaxed);
        step
    };
    sweep(host, select, delete).await;
    has_ended.into_inner() && !has_found.into_inner()
}

/// True if the retention of a record has ended. The note of a listed conflict stays, because an escalation in it
/// decides what readers see.
pub fn is_old(replica: &Replica, ages: &WriteAges, name: &str, record: &Document, now: Now) -> bool {
    let kept_ms = replica.config().limits.departed_ms;
    let conflicts = replica.conflicts();
    let Some((NOTES, id)) = name.split_once('/') else {
        return ages.field_age_ms(replica, record, FIELD, now) >= Some(kept_ms);
    };
    // A vote whose leader has died leaves a note without a status. The empty field stands for the creation.
    let age_ms = ["status", ""].into_iter().find_map(|field| ages.field_age_ms(replica, record, field, now));
    age_ms >= Some(kept_ms.saturating_mul(NOTE_FACTOR)) && !conflicts.is_behind() && !conflicts.contains(id)
}
