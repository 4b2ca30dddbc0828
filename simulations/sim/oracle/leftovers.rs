//! Nothing is left over. When the workload has deleted its data and all retentions have passed, each node is back at its
//! starting size, apart from its clock, its members, and the permanent members that it once had. Of an ephemeral member,
//! only its mark may stay.

use std::collections::BTreeSet;
use std::ops::Bound;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::Document;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::forgetting::MARKS;
use folkmoot_core::engine::paxos::DocumentRegister;
use folkmoot_core::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use folkmoot_fleet::cache::Cache;
use folkmoot_fleet::tasks::Tasks;
use folkmoot_fleet::upkeep::{UpkeepHost, records};
use folkmoot_fleet::{messages, workers};

use super::{Verdict, wrong};
use crate::exemption::Exemption;

/// What a start may leave unless its node is forgotten: its member's document, its host's worker and its fence.
const BYTES_PER_START: usize = 2 << 10;
/// The size of a mark for a single node.
const BYTES_PER_MARK: usize = 128;

/// The schemas are the starting size. The other collections have bounds of their own, whatever the age of the cluster.
const BOUNDED: [&str; 3] = ["schemas", "invalidations", "repeats"];

/// The manual promises that partition reports and notes about conflicts are gone after this time.
const YEAR_MS: u64 = 365 * 86_400_000;

/// True for the documents that stay.
fn is_about_member(replica: &Replica, name: &str) -> bool {
    let members = replica.members();
    let stays = |node: NodeId| members.is_present(&node) || !members.is_ephemeral(&node);
    match name.split_once('/') {
        Some((workers::COLLECTION, id)) => workers::node_of(replica, id).is_some_and(stays),
        Some(("members", id)) => id.starts_with(MARKS) || id.parse().is_ok_and(stays),
        // A fence belongs to a row of the clock: it says where that row ends.
        other => matches!(other, Some(("replicas", _))),
    }
}

/// True for a lock that must warn its next holder, because writes of an earlier one are lost, or an absent member may
/// still bring them.
fn warns_of_writes(replica: &Replica, name: &str) -> bool {
    let Some(DocumentRegister { lock, fields, .. }) = replica.consensus().acceptor().document_register(name) else {
        return false;
    };
    let state = replica.state();
    let is_here =
        |entry| state.replica_table().dot_of_session_entry(entry).is_some_and(|dot| state.clock().covers(dot));
    let may_lack =
        lock.held.is_some() || lock.handover.is_incomplete || !lock.handover.writes.entries.iter().all(is_here);
    let has_lost_write = lock.handover.writes.entries.iter().any(|entry| entry.is_own && !is_here(entry));
    let has_lasting_warning = lock.handover.warning.as_ref().is_some_and(|it| !replica.sessions().can_confirm_soon(it));
    fields.is_empty() && (has_lost_write || has_lasting_warning || may_lack && !replica.membership().away().is_empty())
}

/// The locks that must stay, as this voter knows them. The others cannot free their copies either, even if they have
/// missed the last holder.
pub fn warning_locks(replica: &Replica) -> impl Iterator<Item = String> {
    documents_with_register(replica).filter(|name| warns_of_writes(replica, name)).map(str::to_owned)
}

fn documents_with_register(replica: &Replica) -> impl Iterator<Item = &str> {
    replica.consensus().acceptor().registers().filter_map(|(name, _)| name.strip_prefix(DOCUMENT_REGISTER_PREFIX))
}

pub fn is_kept(name: &str) -> bool {
    let is_counter = name.strip_prefix(messages::COLLECTION).is_some_and(|id| id == format!("/{}", messages::COUNTER));
    is_counter || name == folkmoot_fleet::locked_writes::CLEANUPS || BOUNDED.contains(&collection_of(name))
}

/// `warning` has the [`warning_locks`] of all nodes. Adds the exemptions that it has needed to `used`.
pub fn check<H: UpkeepHost>(
    cache: &Cache<H>,
    frees_registers: bool,
    warning: &BTreeSet<String>,
    used: &mut BTreeSet<Exemption>,
) -> Verdict {
    let host = &cache.host;
    let tables = [
        ("index of tasks", Tasks::on(host.clone()).with_index(|index| usize::from(!index.is_empty()))),
        ("accounts of capacity", host.escrow_accounts().workers().len()),
        ("contacts of other workers", host.upkeep_state().heartbeats.count().saturating_sub(1)),
        ("entries in its cache", cache.statistics().entries),
    ];
    host.read_replica(|replica| {
        let state = replica.state();
        // To the nodes, the time that the run skips can look like a partition.
        let is_new_record = |name: &str, document: &Document| {
            let mut entries = document.live_cells().flat_map(|cell| cell.live_entries());
            records::COLLECTIONS.contains(&collection_of(name))
                && entries.any(|it| it.at.ms() + YEAR_MS > host.now().wall_ms)
        };
        let documents =
            || state.documents_from(Bound::Unbounded).filter(|(name, it)| !is_kept(name) && !is_new_record(name, it));
        if let Some((name, document)) = documents().find(|(name, _)| !is_about_member(replica, name)) {
            let values = document.live_cells().count();
            let visible = state.is_visible(name);
            return wrong("leftovers", format!("{name} stays, with {values} values (visible: {visible})"));
        }
        let allowed = |node| if replica.members().is_forgotten(node) { BYTES_PER_MARK } else { BYTES_PER_START };
        let most: usize = state.replica_table().iter().map(|(_, id)| allowed(&id.node)).sum();
        let bytes: usize = documents().map(|(name, document)| name.len() + document.bytes()).sum();
        let unused = Vec::from_iter(documents_with_register(replica).filter(|name| !is_about_member(replica, name)));
        let mut registers = unused.len().saturating_sub(replica.config().limits.registers);
        if registers > 0 && !frees_registers {
            used.insert(Exemption::RegistersKept);
            registers = 0;
        } else if registers > 0 {
            used.insert(Exemption::LockKeptForWarning);
            registers = registers.saturating_sub(unused.iter().filter(|name| warning.contains(**name)).count());
        }
        let indexes = replica.indexes().iter().filter(|(of, _)| !state.collections().any(|(name, _)| name == *of));
        let counts = [
            ("tombstones", state.counts().tombstones),
            ("bytes too many about members", bytes.saturating_sub(most)),
            ("registers too many", registers),
            ("keys in its indexes", indexes.flat_map(|(_, indexes)| indexes).map(|it| it.index.groups().len()).sum()),
            ("conflicts", replica.conflicts().iter().filter(|conflict| !state.is_visible(&conflict.document)).count()),
        ];
        match tables.into_iter().chain(counts).find(|(_, count)| *count > 0) {
            Some((what, count)) => wrong("leftovers", format!("the node still has {count} {what}")),
            None => Ok(()),
        }
    })
}
