//! The background task that deletes the messages whose time to live has ended. Reads already skip them. Unlike other
//! expiring documents, a message is never renewed, so it is deleted at once, without an expiry mark.

use std::time::Duration;

use folkmoot_core::engine::Replica;

use super::UpkeepHost;
use super::expiry::delay_ms;
use super::sweep::{SweepStep, delete, sweep};
use super::waiting::{tick, until_documents};
use crate::messages::{COLLECTION, is_expired};

/// The pause between two sweeps of the mailboxes.
const PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn delete_expired<H: UpkeepHost>(host: H) {
    loop {
        until_documents(&host, &[COLLECTION]).await;
        tick(&host, PAUSE).await;
        let ages = host.upkeep_state().ages();
        let delay_ms = host.read_replica(|replica| delay_ms(replica, PAUSE));
        let select = |replica: &Replica, after: Option<&str>, now| {
            SweepStep::in_collection(replica, COLLECTION, after, |_, document| {
                is_expired(document, |field| {
                    Some(ages.field_age_ms(replica, document, field, now)?.saturating_sub(delay_ms))
                })
            })
        };
        sweep(&host, select, delete).await;
    }
}
