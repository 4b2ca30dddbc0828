//! `/healthz` and `/readyz`: checks of a node's process.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The process is running and responds to requests.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    #[schemars(extend("const" = "ok"))]
    pub status: String,
}

/// The node is ready for requests. A node that is not ready returns an error (problem+json) with the same fields.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Ready {
    #[schemars(extend("const" = true))]
    pub ready: bool,
    pub reasons: Vec<String>,
}
