//! Tests the model itself, without the product. It must allow the examples of the manual, and refuse wrong answers.

use folkmoot_model::{Document, Field, History, Judged, Kind, Operation, Origin, PatchStep, Resolver, Schema};
use folkmoot_model::{Rejection, Verb, Write, Writes};
use serde_json::{Value as Json, json};

/// A field `f`, and the writes of two sides. `Null` stands for a missing field.
struct Story {
    schema: Schema,
    history: History,
    sides: [(Writes, Option<Document>); 2],
}

fn document(value: &Json) -> Document {
    let fields = (!value.is_null()).then(|| ("f".to_owned(), value.clone())).into_iter().collect();
    Document { fields, ..Document::default() }
}

fn op(verb: Verb) -> Write {
    Write::Operations(vec![Operation { field: "f", key: None, verb }])
}

/// A merge patch of the key `db`.
fn patch(value: Json) -> Write {
    Write::MergePatch(document(&json!({"db": value})).fields)
}

impl Story {
    fn new(field: Field, before: Write, shown: Json) -> Self {
        let story = Self { schema: Schema(vec![field]), history: History::default(), sides: Default::default() };
        let mut story = story.write(0, before, shown);
        story.sides[1] = story.sides[0].clone();
        story
    }

    fn of(kind: Kind, before: Json) -> Self {
        Self::new(Field::new("f", kind, Kind::Undeclared), Write::Put(document(&before).fields), before)
    }

    /// The side makes the write, and then shows this value.
    fn write(mut self, node: usize, write: Write, shown: Json) -> Self {
        let (seen, before) = &self.sides[node];
        let origin = Origin { node, run: 0, time: self.history.next() as u64, seen: *seen };
        let number = self.history.record(&self.schema, origin, before.as_ref(), &write).unwrap();
        self.sides[node] = (seen.with(number), (write != Write::Delete).then(|| document(&shown)));
        self
    }

    fn set(self, node: usize, value: Json) -> Self {
        self.write(node, op(Verb::Set(value.clone())), value)
    }

    /// Both sides show a map with this value in its key `db`.
    fn nested(before: Json) -> Self {
        Self::of(Kind::Undeclared, json!({"db": before}))
    }

    /// The side patches the key `db`. What it shows afterwards does not matter, because it writes nothing more.
    fn patch(self, node: usize, value: Json) -> Self {
        self.write(node, patch(value), Json::Null)
    }

    /// The kind of fault, if readers see this value of the key `db` with these siblings.
    fn fault_of_key(&self, value: Json, siblings: &[Json]) -> Option<&'static str> {
        let mut shown = document(&json!({"db": value}));
        shown.siblings.insert(("f".to_owned(), Some("db".to_owned())), siblings.to_vec());
        let judged = self.history.judge(&self.schema, self.sides[0].0.union(self.sides[1].0), Some(&shown));
        judged.err().map(|fault| fault.kind)
    }

    #[track_caller]
    fn gives(self, right: Json, siblings: &[Json], wrong: Json) {
        let judge = |value: &Json| {
            let mut shown = document(value);
            shown.siblings.extend((!siblings.is_empty()).then(|| (("f".to_owned(), None), siblings.to_vec())));
            self.history.judge(&self.schema, self.sides[0].0.union(self.sides[1].0), Some(&shown))
        };
        assert_eq!(judge(&right), Ok(Judged::Right));
        assert_eq!(judge(&wrong).map_err(|fault| fault.kind), Err("wrong value"));
    }
}

#[test]
fn the_model_gives_the_results_in_the_tables_of_types_and_resolvers() {
    use Resolver::*;
    for (kind, row) in [
        (Kind::Lww, json!(["x", "a", "x", "x"])),
        (Kind::Mv, json!(["x", "a", "b", ["b", "a"]])),
        (Kind::Fww, json!([null, "a", "b", "a"])),
        (Kind::Max, json!([5, 9, 7, 9])),
        (Kind::Flag { disable_wins: false }, json!([true, true, false, true])),
        (Kind::Orset, json!([["x"], [], ["x"], ["x"]])),
        (Kind::Map, json!([{}, {"a": 1}, {"b": 2}, {"a": 1, "b": 2}])),
        (Kind::Text, json!(["a b", "A b", "a B", "A B"])),
        (Kind::Contested(LastWriter), json!(["x", "a", "b", "b"])),
        (Kind::Contested(FirstWriter), json!(["x", "a", "b", "a"])),
        (Kind::Contested(KeepAll), json!(["x", "a", "b", ["b", "a"]])),
        (Kind::Contested(Max), json!([1, 9, 3, 9])),
        (Kind::Contested(Union), json!([["x"], ["x", "a"], ["b"], ["a", "b", "x"]])),
        (Kind::Contested(DeepMerge), json!([{}, {"a": 1}, {"b": 2}, {"a": 1, "b": 2}])),
        (Kind::Contested(Priority), json!(["x", "b", "a", "b"])),
        (Kind::Contested(Discard), json!(["x", "a", "b", "x"])),
        (Kind::Contested(ThreeWay), json!([{"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 3}, {"a": 2, "b": 3}])),
        (Kind::Contested(SumOfChanges), json!([100, 99, 99, 98])),
        (Kind::Contested(Text), json!(["one two", "ONE two", "one TWO", "ONE TWO"])),
        (Kind::Contested(Rollback), json!([5, 8, 20, 8])),
        (Kind::Contested(Expr), json!([0, 1, 2, 3])),
    ] {
        let [before, earlier, later, result] = [0, 1, 2, 3].map(|n| row[n].clone());
        let siblings = if matches!(kind, Kind::Contested(_)) { vec![earlier.clone(), later.clone()] } else { vec![] };
        let wrong = if result == later { earlier.clone() } else { later.clone() };
        Story::of(kind, before).set(0, earlier).set(1, later).gives(result, &siblings, wrong);
    }
}

#[test]
fn the_model_gives_the_results_in_the_table_of_counters() {
    let hundred = || Story::of(Kind::Pncounter, json!(100));
    let add = |story: Story, node| story.write(node, op(Verb::Incr(4)), json!(104));
    hundred().set(0, json!(0)).set(1, json!(0)).gives(json!(0), &[], json!(-100));
    hundred().set(0, json!(12)).set(1, json!(15)).gives(json!(15), &[json!(12), json!(15)], json!(-73));
    add(hundred(), 0).set(0, json!(50)).set(1, json!(0)).gives(json!(4), &[json!(50), json!(4)], json!(0));
    add(hundred(), 1).write(0, op(Verb::Unset), Json::Null).gives(json!(4), &[], json!(104));
}

#[test]
fn the_model_gives_the_results_in_the_table_of_nested_objects() {
    let ab = |a: i64, b: i64| json!({"a": a, "b": b});
    let patched = || Story::nested(ab(1, 1)).patch(0, json!({"a": 2}));

    let apart = patched().patch(1, json!({"b": 3}));
    assert_eq!(apart.fault_of_key(ab(2, 3), &[]), None);
    assert_eq!(apart.fault_of_key(ab(1, 3), &[]), Some("wrong value"));
    assert_eq!(apart.fault_of_key(ab(2, 3), &[ab(2, 3), json!({"a": 2})]), Some("wrong siblings"));

    let same_leaf = patched().patch(1, json!({"a": 3}));
    assert_eq!(same_leaf.fault_of_key(ab(3, 1), &[ab(3, 1), ab(2, 1)]), None);
    assert_eq!(same_leaf.fault_of_key(ab(3, 1), &[]), Some("wrong siblings"));
    assert_eq!(same_leaf.fault_of_key(ab(3, 1), &[ab(3, 1), ab(2, 1), ab(1, 1)]), Some("wrong siblings"));

    let replaced = Story::nested(ab(1, 1)).set(0, json!({"db": {"c": 2}})).patch(1, json!({"a": 3}));
    assert_eq!(replaced.fault_of_key(json!({"a": 3, "c": 2}), &[]), None);

    let removed = patched().patch(1, Json::Null);
    assert_eq!(removed.fault_of_key(json!({"a": 2}), &[]), None);
    assert_eq!(removed.fault_of_key(ab(2, 1), &[]), Some("wrong value"));

    let scalar = patched().patch(1, json!(7));
    assert_eq!(scalar.fault_of_key(json!(7), &[json!(7), json!({"a": 2})]), None);
    assert_eq!(scalar.fault_of_key(json!(7), &[]), Some("wrong siblings"));

    let created = Story::of(Kind::Undeclared, json!({})).patch(0, json!({"a": 2})).patch(1, json!({"b": 3}));
    assert_eq!(created.fault_of_key(ab(2, 3), &[]), None);
}

#[test]
fn an_emptied_nested_object_may_be_missing_only_beside_its_removal() {
    let emptied = || Story::nested(json!({"x": {"p": 1}})).patch(0, json!({"x": {"p": null}}));
    assert_eq!(emptied().fault_of_key(json!({"x": {}}), &[]), None);
    assert_eq!(emptied().fault_of_key(json!({}), &[]), Some("wrong value"));
    let removed = emptied().patch(1, json!({"x": null}));
    assert_eq!(removed.fault_of_key(json!({"x": {}}), &[]), None);
    assert_eq!(removed.fault_of_key(json!({}), &[]), None);
}

#[test]
fn an_emptied_map_exists_only_while_a_write_names_it() {
    let emptied = || Story::nested(json!(1)).patch(0, Json::Null);
    emptied().gives(json!({}), &[], Json::Null);
    emptied().write(1, op(Verb::Unset), Json::Null).gives(Json::Null, &[], json!({}));
}

#[test]
fn an_update_may_remove_a_counter_but_not_set_it() {
    let Story { schema, mut history, sides: [(seen, shown), _] } =
        Story::of(Kind::Undeclared, json!(100)).write(0, op(Verb::Incr(4)), json!(104));
    let origin = Origin { node: 0, run: 0, time: 2, seen };
    let mut update = |to: Json| history.record(&schema, origin, shown.as_ref(), &Write::Update(document(&to).fields));
    assert_eq!(update(json!(105)), Err(Rejection::Refused));
    assert_eq!(update(Json::Null), Ok(2));
}

#[test]
fn only_a_creation_by_operations_keeps_the_increments_that_it_has_seen() {
    let healed = || {
        let counted = Story::of(Kind::Pncounter, json!(100)).write(1, op(Verb::Incr(4)), json!(104));
        let mut story = counted.write(0, Write::Delete, Json::Null);
        story.sides[0].0 = story.sides[0].0.union(story.sides[1].0);
        story
    };
    healed().write(0, op(Verb::Incr(1)), json!(5)).gives(json!(5), &[], json!(1));
    healed().write(0, Write::Put(document(&Json::Null).fields), Json::Null).gives(Json::Null, &[], json!(4));
}

#[test]
fn the_model_refuses_the_wrong_answers_of_version_0_2() {
    let put = |value: Json| Write::Put(document(&value).fields);
    let deleted = |kind, value| Story::of(kind, value).write(0, Write::Delete, Json::Null);
    deleted(Kind::Pncounter, json!(100)).write(1, put(json!(99)), json!(99)).gives(json!(99), &[], json!(-1));
    deleted(Kind::Lww, json!("x")).write(1, put(json!("x")), json!("x")).gives(json!("x"), &[], Json::Null);

    deleted(Kind::Max, json!(5)).write(1, put(json!(3)), json!(5)).gives(json!(3), &[], json!(5));

    let splice = op(Verb::Splice { at: 2, delete: 0, insert: "c".to_owned() });
    let created = deleted(Kind::Text, json!("ab")).write(0, put(json!("z")), json!("z"));
    created.write(1, splice, json!("abc")).gives(json!("z"), &[], json!("zabc"));

    let users =
        |all: &[(&str, bool)]| json!({"u": Json::from_iter(all.iter().map(|it| json!({"name": it.0, "admin": it.1})))});
    let promote = Write::JsonPatch(vec![PatchStep::Replace("/f/u/1/admin".to_owned(), json!(true))]);
    Story::of(Kind::Json, users(&[("ann", false), ("bob", false), ("cy", false)]))
        .set(0, users(&[("bob", false), ("cy", false)]))
        .write(1, promote, users(&[("ann", false), ("bob", true), ("cy", false)]))
        .gives(users(&[("bob", true), ("cy", false)]), &[], users(&[("bob", false), ("cy", true)]));

    for kind in [Kind::Pncounter, Kind::Contested(Resolver::SumOfChanges)] {
        let field = Field { default: Some(json!(100)), ..Field::new("f", kind, Kind::Undeclared) };
        let lower = || op(if kind == Kind::Pncounter { Verb::Incr(-1) } else { Verb::Set(json!(99)) });
        let story = Story::new(field, put(Json::Null), json!(100));
        story.write(0, lower(), json!(99)).write(1, lower(), json!(99)).gives(json!(98), &[], json!(99));
    }
}

#[test]
fn letters_must_keep_the_order_that_their_writers_saw() {
    let story = || Story::of(Kind::Text, json!("ab")).set(0, json!("axb")).set(1, json!("ayb"));
    story().gives(json!("axyb"), &[], json!("abxy"));
    story().gives(json!("ayxb"), &[], json!("axb"));
}

#[test]
fn an_edit_stays_out_of_a_document_that_is_created_again() {
    let created = |kind, old, new: Json| {
        Story::of(kind, old).write(0, Write::Delete, Json::Null).write(0, Write::Put(document(&new).fields), new)
    };
    created(Kind::Lww, json!("ann"), json!("bob")).set(1, json!("cy")).gives(json!("bob"), &[], json!("cy"));
    let counted = created(Kind::Pncounter, json!(100), json!(0)).write(1, op(Verb::Incr(4)), json!(104));
    counted.gives(json!(4), &[], json!(0));
}
