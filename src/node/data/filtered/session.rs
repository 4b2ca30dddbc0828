//! The state of one filtered watch. It chooses the next document to check, and compares it with the *mirror*, which
//! records what the reader was sent. Each difference becomes an event.
//!
//! Usually the node's ring buffer of recent changes names the documents to check, or the [router](super::router) does. A
//! scan checks all documents instead: at the start, after the ring has dropped a change, and after a schema or a policy
//! has changed. An expiry is no write, so a filter that asks about it needs a scan from time to time.
//!
//! Each check reads the document as it is now. Only before the event `synced` does the watch read
//! [copies from one state](crate::data::marks).

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::base::pattern::NamePattern;
use folkmoot_core::conflict::variables::{STEPS_MAX, StepBudget};
use folkmoot_core::document::Address;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::query::Filter;
use xxhash_rust::xxh3::Xxh3;

use super::mirror::{MemoryCharge, ReaderMirror};
use super::router::ChangeSource;
use super::stream::FilterEvent;
use crate::data::DataNode;
use crate::data::find::{Queried, WithFormerNames, expired_of, is_about_expiry};
use crate::data::marks::PendingCopies;
use crate::data::shared_reads::{SharedDocument, read_alone, read_changed};
use crate::data::snapshot::{PAGES_AT_ONCE, walk};
use crate::data::watch::{PendingChanges, WatchRegistration};
use crate::runtime::recent::RingCursor;
use crate::runtime::replica_lock::block_in_place;
use crate::runtime::ring::document_of;
use crate::{ResolvedDocument, WatchError};

/// A scan takes this many names at once.
pub(super) const NAMES_AT_ONCE: usize = 1_024;
/// After this time without an event, the watch lets other tasks run.
const BUSY_MAX: Duration = Duration::from_millis(2);
/// A filter is costly if it needs more steps than this for one document. That is about 1 ms. A measured time would not
/// work here, because every filter is slow on a busy host.
const CHEAP_STEPS_MAX: u64 = STEPS_MAX / 50;

/// The pause between two scans for expired fields is at least this long, and ten times as long as the last scan.
const EXPIRY_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The request for a filtered watch: the names and the filter that select the documents, and who may read them.
#[derive(Clone)]
pub struct FilteredWatchSpec {
    /// Starts with a collection and a slash.
    pub prefix: String,
    /// Selects among the documents under `prefix`.
    pub names: NamePattern,
    /// The condition that a document must meet.
    pub filter: Arc<Filter>,
    /// Names the reader and its permissions. Only the same reader can resume a watch.
    pub reader: String,
    /// True if the reader may see the document with this name.
    pub may_read: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// True if the event `synced` comes again after each group of changes.
    pub marks: bool,
}

impl FilteredWatchSpec {
    pub(super) fn is_wanted(&self, name: &str) -> bool {
        self.names.matches(name) && (self.may_read)(name)
    }
}

impl fmt::Debug for FilteredWatchSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Interest({}, {})", self.prefix, self.filter.text())
    }
}

/// The state of one filtered watch. It outlives the reader's connection, so that the reader can resume.
#[derive(Debug)]
pub(super) struct WatchSession {
    interest: FilteredWatchSpec,
    /// Counts the memory of the filter.
    _charge: Arc<MemoryCharge>,
    mirror: ReaderMirror,
    /// The documents to check first.
    due: VecDeque<Arc<str>>,
    /// Set while the due documents are the last ones before `synced`.
    copies: Option<PendingCopies>,
    /// The copies have not fitted into the memory, and the watch tries again at this position of the ring.
    copy_from: u64,
    scan: ScanPhase,
    scan_began: Instant,
    /// When a filter that asks about expiry needs its next scan.
    rescan_at: Option<Instant>,
    /// The watch has checked all changes up to this place in the ring, apart from the due documents.
    cursor: RingCursor,
    /// See [`Schemas::rule_changes`](folkmoot_core::engine::schemas::Schemas::rule_changes). `None` if a scan must start.
    rule_changes: Option<u64>,
    /// Counts how often the watch was resumed. Only the last stream may continue.
    pub resumes: u64,
    /// The most steps that the filter needed for a recent document. The number shrinks with each cheaper document.
    steps: u64,
}

/// The phase of a filtered watch's scan of all documents. The scan first checks the documents that the reader already
/// has, and then the collection. Each phase holds the name after which it continues.
#[derive(Debug)]
enum ScanPhase {
    /// Finds the documents that have left or changed.
    Mirror(Option<Arc<str>>),
    /// Finds the documents that have entered.
    Collection(Option<Arc<str>>),
    /// Checks the documents of the last search.
    Rest,
    Done,
}

type SharedEvent = FilterEvent<Arc<SharedDocument>>;

/// The result of one step of a filtered watch, which tells its stream what to do next.
pub(super) enum WatchStepOutcome {
    /// An event and its number.
    Event(u64, SharedEvent),
    /// The session needs the next matching names after this one. See [`WatchSession::on_search_result`].
    Search(Option<Arc<str>>),
    /// There is more to check.
    Busy,
    /// There is nothing to check before the next change, or before this time.
    Idle(Option<Instant>),
}

impl WatchSession {
    pub fn new(node: &DataNode, interest: FilteredWatchSpec, _charge: Arc<MemoryCharge>) -> Self {
        let mirror = ReaderMirror::new(node.state.filtered.usage.clone());
        let due = VecDeque::new();
        Self {
            interest,
            _charge,
            mirror,
            due,
            copies: None,
            copy_from: 0,
            scan: ScanPhase::Done,
            scan_began: Instant::now(),
            rescan_at: None,
            cursor: RingCursor::at(0),
            rule_changes: None,
            resumes: 0,
            steps: 0,
        }
    }

    pub fn is_costly(&self) -> bool {
        self.steps > CHEAP_STEPS_MAX
    }

    /// Goes back to the event `number`. Returns false and changes nothing if this is not possible.
    pub fn resume(&mut self, interest: &FilteredWatchSpec, number: u64) -> bool {
        let own = &self.interest;
        let is_same = (&own.prefix, &own.names, own.filter.text(), &own.reader, own.marks)
            == (&interest.prefix, &interest.names, interest.filter.text(), &interest.reader, interest.marks);
        let Some(undone) = is_same.then(|| self.mirror.rewind(number)).flatten() else { return false };
        undone.into_iter().rev().for_each(|name| self.due.push_front(name));
        self.drop_copies();
        if interest.marks {
            self.mirror.mark_unsynced();
        }
        self.resumes += 1;
        true
    }

    /// Frees the copies. The watch reads the due documents as they are then, and makes new copies afterwards.
    pub fn drop_copies(&mut self) {
        self.copies = None;
    }

    /// Checks documents until there is an event.
    pub fn advance(&mut self, node: &DataNode, source: &ChangeSource) -> Result<WatchStepOutcome, WatchError> {
        let start = Instant::now();
        let rule_changes = Some(node.inner.replica.read().schemas().rule_changes());
        if self.copies.is_none() && std::mem::replace(&mut self.rule_changes, rule_changes) != rule_changes {
            self.start_scan(node);
        }
        if self.copies.is_none() && self.rescan_at.take_if(|at| *at <= start).is_some() {
            self.start_scan(node);
        }
        while start.elapsed() < BUSY_MAX {
            if let Some(name) = self.due.front().cloned() {
                // After an error, the name stays due for a reader that resumes.
                let event = self.check(node, source, name)?;
                self.due.pop_front();
                let Some((number, event)) = event else { continue };
                return Ok(WatchStepOutcome::Event(number, event));
            } else if let ScanPhase::Mirror(after) = &self.scan {
                self.due.extend(self.mirror.names_after(after.as_deref()).take(NAMES_AT_ONCE).cloned());
                self.scan =
                    self.due.back().map_or(ScanPhase::Collection(None), |last| ScanPhase::Mirror(Some(last.clone())));
            } else if let ScanPhase::Collection(after) = &self.scan {
                return Ok(WatchStepOutcome::Search(after.clone()));
            } else if let ScanPhase::Rest = &self.scan {
                self.end_scan(node);
            } else if self.copies.take().is_some() {
                let number = self.mirror.mark_synced();
                return Ok(WatchStepOutcome::Event(number, FilterEvent::Synced { documents: self.mirror.len() }));
            } else if !self.mirror.is_synced() && self.cursor.position >= self.copy_from {
                self.copy_pending(node, &source.registration);
            } else if let Some(names) = source.take_routed(node, &self.mirror, &mut self.cursor)? {
                if names.is_empty() {
                    return Ok(WatchStepOutcome::Idle(self.rescan_at));
                }
                self.due.extend(names);
            } else {
                match source.registration.next_to_read(&mut self.cursor) {
                    Ok(Some(name)) => self.due.push_back(name),
                    Ok(None) if self.mirror.is_synced() && !source.is_routed() => {
                        return Ok(WatchStepOutcome::Idle(self.rescan_at));
                    }
                    Ok(None) => {}
                    Err(_) => self.start_scan(node),
                }
            }
        }
        Ok(WatchStepOutcome::Busy)
    }

    /// Copies the documents in which the mirror may differ from the present state, and makes them due.
    fn copy_pending(&mut self, node: &DataNode, open: &WatchRegistration) {
        let PendingChanges { entries, mut snapshot, position } = open.pending(self.cursor.position);
        let rule_changes = Some(snapshot.rules.rule_changes());
        let mut names = Vec::new();
        match entries.ok().filter(|_| rule_changes == self.rule_changes) {
            Some(entries) => {
                let mut seen = BTreeSet::new();
                let changed = entries.into_iter().filter_map(|(_, entry)| document_of(Some(entry)));
                names.extend(changed.filter(|name| self.interest.is_wanted(name) && seen.insert(name.clone())));
            }
            // Any document may differ. Under heavy writes, every further scan could end like this too.
            None => block_in_place(|| {
                let all = walk(node, &mut snapshot, &self.interest.prefix, None, PAGES_AT_ONCE).map(|(name, _)| name);
                names.extend(self.mirror.names_after(None).cloned());
                names.extend(all.filter(|name| self.interest.is_wanted(name) && self.mirror.hash_of(name).is_none()));
            }),
        }
        self.copies = PendingCopies::of(node, snapshot, &names);
        if self.copies.is_some() {
            self.due = names.into();
            self.cursor = RingCursor::at(position);
            self.rule_changes = rule_changes;
        } else if rule_changes == self.rule_changes {
            self.copy_from = position;
        } else {
            self.rule_changes = rule_changes;
            self.start_scan(node);
        }
    }

    /// Starts a scan of all documents. The position in the ring is taken first, so the ring has every change that the
    /// scan may miss.
    fn start_scan(&mut self, node: &DataNode) {
        self.cursor = RingCursor::at(node.inner.ring.newest_position());
        self.scan = ScanPhase::Mirror(None);
        self.scan_began = Instant::now();
        self.rescan_at = None;
    }

    fn end_scan(&mut self, node: &DataNode) {
        self.scan = ScanPhase::Done;
        let schema = node.schema_of(collection_of(&self.interest.prefix));
        let asks_about_expiry = self.interest.filter.fields().any(|field| is_about_expiry(&schema, field));
        self.rescan_at =
            asks_about_expiry.then(|| Instant::now() + EXPIRY_PAUSE_MIN.max(10 * self.scan_began.elapsed()));
    }

    /// Takes the result of a [`WatchStepOutcome::Search`].
    pub fn on_search_result(&mut self, names: Vec<Arc<str>>, next: Option<Arc<str>>) {
        self.scan = next.map_or(ScanPhase::Rest, |next| ScanPhase::Collection(Some(next)));
        self.due.extend(names.into_iter().filter(|name| self.mirror.hash_of(name).is_none()));
    }

    /// Compares a document with the mirror. If they differ, records and returns an event.
    fn check(
        &mut self,
        node: &DataNode,
        source: &ChangeSource,
        name: Arc<str>,
    ) -> Result<Option<(u64, SharedEvent)>, WatchError> {
        let filter = &self.interest.filter;
        let is_wanted = self.interest.is_wanted(&name);
        let Some(address) = Address::parse(&name).ok().filter(|_| is_wanted) else { return Ok(None) };
        let id = address.id().to_owned();
        let document = match &self.copies {
            Some(copies) => copies.read(node, &name)?,
            None if matches!(self.scan, ScanPhase::Done) => read_changed(node, &address)?,
            None => read_alone(node, &address)?,
        };
        let deleted = document.is_none();
        let spent = StepBudget::default();
        let test = |resolved: &ResolvedDocument| {
            let fields = (address.collection(), &*id, &resolved.view.fields);
            let schema = match &self.copies {
                Some(copies) => copies.rules.of(address.collection()).0.clone(),
                None => node.schema_of(address.collection()),
            };
            let document =
                Queried { document: &WithFormerNames(&fields, &schema), expired: || expired_of(resolved, &schema) };
            filter.test_within(&document, &spent)
        };
        let document = document.filter(|shared| test(&shared.resolved) == Ok(true));
        self.steps = spent.used_steps().max(self.steps * 7 / 8);
        let before = self.mirror.hash_of(&name);
        let hash = document.as_ref().map(|shared| *shared.hash.get_or_init(|| hash_of(&shared.resolved)));
        let event = match document {
            _ if before == hash => return Ok(None),
            None => FilterEvent::Leave { id, deleted },
            Some(document) if before.is_some() => FilterEvent::Update { id, document },
            Some(document) if node.state.filtered.make_room(self.mirror.len()) => FilterEvent::Enter { id, document },
            Some(_) => return Err(WatchError::TooLarge),
        };
        if before.is_none() {
            source.on_entered(&name);
        } else if hash.is_none() {
            source.on_left(&name);
        }
        if self.interest.marks {
            self.mirror.mark_unsynced();
        }
        Ok(Some((self.mirror.set(name, hash), event)))
    }
}

/// The ETag cannot replace this hash: it changes with the schema, even if all values stay the same.
fn hash_of(resolved: &ResolvedDocument) -> u64 {
    let mut hasher = Xxh3::new();
    resolved.view.fields.hash(&mut hasher);
    resolved.expired.hash(&mut hasher);
    resolved.view.siblings.values().flatten().for_each(|sibling| sibling.dot.hash(&mut hasher));
    hasher.finish()
}
