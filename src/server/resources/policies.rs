//! `/v1/policies`: rules that choose the resolver of a conflict.
//!
//! A policy is the field `definition` of the document `policies/<name>`. So it replicates like any document.

use folkmoot_contract::{NamedPolicy, Policies, PolicyPreview};
use folkmoot_core::conflict::sample::{PolicyTestResult, SampleConflict, try_policy};
use folkmoot_core::conflict::{Policy, parse_policy};
use folkmoot_core::document::{Address, SchemaError};
use folkmoot_core::engine::schemas::POLICIES;
use folkmoot_node::Receipt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::definition;
use super::docs::DURABILITY;
use crate::http::body::{JSON, Received};
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::problem::{Kind, Problem};
use crate::http::query::{AFTER, LIMIT};

/// The maximum number of policies in one list.
const LIST_MAX: usize = 1_000;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/policies", "listPolicies", list)
        .for_admins()
        .description("Lists the policies, in the order in which they apply.");
    api.on("GET /v1/policies/{name}", "readPolicy", read)
        .for_admins()
        .description("Shows a policy and its version. The version changes with every change of the policy.")
        .problems(&[Kind::NotFound]);
    api.on("PUT /v1/policies/{name}", "putPolicy", put)
        .for_admins()
        .honours_key()
        .description(
            "Creates or replaces a policy, and activates it on all nodes. Without `force`, it is refused if more than \
             ten current conflicts would show another value, begin to wait, or be escalated. The problem then has \
             `needs_force`.",
        )
        .takes(&[&DURABILITY, &definition::FORCE])
        .headers(&[
            ("If-Match", "The policy's document must have one of these tags. Otherwise the answer is 412."),
            ("If-None-Match", "`*`: only if the policy does not exist."),
        ])
        .body_or_toml::<Policy>()
        .problems(&[Kind::BadPolicy]);
    api.on("POST /v1/policies/test", "testPolicy", test)
        .for_admins()
        .needs_no_key()
        .description("Tests a policy on sample conflicts. Nothing is changed.")
        .gives::<PolicyTested>()
        .without_session()
        .problems(&[Kind::BadPolicy]);
    api.on("POST /v1/policies/preview", "previewPolicy", preview)
        .for_admins()
        .needs_no_key()
        .description(
            "Shows what would happen if this policy came before all others. Lists each current conflict that would \
             get a different rule, resolver, value or status. The list is sorted by id. Nothing is changed.",
        )
        .takes(&[&AFTER, &LIMIT])
        .body_or_toml::<Policy>()
        .problems(&[Kind::BadPolicy]);
}

async fn list(req: ApiRequest) -> HandlerResult<Policies> {
    Ok(Policies { items: req.node.conflicts().policies().into_iter().take(LIST_MAX).collect() })
}

async fn read(req: ApiRequest) -> HandlerResult<NamedPolicy> {
    let name = req.name();
    let found = req.node.conflicts().policies().into_iter().find(|policy| policy.name == name);
    let missing = || {
        Problem::new(Kind::NotFound, format!("there is no policy `{name}`: `folkmoot conflicts policy ls` lists them"))
    };
    found.ok_or_else(missing)
}

async fn put(req: ApiRequest) -> HandlerResult<Receipt> {
    let address = Address::new(POLICIES, req.name())?;
    let policy = parse(req.received()?)?;
    definition::define(&req, address, json!(policy)).await
}

fn parse(received: &Received) -> Result<Policy, Problem> {
    let text = received.text()?;
    if received.media == JSON {
        received.json::<serde::de::IgnoredAny>()?;
    }
    parse_policy(text).map_err(|error| refused(&error))
}

fn refused(error: &SchemaError) -> Problem {
    definition::not_valid(Kind::BadPolicy, "policy", error)
}

async fn test(req: ApiRequest, PolicyTest { policy, cases }: PolicyTest) -> HandlerResult {
    let policy = parse_policy(&policy.to_string()).map_err(|error| refused(&error))?;
    let cases: Vec<_> = cases.iter().map(|sample| try_policy(&policy, sample)).collect();
    let tested = PolicyTested { passed: cases.iter().all(|tried| tried.passed), cases };
    Ok(answer(&req.clock_now(), &tested))
}

async fn preview(req: ApiRequest) -> HandlerResult<PolicyPreview> {
    let policy = parse(req.received()?)?;
    Ok(req.node.conflicts().preview(policy, req.params.after(), req.params.limit()))
}

/// A request to test a policy on sample conflicts.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PolicyTest {
    /// The policy to test. It is parsed separately, so that an error can point to a position in the policy.
    #[schemars(with = "Policy")]
    policy: Value,
    /// The made-up conflicts to try the policy on.
    #[schemars(with = "Vec<Map<String, Value>>")]
    cases: Vec<SampleConflict>,
}

/// The results of trying a policy on made-up conflicts.
#[derive(Debug, Clone, Serialize, JsonSchema)]
struct PolicyTested {
    /// True if every case met its expectation.
    passed: bool,
    /// The result of each case, with the fields `passed` and `missed`. `missed` lists the wrong results. In each of
    /// them, `what` is `value`, `rule` or `resolver`. `expected` is the expected result, and `came` is the actual
    /// result.
    #[schemars(with = "Vec<Map<String, Value>>")]
    cases: Vec<PolicyTestResult>,
}
