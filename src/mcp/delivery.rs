//! The tool that tells whether an agent's work has reached the rest of the cluster.

use folkmoot_contract::Delivery;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use crate::call::Call;
use crate::tool::{ToolResult, wait_ms};

/// Tells whether your work has reached other hosts. Ask before this host ends.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CheckDelivery {
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(crate) async fn check(call: Call, CheckDelivery { wait_seconds }: CheckDelivery) -> ToolResult {
    let Delivery { delivered, writes, reports, detail, .. } = call.delivery(wait_ms(wait_seconds)?).await?;
    Ok(json!({ "delivered": delivered, "writes": writes, "reports": reports, "detail": detail }).into())
}
