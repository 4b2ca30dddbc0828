//! Imports the documents of a backup from `folkmoot export`. Each document is imported separately, so an error in one
//! does not affect the others.
//!
//! A backup is older than the running cluster. So VMs, tasks and locks that are in use stay unchanged. Decided fields
//! change only by a new decision. The result names every field that differs from the backup.

use crate::ordered::OrderedSet;

use serde_json::{Map, Value as Json};

use super::access::is_revocation;
use super::capacity::EscrowError;
use super::decide::{DecideError, Decision};
use super::handle::Node;
use super::write::{DocumentWrite, Durability, IfMatch, Missing, TRIES_MAX, WriteBody, WriteError};
use crate::crdt::FieldKind;
use crate::document::{Address, PlanError};
use crate::domain::capacity::{self, Escrow};
use crate::domain::deciding::decide_ahead;
use crate::domain::{Host, cache, runs, tasks, vms, workers};

/// A document that is too large for one write is restored in parts of this size.
const PART_VALUES: usize = 10_000;
const PART_BYTES: usize = 2 << 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Decide(#[from] DecideError),
    #[error(transparent)]
    Capacity(#[from] EscrowError),
    #[error("other writers keep changing {0}: import it again")]
    Contended(Address),
}

impl Node {
    /// Imports one exported document, and returns the names of the fields that differ from the backup. The document is
    /// in memory when this returns. To wait for the disk, call [`Node::write`] with an empty list.
    pub async fn import(&self, address: &Address, exported: Map<String, Json>) -> Result<Vec<String>, ImportError> {
        if address.collection() == capacity::COLLECTION {
            return self.restore_limits(address, &exported).await.map(|()| Vec::new());
        }
        // The value of a cache entry would look new, and could replace a newer one.
        if cache::is_copy(address.as_str()) {
            return Ok(Vec::new());
        }
        // An older invalidation would make invalid cache entries valid again.
        if address.collection() == cache::INVALIDATIONS {
            return Ok(differing(&exported, &self.fields_here(address)));
        }
        let wanted = match address.collection() {
            vms::COLLECTION => vms::restored(exported),
            tasks::COLLECTION if tasks::is_task(address.id()) => tasks::restored(exported, self.wall_ms()),
            _ => exported,
        };
        let decision = self.decision_of_backup(address, &wanted, &self.fields_here(address));
        let request = self.draw();
        let decide = || async {
            if decision.set.is_empty() {
                return Ok(());
            }
            match decide_ahead(self, request, address, &decision).await {
                // This cluster has made another decision since the backup. That decision stays.
                Ok(_) | Err(DecideError::Held { .. } | DecideError::Differs { .. }) => Ok(()),
                Err(error) => Err(error),
            }
        };
        // Decide first and write the document later. Otherwise a worker could see a completed task as pending.
        decide().await?;
        let wanted = self.with_grown(address, wanted);
        self.write_whole(address, &wanted, &OrderedSet::new(), None).await?;
        // Repeat the decision now that the document exists. This writes the decided fields into the document, even if
        // the voters have already deleted the first decision.
        decide().await?;
        let mut kept = differing(&wanted, &self.fields_here(address));
        kept.retain(|field| address.collection() != workers::COLLECTION || !workers::is_own(field));
        Ok(kept)
    }

    /// Restores the limits of a worker's capacity. The nodes request new rights within these limits.
    async fn restore_limits(&self, address: &Address, exported: &Map<String, Json>) -> Result<(), ImportError> {
        let limits = Escrow::of(exported.get(capacity::ESCROW)).map_err(EscrowError::from)?.limits;
        let here = self.capacity().read(address.id()).map(|capacity| capacity.escrow.limits);
        if !limits.is_nothing() && here.ok().as_ref() != Some(&limits) {
            self.capacity().set_limits(address.id(), &limits).await?;
        }
        Ok(())
    }

    pub(super) fn fields_here(&self, address: &Address) -> Map<String, Json> {
        self.read(address).document.map(|shown| shown.view.fields).unwrap_or_default()
    }

    /// Like [`Node::write_back`], for a document of any size. The fields in `untouched` keep their current values.
    pub(super) async fn write_whole(
        &self,
        address: &Address,
        wanted: &Map<String, Json>,
        untouched: &OrderedSet<String>,
        expected: Option<&Map<String, Json>>,
    ) -> Result<(), ImportError> {
        match self.write_back(address, wanted, untouched, expected).await {
            Err(ImportError::Write(WriteError::TooLarge { .. })) => {
                let mut expected = expected.cloned();
                for part in self.parts(address, wanted) {
                    self.write_back(address, &part, untouched, expected.as_ref()).await?;
                    expected = expected.map(|_| self.fields_here(address));
                }
                self.write_back(address, wanted, untouched, expected.as_ref()).await
            }
            written => written,
        }
    }

    /// Restores the fields that merge. If a field does not accept an older value, the field keeps its current value.
    /// If the write would replace a value that differs from `expected`, it fails with [`ImportError::Contended`].
    async fn write_back(
        &self,
        address: &Address,
        wanted: &Map<String, Json>,
        untouched: &OrderedSet<String>,
        expected: Option<&Map<String, Json>>,
    ) -> Result<(), ImportError> {
        let (mut stays, mut tries) = (self.decided_fields(address), 0);
        while tries < TRIES_MAX {
            let here = self.read(address).document;
            let (etag, here) = here.map_or_else(Default::default, |shown| (Some(shown.etag), shown.view.fields));
            let is_run = vms::is_run(&here);
            let is_own = |field: &str| match address.collection() {
                vms::COLLECTION => is_run && vms::OF_ITS_HOST.contains(&field),
                // A heartbeat or a metric from a backup would look fresh.
                workers::COLLECTION if ["heartbeat", workers::metrics::FIELD].contains(&field) => true,
                workers::COLLECTION => !here.is_empty() && workers::is_own(field),
                _ => is_revocation(address, field, &here),
            };
            let stay = |field: &str| stays.contains(field) || untouched.contains(field) || is_own(field);
            let has_changed = |old: &Map<String, Json>| {
                old.keys().chain(here.keys()).any(|field| !stay(field) && old.get(field) != here.get(field))
            };
            if expected.is_some_and(has_changed) {
                break;
            }
            let given = wanted.iter().filter(|(field, _)| !stay(field));
            let kept = here.iter().filter(|(field, _)| stay(field));
            let fields = given.chain(kept).map(|(field, value)| (field.clone(), value.clone())).collect();
            let write = DocumentWrite {
                address: address.clone(),
                body: WriteBody::Restore(fields),
                create_only: etag.is_none(),
                if_match: etag.map(|etag| IfMatch::Tags(vec![etag])),
                missing: Missing::Create,
            };
            match self.apply(&[write], Durability::Memory).await {
                Ok(_) => return Ok(()),
                Err(WriteError::Precondition { .. }) => tries += 1,
                Err(error) => match not_taken_back(&error, &here) {
                    Some(field) if stays.insert(field.clone()) => {}
                    _ => return Err(error.into()),
                },
            }
        }
        Err(ImportError::Contended(address.clone()))
    }

    /// Adds the present elements of grow-only sets to `wanted`, because no write can remove them.
    fn with_grown(&self, address: &Address, mut wanted: Map<String, Json>) -> Map<String, Json> {
        let here = self.fields_here(address);
        for field in self.fields_of(address, |kind| kind == FieldKind::GSet) {
            if let (Some(Json::Array(wanted)), Some(Json::Array(here))) = (wanted.get_mut(&field), here.get(&field)) {
                let known: OrderedSet<String> = wanted.iter().map(Json::to_string).collect();
                wanted.extend(here.iter().filter(|element| !known.contains(&element.to_string())).cloned());
            }
        }
        wanted
    }

    /// Plans the steps to restore a document that is too large for one write. Each step contains the previous step and
    /// one more part of the document.
    fn parts(&self, address: &Address, wanted: &Map<String, Json>) -> Vec<Map<String, Json>> {
        let sets = self.fields_of(address, FieldKind::is_set);
        let mut parts = Vec::new();
        let (mut fields, mut values, mut bytes) = (self.fields_here(address), 0, 0);
        let mut add = |fields: &Map<String, Json>, size: usize| {
            (values, bytes) = (values + 1, bytes + size);
            if values >= PART_VALUES || bytes >= PART_BYTES {
                (values, bytes) = (0, 0);
                parts.push(fields.clone());
            }
        };
        for (field, value) in wanted {
            if let Json::Object(entries) = value {
                fields.insert(field.clone(), Json::Object(Map::new()));
                for (key, value) in entries {
                    fields[field][key] = value.clone();
                    add(&fields, value.to_string().len());
                }
                continue;
            }
            if let Some(elements) = value.as_array().filter(|_| sets.contains(field)) {
                for end in (0..elements.len()).step_by(PART_VALUES).skip(1) {
                    fields.insert(field.clone(), elements[..end].into());
                    add(&fields, PART_BYTES);
                }
            }
            fields.insert(field.clone(), value.clone());
            add(&fields, value.to_string().len());
        }
        parts
    }

    fn decided_fields(&self, address: &Address) -> OrderedSet<String> {
        self.fields_of(address, |kind| kind == FieldKind::Quorum)
    }

    /// The names of the declared fields whose type matches the predicate `wanted`.
    fn fields_of(&self, address: &Address, wanted: impl Fn(FieldKind) -> bool) -> OrderedSet<String> {
        let replica = self.inner.replica.read();
        let fields = replica.schema(address.collection()).0.fields.iter();
        fields.filter(|(_, field)| wanted(field.kind)).map(|(name, _)| name.clone()).collect()
    }

    /// The decision that a quorum must make to restore the document.
    fn decision_of_backup(&self, address: &Address, wanted: &Map<String, Json>, here: &Map<String, Json>) -> Decision {
        let differs = |field: &String| wanted.get(field) != here.get(field);
        let fields = self.decided_fields(address).into_iter().filter(differs);
        let mut set: Vec<_> = fields.map(|field| (field.clone(), wanted.get(&field).cloned())).collect();
        match address.collection() {
            // A backup never decides which host runs a VM.
            vms::COLLECTION => Decision::default(),
            tasks::COLLECTION => tasks::decision_of_backup(set, here),
            // With an older record, a job could run twice in one period. So restore only a missing record.
            runs::COLLECTION => {
                set.retain(|(field, _)| field != runs::FIELD || !here.contains_key(field));
                let record = set.iter().filter(|(field, _)| field == runs::FIELD);
                Decision { tests: record.map(|(field, _)| (field.clone(), None)).collect(), set, ..Decision::default() }
            }
            _ => Decision { set, ..Decision::default() },
        }
    }
}

/// If a write failed because a field does not accept an older value, returns that field. Returns `None` for all other
/// errors.
fn not_taken_back(error: &WriteError, here: &Map<String, Json>) -> Option<String> {
    let path = match error {
        WriteError::Frozen { field, .. }
        | WriteError::Plan {
            error:
                PlanError::AlreadyWritten { field }
                | PlanError::ByBallot { field }
                | PlanError::Count { field, .. }
                | PlanError::GrowOnly { field },
            ..
        } => field,
        _ => return None,
    };
    let is_of =
        |field: &&String| path.strip_prefix(field.as_str()).is_some_and(|key| key.is_empty() || key.starts_with('.'));
    here.keys().filter(is_of).max_by_key(|field| field.len()).cloned()
}

/// The fields whose values differ between `wanted` and `here`, sorted by name.
pub(super) fn differing(wanted: &Map<String, Json>, here: &Map<String, Json>) -> Vec<String> {
    let names: OrderedSet<&String> = wanted.keys().chain(here.keys()).collect();
    let differs = |field: &&String| match (wanted.get(*field), here.get(*field)) {
        // Ignore the order of the elements. Sets have no order, so a handwritten file may list them in any order.
        (Some(Json::Array(a)), Some(Json::Array(b))) => {
            a != b
                && OrderedSet::from_iter(a.iter().map(Json::to_string))
                    != OrderedSet::from_iter(b.iter().map(Json::to_string))
        }
        (a, b) => a != b,
    };
    names.into_iter().filter(differs).cloned().collect()
}
