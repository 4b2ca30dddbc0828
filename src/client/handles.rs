//! The backend of the typed collections, locks and queues of a client. The handles themselves are in
//! [`folkmoot_handles`], which the node uses too.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::{QueueChange, TaskSpec};
use folkmoot_contract::{CollectionSchema, Durability, Listing, QueueCancel, QueueCancelled, Receipt, Search};
use folkmoot_handles::backend::{
    self, Backend, Fields, Grant, Indivisible, NextTask, PlanUpdate, Reply, SearchPage, Stored, Write,
};
use folkmoot_handles::background::{Caller, InFlight};
use folkmoot_handles::{Collection, CollectionEvent, Handle, Lock, LockOptions, Query, Queue, WorkOptions, Written};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::address::{Address, encode, path, query, segment};
use super::nodes::Request;
use super::retry::locked;
use super::session::{parse, parse_page};
use super::{
    Body, Change, Client, Failover, RequestOptions, Session, SessionError, SessionOptions, WriteOptions, updates,
};

/// The maximum number of documents in one page.
const PAGE_LEN_MAX: usize = 1_000;

impl Client {
    /// The collections, locks and queues of this client, for code that also runs with an embedded node.
    ///
    /// They share one [`Session`] among all clones of the client. So they queue their writes while no node answers, and
    /// read their own writes at any node. To choose its options, use [`Session::handle`].
    pub fn handle(&self) -> Handle {
        backend::handle(Remote::Client(self.clone()))
    }

    /// The documents of a collection as values of the type `T`. Fails if the name is not valid.
    pub fn collection<T: Serialize + DeserializeOwned>(&self, name: &str) -> Result<Collection<T>, Error> {
        self.handle().collection(name)
    }

    /// The cluster-wide lock with this name. This call does not acquire it.
    pub fn lock(&self, name: &str) -> Lock {
        self.handle().lock(name)
    }

    /// The task queue with this name. You do not have to create it.
    pub fn queue(&self, name: &str) -> Queue {
        self.handle().queue(name)
    }
}

impl Session {
    /// The collections, locks and queues of this session, for code that also runs with an embedded node. A release
    /// waits for all writes of the session.
    pub fn handle(&self) -> Handle {
        backend::handle(Remote::Session(self.clone()))
    }

    /// The documents of a collection as values of the type `T`. Fails if the name is not valid.
    pub fn collection<T: Serialize + DeserializeOwned>(&self, name: &str) -> Result<Collection<T>, Error> {
        self.handle().collection(name)
    }

    /// The cluster-wide lock with this name. This call does not acquire it.
    pub fn lock(&self, name: &str) -> Lock {
        self.handle().lock(name)
    }

    /// The task queue with this name. You do not have to create it.
    pub fn queue(&self, name: &str) -> Queue {
        self.handle().queue(name)
    }
}

/// A write that a client sends past the session of its handles. The session must learn of it, because a release passes
/// only the session's writes to the next holder.
pub(super) struct DirectWrite<'a>(Option<&'a Session>);

impl<'a> DirectWrite<'a> {
    pub(super) fn begin(session: &'a OnceLock<Session>) -> Self {
        Self(session.get())
    }

    /// Takes the clock of the answer, or the error.
    pub(super) fn end(mut self, outcome: Result<Option<&str>, &super::Error>) {
        if !outcome.is_err_and(super::Error::is_unknown)
            && let Some(session) = self.0.take()
        {
            locked(&session.nodes.session_clock).advance(None, outcome.ok().flatten());
        }
    }
}

/// The outcome is unknown, so the next holder must be told that writes may be missing.
impl Drop for DirectWrite<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.0 {
            locked(&session.nodes.session_clock).gaps += 1;
        }
    }
}

#[derive(Clone)]
enum Remote {
    Client(Client),
    Session(Session),
}

impl Remote {
    /// A client starts its session only now, because many clients never need one.
    fn session(&self) -> &Session {
        match self {
            Self::Client(client) => client.handles.get_or_init(|| client.session(SessionOptions::default())),
            Self::Session(session) => session,
        }
    }

    fn leases(&self) -> Failover {
        let mut leases = self.session().failover();
        if let Self::Client(client) = self {
            leases.follower = Some(client.rotation.clone());
        }
        leases
    }

    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, SessionError> {
        parse(&self.session().request(Method::GET, path, None).await?)
    }

    async fn put(
        &self,
        address: &Address,
        fields: Fields,
        indivisible: Indivisible,
        options: &WriteOptions,
    ) -> Result<Receipt, SessionError> {
        let session = self.session();
        if !indivisible.is_empty() {
            let body = Body::typed(&json!({ "fields": fields, "indivisible": indivisible }));
            return session.patch(address, body, &options.with_upsert(true))?.await;
        }
        session.put(address, fields, options)?.await
    }

    async fn upsert(
        &self,
        address: &Address,
        edits: Vec<Edit>,
        indivisible: Indivisible,
        options: &WriteOptions,
    ) -> Result<Receipt, SessionError> {
        let session = self.session();
        let options = options.with_upsert(true);
        let ops = json!(Body::ops_of(edits)?);
        if !indivisible.is_empty() {
            let body = Body::typed(&json!({ "ops": ops, "indivisible": indivisible }));
            return session.patch(address, body, &options)?.receipt().await;
        }
        session.patch(address, Body::operations(ops), &options)?.receipt().await
    }

    /// The current name of each field that the schema has renamed. It is empty if the token may not read the schema.
    async fn renamed_fields(&self, collection: &str) -> Result<BTreeMap<String, String>, SessionError> {
        let read = Request::get(format!("/v1/schemas/{}", segment(collection)?));
        let schema: CollectionSchema = match self.session().nodes.read_through_outage(read).await {
            Err(SessionError::Refused(problem)) if matches!(problem.status, 403 | 404) => return Ok(BTreeMap::new()),
            answer => parse(&answer?)?,
        };
        let mut renamed = BTreeMap::new();
        for (name, field) in schema.definition["fields"].as_object().into_iter().flatten() {
            let former_names = field["renamed_from"].as_array().into_iter().flatten();
            renamed.extend(former_names.filter_map(|former| Some((former.as_str()?.to_owned(), name.clone()))));
        }
        Ok(renamed)
    }

    async fn page(&self, collection: &str, asked: &Query, after: Option<String>) -> Result<Listing, SessionError> {
        let Query { prefix, filter, sort, select, count_by, sum, at, limit } = asked.clone();
        let mut parameters = json!(Search { filter, sort, select, count_by, sum, explain: false });
        parameters["prefix"] = json!(Some(prefix).filter(|prefix| !prefix.is_empty()));
        parameters["at"] = json!(at);
        parameters["after"] = json!(after);
        parameters["limit"] = json!(limit.map(|limit| limit.min(PAGE_LEN_MAX)));
        let path = format!("/v1/docs/{}{}", encode(collection, false), query(&parameters));
        parse_page(&self.session().request(Method::GET, &path, None).await?)
    }

    /// `receipt` is `None` if nothing had to be sent.
    fn written(&self, receipt: Option<Receipt>) -> Written {
        let mut written = Written::default();
        written.token = self.session().nodes.clock().and_then(|clock| clock.parse().ok()).unwrap_or_default();
        if let Some(receipt) = receipt {
            written.dot = receipt.dot;
            written.put_as_edit = receipt.put_as_edit;
            written.replayed = receipt.replayed;
        }
        written
    }
}

impl Backend for Remote {
    fn name(&self) -> String {
        match self {
            Self::Client(client) => client.connection.api(0).to_owned(),
            Self::Session(session) => session.nodes.client.connection.api(0).to_owned(),
        }
    }

    fn cleanups(&self) -> InFlight {
        self.session().nodes.cleanups.clone()
    }

    fn pending_writes(&self) -> BoxFuture<'_, ()> {
        self.session().flush().boxed()
    }

    fn read(&self, address: Address) -> Reply<'_, Option<Stored>> {
        Box::pin(async move {
            let document = self.session().get(&address).await?;
            Ok(document.map(|document| Stored { fields: document.fields, expired: document.expired_fields }))
        })
    }

    fn write(&self, address: Address, write: Write, durability: Durability) -> Reply<'_, Written> {
        Box::pin(async move {
            let session = self.session();
            let mut options = write_options(durability);
            let receipt = match write {
                Write::Put(fields, indivisible) => self.put(&address, fields, indivisible, &options).await?,
                Write::Create(fields, indivisible) => {
                    options.request.create_only = true;
                    self.put(&address, fields, indivisible, &options).await?
                }
                Write::Edit(edits) => session.edit(&address, edits, &options)?.await?,
                Write::Upsert(edits, indivisible, idempotency_key) => {
                    options.request = RequestOptions { idempotency_key, ..options.request };
                    self.upsert(&address, edits, indivisible, &options).await?
                }
                Write::Delete => session.delete(&address, &options)?.await?,
            };
            Ok(self.written(Some(receipt)))
        })
    }

    fn update<'a>(&'a self, address: Address, plan: PlanUpdate<'a>, durability: Durability) -> Reply<'a, Written> {
        Box::pin(async move {
            let session = self.session();
            let place = session.writes.begin_update(path(&address), session.priority)?;
            let renamed = self.renamed_fields(address.collection()).await?;
            let plan = |stored: &Fields| {
                let (patch, indivisible) = plan(stored, &|name| renamed.get(name).map_or(name, |it| it).to_owned())?;
                Ok::<_, Error>((patch.0.iter().map(|step| json!(step)).collect(), indivisible))
            };
            let receipt = updates::apply(&session.nodes, place, &address, plan, write_options(durability)).await?;
            Ok(self.written(receipt))
        })
    }

    fn search<'a>(&'a self, collection: &'a str, query: &'a Query, after: Option<String>) -> Reply<'a, SearchPage> {
        Box::pin(async move {
            let Listing { items, next, coverage, findings, .. } = self.page(collection, query, after).await?;
            let items = items.into_iter().map(|document| (document.id, document.fields)).collect();
            Ok(SearchPage { items, next, groups: findings.groups, warning: findings.warning, coverage })
        })
    }

    fn watch(&self, collection: &str, filter: &str) -> BoxStream<'static, Result<CollectionEvent<Fields>, Error>> {
        let remote = self.clone();
        let collection = collection.to_owned();
        let filter = filter.to_owned();
        Box::pin(async_stream::try_stream! {
            let mut changes = remote.session().subscribe(&collection, Some(&filter));
            while let Some(change) = changes.next().await {
                yield match change? {
                    Change::Enter(it) => CollectionEvent::Enter { id: it.id, document: Ok(it.fields) },
                    Change::Update(it) => CollectionEvent::Update { id: it.id, document: Ok(it.fields) },
                    Change::Leave { id } => CollectionEvent::Leave { id },
                    Change::Synced => CollectionEvent::Synced,
                };
            }
            Err(Error::new(ErrorKind::Stopped, "the session is closed"))?;
        })
    }

    fn acquire<'a>(&'a self, name: &'a str, options: &'a LockOptions, caller: Caller) -> Reply<'a, Grant> {
        Box::pin(async move { Ok(self.leases().acquire(name, options, caller).await?) })
    }

    fn read_lock<'a>(&'a self, name: &'a str) -> Reply<'a, folkmoot_contract::LockView> {
        Box::pin(async move { Ok(self.get(&format!("/v1/locks/{}", segment(name)?)).await?) })
    }

    fn push<'a>(&'a self, queue: &'a str, spec: &'a TaskSpec) -> Reply<'a, String> {
        Box::pin(async move { Ok(self.session().push(queue, spec)?.await?.id) })
    }

    fn depth<'a>(&'a self, queue: &'a str) -> Reply<'a, BTreeMap<TaskState, u64>> {
        Box::pin(async move {
            let counted: folkmoot_contract::QueueView = self.get(&format!("/v1/queues/{}", segment(queue)?)).await?;
            Ok(counted.tasks)
        })
    }

    fn set_queue<'a>(&'a self, queue: &'a str, change: QueueChange) -> Reply<'a, ()> {
        Box::pin(async move {
            let path = format!("/v1/queues/{}", segment(queue)?);
            self.session().write(Method::PATCH, &path, Some(Body::json(json!(change))))?.await?;
            Ok(())
        })
    }

    fn cancel_tasks<'a>(&'a self, queue: &'a str, request: &'a QueueCancel) -> Reply<'a, QueueCancelled> {
        Box::pin(async move {
            let path = format!("/v1/queues/{}/cancel", segment(queue)?);
            Ok(parse(&self.session().request(Method::POST, &path, Some(Body::json(json!(request)))).await?)?)
        })
    }

    fn claim<'a>(
        &'a self,
        queue: &'a str,
        others: &'a [String],
        options: &'a WorkOptions,
        wait: Duration,
        caller: Caller,
    ) -> Reply<'a, NextTask> {
        Box::pin(async move { Ok(self.leases().claim(queue, others, options, wait, caller).await?) })
    }
}

fn write_options(durability: Durability) -> WriteOptions {
    let durability = Some(durability).filter(|durability| *durability != Durability::default());
    WriteOptions { durability, ..WriteOptions::default() }
}
