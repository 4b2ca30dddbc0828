//! Lists past network partitions, and resolves all [write conflicts](folkmoot_fleet::partitions::conflicts) between the
//! sides of one partition in bulk. The caller chooses which writes win: those of the majority, those of a named side,
//! or the newest.

use std::sync::Arc;

use folkmoot_contract::base::shell;
use folkmoot_contract::{ClashOutcome, Page, PartitionResolution, ResolvedClash};
use folkmoot_core::clock::{Dot, HybridTime};
use folkmoot_core::conflict::Conflict;
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::{CollectionProperty, is_attempts_of_task};
use folkmoot_core::document::view::format_dot;
use folkmoot_core::document::{Address, Document, Edit, Schema, path};
use folkmoot_core::history::archive::{ArchiveError, ArchiveView, PastState, Selection};
use folkmoot_fleet::partitions::conflicts::{ConflictSite, EarlierVersion, WriteConflict, WriteConflictFinder};
use folkmoot_fleet::partitions::findings::{self, Finding, FindingKind};
use folkmoot_fleet::partitions::{Partition, PartitionConflict, partitions, with_details};
use serde_json::Value as Json;

use super::super::read::{DetachedDocument, paginate};
use super::super::write::{DocumentWrite, Durability, IfMatch, Missing, WriteBody, WriteError};
use super::Resolution;
use crate::data::DataNode;
use crate::runtime::replica_lock::block_in_place;
use crate::{Error, ErrorKind};

/// A page ends with the document that reaches this number of conflicts, or this stored size.
const PAGE_LEN: usize = 256;
const PAGE_BYTES: usize = 4 << 20;

/// The reason why the conflicts of a network partition were not all resolved. After the variant `Write`, some conflicts
/// may be resolved. After any other error, nothing was written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// No finished partition has this id.
    #[error("there is no finished partition `{0}`: `folkmoot partition ls` lists them")]
    NotFound(String),
    /// The report shows only one side, for example because a node reached both ends of the broken links.
    #[error(
        "the report shows all nodes on one side, so there is no side to choose: list the conflicts with `folkmoot \
         conflicts ls`, and decide each with `folkmoot conflicts resolve`"
    )]
    OneSide,
    /// The report does not show exactly one side with a quorum.
    #[error("the report does not show exactly one side with a quorum: keep `newest`, or name a side")]
    NoMajority,
    /// The report is not sure which nodes were on the side with the quorum.
    #[error(
        "the report is not sure of the side of every node: check the sides with `folkmoot partition show`, and then \
         name the side to keep"
    )]
    UncertainSides,
    /// This text names no side.
    #[error("`{0}` is not a side: use majority, newest, or a number or a node from `folkmoot partition show`")]
    NoSuchSide(String),
    /// This node lacks a part of the partition's history.
    #[error("this node lacks a part of the partition's history: ask another node, or use `folkmoot conflicts resolve`")]
    Incomplete,
    /// The history cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// A conflict between the sides of a network partition, found in the history, with its document as it was at the end of
/// the partition.
struct CrossSideConflict {
    address: Address,
    document: Document,
    schema: Arc<Schema>,
    /// The fields without history.
    omitted: Vec<String>,
    conflict: WriteConflict,
}

/// The step that makes the chosen side of a healed network partition win one conflict: either resolving a conflict that
/// is still listed, or an ordinary write to the document.
enum ResolveAction {
    /// Resolves a listed conflict, which records a decision.
    Resolve(String, Resolution),
    Write(DocumentWrite),
}

/// Lists the reports on network partitions that have healed, and resolves the conflicts between their sides. All nodes
/// return the same report. See [`folkmoot_fleet::partitions`].
#[derive(Clone, Debug)]
pub struct Partitions {
    node: DataNode,
}

impl Partitions {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone() }
    }

    /// Lists at most `limit` partitions, the newest first. Only partitions with an id lower than `before` are listed.
    /// Also returns the value of `before` for the next page. Only [`Partitions::get`] and [`Partitions::last`] fill in
    /// `findings` and `overruled_values`.
    pub fn list(&self, before: Option<&str>, limit: usize) -> (Vec<Partition>, Option<String>) {
        let newest = partitions(&self.node.inner.replica.read()).into_iter().rev();
        let earlier = newest.filter(|partition| before.is_none_or(|before| partition.id.as_str() < before));
        paginate(earlier, limit, |partition| &partition.id)
    }

    /// Finds a partition. `id` can be the id of any member's report on the partition. The id of the partition itself
    /// can change until all members have reported.
    pub fn get(&self, id: &str) -> Option<Partition> {
        Some(self.detailed(self.find(id)?))
    }

    fn detailed(&self, partition: Partition) -> Partition {
        let mut partition = with_details(&self.node, partition);
        self.node.history().add_deleters(&mut partition.conflicts);
        partition
    }

    fn find(&self, id: &str) -> Option<Partition> {
        partitions(&self.node.inner.replica.read()).into_iter().find(|partition| partition.is_called(id))
    }

    /// The newest finished partition.
    pub fn last(&self) -> Option<Partition> {
        let partition = partitions(&self.node.inner.replica.read()).pop()?;
        Some(self.detailed(partition))
    }

    /// Lists at most `limit` findings of one kind. Call it again with `after` set to the page's `next`, until that is
    /// `None`.
    pub fn findings(
        &self,
        id: &str,
        kind: FindingKind,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Page<Finding>, Error> {
        let partition = self.find(id).ok_or_else(|| PartitionError::NotFound(id.to_owned()))?;
        Ok(findings::list(&self.node, &partition, kind, after, limit).into())
    }

    /// Resolves one page of the conflicting writes of the sides of a partition. Call it again with
    /// `after` set to the page's `next`, until that is `None`. The writes are on this node's disk when it returns.
    pub async fn resolve(&self, id: &str, request: &PartitionResolution) -> Result<Page<ResolvedClash>, Error> {
        self.node.check_has_data()?;
        let partition = self.find(id).ok_or_else(|| PartitionError::NotFound(id.to_owned()))?;
        let side = kept_side(&partition, &request.keep)?;
        let selection = Selection { after: request.after.clone(), ..Selection::prefix("") };
        let view = self.node.history().view(&selection, HybridTime::from_ms(partition.from_ms)).await;
        let view = view.map_err(PartitionError::from)?;
        let Page { items: mut found, next } = block_in_place(|| self.find_conflicts(&partition, &view, &selection))?;
        let late = self.late_conflicts(&partition);
        found.retain(|found| !late.iter().any(|late| found.is_about(late)));
        let mut items = Vec::new();
        for found in found {
            let (mut item, action) = block_in_place(|| self.plan_resolution(&found, side));
            if let Some(action) = action
                && let Some(cause) = self.carry_out(action, request).await?
            {
                item.outcome = ClashOutcome::Refused;
                item.cause = Some(cause);
            }
            items.push(item);
        }
        items.extend(late.into_iter().filter(|_| next.is_none()));
        if !request.dry_run {
            // An empty write waits until all earlier writes are durable.
            self.node.write(Vec::new(), Durability::Local).await?;
        }
        Ok(Page { items, next })
    }

    fn find_conflicts(
        &self,
        of: &Partition,
        view: &ArchiveView,
        selection: &Selection,
    ) -> Result<Page<CrossSideConflict>, PartitionError> {
        let since = HybridTime::from_ms(of.from_ms);
        let at = |time| {
            Some(view.at_with_tombstones(since, time)).filter(PastState::is_complete).ok_or(PartitionError::Incomplete)
        };
        let past = at(HybridTime::end_of_ms(of.until_ms))?;
        let split = WriteConflictFinder::new(of, view.replica_table());
        let mut items = Vec::new();
        let mut bytes = 0;
        for read in past.documents(selection) {
            let (name, document) = read?;
            let is_wanted = |address: &Address| {
                !CollectionProperty::SelfReconciled.holds_for(address.collection())
                    && split.may_have_conflicts(&document)
            };
            let Some(address) = Address::parse(&name).ok().filter(is_wanted) else { continue };
            let schema = self.node.inner.replica.read().schemas().of(address.collection()).0.clone();
            let mut conflicts = split.conflicts(&document, &schema, |version| {
                let mut earlier = match version {
                    EarlierVersion::At(time) => {
                        let read = at(time)?.documents(&Selection::document(&name)).next().transpose()?;
                        read.map(|(_, document)| document).unwrap_or_default()
                    }
                    EarlierVersion::CommonAncestor => past.common_ancestor(&name, since, |slot| split.side_of(slot))?,
                };
                past.drop_replaced_shares(&name, &mut earlier)?;
                bytes += earlier.bytes();
                Ok::<_, PartitionError>(earlier)
            })?;
            // The voters settle the attempts of a task, and no write may choose between them.
            conflicts.retain(|it| it.register.as_ref().is_none_or(|site| !is_attempts_of_task(&name, &site.field)));
            bytes += if conflicts.is_empty() { 0 } else { document.bytes() };
            let is_omitted = |name: &str| past.omits(address.collection(), name);
            for conflict in conflicts {
                let omitted = schema.fields.keys().filter(|field| schema.names(field).any(is_omitted));
                let omitted = omitted.map(ToString::to_string).collect();
                let address = address.clone();
                let schema = schema.clone();
                items.push(CrossSideConflict { address, document: document.clone(), schema, omitted, conflict });
            }
            if items.len() >= PAGE_LEN || bytes >= PAGE_BYTES {
                return Ok(Page { items, next: Some(name) });
            }
        }
        Ok(Page { items, next: None })
    }

    /// Refuses a conflict of the report if one of its values is stamped after the partition. The state at the end of
    /// the partition lacks this value, so that state does not show the conflict.
    fn late_conflicts(&self, of: &Partition) -> Vec<ResolvedClash> {
        let replica = self.node.inner.replica.read();
        let end = HybridTime::end_of_ms(of.until_ms);
        let refusal = |reported: &PartitionConflict| {
            // The id depends on the values. So if the conflict is still listed, nobody has written the field since.
            let conflict = replica.conflicts().get(&reported.id).filter(|conflict| conflict.field.is_some())?;
            let cells = replica.state().document(&reported.document)?.cells();
            let schema = replica.schemas().of(collection_of(&reported.document)).0;
            let cells = cells.filter(|cell| {
                ConflictSite::of(cell).map(|(of, _)| of.with_current_name(schema).name()) == reported.field
            });
            cells.flat_map(|cell| cell.live_entries()).any(|entry| entry.at > end).then(|| ResolvedClash {
                document: reported.document.clone(),
                field: reported.field.clone(),
                outcome: ClashOutcome::Refused,
                side: None,
                before: conflict.value.clone(),
                after: None,
                cause: Some(format!(
                    "written while a clock was ahead: use `folkmoot conflicts resolve {}`",
                    shell::operand(&reported.id)
                )),
            })
        };
        of.conflicts.iter().filter_map(refusal).collect()
    }

    /// Compares a conflict with the present document. The action fails if the document changes before it runs.
    fn plan_resolution(
        &self,
        found: &CrossSideConflict,
        side: Option<usize>,
    ) -> (ResolvedClash, Option<ResolveAction>) {
        let name = found.address.as_str();
        let WriteConflict { register, writes } = &found.conflict;
        let field = register.as_ref().map(ConflictSite::name);
        let kept = writes.iter().find(|write| side.is_none_or(|side| write.side == side));
        let replica = self.node.inner.replica.read();
        let present = replica.state().document(name).cloned().unwrap_or_default();
        let copied = DetachedDocument::new(&replica, name, &present);
        let listed = field.as_ref().and_then(|field| replica.conflicts().of_register(name, field));
        let dot = kept.map(|kept| format_dot(kept.dot, replica.state().replica_table()));
        drop(replica);
        let (fields, etag) =
            self.node.resolve_detached(&copied, self.node.now()).map(|it| (it.view.fields, it.etag)).unzip();
        let mut after = kept.and_then(|kept| kept.value.clone());
        if let (None, Some(Json::Object(after)), Some(fields)) = (register, &mut after, &fields) {
            after.extend(found.omitted.iter().filter_map(|name| Some((name.clone(), fields.get(name)?.clone()))));
        }
        let before = match &field {
            Some(field) => fields.and_then(|fields| path::get(&fields, field).cloned()),
            None => fields.map(Json::Object),
        };
        let (outcome, cause) = found.outcome(&present, before.as_ref(), kept.map(|_| after.as_ref()));
        // A side's version of a nested object need not be among the siblings, which know nothing of removals.
        let is_sibling = |(listed, dot): &(Conflict, String)| match &after {
            Some(object @ Json::Object(_)) => listed.siblings.iter().any(|it| it.dot == *dot && it.value == *object),
            after => after.is_some(),
        };
        let action = (outcome == ClashOutcome::Resolved).then(|| match listed.zip(dot).filter(is_sibling) {
            Some((listed, dot)) => ResolveAction::Resolve(listed.id.clone(), Resolution::Choose(dot)),
            None => ResolveAction::Write(self.overrule(found, after.clone(), etag)),
        });
        let document = name.to_owned();
        let side = kept.map(|kept| kept.side + 1);
        let cause = cause.map(str::to_owned);
        (ResolvedClash { document, field, outcome, side, before, after, cause }, action)
    }

    /// Builds the write for a conflict that the node does not list. `etag` is `None` for a deleted document.
    fn overrule(&self, found: &CrossSideConflict, value: Option<Json>, etag: Option<String>) -> DocumentWrite {
        let body = match (found.conflict.register.clone(), value) {
            (None, Some(Json::Object(fields))) => WriteBody::Restore(fields),
            (None, _) => WriteBody::Delete,
            (Some(ConflictSite { field, key }), Some(value)) => {
                WriteBody::Edits(self.node.schemas().get(found.address.collection()).0.overrule(field, key, value))
            }
            (Some(ConflictSite { field, key: Some(key) }), None) => {
                WriteBody::Edits(vec![Edit::UnsetKey { field, key }])
            }
            (Some(ConflictSite { field, key: None }), None) => WriteBody::Edits(vec![Edit::Unset { field }]),
        };
        let create_only = etag.is_none();
        let if_match = etag.map(|tag| IfMatch::Tags(vec![tag]));
        let missing = if found.conflict.register.is_none() { Missing::Create } else { Missing::Refuse };
        DocumentWrite { if_match, create_only, missing, ..DocumentWrite::new(found.address.clone(), body) }
    }

    /// Returns the cause if this write was refused. Fails if the node refuses all writes.
    async fn carry_out(&self, action: ResolveAction, request: &PartitionResolution) -> Result<Option<String>, Error> {
        let by = request.by.as_deref().unwrap_or("api");
        let written = match action {
            ResolveAction::Resolve(id, resolution) => {
                self.node.conflicts().resolve(&id, &resolution, by, request.dry_run, Durability::Memory).await.map(drop)
            }
            ResolveAction::Write(write) if request.dry_run => self.node.rehearse(vec![write]).map_err(Error::from),
            ResolveAction::Write(write) => {
                self.node.write(vec![write], Durability::Memory).await.map(drop).map_err(Error::from)
            }
        };
        let Err(error) = written else { return Ok(None) };
        match error.downcast_ref() {
            _ if error.kind() == ErrorKind::Stopped => Err(error),
            Some(WriteError::Storage(_) | WriteError::Fenced(_)) => Err(error),
            Some(WriteError::Precondition { .. }) => Ok(Some("the document has just changed: try again".into())),
            _ => Ok(Some(error.to_string())),
        }
    }
}

impl CrossSideConflict {
    fn is_about(&self, other: &ResolvedClash) -> bool {
        self.address.as_str() == other.document
            && self.conflict.register.as_ref().map(ConflictSite::name) == other.field
    }

    /// Decides what to do, and gives the cause of a refusal. `kept` is `None` if the rule selects no write.
    fn outcome(
        &self,
        present: &Document,
        shown: Option<&Json>,
        kept: Option<Option<&Json>>,
    ) -> (ClashOutcome, Option<&'static str>) {
        let refused = |cause| (ClashOutcome::Refused, Some(cause));
        let is_whole = self.conflict.register.is_none();
        // Readers see the only value of an `mv` register as a list.
        let is_shown = |kept: Option<&Json>| shown == kept || shown == kept.map(|it| vec![it.clone()].into()).as_ref();
        if self.dots(present) != self.dots(&self.document) {
            return (
                if kept.is_some_and(is_shown) { ClashOutcome::Unchanged } else { ClashOutcome::WrittenSince },
                None,
            );
        }
        let Some(kept) = kept else { return refused("only other sides wrote here: keep one of them, or `newest`") };
        let mut values = self.conflict.writes.iter().filter_map(|write| write.value.as_ref());
        let mut kinds = self.document.cells().filter_map(|cell| Some(ConflictSite::of(&cell)?.1));
        if is_shown(kept) && (is_whole || values.all(|value| Some(value) == kept)) {
            (ClashOutcome::Unchanged, None)
        } else if CollectionProperty::System.holds_for(self.address.collection()) {
            refused("all nodes depend on this document: write it with its own command")
        } else if is_whole && kinds.any(|kind| kind == FieldKind::Quorum) {
            refused("a quorum decides some of its fields: create or delete it with its own command")
        } else {
            (ClashOutcome::Resolved, None)
        }
    }

    /// The dots of the values that a resolution would replace in `document`.
    fn dots(&self, document: &Document) -> Vec<Dot> {
        let counts = |of: ConflictSite| match &self.conflict.register {
            Some(register) => of.field == register.field && (register.key.is_none() || of.key == register.key),
            None => !self.omitted.contains(&of.field),
        };
        let cells = document
            .cells()
            .filter(|cell| ConflictSite::of(cell).is_some_and(|(of, _)| counts(of.with_current_name(&self.schema))));
        cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.dot).collect()
    }
}

/// Returns the index of the side that `keep` names, or `None` for `newest`.
fn kept_side(partition: &Partition, keep: &str) -> Result<Option<usize>, PartitionError> {
    let sides = &partition.sides;
    let only = |fits: &dyn Fn(&usize) -> bool| {
        let mut found = (0..sides.len()).filter(fits);
        found.next().filter(|_| found.next().is_none())
    };
    let is_named = |id: &String| id == keep || partition.names.get(id).is_some_and(|name| name == keep);
    match keep {
        _ if sides.len() < 2 => Err(PartitionError::OneSide),
        "newest" => Ok(None),
        "majority" if !partition.uncertain.is_empty() => Err(PartitionError::UncertainSides),
        "majority" => only(&|n| sides[*n].quorum == Some(true)).map(Some).ok_or(PartitionError::NoMajority),
        _ => only(&|n| keep.parse() == Ok(n + 1))
            .or_else(|| only(&|n| sides[*n].members.iter().any(is_named)))
            .map(Some)
            .ok_or_else(|| PartitionError::NoSuchSide(keep.chars().take(80).collect())),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::data::past::tests::{jump, put};
    use crate::testing::TestCluster;

    async fn until(what: &str, holds: impl Fn() -> bool) {
        let poll = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), poll).await.expect(what);
    }

    #[test]
    fn the_majority_is_refused_while_a_side_is_a_guess() {
        let side = |members: &[&str], quorum: bool| json!({ "members": members, "quorum": quorum, "changed": 1 });
        let none = json!({ "count": 0, "names": [] });
        let report = json!({
            "id": "p", "from_ms": 0, "until_ms": 9_000, "complete": true, "silent": [], "away": [],
            "sides": [side(&["a", "b"], true), side(&["c"], false)], "one_way": [], "apart_within": [],
            "diverged": none, "work": none, "locks": [], "conflict_count": 0, "conflicts": [], "names": {},
            "observations": [], "uncertain": [],
        });
        let mut partition: Partition = serde_json::from_value(report).unwrap();
        assert_eq!(kept_side(&partition, "majority").unwrap(), Some(0));
        partition.uncertain.push("b".to_owned());
        assert!(matches!(kept_side(&partition, "majority"), Err(PartitionError::UncertainSides)));
        assert_eq!(kept_side(&partition, "a").unwrap(), Some(0));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_conflict_with_a_stamp_after_the_partition_is_refused_and_not_skipped() {
        let cluster = TestCluster::start(2).await.unwrap();
        let [a, b] = cluster.nodes() else { unreachable!() };
        let _cut = cluster.partition(&[&[a]]);
        until("the partition", || {
            [a, b].iter().all(|it| !it.data().inner.replica.read().membership().unreachable().is_empty())
        })
        .await;
        put(a, "c/plain", json!({ "v": "a" })).await;
        put(b, "c/plain", json!({ "v": "b" })).await;
        jump(b);
        put(a, "c/ahead", json!({ "v": "a" })).await;
        put(b, "c/ahead", json!({ "v": "b" })).await;
        cluster.heal();
        let report =
            || partitions(&a.data().inner.replica.read()).into_iter().find(|it| it.complete && it.conflict_count == 2);
        until("the report", || report().is_some()).await;
        let request = PartitionResolution { keep: "node-1".to_owned(), dry_run: false, after: None, by: None };
        let items = a.partitions().resolve(&report().unwrap().id, &request).await.unwrap().items;
        let outcomes = Vec::from_iter(items.iter().map(|item| (item.document.as_str(), item.outcome)));
        assert_eq!(outcomes, [("c/plain", ClashOutcome::Resolved), ("c/ahead", ClashOutcome::Refused)]);
    }
}
