//! `/healthz` and `/readyz`: checks of a node's process.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A reason why a node is not ready. Such a node lacks the data of its cluster.
pub const NO_CLUSTER: &str =
    "no cluster yet: no member has admitted this node. To create a new cluster, start all hosts of the join string";
/// Like [`NO_CLUSTER`], for a node that knows its cluster.
pub const CATCHING_UP: &str = "catching up: this node has not yet received the cluster's state";

/// A node without the data of its cluster adds this header to its answers. Its value is [`LACKS_DATA`].
pub const WARNING_HEADER: &str = "folkmoot-warning";
/// The explanation that a node gives while it lacks the data of its cluster.
pub const LACKS_DATA: &str =
    "this node has not received the data of its cluster yet. Ask another node, or wait: `folkmoot status` says why";

/// The process is running and responds to requests.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    /// The condition of the node, in one word.
    #[schemars(extend("const" = "ok"))]
    pub status: String,
}

/// The node is ready for requests. A node that is not ready returns an error (problem+json) with the same fields.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Ready {
    /// True if the node should get requests.
    #[schemars(extend("const" = true))]
    pub ready: bool,
    /// Why the node is not ready.
    pub reasons: Vec<String>,
}
