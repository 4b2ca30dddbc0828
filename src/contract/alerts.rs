//! The alerts of a node, its health score, and its rules.

pub use folkmoot_base::alerts::{AlertSeverity, State as AlertState};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The alerts of one node. Each node has its own alerts.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertList {
    /// The name of the node.
    pub name: String,
    /// The health score of the node.
    pub health: HealthScore,
    /// The firing alerts, and then the pending ones. Within each group, the most severe alerts come first.
    pub alerts: Vec<AlertView>,
    /// The last 100 alerts that were resolved since the node started, the newest first.
    pub resolved: Vec<AlertView>,
    /// Null if the node has no webhook.
    pub webhook: Option<WebhookStatus>,
}

/// Counts the notifications since the node started.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct WebhookStatus {
    /// The notifications that the webhook accepted.
    pub delivered: u64,
    /// The notifications that are not delivered yet.
    pub waiting: u64,
    /// The webhook refused these notifications, or did not answer any attempt.
    pub failed: u64,
    /// These notifications did not fit into the queue.
    pub dropped: u64,
    /// Null if the last attempt succeeded.
    pub last_error: Option<String>,
}

/// A problem that an operator should look at.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct AlertView {
    /// The name of the built-in alert, or of your rule.
    pub kind: String,
    /// Separates the alerts of one kind, for example by the name of a member. It can be empty.
    pub subject: String,
    /// Where the alert is in its life cycle.
    pub state: AlertState,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The time at which the node first saw the problem, in milliseconds since the Unix epoch.
    pub at: u64,
    /// When the alert stopped firing, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolved_at: Option<u64>,
    /// What is wrong, as readable text.
    pub text: String,
    /// What to do about it. Commands are in backticks.
    pub advice: String,
    /// The measured value, if the alert has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// The place of the instructions: an entry in the manual, or the link that the rule names.
    pub runbook: String,
    /// The facts in the text. They depend on `kind`.
    #[serde(flatten)]
    pub details: Map<String, Value>,
}

/// The health of a node. Only firing alerts lower it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HealthScore {
    /// The sum of the points of all parts, from 0 to 100.
    pub score: u32,
    /// The points of each area.
    pub parts: Vec<HealthScorePart>,
}

/// A part of the health score. A warning costs half of its points, and a critical alert costs all.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct HealthScorePart {
    /// The area that is rated.
    pub name: String,
    /// The points that the area has now.
    pub points: u32,
    /// The points of the area when it is healthy.
    pub points_max: u32,
    /// The kinds of the alerts that cost points.
    pub alerts: Vec<String>,
}

/// The rules of a node, sorted by `kind`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertRules {
    /// The built-in alerts and the configured rules.
    pub rules: Vec<AlertRuleView>,
}

/// A built-in alert with its settings, or a rule over a metric.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertRuleView {
    /// The name of the alert.
    pub kind: String,
    /// False for a rule from the configuration.
    pub built_in: bool,
    /// `ok`, `pending`, `firing` or `off`. A rule over a metric can also be `warming_up` while its window fills, and
    /// `no_data` while no series matches it.
    pub status: String,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The part of the health score that the alert lowers.
    pub part: String,
    /// The condition, in words.
    pub condition: String,
    /// The condition must hold for this long before the alert fires.
    pub for_ms: u64,
    /// The alert keeps firing for this long after its condition has ended.
    pub keep_ms: u64,
    /// The latest value of a rule over a metric.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<f64>,
    /// Where to read what to do about the alert.
    pub runbook: String,
}

/// The body that a node posts to the webhook when an alert begins to fire, and when it is resolved.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct AlertNotification {
    /// Stays the same if the node repeats the request.
    pub id: String,
    /// The name of the node.
    pub name: String,
    /// The node that raised the alert.
    pub node: String,
    /// The cluster of that node, if it has one.
    pub cluster_id: Option<String>,
    /// One line for people. Chat services such as Slack and Mattermost show this field.
    pub text: String,
    /// The alert that changed.
    pub alert: AlertView,
}
