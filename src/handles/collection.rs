//! A typed view of one collection. Documents are Rust values.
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
//!
//! # Known limits
//!
//! - The check for flattened enums misses an untagged one with a variant that is a map or accepts any fields, if the
//!   enum sets `expecting`, or if the document also flattens a map or has a `flatten` inside a `flatten`.

mod difference;
mod flatten;
mod probe;
mod shape;

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use folkmoot_contract::base::address::{Address, check_collection};
use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::json::first_not_finite;
use folkmoot_contract::base::session::SessionToken;
use folkmoot_contract::{Durability, Group, IdempotencyKey};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use self::difference::TypedUpdate;
use self::flatten::{EnumSearch, serialized_fields};
use self::shape::{SerdeKind, SerdeShape, indivisible_in_edits};
use crate::backend::{Backend, CurrentName, Fields, Write};
use crate::{Error, ErrorKind, Query};

const NOT_AN_OBJECT: &str =
    "a document is an object of fields, and this value is not one: derive Serialize on a struct";
const IS_ENUM: &str = "a document cannot be an enum or flatten one, because concurrent writes would mix the fields of \
                       two variants: put the enum into a field of a struct, without `flatten`";

/// Reads, writes, finds and watches the documents of one collection as Rust values of the type `T`. It is cheap to
/// clone. `put` removes the fields that `T` does not have, while `update` and `edit` keep them.
///
/// `T` is a struct or a map. Concurrent writes merge field by field, and in a map key by key. A nested struct or enum
/// is one value, unless the schema declares it as a `map` or as `json`: readers see the version of one writer, and the
/// others are siblings. A list or a set is one value too, until you use [`Collection::add`] or [`Collection::remove`].
///
/// # Cancellation
///
/// Reads and watches are safe to cancel. A write that you cancel is applied once and completely, or not at all, and you
/// do not learn which. So repeat a cancelled increment only with [`Collection::edit_once`].
///
/// Through a client, a write waits in a queue for as long as no node answers, and stays there if you cancel it. An
/// update waits too, but reaches that queue only after it has read the document.
pub struct Collection<T> {
    backend: Arc<dyn Backend>,
    name: Arc<str>,
    durability: Durability,
    enum_search: Arc<EnumSearch>,
    of: PhantomData<fn() -> T>,
}

/// The result of a write to a [`Collection`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Written {
    /// The id of the write, as the history names it. `None` if nothing had to change.
    pub dot: Option<String>,
    /// To read this write at another embedded node, first pass the token to `Node::wait_for` there.
    pub token: SessionToken,
    /// True if a put counted as an edit, usually because it was too large to write all its values again. It has then
    /// written only the differences, and loses against a concurrent deletion.
    pub put_as_edit: bool,
    /// True if an earlier call with the same idempotency key made the write.
    pub replayed: bool,
}

/// An event of [`Collection::watch`]. The events of one document are `Enter`, any number of `Update`, and `Leave`. Then
/// it can enter again. A slow reader gets fewer events, but newer states.
#[derive(Debug)]
#[non_exhaustive]
pub enum CollectionEvent<T> {
    /// The document is new to the watch. A watch begins with this event for each document that matches.
    Enter {
        /// The id of the document.
        id: String,
        /// Its value, or an error if it cannot be read as a `T`.
        document: Result<T, Error>,
    },
    /// The document has changed, and still matches.
    Update {
        /// The id of the document.
        id: String,
        /// Its value, or an error if it cannot be read as a `T`.
        document: Result<T, Error>,
    },
    /// The document was deleted, or no longer matches.
    Leave {
        /// The id of the document.
        id: String,
    },
    /// You now have all documents. The event comes again after a client has moved to another node.
    Synced,
}

impl<T: Serialize + DeserializeOwned> Collection<T> {
    pub(crate) fn new(backend: Arc<dyn Backend>, name: &str) -> Result<Self, Error> {
        check_collection(name)?;
        Ok(Self {
            backend,
            name: name.into(),
            durability: Durability::Local,
            enum_search: Arc::default(),
            of: PhantomData,
        })
    }

    /// Sets the durability of writes. By default, a write waits until it is on the disk of your node.
    #[must_use]
    pub fn durability(self, durability: Durability) -> Self {
        Self { durability, ..self }
    }

    /// Returns the document as your node knows it, or `None` if it does not exist. Expired fields (`ttl_ms`) keep their
    /// last values. [`Collection::expired`] lists these fields.
    pub async fn get(&self, id: &str) -> Result<Option<T>, Error> {
        let stored = self.backend.read(self.address(id)?).await?;
        stored.map(|stored| decode(id, stored.fields)).transpose()
    }

    /// Lists the expired fields of a document. A field expires if nobody writes it within its time to live.
    pub async fn expired(&self, id: &str) -> Result<Vec<String>, Error> {
        let stored = self.backend.read(self.address(id)?).await?;
        Ok(stored.map(|stored| stored.expired).unwrap_or_default())
    }

    /// Creates the document. Fails with [`ErrorKind::PreconditionFailed`] if your node has it already.
    pub async fn create(&self, id: &str, value: &T) -> Result<Written, Error> {
        let (fields, shape) = self.encode(id, value)?;
        let indivisible = shape.indivisible(&fields);
        self.write(id, Write::Create(fields, indivisible)).await
    }

    /// Writes every field of the document, and removes the others. To change some fields, use [`Collection::update`].
    pub async fn put(&self, id: &str, value: &T) -> Result<Written, Error> {
        let (fields, shape) = self.encode(id, value)?;
        let indivisible = shape.indivisible(&fields);
        self.write(id, Write::Put(fields, indivisible)).await
    }

    /// Reads the document, lets the function `change` edit it, and writes only what the function has changed. The
    /// fields that `T` does not have stay, also inside a changed struct.
    ///
    /// Updates of one document wait for each other, and if another write on your node comes in between, the function
    /// runs again. **This holds only at one node:** if two nodes both read 10 and write 11, the result is 11. So count
    /// with [`Collection::incr`]. An update that changes a counter is refused.
    pub async fn update(&self, id: &str, mut change: impl FnMut(&mut T) + Send) -> Result<Written, Error> {
        let mut plan = |stored: &Fields, current_name: CurrentName<'_>| {
            let mut value: T = decode(id, stored.clone())?;
            let before = serde_json::to_value(&value).map_err(|cause| mismatch(id, &cause))?;
            change(&mut value);
            let (after, shape) = self.encode(id, &value)?;
            let update = TypedUpdate {
                stored,
                before: before.as_object().ok_or_else(|| Error::new(ErrorKind::Invalid, NOT_AN_OBJECT))?,
                after: &after,
                shape: &shape,
                current_name,
                reencode: reencode::<T>,
            };
            update.patch().map_err(|cause| mismatch(id, &cause))
        };
        self.backend.update(self.address(id)?, &mut plan, self.durability).await
    }

    /// Adds `by` to a counter. The increments of all nodes add up. Creates the document if it does not exist.
    pub async fn incr(&self, id: &str, field: &str, by: i64) -> Result<Written, Error> {
        self.edit(id, vec![Edit::incr(field, by)]).await
    }

    /// Adds an element to a set, which keeps the elements of all nodes. Creates the document if it does not exist.
    pub async fn add(&self, id: &str, field: &str, element: impl Serialize) -> Result<Written, Error> {
        self.edit(id, vec![Edit::add(field, element)]).await
    }

    /// Removes an element from a set, unless another node adds it concurrently. Fails if the document does not exist.
    pub async fn remove(&self, id: &str, field: &str, element: impl Serialize) -> Result<Written, Error> {
        self.write(id, Write::Edit(vec![Edit::remove(field, element)])).await
    }

    /// Edits single fields: increments, elements of sets, keys of maps. Creates the document if it does not exist.
    ///
    /// An object that you set is one value, unless `T` has a map or a `serde_json::Value` in that place.
    pub async fn edit(&self, id: &str, edits: Vec<Edit>) -> Result<Written, Error> {
        let indivisible = indivisible_in_edits::<T>(&edits);
        self.write(id, Write::Upsert(edits, indivisible, None)).await
    }

    /// Like [`Collection::edit`], but a repeat with the same key and the same edits changes nothing. Another node
    /// recognises the repeat only if it has received the first write, and by default, keys expire after a day.
    pub async fn edit_once(&self, key: &IdempotencyKey, id: &str, edits: Vec<Edit>) -> Result<Written, Error> {
        let indivisible = indivisible_in_edits::<T>(&edits);
        self.write(id, Write::Upsert(edits, indivisible, Some(key.clone()))).await
    }

    /// Deletes the document. Fails with [`ErrorKind::NotFound`] if it does not exist.
    pub async fn delete(&self, id: &str) -> Result<Written, Error> {
        self.write(id, Write::Delete).await
    }

    /// All documents with their ids, in the order of the ids. A document that cannot be read as a `T` has an error in
    /// place of its value, so that it hides no others.
    ///
    /// An embedded node shows one state. A client reads up to 1,000 documents at a time, and each such page does.
    pub async fn list(&self) -> Result<Vec<(String, Result<T, Error>)>, Error> {
        Ok(self.backend.list(&self.name).await?.into_iter().map(decode_item).collect())
    }

    /// Like [`Collection::list`], for the documents that match a query. Without a limit, it returns all of them.
    /// If the node leaves out a document because the filter fails for it, it logs a warning with `tracing`.
    pub async fn find(&self, query: impl Into<Query>) -> Result<Vec<(String, Result<T, Error>)>, Error> {
        let query = query.into();
        if query.count_by.is_some() || query.sum.is_some() {
            return Err(Error::new(ErrorKind::Invalid, "`find` returns documents: count with `count_by` instead"));
        }
        Ok(self.backend.find(&self.name, query).await?.into_iter().map(decode_item).collect())
    }

    /// Counts the documents of a query for each value of a field. The largest count comes first. With [`Query::sum`],
    /// each group has a sum too, and the largest sum comes first.
    pub async fn count_by(&self, field: &str, query: impl Into<Query>) -> Result<Vec<Group>, Error> {
        let query = Query { count_by: Some(field.to_owned()), ..query.into() };
        let page = self.backend.search(&self.name, &query, None).await?;
        page.log_warning(&self.name);
        Ok(page.groups.unwrap_or_default())
    }

    /// Streams all documents, then [`CollectionEvent::Synced`], and then each change. The stream skips nothing, even if
    /// you read slowly or a client moves to another node. It ends only after an error.
    pub fn watch(&self) -> BoxStream<'static, Result<CollectionEvent<T>, Error>>
    where
        T: 'static,
    {
        self.watch_where("true")
    }

    /// Like [`Collection::watch`], for the documents that match a filter, such as `host == "ash"`.
    pub fn watch_where(&self, filter: &str) -> BoxStream<'static, Result<CollectionEvent<T>, Error>>
    where
        T: 'static,
    {
        self.backend.watch(&self.name, filter).map_ok(decode_event).boxed()
    }

    fn address(&self, id: &str) -> Result<Address, Error> {
        Ok(Address::new(&self.name, id)?)
    }

    /// The fields of a document and their shape. Refuses a value that cannot be written safely.
    fn encode(&self, id: &str, value: &T) -> Result<(Fields, SerdeShape), Error> {
        let json = to_json(id, value)?;
        let mut shape = SerdeShape::of::<T>(&json);
        if shape.kind == SerdeKind::Enum {
            return Err(Error::new(ErrorKind::Invalid, IS_ENUM));
        }
        let Json::Object(document) = json else { return Err(Error::new(ErrorKind::Invalid, NOT_AN_OBJECT)) };
        if shape.kind == SerdeKind::Flattening {
            let fields = serialized_fields(value);
            if self.enum_search.finds_enum::<T>(&document, &fields) {
                return Err(Error::new(ErrorKind::Invalid, IS_ENUM));
            }
            for field in &fields {
                shape.reveal_buffered(&field.name, SerdeKind::of_type(field.value_type));
            }
        }
        Ok((document, shape))
    }

    async fn write(&self, id: &str, write: Write) -> Result<Written, Error> {
        self.backend.write(self.address(id)?, write, self.durability).await
    }
}

/// A derived `Clone` would require `T: Clone`.
impl<T> Clone for Collection<T> {
    fn clone(&self) -> Self {
        Self {
            backend: self.backend.clone(),
            name: self.name.clone(),
            durability: self.durability,
            enum_search: self.enum_search.clone(),
            of: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Collection<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Collection({})", self.name)
    }
}

fn decode<T: DeserializeOwned>(id: &str, fields: Fields) -> Result<T, Error> {
    serde_json::from_value(Json::Object(fields)).map_err(|cause| mismatch(id, &cause))
}

fn decode_item<T: DeserializeOwned>((id, fields): (String, Fields)) -> (String, Result<T, Error>) {
    let value = decode(&id, fields);
    (id, value)
}

fn decode_event<T: DeserializeOwned>(event: CollectionEvent<Fields>) -> CollectionEvent<T> {
    match event {
        CollectionEvent::Enter { id, document } => {
            CollectionEvent::Enter { document: document.and_then(|fields| decode(&id, fields)), id }
        }
        CollectionEvent::Update { id, document } => {
            CollectionEvent::Update { document: document.and_then(|fields| decode(&id, fields)), id }
        }
        CollectionEvent::Leave { id } => CollectionEvent::Leave { id },
        CollectionEvent::Synced => CollectionEvent::Synced,
    }
}

fn mismatch(id: &str, cause: &serde_json::Error) -> Error {
    Error::new(ErrorKind::WrongType, format!("{id} cannot be read as this type: {cause}"))
}

fn reencode<T: Serialize + DeserializeOwned>(document: &Json) -> Result<Json, serde_json::Error> {
    serde_json::to_value(T::deserialize(document)?)
}

fn to_json<T: Serialize>(id: &str, value: &T) -> Result<Json, Error> {
    let invalid = |cause: String| Error::new(ErrorKind::Invalid, format!("{id}: {cause}"));
    if let Some(field) = first_not_finite(value) {
        let advice = "leave it out, or store it as text";
        return Err(invalid(format!("`{field}` is infinite or NaN, and JSON has no such value: {advice}")));
    }
    serde_json::to_value(value).map_err(|cause| invalid(format!("JSON cannot hold this value: {cause}")))
}
