use serde_json::json;

use super::*;
use crate::conflict::detect::{Conflict, conflicts_within};
use crate::conflict::sample::sample_siblings;
use crate::crdt::NoBase;
use crate::document::rule::Severity;

/// A document in which `field` has these siblings, the newest first.
fn contested(field: &str, base: Option<Json>, values: &[Json]) -> DocumentView {
    DocumentView {
        fields: [(field.to_owned(), values[0].clone())].into_iter().collect(),
        siblings: [(field.to_owned(), sample_siblings(values, base.as_ref()))].into(),
        ..DocumentView::default()
    }
}

fn in_force() -> ResolutionContext<'static> {
    static NONE: std::sync::LazyLock<(Policies, CustomResolvers)> = std::sync::LazyLock::new(Default::default);
    ResolutionContext { policies: &NONE.0, custom_resolvers: &NONE.1, advisor: None, budget: None, escalations: None }
}

fn detector(schema: &str) -> ConflictDetector {
    ConflictDetector::new(&Arc::new(Schema::parse(schema).unwrap()))
}

#[track_caller]
fn settled(resolver: &str, base: Option<Json>, values: &[Json]) -> Json {
    let mut view = contested("f", base, values);
    let outcome = detector(&format!("[fields.f]\ntype = \"contested\"\nresolver = {resolver}")).resolve_registers(
        "things/1",
        &mut view,
        in_force(),
    );
    assert!(outcome[0].verdict.value().is_some(), "{:?}", outcome[0].verdict);
    view.fields["f"].clone()
}

#[track_caller]
fn verdict(resolver: &str, values: &[Json]) -> Verdict {
    let detector = detector(&format!("[fields.f]\ntype = \"contested\"\nresolver = {resolver}"));
    let mut view = contested("f", None, values);
    detector.resolve_registers("things/1", &mut view, in_force()).remove(0).verdict
}

#[test]
fn the_plain_resolvers_choose_by_time_and_by_value() {
    let values = [json!(3), json!(9), json!(5)];
    assert_eq!(settled("\"last_writer\"", None, &values), json!(3));
    assert_eq!(settled("\"first_writer\"", None, &values), json!(5));
    assert_eq!(settled("\"max\"", None, &values), json!(9));
    assert_eq!(settled("\"min\"", None, &values), json!(3));
    assert_eq!(settled("\"keep_all\"", None, &values), json!([3, 9, 5]));
    assert_eq!(settled("\"keep_all\"", None, &[json!(3), json!(9), json!(3)]), json!([3, 9]));
    assert_eq!(settled("\"keep_all\"", None, &[json!(3), json!(3)]), json!(3));
}

#[test]
fn max_and_min_combine_objects_key_by_key() {
    let sizes = [json!({"cpus": 4, "memory": {"mb": 8192}, "os": "a"}), json!({"cpus": 16, "memory": {"mb": 512}})];
    assert_eq!(settled("\"max\"", None, &sizes), json!({"cpus": 16, "memory": {"mb": 8192}, "os": "a"}));
    assert_eq!(settled("\"min\"", None, &sizes), json!({"cpus": 4, "memory": {"mb": 512}, "os": "a"}));
    assert_eq!(settled("\"min\"", None, &[Json::Null, json!(2.5), json!(10)]), json!(2.5));
    assert_eq!(settled("\"max\"", None, &[json!("2026-09-30"), json!("2026-10-01")]), json!("2026-10-01"));
}

#[test]
fn a_resolver_refuses_a_shape_that_it_would_have_to_guess_about() {
    let bounded = "\"max\"\n[[rules]]\nname = \"r\"\nclass = \"invariant\"\ncheck = \"doc.f.a + doc.f.b < 10\"";
    for (resolver, values, reason) in [
        ("\"max\"", [json!([4]), json!([16])], "no order"),
        ("\"max\"", [json!("4"), json!(16)], "no order"),
        ("\"max\"", [json!("4Gi"), json!("16Gi")], "different lengths"),
        ("\"max\"", [json!("-5"), json!("-3")], "negative"),
        ("\"min\"", [json!({"n": 2, "unit": "GiB"}), json!({"n": 512, "unit": "MiB"})], "`unit`"),
        (bounded, [json!({"a": 8, "b": 1}), json!({"a": 1, "b": 8})], "< 10"),
        ("\"union\"", [json!({"a": 1}), json!({"b": 2})], "`deep_merge`"),
        ("\"prioritize\"\nby = [\"confidence\"]", [json!({"confidence": 0.1}), json!({"confidence": "0.9"})], "number"),
    ] {
        let verdict = verdict(resolver, &values);
        assert!(matches!(&verdict, Verdict::Unable(cause) if cause.contains(reason)), "{values:?}: {verdict:?}");
    }
}

#[test]
fn priority_chooses_by_its_order_before_time() {
    let order = "\"priority\"\norder = [\"running\", \"paused\", \"stopped\"]";
    assert_eq!(settled(order, None, &[json!("stopped"), json!("paused"), json!("running")]), json!("running"));
    assert_eq!(settled(order, None, &[json!("unknown"), json!("stopped")]), json!("stopped"));
    assert_eq!(settled(order, None, &[json!("newer"), json!("older")]), json!("newer"));
}

#[test]
fn prioritize_applies_its_criteria_in_order() {
    let by = "\"prioritize\"\nby = [\"confidence\", \"sources\", \"recency\"]";
    let fact = |claim: &str, confidence: f64, sources: Json| json!({"says": claim, "confidence": confidence, "sources": sources});
    let values = [fact("a", 0.5, json!(["x"])), fact("b", 0.9, json!(["x"])), fact("c", 0.9, json!(["x", "y"]))];
    assert_eq!(settled(by, None, &values)["says"], "c");
    let sources = "\"prioritize\"\nby = [\"sources\"]";
    assert_eq!(settled(sources, None, &[json!(1), json!(2), json!(2)]), json!(2), "two nodes wrote it");
    assert_eq!(settled("\"prioritize\"", None, &[json!(1), json!(2)]), json!(1), "recency by default");
}

#[test]
fn union_and_deep_merge_keep_what_either_side_has() {
    assert_eq!(settled("\"union\"", None, &[json!(["b", "a"]), json!(["c", "a"])]), json!(["a", "b", "c"]));
    assert_eq!(settled("\"union\"", None, &[json!(2), json!([1])]), json!([1, 2]));
    let newer = json!({"a": 1, "in": {"x": 1}});
    let older = json!({"a": 2, "b": 3, "in": {"y": 2}});
    assert_eq!(settled("\"deep_merge\"", None, &[newer, older]), json!({"a": 1, "b": 3, "in": {"x": 1, "y": 2}}));
}

#[test]
fn three_way_keeps_both_changes_and_names_the_one_that_lost() {
    let base = json!({"image": "web:1", "replicas": 2, "ports": [{"name": "http", "port": 80}]});
    let mut scaled = base.clone();
    let mut upgraded = base.clone();
    scaled["replicas"] = json!(5);
    scaled["image"] = json!("web:0");
    upgraded["image"] = json!("web:2");
    let rules = "\"three_way\"\nmerge = { strategies = { replicas = \"max\" } }";
    let detector = detector(&format!("[fields.f]\ntype = \"contested\"\nresolver = {rules}"));
    let mut view = contested("f", Some(base.clone()), &[upgraded, scaled]);
    let outcome = detector.resolve_registers("things/1", &mut view, in_force()).remove(0).verdict;
    let Verdict::Merged(_, lost) = outcome else { panic!("{outcome:?}") };
    assert_eq!((view.fields["f"]["image"].clone(), view.fields["f"]["replicas"].clone()), (json!("web:2"), json!(5)));
    assert_eq!((lost[0].path.as_str(), &lost[0].lost), ("image", &Some(json!("web:0"))));
    assert!(matches!(verdict("\"three_way\"", &[json!(1), json!(2)]), Verdict::Unable(_)), "it needs a base");
    let wrong =
        Schema::parse("[fields.f]\ntype = \"contested\"\nresolver = \"three_way\"\nmerge = { lists = 3 }").unwrap();
    assert!(ConflictDetector::check_expressions(&wrong).unwrap_err().to_string().starts_with("field `f`: "));
}

#[test]
fn a_resolver_tried_by_name_uses_the_schema_settings_and_no_fallback() {
    let detector = detector(
        "[fields.f]\ntype = \"contested\"\nresolver = \"priority\"\norder = [3]\nfallback = [\"max\"]\n\
             [[rules]]\nname = \"small\"\nclass = \"invariant\"\ncheck = \"doc.f < 5\"",
    );
    let view = contested("f", None, &[json!(9), json!(3), json!(4)]);
    let tried = |resolver| detector.try_resolver("things/1", "f", &view, resolver, in_force());
    assert_eq!(tried(Resolver::Priority), Verdict::Settled(json!(3)));
    assert_eq!(tried(Resolver::Rollback), Verdict::Settled(json!(3)), "rollback checks the invariants");
    let Verdict::Unable(cause) = tried(Resolver::Expr) else { panic!("there is no expression") };
    assert!(cause.contains("needs `expr`"), "{cause}");
    assert!(matches!(tried(Resolver::ThreeWay), Verdict::Unable(_)), "no fallback is tried");
}

#[test]
fn discard_restores_the_base_and_fails_without_a_base() {
    assert_eq!(settled("\"discard\"", Some(json!("before")), &[json!("a"), json!("b")]), json!("before"));
    assert!(matches!(verdict("\"discard\"", &[json!(1), json!(2)]), Verdict::Unable(_)));
    let with_fallback = "\"discard\"\nfallback = [\"max\"]";
    assert_eq!(settled(with_fallback, None, &[json!(1), json!(2)]), json!(2));
}

#[test]
fn text_keeps_both_edits() {
    let merged = settled("\"text\"", Some(json!("the fox")), &[json!("the quick fox"), json!("the fox jumps")]);
    assert_eq!(merged, json!("the quick fox jumps"));
}

#[test]
fn rollback_takes_the_newest_value_that_keeps_the_invariants() {
    let rule = "\"rollback\"\n[[rules]]\nname = \"small\"\nclass = \"invariant\"\ncheck = \"doc.f < 10\"";
    assert_eq!(settled(rule, Some(json!(1)), &[json!(50), json!(7)]), json!(7));
    assert_eq!(settled(rule, Some(json!(1)), &[json!(50), json!(70)]), json!(1));
    assert!(matches!(verdict(rule, &[json!(50), json!(70)]), Verdict::Unable(cause) if cause.contains("doc.f < 10")));
}

#[test]
fn a_broken_invariant_on_another_field_does_not_block_a_merge() {
    let schema = |check: &str| {
        let field = "[fields.f]\ntype = \"contested\"\nresolver = \"deep_merge\"";
        format!("{field}\n[[rules]]\nname = \"r\"\nclass = \"invariant\"\ncheck = \"{check}\"")
    };
    let merged = |check: &str| {
        let mut view = contested("f", None, &[json!({"a": 1}), json!({"b": 2})]);
        view.fields.insert("other".to_owned(), json!(50));
        detector(&schema(check)).resolve_registers("things/1", &mut view, in_force()).remove(0).verdict
    };
    assert!(matches!(merged("doc.other < 10"), Verdict::Merged(..)));
    assert!(matches!(merged("!has(doc.f.a)"), Verdict::Unable(cause) if cause.contains("!has(doc.f.a)")));
}

#[test]
fn a_resolver_error_is_reported_even_if_the_fallback_succeeds() {
    let schema = "[fields.f]\ntype = \"contested\"\nresolver = \"three_way\"\nfallback = [\"max\"]";
    let mut view = contested("f", None, &[json!(1), json!(2)]);
    let outcome = detector(schema).resolve_registers("things/1", &mut view, in_force()).remove(0);
    assert_eq!((outcome.resolver, view.fields["f"].clone()), (Resolver::Max, json!(2)));
    assert!(outcome.errors[0].starts_with("three_way: "), "{:?}", outcome.errors);
}

#[test]
fn an_expression_sees_the_siblings_and_the_document() {
    let sum = "\"expr\"\nexpr = \"siblings[0].value + siblings[1].value - base\"";
    assert_eq!(settled(sum, Some(json!(10)), &[json!(12), json!(15)]), json!(17));
    assert!(matches!(verdict("\"expr\"\nexpr = \"doc.none.deeper\"", &[json!(1), json!(2)]), Verdict::Unable(_)));
}

#[test]
fn a_custom_resolver_fails_until_it_is_registered() {
    let detector = detector("[fields.f]\ntype = \"contested\"\nresolver = \"custom\"\ncustom = \"longest\"");
    let longest = |case: &Case<'_>| {
        let longest = case.values().max_by_key(|value| value.as_str().map_or(0, str::len));
        longest.cloned().ok_or_else(|| "no value".to_owned())
    };
    let mut custom_resolvers = CustomResolvers::default();
    let mut view = contested("f", None, &[json!("ab"), json!("abc")]);
    let outcome = detector.resolve_registers(
        "things/1",
        &mut view.clone(),
        ResolutionContext { custom_resolvers: &custom_resolvers, ..in_force() },
    );
    assert!(matches!(&outcome[0].verdict, Verdict::Unable(cause) if cause.contains("`longest`")));
    custom_resolvers.register("longest", Arc::new(longest));
    detector.resolve_registers(
        "things/1",
        &mut view,
        ResolutionContext { custom_resolvers: &custom_resolvers, ..in_force() },
    );
    assert_eq!(view.fields["f"], "abc");
}

#[test]
fn a_waiting_conflict_shows_the_last_written_value() {
    use super::super::case::WaitsFor;
    assert_eq!(verdict("\"manual\"", &[json!(1), json!(2)]), Verdict::Waits(WaitsFor::Person));
    assert_eq!(verdict("\"vote\"", &[json!(1), json!(2)]), Verdict::Waits(WaitsFor::Voters));
    let mut view = contested("f", None, &[json!("last"), json!("first")]);
    detector("[fields.f]\ntype = \"contested\"\nresolver = \"manual\"").resolve_registers("t/1", &mut view, in_force());
    assert_eq!(view.fields["f"], "last");
}

#[test]
fn a_key_of_a_map_follows_its_maps_resolver() {
    let mut view = contested("by.k", None, &[json!(1), json!(2)]);
    view.fields = [("by".to_owned(), json!({"k": 1, "other": 5}))].into_iter().collect();
    let detector = detector("[fields.by]\ntype = \"map\"\nresolver = \"max\"");
    detector.resolve_registers("things/1", &mut view, in_force());
    assert_eq!(view.fields["by"], json!({"k": 2, "other": 5}));
}

#[test]
fn a_parse_error_names_the_rule_or_field() {
    let schema = Schema::parse("[[rules]]\nname = \"r\"\ncheck = \"doc. <\"").unwrap();
    assert!(ConflictDetector::check_expressions(&schema).unwrap_err().to_string().starts_with("rule `r`: line 1"));
    let schema = Schema::parse("[fields.f]\ntype = \"contested\"\nresolver = \"expr\"\nexpr = \"(\"").unwrap();
    assert!(ConflictDetector::check_expressions(&schema).unwrap_err().to_string().starts_with("field `f`: "));
}

/// The conflicts of a field with these siblings and this base.
fn listed(resolver: &str, base: Result<Json, NoBase>, values: &[Json]) -> Vec<Conflict> {
    let detector = detector(&format!("[fields.f]\ntype = \"contested\"\nresolver = {resolver}"));
    let mut view = contested("f", base.clone().ok(), values);
    view.siblings.values_mut().flatten().for_each(|sibling| sibling.no_base = base.clone().err());
    let settlements = detector.resolve_registers("things/1", &mut view, in_force());
    conflicts_within("things/1", &view, &settlements, &detector, &StepBudget::default())
}

#[test]
fn a_fallback_for_an_unknown_base_is_a_warning_with_a_cause() {
    for resolver in ["'three_way'", "'discard'", "'text'", "'expr'\nexpr = 'base == null ? 2 : 7'"] {
        let resolver = format!("{resolver}\nfallback = ['max']");
        let conflict = |reason| listed(&resolver, Err(reason), &[json!(1), json!(2)]).remove(0);
        let unknown = conflict(NoBase::Forgotten);
        assert_eq!((unknown.resolver, unknown.severity), (Some("max"), Severity::Warning), "{resolver}");
        assert!(unknown.cause.unwrap().contains("the base is unknown"));
        let created = conflict(NoBase::Independent);
        assert_eq!((created.severity, created.resolver == Some("expr")), (Severity::Info, resolver.contains("expr")));
    }
}

#[test]
fn equal_siblings_are_a_conflict_if_their_changes_add_up() {
    let sum = "'three_way'\nmerge = { default = 'sum_of_changes' }";
    let values = [json!(99), json!(99)];
    assert_eq!(listed(sum, Ok(json!(100)), &values)[0].value, Some(json!(98)));
    assert!(listed(sum, Err(NoBase::Ambiguous), &values)[0].status.waits());
    assert_eq!(listed(sum, Err(NoBase::Independent), &values), []);
    assert_eq!(listed("'three_way'", Ok(json!(100)), &values), []);
}

#[test]
fn policies_and_merge_rules_refuse_toml_that_nests_too_deeply() {
    let key = vec!["a"; 79].join(".");
    let text = format!("{}{key}=1{}", format!("{key}={{").repeat(79), "}".repeat(79));
    let errors = [
        crate::conflict::parse_policy(&text).unwrap_err().to_string(),
        MergeRules::parse(&text).unwrap_err().to_string(),
    ];
    assert!(errors.iter().all(|error| error.contains("deeper than 100 levels")), "{errors:?}");
}
