//! The members of the cluster. Each has an ordinary replicated document, `members/<node id>`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use serde_json::{Map, Value as Json, json};

use super::MembershipView;
use super::departed::ShrinkQueue;
use super::eviction::departure_edit;
use super::forgetting::ForgottenNodes;
use super::gate::{self, FeatureGate};
use crate::clock::{Dot, HybridTime, NodeId, ReplicaId};
use crate::document::view::DocumentView;
use crate::document::{Address, AddressError, Document, Edit};
use crate::engine::paxos::StoreId;
use crate::engine::{Expiry, Liveness};
use crate::history::audit::SignedHead;

/// The field of a member's document that holds the signed head of its audit log, which is a hash chain.
pub const AUDIT: &str = "audit";
/// The collection with one document for each member.
pub const COLLECTION: &str = "members";
/// The field with [`Member::absent_ms`].
pub(super) const ABSENT_MS: &str = "absent_ms";
/// The field with [`Expiry::after_ms`], unless that is the default.
pub(super) const EXPIRE_AFTER_MS: &str = "expire_after_ms";
/// The field with [`Member::gone_ms`].
pub(super) const GONE_MS: &str = "gone_ms";
const FORGET_AFTER_MS: &str = "forget_after_ms";
const EPHEMERAL: &str = "ephemeral";
const DISKLESS: &str = "diskless";

/// The field with [`Member::departure`].
pub const DEPARTURE: &str = "departure";

/// The way in which a member has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DepartureKind {
    /// It was evicted, or its cluster was restored. Version 0.2 recorded no other way.
    #[default]
    Lost,
    /// It has left by itself.
    Resigned,
    /// The voters could not reach it for too long, see [`expiry`](super::expiry).
    Expired,
}

impl DepartureKind {
    fn name(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Resigned => "resigned",
            Self::Expired => "expired",
        }
    }

    /// The edits of the member's document.
    pub fn edits(self) -> Vec<Edit> {
        let way = Edit::Set { field: DEPARTURE.into(), value: self.name().into() };
        // The recorded time of an earlier absence can survive a concurrent return, so remove it.
        vec![departure_edit(), way, Edit::Unset { field: GONE_MS.into() }]
    }
}

/// A node that belongs or belonged to the cluster, as its replicated document `members/<node id>` describes it: its
/// name, its addresses, and whether it has left.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Member {
    /// The readable name of the node.
    pub name: String,
    /// True if the node is no longer a member.
    pub left: bool,
    /// The way in which it has left. It has no meaning unless `left` is true.
    pub departure: DepartureKind,
    /// When it expires.
    pub expiry: Expiry,
    /// True if it keeps its data only in memory. Version 0.4 does not tell.
    pub is_diskless: bool,
    /// For how long the voters had not reached it when they last recorded that, in ms.
    pub absent_ms: u64,
    /// For how long an ephemeral member had been gone after leaving or expiring, when the voters last recorded that, in
    /// ms.
    pub gone_ms: u64,
    /// The multiaddresses that the node listens on.
    pub addresses: Vec<String>,
    /// The address of its HTTP API.
    pub api: String,
    /// The region of its host. Members of one region are near each other.
    pub region: String,
    /// The version of Folkmoot that it runs.
    pub software: String,
    /// The incarnation of the node that wrote the document.
    pub replica: Option<ReplicaId>,
    /// The store id of its acceptor. It is part of the member's identity as a voter.
    pub acceptor: Option<StoreId>,
    /// The feature level of its program. 0 for version 0.2.
    pub feature_level: u64,
    /// The feature level up to which it has recorded the [`gate`] as open, or 0.
    pub gate: u64,
}

/// The table of the cluster's members, as read from their replicated documents. It also contains all permanent members
/// that have ever left, so recurring work should iterate over [`Members::present`] or [`Members::present_entries`]
/// instead of the whole table.
#[derive(Clone, Debug, Default)]
pub struct Members {
    all: BTreeMap<NodeId, Member>,
    present: BTreeSet<NodeId>,
    /// The permanent members that have left or were evicted, until their documents are reduced.
    recently_left: BTreeSet<NodeId>,
    /// The members that have expired, each with the write that says so.
    expired: BTreeMap<NodeId, (HybridTime, Dot)>,
    /// The newest of these writes.
    latest_expiry: Option<(HybridTime, Dot)>,
    /// The time of the newest one about a member that is not ephemeral.
    latest_permanent_expiry: Option<HybridTime>,
    departure_count: u64,
    forgotten: ForgottenNodes,
    pub(super) shrink_queue: ShrinkQueue,
    pub(super) gate: FeatureGate,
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
    pub fn present_entries(&self) -> impl Iterator<Item = (&NodeId, &Member)> + Clone {
        self.present.iter().filter_map(|node| self.all.get_key_value(node))
    }

    /// The members that a status page lists: the present ones, and the permanent ones that have recently left.
    pub fn listed(&self) -> impl Iterator<Item = NodeId> {
        self.present.union(&self.recently_left).copied()
    }

    /// The number of members that have not left.
    pub fn present_len(&self) -> usize {
        self.present.len()
    }

    /// The number of rows of a clock that usually change: one for each member, and a few for the last restarts.
    pub(in crate::engine) fn active_clock_rows(&self) -> usize {
        self.present_len() + 4
    }

    /// True if the node is a member, and has not left.
    pub fn is_present(&self, node: &NodeId) -> bool {
        self.present.contains(node)
    }

    /// True if the member has expired, and has not returned.
    pub fn has_expired(&self, node: &NodeId) -> bool {
        self.expired.contains_key(node)
    }

    /// The members that have expired, and have not returned.
    pub fn expired(&self) -> impl ExactSizeIterator<Item = &NodeId> {
        self.expired.keys()
    }

    /// The nodes that the cluster has forgotten.
    pub fn forgotten(&self) -> &ForgottenNodes {
        &self.forgotten
    }

    /// True if the node was an ephemeral member, and can never be one again. It has no document any more.
    pub fn is_forgotten(&self, node: &NodeId) -> bool {
        self.forgotten.mark_of(node).is_some()
    }

    /// True if the node has left, was evicted, has expired or is forgotten.
    pub fn has_left(&self, node: &NodeId) -> bool {
        self.all.get(node).map_or_else(|| self.is_forgotten(node), |member| member.left)
    }

    /// True if nobody waits for the writes of the node any more, because it has left, was evicted or is forgotten.
    pub fn is_gone_for_good(&self, node: &NodeId) -> bool {
        self.has_left(node) && !self.has_expired(node)
    }

    /// True if the node has expired or is forgotten. Lists then leave out the worker of its host.
    pub fn is_hidden(&self, node: &NodeId) -> bool {
        self.has_expired(node) || self.is_forgotten(node)
    }

    /// True if the node is or was an ephemeral member.
    pub fn is_ephemeral(&self, node: &NodeId) -> bool {
        self.all.get(node).map_or_else(|| self.is_forgotten(node), |member| member.expiry.is_ephemeral)
    }

    /// True if the member has left, and a later host with the same name does not count as its replacement. That is the
    /// case if the member resigned or was ephemeral. Only a host that replaces a lost one takes over its instances and
    /// its drain.
    pub fn has_no_successor(&self, node: &NodeId) -> bool {
        let has_resigned = self.all.get(node).is_some_and(|member| member.departure == DepartureKind::Resigned);
        self.has_left(node) && (has_resigned || self.is_ephemeral(node))
    }

    /// The time and the dot of the latest write that expired or forgot a member. No such member has this write, unless
    /// it has caught up since.
    pub fn latest_expiry(&self) -> Option<(HybridTime, Dot)> {
        self.latest_expiry
            .into_iter()
            .chain(self.forgotten.write_of_mark(self.forgotten.last_mark()))
            .max_by_key(|(at, _)| *at)
    }

    /// The time at which the last of the currently expired permanent members expired. Such a member can return, and may
    /// know the writes up to this time.
    pub fn latest_permanent_expiry(&self) -> Option<HybridTime> {
        self.latest_permanent_expiry
    }

    /// Rises each time that this process learns of a departure, or of a mark.
    pub fn departure_count(&self) -> u64 {
        self.departure_count
    }

    pub(super) fn read_marks(&mut self, document: &Document) {
        self.forgotten.read(document);
        self.departure_count += 1;
    }

    pub(super) fn record_expiry(&mut self, node: NodeId, document: Option<&Document>) {
        let entries = document.into_iter().flat_map(|it| it.cells_of(DEPARTURE)).flat_map(|cell| cell.live_entries());
        let Some(write) = entries.map(|entry| (entry.at, entry.dot)).max_by_key(|(at, _)| *at) else {
            if self.expired.remove(&node).is_some() {
                let permanent = self.expired.iter().filter(|(node, _)| !self.is_ephemeral(node));
                self.latest_permanent_expiry = permanent.map(|(_, (at, _))| *at).max();
                self.latest_expiry = self.expired.values().copied().max_by_key(|(at, _)| *at);
            }
            return;
        };
        self.expired.insert(node, write);
        self.latest_expiry = self.latest_expiry.filter(|(at, _)| *at > write.0).or(Some(write));
        self.latest_permanent_expiry = self.latest_permanent_expiry.max((!self.is_ephemeral(&node)).then_some(write.0));
    }

    /// True if this node is the leader, which means that it sees no live member with a lower id. Each side of a
    /// partition has its own leader.
    pub(in crate::engine) fn is_leader(&self, own: &NodeId, liveness: impl Fn(&NodeId) -> Liveness) -> bool {
        !self.present().any(|node| node < *own && liveness(&node) == Liveness::Alive)
    }

    pub(super) fn set(&mut self, node: NodeId, member: Option<Member>) {
        let has_left = |member: Option<&Member>| member.is_some_and(|member| member.left);
        self.departure_count += u64::from(has_left(member.as_ref()) && !has_left(self.all.get(&node)));
        match &member {
            Some(member) if !member.left => self.present.insert(node),
            _ => self.present.remove(&node),
        };
        let is_listed = |it: &Member| !(it.software.is_empty() || it.has_expired() || it.expiry.is_ephemeral);
        match &member {
            Some(member) if member.left && is_listed(member) => self.recently_left.insert(node),
            _ => self.recently_left.remove(&node),
        };
        match member {
            Some(member) => drop(self.all.insert(node, member)),
            None => drop(self.all.remove(&node)),
        }
    }
}

impl Member {
    /// True if it has expired, and has not returned.
    pub fn has_expired(&self) -> bool {
        self.left && self.departure == DepartureKind::Expired
    }

    /// The member that the document of a forgotten node stands for, whatever a late write has put there: one that has
    /// left and is due to be forgotten, so that a voter deletes the document at once.
    pub(in crate::engine) fn into_forgotten(self) -> Self {
        Self { name: self.name, left: true, expiry: Expiry { forget_ms: 0, ..Expiry::EPHEMERAL }, ..Self::default() }
    }

    pub(in crate::engine) fn from_view(view: &DocumentView) -> Self {
        let text = |field: &str| view.fields.get(field).and_then(Json::as_str).unwrap_or_default().to_owned();
        let number = |field: &str| view.fields.get(field).and_then(Json::as_u64).unwrap_or_default();
        let addresses = view.fields.get("addresses").and_then(Json::as_array);
        let addresses = addresses.into_iter().flatten().filter_map(|a| a.as_str().map(str::to_owned)).collect();
        let after_ms = view.fields.get(EXPIRE_AFTER_MS).and_then(Json::as_u64).unwrap_or(Expiry::PERMANENT.after_ms);
        let forget_ms = view.fields.get(FORGET_AFTER_MS).and_then(Json::as_u64).unwrap_or(Expiry::EPHEMERAL.forget_ms);
        let departure =
            [DepartureKind::Resigned, DepartureKind::Expired].into_iter().find(|it| it.name() == text(DEPARTURE));
        Self {
            name: text("name"),
            // Even if the member has written its status meanwhile, it stays expired until it has caught up.
            left: text("status") == "left" || departure == Some(DepartureKind::Expired) && number(gate::LEVEL) > 0,
            departure: departure.unwrap_or_default(),
            expiry: Expiry { after_ms, forget_ms, is_ephemeral: view.fields.get(EPHEMERAL) == Some(&Json::Bool(true)) },
            is_diskless: view.fields.get(DISKLESS) == Some(&Json::Bool(true)),
            absent_ms: number(ABSENT_MS),
            gone_ms: number(GONE_MS),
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

/// The fields of this node's own member document. `signed_head`: the last head of its audit that it has published.
pub(in crate::engine) fn own_document(
    view: MembershipView<'_>,
    addresses: &[String],
    api: &str,
    signed_head: Option<&SignedHead>,
) -> Map<String, Json> {
    let fields = [
        ("name", json!(view.config.name)),
        ("status", json!("joined")),
        ("addresses", json!(addresses)),
        ("api", json!(api)),
        ("software", json!(view.config.software)),
        ("replica", json!(view.own.id.to_string())),
        ("acceptor", json!(view.electorate.store.to_string())),
    ]
    .map(|(field, value)| (field.to_owned(), value));
    let mut fields = Map::from_iter(fields);
    if !view.config.region.is_empty() {
        fields.insert("region".into(), json!(view.config.region));
    }
    let Expiry { after_ms, forget_ms, is_ephemeral } = view.config.expiry;
    fields.extend((forget_ms != Expiry::EPHEMERAL.forget_ms).then(|| (FORGET_AFTER_MS.into(), json!(forget_ms))));
    fields.extend((after_ms != Expiry::PERMANENT.after_ms).then(|| (EXPIRE_AFTER_MS.into(), json!(after_ms))));
    fields.extend(is_ephemeral.then(|| (EPHEMERAL.into(), json!(true))));
    fields.extend((!view.config.has_disk).then(|| (DISKLESS.into(), json!(true))));
    fields.insert(gate::LEVEL.into(), json!(gate::own_level(view.config)));
    let opened = view.members().gate.opened;
    fields.extend((opened > 0).then(|| (gate::OPENED.into(), json!(opened))));
    if let Some(signed_head) = signed_head {
        fields.insert(AUDIT.into(), json!(signed_head.to_hex()));
    }
    fields
}

/// The name of a member's document.
pub fn name(node: NodeId) -> String {
    format!("{COLLECTION}/{node}")
}

pub(in crate::engine) fn address(node: NodeId) -> Result<Address, AddressError> {
    Address::new(COLLECTION, &node.to_string())
}
