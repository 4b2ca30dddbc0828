use std::collections::BTreeMap;

use proptest::prelude::*;
use serde_json::{Map, Value as Json, json};

use super::condition::Condition;
use super::*;
use crate::document::settings::EXPRESSION_BYTES_MAX;

fn test(filter: &str, document: &Json) -> Result<bool, UndecidedReason> {
    Filter::parse(filter).unwrap().test(&("vm-1", document.as_object().unwrap()))
}

#[test]
fn missing_fields_types_and_names_mean_what_the_manual_says() {
    let vm = json!({"host": "ash", "cpu": 4, "on": true, "tags": ["a"], "labels": {"env": "x"}, "a-b": 1, "id": 7});
    for filter in [
        "host == 'ash' && cpu > 3.5 && cpu == 4.0 && 5 > cpu && cpu > -1 && on",
        "gone == null && gone != 'ash' && !(gone in ['ash']) && labels.gone.deeper == null && cpu.x == null",
        "cpu != '4' && 'a' in tags && 'env' in labels && labels['env'] == 'x'",
        "id == 'vm-1' && doc.id == 7 && doc['a-b'] == 1 && has(doc.host) && !has(labels.gone)",
        "gone > 1 || on",
        "!(gone > 1 && !on)",
        "id.startsWith('vm-') && tags.exists(host, host == 'a') && cpu * 2 == 8 && tags[0] == 'a'",
    ] {
        assert_eq!(test(filter, &vm), Ok(true), "{filter}");
    }
    for filter in ["gone > 1", "!(gone > 1)", "!gone", "gone.startsWith('a')", "'a' in gone"] {
        assert_eq!(test(filter, &vm), Err(UndecidedReason::Null), "{filter}");
    }
    for filter in ["host > 1", "!(host > 1)", "cpu", "cpu / 0 == 1", "cpu + 1"] {
        assert!(matches!(test(filter, &vm), Err(UndecidedReason::Failed(_))), "{filter}");
    }
    let costly = test("l.all(a, l.all(b, a != gone))", &json!({"l": vec![0; 2_000]}));
    assert!(matches!(&costly, Err(UndecidedReason::Failed(cause)) if cause.contains("could take")), "{costly:?}");
}

#[test]
fn an_error_names_its_place() {
    for (filter, column, words) in [
        ("host = 'ash'", 6, "compare with `==`"),
        ("host == 'é' && cpu >", 21, "ends too early"),
        ("host == 'ash", 9, "closing quote"),
        ("on and cpu > 1", 4, "unexpected `and`"),
        ("on &&\n host.begins('a')", 13, "no function `begins`"),
        ("size(doc) > 1", 6, "needs a field"),
        (" ", 1, "empty"),
    ] {
        let error = Filter::parse(filter).unwrap_err();
        assert!(error.column == column && error.cause.contains(words), "{filter}: {error}");
    }
    let filter = Filter::parse("doc.a == 'é' && hots.x == 1 && l.all(v, v > 1)").unwrap();
    assert_eq!(filter.mentions().iter().map(|mention| &mention.field).collect::<Vec<_>>(), ["hots", "l"]);
    let error =
        filter.mentions()[0].unknown_field_error(filter.text()).with_fields(["l".into(), "host".into()]).to_string();
    assert!(error.starts_with("column 17: no document has the field `hots`"), "{error}");
    assert!(error.ends_with(&format!("\n  {}^\nfields: host, l", " ".repeat(16))), "{error}");
}

#[test]
fn a_long_filter_gets_no_more_time_and_reads_each_field_once() {
    struct Counted(std::cell::Cell<usize>);
    impl FieldSource for Counted {
        fn id(&self) -> &str {
            "a"
        }
        fn field(&self, _: &str) -> Option<std::borrow::Cow<'_, Json>> {
            self.0.set(self.0.get() + 1);
            Some(std::borrow::Cow::Owned(json!(vec![0; 200])))
        }
    }
    let test = |parts: usize| {
        let filter = Filter::parse(&vec!["l.exists(a, l.exists(b, true))"; parts].join("&&")).unwrap();
        let document = Counted(0.into());
        (filter.test(&document), document.0.get())
    };
    assert_eq!(test(1), (Ok(true), 1));
    assert!(matches!(test(30), (Err(UndecidedReason::Failed(cause)), 1) if cause.contains("could take")));
}

#[test]
fn a_habit_of_another_language_gets_its_translation() {
    for (filter, words) in [
        ("a == 1 AND b == 2", "write `&&`"),
        ("a == 1 & b == 2", "write `&&`"),
        ("a == 1 or b == 2", "write `||`"),
        ("not a", "write `!`"),
        ("a not in [1]", "write `!`"),
        ("a <> 1", "write `!=`"),
        ("a IS NULL", "a == null"),
        ("a in ('x', 'y')", "write a list"),
        ("a LIKE 'x%'", "startsWith"),
        ("a =~ 'x'", "startsWith"),
        ("a.matches('x')", "no regular expressions. Use `startsWith`"),
        ("timestamp(a) > now()", "no type for times"),
        ("len(a) > 1", "write size("),
        ("a.exists(t)", "as in tags.exists(t, "),
        ("a > 1GB", "without a unit"),
        ("a == “x”", "straight quotes"),
        ("a > 1 ORDER BY a", "only the condition"),
    ] {
        let error = Filter::parse(filter).unwrap_err();
        assert!(error.cause.contains(words), "{filter}: {error}");
    }
    for (text, words) in [("a == ash", "in quotes"), ("a in [ash]", "in quotes"), ("a == None", "`null`")] {
        let error = Filter::parse(text).unwrap().mentions()[1].unknown_field_error(text);
        assert!(error.cause.contains(words), "{error}");
    }
    for (text, words) in [("a DESC", "minus"), ("a:desc", "minus"), ("*", "all fields")] {
        let error = Column::parse_list(text).unwrap()[0].mention.as_ref().unwrap().unknown_field_error(text);
        assert!(error.cause.contains(words), "{error}");
    }
}

#[test]
fn a_comparison_is_a_mistake_if_its_field_only_has_other_types() {
    let documents = [json!({"n": 1, "s": "a", "l": ["a"], "mixed": 1}), json!({"n": 2, "mixed": "a"})];
    let mistake = |text: &str| {
        let filter = Filter::parse(text).unwrap();
        let mut check = filter.type_check();
        documents.iter().for_each(|fields| check.observe(&("a", fields.as_object().unwrap())));
        check.into_mismatch()
    };
    for (text, words) in [
        ("s == 'b' && n == '1'", "`n` is a number, but the filter compares it with a string: remove the quotes"),
        ("!(s in [1, null])", "put the value in quotes"),
        ("n > '1'", "`n` is a number"),
        ("l == 'a'", "with `in`"),
        ("l.length > 0", "`l` is a list, so it has no member `length`"),
    ] {
        assert!(mistake(text).is_some_and(|cause| cause.contains(words)), "{text}: {:?}", mistake(text));
    }
    assert_eq!(mistake("n == 1.5 && n in ['a', 7] && s == null && mixed == 'b' && gone.x == 1"), None);
}

#[test]
fn a_list_of_columns_has_directions_and_any_names() {
    let columns = Column::parse_list("-a-b, labels.env,id,doc['x,y']").unwrap();
    let paths: Vec<_> = columns.iter().map(|column| (column.path.to_string(), column.descending)).collect();
    assert_eq!(
        paths,
        [("a-b", true), ("labels.env", false), ("id", false), ("doc[\"x,y\"]", false)].map(|(a, b)| (a.into(), b))
    );
    assert_eq!(Column::parse_list("a,,b").unwrap_err().column, 3);
    let member = Column::parse_list("labels['a.b/c']").unwrap().remove(0);
    assert_eq!((member.path.to_string(), member.mention.unwrap().field), ("labels[\"a.b/c\"]".into(), "labels".into()));
}

#[test]
fn an_unknown_name_in_the_place_of_a_value_may_lack_quotes() {
    let filter = Filter::parse("host == ash-1").unwrap();
    let errors = filter.mentions().iter().map(|mention| mention.unknown_field_error(filter.text()).to_string());
    assert_eq!(Vec::from_iter(errors.map(|error| error.contains("in quotes"))), [false, true]);
}

/// Tests run on stacks of 2 MiB, like the node's threads.
#[test]
fn the_longest_and_deepest_filters_do_not_overflow_the_stack() {
    for (start, link) in [("a", "+a"), ("a", "||a"), ("a", ".a"), ("a", "[0]"), ("a", "<a"), ("", "!"), ("", "(")] {
        for bytes in [EXPRESSION_BYTES_MAX, FILTER_BYTES_MAX] {
            let text = format!("{start}{}", link.repeat((bytes - start.len()) / link.len()));
            let _ = Filter::parse(&text).map(|filter| filter.matches("", &Map::new()));
        }
    }
    // The brackets in the strings hide the real depth from a simple count.
    assert!(Filter::parse(&format!("{}1{}", "[']',".repeat(150), "]".repeat(150))).is_err());
    assert!(Filter::parse(&"a".repeat(FILTER_BYTES_MAX + 1)).unwrap_err().cause.contains("at most 16384"));
}

#[test]
fn only_literals_make_a_filter_long() {
    let ids = Vec::from_iter((0..500).map(|n| format!("[{n}]?(a-\"b\"\\\n)")));
    let filter = Filter::parse(&format!("id in {} && n in {:?}", json!(ids), Vec::from_iter(-50..50))).unwrap();
    let fields = Map::from_iter([("n".to_owned(), json!(-7))]);
    assert!(filter.matches(&ids[321], &fields) && !filter.matches("other", &fields));
    assert_eq!(filter.ids(), Some(ids.iter().map(String::as_str).collect()));

    // In each of these, the parser would not take the operators as part of a string.
    let chain = "+a".repeat(1_000);
    for start in ["a", "a ='", "a &'", r"r'\'", "a //'\n", "`'`", "\"\"\"\"a\"\"\"", r"'\q", "'\n", "[1,1"] {
        let error = Filter::parse(&format!("{start}{chain}'")).unwrap_err();
        assert!(error.cause.contains("besides its strings"), "{start}: {}", error.cause);
    }
}

#[test]
fn a_filter_with_many_reads_still_knows_the_shorthands() {
    let fields = Map::from_iter([("size".to_owned(), json!({"cpus": 2}))]);
    let filter = Filter::parse(&["cpus == 2"; 8].join(" && ")).unwrap();
    assert_eq!(filter.test(&("vms", "a", &fields)), Ok(true));
}

fn scalar() -> impl Strategy<Value = Json> {
    let long = |end: &str| json!("x".repeat(KEY_TEXT_BYTES_MAX) + end);
    let mut values = vec![long(""), long("a"), long("b"), json!(u64::MAX), json!(i64::MAX), json!(1e300)];
    let more = json!([
        null,
        true,
        false,
        -1,
        0,
        -0.0,
        1,
        1.0,
        1.5,
        -2.5,
        "",
        "a",
        "a\0",
        "ab",
        "abcdefghijklm",
        "abcdefghijklmn",
        "1",
        "é"
    ]);
    values.extend(more.as_array().unwrap().iter().cloned());
    values.extend([json!(1i64 << 53), json!((1i64 << 53) + 1), json!((1i64 << 53) as f64)]);
    prop::sample::select(values)
}

fn value() -> impl Strategy<Value = Json> {
    prop_oneof![
        4 => scalar(),
        1 => prop::collection::vec(scalar(), 0..3).prop_map(Json::from),
        1 => scalar().prop_map(|inner| json!({"a": inner})),
    ]
}

fn filter() -> impl Strategy<Value = String> {
    let path = || prop::sample::select(vec!["a", "a", "a", "b", "b.a", "doc['a']", "id"]);
    let literal = || scalar().prop_map(|value| if value == u64::MAX { format!("{value}u") } else { value.to_string() });
    let operator = || prop::sample::select(vec!["==", "!=", "<", "<=", ">", ">="]);
    let leaf = prop_oneof![
        4 => (path(), operator(), literal()).prop_map(|(path, operator, literal)| format!("{path} {operator} {literal}")),
        2 => (path(), operator(), literal()).prop_map(|(path, operator, literal)| format!("{literal} {operator} {path}")),
        1 => (path(), prop::collection::vec(literal(), 0..3)).prop_map(|(a, all)| format!("{a} in [{}]", all.join(","))),
        1 => (path(), literal()).prop_map(|(path, literal)| format!("{literal} in {path}")),
        1 => prop::sample::select(vec!["a", "has(b.a)", "a == b", "size(a) > 0"]).prop_map(str::to_owned),
    ];
    leaf.prop_recursive(3, 6, 2, |inner| {
        prop_oneof![
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a} && {b})")),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("({a} || {b})")),
            inner.prop_map(|a| format!("!({a})")),
        ]
    })
}

proptest! {
    #[test]
    fn native_evaluation_and_indexes_agree_with_cel(
        text in filter().prop_filter("too long", |text| text.len() <= FILTER_BYTES_MAX),
        documents in prop::collection::vec(prop::collection::btree_map("[ab]", value(), 0..3), 40),
    ) {
        let native = Filter::parse(&text).unwrap();
        let cel = Filter::parse_with(&text, Condition::interpreted).unwrap();
        let path = FieldPath::parse("a").unwrap();
        for fields in documents.into_iter().map(Map::from_iter) {
            let document = ("a", &fields);
            let result = cel.test(&document).ok();
            prop_assert_eq!(native.test(&document).ok(), result, "{:?}", fields);
            let is_found =
                native.ranges(&path).is_none_or(|ranges| ranges.contains(&SortKey::of(&path.read(&document))));
            prop_assert!(is_found || result != Some(true), "an index misses {:?}", fields);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn keys_sort_like_their_values_and_decode_to_them(pairs in prop::collection::vec((scalar(), scalar()), 20)) {
        for (a, b) in pairs {
            let low = SortKey::of(&a);
            let high = SortKey::of(&b);
            let holds = |filter| test(filter, &json!({"a": a, "b": b})) == Ok(true);
            prop_assert!(!holds("a < b") || low < high || low.value().is_none() && low == high, "{} {}", a, b);
            let is_equal = |back: Json| test("a == b", &json!({"a": a, "b": back})) == Ok(true);
            prop_assert!(low.value().is_none_or(is_equal), "{}", a);
        }
    }

    #[test]
    fn an_index_is_a_map_from_documents_to_keys(
        writes in prop::collection::vec((0u32..20, prop::option::of(0i64..6)), 0..100),
    ) {
        let mut index = SecondaryIndex::default();
        let mut model = BTreeMap::new();
        for (document, value) in writes {
            index.set(document * 9, value.map(|value| SortKey::of(&json!(value))));
            model.insert(document * 9, value);
        }
        let ranges = Filter::parse("a > 1 && a <= 3 || a in [5, 3]").unwrap().ranges(&FieldPath::parse("a").unwrap()).unwrap();
        let mut found = index.lookup(&ranges, 20).unwrap();
        found.sort_unstable();
        let expected = model.iter().filter(|(_, value)| matches!(value, Some(2 | 3 | 5))).map(|(document, _)| *document);
        prop_assert_eq!(&found, &expected.collect::<Vec<_>>());
        prop_assert!(model.keys().all(|document| index.may_match(*document, &ranges) == found.contains(document)));
        prop_assert!(found.is_empty() || index.lookup(&ranges, found.len() - 1).is_none());
    }
}
