//! Wakes only those filtered watches that a change may concern, so that a write costs no more beside thousands of them.
//!
//! One task for each collection reads a changed document once. It passes the name to the watches whose filter the
//! document may match, which it finds by the value of a field, and to those that hold the document, because it may have
//! to leave. The watches still check the document themselves.
//!
//! The router is only a shortcut through the ring. For the positions that it cannot vouch for, such as those before a
//! watch has joined or after its inbox was full, the watch reads the ring itself. So no change is lost here.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock, Weak};

use folkmoot_core::document::Address;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::query::{FieldPath, FieldSource, SortKey};
use folkmoot_fleet::host::FellBehind;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::mirror::ReaderMirror;
use super::session::{FilteredWatchSpec, NAMES_AT_ONCE};
use crate::data::DataNode;
use crate::data::find::{OF_EXPIRY, Queried, WithFormerNames};
use crate::data::shared_reads::read_changed;
use crate::data::watch::WatchRegistration;
use crate::runtime::recent::RingCursor;
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::supervisor::TaskLifetime;
use crate::runtime::watchers::{WatchInterest, Watcher};
use crate::{Broken, WatchError};

/// The most names that wait for one watch.
const INBOX_MAX: usize = 64;

/// Where one stream of a filtered watch learns of changes: from the ring, and from a router if its filter allows that.
pub(super) struct ChangeSource {
    pub registration: WatchRegistration,
    /// Set if the watch uses a router.
    routed: Option<FilteredWatchSpec>,
    /// Set once the watch has sent its initial state.
    route: OnceLock<Route>,
}

impl ChangeSource {
    pub fn new(node: &DataNode, spec: &FilteredWatchSpec) -> Result<Self, WatchError> {
        let FilteredWatchSpec { prefix, filter, .. } = spec;
        // A filter without fields gains nothing, and the interpreter is too slow for a task that all watches share.
        let is_selective = !filter.required_keys().is_empty() || filter.is_native() && filter.fields().next().is_some();
        // The router sees whole documents, but does not know what has expired.
        let is_selective = is_selective && !filter.fields().any(|field| OF_EXPIRY.contains(&field));
        let routed = (is_selective && !node.requester.hides_copied_results(prefix)).then(|| spec.clone());
        let wake_prefixes = if routed.is_some() { Vec::new() } else { vec![prefix.clone()] };
        let watcher = Watcher::woken_by(wake_prefixes, prefix, WatchInterest::DocumentsAndRules);
        Ok(Self { registration: WatchRegistration::of(node, watcher)?, routed, route: OnceLock::new() })
    }

    /// If this is true, the watch may sleep only after [`ChangeSource::take_routed`] has returned an empty list.
    pub fn is_routed(&self) -> bool {
        self.routed.is_some()
    }

    /// Moves the cursor as far as the router has got, and returns the documents that the watch must check for that.
    /// Returns `None` if the watch must take its next change from the ring.
    pub fn take_routed(
        &self,
        node: &DataNode,
        mirror: &ReaderMirror,
        cursor: &mut RingCursor,
    ) -> Result<Option<Vec<Arc<str>>>, WatchError> {
        let Some(spec) = self.routed.as_ref().filter(|_| mirror.is_synced()) else { return Ok(None) };
        let route = match self.route.get() {
            Some(route) => route,
            None => {
                let router = node.state.routers.of(node, collection_of(&spec.prefix))?;
                self.route.get_or_init(|| Route::join(node, router, spec, self.registration.watcher(), mirror))
            }
        };
        Ok(route.take(node, cursor))
    }

    /// Call this when a document enters the mirror.
    pub fn on_entered(&self, name: &Arc<str>) {
        let Some(Route { router, id }) = self.route.get() else { return };
        let mut table = router.table.lock();
        table.hold(*id, name);
        // The router may have passed over a change since the watch has read the document.
        table.recipient(*id).inbox.push(name.clone());
    }

    /// Call this when a document leaves the mirror.
    pub fn on_left(&self, name: &Arc<str>) {
        let Some(Route { router, id }) = self.route.get() else { return };
        let mut table = router.table.lock();
        if table.holders.remove(&(name.clone(), *id)) {
            table.recipient(*id).held -= 1;
        }
    }
}

/// The routers of a node, by collection. A router ends with its last watch.
pub(crate) struct Routers {
    by_collection: Mutex<HashMap<String, Weak<Router>>>,
    /// A program may read a watch on another runtime, which can end before the watches of others do.
    runtime: Handle,
}

impl Routers {
    pub fn on_this_runtime() -> Self {
        Self { by_collection: Mutex::default(), runtime: Handle::current() }
    }

    fn of(&self, node: &DataNode, collection: &str) -> Result<Arc<Router>, WatchError> {
        let mut all = self.by_collection.lock();
        if let Some(router) = all.get(collection).and_then(Weak::upgrade) {
            return Ok(router);
        }
        // The router works for all readers, so it must not have the handle of one request.
        let node = DataNode::new(node.inner.clone(), node.state.clone());
        let open = WatchRegistration::new(&node, &format!("{collection}/"), WatchInterest::Documents)?;
        let table =
            Arc::new(Mutex::new(RoutingTable { position: node.inner.ring.newest_position(), ..Default::default() }));
        let _entered = self.runtime.enter();
        let task = node.supervisor().spawn(
            "router",
            TaskLifetime::UntilDone,
            route_changes(node.clone(), open, table.clone()),
        );
        let router = Arc::new(Router { table, task });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(collection.to_owned(), Arc::downgrade(&router));
        Ok(router)
    }
}

struct Router {
    table: Arc<Mutex<RoutingTable>>,
    task: JoinHandle<()>,
}

impl Drop for Router {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Ends only if the node has stopped, which also ends its watches.
async fn route_changes(node: DataNode, open: WatchRegistration, table: Arc<Mutex<RoutingTable>>) {
    let mut cursor = RingCursor::at(table.lock().position);
    loop {
        match open.next_to_read(&mut cursor) {
            Ok(None) => open.changed().await,
            Ok(Some(name)) => {
                if route(&node, &table, &name, cursor.position).is_err() {
                    return;
                }
                tokio::task::coop::consume_budget().await;
            }
            Err(FellBehind) => {
                cursor = RingCursor::at(node.inner.ring.newest_position());
                table.lock().skip_to(cursor.position);
            }
        }
    }
}

fn route(node: &DataNode, table: &Mutex<RoutingTable>, name: &Arc<str>, position: u64) -> Result<(), Broken> {
    let Ok(address) = Address::parse(name) else { return Ok(()) };
    let document = read_changed(node, &address)?;
    let schema = node.schema_of(address.collection());
    let mut table = table.lock();
    let mut concerned = table.holders_of(name);
    if let Some(document) = &document {
        let fields = (address.collection(), address.id(), &document.resolved.view.fields);
        concerned.extend(
            table.matched_by(name, &Queried { document: &WithFormerNames(&fields, &schema), expired: || None }),
        );
    }
    table.deliver(name, &concerned, position);
    Ok(())
}

/// The membership of one watch in a router.
struct Route {
    router: Arc<Router>,
    id: u64,
}

impl Route {
    fn join(
        node: &DataNode,
        router: Arc<Router>,
        spec: &FilteredWatchSpec,
        watcher: &Arc<Watcher>,
        mirror: &ReaderMirror,
    ) -> Self {
        let id = router.table.lock().insert(spec, watcher);
        let hold_all = || mirror.names_after(None).for_each(|name| router.table.lock().hold(id, name));
        if mirror.len() <= NAMES_AT_ONCE {
            hold_all()
        } else {
            block_in_place(hold_all)
        }
        let mut table = router.table.lock();
        table.recipient(id).complete_after = node.inner.ring.newest_position();
        drop(table);
        Self { router, id }
    }

    fn take(&self, node: &DataNode, cursor: &mut RingCursor) -> Option<Vec<Arc<str>>> {
        let mut table = self.router.table.lock();
        let mut reached = table.position;
        let recipient = table.recipient(self.id);
        if cursor.position < recipient.complete_after {
            return None;
        }
        let closed_at = recipient.closed_at.take();
        if let Some(closed_at) = closed_at {
            reached = closed_at;
            // Not the router's position: it passes over later changes of the documents that it has just left out.
            recipient.complete_after = node.inner.ring.newest_position();
        }
        if reached > cursor.position {
            *cursor = RingCursor::at(reached);
        }
        let names = std::mem::take(&mut recipient.inbox);
        (closed_at.is_none() || !names.is_empty()).then_some(names)
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        self.router.table.lock().remove(self.id);
    }
}

/// The watches of one router, and what it knows of their interests.
#[derive(Default)]
struct RoutingTable {
    /// The router has passed on all changes up to this position of the ring.
    position: u64,
    last_id: u64,
    recipients: HashMap<u64, Recipient>,
    /// The watches whose filter requires one of a few values at a path, by the keys of these values.
    by_value: Vec<(FieldPath, BTreeSet<(SortKey, u64)>)>,
    /// The other watches. The router tests each of their filters.
    unindexed: BTreeSet<u64>,
    /// Each document of each mirror.
    holders: BTreeSet<(Arc<str>, u64)>,
    /// The number of entries in `holders` whose watch has ended.
    stale_holders: usize,
}

struct Recipient {
    spec: FilteredWatchSpec,
    watcher: Arc<Watcher>,
    /// The number of its entries in `holders`.
    held: usize,
    /// The documents that the watch must check for the changes from `complete_after` to `closed_at`, or else to the
    /// router's position.
    inbox: Vec<Arc<str>>,
    complete_after: u64,
    closed_at: Option<u64>,
}

impl RoutingTable {
    fn insert(&mut self, spec: &FilteredWatchSpec, watcher: &Arc<Watcher>) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        // In `state == "up" && host == "ash"`, the value that fewer watches share selects better.
        match spec.filter.required_keys().into_iter().min_by_key(|(path, keys)| self.count_sharers(path, keys)) {
            Some((path, keys)) => self.index_of(path).extend(keys.into_iter().map(|key| (key, id))),
            None => _ = self.unindexed.insert(id),
        }
        let recipient = Recipient {
            spec: spec.clone(),
            watcher: watcher.clone(),
            held: 0,
            inbox: Vec::new(),
            complete_after: u64::MAX,
            closed_at: None,
        };
        self.recipients.insert(id, recipient);
        id
    }

    fn count_sharers(&self, path: &FieldPath, keys: &[SortKey]) -> usize {
        let Some((_, index)) = self.by_value.iter().find(|(indexed, _)| indexed == path) else { return 0 };
        keys.iter().map(|key| ids_of(index, key).count()).sum()
    }

    fn index_of(&mut self, path: &FieldPath) -> &mut BTreeSet<(SortKey, u64)> {
        let place = self.by_value.iter().position(|(indexed, _)| indexed == path).unwrap_or(self.by_value.len());
        if place == self.by_value.len() {
            self.by_value.push((path.clone(), BTreeSet::new()));
        }
        &mut self.by_value[place].1
    }

    fn remove(&mut self, id: u64) {
        let Some(recipient) = self.recipients.remove(&id) else { return };
        for (path, keys) in recipient.spec.filter.required_keys() {
            let index = self.index_of(path);
            for key in keys {
                index.remove(&(key, id));
            }
        }
        self.by_value.retain(|(_, index)| !index.is_empty());
        self.unindexed.remove(&id);
        // Finding the documents of one watch takes a pass over all of them, so wait until that pays.
        self.stale_holders += recipient.held;
        if 2 * self.stale_holders > self.holders.len() {
            self.holders.retain(|(_, id)| self.recipients.contains_key(id));
            self.stale_holders = 0;
        }
    }

    fn recipient(&mut self, id: u64) -> &mut Recipient {
        self.recipients.get_mut(&id).expect("a route keeps its recipient")
    }

    fn hold(&mut self, id: u64, name: &Arc<str>) {
        if self.holders.insert((name.clone(), id)) {
            self.recipient(id).held += 1;
        }
    }

    fn holders_of(&self, name: &Arc<str>) -> Vec<u64> {
        ids_of(&self.holders, name).collect()
    }

    /// The watches whose filter the document may match.
    fn matched_by(&self, name: &str, document: &dyn FieldSource) -> Vec<u64> {
        let mut ids = Vec::from_iter(self.unindexed.iter().copied());
        for (path, index) in &self.by_value {
            ids.extend(ids_of(index, &SortKey::of(&path.read(document))));
        }
        ids.retain(|id| {
            let spec = &self.recipients[id].spec;
            name.starts_with(&spec.prefix)
                && spec.is_wanted(name)
                && (!spec.filter.is_native() || spec.filter.test(document) == Ok(true))
        });
        ids
    }

    /// Passes on a change, which takes the router to `position`.
    fn deliver(&mut self, name: &Arc<str>, ids: &[u64], position: u64) {
        for id in ids {
            let Some(recipient) = self.recipients.get_mut(id) else { continue };
            if recipient.inbox.len() >= INBOX_MAX {
                recipient.closed_at.get_or_insert(self.position);
            } else if !recipient.inbox.contains(name) {
                recipient.inbox.push(name.clone());
            }
            recipient.watcher.wake.notify_one();
        }
        self.position = position;
    }

    /// Leaves the changes up to `position` to the watches.
    fn skip_to(&mut self, position: u64) {
        for recipient in self.recipients.values_mut() {
            recipient.closed_at.get_or_insert(self.position);
            recipient.watcher.wake.notify_one();
        }
        self.position = position;
    }
}

fn ids_of<'i, K: Ord + Clone>(index: &'i BTreeSet<(K, u64)>, key: &K) -> impl Iterator<Item = u64> + use<'i, K> {
    index.range((key.clone(), 0)..=(key.clone(), u64::MAX)).map(|(_, id)| *id)
}
