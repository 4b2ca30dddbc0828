//! `/v1/alerts`: the alerts of this node. These operations do not wait for a session's clock, because they must answer
//! while the node is cut off.

use folkmoot_contract::{AlertList, AlertRules, Role};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/alerts", "listAlerts", list)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Lists the firing, pending and resolved alerts of this node, and shows its health score.");
    api.on("GET /v1/alerts/rules", "listAlertRules", rules)
        .needs(Role::Read, Subject::Cluster)
        .without_data()
        .description("Lists the built-in alerts and your own rules, each with its settings and its status.");
}

async fn list(req: ApiRequest) -> HandlerResult<AlertList> {
    Ok(req.node.alerts().list())
}

async fn rules(req: ApiRequest) -> HandlerResult<AlertRules> {
    Ok(req.node.alerts().rules())
}
