//! Lists the latest changes of many documents, each with its time and its author.

use std::time::{Duration, Instant};

use folkmoot_contract::{DocumentDiff, RecentChange, RecentChanges, Time};
use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::history::archive::{ArchiveView, ArchivedChange, Authors, Selection};
use folkmoot_fleet::{capacity, services, tasks, vms, workers};

use super::authors::authors_of;
use super::versions::previous_stamp;
use super::{Moment, PAGE_BYTES_MAX, PastError, weight_of_value};
use crate::History;
use crate::runtime::names::{is_internal, is_system, sorted_member_names};
use crate::runtime::replica_lock::block_in_place;

/// Each version of a busy document takes long to read. A page ends early after this time.
const PAGE_TIME_MAX: Duration = Duration::from_secs(3);

impl History {
    /// Lists up to `limit` changes since a moment, the newest first. `after` is the time and the document in the `next`
    /// of the previous page. System documents appear only if `selection` names their collection, and internal
    /// fields only if it names their document.
    #[doc(hidden)]
    pub async fn changes(
        &self,
        selection: &Selection,
        is_visible: impl Fn(&str) -> bool,
        from: &Moment,
        after: Option<(Time, &str)>,
        limit: usize,
    ) -> Result<RecentChanges, PastError> {
        let from = self.time_of(from).await?;
        let (view, coverage) = self.view_at(selection, from, from).await?;
        let is_named = selection.prefix.contains('/');
        let is_wanted = |at: HybridTime, name: &str| {
            let is_listed = !is_internal(name) && (is_named || !is_bookkeeping(collection_of(name)));
            is_listed && after.is_none_or(|after| (Time(at), name) < after) && is_visible(name)
        };
        let until = after.map_or(HybridTime::MAX, |(at, _)| at.0);
        block_in_place(|| {
            let changes = view.newest_changes(selection, from..=until, is_wanted, limit.saturating_add(1))?;
            let mut items = Vec::new();
            let mut authors = Authors::new(&view);
            let mut bytes = 0;
            let mut last = None;
            let began = Instant::now();
            for (index, writes) in changes.chunk_by(|a, b| a.at == b.at && a.document == b.document).enumerate() {
                if last.is_some() && (index >= limit || bytes >= PAGE_BYTES_MAX || began.elapsed() >= PAGE_TIME_MAX) {
                    return Ok(RecentChanges { items, next: last, coverage });
                }
                last = Some(format!("{},{}", Time(writes[0].at), writes[0].document));
                let Some(change) = self.change(&view, &mut authors, writes, selection.exact)? else { continue };
                let values = change.diff.fields.iter().flat_map(|field| field.before.iter().chain(&field.after));
                bytes += values.map(weight_of_value).sum::<usize>();
                items.push(change);
            }
            Ok(RecentChanges { items, next: None, coverage })
        })
    }

    /// All `writes` have the same stamp and document. Returns `None` if readers saw no change.
    fn change(
        &self,
        view: &ArchiveView,
        authors: &mut Authors<'_>,
        writes: &[ArchivedChange],
        is_named: bool,
    ) -> Result<Option<RecentChange>, PastError> {
        let ArchivedChange { at, document, .. } = &writes[0];
        let is_shown = |field: &str| is_named || !is_internal_field(collection_of(document), field);
        // Two versions are decoded at once, and their difference has copies of both. They resemble the present one.
        let present = self.node.inner.replica.read().state().document(document).cloned().unwrap_or_default();
        let _share = self.node.inner.memory.trees.reserve_for(&present, 4);
        let fields_at = |at| {
            let mut fields = self.version_at(view, document, at)?.map(|resolved| resolved.view.fields);
            fields.iter_mut().for_each(|fields| fields.retain(|field, _| is_shown(field)));
            Ok::<_, PastError>(fields)
        };
        let diff = DocumentDiff::between(document, fields_at(previous_stamp(*at))?.as_ref(), fields_at(*at)?.as_ref());
        let by = sorted_member_names(&self.node.inner.replica.read(), writes.iter().map(|write| write.writer.node));
        let authors = authors_of(authors, writes)?;
        Ok(diff.map(|diff| RecentChange { at: Time(*at), by, authors, diff }))
    }
}

/// The nodes write these collections by themselves.
fn is_bookkeeping(collection: &str) -> bool {
    is_system(collection)
        || [workers::COLLECTION, capacity::COLLECTION, services::COLLECTION, services::INSTANCES].contains(&collection)
}

/// The tokens, clocks and records with which the nodes protect the runs of VMs and tasks.
fn is_internal_field(collection: &str, field: &str) -> bool {
    match collection {
        vms::COLLECTION => ["running_under", "supervised_under"].contains(&field),
        tasks::COLLECTION => [
            "pushed_clock",
            "ended_clock",
            "ended_under",
            tasks::ATTEMPTS,
            tasks::ATTEMPT_ID,
            tasks::ROUND,
            tasks::EARLIER_RESULTS,
            "agent_present_at",
            "agent_heartbeat",
        ]
        .contains(&field),
        _ => false,
    }
}
