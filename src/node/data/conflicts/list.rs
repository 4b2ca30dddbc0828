//! Lists the current conflicts, the active policies that choose their resolvers, and the *ledger*, which is this node's
//! log of values that were written concurrently. Also previews the effect of another policy on the current conflicts.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_contract::base::conflict_reason;
use folkmoot_contract::{ConflictFilter, LedgerItem, NamedPolicy, PolicyChange, PolicyPreview};
use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::conflict::policies::PREVIEWED;
use folkmoot_core::conflict::{Conflict, Policies, Policy};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, path};
use folkmoot_core::engine::conflicts::ListedConflict;
use folkmoot_core::history::ledger::{LedgerEntry, LedgerOutcome};
use folkmoot_fleet::Host;

use super::super::read::paginate;
use super::record::{decided_conflict, describe_ending};
use super::{COLLECTION, DataSources, ResolveError};
use crate::Error;
use crate::data::DataNode;

/// Lists, resolves and reopens the conflicts that one node sees, and shows the policies that resolve them
/// automatically.
#[derive(Clone, Debug)]
pub struct Conflicts {
    pub(in crate::data) node: DataNode,
}

impl Conflicts {
    /// Waits until the list of conflicts reflects the current rules. Returns false if that takes longer than `wait`, or
    /// if the node stops. A new policy applies to reads at once, but the list is updated step by step.
    pub async fn wait_until_current(&self, wait: Duration) -> bool {
        let mut progress = self.node.inner.conflict_progress.subscribe();
        let reached = tokio::time::timeout(wait, progress.wait_for(|now| !now.is_behind));
        matches!(self.node.supervisor().while_intact(reached).await, Ok(Ok(_)))
    }

    /// Waits until the list reflects all writes that this node has acknowledged, also for the rules across documents.
    /// Returns false if that takes longer than `wait`, or if the node stops.
    #[doc(hidden)]
    pub async fn wait_until_checked(&self, wait: Duration) -> bool {
        let mut progress = self.node.inner.conflict_progress.subscribe();
        let start = *progress.borrow();
        let reached = tokio::time::timeout(wait, progress.wait_for(|now| now.covers(&start)));
        matches!(self.node.supervisor().while_intact(reached).await, Ok(Ok(_)))
    }

    /// Returns at most `limit` conflicts, sorted by id. Also returns the cursor of the next page.
    pub fn list(&self, filter: &ConflictFilter, limit: usize) -> Result<(Vec<Conflict>, Option<String>), Error> {
        Ok(self.node.if_intact(|| list_conflicts_where(&self.node, |_| true, filter, limit))?)
    }

    /// The current conflict with this id.
    pub fn get(&self, id: &str) -> Result<Option<Conflict>, Error> {
        Ok(self.node.if_intact(|| conflict_with_sources(&self.node, id).map(|(conflict, _)| conflict))?)
    }

    /// The concurrent values that this node saw, the newest first. After a large heal, they arrive step by step: see
    /// [`Conflicts::wait_until_current`].
    pub fn ledger(&self, document: Option<&str>, before: Option<u64>, limit: usize) -> Vec<LedgerItem> {
        list_ledger_where(&self.node, |name| document.is_none_or(|document| name == document), before, limit)
    }

    /// The active policies in the order in which they apply.
    pub fn policies(&self) -> Vec<NamedPolicy> {
        let replica = self.node.inner.replica.read();
        let named = |(name, version, policy): (&str, &str, &Policy)| NamedPolicy {
            name: name.to_owned(),
            version: version.to_owned(),
            definition: policy.clone(),
        };
        replica.schemas().policies().iter().map(named).collect()
    }

    /// The number of rules in all policies except `policy`.
    pub(crate) fn rule_count_except(&self, policy: &str) -> usize {
        self.node.inner.replica.read().schemas().policies().rule_count_except(policy)
    }

    /// The active policies, with this one in its place. They are parsed without the replica's lock.
    pub(crate) fn policies_with(&self, name: &str, policy: Policy) -> Policies {
        let mut all = Policies::default();
        all.members = self.node.inner.replica.read().schemas().policies().members;
        self.policies().into_iter().for_each(|active| all.put(&active.name, active.definition));
        all.put(name, policy);
        all
    }

    /// Shows what would change if `policy` had the highest priority. Lists the current conflicts that would get a
    /// different rule, resolver, value or status. `after` and `limit` select the page.
    #[doc(hidden)]
    pub fn preview(&self, policy: Policy, after: Option<&str>, limit: usize) -> PolicyPreview {
        let versions: Vec<String> = self.policies().iter().map(|it| format!("{}@{}/", it.name, it.version)).collect();
        let policies = self.policies_with("", policy);
        let read = |after: Option<&str>| self.node.inner.replica.read().documents().preview_policies(&policies, after);
        let mut changed = BTreeMap::new();
        let mut count = 0;
        let mut of = 0;
        for slice in std::iter::successors(Some(read(None)), |slice| Some(read(Some(slice.last.as_ref()?)))) {
            of += slice.conflicts;
            for (now, mut then) in slice.changed {
                // An escalated conflict stays escalated if the previewed policy also asks for escalation.
                if let (Some(to), Some(_)) = (now.escalated, then.escalate) {
                    then.escalate(to);
                }
                if !differ(&now, &then, &versions) {
                    continue;
                }
                count += 1;
                if after.is_none_or(|after| now.id.as_str() > after) {
                    changed.insert(now.id.clone(), (now, then));
                }
                // One more than the page tells that there is a next page.
                if changed.len() > limit.saturating_add(1) {
                    changed.pop_last();
                }
            }
        }
        let (changed, next) = paginate(changed.into_values(), limit, |(now, _)| &now.id);
        let change = |(now, mut then): (Conflict, Conflict)| {
            // The previewed policy has no name, so its rules are named `@version/rule`.
            let unnamed = then.policy.as_mut().filter(|policy| policy.starts_with('@'));
            unnamed.into_iter().for_each(|policy| policy.insert_str(0, PREVIEWED));
            PolicyChange { now: now.into(), then: then.into() }
        };
        PolicyPreview { changed: changed.into_iter().map(change).collect(), count, of: of as u64, next }
    }
}

/// Like [`Conflicts::list`], only for the conflicts whose sources `wanted` accepts.
pub fn list_conflicts_where(
    node: &DataNode,
    wanted: impl Fn(&DataSources) -> bool,
    filter: &ConflictFilter,
    limit: usize,
) -> (Vec<Conflict>, Option<String>) {
    let now_ms = node.now().wall_ms;
    let replica = node.inner.replica.read();
    let all = replica.conflicts();
    let after = filter.after.as_deref();
    let listed: Box<dyn Iterator<Item = ListedConflict<'_>>> = match filter.status {
        Some(status) => Box::new(all.with_status(status, after)),
        None => Box::new(all.iter_after(after)),
    };
    let is_wanted = |conflict: &Conflict| wanted(&node.state.conflicts.sources(&replica, conflict));
    let listed = listed.filter(|listed| may_pass(filter, listed)).map(|listed| listed.unpack());
    let listed = listed.filter(|conflict| passes(filter, conflict, now_ms) && is_wanted(conflict));
    paginate(listed, limit, |conflict| &conflict.id)
}

/// A page of the conflicts that a person or the voters have ended, in documents whose names `wanted` accepts. A page
/// may be short although more follow. Also returns the cursor of the next page.
pub fn list_resolved_where(
    node: &DataNode,
    wanted: impl Fn(&str) -> bool,
    filter: &ConflictFilter,
    limit: usize,
) -> (Vec<folkmoot_contract::Conflict>, Option<String>) {
    /// The records are kept for a year. Reading this many holds the replica's lock for some milliseconds.
    const VISITED_MAX: usize = 2_048;
    let now_ms = node.now().wall_ms;
    let prefix = format!("{COLLECTION}/");
    let after = filter.after.as_ref().map(|id| format!("{prefix}{id}"));
    let replica = node.inner.replica.read();
    let mut items = Vec::new();
    let mut last = None;
    for (visited, (name, _)) in replica.state().visible(&prefix, after.as_deref()).enumerate() {
        if items.len() >= limit || visited >= VISITED_MAX {
            return (items, last.map(str::to_owned));
        }
        let id = &name[prefix.len()..];
        last = Some(id);
        let Some(record) = replica.view(name).filter(|_| wanted(name)) else { continue };
        let conflict = decided_conflict(id, &record.fields);
        let conflict = conflict.filter(|conflict| wanted(&conflict.document) && passes(filter, conflict, now_ms));
        items.extend(conflict.map(|conflict| folkmoot_contract::Conflict {
            status: folkmoot_contract::Conflict::RESOLVED.to_owned(),
            why: conflict_reason::of_record(&record.fields),
            ..conflict.into()
        }));
    }
    (items, None)
}

/// A current conflict, and the collections whose data it shows.
pub fn conflict_with_sources(node: &DataNode, id: &str) -> Option<(Conflict, DataSources)> {
    let replica = node.inner.replica.read();
    let conflict = replica.conflicts().get(id)?;
    let sources = node.state.conflicts.sources(&replica, &conflict);
    Some((conflict, sources))
}

/// Like [`Conflicts::ledger`], for the documents whose names `wanted` accepts.
pub fn list_ledger_where(
    node: &DataNode,
    wanted: impl Fn(&str) -> bool,
    before: Option<u64>,
    limit: usize,
) -> Vec<LedgerItem> {
    let replica = node.inner.replica.read();
    let ledger = replica.conflicts().ledger();
    let asked =
        ledger.iter().filter(|(number, entry)| before.is_none_or(|before| *number < before) && wanted(&entry.document));
    let waits = |entry: &LedgerEntry| {
        let register = replica.schemas().of(collection_of(&entry.document)).0.current_register(&entry.field);
        let conflict = replica.conflicts().of_register(&entry.document, &register);
        conflict.is_some_and(|it| it.status.waits() && it.siblings.iter().any(|sibling| sibling.dot == entry.dot))
    };
    // Many entries can belong to one large document.
    let mut views = BTreeMap::new();
    let item = |(number, entry): (u64, &LedgerEntry)| {
        let (outcome, description) = match waits(entry) {
            true => (LedgerOutcome::Waits, "is one of several concurrent values, and waits for a decision".to_owned()),
            false => ledger.outcome(entry),
        };
        let view = views.entry(entry.document.clone()).or_insert_with(|| replica.view(&entry.document));
        let now = view.as_ref().and_then(|view| path::get(&view.fields, &entry.field).cloned());
        let entry = entry.clone();
        LedgerItem {
            number,
            document: entry.document,
            field: entry.field,
            dot: entry.dot,
            value: serde_json::from_str(&entry.value).unwrap_or_default(),
            at: entry.at_ms,
            seen_ms: entry.seen_ms,
            winner: entry.winner,
            outcome: outcome.name().to_owned(),
            explanation: description,
            now: now.unwrap_or_default(),
            overruled: outcome == LedgerOutcome::Overruled,
            rule: entry.rule,
            policy: entry.policy,
        }
    };
    asked.take(limit).map(item).collect()
}

/// Explains why a conflict is not listed. If the document `conflicts/<id>` exists, the error says how the conflict
/// ended. Without that document, the error says that the conflict is unknown.
pub fn missing_conflict_error(node: &DataNode, id: &str) -> ResolveError {
    let note = Address::new(COLLECTION, id).ok().and_then(|address| node.read(&address).ok()?.document);
    match note.and_then(|resolved| describe_ending(&resolved.view.fields)) {
        Some(outcome) => ResolveError::Over { id: id.to_owned(), outcome },
        None => ResolveError::NotFound(id.to_owned()),
    }
}

/// True if the resolver, status, value or rule differs. Rule names are compared without their prefix. The prefix is one
/// of `versions` for an active policy, and `@version/` for the previewed policy.
fn differ(now: &Conflict, then: &Conflict, versions: &[String]) -> bool {
    (now.resolver, now.status, &now.value, rule_of(now, versions))
        != (then.resolver, then.status, &then.value, rule_of(then, versions))
}

fn rule_of<'c>(conflict: &'c Conflict, versions: &[String]) -> Option<&'c str> {
    let rule = conflict.policy.as_deref()?;
    let tried = rule.strip_prefix('@').and_then(|rule| Some(rule.split_once('/')?.1));
    tried.or_else(|| versions.iter().find_map(|version| rule.strip_prefix(version.as_str())))
}

/// False if the conflict certainly does not pass. This spares a narrow search from unpacking all conflicts.
fn may_pass(filter: &ConflictFilter, conflict: &ListedConflict<'_>) -> bool {
    let document = conflict.document();
    let is_in_place = filter.collection.as_deref().is_none_or(|collection| collection_of(document) == collection)
        && filter.document.as_deref().is_none_or(|name| document == name);
    filter.severity.is_none_or(|severity| conflict.severity() == severity)
        && (is_in_place || conflict.involves_other_documents())
}

/// True if the conflict passes all conditions except `after`.
fn passes(filter: &ConflictFilter, conflict: &Conflict, now_ms: u64) -> bool {
    let age_ms = || conflict.siblings.first().map_or(0, |newest| now_ms.saturating_sub(newest.at));
    let statements = conflict.others.iter().filter(|_| is_knowledge_conflict(&conflict.document));
    let mut documents = statements.chain([&conflict.document]);
    filter.status.is_none_or(|status| conflict.status == status)
        && filter.severity.is_none_or(|severity| conflict.severity == severity)
        && filter.collection.as_deref().is_none_or(|collection| documents.any(|it| collection_of(it) == collection))
        && filter.document.as_ref().is_none_or(|name| conflict.document == *name || conflict.others.contains(name))
        && filter.older_than_ms.is_none_or(|ms| age_ms() >= ms)
}
