//! Reads, verifies, exports and imports audit logs. Each node keeps its own *audit*: a signed hash chain of records
//! about events, conflicts and decisions.

use folkmoot_contract::{AuditAuthor, ParseError, RollbackPoint, Time};
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::audit::{ChainImportError, Verified};
use folkmoot_core::history::audit::export::ExportError;
use folkmoot_core::history::audit::pattern_finder::Patterns;
use folkmoot_core::history::audit::rollback::ROLLBACK_KINDS;
use folkmoot_core::history::audit::{Imported, Page, Query, Record, SignedHead, Window, rollback_points};

use super::audit_text::describe;
use crate::Broken;
use crate::data::DataNode;

/// The reason why an audit log (a node's signed record of events, conflicts and decisions) cannot be read, exported or
/// imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuditError {
    /// The id of the node is not valid.
    #[error(transparent)]
    Node(#[from] ParseError),
    /// This node has no audit of the named node.
    #[error("this node has no audit of {0}: ask that node, or import its export")]
    NotHeld(String),
    /// The export was refused.
    #[error(transparent)]
    Import(#[from] ChainImportError),
    /// The audit cannot be exported.
    #[error(transparent)]
    Export(#[from] ExportError),
    /// A bug has stopped the node.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// The handle for a node's audit log: the signed hash chain that records events, conflicts and decisions. A method with
/// a `node` argument can also read the log of another node, if that log was imported here.
#[derive(Clone, Debug)]
pub struct Audit {
    node: DataNode,
}

impl Audit {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self { node: node.clone() }
    }

    /// Reads the audit of a node. The default is this node.
    fn audited<R>(
        &self,
        node: Option<&str>,
        read: impl FnOnce(&Replica, &NodeId) -> Option<R>,
    ) -> Result<R, AuditError> {
        let id = node.map(str::parse).transpose()?.unwrap_or(self.node.inner.id.node);
        read(&*self.node.inner.replica.read_intact()?, &id).ok_or_else(|| AuditError::NotHeld(id.to_string()))
    }

    /// Records of this node's audit, or of an imported one.
    pub fn list(&self, node: Option<&str>, query: &Query) -> Result<Page, AuditError> {
        self.audited(node, |replica, id| replica.audit().page(id, query))
    }

    /// A sentence about each record, for a person.
    pub fn describe(&self, records: &[Record]) -> Vec<String> {
        self.describe_with_authors(records).0
    }

    /// Like [`Audit::describe`]. Also returns, for each record, who has made the writes that it is about.
    pub fn describe_with_authors(&self, records: &[Record]) -> (Vec<String>, Vec<Vec<AuditAuthor>>) {
        let writers = self.node.history().writers_of_records(records);
        let told = records.iter().zip(writers).map(|(record, writers)| {
            let text = describe(record, &|actor| self.name_of(actor, &writers.authors), &writers.deleters);
            (text, writers.authors)
        });
        told.unzip()
    }

    /// Turns the id of a node into its name, with the authors who have written there. Any other actor stays as it is.
    fn name_of(&self, actor: &str, authors: &[AuditAuthor]) -> String {
        let Ok(id) = actor.parse::<NodeId>() else { return actor.to_owned() };
        let name = self.node.inner.replica.read().members().get(&id).map(|member| member.name.clone());
        let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| id.short().to_string());
        let authors = Vec::from_iter(authors.iter().filter(|it| it.node == actor).map(|it| it.author.as_str()));
        if authors.is_empty() { name } else { format!("{name} ({})", authors.join(", ")) }
    }

    /// Checks an audit against its signed heads. Uses all signed heads that this node knows.
    pub fn verify(&self, node: Option<&str>) -> Result<Verified, AuditError> {
        self.audited(node, |replica, id| replica.audit().verify(id))
    }

    /// The most frequent conflicts, and the conflicts that occur repeatedly.
    pub fn patterns(&self, window: Window) -> Patterns {
        self.node.inner.replica.read().audit().patterns(window)
    }

    /// Lists the rollback points, newest first, and returns the cursor of the next page. A rollback point is an audit
    /// record that names the state before a change.
    pub fn rollback_points(
        &self,
        limit: usize,
        cursor: Option<u64>,
    ) -> Result<(Vec<RollbackPoint>, Option<u64>), AuditError> {
        let query = Query { kinds: ROLLBACK_KINDS.to_vec(), newest_first: true, limit, cursor, ..Query::default() };
        let page = self.list(None, &query)?;
        let points = rollback_points(page.records);
        let points = points.map(|point| RollbackPoint { summary: point.summary(), restore_at: Time(point.mark.at) });
        Ok((points.collect(), page.next))
    }

    /// An audit as JSON lines, with its known signed heads.
    pub fn export(&self, node: Option<&str>) -> Result<Vec<String>, AuditError> {
        Ok(self.audited(node, |replica, id| replica.audit().export(id))??)
    }

    /// Imports the exported audit of another node, if it is intact.
    pub fn import(&self, text: &str) -> Result<Imported, AuditError> {
        Ok(self.node.inner.with_replica(|replica, now| replica.import_audit(text, now))??)
    }

    /// Returns the known signed heads of `node`. If `node` is `None`, returns the signed heads of all nodes.
    pub fn signed_heads(&self, node: Option<&str>) -> Result<Vec<SignedHead>, AuditError> {
        let id = node.map(str::parse::<NodeId>).transpose()?;
        let replica = self.node.inner.replica.read();
        let signed_heads = replica.audit().signed_heads();
        Ok(match id {
            Some(id) => signed_heads.of(&id).copied().collect(),
            None => signed_heads.iter().copied().collect(),
        })
    }
}
