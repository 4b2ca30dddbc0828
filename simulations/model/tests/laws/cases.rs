//! Every type of field, and every start.

use folkmoot_model::client::{Action, Change, OTHER, Route, Usage};
use folkmoot_model::{Field, Kind, Resolver, Schema};

use crate::driver;
use crate::world::{REPLICAS, Step};

/// One field, its schemas, and the steps that come before each program.
pub struct Case {
    pub name: String,
    /// Faults of similar types are reported together.
    pub family: String,
    pub usage: Usage,
    /// The old schema and the new one. The field under test comes first.
    pub schemas: [(Schema, driver::Schema); 2],
    pub start: Vec<Step>,
    pub actions: Vec<Action>,
}

pub fn all() -> Vec<Case> {
    use Resolver::*;
    let resolvers = [
        LastWriter,
        FirstWriter,
        KeepAll,
        Max,
        Min,
        Union,
        DeepMerge,
        Priority,
        Prioritize,
        Discard,
        ThreeWay,
        SumOfChanges,
        Text,
        Rollback,
        Expr,
        Manual,
    ];
    let flags = [false, true].map(|disable_wins| Kind::Flag { disable_wins });
    let plain = [Kind::Lww, Kind::Mv, Kind::Fww, Kind::Max, Kind::Min, Kind::Pncounter, Kind::Gcounter];
    let of_keys = Vec::from_iter(plain.into_iter().chain(flags).chain(resolvers.map(Kind::Contested)));
    let field = |kind| Usage { kind, inner: Kind::Undeclared };
    let map = |inner| Usage { kind: Kind::Map, inner };
    let inferred = [map(Kind::Lww), map(Kind::Pncounter), map(Kind::Undeclared)];
    let mut cases = Vec::new();
    let fields = of_keys.iter().copied().chain([Kind::Orset, Kind::Gset, Kind::Text, Kind::Json]).map(field);
    for usage in fields.chain(of_keys.iter().copied().map(map)) {
        cases.extend(starts(Field::new("f", usage.kind, usage.inner), usage));
    }
    for usage in inferred {
        cases.extend(starts(Field::new("f", Kind::Map, Kind::Undeclared), usage));
    }
    let mixed = Usage { kind: Kind::Undeclared, inner: Kind::Pncounter };
    for usage in [Kind::Lww, Kind::Pncounter, Kind::Orset].map(field).into_iter().chain(inferred).chain([mixed]) {
        cases.extend(starts(Field::new("f", Kind::Undeclared, Kind::Undeclared), usage));
    }
    cases.extend(starts(Field::new("f", Kind::Undeclared, Kind::Undeclared), Usage::NESTED));
    // Neither the default of a map nor the age of its schema matters inside a key.
    let nested = starts(Field::new("f", Kind::Map, Kind::Undeclared), Usage::NESTED);
    cases.extend(nested.into_iter().filter(|case| !case.name.contains("default") && !case.name.contains("older")));
    let wanted = std::env::var("FOLKMOOT_CASE").unwrap_or_default();
    cases.retain(|case| case.name.contains(&wanted));
    assert!(!cases.is_empty(), "no case has `{wanted}` in its name");
    cases
}

fn starts(field: Field, usage: Usage) -> Vec<Case> {
    let act = |at, change, route| Step::Act(at, Action::new(change, route));
    let empty = act(0, Change::Other, Route::Put);
    let written = act(0, Change::Set(0), Route::Operations);
    let actions = usage.actions();
    let is_edit = |it: &&Action| match (it.change, it.route) {
        (Change::Edit(0), Route::MergePatch) => usage == Usage::NESTED,
        (Change::Incr(4) | Change::Add("z") | Change::Edit(0), Route::Operations) => usage != Usage::NESTED,
        _ => false,
    };
    let edit = actions.iter().filter(is_edit).find(|it| it.first.is_none());
    let edited = edit.map(|edit| [Step::Act(0, *edit), Step::Sync(0, 1), Step::Act(1, *edit), Step::Sync(1, 0)]);
    let mut cases = Vec::new();
    let mut add = |start: &str, old: &Field, new: &Field, steps: &[Step]| {
        // With a change of the schema, either writer of a pair can be the one that still has the old schema.
        for lagging in [None, Some(0), Some(1)].into_iter().take(if old == new { 1 } else { 3 }) {
            let upgrades = (0..REPLICAS).filter(|at| Some(*at) != lagging).map(Step::Upgrade);
            let lag = lagging.map_or(String::new(), |at| format!(", node {at} has the old schema"));
            cases.push(Case {
                name: format!("{}, {start}{lag}", describe(new, usage)),
                family: family(new, usage),
                usage,
                schemas: [old, new].map(schemas),
                start: steps.iter().copied().chain((1..REPLICAS).map(|to| Step::Sync(0, to))).chain(upgrades).collect(),
                actions: actions.clone(),
            });
        }
    };
    add("no document", &field, &field, &[]);
    add("no field", &field, &field, &[empty]);
    add("written", &field, &field, &[empty, written]);
    add("removed", &field, &field, &[empty, written, act(0, Change::Unset, Route::Operations)]);
    add("created again", &field, &field, &[written, act(0, Change::Delete, Route::Operations), empty, written]);
    if let Some(edited) = &edited {
        add("edited", &field, &field, &[&[empty, written], &edited[..]].concat());
    }
    if field.kind == Kind::Undeclared {
        return cases;
    }
    let undeclared = Field::new("f", Kind::Undeclared, Kind::Undeclared);
    let with_default = Field { default: Some(usage.default_value()), ..field.clone() };
    add("default, no document", &with_default, &with_default, &[]);
    add("default", &field, &with_default, &[empty]);
    if let Some(edited) = &edited {
        add("default, edited", &with_default, &with_default, &[&[empty], &edited[..]].concat());
    }
    add("older than the schema", &undeclared, &field, &[empty, written]);
    let renamed = Field { former_name: Some("e"), ..field.clone() };
    add("renamed", &Field { name: "e", ..field.clone() }, &renamed, &[empty, written]);
    let narrower = |kind| match kind {
        Kind::Pncounter => Kind::Gcounter,
        Kind::Orset => Kind::Gset,
        Kind::Lww => Kind::Contested(Resolver::LastWriter),
        Kind::Contested(Resolver::Max | Resolver::SumOfChanges) => Kind::Max,
        Kind::Contested(_) | Kind::Mv => Kind::Lww,
        kind => kind,
    };
    let before = Field::new("f", narrower(field.kind), narrower(field.inner));
    if before != field {
        add("changed type", &before, &field, &[empty, written]);
    }
    cases
}

fn schemas(field: &Field) -> (Schema, driver::Schema) {
    let schema = Schema(vec![field.clone(), Field::new(OTHER, Kind::Undeclared, Kind::Undeclared)]);
    let parsed = driver::Schema::of(&schema);
    (schema, parsed)
}

fn describe(field: &Field, usage: Usage) -> String {
    let name = |kind, inner| if kind == Kind::Map { format!("Map of {inner:?}") } else { format!("{kind:?}") };
    let declared = name(field.kind, field.inner);
    let used = name(usage.kind, usage.inner);
    if declared == used { declared } else { format!("{declared} used as {used}") }
}

fn family(field: &Field, usage: Usage) -> String {
    use Resolver::{Discard, Rollback, SumOfChanges, Text, ThreeWay};
    let family = match if usage.kind == Kind::Map { usage.inner } else { usage.kind } {
        Kind::Undeclared => "mixed types",
        Kind::Contested(Discard | ThreeWay | SumOfChanges | Text | Rollback) => "resolver with a base",
        Kind::Pncounter | Kind::Gcounter => "counter",
        Kind::Orset | Kind::Gset => "set",
        Kind::Max | Kind::Min | Kind::Fww => "max, min or fww",
        Kind::Map => "nested object",
        Kind::Text => "text",
        Kind::Json => "json",
        _ => "register",
    };
    let place = if usage.kind == Kind::Map { " in a map" } else { "" };
    format!("{}{family}{place}", if field.kind == Kind::Undeclared { "undeclared " } else { "" })
}
