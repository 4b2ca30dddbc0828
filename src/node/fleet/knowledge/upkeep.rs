//! The background task that compares the statements of the shared knowledge. It records a conflict for each pair that
//! contradicts, repeats or overlaps. If a decision merges a pair into a new text, it writes that *replacement*.
//!
//! Each check compares the state with what it should be, and writes the difference. So any member can repeat it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::knowledge::{self, PAIR, Statement, StatementPair, is_knowledge_conflict, statements};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Edit, Sibling};
use folkmoot_fleet::knowledge::conflicts::{DisputeAction, KnowledgeConflict, KnowledgeView};
use folkmoot_fleet::knowledge::statement::plan_replacement;
use folkmoot_fleet::knowledge::{Class, Finding, Options};
use serde_json::{Value as Json, json};

use super::Knowledge;
use super::schedule::{COLLECT_EVERY, RETRY, is_up_to_date, until_ready};
use super::state::{KnowledgeState, follower, with_state};
use super::vectors;
use crate::data::write::{DocumentWrite, Durability, IfMatch, Missing};

/// A check records no further contradiction of a statement that has this many undecided ones. The others follow as
/// these are decided. Without a limit, 1,000 statements about one thing would make 500,000 conflicts.
const CONTRADICTIONS_MAX: usize = 4;
/// The same limit for duplicates, and for overlaps.
const REPEATS_MAX: usize = 2;

/// Runs until the node stops.
pub(crate) async fn run_upkeep(knowledge: Knowledge) {
    tokio::select! {
        () = knowledge.node.stopping() => {}
        () = follow_documents(&knowledge) => {}
        () = check_when_due(&knowledge) => {}
        () = vectors::embed_missing(&knowledge) => {}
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
        for name in knowledge.shared.checks.next_due(1).await {
            until_ready(&knowledge.node).await;
            check(knowledge, &name).await;
        }
    }
}

/// Checks a statement or a conflict. For a statement, it returns the findings.
pub(super) async fn check(knowledge: &Knowledge, name: &str) -> Vec<Finding> {
    let known = &knowledge.shared;
    let owned = name.to_owned();
    let _checking = known.checking.lock().await;
    let (findings, writes) = with_state(knowledge, move |knowledge, state| plan(knowledge, state, &owned)).await;
    if writes.is_empty() {
        return findings;
    }
    // These writes are no part of a client's request, so they must not use its idempotency key.
    let unkeyed = knowledge.node.with_request(None);
    if !is_up_to_date(&knowledge.node) {
        known.checks.add(name, RETRY);
    } else if let Err(error) = unkeyed.write_differences(writes, Durability::Memory).await {
        tracing::debug!(%error, name, "cannot update the conflicts in knowledge yet");
        known.checks.add(name, 30 * RETRY);
    }
    findings
}

/// The writes that go with a decision, if it replaces two statements by a text.
pub(crate) fn replacement_writes(conflict: &Conflict, value: &Json) -> Vec<DocumentWrite> {
    let pair = statements(&conflict.siblings).filter(|_| is_knowledge_conflict(&conflict.document));
    pair.and_then(|pair| write_replacement(&conflict.document, &pair, value.as_str()?)).unwrap_or_default()
}

fn plan(knowledge: &Knowledge, state: &KnowledgeState, name: &str) -> (Vec<Finding>, Vec<DocumentWrite>) {
    let mut findings = Vec::new();
    let writes = match collection_of(name) {
        knowledge::DISPUTES => state.conflicts.by_name.get(name).and_then(|conflict| {
            let mut writes = plan_conflict(knowledge, state, name, conflict)?;
            // The first write is that of the conflict. A person may decide it meanwhile.
            writes.first_mut()?.if_match = Some(IfMatch::Tags(vec![conflict.etag.clone()]));
            Some(writes)
        }),
        _ => state.index.get(name).map(|item| {
            findings = state.similar(knowledge, item, &Options::default());
            if state.is_current(name) { plan_pairs(state, name, &findings) } else { Vec::new() }
        }),
    };
    (findings, writes.unwrap_or_default())
}

fn plan_pairs(state: &KnowledgeState, name: &str, findings: &[Finding]) -> Vec<DocumentWrite> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (_, conflict) in state.conflicts.involving(name).filter(|(_, it)| !it.is_decided && state.are_current(it)) {
        *counts.entry(&conflict.class).or_default() += 1;
    }
    let plan = |finding: &Finding| {
        let one = state.statement(name)?;
        let other = state.statement(&finding.id)?;
        let conflict = KnowledgeConflict::name_of([one, other]);
        let class = finding.class.name();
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
        let pair = StatementPair { class: class.to_owned(), opposed: finding.why.opposed.clone(), siblings };
        Some(DocumentWrite { missing: Missing::Create, ..write_pair(&conflict, &pair)? })
    };
    findings.iter().filter_map(plan).collect()
}

fn plan_conflict(
    knowledge: &Knowledge,
    state: &KnowledgeState,
    name: &str,
    conflict: &KnowledgeConflict,
) -> Option<Vec<DocumentWrite>> {
    match state.next_action(conflict) {
        DisputeAction::Replace(text) => write_replacement(name, &conflict.pair, text),
        DisputeAction::Undecided => renew_pair(knowledge, state, name, conflict).map(|write| vec![write]),
        DisputeAction::Withdraw(_) | DisputeAction::Delete | DisputeAction::Done => None,
    }
}

/// Updates the copies of the two statements in a conflict's document. Resolvers read these copies, so they must follow
/// a change of the confidence, for example.
fn renew_pair(
    knowledge: &Knowledge,
    state: &KnowledgeState,
    name: &str,
    conflict: &KnowledgeConflict,
) -> Option<DocumentWrite> {
    if conflict.pair.iter().all(|it| state.statement(it.name()) == Some(it)) {
        return None;
    }
    let mut pair = StatementPair::from_fields(&super::statement::read(&knowledge.node, name)?.view.fields)?;
    for (sibling, old) in pair.siblings.iter_mut().zip(&conflict.pair) {
        sibling.value = json!(state.statement(old.name())?);
    }
    write_pair(name, &pair)
}

fn sibling(state: &KnowledgeState, statement: &Statement) -> Option<Sibling> {
    let (at, replica) = state.statements.get(statement.name())?.1;
    let value = json!(statement);
    let dot = statement.id.clone();
    let replica = replica.to_string();
    Some(Sibling { value, written: None, dot, replica, at, base: None, no_base: None, author: None })
}

fn write_pair(conflict: &str, pair: &StatementPair) -> Option<DocumentWrite> {
    let edit = Edit::Set { field: PAIR.to_owned(), value: json!(pair) };
    Some(DocumentWrite::edit(Address::parse(conflict).ok()?, vec![edit]))
}

fn write_replacement(conflict: &str, pair: &[Statement; 2], text: &str) -> Option<Vec<DocumentWrite>> {
    Some(plan_replacement(conflict, pair, text)?.into_iter().map(DocumentWrite::from_workflow).collect())
}
