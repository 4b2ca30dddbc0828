//! Policies: ordered rules that choose the resolver of a conflict. A policy is a replicated document,
//! `policies/<name>`.
//!
//! ```toml
//! [[rules]]
//! name = "running wins on hosts that serve"
//! collections = ["vms"]
//! fields = ["power_state"]
//! when = "doc.tier == 'serving' && size(siblings) < 4"
//! resolver = "priority"
//! order = ["running", "paused", "stopped"]
//! fallback = ["manual"]
//! escalate = { to = "manual", after_ms = 600000 }
//! ```
//!
//! Policies apply in the order of their names. The rules of a policy apply from top to bottom. The first rule that
//! matches chooses the resolver. If no rule matches, the schema chooses the resolver. `when` is a CEL expression that
//! can use `collection`, `id`, `field`, `doc`, `siblings`, `base`, `score` and `members`. If its evaluation fails, the
//! rule does not match, and the conflict lists the error.

use std::ops::Range;

pub use folkmoot_base::policy::{Escalate, Policy, Rule, To};
use serde_json::Value as Json;

use super::expression::Expression;
use super::merge::MergeRules;
use super::resolver::{EXPR_VARIABLES, may_wait};
use crate::crdt::Resolver;
use crate::document::address::check_collection;
use crate::document::json::is_object;
use crate::document::schema::{SchemaError, from_json};
use crate::document::toml::from_toml;

/// The maximum number of rules in a policy. All of them may be evaluated for each conflict.
pub const RULES_MAX: usize = 64;

/// The variables that a `when` can use.
pub(super) const CONDITION_VARIABLES: &[&str] =
    &["collection", "id", "field", "doc", "siblings", "base", "score", "members"];

/// Parses JSON if the text starts with `{`, otherwise TOML. An error names the line.
pub fn parse_policy(text: &str) -> Result<Policy, SchemaError> {
    let json = is_object(text);
    let parsed: Result<Policy, SchemaError> = if json { from_json(text) } else { from_toml(text) };
    let policy = parsed.map_err(|error| with_rule_name(text, error))?;
    check_policy(&policy, text)?;
    Ok(policy)
}

fn check_policy(policy: &Policy, text: &str) -> Result<(), SchemaError> {
    let at = |rule: usize, what: &str, cause: String| {
        let lines = lines_of(text, rule);
        let line = line_with(text, &lines, what).unwrap_or(lines.start);
        SchemaError { line, column: 1, cause }
    };
    if policy.rules.is_empty() {
        let cause =
            "a policy needs at least one rule. To remove a policy, use `folkmoot conflicts policy rm`".to_owned();
        return Err(SchemaError { line: 1, column: 1, cause });
    }
    if policy.rules.len() > RULES_MAX {
        let cause = format!("a policy can have at most {RULES_MAX} rules: this one has {}", policy.rules.len());
        return Err(at(RULES_MAX, "[[rules]]", cause));
    }
    for (n, rule) in policy.rules.iter().enumerate() {
        let refuse = |what: &str, cause: String| at(n, what, format!("rule `{}`: {cause}", rule.name));
        if policy.rules[..n].iter().any(|earlier| earlier.name == rule.name) {
            let cause = "an earlier rule has the same name: choose another one";
            return Err(refuse("name", cause.to_owned()));
        }
        check_rule(rule).map_err(|(what, cause)| refuse(&what, cause))?;
        let when = rule.when.iter().map(|text| (text, CONDITION_VARIABLES));
        let expr = rule.settings.expr.iter().map(|text| (text, EXPR_VARIABLES));
        for (expression, sees) in when.chain(expr) {
            let parsed = Expression::parse_with_variables(expression, sees);
            let first = expression.lines().next().unwrap_or_default();
            parsed.map_err(|error| refuse(first, error.to_string()))?;
        }
        if let Some(merge) = &rule.settings.merge {
            let parsed = MergeRules::parse(&merge.to_string());
            parsed.map_err(|error| refuse("merge", format!("`merge`: {}", error.cause)))?;
        }
    }
    Ok(())
}

/// Adds the name of the faulty rule to an error. Also adds the line of the rule if the parser did not report one.
fn with_rule_name(text: &str, error: SchemaError) -> SchemaError {
    let json = is_object(text);
    let read: Option<Json> = if json { from_json(text).ok() } else { from_toml(text).ok() };
    let written = read.as_ref().and_then(|read| read["rules"].as_array());
    let faulty = |rule: &Json| serde_json::from_value::<Rule>(rule.clone()).is_err();
    let Some((n, rule)) = written.and_then(|rules| rules.iter().enumerate().find(|(_, rule)| faulty(rule))) else {
        return error;
    };
    let name = rule["name"].as_str().map_or_else(|| format!("rule {}", n + 1), |name| format!("rule `{name}`"));
    let lines = lines_of(text, n);
    let known = json || lines.contains(&error.line) && (error.line, error.column) != (1, 1);
    let (line, column) = if known { (error.line, error.column) } else { (lines.start, 1) };
    SchemaError { line, column, cause: format!("{name}: {}", error.cause) }
}

/// Returns the line numbers of a rule, from its `[[rules]]` header to the next header. Line numbers start at 1. If the
/// text has no such headers, the range covers all lines.
fn lines_of(text: &str, rule: usize) -> Range<usize> {
    let mut headers = text.lines().enumerate().filter(|(_, line)| line.trim_start().starts_with("[[rules]]"));
    let end = text.lines().count() + 1;
    match headers.nth(rule) {
        Some((start, _)) => start + 1..headers.next().map_or(end, |(next, _)| next + 1),
        None => 1..end.max(2),
    }
}

/// The first of these lines that contains `what` and is not a comment.
fn line_with(text: &str, lines: &Range<usize>, what: &str) -> Option<usize> {
    let written = text.lines().zip(1..).skip(lines.start - 1).take(lines.len());
    let mut written = written.filter(|(line, _)| !line.trim_start().starts_with('#'));
    written.find(|(line, _)| line.contains(what)).map(|(_, number)| number)
}

/// Finds settings that would have no effect. The error contains a part of the faulty line and the cause.
fn check_rule(rule: &Rule) -> Result<(), (String, String)> {
    for name in &rule.collections {
        let refuse = |_| {
            format!(
                "`{name}` in `collections` is not a collection name: list each collection, or leave the list empty \
                 for all"
            )
        };
        check_collection(name).map_err(|error| (format!("\"{name}\""), refuse(error)))?;
    }
    for pattern in &rule.fields {
        if let Some((start, _)) = pattern.split_once('*').filter(|(_, rest)| !rest.is_empty()) {
            let cause = format!(
                "`*` must be the last character of the field pattern `{pattern}`: write `{start}*`, or list the \
                 fields one by one"
            );
            return Err((format!("\"{pattern}\""), cause));
        }
    }
    if rule.escalate.is_some() && !may_wait(rule.resolver, &rule.settings) {
        let chain = std::iter::once(rule.resolver).chain(rule.settings.fallback.iter().copied());
        let chain: Vec<_> = chain.map(Resolver::name).collect();
        let cause = format!(
            "`escalate` needs a resolver that can wait for a decision, but this rule never waits ({}): remove \
             `escalate`, or put `manual` before the first resolver that always decides",
            chain.join(", then ")
        );
        return Err(("escalate".to_owned(), cause));
    }
    let decides = |resolver: &Resolver| !matches!(resolver, Resolver::Vote | Resolver::Manual);
    if rule.has_timeout() && !rule.settings.fallback.iter().any(decides) {
        let cause = "`escalate` to `fallback` needs a resolver that decides: add one, as in fallback = \
                     [\"last_writer\"]";
        return Err(("escalate".to_owned(), cause.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TEXT: &str = "\
[[rules]]
name = \"few\"
collections = [\"vms\"]
fields = [\"power_*\"]
when = \"size(siblings) < 3 && doc.tier == 'serving'\"
resolver = \"priority\"
order = [\"running\", \"stopped\"]

[[rules]]
name = \"rest\"
resolver = \"first_writer\"
";

    #[test]
    fn a_rule_can_declare_an_escalation() {
        let text = "[[rules]]\nname = \"p\"\nresolver = \"manual\"\nescalate = { to = \"freeze\", after_ms = 60000 }";
        let policy = parse_policy(text).unwrap();
        assert_eq!(policy.rules[0].escalate, Some(Escalate { to: To::Freeze, after_ms: 60_000 }));
        assert_eq!(parse_policy(&json!(policy).to_string()), Ok(policy));
        assert!(parse_policy(&text.replace("freeze", "burn")).unwrap_err().cause.contains("burn"));
    }

    #[test]
    fn a_timeout_needs_a_fallback_that_decides() {
        let text = "[[rules]]\nname = \"p\"\nresolver = \"vote\"\nescalate = { to = \"fallback\", after_ms = 1 }\n";
        for fallback in ["", "fallback = [\"manual\"]"] {
            let error = parse_policy(&format!("{text}{fallback}")).unwrap_err();
            assert!(error.line == 4 && error.cause.contains("a resolver that decides"), "{error}");
        }
        assert!(parse_policy(&format!("{text}fallback = [\"max\"]")).is_ok());
    }

    #[test]
    fn a_star_is_only_allowed_at_the_end_of_a_field_pattern() {
        for pattern in ["power_*state", "*_state", "power_**"] {
            let error = parse_policy(&TEXT.replace("power_*", pattern)).unwrap_err();
            assert_eq!(error.line, 4, "{error}");
            assert!(error.cause.contains("one by one"), "{error}");
        }
        assert!(parse_policy(&TEXT.replace("power_*", "*")).is_ok());
        let error = parse_policy(&TEXT.replace("\"vms\"", "\"vm*\"")).unwrap_err();
        assert_eq!((error.line, error.cause.contains("`vm*`")), (3, true), "{error}");
    }

    #[test]
    fn escalation_is_refused_for_a_resolver_that_never_waits() {
        let rule = |resolver: &str| {
            let escalate = "escalate = { to = \"manual\", after_ms = 1 }";
            parse_policy(&format!("[[rules]]\nname = \"r\"\nresolver = {resolver}\n{escalate}"))
        };
        for settles in ["\"last_writer\"", "\"keep_all\"", "\"discard\"\nfallback = [\"last_writer\", \"manual\"]"] {
            let error = rule(settles).unwrap_err();
            assert!(error.cause.contains("never waits") && error.line >= 4, "{error}");
        }
        for waits in
            ["\"manual\"", "\"advisor\"\nfallback = [\"max\"]", "\"three_way\"", "\"discard\"\nfallback = [\"vote\"]"]
        {
            assert!(rule(waits).is_ok(), "{waits}");
        }
    }

    #[test]
    fn an_error_names_the_rule_and_its_line() {
        let refused = |text: &str, line: usize, words: &str| {
            let error = parse_policy(text).unwrap_err();
            assert_eq!((error.line, error.cause.contains(words)), (line, true), "{error}");
        };
        refused("", 1, "at least one rule");
        refused("{\"rules\": []}", 1, "at least one rule");
        refused(&TEXT.replace("\"rest\"", "\"few\""), 10, "rule `few`: an earlier rule has the same name");
        let last = "\n[[rules]]\nname = \"last\"\n";
        refused(
            &format!("{TEXT}{last}resolver = \"priority\""),
            13,
            "rule `last`: the resolver priority needs `order`",
        );
        refused(&format!("{TEXT}{last}resolver = \"expr\""), 13, "rule `last`: the resolver expr needs `expr`");
        refused(&format!("{TEXT}{last}"), 13, "rule `last`: missing field `resolver`");
        refused(&format!("{TEXT}\n[[rules]]\nresolver = \"max\""), 13, "rule 3: missing field `name`");
        // An earlier, correct rule contains the same text.
        let when = format!("{TEXT}{last}when = \"size(\"\nresolver = \"max\"");
        refused(&when, 15, "rule `last`: ");
        let json =
            "{\"rules\": [{\"name\": \"a\", \"resolver\": \"max\"},\n{\"name\": \"b\", \"resolver\": \"priority\"}]}";
        refused(json, 2, "rule `b`: the resolver priority needs `order`");
        let rules = |n: usize| (0..n).map(|n| format!("[[rules]]\nname = \"{n}\"\nresolver = \"max\"\n"));
        assert!(parse_policy(&rules(RULES_MAX).collect::<String>()).is_ok());
        refused(&rules(66).collect::<String>(), 193, "at most 64 rules: this one has 66");
    }

    #[test]
    fn a_policy_round_trips_and_an_error_names_its_line() {
        let policy = parse_policy(TEXT).unwrap();
        assert_eq!(parse_policy(&json!(policy).to_string()), Ok(policy));
        let error = parse_policy(&TEXT.replace("size(siblings) <", "size( <")).unwrap_err();
        assert_eq!(error.line, 5, "{error}");
        let error = parse_policy(&TEXT.replace("\"first_writer\"", "\"dice\"")).unwrap_err();
        assert!(error.line >= 9 && error.cause.contains("`dice`"), "{error}");
        assert!(parse_policy(&TEXT.replace("order = ", "ordre = ")).is_err());
        assert!(parse_policy("[[rules]]\nname = \"x\"\nresolver = \"priority\"").is_err());
    }
}
