//! `/v1/knowledge`: items that agents share. A new item is added even if it repeats or contradicts other items. The
//! answer lists the repeated or contradicted items.

use folkmoot_contract::{
    KnowledgeAdded, KnowledgeFilter, KnowledgeItem, KnowledgeListing, KnowledgeQuestion, KnowledgeSimilar,
    MemoryQuestion, MemoryReview, Role,
};
use folkmoot_core::document::address::{COLLECTION_BYTES_MAX, check_collection};
use folkmoot_fleet::knowledge::item::NAME_BYTES_MAX;
use folkmoot_fleet::knowledge::{Item, Options};
use folkmoot_fleet::messages::Recipient;
use folkmoot_node::data::idempotency::ReplayedAnswer;
use folkmoot_node::fleet::knowledge;
use folkmoot_node::fleet::knowledge::with_findings;
use folkmoot_node::{Added, Knowledge, KnowledgeError};
use serde_json::{Map, Value, json};

use super::docs::DURABILITY;
use super::messages::{check_sender, token_name};
use crate::http::operation::{ApiRequest, HandlerResult, Operations, Raw};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

static TYPE: Parameter = Parameter::text("type", NAME_BYTES_MAX, "Only items of this type.");
static SOURCE: Parameter = Parameter::text("source", NAME_BYTES_MAX, "Only items of this source.");
static TEXT: Parameter =
    Parameter::text("text", 1_024, "Keywords or a question. The statements that fit best come first.");
static MEMORY: Parameter =
    Parameter::text("memory", COLLECTION_BYTES_MAX, "The memory whose observations follow (default `memory`).");
static SUPERSEDED: Parameter =
    Parameter::flag("superseded", "Also list the statements that a decision has superseded.");

pub(crate) fn operations(api: &mut Operations) {
    api.on("POST /v1/knowledge", "addKnowledge", add)
        .needs(Role::Write, Subject::Collection(knowledge::COLLECTION))
        .honours_key_with(|req, first| Box::pin(add_again(req, first)))
        .description("Adds an item, and reports the items that it repeats or contradicts. The item is added anyway.")
        .takes(&[&DURABILITY])
        .body::<KnowledgeItem>()
        .gives::<KnowledgeAdded>()
        .problems(&[Kind::BadItem, Kind::BadMessage, Kind::DoesNotFit]);
    api.on("GET /v1/knowledge", "listKnowledge", list)
        .needs(Role::Read, Subject::Collection(knowledge::COLLECTION))
        .description(
            "Lists items in the order of their ids, and then the observations that the caller may read. With `text`, \
             it ranks them.",
        )
        .takes(&[&TYPE, &SOURCE, &TEXT, &MEMORY, &SUPERSEDED, &AFTER, &LIMIT])
        .gives::<KnowledgeListing>();
    api.on("POST /v1/knowledge/similar", "similarKnowledge", similar)
        .needs(Role::Read, Subject::Collection(knowledge::COLLECTION))
        .needs_no_key()
        .description(
            "Compares a stored item or a new text with the items of the same type. Reports duplicates, contradictions \
             and overlaps.",
        )
        .problems(&[Kind::NotFound, Kind::BadItem]);
    api.on("POST /v1/memories/{collection}/review", "reviewMemory", review)
        .needs(Role::Read, Subject::Handler)
        .needs_no_key()
        .description("Tells which observations of a memory are superseded or disputed, and finds entities by meaning.")
        .body::<MemoryQuestion>();
}

/// The knowledge, as far as the caller may read it.
pub(super) fn knowledge_of(req: &ApiRequest) -> Knowledge {
    req.node.knowledge().within(req.caller.token().and_then(|token| token.collections.as_deref()))
}

/// Reads the body as untyped JSON, because `Item::from_json` gives better error messages than serde.
async fn add(req: ApiRequest) -> HandlerResult {
    let mut fields: Map<String, Value> = req.json()?;
    let mut text = |name: &str| match fields.remove(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(_) => Err(Problem::new(Kind::BadItem, format!("`{name}` must be a string, or be left out"))),
    };
    let id = text("id")?;
    let broadcast = text("broadcast")?;
    if let Some(unknown) = fields.keys().find(|name| !FIELDS.contains(&name.as_str())) {
        let shown: String = unknown.chars().take(80).collect();
        let detail = format!("`{shown}` is not a field of an item: it takes id, broadcast, {}", FIELDS.join(", "));
        return Err(Problem::new(Kind::BadItem, detail).with("field", shown));
    }
    let fields = Value::Object(fields);
    let added = match broadcast.as_deref().map(Recipient::from) {
        Some(to) => {
            check_sender(&req.caller, None, &to)?;
            knowledge_of(&req).broadcast(id, &fields, to, token_name(&req), req.durability()).await?
        }
        None => knowledge_of(&req).add(id, &fields, req.durability()).await?,
    };
    Ok(shown(&req, added))
}

/// Answers a repeat. The record has no findings, so the answer shows the current ones.
async fn add_again(req: ApiRequest, first: ReplayedAnswer) -> HandlerResult {
    Ok(shown(&req, with_findings(&knowledge_of(&req), first.into()).await?))
}

fn shown(req: &ApiRequest, Added { id, receipt: written, findings, dropped, .. }: Added) -> Raw {
    req.written_with(written, |receipt| KnowledgeAdded { id, findings, dropped, receipt })
}

const FIELDS: [&str; 7] = ["type", "content", "source", "confidence", "urgency", "priority", "embedding"];

async fn list(req: ApiRequest) -> HandlerResult<KnowledgeListing> {
    let text = |parameter| req.params.text(parameter).map(str::to_owned);
    let memory = req.params.text(&MEMORY).unwrap_or(knowledge::MEMORY_DEFAULT);
    check_collection(memory)?;
    let memory = req.caller.has_collection(memory).then(|| memory.to_owned());
    let filter = KnowledgeFilter {
        memory,
        superseded: req.params.flag(&SUPERSEDED),
        kind: text(&TYPE),
        source: text(&SOURCE),
        text: text(&TEXT),
        after: text(&AFTER),
    };
    let limit = req.params.limit();
    Ok(knowledge_of(&req).list(filter, limit).await?)
}

fn options(question: &KnowledgeQuestion) -> Result<Options, Problem> {
    let by_default = Options::default();
    let share = |name: &str, given: Option<f64>, default: f64| match given {
        None => Ok(default),
        Some(share) if (0.0..=1.0).contains(&share) => Ok(share),
        Some(_) => Err(Problem::new(Kind::BadJson, format!("`{name}` must be a number from 0 to 1"))),
    };
    Ok(Options {
        duplicate: share("duplicate", question.duplicate, by_default.duplicate)?,
        overlap: share("overlap", question.overlap, by_default.overlap)?,
        cosine: share("cosine", question.cosine, by_default.cosine)?,
        window_ms: question.window_ms.unwrap_or(by_default.window_ms),
        ..by_default
    })
}

async fn similar(req: ApiRequest, question: KnowledgeQuestion) -> HandlerResult<KnowledgeSimilar> {
    let knowledge = knowledge_of(&req);
    let options = options(&question)?;
    let item = match question {
        KnowledgeQuestion { id: Some(id), kind: None, content: None, embedding: None, .. } => knowledge.get(&id)?,
        KnowledgeQuestion { id: None, kind: Some(kind), content: Some(content), embedding, .. } => {
            let fields = json!({ "type": kind, "content": content, "embedding": embedding });
            // Ids hold no control characters, so no item has this id.
            Item::from_json("\u{1}", req.node.wall_ms(), &fields).map_err(KnowledgeError::from)?
        }
        _ => return Err(Problem::new(Kind::BadJson, "give `id`, or `type` and `content`")),
    };
    let findings = knowledge.similar(item, options).await?;
    Ok(KnowledgeSimilar { findings, index: knowledge.index_status().await })
}

async fn review(req: ApiRequest) -> HandlerResult<MemoryReview> {
    check_collection(req.name())?;
    req.caller.check_all(&format!("{}/{}", req.name(), knowledge::ENTITIES))?;
    Ok(knowledge_of(&req).review(req.name(), req.json()?).await?)
}

impl From<KnowledgeError> for Problem {
    fn from(error: KnowledgeError) -> Self {
        let kind = match error {
            KnowledgeError::Write(error) => return error.into(),
            KnowledgeError::Broadcast(error) => return error.into(),
            KnowledgeError::Address(error) => return error.into(),
            KnowledgeError::NotFound(_) => Kind::NotFound,
            KnowledgeError::Invalid(_) => Kind::BadItem,
            _ => Kind::Internal,
        };
        Problem::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn an_invalid_item_is_refused_with_the_reason() {
        let server = Server::start().await;
        let add = async |body: Value| server.json("POST", "/v1/knowledge", body).await;
        let refused = async |body: Value, expected: &str| {
            let detail = add(body).await.problem("bad-item");
            assert!(detail.contains(expected), "{detail}");
        };
        refused(json!({"type": "fact"}), "`content` is missing").await;
        refused(json!({"type": "fact", "content": "x", "confidence": 2}), "from 0 to 1").await;
        refused(json!({"type": "fact", "content": "x", "confidence": null}), "leave it out").await;
        refused(json!({"type": "fact", "content": "x", "confidence": "NaN"}), "from 0 to 1").await;
        refused(json!({"type": "fact", "content": "x", "colour": "red"}), "`colour` is not a field").await;
        refused(json!({"id": 7, "type": "fact", "content": "x"}), "`id` must be a string").await;
        add(json!({"id": "a\n", "type": "fact", "content": "x"})).await.problem("bad-name");
        assert_eq!(add(json!({"id": "a", "type": "fact", "content": "x"})).await.status, 200);
        add(json!({"id": "a", "type": "fact", "content": "y"})).await.problem("precondition-failed");
        let similar = async |body: Value| server.json("POST", "/v1/knowledge/similar", body).await;
        similar(json!({"id": "nobody"})).await.problem("not-found");
        similar(json!({"id": "a", "content": "x"})).await.problem("bad-json");
        similar(json!({"id": "a", "cosine": 7})).await.problem("bad-json");
    }
}
