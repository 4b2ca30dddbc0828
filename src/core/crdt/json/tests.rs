use super::*;
use crate::crdt::collaborative::tests::{Field, load, replica};
use proptest::prelude::*;
use serde_json::json;

fn edited(field: &Field, n: u8, new: &Json) -> Field {
    field.after(n, set(&field.cells(), replica(n), new))
}

#[test]
fn concurrently_created_objects_merge_key_by_key() {
    let a = edited(&Field::default(), 1, &json!({"disk": {"size": 1}, "a": [1, 2]}));
    let b = edited(&Field::default(), 2, &json!({"net": "eth0"}));
    let both = read(&a.joined(&b).cells()).unwrap();
    assert_eq!(both, json!({"disk": {"size": 1}, "a": [1, 2], "net": "eth0"}));
}

#[test]
fn a_concurrent_insertion_and_removal_in_a_list_both_apply() {
    let first = edited(&Field::default(), 1, &json!(["a", "b", "c"]));
    let a = edited(&first, 1, &json!(["a", "new", "b", "c"]));
    let b = edited(&first, 2, &json!(["a", "b"]));
    assert_eq!(read(&a.joined(&b).cells()).unwrap(), json!(["a", "new", "b"]));
}

#[test]
fn concurrent_nested_edits_are_both_kept() {
    let first = edited(&Field::default(), 1, &json!({"disk": {"size": 1, "kind": "ssd"}}));
    let a = edited(&first, 1, &json!({"disk": {"size": 2, "kind": "ssd"}}));
    let b = edited(&first, 2, &json!({"disk": {"size": 1}}));
    assert_eq!(read(&a.joined(&b).cells()).unwrap(), json!({"disk": {"size": 2}}));
}

fn any_json() -> impl Strategy<Value = Json> {
    let leaf = prop_oneof![
        Just(Json::Null),
        any::<bool>().prop_map(Json::from),
        any::<i64>().prop_map(Json::from),
        any::<u64>().prop_map(Json::from),
        any::<f64>().prop_map(Json::from),
        "[a-zé]{0,6}".prop_map(Json::from),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Json::from),
            prop::collection::btree_map("[a-c]{1,2}", inner, 0..3).prop_map(|m| Json::Object(m.into_iter().collect())),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn a_json_value_reads_as_written_after_an_overwrite(first in any_json(), second in any_json()) {
        let one = edited(&Field::default(), 1, &first);
        prop_assert_eq!(read(&one.cells()), Some(first.clone()));
        let two = edited(&one, 2, &second);
        prop_assert_eq!(two == one, first == second);
        prop_assert_eq!(read(&two.cells()), Some(second));
    }
}

/// The merged value, and the paths of the lost changes.
fn merged(before: Json, one: Json, other: Json) -> (Json, Vec<String>) {
    let first = edited(&Field::default(), 1, &before);
    let both = edited(&first, 1, &one).joined(&edited(&first, 2, &other));
    let value = read(&both.cells()).unwrap();
    let written_back = edited(&both, 3, &value);
    assert_eq!((read(&written_back.cells()), siblings(&written_back.cells()).len()), (Some(value.clone()), 0));
    (value, siblings(&both.cells()).into_iter().flat_map(|(_, it)| it.lost).map(|lost| lost.path).collect())
}

#[test]
fn exactly_the_lost_changes_are_listed() {
    for row in [
        json!([{"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 1, "b": 2}, []]),
        json!([{"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 2}, []]),
        json!([{"o": {"a": 1, "b": 1}}, {}, {"o": {"a": 1}}, []]),
        json!([{}, {"o": {"l": [1]}}, {"o": {"l": [1]}, "b": 1}, []]),
        json!([[1, 2, 3], [2, 3], [1, 2, 4, 5], []]),
        json!([{"a": 1, "b": 1}, {"a": 2, "b": 2}, {"a": 3, "b": 1}, ["a"]]),
        json!([{"o": {"a": 1, "b": 1}}, {}, {"o": {"a": 1, "b": 2}}, ["o.b"]]),
        json!([{"a": 1}, {}, {"a": 2}, ["a"]]),
        json!([{"o": {"a": 1}}, {"o": 0}, {"o": {"a": 2}}, ["o.a"]]),
        json!([[1, 2], [1], [1, 3], ["[1]"]]),
        json!([[0, 5, 7], [5, 5, 7], [7, 5, 7], ["[0]"]]),
        json!([[], [{"id": 1, "v": 1}], [{"id": 1, "v": 2}], ["[id=1].v"]]),
        json!([1, 2, 3, ["."]]),
    ] {
        assert_eq!(json!(merged(row[0].clone(), row[1].clone(), row[2].clone()).1), row[3], "{row}");
    }
}

#[test]
fn an_element_with_a_name_exists_once_unless_a_writer_repeats_it() {
    let a = json!({"name": "a"});
    let b = json!({"name": "b"});
    assert_eq!(merged(json!([1]), json!([1, a]), json!([b, 1, a])), (json!([b, 1, a]), vec![]));
    assert_eq!(merged(json!([1]), json!([1, a, a]), json!([b, 1])), (json!([b, 1, a, a]), vec![]));
    let first = edited(&Field::default(), 1, &json!([a, b]));
    let renamed = |n: u8| {
        let path = vec![n.to_string(), "name".to_owned()];
        first.after(
            n,
            edit(
                &first.cells(),
                replica(n),
                operations(&[JsonEdit { path, ..step(0, Some(json!("c")), false) }], false),
            ),
        )
    };
    assert_eq!(read(&renamed(0).joined(&renamed(1)).cells()), Some(json!([{"name": "c"}])));
}

#[test]
fn an_element_that_both_sides_replace_has_one_of_the_values() {
    let (value, _) = merged(json!(["-p", "80"]), json!(["-p", "81"]), json!(["-p", "82"]));
    assert!(value == json!(["-p", "81"]) || value == json!(["-p", "82"]), "{value}");
}

#[test]
fn a_move_changes_only_the_order() {
    let [a, b, c] = [1, 2, 3].map(|id| json!({"id": id}));
    let done = json!({"id": 3, "done": true});
    let beside_move = |other| merged(json!([a, b, c]), json!([c, a, b]), other);
    assert_eq!(beside_move(json!([a, b])), (json!([a, b]), vec![]));
    assert_eq!(beside_move(json!([a, b, done])), (json!([done, a, b]), vec![]));
    assert_eq!(beside_move(json!([done, a, b])), (json!([done, a, b]), vec![]));
}

#[test]
fn sorting_elements_without_names_undoes_no_removal() {
    for unsorted in [json!([4, 3, 2, 1]), json!(["d", "a", "c", "b"]), json!([{"n": 2}, {"n": 3}, {"n": 1}])] {
        let sorted = |list: &[Json]| {
            let mut list = list.to_vec();
            list.sort_by_key(Json::to_string);
            json!(list)
        };
        let all = unsorted.as_array().unwrap();
        for removed in 0..all.len() {
            let rest = [&all[..removed], &all[removed + 1..]].concat();
            assert_eq!(merged(unsorted.clone(), sorted(all), json!(rest)), (sorted(&rest), vec![]));
        }
    }
}

#[test]
fn a_move_and_a_new_order_both_write_a_pointer() {
    let first = edited(&Field::default(), 1, &json!([{"id": 1}, {"id": 2}]));
    let cells = first.cells();
    let patched = edit(&cells, replica(1), operations(&moving(0, 1, json!({"id": 1})), true));
    for draft in [patched, set(&cells, replica(1), &json!([{"id": 2}, {"id": 1}]))] {
        let document = AutoCommit::load(first.after(1, draft).cells().snapshots.live[0].value).unwrap();
        assert!(document.length(ROOT) > 1, "the root names the list with the pointer");
    }
}

fn operations(edits: &[JsonEdit], rewrites: bool) -> JsonWrite<'_> {
    JsonWrite { edits, rewrites, ..JsonWrite::default() }
}

fn step(index: usize, value: Option<Json>, inserts: bool) -> JsonEdit {
    JsonEdit { path: vec![index.to_string()], value, inserts, begins_move: false }
}

fn moving(from: usize, to: usize, value: Json) -> Vec<JsonEdit> {
    vec![JsonEdit { begins_move: true, ..step(from, None, true) }, step(to, Some(value), true)]
}

fn any_list() -> impl Strategy<Value = Vec<Json>> {
    let element =
        (0..3, 0..5, 0..2).prop_map(|(kind, id, v)| if kind == 0 { json!(id) } else { json!({"id": id, "v": v}) });
    prop::collection::vec(element, 1..7)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn a_list_reads_as_written_after_moves(
        rounds in prop::collection::vec((any_list(), 0..7usize, 0..7usize, 0..4usize), 1..5),
    ) {
        let mut field = Field::default();
        for (mut list, from, to, then) in rounds {
            field = edited(&field, 1, &json!(list));
            prop_assert_eq!(read(&field.cells()), Some(json!(list)));
            let from = from % list.len();
            let to = to % list.len();
            let moved = list.remove(from);
            list.insert(to, moved.clone());
            let value = [None, Some(moved.clone()), Some(json!(9)), Some(json!(9))][then].clone();
            let inserts = then == 3;
            list.splice(to..to + usize::from(!inserts), value.clone());
            let edits = [moving(from, to, moved), vec![step(to, value, inserts)]].concat();
            let draft = edit(&field.cells(), replica(1), operations(&edits, true));
            field = field.after(1, draft);
            prop_assert_eq!(read(&field.cells()), Some(json!(list)));
        }
    }
}

/// Puts `new` at a path, or removes the member, as a merge patch does that reads only this path.
fn patch_within(cells: &AutomergeCells<'_>, path: &[&str], new: &Json) -> Result<EditDraft, EditError> {
    let paths = PathSet::from_iter([Vec::from_iter(path.iter().map(|name| name.to_string()))]);
    let mut value = read_within(cells, &paths).unwrap();
    json_patch::merge(&mut value, &merge_patch(path, new));
    edit(cells, replica(1), JsonWrite { value: Some(&value), within: Some(&paths), ..JsonWrite::default() })
}

fn merge_patch(path: &[&str], new: &Json) -> Json {
    path.iter().rev().fold(new.clone(), |inner, name| json!({ *name: inner }))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn a_write_of_an_excerpt_stores_the_same_as_a_write_of_the_whole_value(
        is_gate_open in any::<bool>(),
        patches in prop::collection::vec(
            (prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 1..4), any_json()),
            1..12,
        ),
    ) {
        let mut expected = json!({"a": {"a": {"b": 1, "c": [1]}, "b": 2}, "b": [1, 2]});
        let mut field = edited(&Field::default(), 1, &expected);
        for (path, new) in patches {
            json_patch::merge(&mut expected, &merge_patch(&path, &new));
            let cells = AutomergeCells { rules: HistoryRules { is_gate_open, ..Default::default() }, ..field.cells() };
            let of_whole = set(&cells, replica(1), &expected);
            // This one comes last, so that the cache has its result.
            let of_excerpt = patch_within(&cells, &path, &new);
            prop_assert_eq!(&of_excerpt, &of_whole);
            drop(cells);
            field = field.after(1, of_excerpt);
            prop_assert_eq!(read(&field.cells()), Some(expected.clone()));
            prop_assert_eq!(load::<JsonContent>(&field.cells()), Some(expected.clone()));
        }
    }
}

#[test]
fn an_edit_of_one_key_neither_reads_nor_copies_the_others() {
    let hosts: Json = (0..100).map(|n| (format!("host-{n}"), json!(n))).collect();
    let mut field = edited(&Field::default(), 1, &json!({ "hosts": hosts }));
    let content = |field: &Field| collaborative::content::<JsonContent>(&field.cells()).unwrap();
    let first = content(&field);
    for (name, new) in [("host-7", json!("seven")), ("host-8", json!(null)), ("host-new", json!({"disks": [1]}))] {
        let draft = patch_within(&field.cells(), &["hosts", name], &new);
        field = field.after(1, draft);
        assert!(content(&field).shares_base_with(&first), "{name}");
    }
    let paths = ["host-7", "host-8", "host-9"].map(|name| vec!["hosts".to_owned(), name.to_owned()]);
    let excerpt = read_within(&field.cells(), &paths.into_iter().collect());
    assert_eq!(excerpt, Some(json!({"hosts": {"host-7": "seven", "host-9": 9}})));
}

/// A host that is cut off while the gate opens goes on as before.
#[test]
fn equal_writes_on_both_sides_of_the_gate_count_once() {
    let first = edited(&Field::default(), 1, &json!({"ports": [1, 2], "name": "a"}));
    let write = |n: u8, is_gate_open: bool, patches: bool| {
        let mut field = first.clone();
        let mut value = read(&field.cells()).unwrap();
        for (key, new) in [("name", json!(null)), ("ports", json!([1, 2, 3])), ("disk", json!({"sizes": [4]}))] {
            json_patch::merge(&mut value, &json!({ key: new }));
            let cells = AutomergeCells { rules: HistoryRules { is_gate_open, ..Default::default() }, ..field.cells() };
            let draft = if patches { patch_within(&cells, &[key], &new) } else { set(&cells, replica(n), &value) };
            drop(cells);
            field = field.after(n, draft);
        }
        field
    };
    for (open_patches, closed_patches) in [(false, false), (false, true), (true, false), (true, true)] {
        let merged = write(2, true, open_patches).joined(&write(3, false, closed_patches));
        assert_eq!(read(&merged.cells()), Some(json!({"ports": [1, 2, 3], "disk": {"sizes": [4]}})));
        assert!(siblings(&merged.cells()).is_empty());
    }
}
