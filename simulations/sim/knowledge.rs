//! Clients share statements that contradict each other, decide between them, and undo their decisions. They also write
//! the vectors and the conflicts, as a real node would. The upkeep may remove nothing that still has an effect.

use folkmoot_core::conflict::knowledge::{DISPUTES, PAIR, Statement, StatementPair, reopen_marker, statements};
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::knowledge::conflicts::KnowledgeConflict;
use folkmoot_fleet::knowledge::statement::{self, OBSERVATIONS, OWNER, REPLACEMENTS, document_of, statements_in};
use serde_json::{Value as Json, json};

use super::flows::SimHost;
use super::oracle::wrong;
use super::probe::Probe;
use super::workload::{Transaction, set};
use super::world::World;

/// The task of the upkeep that removes knowledge.
pub const TASK: &str = "disputes";
/// Two items and two observations. Each says that Ada lives in the city with which its name ends.
const NAMES: [&str; 4] =
    ["knowledge/Rome", "knowledge/Oslo", "memory/entities/Ada#Paris", "memory/entities/Ada#Berlin"];
const CLASS: &str = "contradiction";
/// A decision outlasts its statements by ten minutes.
const GRACE_US: u64 = 600_000_000;

pub(super) fn act(world: &mut World, home: usize, transaction: &mut Transaction) {
    let name = NAMES[world.rng.index(NAMES.len())];
    let draw = world.rng.below(10);
    let pick = world.rng.bits();
    world.probes.reached(Probe::KnowledgeChanged);
    let Some(replica) = world.hosts[home].replica() else { return };
    let writes = match read(replica, name) {
        None => add(replica, name, world.now(home).wall_ms),
        Some(_) if draw < 2 => statement::plan_removal(name).map(|write| vec![write]),
        Some(_) => decide(replica, draw, pick),
    };
    transaction.writes.extend(writes.unwrap_or_default());
}

fn add(replica: &Replica, name: &str, at: u64) -> Option<Vec<(Address, Write)>> {
    let document = document_of(name);
    let city = name.rsplit(['/', '#']).next()?;
    let text = format!("Ada lives in {city}");
    let mut writes = Vec::new();
    let mut fields = json!({ "type": "fact", "content": text });
    if document == name {
        writes.push((Address::parse(name).ok()?, Write::Put(fields.as_object()?.clone())));
    } else {
        fields = json!({ "name": "Ada", "entityType": "person", OBSERVATIONS: { city: text } });
        let observe = Edit::SetKey { field: OBSERVATIONS.into(), key: city.into(), value: text.into() };
        let edits = vec![set("name", json!("Ada")), set("entityType", json!("person")), observe];
        writes.push((Address::parse(document).ok()?, Write::Upsert(edits)));
        writes.push((
            Address::parse(&statement::vector_document_of(name)).ok()?,
            Write::Upsert(vec![set(OWNER, json!(name))]),
        ));
    }
    let new = statements_in(document, fields.as_object()?).pop()?;
    let writer = replica.id().to_string();
    for old in NAMES.into_iter().filter_map(|other| read(replica, other)) {
        let address = Address::parse(&KnowledgeConflict::name_of([&new, &old])).ok()?;
        let siblings = [&new, &old].map(|it| json!({ "value": it, "dot": it.id, "replica": writer, "at": at }));
        let pair = set(PAIR, json!({ "class": CLASS, "opposed": [], "siblings": siblings }));
        if !replica.state().is_visible(address.as_str()) {
            writes.push((address, Write::Upsert(vec![pair])));
        }
    }
    Some(writes)
}

/// Undoes the decision of some conflict. If it has none, keeps one statement, or replaces both.
fn decide(replica: &Replica, draw: u64, pick: u64) -> Option<Vec<(Address, Write)>> {
    let all = disputes(replica);
    let (name, pair, decision) = all.get(pick.checked_rem(all.len() as u64)? as usize)?;
    let value = match decision {
        Some(_) => reopen_marker(&pick.to_string()),
        None if draw < 4 => json!(pair[draw as usize % 2]),
        None => json!("Ada has two homes"),
    };
    let replacement = value.as_str().and_then(|text| statement::plan_replacement(name, pair, text));
    let decision = (Address::parse(name).ok()?, Write::Edits(vec![set(CLASS, value)]));
    Some([decision].into_iter().chain(replacement.into_iter().flatten()).collect())
}

/// Judges the writes of [`TASK`] by what its node shows just before them.
pub(super) fn check_removal(host: &SimHost, writes: &[(Address, Write)]) {
    let Some((address, write)) = writes.first() else { return };
    let name = address.to_string();
    let at = host.index();
    let Some((probe, is_needed, is_decision)) = host.read_replica(|replica| judge(replica, &name, write)) else {
        return;
    };
    host.report(move |_, world| {
        world.probes.reached(probe);
        if is_needed || is_decision && world.now_us + world.hosts[at].clock.skipped_us < GRACE_US {
            world.record_verdict(at, wrong("knowledge", format!("{name} is still needed, but {}", probe.name())));
        }
    });
}

/// Returns what the write does, whether that removes something with an effect, and whether it deletes a decision.
fn judge(replica: &Replica, name: &str, write: &Write) -> Option<(Probe, bool, bool)> {
    let fields = replica.view(name)?.fields;
    let all = disputes(replica);
    let Some((_, pair, decision)) = all.iter().find(|(other, ..)| other == name) else {
        return Some((Probe::VectorDeleted, read(replica, fields.get(OWNER)?.as_str()?).is_some(), false));
    };
    let left = pair.iter().filter(|it| read(replica, it.name()).is_some()).count();
    let is_replaced = decision.as_ref().is_some_and(Json::is_string);
    if *write != Write::Delete {
        return Some((Probe::ReplacementWithdrawn, is_replaced || left < 2, false));
    }
    let may_be_superseded = all.iter().any(|(_, other, it)| it.is_some() && other.iter().any(|it| pair.contains(it)));
    let hides_the_last = left == 1 && is_replaced && fields.get(REPLACEMENTS).is_some_and(|it| it[0].is_string());
    let is_needed = hides_the_last || left == 2 && (decision.is_some() || !may_be_superseded);
    Some((Probe::DisputeDeleted, is_needed, decision.is_some()))
}

/// The name of each conflict, its pair, and its decision.
fn disputes(replica: &Replica) -> Vec<(String, [Statement; 2], Option<Json>)> {
    let dispute = |name: &str| {
        let view = replica.view(name)?;
        let decision = view.fields.get(CLASS).filter(|_| !view.siblings.contains_key(CLASS)).cloned();
        Some((name.to_owned(), statements(&StatementPair::from_fields(&view.fields)?.siblings)?, decision))
    };
    replica.state().visible_in(DISPUTES).filter_map(|(name, _)| dispute(name)).collect()
}

fn read(replica: &Replica, name: &str) -> Option<Statement> {
    statements_in(document_of(name), &replica.view(document_of(name))?.fields).into_iter().find(|it| it.name() == name)
}
