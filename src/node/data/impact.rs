//! Finds out what a new schema or conflict policy would do to the documents that exist. Such a definition reaches every
//! node within a second, so it is refused if it would delete documents or affect many of them, unless it is forced.
//!
//! The check runs like a search: on a thread of its own, and with the replica's lock for a few documents at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::SchemaEffect;
use folkmoot_core::conflict::detect::CrossDocumentCheck;
use folkmoot_core::conflict::variables::StepBudget;
use folkmoot_core::conflict::{Conflict, ConflictDetector, Policy, parse_policy};
use folkmoot_core::document::rule::Rule;
use folkmoot_core::document::{Address, Document, DocumentView, Schema, builtin};
use folkmoot_core::engine::schemas::{COLLECTION as SCHEMAS, DEFINITION, POLICIES};
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::write::DefinitionError;
use serde_json::{Map, Value as Json};

use super::find::{FindError, SearchPermit, run_on_search_thread};
use super::reserved::WriteExtent;
use super::schemas::SchemaDryRun;
use crate::WriteError;
use crate::data::DataNode;

/// More documents or conflicts than this are many. The alert `conflict_backlog` begins at the same number.
const FEW: u64 = 10;
const EXAMPLES: usize = 3;
/// The check of expressions ends after this many steps, which take about three seconds. They cover 300,000 documents
/// with one ordinary rule. A mistake that affects many documents nearly always shows in those.
const STEPS_MAX: u64 = 1 << 24;
/// The check of expressions also ends after this time, so that the client still waits for the answer.
const TIME_MAX: Duration = Duration::from_secs(20);
/// If the steps end before this many documents, each takes over a millisecond, and the check proves little.
const CHECKED_MIN: u64 = 3_000;
/// A deletion within this time counts too, because the documents may all be new. It covers a week in seconds that is
/// taken for milliseconds.
const SOON_MS: u64 = 15 * 60_000;
/// The number of documents whose ages are read while writers wait.
const AGES_AT_ONCE: usize = 256;

/// The number of documents or conflicts that a new schema or policy would affect in one way, such as by deleting them,
/// with a few examples for the message.
#[derive(Default)]
struct Affected {
    count: u64,
    examples: Vec<String>,
}

/// The time and the steps spent so far on trying the expressions of a new schema or policy on the existing data. The
/// check ends early when either budget is used up.
struct CheckBudget {
    deadline: Instant,
    steps: u64,
    checked: u64,
    /// True if the check has left something out.
    is_partial: bool,
}

/// True if a write to this collection needs [`check_effect`].
pub(super) fn needs_effect_check(collection: &str) -> bool {
    matches!(collection, SCHEMAS | POLICIES)
}

/// Refuses a schema or a policy that needs force. `index` is the place of the write in its transaction.
pub(super) async fn check_effect(
    node: &DataNode,
    index: usize,
    address: &Address,
    write: WriteExtent<'_>,
) -> Result<(), WriteError> {
    let WriteExtent::Whole(fields) = write else { return Ok(()) };
    let Some(text) = fields.get(DEFINITION).filter(|_| needs_effect_check(address.collection())).map(Json::to_string)
    else {
        return Ok(());
    };
    let (findings, command) = if address.collection() == SCHEMAS {
        let Ok(schema) = Schema::from_json(&text) else { return Ok(()) };
        let effect = schema_effect(node, address.id(), schema).await?;
        (if effect.needs_force { effect.findings } else { Vec::new() }, "schema put")
    } else {
        let (Ok(policy), name) = (parse_policy(&text), address.id().to_owned()) else { return Ok(()) };
        (run_check(node, move |node, turn| policy_findings(node, turn, &name, policy)).await?, "conflicts policy put")
    };
    if findings.is_empty() {
        return Ok(());
    }
    let text = format!("is refused. {}. If you want this, use `folkmoot {command} --force`", findings.join(". "));
    Err(WriteError::Definition { index, address: address.clone(), error: DefinitionError::NeedsForce(text) })
}

pub(super) async fn schema_effect(
    node: &DataNode,
    collection: &str,
    schema: Schema,
) -> Result<SchemaEffect, WriteError> {
    if schema.rules.is_empty() && !schema.ttl_delete {
        return Ok(SchemaEffect::default());
    }
    let collection = collection.to_owned();
    run_check(node, move |node, turn| compute_schema_effect(node, turn, &collection, schema)).await
}

async fn run_check<R: Send + 'static>(
    node: &DataNode,
    check: impl FnOnce(&DataNode, &SearchPermit) -> Result<R, FindError> + Send + 'static,
) -> Result<R, WriteError> {
    let checked = run_on_search_thread(node, check).await;
    node.check_intact()?;
    checked.map_err(|_| WriteError::ShuttingDown)
}

fn compute_schema_effect(
    node: &DataNode,
    turn: &SearchPermit,
    collection: &str,
    schema: Schema,
) -> Result<SchemaEffect, FindError> {
    let active = node.schema_of(collection);
    let schema = builtin::effective_schema(collection, schema);
    let all =
        node.read_replica(|replica| replica.state().collections().find(|(name, _)| *name == collection).map(|it| it.1));
    let all = all.unwrap_or(0);
    let mut findings = Vec::new();
    let deleted = newly_expiring(node, turn, collection, &active, &schema)?;
    if deleted.count > 0 {
        let ttl_ms = schema.fields.values().filter_map(|field| field.ttl_ms).max().unwrap_or(0);
        findings.push(format!(
            "It would delete {} of {all} documents at once or within {} minutes, such as {}. `ttl_ms` is in \
             milliseconds, so {ttl_ms} means {:#}",
            deleted.count,
            SOON_MS / 60_000,
            deleted.examples.join(", "),
            jiff::SignedDuration::from_millis(ttl_ms.try_into().unwrap_or(i64::MAX))
        ));
    }
    // New names and defaults can also break the rules that stay.
    let is_new = |rule: &&Rule| !active.rules.contains(rule);
    let is_within = |rule: &&Rule| rule.over.is_none() && rule.exclusive.is_none();
    let with = |rules: Vec<Rule>| {
        let mut schema = schema.clone();
        schema.rules = rules;
        schema
    };
    let within = schema.rules.iter().filter(is_within).filter(|rule| is_new(rule) || !schema.has_shape_of(&active));
    let across = schema.rules.iter().filter(|rule| !is_within(rule) && is_new(rule));
    let within = with(within.cloned().collect());
    let across = with(across.cloned().collect());
    let mut broken = Affected::default();
    let mut progress = CheckBudget::new();
    check_cross_document_rules(node, turn, collection, across, &mut broken)?;
    check_document_rules(node, turn, collection, within, &mut broken, &mut progress)?;
    if broken.count > 0 {
        let of = if progress.is_partial { format!("the first {}", progress.checked) } else { all.to_string() };
        let count = broken.count.min(all as u64);
        findings.push(format!("{count} of {of} documents would break a rule: {}", broken.examples.join("; ")));
    }
    let is_slow = progress.is_slow();
    findings.extend(is_slow.then(|| progress.slowness("documents")));
    let needs_force = deleted.count > 0 || broken.count > FEW || is_slow;
    Ok(SchemaEffect { deleted: deleted.count, broken: broken.count.min(all as u64), findings, needs_force })
}

/// The documents that have expired by the new schema, or soon will, but not by the active one.
fn newly_expiring(
    node: &DataNode,
    turn: &SearchPermit,
    collection: &str,
    active: &Schema,
    new: &Schema,
) -> Result<Affected, FindError> {
    let mut deleted = Affected::default();
    let mut after = None::<Arc<str>>;
    let old = times_to_live(active);
    let new = times_to_live(new);
    let prefix = format!("{collection}/");
    if new.is_empty() || new == old {
        return Ok(deleted);
    }
    loop {
        turn.yield_point()?;
        let now = node.now();
        let replica = node.inner.replica.read();
        let from = after.take();
        for (name, document) in replica.state().visible(&prefix, from.as_deref()).take(AGES_AT_ONCE) {
            let expires = |by: &[(&str, u64)], within_ms| expires_within(&replica, document, by, within_ms, now);
            if [0, SOON_MS].into_iter().any(|ms| expires(&new, ms) && !expires(&old, ms)) {
                deleted.add(|| name.to_string());
            }
            after = Some(name.clone());
        }
        if after.is_none() {
            return Ok(deleted);
        }
    }
}

/// The names of the fields whose expiry deletes a document, each with its `ttl_ms`.
pub(super) fn times_to_live(schema: &Schema) -> Vec<(&str, u64)> {
    let names = schema.fields.keys().filter(|_| schema.ttl_delete).flat_map(|field| schema.names(field));
    names.filter_map(|name| Some((name, schema.field(name)?.ttl_ms?))).collect()
}

/// True if the document expires within `ms` under these times to live. This uses the highest known age, including the
/// age according to the timestamps. The real deletion waits for proof of the age, so it can come later.
fn expires_within(replica: &Replica, document: &Document, times_to_live: &[(&str, u64)], ms: u64, now: Now) -> bool {
    let age_ms = |field: &str| Some(replica.arrival_times().age_ms(document, field, now)?.saturating_add(ms));
    let is_over = |(field, ttl_ms): &(&str, u64)| Some(age_ms(field)? > *ttl_ms);
    times_to_live.iter().filter_map(is_over).reduce(|a, b| a && b) == Some(true)
}

fn check_document_rules(
    node: &DataNode,
    turn: &SearchPermit,
    collection: &str,
    schema: Schema,
    broken: &mut Affected,
    progress: &mut CheckBudget,
) -> Result<(), FindError> {
    if schema.rules.is_empty() {
        return Ok(());
    }
    let new = SchemaDryRun::new(collection, schema);
    let active = SchemaDryRun::new(collection, Schema::clone(&node.schema_of(collection)));
    for (id, resolved) in node.documents(collection, None) {
        turn.yield_point()?;
        if progress.must_end() {
            break;
        }
        let name = format!("{collection}/{id}");
        let spent = StepBudget::default();
        let fields = without_defaults(resolved.view);
        let mut found = new.broken_rules(&name, fields.clone(), &spent);
        if !found.is_empty() {
            let before = active.broken_rules(&name, fields, &StepBudget::default());
            found.retain(|conflict| before.iter().all(|old| old.id != conflict.id));
        }
        found.first().into_iter().for_each(|conflict| broken.add(|| violation(conflict)));
        progress.steps += spent.total_steps();
        progress.checked += 1;
    }
    Ok(())
}

fn check_cross_document_rules(
    node: &DataNode,
    turn: &SearchPermit,
    collection: &str,
    schema: Schema,
    broken: &mut Affected,
) -> Result<(), FindError> {
    if schema.rules.is_empty() {
        return Ok(());
    }
    let detector = Arc::new(ConflictDetector::new(&Arc::new(schema.clone())));
    let mut check = CrossDocumentCheck::new([(collection.into(), detector)].into());
    let trial = SchemaDryRun::new(collection, schema);
    for read in Vec::from_iter(check.collections().map(str::to_owned)) {
        for (id, resolved) in node.documents(&read, None) {
            turn.yield_point()?;
            if !check.has_room(&read) {
                break;
            }
            let fields = if read == collection {
                trial.with_names_and_defaults(without_defaults(resolved.view))
            } else {
                Some(resolved.view.fields)
            };
            check.update_copy(&format!("{read}/{id}"), fields);
        }
    }
    let found = check.run();
    let conflicts = found.by_collection.iter().flat_map(|(_, conflicts)| conflicts);
    broken.examples.extend(conflicts.take(EXAMPLES).map(|conflict| violation(conflict)));
    broken.count += found.documents as u64;
    Ok(())
}

/// The fields without the defaults of the active schema.
fn without_defaults(DocumentView { mut fields, defaulted, .. }: DocumentView) -> Map<String, Json> {
    defaulted.iter().for_each(|field| drop(fields.remove(field)));
    fields
}

fn violation(Conflict { document, rule, cause, .. }: &Conflict) -> String {
    let rule = rule.as_deref().unwrap_or_default();
    let cause = cause.as_deref().unwrap_or_default();
    format!("{document} breaks `{rule}` ({})", shortened(cause))
}

fn shortened(text: &str) -> String {
    const SHOWN_MAX: usize = 160;
    text.char_indices().nth(SHOWN_MAX).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

/// The reasons to refuse a policy.
fn policy_findings(node: &DataNode, turn: &SearchPermit, name: &str, policy: Policy) -> Result<Vec<String>, FindError> {
    let policies = node.conflicts().policies_with(name, policy);
    let mut changed = Affected::default();
    let mut progress = CheckBudget::new();
    let mut after = None::<Arc<str>>;
    loop {
        turn.yield_point()?;
        let slice = node.inner.replica.read().documents().preview_policies(&policies, after.as_deref());
        for (now, then) in slice.changed.iter().filter(|(now, then)| matters(now, then)) {
            let shown =
                |it: &Conflict| format!("{} ({})", shortened(&Json::from(it.value.clone()).to_string()), it.status);
            let field = now.field.as_deref().unwrap_or_default();
            changed.add(|| format!("`{field}` of {} from {} to {}", now.document, shown(now), shown(then)));
        }
        progress.steps += slice.steps;
        progress.checked += slice.conflicts as u64;
        after = slice.last;
        if after.is_none() || progress.must_end() {
            break;
        }
    }
    let Affected { count, examples } = changed;
    let first = if progress.is_partial { "the first " } else { "" };
    let many = (count > FEW).then(|| {
        format!(
            "{count} of {first}{} conflicts would show another value, begin to wait, or be escalated: {}",
            progress.checked,
            examples.join("; ")
        )
    });
    Ok(many.into_iter().chain(progress.is_slow().then(|| progress.slowness("conflicts"))).collect())
}

/// True if readers or writers would notice the difference.
fn matters(now: &Conflict, then: &Conflict) -> bool {
    now.value != then.value
        || then.status.waits() && !now.status.waits()
        || then.escalate.is_some() && then.escalate != now.escalate
}

impl Affected {
    fn add(&mut self, example: impl FnOnce() -> String) {
        self.count += 1;
        self.examples.extend((self.examples.len() < EXAMPLES).then(example));
    }
}

impl CheckBudget {
    fn new() -> Self {
        Self { deadline: Instant::now() + TIME_MAX, steps: 0, checked: 0, is_partial: false }
    }

    /// Call this only if there is more to check.
    fn must_end(&mut self) -> bool {
        self.is_partial = self.steps >= STEPS_MAX || Instant::now() >= self.deadline;
        self.is_partial
    }

    fn is_slow(&self) -> bool {
        self.is_partial && self.checked < CHECKED_MIN
    }

    fn slowness(&self, what: &str) -> String {
        format!("Its expressions are so slow that only {} {what} could be checked", self.checked)
    }
}
