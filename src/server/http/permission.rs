//! Decides who may call each operation, and on which documents.
//!
//! Each operation declares its [`Permission`] beside its route. This module checks it.

use folkmoot_contract::base::shell;
use folkmoot_contract::{Role, Scope};
use folkmoot_core::document::Address;
use folkmoot_core::history::archive::Selection;
use folkmoot_fleet::runs::document_of_lock;
use folkmoot_fleet::{cache, tasks};
use folkmoot_node::data::requester::Requester;
use folkmoot_node::handle::with_requester;
use folkmoot_node::runtime::names::is_system;
use folkmoot_node::{DataSources, Node};

use super::caller::{Caller, needs_token, no_token};
use super::problem::{Kind, Problem};

/// The condition for calling an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    Public,
    Needs(Role, Subject),
}

/// The documents that an operation uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Nothing,
    /// The state of the cluster, such as its alerts. It can tell about any document, so the token must not be limited
    /// to some collections.
    Cluster,
    /// The path names a collection and an id.
    Document,
    /// The path names an id in this collection.
    Item(&'static str),
    /// All documents of this collection.
    Collection(&'static str),
    /// The path names a lock.
    Lock,
    /// The path names a tool. Its entries in the cache count as the documents `cache/<tool>/…`.
    Tool,
    /// The documents depend on the body or the parameters. The handler must check them, or filter its answer.
    Handler,
}

impl Permission {
    pub const ADMIN: Self = Self::Needs(Role::Admin, Subject::Nothing);

    /// `names` are the decoded names in the path.
    pub fn check(self, caller: &Caller, names: &[String]) -> Result<(), Problem> {
        let Self::Needs(role, subject) = self else { return Ok(()) };
        let token = match caller {
            Caller::Trusted(_) => return Ok(()),
            Caller::Anonymous(reason) => return Err(needs_token(reason)),
            Caller::Token(token) => token,
        };
        if token.role < role {
            // The holder of an admin token can join the cluster as a member. So do not advise such a token.
            let advice = match role {
                Role::Admin => "Ask an admin to do this".to_owned(),
                _ => format!(
                    "Ask an admin to run `folkmoot token create {}`",
                    shell::operand_with(&token.name, &format!("--role {role}"))
                ),
            };
            let detail = format!(
                "this needs the role `{role}`, and the token {} has the role `{}`. {advice}",
                token.id, token.role
            );
            return Err(Problem::new(Kind::Forbidden, detail));
        }
        let name = |n: usize| names.get(n).map_or("", String::as_str);
        match subject {
            Subject::Nothing | Subject::Handler => Ok(()),
            Subject::Cluster if token.collections.is_none() => Ok(()),
            Subject::Cluster => {
                let detail = format!(
                    "the token {} is limited to some collections, so it cannot see the state of the cluster. Ask an \
                     admin to run `folkmoot token create NAME --role read`, without --collections. For metrics, see \
                     \"Access\" in the upgrade steps of CHANGELOG.md",
                    token.id
                );
                Err(Problem::new(Kind::Forbidden, detail))
            }
            Subject::Document => caller.check_document(Address::new(name(0), name(1))?.as_str()),
            Subject::Item(collection) => caller.check_document(&format!("{collection}/{}", name(0))),
            Subject::Collection(collection) => caller.check_all(&format!("{collection}/")),
            Subject::Tool => caller.check_all(&format!("{}/{}/", cache::COLLECTION, name(0))),
            Subject::Lock => caller.check_document(&document_of_lock(name(0))),
        }
    }
}

/// These methods check only the documents. [`Permission::check`] has checked the role.
impl Caller {
    pub fn has_document(&self, name: &str) -> bool {
        self.allows(name, |scope| scope.has_document(name))
    }

    /// Decides who sees a conflict, its events, and a message that quotes a conflict or knowledge. The caller needs
    /// the whole of each collection, because the data can come from any of its documents.
    ///
    /// Hiding only the cause is not enough. A writer could find a hidden sum by testing which limits break the rule.
    pub fn may_see(&self, sources: &DataSources) -> bool {
        sources.collections().all(|collection| self.has_collection(collection))
    }

    /// What the node must know of this caller, in order to hide the results of the tasks that it may not read.
    pub fn requester(&self) -> Requester {
        let scopes = self.token().and_then(|token| token.collections.as_deref());
        let task_scopes = scopes.filter(|_| !self.has_collection(tasks::COLLECTION)).map(Into::into);
        Requester { task_scopes, ..Requester::default() }
    }

    /// The handle through which a subscription of this caller reads documents.
    pub fn reader(&self, node: &Node) -> Node {
        with_requester(node, self.requester())
    }

    pub fn has_collection(&self, collection: &str) -> bool {
        self.has_all(&format!("{collection}/"))
    }

    fn has_all(&self, prefix: &str) -> bool {
        self.allows(prefix, |scope| scope.has_all(prefix))
    }

    pub fn check_document(&self, name: &str) -> Result<(), Problem> {
        if self.has_document(name) { Ok(()) } else { Err(self.refuse(name)) }
    }

    /// Checks all documents whose names start with `prefix`.
    pub fn check_all(&self, prefix: &str) -> Result<(), Problem> {
        if self.has_all(prefix) { Ok(()) } else { Err(self.refuse(&format!("{prefix}*"))) }
    }

    pub fn check_selection(&self, Selection { prefix, exact, .. }: &Selection) -> Result<(), Problem> {
        if *exact { self.check_document(prefix) } else { self.check_all(prefix) }
    }

    /// Refuses a `prefix` under which the caller can see no document. An empty answer would hide the mistake.
    pub fn check_any(&self, prefix: &str) -> Result<(), Problem> {
        let scopes = self.token().and_then(|token| token.collections.as_ref());
        let has_any = match prefix.contains('/') {
            true => self.allows(prefix, |scope| scope.has_any(prefix)),
            false => scopes.is_none_or(|scopes| scopes.iter().any(|scope| scope.has_any(prefix))),
        };
        if has_any { Ok(()) } else { Err(self.refuse(&format!("{prefix}*"))) }
    }

    /// `start` is a name, or the start of names. Without a slash, it could match a system collection.
    fn allows(&self, start: &str, is_in: impl Fn(&Scope) -> bool) -> bool {
        match self {
            Self::Anonymous(_) => false,
            Self::Trusted(_) => true,
            Self::Token(token) if token.role == Role::Admin => true,
            Self::Token(token) => {
                start.split_once('/').is_some_and(|(collection, _)| !is_system(collection))
                    && token.collections.as_ref().is_none_or(|scopes| scopes.iter().any(is_in))
            }
        }
    }

    fn refuse(&self, documents: &str) -> Problem {
        let Some(token) = self.token() else { return no_token() };
        let reason = match (documents.split_once('/'), &token.collections) {
            (Some((collection, _)), _) if is_system(collection) => {
                format!("`{collection}` is a system collection, and needs the role `admin`")
            }
            (_, Some(scopes)) => {
                format!("it is limited to {}", scopes.iter().map(Scope::to_string).collect::<Vec<_>>().join(", "))
            }
            (_, None) => "only admins can use all collections at once, so name one".to_owned(),
        };
        let shown = &documents[..documents.floor_char_boundary(120)];
        Problem::new(Kind::Forbidden, format!("the token {} has no access to `{shown}`: {reason}", token.id))
    }
}

#[cfg(test)]
mod tests;
