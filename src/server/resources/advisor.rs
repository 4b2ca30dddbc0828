//! `/v1/advisor`: a model learns from the cluster's decisions on conflicts, and advises on new conflicts.
//!
//! The model is the field `definition` of the document `advisor/model`. So it replicates like any document.

use folkmoot_contract::{Advisor, AdvisorExplanation, AdvisorQuestion, AdvisorTrained, By};
use folkmoot_node::AdvisorError;

use super::conflicts::by;
use super::docs::DURABILITY;
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::problem::{Kind, Problem};

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/advisor", "readAdvisor", read).for_admins().description(
        "Shows the advisor's state, model and accuracy. The accuracy is measured on decisions that were not used for \
         training. If the advisor is off, the answer says why.",
    );
    api.on("POST /v1/advisor/train", "trainAdvisor", train)
        .for_admins()
        .description(
            "Trains a model on all recorded decisions on conflicts, and activates it on all nodes. With too few \
             decisions nothing changes, and the answer is 422.",
        )
        .takes(&[&DURABILITY])
        .gives::<AdvisorTrained>()
        .problems(&[Kind::TooFewDecisions]);
    api.on("POST /v1/advisor/explain", "explainAdvice", explain)
        .for_admins()
        .needs_no_key()
        .description(
            "Shows the advice on a current conflict, the features that the advisor considered, and the reasons for \
             its choice.",
        )
        .problems(&[Kind::AdvisorOff, Kind::NoSuchConflict, Kind::NotSettled]);
}

async fn read(req: ApiRequest) -> HandlerResult<Advisor> {
    Ok(req.node.advisor().status().await?)
}

async fn train(req: ApiRequest, body: By) -> HandlerResult {
    let (model, receipt) = req.node.advisor().train(by(body.by.as_deref())?, req.durability()).await?;
    Ok(req.written_with(receipt, |receipt| AdvisorTrained { model, receipt }))
}

async fn explain(req: ApiRequest, AdvisorQuestion { conflict }: AdvisorQuestion) -> HandlerResult<AdvisorExplanation> {
    match req.node.advisor().explain(&conflict) {
        // Report a missing conflict first, even if the advisor is off.
        Err(AdvisorError::Off) if req.node.conflicts().get(&conflict)?.is_none() => {
            Err(AdvisorError::NoConflict(conflict).into())
        }
        explained => Ok(explained?),
    }
}

impl From<AdvisorError> for Problem {
    fn from(error: AdvisorError) -> Self {
        let kind = match error {
            AdvisorError::Write(error) => return error.into(),
            AdvisorError::Address(error) => return error.into(),
            AdvisorError::Off => Kind::AdvisorOff,
            AdvisorError::NoConflict(_) => Kind::NoSuchConflict,
            AdvisorError::TooFew(_) => Kind::TooFewDecisions,
            AdvisorError::OfRule(_) => Kind::NotSettled,
            AdvisorError::Large(_) => Kind::BodyTooLarge,
            AdvisorError::Busy => Kind::Busy,
            AdvisorError::Lost => Kind::Internal,
            _ => Kind::Internal,
        };
        Problem::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::test_server::Server;

    #[tokio::test]
    async fn a_model_cannot_be_broken_by_writing_its_document() {
        let server = Server::start().await;
        let put = async |id: &str, body: Value| server.json("PUT", &format!("/v1/docs/advisor/{id}"), body).await;
        put("other", json!({})).await.problem("bad-model");
        put("model", json!({"x": 1})).await.problem("bad-model");
        assert!(put("model", json!({"definition": {"version": 1}})).await.problem("bad-model").contains("valid model"));
        let batch = json!({"writes": [{"op": "put", "collection": "advisor", "id": "model", "fields": {}}]});
        server.json("POST", "/v1/batch", batch).await.problem("bad-model");
    }
}
