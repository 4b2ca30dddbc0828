use super::*;

const TOML: &str = "\
[fields.power_state]
type = \"contested\"
resolver = \"first_writer\"

[fields.restarts]
type = \"pncounter\"
overflow = \"error\"

[fields.usage]
type = \"map\"
inner = \"max\"

[fields.heartbeat]
type = \"lww\"
ttl_ms = 15000
";

#[test]
fn indexes_are_checked_and_absent_keys_are_not_written() {
    let schema = Schema::parse("index = [\"host\", \"labels.env\"]\nttl_delete = true").unwrap();
    assert_eq!(Schema::from_json(&schema.to_json().to_string()), Ok(schema));
    assert_eq!(Schema::parse("index = []\nttl_delete = false").unwrap().to_json().to_string(), r#"{"fields":{}}"#);
    let many = format!("{:?}", ["a", "b", "c", "d", "e", "f", "g", "h", "i"]);
    for (index, words) in [(r#"["a", "a"]"#, "twice"), (r#"["a."]"#, "each dot"), (&many, "at most 8")] {
        let error = Schema::parse(&format!("index = {index}")).unwrap_err();
        assert!(error.cause.contains(words), "{error}");
    }
}

#[test]
fn a_user_schema_inherits_undeclared_fields_from_the_built_in_schema() {
    let base = crate::document::builtin("vms").unwrap();
    let text = "[fields.size]\ntype = \"lww\"\n[fields.note]\ntype = \"mv\"\n";
    let own = Schema::parse(text).unwrap().over(base, |_| true);
    let kind = |name: &str| own.field(name).map(|field| field.kind);
    assert_eq!((kind("size"), kind("note")), (Some(FieldKind::Lww), Some(FieldKind::Mv)));
    assert_eq!(kind("migration"), Some(FieldKind::Quorum));
    assert_eq!((own.rules.len(), own.settings.len()), (base.rules.len(), base.settings.len()));
}

#[track_caller]
fn refused(text: &str, line: usize, words: &[&str]) {
    let error = Schema::parse(text).unwrap_err();
    assert_eq!(error.line, line, "{error}");
    words.iter().for_each(|word| assert!(error.cause.contains(word), "{error}"));
}

#[test]
fn toml_and_json_parse_to_the_same_result() {
    let schema = Schema::parse(TOML).unwrap();
    assert_eq!(schema.fields.len(), 4);
    assert_eq!(schema.fields["restarts"].overflow, Overflow::Error);
    assert_eq!(schema.fields["usage"].of_key().unwrap().kind, FieldKind::Max);
    let pretty = serde_json::to_string_pretty(&schema.to_json()).unwrap();
    assert_eq!(Schema::parse(&pretty), Ok(schema));
    assert_eq!(Schema::parse(""), Ok(Schema::default()));
}

#[test]
fn an_error_names_the_line_the_cause_and_the_choices() {
    refused("[fields.a]\ntype = \"countr\"", 2, &["`countr`", "pncounter", "contested"]);
    refused("[fields.a]\ntype = \"lww\"\n\n[fields.b]\ntpye = \"lww\"", 5, &["`tpye`", "`type`"]);
    refused("[fields.a]\ntype = \"contested\"\nresolver = \"dice\"", 3, &["`dice`", "last_writer", "manual"]);
    refused("[fields.a]\nttl_ms = 5", 1, &["type"]);
    refused("[fields.a]\ntype = \"lww\"\ntype = \"lww\"", 3, &["duplicate"]);
    refused("[fields.a]\ntype = lww", 2, &[]);
    refused("[fields.\"a\\n\"]\ntype = \"lww\"", 1, &["control"]);
    refused("{\"fields\": {\n  \"a\": {\"type\": \"countr\"}}}", 2, &["`countr`", "pncounter"]);
    refused("{\"fields\": {\n\"a\": {\"type\": \"lww\"},\n\"a\": {\"type\": \"lww\"}}}", 3, &["twice"]);
    refused("{\"fields\": {},\n\"more\": 1}", 2, &["`more`"]);
    refused("{\"fields\":", 1, &["EOF"]);
}

#[test]
fn a_setting_that_does_not_apply_to_the_type_is_refused() {
    refused("[fields.a]\ntype = \"lww\"\nresolver = \"max\"", 1, &["`resolver`", "contested"]);
    refused("[fields.a]\ntype = \"lww\"\noverflow = \"reset\"", 1, &["`overflow`"]);
    refused("[fields.a]\ntype = \"map\"\ninner = \"map\"", 1, &["keys of a map"]);
    refused("[fields.a]\ntype = \"lww\"\nttl_ms = 0", 1, &["ttl_ms"]);
}

#[test]
fn an_error_names_the_field_and_its_line() {
    let before = "[fields.a]\ntype = \"lww\"\n\n";
    let needs = "type = \"contested\"\nresolver = \"priority\"";
    refused(&format!("{before}[fields.b]\n{needs}"), 4, &["field `b`", "needs `order`"]);
    refused(&format!("{before}[fields.\"b c\"]\n{needs}"), 4, &["field `b c`", "needs `order`"]);
    refused("[fields]\na = { type = \"lww\" }\nb = { ttl_ms = 5 }", 3, &["field `b`", "type"]);
    refused(&format!("{before}[fields.b]\nttl_ms = 5"), 4, &["field `b`", "missing field `type`"]);
}

#[test]
fn a_key_in_the_wrong_table_is_told_its_place() {
    refused("[fields.a]\ntype = 'lww'\nindex = ['a']", 3, &["before the first table"]);
    refused("[[rules]]\nname = 'r'\ncheck = 'true'\nttl_delete = true", 4, &["before the first table"]);
    refused("ttl_delete = true\nttl_ms = 5", 2, &["below [fields.NAME]"]);
}

#[test]
fn a_schema_is_bounded() {
    let fields = |n: usize| (0..n).map(|i| format!("[fields.f{i}]\ntype = \"lww\"\n")).collect::<String>();
    assert!(Schema::parse(&fields(FIELDS_MAX)).is_ok());
    assert!(Schema::parse(&fields(FIELDS_MAX + 1)).unwrap_err().cause.contains("1024"));
    assert!(Schema::parse(&format!("[fields.{}]\ntype = \"lww\"", "x".repeat(129))).is_err());
}

#[test]
fn one_file_may_hold_several_collections() {
    let file = "[collections.vms.fields.host]\ntype = \"lww\"\n[collections.tasks.fields.state]\ntype = \"lww\"\n";
    assert_eq!(parse_file(file).unwrap().into_keys().collect::<Vec<_>>(), ["tasks", "vms"]);
    let error = parse_file("[collections.Vms.fields.host]\ntype = \"lww\"\n").unwrap_err();
    assert!(error.cause.contains("`Vms`"), "{error}");
}

#[test]
fn a_renamed_field_that_only_the_losing_schema_has_keeps_its_names() {
    let loser = Schema::parse("[fields.v]\ntype = \"lww\"\nrenamed_from = [\"u\"]").unwrap();
    let mut winner = Schema::default();
    winner.merge_concurrent(&loser);
    assert_eq!(winner, loser);
}
