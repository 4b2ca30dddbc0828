//! Tries a conflict policy on example conflicts that a user has written, and compares the results with the expected
//! ones. No real document is involved.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value as Json, json};

use super::case::{Case, CustomResolvers, ResolverInputs, Verdict};
use super::detect::score;
use super::policies::Policies;
use super::policy::Policy;
use super::resolver::resolve;
use crate::crdt::Resolver;
use crate::document::Sibling;
use crate::document::schema::Named;

/// At most this many siblings are read from a sample.
const SIBLINGS_MAX: usize = 64;

/// An example conflict and its expected result. It is used to test a policy.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SampleConflict {
    /// `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The values of the siblings, the newest first. There must be at least two.
    pub siblings: Vec<Json>,
    /// The value before the concurrent writes.
    #[serde(default)]
    pub base: Option<Json>,
    /// The other fields of the document.
    #[serde(default)]
    pub fields: serde_json::Map<String, Json>,
    /// The expected value. If it is missing, every value passes.
    #[serde(default)]
    pub expect: Option<Json>,
    /// The name of the rule that must match. An empty name means that no rule is expected to match.
    #[serde(default)]
    pub rule: Option<String>,
    /// The resolver that is expected to handle the conflict. It may leave the decision to a person or to voters.
    #[serde(default, deserialize_with = "named")]
    pub resolver: Option<Resolver>,
}

fn named<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Resolver>, D::Error> {
    Option::<Named<Resolver>>::deserialize(deserializer).map(|named| named.map(|named| named.0))
}

/// The result of trying a policy on one example conflict: the rule that matched, the resolver and its value, and
/// whether they meet the expectations of the [`SampleConflict`].
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PolicyTestResult {
    /// The document, as `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    pub field: String,
    /// `None` if no rule matches.
    pub rule: Option<String>,
    /// The resolver that was chosen.
    pub resolver: Option<&'static str>,
    /// The resolved value, if there is one.
    pub value: Option<Json>,
    /// The reason why there is no value. If there is a value, this is the first error of a condition or resolver.
    pub cause: Option<String>,
    /// True if the result meets the expectations of the sample.
    pub passed: bool,
    /// The expectations that were not met.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missed: Vec<FailedExpectation>,
}

/// A failed expectation in the test of a policy: the value, rule or resolver that an example conflict expected, and the
/// one that the policy gave.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FailedExpectation {
    /// `value`, `rule` or `resolver`.
    pub what: &'static str,
    /// What the sample asked for.
    pub expected: Json,
    /// The actual result. It is null if the policy produced none.
    pub came: Json,
}

/// Creates siblings with these values and this base. The first value becomes the newest sibling.
pub(super) fn sample_siblings(values: &[Json], base: Option<&Json>) -> Vec<Sibling> {
    let sibling = |(n, value): (usize, &Json)| Sibling {
        value: value.clone(),
        dot: format!("sample:{n}"),
        replica: format!("sample-{n}"),
        at: 1_000_000 - n as u64,
        base: base.cloned(),
        no_base: None,
        written: None,
        author: None,
    };
    values.iter().enumerate().map(sibling).collect()
}

impl SampleConflict {
    /// The expectations that were not met.
    fn failed_expectations(
        &self,
        value: Option<&Json>,
        rule: Option<&str>,
        resolver: Option<&str>,
    ) -> Vec<FailedExpectation> {
        let mut missed = Vec::new();
        let mut compare = |what: &'static str, expected: Option<Json>, came: Json| {
            missed.extend(expected.filter(|expected| *expected != came).map(|expected| FailedExpectation {
                what,
                expected,
                came,
            }));
        };
        // A missing value counts as `null` here. `PolicyTestResult::cause` then says why there is no value.
        compare("value", self.expect.clone(), value.cloned().unwrap_or(Json::Null));
        compare("rule", self.rule.clone().map(Json::from), rule.unwrap_or_default().into());
        compare("resolver", self.resolver.map(|wanted| wanted.name().into()), json!(resolver));
        missed
    }
}

/// Tries the policy on an example conflict. No invariants apply.
pub fn try_policy(policy: &Policy, sample: &SampleConflict) -> PolicyTestResult {
    let siblings = sample_siblings(&sample.siblings[..sample.siblings.len().min(SIBLINGS_MAX)], sample.base.as_ref());
    let mut fields = sample.fields.clone();
    fields.insert(sample.field.clone(), sample.siblings.first().cloned().unwrap_or(Json::Null));
    let custom_resolvers = CustomResolvers::default();
    if siblings.len() < 2 {
        return PolicyTestResult {
            document: sample.document.clone(),
            field: sample.field.clone(),
            cause: Some("a conflict needs at least two siblings".to_owned()),
            ..PolicyTestResult::default()
        };
    }
    let case = Case {
        document: &sample.document,
        field: &sample.field,
        siblings: &siblings,
        fields: &fields,
        holds: &|_| Ok(()),
        custom_resolvers: &custom_resolvers,
        inputs: ResolverInputs::default(),
    };
    let mut policies = Policies::default();
    policies.put("tried", policy.clone());
    let (choice, mut failed) = policies.first_match(&case, &[], score(&case, 1, false));
    let done = choice.map(|choice| (choice.rule.to_owned(), resolve(&case, choice.resolver, choice.settings)));
    let (value, cause) = match done.as_ref().map(|(_, resolved)| &resolved.verdict) {
        Some(Verdict::Settled(value) | Verdict::Merged(value, _)) => (Some(value.clone()), None),
        Some(Verdict::Unable(cause)) => (None, Some(cause.clone())),
        Some(Verdict::Waits(_)) => (None, Some("it waits for a decision".to_owned())),
        None => (None, Some("no rule applies".to_owned())),
    };
    failed.extend(done.iter().flat_map(|(_, resolved)| resolved.errors.iter().cloned()));
    let rule = done.as_ref().map(|(rule, _)| rule.clone());
    let resolver = done.as_ref().map(|(_, resolved)| resolved.resolver.name());
    let missed = sample.failed_expectations(value.as_ref(), rule.as_deref(), resolver);
    PolicyTestResult {
        document: sample.document.clone(),
        field: sample.field.clone(),
        resolver,
        rule,
        value,
        cause: cause.or_else(|| failed.first().cloned()),
        passed: missed.is_empty(),
        missed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conflict::parse_policy;

    #[test]
    fn a_failed_sample_reports_the_expected_and_the_actual_results() {
        let policy = parse_policy("[[rules]]\nname = \"most\"\nresolver = \"max\"").unwrap();
        let sample = |extra: Json| {
            let mut sample = json!({"document": "vms/1", "field": "cpus", "siblings": [2, 4]});
            sample.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            try_policy(&policy, &serde_json::from_value(sample).unwrap())
        };
        assert!(sample(json!({"expect": 4, "rule": "most", "resolver": "max"})).missed.is_empty());
        let tried = sample(json!({"expect": 2, "rule": "", "resolver": "min"}));
        let missed: Vec<_> = tried.missed.iter().map(|m| (m.what, m.expected.clone(), m.came.clone())).collect();
        let expected = [
            ("value", json!(2), json!(4)),
            ("rule", json!(""), json!("most")),
            ("resolver", json!("min"), json!("max")),
        ];
        assert_eq!((tried.passed, missed), (false, expected.to_vec()));
    }
}
