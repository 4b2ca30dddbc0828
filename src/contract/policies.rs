//! `/v1/policies`: ordered rules that select resolvers.

use folkmoot_base::policy::Policy;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Conflict;

/// An active policy.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Policy")]
pub struct NamedPolicy {
    /// The name of the policy.
    pub name: String,
    /// The version changes whenever the policy changes.
    pub version: String,
    /// Its rules.
    pub definition: Policy,
}

/// All policies, in the order in which they apply.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "PolicyListing")]
pub struct Policies {
    /// One entry for each policy.
    pub items: Vec<NamedPolicy>,
}

/// A conflict that a policy would change. In the field `then`, this policy has the name `previewed`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PolicyChange {
    /// The conflict under the current policies.
    pub now: Conflict,
    /// The conflict as it would be with the new policy.
    pub then: Conflict,
}

/// A page of conflicts whose rule, resolver, value or status would change.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct PolicyPreview {
    /// The conflicts that would end differently.
    pub changed: Vec<PolicyChange>,
    /// The number of conflicts that would change, on all pages.
    pub count: u64,
    /// The number of conflicts to which policies apply. Violations of schema rules are not counted.
    pub of: u64,
    /// The cursor for the next page, if there is one.
    pub next: Option<String>,
}
