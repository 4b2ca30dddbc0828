//! The product's side of the comparison. No other file of these tests uses the product.

use std::sync::Arc;

use folkmoot_core::clock::{Dot, HybridTime, Incarnation, NodeId, ReplicaId, ReplicaTable, Slot};
use folkmoot_core::conflict::detector::ResolutionContext;
use folkmoot_core::conflict::{ConflictDetector, CustomResolvers, Policies};
use folkmoot_core::crdt::ancestry::{self, ChainTips, Versioning};
use folkmoot_core::crdt::cell::apply_op;
use folkmoot_core::document::draft::EditDrafts;
use folkmoot_core::document::{self, Document, DocumentView, Edit, EntryRef, PlannedOp, Planner, Write, plan};
use folkmoot_core::document::{Patch, Revision};
use folkmoot_model::client::update_steps;
use folkmoot_model::{self as model, Fields, Operation, PatchStep, Verb};
use serde_json::Value as Json;

const NAME: &str = "things/1";
/// The number of times that one node can start.
const STARTS_MAX: u8 = 4;

pub struct Schema {
    schema: Arc<document::Schema>,
    detector: ConflictDetector,
}

impl Schema {
    pub fn of(schema: &model::Schema) -> Self {
        let text = schema.to_json().to_string();
        let schema = Arc::new(document::Schema::parse(&text).unwrap_or_else(|error| panic!("{text}: {error}")));
        Self { detector: ConflictDetector::new(&schema), schema }
    }
}

/// The ops of one write.
pub struct Ops {
    first: Dot,
    time: u64,
    ops: Vec<PlannedOp>,
}

#[derive(Clone)]
pub struct Replica {
    table: Arc<ReplicaTable>,
    me: Slot,
    /// The slots of the node's later starts.
    later: Vec<Slot>,
    document: Document,
    seq: u64,
    /// The last seq and the tips before the current transaction.
    committed: (u64, Arc<ChainTips>),
}

impl Replica {
    pub fn all(count: usize) -> Vec<Self> {
        let mut table = ReplicaTable::default();
        let id = |n: usize, start: u8| ReplicaId {
            node: NodeId([n as u8 + 1; 32]),
            incarnation: Incarnation([7 + start; 16]),
        };
        let mut nodes = Vec::new();
        for n in 0..count {
            nodes.push(Vec::from_iter((0..STARTS_MAX).map(|start| table.intern(id(n, start)).unwrap())));
        }
        let table = Arc::new(table);
        let replica = |slots: Vec<Slot>| Self {
            table: table.clone(),
            me: slots[0],
            later: slots[1..].to_vec(),
            document: Document::default(),
            seq: 0,
            committed: Default::default(),
        };
        nodes.into_iter().map(replica).collect()
    }

    /// Continues as a new replica with the same document. Returns false if the node has no start left.
    pub fn restart(&mut self) -> bool {
        let Some(me) = self.later.pop() else { return false };
        self.me = me;
        self.seq = 0;
        self.committed = Default::default();
        true
    }

    /// Makes one write of a transaction.
    pub fn write(
        &mut self,
        schema: &Schema,
        write: &model::Write,
        _shown: Option<&Fields>,
        time: u64,
    ) -> Result<Ops, String> {
        let write = translate(write, || self.view(schema), &schema.schema)?;
        let versioning = Versioning { tips: &self.committed.1, next_seq: self.committed.0 + 1, document: NAME };
        let drafts = &EditDrafts::inline();
        let planner = Planner {
            schema: &schema.schema,
            replica_table: &self.table,
            me: self.me,
            versioning,
            drafts,
            is_size_limited: false,
            may_have_leftovers: true,
            histories: Default::default(),
        };
        let mut ops = Ops { first: Dot::new(self.me, self.seq + 1), time, ops: Vec::new() };
        plan(Some(&self.document), planner, &write, &mut ops.ops).map_err(|error| error.to_string())?;
        self.seq += ops.ops.len() as u64;
        self.apply(&ops);
        Ok(ops)
    }

    /// Ends the transaction that has these writes.
    pub fn commit(&mut self, writes: &[Arc<Ops>]) {
        self.committed.0 = self.seq;
        let values = writes.iter().flat_map(|write| &write.ops).filter_map(|op| op.value.as_deref());
        values
            .filter(|value| ancestry::has_ancestry(value))
            .for_each(|it| Arc::make_mut(&mut self.committed.1).record(it));
    }

    pub fn apply(&mut self, Ops { first, time, ops }: &Ops) {
        for (op, seq) in ops.iter().zip(first.seq()..) {
            let dot = Dot::new(first.slot(), seq);
            let at = HybridTime::from_ms(1_000_000 + time);
            let entry = EntryRef { dot, at, value: op.value.as_deref() };
            let mut packed = Vec::new();
            apply_op(self.document.entries_of(&op.key), &op.supersedes, entry, &mut packed);
            self.document.put(&op.key, &packed);
        }
    }

    fn view(&self, schema: &Schema) -> Option<DocumentView> {
        let mut view = DocumentView::of(&self.document, &schema.schema, &self.table)?;
        let policies = &Policies::default();
        let custom_resolvers = &CustomResolvers::default();
        schema.detector.resolve_registers(
            NAME,
            &mut view,
            ResolutionContext { policies, custom_resolvers, advisor: None, budget: None, escalations: None },
        );
        Some(view)
    }

    pub fn read(&self, schema: &Schema) -> Option<model::Document> {
        let view = self.view(schema)?;
        let siblings = view.siblings.into_iter().map(|(place, siblings)| {
            let (field, key) = place.split_once('.').map_or((&*place, None), |(field, key)| (field, Some(key)));
            ((field.to_owned(), key.map(str::to_owned)), siblings.into_iter().map(|it| it.value).collect())
        });
        Some(model::Document { siblings: siblings.collect(), fields: view.fields })
    }
}

/// Does what the node does with a request before it plans the write.
fn translate(
    write: &model::Write,
    shown: impl Fn() -> Option<DocumentView>,
    schema: &document::Schema,
) -> Result<Write, String> {
    let existing = || shown().ok_or("the document does not exist");
    let (patch, shown) = match write {
        model::Write::Put(fields) => return Ok(Write::Put(fields.clone())),
        model::Write::Operations(all) => return Ok(Write::Upsert(all.iter().map(edit).collect())),
        model::Write::Delete => return Ok(existing().map(|_| Write::Delete)?),
        model::Write::ConditionalPut(fields) => (Patch::Put(fields.clone()), Some(existing()?)),
        model::Write::Import(fields) => (Patch::Restore(fields.clone()), shown()),
        model::Write::MergePatch(patch) => (Patch::Merge(Json::Object(patch.clone())), Some(existing()?)),
        model::Write::JsonPatch(steps) => (Patch::Json(json_patch_of(steps)), Some(existing()?)),
        model::Write::Update(fields) => {
            let view = existing()?;
            (Patch::Update(json_patch_of(&update_steps(&view.fields, fields))), Some(view))
        }
    };
    Revision::new(patch, shown, schema, false).map(Write::Revision).map_err(|error| error.to_string())
}

fn json_patch_of(steps: &[PatchStep]) -> json_patch::Patch {
    serde_json::from_value(steps.iter().map(PatchStep::to_json).collect()).unwrap()
}

fn edit(operation: &Operation) -> Edit {
    let field = operation.field.to_owned();
    match (operation.verb.clone(), operation.key.map(str::to_owned)) {
        (Verb::Set(value), None) => Edit::Set { field, value },
        (Verb::Set(value), Some(key)) => Edit::SetKey { field, key, value },
        (Verb::Unset, None) => Edit::Unset { field },
        (Verb::Unset, Some(key)) => Edit::UnsetKey { field, key },
        (Verb::Incr(by), None) => Edit::Incr { field, by },
        (Verb::Incr(by), Some(key)) => Edit::IncrKey { field, key, by },
        (Verb::Add(value), _) => Edit::Add { field, value },
        (Verb::Remove(value), _) => Edit::Remove { field, value },
        (Verb::Splice { at, delete, insert }, _) => Edit::Splice { field, at, delete, insert },
    }
}
