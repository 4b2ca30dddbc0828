//! Replicas for tests. They write to one document and exchange their ops.

use serde_json::{Map, Value as Json};

use crate::clock::{Dot, HybridTime, Incarnation, NodeId, ReplicaId, ReplicaTable};
use crate::crdt::ancestry::{ChainTips, Versioning};
use crate::crdt::cell::apply_op;
use crate::document::draft::EditDrafts;
use crate::document::{EntryRef, *};

pub const SCHEMA: &str = r#"
[fields.restarts]
type = "pncounter"
[fields.served]
type = "gcounter"
[fields.seen]
type = "gset"
[fields.labels]
type = "orset"
[fields.draining]
type = "flag"
[fields.frozen]
type = "flag"
disable_wins = true
[fields.peak]
type = "max"
[fields.lowest]
type = "min"
[fields.phase]
type = "lww"
[fields.creator]
type = "fww"
[fields.notes]
type = "text"
[fields.config]
type = "json"
[fields.views]
type = "mv"
[fields.owner]
type = "contested"
resolver = "keep_all"
[fields.usage]
type = "map"
inner = "pncounter"
[fields.heartbeat]
type = "lww"
ttl_ms = 15000
"#;

/// A dot in a form that is the same for all replicas: the replica's number, and the seq.
pub type GlobalDot = (usize, u64);

pub struct Op {
    pub dot: GlobalDot,
    pub at: HybridTime,
    pub key: Vec<u8>,
    pub value: Option<Vec<u8>>,
    pub supersedes: Vec<GlobalDot>,
}

/// Replicas of one document. Each replica assigns the slots in a different order.
pub struct ReplicatedDocument {
    pub schema: Schema,
    pub replicas: Vec<Replica>,
    pub log: Vec<Op>,
    pub now_ms: u64,
}

pub struct Replica {
    pub replica_table: ReplicaTable,
    pub document: Document,
    pub has: Vec<bool>,
    /// The number of ops that this replica wrote.
    pub seq: u64,
}

pub fn replica_id(n: usize) -> ReplicaId {
    ReplicaId { node: NodeId([n as u8 + 1; 32]), incarnation: Incarnation([7; 16]) }
}

impl ReplicatedDocument {
    pub fn new(replicas: usize) -> Self {
        Self::with_schema(replicas, SCHEMA)
    }

    pub fn with_schema(replicas: usize, schema: &str) -> Self {
        let replica = |n: usize| {
            let mut replica_table = ReplicaTable::default();
            for other in 0..replicas {
                replica_table.intern(replica_id((n + other) % replicas)).unwrap();
            }
            Replica { replica_table, document: Document::default(), has: Vec::new(), seq: 0 }
        };
        let replicas = (0..replicas).map(replica).collect();
        Self { schema: Schema::parse(schema).unwrap(), replicas, log: Vec::new(), now_ms: 1_000_000 }
    }

    /// Gives the document these fields at every replica.
    pub fn holding(mut self, fields: Json) -> Self {
        self.put(0, fields).unwrap();
        self.sync();
        self
    }

    /// The first two replicas make these edits at the same time. Then all replicas exchange their ops.
    pub fn meet(&mut self, first: &[Edit], second: &[Edit]) {
        self.write(0, Write::Edits(first.to_vec())).unwrap();
        self.write(1, Write::Edits(second.to_vec())).unwrap();
        self.sync();
    }

    /// Plans and applies a write. Returns the number of its ops.
    pub fn write(&mut self, at: usize, write: Write) -> Result<usize, PlanError> {
        let ops = self.plan(at, &write)?;
        Ok(self.apply(at, ops))
    }

    pub fn plan(&self, at: usize, write: &Write) -> Result<Vec<PlannedOp>, PlanError> {
        let replica = &self.replicas[at];
        let me = replica.replica_table.slot(&replica_id(at)).unwrap();
        let planner = Planner {
            schema: &self.schema,
            replica_table: &replica.replica_table,
            me,
            versioning: Versioning { tips: &ChainTips::default(), next_seq: replica.seq + 1, document: "a/1" },
            drafts: &EditDrafts::inline(),
            is_size_limited: false,
            may_have_leftovers: true,
            histories: Default::default(),
        };
        let mut ops = Vec::new();
        plan(Some(&replica.document), planner, write, &mut ops)?;
        Ok(ops)
    }

    /// Applies ops as a write of one replica. Returns their number.
    pub fn apply(&mut self, at: usize, ops: Vec<PlannedOp>) -> usize {
        self.now_ms += 1;
        let keys: std::collections::BTreeSet<_> = ops.iter().map(|op| op.key.clone()).collect();
        assert_eq!(keys.len(), ops.len(), "a plan names a cell twice");
        let count = ops.len();
        for op in ops {
            let replica = &mut self.replicas[at];
            replica.seq += 1;
            let global = |dot: &Dot| (index(replica.replica_table.id(dot.slot())), dot.seq());
            let supersedes = op.supersedes.iter().map(global).collect();
            let dot = (at, replica.seq);
            let at_time = HybridTime::from_ms(self.now_ms);
            self.log.push(Op { dot, at: at_time, key: op.key, value: op.value, supersedes });
            self.deliver(at, self.log.len() - 1);
        }
        count
    }

    pub fn deliver(&mut self, to: usize, op: usize) {
        let replica = &mut self.replicas[to];
        replica.has.resize(self.log.len(), false);
        if std::mem::replace(&mut replica.has[op], true) {
            return;
        }
        let op = &self.log[op];
        let local = |(n, seq): GlobalDot| Dot::new(replica.replica_table.slot(&replica_id(n)).unwrap(), seq);
        let supersedes: Vec<_> = op.supersedes.iter().map(|dot| local(*dot)).collect();
        let known = |dot: &GlobalDot| self.log.iter().position(|op| op.dot == *dot).is_some_and(|at| replica.has[at]);
        assert!(op.supersedes.iter().all(known), "a plan superseded an op that its writer had not seen");
        let mut packed = Vec::new();
        let entry = EntryRef { dot: local(op.dot), at: op.at, value: op.value.as_deref() };
        apply_op(replica.document.entries_of(&op.key), &supersedes, entry, &mut packed);
        replica.document.put(&op.key, &packed);
    }

    /// Delivers every op to every replica. Then checks that all replicas show the same document.
    pub fn sync(&mut self) {
        for to in 0..self.replicas.len() {
            (0..self.log.len()).for_each(|op| self.deliver(to, op));
        }
        let views: Vec<_> = (0..self.replicas.len()).map(|n| self.view(n)).collect();
        assert!(views.iter().all(|view| *view == views[0]), "{views:#?}");
        let etags: Vec<_> = self.replicas.iter().map(|r| etag(&r.document, &r.replica_table)).collect();
        assert!(etags.iter().all(|tag| *tag == etags[0]));
    }

    pub fn put(&mut self, at: usize, fields: Json) -> Result<usize, PlanError> {
        self.write(at, Write::Put(object(fields)))
    }

    pub fn put_diff(&mut self, at: usize, fields: Json) -> Result<usize, PlanError> {
        self.write(at, Write::Put(object(fields)).diff())
    }

    pub fn patch(&mut self, at: usize, patch: Patch) -> Result<usize, PlanError> {
        self.write(at, Write::Revision(Revision::new(patch, self.view(at), &self.schema, false).unwrap()))
    }

    pub fn edit(&mut self, at: usize, edit: Edit) -> Result<usize, PlanError> {
        self.write(at, Write::Edits(vec![edit]))
    }

    pub fn view(&self, at: usize) -> Option<DocumentView> {
        let replica = &self.replicas[at];
        DocumentView::of(&replica.document, &self.schema, &replica.replica_table)
    }

    pub fn fields(&self, at: usize) -> Json {
        Json::Object(self.view(at).expect("the document is hidden").fields)
    }

    pub fn siblings(&self, at: usize, field: &str) -> Vec<Json> {
        let view = self.view(at).unwrap();
        view.siblings.get(field).into_iter().flatten().map(|sibling| sibling.value.clone()).collect()
    }
}

pub fn index(id: &ReplicaId) -> usize {
    id.node.0[0] as usize - 1
}

pub fn object(json: Json) -> Map<String, Json> {
    let Json::Object(map) = json else { panic!("{json} is no object") };
    map
}

pub fn set(field: &str, value: Json) -> Edit {
    Edit::Set { field: field.into(), value }
}
pub fn unset(field: &str) -> Edit {
    Edit::Unset { field: field.into() }
}
pub fn incr(field: &str, by: i64) -> Edit {
    Edit::Incr { field: field.into(), by }
}
pub fn add(field: &str, value: Json) -> Edit {
    Edit::Add { field: field.into(), value }
}
pub fn remove(field: &str, value: Json) -> Edit {
    Edit::Remove { field: field.into(), value }
}
pub fn set_key(field: &str, key: &str, value: Json) -> Edit {
    Edit::SetKey { field: field.into(), key: key.into(), value }
}
