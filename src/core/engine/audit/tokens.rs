//! Writes an audit record when an access token is created, edited, revoked or deleted.
//!
//! The document of a token says who created it and who revoked it. So every node records both events, even a node that
//! was away and receives them together. No record contains the hash of the secret.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value as Json, json};

use super::decisions::{stamp_of_last_write, writer_of};
use super::events::without_empty_fields;
use super::{Audit, AuditContext};
use crate::document::collections::TOKENS;
use crate::history::audit::{AuditEntry, Kind, STAMPS};

/// The state of each access token as the audit last recorded it, by the name of the token's document. A comparison with
/// this state tells which change to record next.
pub(super) type RecordedTokens = BTreeMap<Arc<str>, RecordedToken>;

/// Hashes of an access token's rights and of its revocation, which are enough to notice a change.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct RecordedToken {
    grant: blake3::Hash,
    /// `None` unless the token is revoked.
    revocation: Option<blake3::Hash>,
}

impl RecordedToken {
    /// `None` if the document lacks a field that each token needs. Such a document gives no access.
    fn of(fields: &Map<String, Json>) -> Option<Self> {
        let hash = |value: &Json| blake3::hash(value.to_string().as_bytes());
        let is_revoked = fields.get("revoked")?.as_bool() != Some(false);
        let revocation = is_revoked.then(|| hash(fields.get("revocation").unwrap_or(&Json::Null)));
        Some(Self { grant: hash(fields.get("grant")?), revocation })
    }
}

impl Audit {
    /// Notes the tokens of the store at a start. An earlier process has recorded them.
    pub(super) fn load_recorded_tokens(&mut self, cx: &AuditContext<'_>) {
        let names = cx.documents.state.collection(TOKENS).map(|(name, _)| name.clone());
        let tokens =
            names.filter_map(|name| RecordedToken::of(&cx.documents.view(&name)?.fields).map(|token| (name, token)));
        self.tokens = tokens.collect();
    }

    pub(super) fn record_token(&mut self, name: &Arc<str>, cx: &mut AuditContext<'_>) {
        let fields = cx.documents.view(name).map(|view| view.fields).unwrap_or_default();
        let Some(token) = RecordedToken::of(&fields) else {
            if self.tokens.remove(name).is_some() {
                self.record_token_change(name, None, json!({ "change": "deleted" }), cx);
            }
            return;
        };
        let before = self.tokens.insert(name.clone(), token);
        let [grant, revocation] = ["grant", "revocation"].map(|field| fields.get(field).unwrap_or(&Json::Null));
        let rights = |change: &str| {
            json!({
                "change": change, "role": grant["role"], "collections": grant["collections"], "rate": grant["rate"],
                "created_ms": grant["created_ms"], "expires_ms": grant["expires_ms"],
            })
        };
        match before {
            None => self.record_token_change(name, grant["by"].as_str(), rights("created"), cx),
            // Only a plain write of the document can change the rights, or undo a revocation.
            Some(old) if old.grant != token.grant || old.revocation.is_some() && token.revocation.is_none() => {
                self.record_token_change(name, None, rights("edited"), cx);
            }
            Some(_) => {}
        }
        if token.revocation.is_some() && before.is_none_or(|old| old.revocation != token.revocation) {
            let detail = json!({ "change": "revoked", "revoked_ms": revocation["at_ms"] });
            self.record_token_change(name, revocation["by"].as_str(), detail, cx);
        }
    }

    /// Without `by`, the actor is the node that wrote the document.
    fn record_token_change(&mut self, name: &str, by: Option<&str>, mut detail: Json, cx: &mut AuditContext<'_>) {
        if by.is_none() {
            detail[STAMPS] = json!(stamp_of_last_write(name, cx));
        }
        let actor = by.map(str::to_owned).or_else(|| writer_of(name, cx).map(|node| node.to_string()));
        let entry = AuditEntry::new(Kind::TokenChanged, actor.as_deref().unwrap_or("unknown"), cx.now.wall_ms);
        self.record(entry.document(name).detail(without_empty_fields(detail)), cx);
    }
}
