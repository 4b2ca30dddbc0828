//! The parts of an actor that create tasks, claim them, and report on them.

use folkmoot_core::clock::Millis;
use folkmoot_fleet::tasks::{Ended, QUEUE_DEFAULT, TaskSpec};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use super::{Actor, default_lease};
use crate::expression::{Expression, Template, Variables};
use crate::names::node_name;

/// Makes an actor a worker, which claims one task in each turn.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Claim {
    /// The queue from which it takes the task.
    pub queue: String,
    /// The length of the lease.
    pub lease: Millis,
    /// How long an attempt takes. The actor reads and writes at a moment within this time, which the seed draws.
    pub work: Millis,
    /// If false, the actor never renews its lease, and so does not notice when it has lost the task.
    pub renew: bool,
}

impl Default for Claim {
    fn default() -> Self {
        Self { queue: QUEUE_DEFAULT.to_owned(), lease: default_lease(), work: Millis(100), renew: true }
    }
}

/// A task that an actor creates, unless its node already has one with this id.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTask {
    /// The id of the task.
    pub id: Template,
    /// Gives the fields of a [`TaskSpec`].
    pub spec: Option<Expression>,
}

/// Lets the attempts of a worker fail.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fail {
    /// An attempt fails only if this is true.
    #[serde(rename = "if")]
    pub condition: Option<Expression>,
    /// The cause that the worker reports.
    pub error: Template,
    /// If false, the task fails for good.
    #[serde(default = "default_retry")]
    pub retry: bool,
}

fn default_retry() -> bool {
    true
}

impl NewTask {
    fn evaluate(&self, variables: &Variables) -> Result<(String, TaskSpec), String> {
        let fields = self.spec.as_ref().map(|spec| spec.object(variables)).transpose()?;
        let fields = Json::from(fields.unwrap_or_default());
        let spec = TaskSpec::deserialize(&fields).map_err(|error| format!("`spec` gives {fields}: {error}"))?;
        Ok((self.id.fill(variables)?, spec))
    }
}

impl Actor {
    /// True if the actor creates or claims tasks. A closure shows only during a run whether it creates any.
    pub(crate) fn uses_tasks(&self) -> bool {
        self.claim.is_some() || !self.create.is_empty()
    }

    /// The name under which the copy on this node claims tasks.
    pub(crate) fn worker_name(&self, node: usize) -> String {
        format!("{}-{}", self.name, node_name(node))
    }

    /// Each expression about tasks, with its key.
    pub(crate) fn task_expressions(&self) -> Vec<(&'static str, &Expression)> {
        let mut all = Vec::from_iter(self.complete.iter().map(|it| ("complete", it)));
        for task in &self.create {
            all.extend(task.id.expressions().chain(&task.spec).map(|it| ("create", it)));
        }
        if let Some(fail) = &self.fail {
            all.extend(fail.error.expressions().chain(&fail.condition).map(|it| ("fail", it)));
        }
        all
    }

    pub(super) fn new_tasks(&self, variables: &Variables) -> Result<Vec<(String, TaskSpec)>, String> {
        self.create.iter().map(|task| task.evaluate(variables)).collect()
    }

    /// How the attempt of this turn ends.
    pub(super) fn report(&self, variables: &Variables) -> Result<Ended, String> {
        if let Some(Fail { condition, error, retry }) = &self.fail
            && condition.as_ref().map_or(Ok(true), |it| it.holds(variables))?
        {
            return Ok(Ended::Failed { error: error.fill(variables)?, retry: *retry });
        }
        let result = self.complete.as_ref().map(|it| it.evaluate(variables)).transpose()?;
        Ok(Ended::Done { result: result.unwrap_or_default() })
    }
}
