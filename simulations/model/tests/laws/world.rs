//! Runs a program on the product and on the model, and compares them after each step.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use folkmoot_model::client::{Action, Client};
use folkmoot_model::{Document, Fault, History, Judged, Origin, Rejection, Write, Writes};

use crate::cases::Case;
use crate::driver::{Ops, Replica};

pub const REPLICAS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Act(usize, Action),
    /// The second node gets all writes and the schema of the first one.
    Sync(usize, usize),
    /// The node gets the new schema.
    Upgrade(usize),
    /// The node keeps its data, and writes as a new replica.
    Restart(usize),
}

#[derive(Clone)]
struct Node {
    replica: Replica,
    /// The number of its restarts.
    run: u32,
    seen: Writes,
    /// The index of its schema.
    schema: usize,
    shown: Option<Arc<Document>>,
}

#[derive(Clone)]
pub struct World<'a> {
    case: &'a Case,
    nodes: Vec<Node>,
    history: History,
    /// The product's ops for each write of the history.
    log: Vec<Arc<Ops>>,
    client: Client,
    time: u64,
    /// True once a value is unspecified. The remaining steps are skipped.
    pub has_ended: bool,
    /// The steps as text, if this is `Some`.
    pub story: Option<Vec<String>>,
}

impl<'a> World<'a> {
    pub fn new(case: &'a Case) -> Self {
        let node = |replica| Node { replica, run: 0, seen: Writes::default(), schema: 0, shown: None };
        let nodes = Replica::all(REPLICAS).into_iter().map(node).collect();
        Self {
            case,
            nodes,
            history: History::default(),
            log: Vec::new(),
            client: Client::default(),
            time: 0,
            has_ended: false,
            story: None,
        }
    }

    pub fn run(&mut self, steps: &[Step]) -> Result<(), Fault> {
        let run = AssertUnwindSafe(|| steps.iter().try_for_each(|step| self.step(*step)));
        catch_unwind(run).unwrap_or_else(|_| Err(Fault { kind: "panic", text: "a panic".to_owned() }))
    }

    /// The transactions that an action makes now. `None` if its route cannot say it.
    pub fn transactions(&self, at: usize, action: Action, client: &mut Client) -> Option<Vec<Vec<Write>>> {
        let node = &self.nodes[at];
        let field = &self.case.schemas[node.schema].0.0[0];
        // The clients of one node keep using the former name.
        let name = field.former_name.filter(|_| at == 1).unwrap_or(field.name);
        client.transactions(action, (field, name, self.case.usage), node.shown.as_ref().map(|shown| &shown.fields))
    }

    pub fn client(&self) -> Client {
        self.client.clone()
    }

    fn step(&mut self, step: Step) -> Result<(), Fault> {
        match step {
            _ if self.has_ended => Ok(()),
            Step::Act(at, action) => {
                let mut client = self.client();
                let transactions = self.transactions(at, action, &mut client).unwrap_or_default();
                self.client = client;
                for writes in transactions {
                    if !self.transact(at, &writes)? {
                        break;
                    }
                }
                Ok(())
            }
            Step::Sync(from, to) => {
                let seen = self.nodes[from].seen;
                let schema = self.nodes[from].schema;
                let node = &mut self.nodes[to];
                if node.seen.union(seen) == node.seen && schema <= node.schema {
                    return Ok(());
                }
                let new = self.log.iter().enumerate().filter(|(n, _)| seen.contains(*n) && !node.seen.contains(*n));
                new.for_each(|(_, ops)| node.replica.apply(ops));
                node.seen = node.seen.union(seen);
                node.schema = node.schema.max(schema);
                self.tell(|| format!("{from} -> {to}"));
                self.check(to)
            }
            Step::Upgrade(at) => {
                self.nodes[at].schema = 1;
                if self.case.schemas[0].0 != self.case.schemas[1].0 {
                    self.tell(|| format!("{at} gets the new schema"));
                }
                self.check(at)
            }
            Step::Restart(at) => {
                if self.nodes[at].replica.restart() {
                    self.nodes[at].run += 1;
                    self.tell(|| format!("{at} restarts"));
                }
                Ok(())
            }
        }
    }

    /// Returns false if nothing was written.
    fn transact(&mut self, at: usize, writes: &[Write]) -> Result<bool, Fault> {
        let before = self.nodes[at].clone();
        let first = self.history.next();
        let (schema, parsed) = &self.case.schemas[before.schema];
        self.time += 1;
        for (n, write) in writes.iter().enumerate() {
            let Node { run, seen, shown, .. } = self.nodes[at].clone();
            let origin = Origin { node: at, run, time: self.time, seen };
            let predicted = self.history.record(schema, origin, shown.as_deref(), write);
            let mut written = Err(String::new());
            if predicted != Err(Rejection::Unspecified) && !self.has_ended {
                self.tell(|| format!("{at}: {}{write}", if n > 0 { "in the same batch, " } else { "" }));
                written = self.nodes[at].replica.write(parsed, write, shown.as_ref().map(|it| &it.fields), self.time);
            }
            match (predicted, written) {
                (Ok(number), Ok(ops)) => {
                    self.log.push(Arc::new(ops));
                    self.nodes[at].seen = seen.with(number);
                    self.check(at)?;
                }
                (Ok(_), Err(text)) if !self.has_ended => return Err(Fault { kind: "wrongly refused", text }),
                (Err(_), Ok(_)) => return Err(Fault { kind: "wrongly accepted", text: "it was accepted".to_owned() }),
                _ => {
                    self.tell(|| "   (this transaction wrote nothing)".to_owned());
                    self.history.truncate(first);
                    self.log.truncate(first);
                    self.nodes[at] = before;
                    return Ok(false);
                }
            }
        }
        self.nodes[at].replica.commit(&self.log[first..]);
        Ok(true)
    }

    fn check(&mut self, at: usize) -> Result<(), Fault> {
        let node = &self.nodes[at];
        let (schema, parsed) = &self.case.schemas[node.schema];
        let shown = node.replica.read(parsed).map(Arc::new);
        let is_twin = |n: &usize| *n != at && (self.nodes[*n].seen, self.nodes[*n].schema) == (node.seen, node.schema);
        match (0..REPLICAS).find(is_twin).map(|twin| &self.nodes[twin].shown) {
            Some(other) if *other == shown => {}
            Some(other) => return Err(Fault { kind: "nodes differ", text: format!("{shown:?} and {other:?}") }),
            None => self.has_ended |= self.history.judge(schema, node.seen, shown.as_deref())? == Judged::Unspecified,
        }
        self.nodes[at].shown = shown;
        Ok(())
    }

    fn tell(&mut self, line: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            story.push(line());
        }
    }
}
