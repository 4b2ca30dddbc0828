//! Makes writes. An [`Action`] says what a client wants. The document that its node shows decides the exact write.

use serde_json::{Value as Json, json};

use crate::nested::{PathWrite, differences};
use crate::schema::{Field, Kind, Resolver};
use crate::write::{Fields, Operation, PatchStep, Verb, Write, merged, spliced};

/// An undeclared field that clients change beside the field under test. Add it to the schema.
pub const OTHER: &str = "other";

/// How clients use a field: as which type, and as which type its keys. `Undeclared` stands for all types in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub kind: Kind,
    pub inner: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Action {
    /// A deletion, a removal or an increment that comes first.
    pub first: Option<Change>,
    pub change: Change,
    pub key: Option<&'static str>,
    pub route: Route,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Writes one of the sample values.
    Set(usize),
    /// Writes the value that the node showed before the action.
    Same,
    /// Writes a value of the wrong type.
    Misfit,
    Unset,
    Incr(i64),
    Add(&'static str),
    Remove(&'static str),
    /// One of several changes inside a text or an object.
    Edit(usize),
    /// Appends an element that is the same for all clients.
    Echo,
    /// Changes only the field [`OTHER`].
    Other,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Put,
    ConditionalPut,
    Import,
    Update,
    MergePatch,
    JsonPatch,
    Operations,
    /// Two writes in one transaction.
    Batch,
}

impl Route {
    pub const ALL: [Self; 8] = [
        Self::Put,
        Self::ConditionalPut,
        Self::Import,
        Self::Update,
        Self::MergePatch,
        Self::JsonPatch,
        Self::Operations,
        Self::Batch,
    ];
}

impl Action {
    pub fn new(change: Change, route: Route) -> Self {
        Self { first: None, change, key: None, route }
    }
}

const TEXT_EDITS: usize = 6;
const JSON_EDITS: usize = 18;
const NESTED_EDITS: usize = 18;
/// The edit that adds an element whose name is the same for all clients.
const SHARED_NAME: usize = 17;

impl Usage {
    /// A map whose keys hold nested objects, and sometimes other values.
    pub const NESTED: Self = Self { kind: Kind::Map, inner: Kind::Map };
    /// One key of such a map.
    const NESTED_KEY: Self = Self { kind: Kind::Undeclared, inner: Kind::Map };

    fn of_key(self) -> Self {
        if self == Self::NESTED { Self::NESTED_KEY } else { Self { kind: self.inner, inner: Kind::Lww } }
    }

    /// Everything that clients do with such a field, by every route.
    pub fn actions(self) -> Vec<Action> {
        use Change::{Delete, Incr, Other, Same, Set, Unset};
        let mut changes = Vec::from_iter(changes_of(self.kind).into_iter().chain([Other]).map(|change| (None, change)));
        if matches!(self.kind, Kind::Map | Kind::Undeclared) {
            let mut of_keys = changes_of(self.of_key().kind);
            of_keys.retain(|it| !matches!(it, Change::Add(_) | Change::Remove(_)));
            if self == Self::NESTED {
                of_keys.extend((0..NESTED_EDITS).map(Change::Edit));
            }
            changes.extend(of_keys.into_iter().map(|change| (Some("a"), change)));
            changes.extend((self.inner != Kind::Contested(Resolver::Rollback)).then_some((Some("b"), Set(1))));
        }
        let mut actions = vec![Action::new(Delete, Route::Operations)];
        for (key, change) in changes {
            let of = |first, route| Action { first, change, key, route };
            actions.extend(Route::ALL.map(|route| of(None, route)));
            if matches!(change, Set(1) | Same | Incr(4) | Change::Add("z") | Change::Edit(0)) && key != Some("b") {
                actions.extend([Route::Put, Route::Operations, Route::Batch].map(|route| of(Some(Delete), route)));
                actions
                    .extend([Route::MergePatch, Route::Operations, Route::Batch].map(|route| of(Some(Unset), route)));
            }
            let kind = if key.is_some() { self.of_key().kind } else { self.kind };
            if change == Set(1) && changes_of(kind).contains(&Incr(4)) {
                actions.extend([Route::Operations, Route::Batch].map(|route| of(Some(Incr(4)), route)));
            }
        }
        actions
    }

    /// Draws an action. `below(n)` returns a random number below `n`.
    pub fn draw(self, actions: &[Action], below: &mut impl FnMut(usize) -> usize) -> Action {
        loop {
            let action = actions[below(actions.len())];
            // The model cannot tell repeated letters and elements apart.
            let is_tree = matches!(self.kind, Kind::Text | Kind::Json);
            let repeats =
                is_tree && (action.change == Change::Echo || (action.change == Change::Same && action.first.is_some()));
            match below(16) {
                0 => return Action::new(Change::Delete, Route::Operations),
                1..=10 if action.first.is_some() || action.change == Change::Misfit => {}
                1..=3 if action.route != Route::Operations => {}
                _ if repeats => {}
                _ => return action,
            }
        }
    }

    /// A default for such a field.
    pub fn default_value(self) -> Json {
        match self.kind {
            Kind::Map => json!({}),
            Kind::Text => json!("01"),
            Kind::Json => json!({"n": 0, "o": {"p": 0}, "l": ["0", "1"], "u": [user("2"), user("3"), user("4")]}),
            _ => Client::default().sample(self, 0),
        }
    }
}

fn changes_of(kind: Kind) -> Vec<Change> {
    use Change::{Add, Echo, Edit, Incr, Misfit, Remove, Same, Set, Unset};
    let more = match kind {
        Kind::Undeclared => vec![Set(3), Set(4), Incr(4), Add("z"), Remove("x")],
        Kind::Pncounter | Kind::Gcounter => vec![Set(3), Incr(4), Incr(-1), Misfit],
        Kind::Orset | Kind::Gset => vec![Set(3), Add("x"), Add("z"), Remove("x"), Remove("y"), Misfit],
        Kind::Max | Kind::Min => vec![Set(3), Misfit],
        Kind::Flag { .. } | Kind::Map => vec![Misfit],
        Kind::Text => (0..TEXT_EDITS).map(Edit).chain([Echo, Misfit]).collect(),
        Kind::Json => (0..JSON_EDITS).map(Edit).chain([Echo]).collect(),
        Kind::Contested(Resolver::DeepMerge | Resolver::ThreeWay) => vec![Set(3), Edit(0)],
        Kind::Contested(Resolver::Priority | Resolver::Prioritize | Resolver::Text | Resolver::Rollback) => {
            vec![Set(3)]
        }
        _ => Vec::new(),
    };
    [Set(1), Set(2), Same, Unset].into_iter().chain(more).collect()
}

fn user(name: &str) -> Json {
    json!({"name": name, "role": "user"})
}

/// One change, in the forms that the routes need. A missing form means that the route cannot say it.
#[derive(Default)]
struct Forms {
    /// The new value of the field or key. `Null` removes it.
    whole: Option<Json>,
    verb: Option<Verb>,
    steps: Option<Vec<PatchStep>>,
    /// A merge patch, in place of the one that follows from `whole`.
    patch: Option<Json>,
}

/// Makes the writes of one document. It never uses a letter twice.
#[derive(Clone, Debug, Default)]
pub struct Client {
    letters: u32,
}

impl Client {
    /// The transactions of an action. They call the field `name`. Returns `None` if the route cannot say the change.
    pub fn transactions(
        &mut self,
        action: Action,
        (field, name, usage): (&Field, &'static str, Usage),
        shown: Option<&Fields>,
    ) -> Option<Vec<Vec<Write>>> {
        let Action { first, change, mut key, route } = action;
        let before = shown.and_then(|fields| fields.get(field.name)).map(|value| as_written(field, value));
        let mut fields = shown.filter(|_| first != Some(Change::Delete)).cloned().unwrap_or_default();
        fields.remove(field.name);
        let now = match first {
            Some(Change::Delete) => None,
            Some(Change::Unset) if key.is_none() => field.default.clone(),
            _ => before.clone(),
        };
        fields.extend(now.map(|value| (name.to_owned(), value)));
        let operations = |name, key, verb| vec![Operation { field: name, key, verb }];
        let first = first.map(|first| match first {
            Change::Delete => Write::Delete,
            Change::Incr(by) => Write::Operations(operations(name, key, Verb::Incr(by))),
            _ => Write::Operations(operations(name, key, Verb::Unset)),
        });
        let (name, usage) = match change {
            Change::Delete => return Some(vec![vec![Write::Delete]]),
            Change::Other => (OTHER, usage),
            _ if key.is_some() => (name, usage.of_key()),
            _ => (name, usage),
        };
        key = key.filter(|_| name != OTHER);
        let at = |value: Option<&Json>| value.and_then(|it| key.map_or(Some(it), |key| it.get(key))).cloned();
        let old = at(fields.get(name));
        let path = key.map_or(format!("/{name}"), |key| format!("/{name}/{key}"));
        let forms = match change {
            Change::Same => whole(at(before.as_ref())?, &path),
            _ => self.forms(change, usage, old.as_ref(), &path)?,
        };
        let write = match route {
            Route::Operations | Route::Batch => Write::Operations(operations(name, key, forms.verb?)),
            Route::JsonPatch => Write::JsonPatch(forms.steps?),
            Route::MergePatch => {
                let only_changes = matches!(change, Change::Edit(_) | Change::Echo);
                let patch = match forms.patch {
                    Some(patch) => patch,
                    None => merge_patch(old.as_ref(), forms.whole?, only_changes),
                };
                let patch = if let Some(key) = key { json!({key: patch}) } else { patch };
                Write::MergePatch(Fields::from_iter([(name.to_owned(), patch)]))
            }
            Route::Put => Write::Put(with(fields, name, key, forms.whole?)),
            Route::ConditionalPut => Write::ConditionalPut(with(fields, name, key, forms.whole?)),
            Route::Import => Write::Import(with(fields, name, key, forms.whole?)),
            Route::Update => Write::Update(with(fields, name, key, forms.whole?)),
        };
        Some(match (first, write, route) {
            (None, write, Route::Batch) => {
                vec![vec![write, Write::Operations(operations(OTHER, None, Verb::Set(json!(self.letter()))))]]
            }
            (Some(first), write, Route::Batch) => vec![vec![first, write]],
            (Some(Write::Operations(first)), Write::Operations(then), _) => {
                vec![vec![Write::Operations([first, then].concat())]]
            }
            (first, write, _) => first.into_iter().chain([write]).map(|write| vec![write]).collect(),
        })
    }

    fn forms(&mut self, change: Change, usage: Usage, old: Option<&Json>, path: &str) -> Option<Forms> {
        let items = || old.and_then(Json::as_array).cloned().unwrap_or_default();
        Some(match change {
            Change::Set(n) => whole(self.sample(usage, n), path),
            Change::Other => whole(json!(self.letter()), path),
            Change::Misfit => whole(if usage.kind.accepts(&json!("w")) { json!(["w"]) } else { json!("w") }, path),
            Change::Unset => Forms {
                whole: Some(Json::Null),
                verb: Some(Verb::Unset),
                steps: Some(vec![PatchStep::Remove(path.into())]),
                patch: None,
            },
            Change::Incr(by) => Forms { verb: Some(Verb::Incr(by)), ..Forms::default() },
            Change::Add(element) => Forms {
                whole: Some(items().into_iter().filter(|it| it != element).chain([json!(element)]).collect()),
                verb: Some(Verb::Add(json!(element))),
                steps: Some(vec![PatchStep::Add(format!("{path}/-"), json!(element))]),
                patch: None,
            },
            Change::Remove(element) => Forms {
                whole: Some(items().into_iter().filter(|it| it != element).collect()),
                verb: Some(Verb::Remove(json!(element))),
                steps: items()
                    .iter()
                    .position(|it| it == element)
                    .map(|at| vec![PatchStep::Remove(format!("{path}/{at}"))]),
                patch: None,
            },
            Change::Edit(n) if usage == Usage::NESTED_KEY => edit_nested(n, old, path),
            _ if usage.kind == Kind::Text => self.edit_text(change, old.map_or(Some(""), Json::as_str)?, path)?,
            Change::Edit(SHARED_NAME) if old?["u"].as_array()?.iter().any(|user| user["name"] == "=") => return None,
            _ => {
                let mut value = old?.clone();
                let letter = self.letter();
                let steps = edit_object(change, usage.kind, path, &letter);
                // A whole value cannot say which of two elements has moved.
                if matches!(steps[..], [PatchStep::Move { .. }]) {
                    return Some(Forms { steps: Some(steps), ..Forms::default() });
                }
                edit_object(change, usage.kind, "", &letter).iter().try_for_each(|step| step.apply(&mut value))?;
                Forms { steps: Some(steps), ..whole(value, path) }
            }
        })
    }

    fn edit_text(&mut self, change: Change, text: &str, path: &str) -> Option<Forms> {
        let len = text.chars().count();
        let letter = self.letter();
        let (at, delete, insert) = match change {
            Change::Edit(0) => (0, 0, letter),
            Change::Edit(1) => (len / 2, 0, letter + &self.letter()),
            Change::Edit(2) => (len, 0, letter),
            Change::Edit(3) => (0, 1, String::new()),
            Change::Edit(4) => (len.checked_sub(1)?, 1, letter),
            Change::Edit(_) => return Some(whole(json!(letter + text + &self.letter()), path)),
            _ => return Some(whole(json!(format!("{text}=")), path)),
        };
        let new = spliced(text, at, delete, &insert)?;
        Some(Forms { verb: Some(Verb::Splice { at, delete, insert }), ..whole(new, path) })
    }

    /// Sample 0 is the value from which most programs start.
    fn sample(&mut self, usage: Usage, n: usize) -> Json {
        let samples = match usage.kind {
            _ if usage == Usage::NESTED_KEY => json!([
                {"x": {"p": 1, "y": {"q": 1}}, "n": 1, "l": [1]},
                {"x": {"p": 2, "r": 2}, "n": 1},
                12,
                {},
                {"x": "s", "n": 4}
            ]),
            Kind::Undeclared => json!([["y", "x"], 12, ["x", "w"], "a", {"a": 1, "c": 2}]),
            Kind::Pncounter => json!([100, 0, 12, 150]),
            Kind::Gcounter => json!([100, 120, 150, 0]),
            Kind::Max | Kind::Min | Kind::Contested(Resolver::Max | Resolver::Min | Resolver::Expr) => {
                json!([5, 9, 3, 7])
            }
            Kind::Flag { .. } => json!([true, false, true]),
            Kind::Orset | Kind::Gset | Kind::Contested(Resolver::Union) => {
                json!([["x", "y"], ["y", "x", "w"], ["v"], []])
            }
            Kind::Contested(Resolver::SumOfChanges) => json!([100, 99, 110]),
            Kind::Contested(Resolver::Rollback) => json!([5, 8, 20, 30]),
            Kind::Contested(Resolver::Text) => json!(["one and two", "ONE and two", "one and TWO", "uno and two"]),
            Kind::Contested(Resolver::DeepMerge | Resolver::ThreeWay) => {
                json!([{"x": 1, "y": 1}, {"x": 2, "y": 1}, {"x": 3, "y": 3}, {"y": 1, "z": 4}])
            }
            Kind::Contested(Resolver::Prioritize) => {
                return json!({"v": n, "confidence": ([0.5, 0.9, 0.2, 0.9][n % 4])});
            }
            Kind::Map => {
                let mut inner = |n| self.sample(usage.of_key(), n);
                return match n {
                    2 => json!({}),
                    // The invariant of `rollback` is about one key.
                    _ if n == 1 || usage.inner == Kind::Contested(Resolver::Rollback) => json!({"a": inner(n)}),
                    _ => json!({"a": inner(0), "b": inner(0)}),
                };
            }
            Kind::Text => return json!(self.letter() + &self.letter()),
            Kind::Json => {
                let [n, p, a, b, ann, bob, cy] = [(); 7].map(|()| self.letter());
                return json!({"n": n, "o": {"p": p}, "l": [a, b], "u": [user(&ann), user(&bob), user(&cy)]});
            }
            _ => json!(["x", "a", "b", "c"]),
        };
        samples[n].clone()
    }

    fn letter(&mut self) -> String {
        self.letters += 1;
        let mut all = ('a'..='z').chain('A'..='Z').chain('\u{4e00}'..='\u{9fff}');
        all.nth(self.letters as usize - 1).map(String::from).unwrap_or_default()
    }
}

fn edit_object(change: Change, kind: Kind, path: &str, letter: &str) -> Vec<PatchStep> {
    let at = |inner: &str| format!("{path}/{inner}");
    vec![match change {
        _ if kind != Kind::Json => PatchStep::Add(at("y"), json!(7)),
        Change::Edit(0) => PatchStep::Add(at("n"), json!(letter)),
        Change::Edit(1) => PatchStep::Remove(at("n")),
        Change::Edit(2) => PatchStep::Add(at("m"), json!({"p": letter})),
        Change::Edit(3) => PatchStep::Replace(at("o/p"), json!(letter)),
        Change::Edit(4) => PatchStep::Add(at("o/q"), json!(letter)),
        Change::Edit(5) => PatchStep::Remove(at("o")),
        Change::Edit(6) => PatchStep::Add(at("l/0"), json!(letter)),
        Change::Edit(7) => PatchStep::Add(at("l/-"), json!(letter)),
        Change::Edit(8) => PatchStep::Remove(at("l/0")),
        Change::Edit(9) => PatchStep::Replace(at("l/0"), json!(letter)),
        Change::Edit(10) => PatchStep::Move { from: at("l/0"), to: at("l/1") },
        Change::Edit(11) => PatchStep::Remove(at("u/0")),
        Change::Edit(12) => PatchStep::Replace(at("u/1/role"), json!(format!("admin {letter}"))),
        Change::Edit(13) => PatchStep::Add(at("u/1"), user(letter)),
        // These lists keep their length, so a comparison by position goes wrong.
        Change::Edit(14) => return vec![PatchStep::Remove(at("u/0")), PatchStep::Add(at("u/-"), user(letter))],
        Change::Edit(16) => PatchStep::Move { from: at("u/1"), to: at("u/0") },
        Change::Edit(SHARED_NAME) => PatchStep::Add(at("u/1"), json!({"name": "=", "role": letter})),
        Change::Edit(_) => return vec![PatchStep::Remove(at("l/0")), PatchStep::Add(at("l/-"), json!(letter))],
        _ => PatchStep::Add(at("l/-"), json!("=")),
    }]
}

/// Changes one place in a nested object. All clients write the same values, so that equal leaves meet, too.
fn edit_nested(n: usize, old: Option<&Json>, path: &str) -> Forms {
    let (inner, value) = match n {
        0 => ("x/p", json!(5)),
        1 => ("x/p", json!(6)),
        // Most programs start with this value, so a patch names it without changing it.
        2 => ("x/p", json!(1)),
        3 => ("x/y/q", json!(7)),
        4 => ("x/y/r", json!(7)),
        5 => ("n", json!(8)),
        6 => ("x", json!(9)),
        7 => ("x/y", json!(9)),
        8 => ("x", json!({"r": 3})),
        9 => ("x/p", json!({"q": 3})),
        10 => ("x/y", json!({})),
        11 => ("l", json!([2])),
        12 => ("x/p", Json::Null),
        13 => ("x/y/q", Json::Null),
        14 => ("x/y", Json::Null),
        15 => ("x", Json::Null),
        16 => ("n", Json::Null),
        _ => return Forms { steps: Some(vec![PatchStep::Add(format!("{path}/l/0"), json!(3))]), ..Forms::default() },
    };
    let place = format!("{path}/{inner}");
    let step = if value.is_null() { PatchStep::Remove(place) } else { PatchStep::Add(place, value.clone()) };
    let patch = inner.rsplit('/').fold(value, |value, name| Json::from_iter([(name, value)]));
    let new = merged(old, &patch);
    Forms { steps: Some(vec![step]), patch: Some(patch), ..whole(new, path) }
}

/// The JSON Patch that a client sends for an `update`: a step for each leaf or object that is new, changed or gone.
pub fn update_steps(old: &Fields, new: &Fields) -> Vec<PatchStep> {
    let step = |PathWrite { path, value }: PathWrite| {
        let pointer = format!("/{}", path.join("/"));
        match value {
            Some(value) => PatchStep::Add(pointer, value),
            None => PatchStep::Remove(pointer),
        }
    };
    differences(&[], old, new).into_iter().map(step).collect()
}

fn whole(value: Json, path: &str) -> Forms {
    let verb = Verb::Set(value.clone());
    let step = PatchStep::Add(path.to_owned(), value.clone());
    Forms { whole: Some(value), verb: Some(verb), steps: Some(vec![step]), patch: None }
}

/// Readers see concurrent `mv` values in an array. A client writes back the latest one.
fn as_written(field: &Field, shown: &Json) -> Json {
    let latest = |value: &Json| value.get(0).unwrap_or(value).clone();
    match shown {
        Json::Object(keys) if field.inner == Kind::Mv => {
            keys.iter().map(|(key, it)| (key.clone(), latest(it))).collect()
        }
        _ if field.kind == Kind::Mv => latest(shown),
        _ => shown.clone(),
    }
}

/// The fields after a change of one field or key.
fn with(mut fields: Fields, name: &str, key: Option<&str>, mut value: Json) -> Fields {
    if let Some(key) = key {
        let keys = fields.get(name).and_then(Json::as_object).cloned().unwrap_or_default();
        value = Json::Object(with(keys, key, None, value));
    }
    match value {
        Json::Null => fields.remove(name),
        value => fields.insert(name.to_owned(), value),
    };
    fields
}

/// A merge patch that turns `old` into `new`.
fn merge_patch(old: Option<&Json>, new: Json, only_changes: bool) -> Json {
    let (Some(Json::Object(old)), Json::Object(members)) = (old, &new) else { return new };
    let removed = old.keys().filter(|key| !members.contains_key(*key)).map(|key| (key.clone(), Json::Null));
    let named = members.iter().filter(|(key, value)| !only_changes || old.get(*key) != Some(value));
    named.map(|(key, it)| (key.clone(), merge_patch(old.get(key), it.clone(), only_changes))).chain(removed).collect()
}
