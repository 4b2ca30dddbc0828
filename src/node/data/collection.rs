//! A typed view of one collection, for programs that embed a node. Documents are Rust values.
//!
//! A mix of two enum variants is a value that no variant has, and a mix of two structs can break their rules. So each
//! nested struct or enum is written as one value, and only the fields of the document and the keys of maps merge.
//!
//! | file | purpose |
//! |---|---|
//! | `shape` | tells maps from structs and enums |
//! | `flatten` | looks behind `#[serde(flatten)]` |
//! | `probe` | lists the errors of reading a document, for `flatten` |
//! | `difference` | turns the change of a value into the patch of an `update` |

mod difference;
mod flatten;
mod probe;
mod shape;

use std::fmt;
use std::marker::PhantomData;

use folkmoot_contract::Group;
use folkmoot_contract::base::json::first_not_finite;
use folkmoot_core::document::address::check_collection;
use folkmoot_core::document::{Address, AddressError, Edit};
use folkmoot_fleet::{Host, broken_as_write_error};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};

use self::difference::TypedUpdate;
use self::flatten::{EnumSearch, serialized_fields};
use self::shape::{SerdeKind, SerdeShape};
use super::filtered::FilterEvent;
use super::find::{FindError, Paging, Query};
use super::idempotency::{IdempotencyError, IdempotencyKey, write_once};
use super::read::ResolvedDocument;
use super::watch::WatchError;
use super::write::{DocumentWrite, Durability, Missing, Receipt, WriteBody, WriteError};
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::past::Moment;

/// Reads, writes, finds and watches the documents of one collection as Rust values of the type `T`. `put` removes the
/// fields that `T` does not have. `update` and `edit` keep them.
///
/// `T` is a struct or a map. Concurrent writes merge field by field, and in a map key by key. A nested struct or enum
/// is one value, unless the schema declares it as a `map` or as `json`: readers see the version of one writer, and the
/// others are siblings. A list or a set is one value too, until you use [`Collection::add`] or [`Collection::remove`].
pub struct Collection<T> {
    node: DataNode,
    name: String,
    durability: Durability,
    enum_search: EnumSearch,
    of: PhantomData<fn() -> T>,
}

/// The stream of [`Collection::watch_where`], which reports the documents that begin to match a filter, change, or stop
/// matching. A matching document that cannot be read as a `T` is still reported, with an error in place of its value.
pub type TypedEvents<T> = BoxStream<'static, Result<FilterEvent<Result<T, CollectionError>>, WatchError>>;

/// Documents with their ids. A document that cannot be read as a `T` has an error in place of its value, so that it
/// hides no others.
pub type TypedItems<T> = Vec<(String, Result<T, CollectionError>)>;

/// The reason why a call on a typed [`Collection`] failed. Nothing was written, unless the [`WriteError`] says that the
/// write was applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CollectionError {
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The document does not fit the Rust type.
    #[error("{id} cannot be read as this type: {cause}")]
    Shape {
        /// The id of the document.
        id: String,
        /// What went wrong.
        cause: serde_json::Error,
    },
    /// The value does not serialize to a JSON object.
    #[error("a document is an object of fields, and this value is not one: derive Serialize on a struct")]
    NotAnObject,
    /// The type of the document is an enum, or has an enum with `#[serde(flatten)]`.
    #[error(
        "a document cannot be an enum or flatten one, because concurrent writes would mix the fields of two variants: \
         put the enum into a field of a struct, without `flatten`"
    )]
    Enum,
    /// A number is infinite or NaN.
    #[error("{id}: `{field}` is infinite or NaN, and JSON has no such value: leave it out, or store it as text")]
    NotFinite {
        /// The id of the document.
        id: String,
        /// The path of the number.
        field: String,
    },
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A write with an idempotency key failed.
    #[error(transparent)]
    Idempotency(#[from] IdempotencyError),
    /// The search failed.
    #[error(transparent)]
    Find(#[from] FindError),
    /// The document does not exist.
    #[error("{id} does not exist")]
    NotFound {
        /// The id of the document.
        id: String,
    },
    /// The watch cannot start.
    #[error(transparent)]
    Watch(#[from] WatchError),
}

broken_as_write_error!(CollectionError);

impl<T> fmt::Debug for Collection<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Collection({})", self.name)
    }
}

impl<T: Serialize + DeserializeOwned> Collection<T> {
    pub(super) fn new(node: &DataNode, name: &str) -> Result<Self, AddressError> {
        check_collection(name)?;
        Ok(Self {
            node: node.clone(),
            name: name.to_owned(),
            durability: Durability::Local,
            enum_search: EnumSearch::default(),
            of: PhantomData,
        })
    }

    /// Sets the durability of writes. By default, a write waits until it is on the local disk.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// Returns the document as this node knows it, or `None` if it does not exist. Expired fields (`ttl_ms`) keep their
    /// last values. [`Collection::expired`] lists these fields.
    pub fn get(&self, id: &str) -> Result<Option<T>, CollectionError> {
        let resolved = self.node.read(&self.address(id)?)?.document;
        resolved.map(|resolved| decode(id, resolved)).transpose()
    }

    /// Lists the expired fields of a document. A field expires if nobody writes it within its time to live.
    pub fn expired(&self, id: &str) -> Result<Vec<String>, CollectionError> {
        Ok(self.node.read(&self.address(id)?)?.document.map(|resolved| resolved.expired).unwrap_or_default())
    }

    /// Creates the document. Fails if this node has it already.
    pub async fn create(&self, id: &str, value: &T) -> Result<Receipt, CollectionError> {
        let write = DocumentWrite { create_only: true, ..self.put_of(id, value)? };
        Ok(self.node.write(vec![write], self.durability).await?)
    }

    /// Writes every field of the document, and removes the others. To change some fields, use [`Collection::update`].
    pub async fn put(&self, id: &str, value: &T) -> Result<Receipt, CollectionError> {
        let write = DocumentWrite { missing: Missing::Create, ..self.put_of(id, value)? };
        Ok(self.node.write(vec![write], self.durability).await?)
    }

    /// Reads the document, lets the function `change` edit it, and writes only what the function has changed. The
    /// fields that `T` does not have stay, also inside a changed struct.
    ///
    /// Updates of one document wait for each other, and if another write on this node comes in between, the function
    /// runs again. **This holds only at one node:** if two nodes both read 10 and write 11, the result is 11. So count
    /// with [`Collection::incr`]. An update that changes a counter is refused.
    pub async fn update(&self, id: &str, mut change: impl FnMut(&mut T)) -> Result<Receipt, CollectionError> {
        let change = |resolved: Option<ResolvedDocument>| {
            let resolved = resolved.ok_or_else(|| CollectionError::NotFound { id: id.to_owned() })?;
            let stored = resolved.view.fields.clone();
            let mut value: T = decode(id, resolved)?;
            let misfit = |cause| CollectionError::Shape { id: id.to_owned(), cause };
            let before = serde_json::to_value(&value).map_err(misfit)?;
            change(&mut value);
            let (after, shape) = self.encode(id, &value)?;
            let update = TypedUpdate {
                stored: &stored,
                before: before.as_object().ok_or(CollectionError::NotAnObject)?,
                after: &after,
                shape: &shape,
                schema: &self.node.schema_of(&self.name),
                reencode: reencode::<T>,
            };
            let (patch, indivisible) = update.patch().map_err(misfit)?;
            Ok::<_, CollectionError>((WriteBody::Update(patch), indivisible))
        };
        self.node.read_modify_write(&self.address(id)?, Missing::Refuse, self.durability, change).await
    }

    /// Adds `by` to a counter. The increments of all nodes add up. Creates the document if it does not exist.
    pub async fn incr(&self, id: &str, field: &str, by: i64) -> Result<Receipt, CollectionError> {
        self.edit(id, vec![Edit::incr(field, by)]).await
    }

    /// Adds an element to a set, which keeps the elements of all nodes. Creates the document if it does not exist.
    pub async fn add(&self, id: &str, field: &str, element: impl Serialize) -> Result<Receipt, CollectionError> {
        self.edit(id, vec![Edit::add(field, element)]).await
    }

    /// Removes an element from a set, unless another node adds it concurrently. Fails if the document does not exist.
    pub async fn remove(&self, id: &str, field: &str, element: impl Serialize) -> Result<Receipt, CollectionError> {
        let write = DocumentWrite::edit(self.address(id)?, vec![Edit::remove(field, element)]);
        Ok(self.node.write(vec![write], self.durability).await?)
    }

    /// Edits single fields: increments, elements of sets, keys of maps. Creates the document if it does not exist.
    pub async fn edit(&self, id: &str, edits: Vec<Edit>) -> Result<Receipt, CollectionError> {
        self.write(id, WriteBody::Edits(edits)).await
    }

    /// Like [`Collection::edit`], but a repeat with the same key changes nothing. See [`Node::write_once`].
    pub async fn edit_once(
        &self,
        key: &IdempotencyKey,
        id: &str,
        edits: Vec<Edit>,
    ) -> Result<Receipt, CollectionError> {
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::edit(self.address(id)?, edits) };
        Ok(write_once(&self.node, key, vec![write], self.durability).await?)
    }

    /// Deletes the document. Fails if it does not exist.
    pub async fn delete(&self, id: &str) -> Result<Receipt, CollectionError> {
        self.write(id, WriteBody::Delete).await
    }

    /// All documents with their ids, in order of ids.
    pub fn list(&self) -> Result<TypedItems<T>, CollectionError> {
        let read = || self.node.documents(&self.name, None).map(decode_item::<T>).collect::<Vec<_>>();
        Ok(self.node.if_intact(read)?)
    }

    /// Finds documents by their values, and returns them with their ids. Without a limit, it returns all that match.
    pub async fn find(&self, query: impl Into<Query>) -> Result<TypedItems<T>, CollectionError> {
        let mut query = query.into();
        let mut found = Vec::new();
        let mut after = None;
        if query.count_by.is_some() {
            return Err(FindError::Combination("`find` returns documents: count with `count_by` instead").into());
        }
        let limit = query.limit.unwrap_or(usize::MAX);
        while found.len() < limit {
            query.limit = Some(limit - found.len());
            let page = self.node.find(&self.name, &query, Paging { after, ..Paging::default() }).await?;
            found.extend(page.items.into_iter().map(decode_item::<T>));
            // An age such as `-2h` names a later moment on each page.
            if let (Some(at), Some(coverage)) = (query.at.as_mut().filter(|at| **at != Moment::Now), page.coverage) {
                *at = Moment::At(coverage.at.0);
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        Ok(found)
    }

    /// Counts the documents of a query for each value of a field. The largest count comes first.
    pub async fn count_by(&self, field: &str, query: impl Into<Query>) -> Result<Vec<Group>, CollectionError> {
        let query = Query { count_by: Some(field.to_owned()), ..query.into() };
        Ok(self.node.find(&self.name, &query, Paging::default()).await?.groups.unwrap_or_default())
    }

    /// Streams all future changes. Each item has the id of a document and its new value. The value is `None` if the
    /// document was deleted. The stream ends only if the reader has missed changes, or if the node has stopped.
    pub fn watch(
        &self,
    ) -> Result<impl Stream<Item = (String, Result<Option<T>, CollectionError>)> + Unpin + use<T>, CollectionError>
    {
        let changes = self.node.watch(&format!("{}/", self.name), None)?;
        Ok(changes.map(|change| {
            let id = change.address.id().to_owned();
            let value = change.document.map(|resolved| decode(&id, resolved)).transpose();
            (id, value)
        }))
    }

    /// Streams the documents that match a filter: first all that match now, and then each one that enters the filter,
    /// changes, or leaves. The stream skips nothing, even if the reader is slow. It ends only after an error.
    pub fn watch_where(&self, filter: folkmoot_core::query::Filter) -> Result<TypedEvents<T>, CollectionError>
    where
        T: 'static,
    {
        let events = self.node.watch_where(&self.name, filter, None)?;
        Ok(events.map(|event| event.map(|(_, event)| event.map(decode))).boxed())
    }

    fn address(&self, id: &str) -> Result<Address, AddressError> {
        Address::new(&self.name, id)
    }

    fn put_of(&self, id: &str, value: &T) -> Result<DocumentWrite, CollectionError> {
        let address = self.address(id)?;
        let (fields, shape) = self.encode(id, value)?;
        let indivisible = shape.indivisible(&fields);
        Ok(DocumentWrite { indivisible, ..DocumentWrite::new(address, WriteBody::Put(fields)) })
    }

    /// The fields of a document and their shape. Refuses a value that cannot be written safely.
    fn encode(&self, id: &str, value: &T) -> Result<(Map<String, Json>, SerdeShape), CollectionError> {
        let json = to_json(id, value)?;
        let mut shape = SerdeShape::of::<T>(&json);
        if shape.kind == SerdeKind::Enum {
            return Err(CollectionError::Enum);
        }
        let Json::Object(document) = json else { return Err(CollectionError::NotAnObject) };
        if shape.kind == SerdeKind::Flattening {
            let fields = serialized_fields(value);
            if self.enum_search.finds_enum::<T>(&document, &fields) {
                return Err(CollectionError::Enum);
            }
            for field in &fields {
                shape.reveal_buffered(&field.name, SerdeKind::of_type(field.value_type));
            }
        }
        Ok((document, shape))
    }

    async fn write(&self, id: &str, body: WriteBody) -> Result<Receipt, CollectionError> {
        let missing = if matches!(body, WriteBody::Delete) { Missing::Refuse } else { Missing::Create };
        let write = DocumentWrite { missing, ..DocumentWrite::new(self.address(id)?, body) };
        Ok(self.node.write(vec![write], self.durability).await?)
    }
}

fn decode<T: DeserializeOwned>(id: &str, resolved: ResolvedDocument) -> Result<T, CollectionError> {
    serde_json::from_value(Json::Object(resolved.view.fields))
        .map_err(|cause| CollectionError::Shape { id: id.to_owned(), cause })
}

fn decode_item<T: DeserializeOwned>(item: (String, ResolvedDocument)) -> (String, Result<T, CollectionError>) {
    let (id, resolved) = item;
    let value = decode(&id, resolved);
    (id, value)
}

fn reencode<T: Serialize + DeserializeOwned>(document: &Json) -> Result<Json, serde_json::Error> {
    serde_json::to_value(T::deserialize(document)?)
}

fn to_json<T: Serialize>(id: &str, value: &T) -> Result<Json, CollectionError> {
    if let Some(field) = first_not_finite(value) {
        return Err(CollectionError::NotFinite { id: id.to_owned(), field });
    }
    serde_json::to_value(value).map_err(|cause| CollectionError::Shape { id: id.to_owned(), cause })
}

#[cfg(test)]
mod write_tests;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;
    use crate::Node;

    #[tokio::test]
    async fn a_number_that_json_cannot_hold_is_refused_by_its_name() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Load {
            host: BTreeMap<String, Vec<f64>>,
        }
        let node = Node::builder().start().await.unwrap();
        let loads = node.collection::<Load>("loads").unwrap();
        for float in [f64::NAN, f64::INFINITY] {
            let load = Load { host: [("ash".to_owned(), vec![0.5, float])].into() };
            let error = loads.put("1", &load).await.unwrap_err().to_string();
            assert!(error.contains("`host.ash.1`"), "{error}");
        }
        assert!(loads.get("1").unwrap().is_none());
    }

    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    struct Job {
        title: String,
        #[serde(default)]
        tags: Vec<String>,
    }

    fn job() -> Job {
        Job { title: "scan".into(), tags: vec!["net".into()] }
    }

    #[tokio::test]
    async fn an_update_can_remove_a_field() {
        let node = Node::builder().start().await.unwrap();
        let sizes = node.collection::<BTreeMap<String, u64>>("sizes").unwrap();
        sizes.put("1", &[("a".to_owned(), 1), ("b".to_owned(), 2)].into()).await.unwrap();
        sizes.update("1", |sizes| _ = sizes.remove("a")).await.unwrap();
        assert_eq!(sizes.get("1").unwrap(), Some([("b".to_owned(), 2)].into()));
    }

    #[tokio::test]
    async fn an_update_keeps_the_fields_that_it_does_not_change() {
        let node = Node::builder().start().await.unwrap();
        let jobs = node.collection::<Job>("jobs").unwrap();
        jobs.put("1", &job()).await.unwrap();
        jobs.edit("1", vec![Edit::Set { field: "note".into(), value: "of another program".into() }]).await.unwrap();
        jobs.update("1", |job| job.title = "scan twice".into()).await.unwrap();
        assert_eq!(jobs.get("1").unwrap(), Some(Job { title: "scan twice".into(), ..job() }));
        let address = Address::new("jobs", "1").unwrap();
        assert_eq!(node.read(&address).unwrap().document.unwrap().view.fields["note"], "of another program");
        assert_eq!(jobs.list().unwrap().len(), 1);
        jobs.delete("1").await.unwrap();
        assert_eq!(jobs.get("1").unwrap(), None);
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn concurrent_updates_of_one_document_all_count() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Total {
            n: i64,
        }
        let node = Node::builder().start().await.unwrap();
        let totals = node.collection::<Total>("totals").unwrap();
        totals.put("t", &Total { n: 0 }).await.unwrap();
        let totals = &totals;
        let updates = (0..4).map(|_| async move {
            for _ in 0..25 {
                totals.update("t", |total| total.n += 1).await.unwrap();
            }
        });
        futures::future::join_all(updates).await;
        assert_eq!(totals.get("t").unwrap().unwrap().n, 100);
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_watch_gives_values_and_deletions() {
        let node = Node::builder().start().await.unwrap();
        let jobs = node.collection::<Job>("jobs").unwrap();
        let mut changes = jobs.watch().unwrap();
        jobs.put("1", &job()).await.unwrap();
        let (id, value) = changes.next().await.unwrap();
        assert_eq!((id.as_str(), value.unwrap()), ("1", Some(job())));
        jobs.delete("1").await.unwrap();
        let (_, value) = changes.next().await.unwrap();
        assert_eq!(value.unwrap(), None);
        node.shutdown().await.unwrap();
    }
}
