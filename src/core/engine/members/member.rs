//! The members of the cluster. Each has an ordinary replicated document, `members/<node id>`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde_json::{Map, Value as Json, json};

use super::departed::Departures;
use super::detector::Liveness;
use super::gate::{self, FEATURE_LEVEL, Gate};
use super::{Membership, MembershipView};
use crate::clock::{NodeId, ReplicaId};
use crate::document::view::DocumentView;
use crate::document::{Address, AddressError, Document, builtin};
use crate::engine::Config;
use crate::engine::audit::FIELD;
use crate::engine::consensus::StoreId;
use crate::engine::disk::rows::Loaded;
use crate::history::audit::Anchor;

/// The collection with one document for each member.
pub const COLLECTION: &str = "members";

/// A member, as its document describes it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Member {
    /// The readable name of the node.
    pub name: String,
    /// True if the node is no longer a member.
    pub left: bool,
    /// The multiaddresses that the node listens on.
    pub addresses: Vec<String>,
    /// The address of its HTTP API.
    pub api: String,
    /// The region of its host. Members of one region are near each other.
    pub region: String,
    /// The version of Folkmoot that it runs.
    pub software: String,
    /// The start of the node that wrote the document.
    pub replica: Option<ReplicaId>,
    /// The store id of its acceptor. It is part of the member's identity as a voter.
    pub acceptor: Option<StoreId>,
    /// The feature level of its program. 0 for version 0.2.
    pub feature_level: u64,
    /// The feature level for which it has recorded the opening of the [`gate`], or 0.
    pub gate: u64,
}

/// The members, as read from their documents. The map also has all members that have ever left, so recurring work uses
/// [`Members::present`] or [`Members::current`].
#[derive(Clone, Debug, Default)]
pub struct Members {
    all: BTreeMap<NodeId, Member>,
    present: BTreeSet<NodeId>,
    pub(super) departures: Departures,
    pub(super) gate: Gate,
}

impl Deref for Members {
    type Target = BTreeMap<NodeId, Member>;

    fn deref(&self) -> &Self::Target {
        &self.all
    }
}

impl Members {
    /// The members that have not left.
    pub fn present(&self) -> impl Iterator<Item = NodeId> {
        self.present.iter().copied()
    }

    /// The members that have not left, with their descriptions.
    pub fn current(&self) -> impl Iterator<Item = (&NodeId, &Member)> + Clone {
        self.present.iter().filter_map(|node| self.all.get_key_value(node))
    }

    /// The number of members that have not left.
    pub fn present_len(&self) -> usize {
        self.present.len()
    }

    /// The number of rows of a clock that usually change: one for each member, and a few for the last restarts.
    pub(in crate::engine) fn active_rows(&self) -> usize {
        self.present_len() + 4
    }

    /// True if the node is a member, and has not left.
    pub fn is_present(&self, node: &NodeId) -> bool {
        self.present.contains(node)
    }

    /// True if this node is the leader, which means that it sees no live member with a lower id. Each side of a
    /// partition has its own leader.
    pub(in crate::engine) fn leads(&self, own: &NodeId, liveness: impl Fn(&NodeId) -> Liveness) -> bool {
        !self.present().any(|node| node < *own && liveness(&node) == Liveness::Alive)
    }

    pub(super) fn set(&mut self, node: NodeId, member: Option<Member>) {
        match &member {
            Some(member) if !member.left => self.present.insert(node),
            _ => self.present.remove(&node),
        };
        match member {
            Some(member) => drop(self.all.insert(node, member)),
            None => drop(self.all.remove(&node)),
        }
    }
}

impl Member {
    pub(in crate::engine) fn from_view(view: &DocumentView) -> Self {
        let text = |field: &str| view.fields.get(field).and_then(Json::as_str).unwrap_or_default().to_owned();
        let number = |field: &str| view.fields.get(field).and_then(Json::as_u64).unwrap_or_default();
        let addresses = view.fields.get("addresses").and_then(Json::as_array);
        let addresses = addresses.into_iter().flatten().filter_map(|a| a.as_str().map(str::to_owned)).collect();
        Self {
            name: text("name"),
            left: text("status") == "left",
            addresses,
            api: text("api"),
            region: text("region"),
            software: text("software"),
            replica: text("replica").parse().ok(),
            acceptor: text("acceptor").parse().ok(),
            feature_level: number(gate::LEVEL),
            gate: number(gate::OPENED),
        }
    }
}

impl Loaded {
    /// True if this node has left its cluster, according to its store.
    pub fn has_left(&self, node: &NodeId) -> bool {
        let document = self.state.document(&format!("{COLLECTION}/{node}"));
        let schema = builtin(COLLECTION).cloned().unwrap_or_default();
        let view = document.and_then(|document| DocumentView::of(document, &schema, &self.state.replica_table));
        view.is_some_and(|view| Member::from_view(&view).left)
    }
}

impl<'a> MembershipView<'a> {
    /// The fields of this node's own member document. `anchor`: the last audit anchor that it has published.
    pub(in crate::engine) fn own_document(
        &self,
        addresses: &[String],
        api: &str,
        anchor: Option<&Anchor>,
    ) -> Map<String, Json> {
        let fields = [
            ("name", json!(self.config.name)),
            ("status", json!("joined")),
            ("addresses", json!(addresses)),
            ("api", json!(api)),
            ("software", json!(self.config.software)),
            ("replica", json!(self.own.id.to_string())),
            ("acceptor", json!(self.consensus.store().to_string())),
        ]
        .map(|(field, value)| (field.to_owned(), value));
        let mut fields = Map::from_iter(fields);
        if !self.config.region.is_empty() {
            fields.insert("region".into(), json!(self.config.region));
        }
        if !self.config.hooks.is_version_0_2() {
            fields.insert(gate::LEVEL.into(), json!(FEATURE_LEVEL));
        }
        if self.membership.members.is_gate_open() {
            fields.insert(gate::OPENED.into(), json!(FEATURE_LEVEL));
        }
        if let Some(anchor) = anchor {
            fields.insert(FIELD.into(), json!(anchor.to_hex()));
        }
        fields
    }

    /// True if the replica ran on this host before. Such a replica belongs to an earlier start of this node, or to a
    /// lost node that this node replaced under the same name.
    pub fn is_predecessor(&self, replica: &ReplicaId) -> bool {
        let is_replaced = |member: &Member| member.left && member.name == self.config.name;
        let is_of_host =
            replica.node == self.own.id.node || self.membership.members.get(&replica.node).is_some_and(is_replaced);
        is_of_host && *replica != self.own.id
    }
}

impl Membership {
    /// Follows a change of a member's document. `member` is what `document` now says.
    pub fn set_member(&mut self, node: NodeId, member: Option<Member>, document: Option<&Document>, config: &Config) {
        let place = |member: Option<&Member>| member.map(|member| (member.left, member.region.clone()));
        if place(self.members.get(&node)) != place(member.as_ref()) {
            (self.tree_due, self.unreachable_for) = (true, None);
        }
        self.changed.insert(node);
        if member.as_ref().is_none_or(|member| member.left) {
            self.hosts.forget(&node);
            self.shifts.forget(&node);
        }
        if self.members.gate.note(node, member.as_ref()) {
            self.open_gate(config);
        }
        self.members.departures.note(node, document.filter(|_| member.as_ref().is_some_and(|member| member.left)));
        self.members.set(node, member);
    }
}

/// The name of a member's document.
pub(in crate::engine) fn name(node: NodeId) -> String {
    format!("{COLLECTION}/{node}")
}

pub(in crate::engine) fn address(node: NodeId) -> Result<Address, AddressError> {
    Address::new(COLLECTION, &node.to_string())
}
