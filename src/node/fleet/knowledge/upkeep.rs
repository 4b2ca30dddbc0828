//! Makes the conflicts follow the statements, and the replacements follow the decisions.
//!
//! Each check compares the state with what it should be, and writes the difference. So any member can repeat it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::knowledge::{self, PAIR, Pair, Statement, is_knowledge_conflict, statements};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Edit, Sibling};
use folkmoot_fleet::knowledge::{Class, Finding, Options};
use serde_json::{Value as Json, json};

use super::Knowledge;
use super::conflicts::{KnowledgeConflict, REPLACEMENTS};
use super::schedule::{COLLECT_EVERY, RETRY, is_up_to_date, until_ready};
use super::state::{State, follower, with_state};
use super::statement::{remove, replacement_name, write_replacement};
use super::vectors::{self, EMBEDDINGS};
use crate::data::sweep::held_ms;
use crate::data::write::{DocumentWrite, Durability, IfMatch, Missing, WriteBody};

/// A check records no further contradiction of a statement that has this many undecided ones. The others follow as
/// these are decided. Without a limit, 1,000 statements about one thing would make 500,000 conflicts.
const CONTRADICTIONS_MAX: usize = 4;
/// The same limit for duplicates, and for overlaps.
const REPEATS_MAX: usize = 2;
/// A decision without its statements stays this long after its conflict arrived. An import writes the conflicts first.
const GRACE: Duration = Duration::from_secs(600);

/// Runs until the node stops.
pub(crate) async fn follow(knowledge: Knowledge) {
    tokio::select! {
        () = knowledge.node.stopping() => {}
        () = follow_documents(&knowledge) => {}
        () = check_when_due(&knowledge) => {}
        () = vectors::keep_up(&knowledge) => {}
    }
}

async fn follow_documents(knowledge: &Knowledge) {
    loop {
        with_state(knowledge, |_, _| ()).await;
        tokio::time::sleep(COLLECT_EVERY).await;
        follower(knowledge).changed().await;
    }
}

async fn check_when_due(knowledge: &Knowledge) {
    loop {
        for name in knowledge.known.checks.next(1).await {
            until_ready(&knowledge.node).await;
            check(knowledge, &name).await;
        }
    }
}

/// Checks a statement, a conflict or a vector. For a statement, it returns the findings.
pub(super) async fn check(knowledge: &Knowledge, name: &str) -> Vec<Finding> {
    let (known, owned) = (&knowledge.known, name.to_owned());
    let _checking = known.checking.lock().await;
    let (findings, writes) = with_state(knowledge, move |knowledge, state| plan(knowledge, state, &owned)).await;
    if writes.is_empty() {
        return findings;
    }
    // These writes are no part of a client's request, so they must not use its idempotency key.
    let unkeyed = knowledge.node.with_request(None);
    if !is_up_to_date(&knowledge.node) {
        known.checks.add(name, RETRY);
    } else if let Err(error) = unkeyed.keep_up(writes, Durability::Memory).await {
        tracing::debug!(%error, name, "cannot update the conflicts in knowledge yet");
        known.checks.add(name, 30 * RETRY);
    }
    findings
}

/// The writes that go with a decision, if it replaces two statements by a text.
pub(crate) fn replacement_writes(conflict: &Conflict, value: &Json) -> Vec<DocumentWrite> {
    let pair = statements(&conflict.siblings).filter(|_| is_knowledge_conflict(&conflict.document));
    pair.and_then(|pair| replace(&conflict.document, &pair, value.as_str()?)).unwrap_or_default()
}

fn plan(knowledge: &Knowledge, state: &State, name: &str) -> (Vec<Finding>, Vec<DocumentWrite>) {
    let mut findings = Vec::new();
    let writes = match collection_of(name) {
        knowledge::DISPUTES => state.conflicts.by_name.get(name).and_then(|conflict| {
            let mut writes = plan_conflict(knowledge, state, name, conflict)?;
            // The first write is that of the conflict. A person may decide it meanwhile.
            writes.first_mut()?.if_match = Some(IfMatch::Tags(vec![conflict.etag.clone()]));
            Some(writes)
        }),
        EMBEDDINGS => {
            let orphan = vectors::owner(knowledge, name).filter(|owner| state.statement(owner).is_none());
            orphan.map(|_| Vec::from_iter(remove(name)))
        }
        _ => state.index.get(name).map(|item| {
            findings = state.similar(knowledge, item, &Options::default());
            if state.is_current(name) { plan_pairs(state, name, &findings) } else { Vec::new() }
        }),
    };
    (findings, writes.unwrap_or_default())
}

fn plan_pairs(state: &State, name: &str, findings: &[Finding]) -> Vec<DocumentWrite> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (_, conflict) in state.conflicts.of(name).filter(|(_, it)| !it.is_decided && are_current(state, it)) {
        *counts.entry(&conflict.class).or_default() += 1;
    }
    let plan = |finding: &Finding| {
        let (one, other) = (state.statement(name)?, state.statement(&finding.id)?);
        let (conflict, class) = (KnowledgeConflict::name_of([one, other]), finding.class.name());
        if let Some(old) = state.conflicts.by_name.get(&conflict) {
            // A late vector can show that an overlap is a duplicate.
            if old.is_decided
                || old.is_reopened
                || old.class != Class::Overlap.name()
                || finding.class != Class::Duplicate
            {
                return None;
            }
        }
        let count = counts.entry(class).or_default();
        *count += 1;
        if *count > if finding.class == Class::Contradiction { CONTRADICTIONS_MAX } else { REPEATS_MAX } {
            return None;
        }
        let mut siblings = [sibling(state, one)?, sibling(state, other)?];
        siblings.sort_by_key(|it| Reverse((it.at, it.dot.clone())));
        let pair = Pair { class: class.to_owned(), opposed: finding.why.opposed.clone(), siblings };
        Some(DocumentWrite { missing: Missing::Create, ..write_pair(&conflict, &pair)? })
    };
    findings.iter().filter_map(plan).collect()
}

fn plan_conflict(
    knowledge: &Knowledge,
    state: &State,
    name: &str,
    conflict: &KnowledgeConflict,
) -> Option<Vec<DocumentWrite>> {
    let (checks, address) = (&knowledge.known.checks, Address::parse(name).ok()?);
    if let Some(old) = state.withdrawn(conflict).next() {
        // A replacement of this replacement must go first. It would stay if one of its pair were gone.
        if state.conflicts.of(old).any(|(other, it)| other != name && state.withdrawn(it).next().is_some()) {
            checks.add(name, RETRY);
            return None;
        }
        let forget = Edit::Remove { field: REPLACEMENTS.to_owned(), value: json!(old) };
        let removal = state.statement(old).and_then(|_| remove(old));
        return Some([DocumentWrite::edit(address, vec![forget])].into_iter().chain(removal).collect());
    }
    let deletion = Some(vec![DocumentWrite::new(address, WriteBody::Delete)]);
    let left = conflict.pair.iter().filter(|it| state.has(it)).count();
    if left == 0 || left == 1 && !conflict.is_replaced() {
        if conflict.is_decided && held(knowledge, name)? < GRACE {
            checks.add(name, GRACE);
            return None;
        }
        return deletion;
    }
    if conflict.is_replaced() {
        return None;
    }
    if let Some(text) = conflict.text.as_ref().filter(|_| are_current(state, conflict)) {
        return replace(name, &conflict.pair, text);
    }
    let has_effect = conflict.successor.is_some() && conflict.text.is_none();
    if conflict.is_decided {
        None
    } else if is_mistaken(state, conflict) {
        deletion
    } else if has_effect || are_current(state, conflict) {
        renew_pair(knowledge, state, name, conflict).map(|write| vec![write])
    } else {
        // Another decision has superseded one of the pair. If that is undone, the pair is found again.
        deletion
    }
}

/// True for an untouched contradiction that this version does not see. Version 0.2 recorded many of them.
fn is_mistaken(state: &State, conflict: &KnowledgeConflict) -> bool {
    let [one, other] = conflict.pair.each_ref().map(Statement::name);
    conflict.class == Class::Contradiction.name()
        && conflict.successor.is_none()
        && !conflict.is_reopened
        && [one, other].iter().all(|name| state.index.get(name).is_some())
        && state.index.compare(one, other).is_none_or(|finding| finding.class != Class::Contradiction)
}

/// Resolvers read the copies in the conflict. So these must follow a change of the confidence, for example.
fn renew_pair(knowledge: &Knowledge, state: &State, name: &str, conflict: &KnowledgeConflict) -> Option<DocumentWrite> {
    if conflict.pair.iter().all(|it| state.statement(it.name()) == Some(it)) {
        return None;
    }
    let mut pair = Pair::of(&super::statement::read(&knowledge.node, name)?.view.fields)?;
    for (sibling, old) in pair.siblings.iter_mut().zip(&conflict.pair) {
        sibling.value = json!(state.statement(old.name())?);
    }
    write_pair(name, &pair)
}

fn are_current(state: &State, conflict: &KnowledgeConflict) -> bool {
    conflict.pair.iter().all(|it| state.has(it) && state.is_current(it.name()))
}

fn held(knowledge: &Knowledge, name: &str) -> Option<Duration> {
    let (now, replica) = (knowledge.node.now(), knowledge.node.inner.replica.read());
    held_ms(&replica, replica.state().document(name)?, PAIR, now).map(Duration::from_millis)
}

fn sibling(state: &State, statement: &Statement) -> Option<Sibling> {
    let (at, replica) = state.statements.get(statement.name())?.1;
    let (value, dot) = (json!(statement), statement.id.clone());
    Some(Sibling { value, dot, replica: replica.to_string(), at, base: None, no_base: None })
}

fn write_pair(conflict: &str, pair: &Pair) -> Option<DocumentWrite> {
    let edit = Edit::Set { field: PAIR.to_owned(), value: json!(pair) };
    Some(DocumentWrite::edit(Address::parse(conflict).ok()?, vec![edit]))
}

/// The conflict records its replacement. So nobody writes it again after a person has deleted it.
fn replace(conflict: &str, pair: &[Statement; 2], text: &str) -> Option<Vec<DocumentWrite>> {
    let name = replacement_name(conflict, pair, text);
    let record = Edit::Add { field: REPLACEMENTS.to_owned(), value: json!(name) };
    Some(vec![DocumentWrite::edit(Address::parse(conflict).ok()?, vec![record]), write_replacement(&name, pair, text)?])
}
