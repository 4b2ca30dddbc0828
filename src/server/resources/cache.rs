//! `/v1/cache`: the cached results of tools. Keys can be any text, so they are never part of a path.

use std::time::Duration;

use folkmoot_contract::{
    CacheAnswer, CacheEntry, CacheHit, CacheInvalidated, CacheKey, CacheKeys, CacheLease, CacheLeaseState, CacheLookup,
    CacheSelection, CacheStored, Role, WAIT_MS_MAX,
};
use folkmoot_fleet::cache;
use folkmoot_fleet::cache::{
    CacheError, CacheStatistics, EntryOptions, Hit, Invalidation, KEY_BYTES_MAX, Key, LEASE_MAX, Lookup, check_tool,
};
use folkmoot_fleet::host::either;

use super::waits::{WAIT, withdrawn};
use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{LIMIT, Parameter};

static KEY: Parameter = Parameter::text("key", KEY_BYTES_MAX, "The key of the entry. It is required.");
/// A shorter lease could run out before its answer arrives.
const LEASE_MIN: Duration = Duration::from_millis(100);
const BAD: &[Kind] = &[Kind::BadEntry];

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/cache", "readCacheStatistics", statistics)
        .needs(Role::Read, Subject::Collection(cache::COLLECTION))
        .description("Shows the size of this node's cache, and counts its hits and misses since the node started.");
    api.on("DELETE /v1/cache", "invalidateCache", invalidate_all)
        .needs(Role::Write, Subject::Collection(cache::COLLECTION))
        .needs_no_key()
        .description("Invalidates the entries of all tools on all nodes: those with a tag, or all of them.")
        .problems_of(&[BAD, OF_WRITES]);
    api.on("GET /v1/cache/{tool}", "listCacheKeys", list)
        .needs(Role::Read, Subject::Tool)
        .description("Lists the most recently used entries of a tool in this node's memory, without their values.")
        .takes(&[&LIMIT])
        .problems(BAD);
    api.on("DELETE /v1/cache/{tool}", "invalidateTool", invalidate_tool)
        .needs(Role::Write, Subject::Tool)
        .needs_no_key()
        .description(
            "Invalidates entries of a tool on all nodes: one key, those with a tag, or all of them. Values that are \
             being computed under a lease are not stored.",
        )
        .problems_of(&[BAD, OF_WRITES]);
    api.on("GET /v1/cache/{tool}/entry", "readCacheEntry", read)
        .needs(Role::Read, Subject::Tool)
        .description("Returns a cached value. It does not wait for a running computation.")
        .takes(&[&KEY])
        .problems_of(&[BAD, &[Kind::NotFound]]);
    api.on("PUT /v1/cache/{tool}/entry", "storeCacheEntry", store)
        .needs(Role::Write, Subject::Tool)
        .needs_no_key()
        .description(
            "Stores a value, and ends the lease for its computation. `outcome` says whether the node kept the value.",
        )
        .problems(BAD);
    api.on("POST /v1/cache/{tool}/lookup", "lookUpCacheEntry", lookup)
        .needs(Role::Write, Subject::Tool)
        .headers(&[WAIT])
        .needs_no_key()
        .description(
            "Returns a cached value, or a lease to compute it. While one caller has the lease, other callers at this \
             node wait for its value. If the lease runs out, one of them gets a new lease.",
        )
        .problems(BAD);
    api.on("PUT /v1/cache/{tool}/lease", "renewCacheLease", renew)
        .needs(Role::Write, Subject::Tool)
        .needs_no_key()
        .description("Renews the lease for a computation.")
        .problems(BAD);
    api.on("DELETE /v1/cache/{tool}/lease", "releaseCacheLease", release)
        .needs(Role::Write, Subject::Tool)
        .needs_no_key()
        .description("Gives a lease back without a value, so that a waiting caller takes over at once.")
        .problems(BAD);
}

async fn statistics(req: ApiRequest) -> HandlerResult<CacheStatistics> {
    Ok(req.node.cache().statistics())
}

async fn list(req: ApiRequest) -> HandlerResult<CacheKeys> {
    check_tool(req.name())?;
    let item = |(key, Hit { json, tags, age_ms, expires_in_ms, .. }): (Key, Hit)| CacheKey {
        key: key.text().to_owned(),
        tags: tags.to_vec(),
        bytes: json.len(),
        age_ms,
        expires_in_ms,
    };
    Ok(CacheKeys { items: req.node.cache().list(req.name(), req.params.limit()).into_iter().map(item).collect() })
}

async fn read(req: ApiRequest) -> HandlerResult<CacheHit> {
    let key = Key::new(req.name(), req.params.text(&KEY).unwrap_or_default())?;
    let missing = || {
        let detail = format!(
            "the cache of this node has no value of `{}` for this key. A value from another node is here only if it \
             was replicated",
            key.tool()
        );
        Problem::new(Kind::NotFound, detail).seen(req.clock_now())
    };
    shown(req.node.cache().get(&key).ok_or_else(missing)?)
}

async fn lookup(req: ApiRequest, CacheLookup { key, lease_ms, wait_ms }: CacheLookup) -> HandlerResult<CacheAnswer> {
    let cache = req.node.cache();
    let key = Key::new(req.name(), &key)?;
    let length = Duration::from_millis(lease_ms);
    if !(LEASE_MIN..=LEASE_MAX).contains(&length) {
        return Err(Problem::new(
            Kind::BadEntry,
            "the lease (`--lease`, `lease_ms`) must be from 100 ms to 10 minutes",
        ));
    }
    // Only a lookup that must wait needs a permit. So many waiters for one slow key do not block the other keys.
    let lookup = match (wait_ms <= WAIT_MS_MAX).then(|| cache.try_lookup(&key, length)).flatten() {
        Some(lookup) => lookup,
        None => {
            let token = req.caller.token().map(|token| token.id.as_str());
            let _permit = (wait_ms > 0).then(|| req.api.pools.lookups.try_enter_as(token)).transpose()?;
            let withdrawn = withdrawn(&req);
            let wait = req.wait(wait_ms).await?;
            either(cache.lookup(&key, length, wait), withdrawn).await.unwrap_or(Lookup::Busy)
        }
    };
    match lookup {
        Lookup::Hit(hit) => {
            req.caller.check_current(&req.node)?;
            shown(hit).map(CacheAnswer::Hit)
        }
        Lookup::Fill(lease) => {
            req.undo_if_left(async move { cache.release(&key, lease) }).await?;
            Ok(CacheAnswer::Fill { lease: lease.to_string() })
        }
        Lookup::Busy => Ok(CacheAnswer::Busy),
        Lookup::Full => Ok(CacheAnswer::Full),
    }
}

async fn store(req: ApiRequest, entry: CacheEntry) -> HandlerResult<CacheStored> {
    let cache = req.node.cache();
    let key = Key::new(req.name(), &entry.key)?;
    let mut options = EntryOptions::default().replicate(entry.replicate);
    if let Some(ttl_ms) = entry.ttl_ms {
        options = options.ttl(Duration::from_millis(ttl_ms))?;
    }
    let options = entry.tags.iter().try_fold(options, |options, tag| options.tag(tag))?;
    let outcome = match &entry.lease {
        Some(lease) => cache.fill(&key, lease.parse()?, &entry.value, &options)?,
        None => cache.put(&key, &entry.value, &options)?,
    };
    Ok(CacheStored { outcome })
}

async fn renew(req: ApiRequest, CacheLease { key, lease }: CacheLease) -> HandlerResult<CacheLeaseState> {
    Ok(CacheLeaseState { held: req.node.cache().renew(&Key::new(req.name(), &key)?, lease.parse()?) })
}

async fn release(req: ApiRequest, CacheLease { key, lease }: CacheLease) -> HandlerResult<CacheLeaseState> {
    req.node.cache().release(&Key::new(req.name(), &key)?, lease.parse()?);
    Ok(CacheLeaseState { held: false })
}

async fn invalidate_all(req: ApiRequest, selection: CacheSelection) -> HandlerResult<CacheInvalidated> {
    invalidate(&req, None, selection).await
}

async fn invalidate_tool(req: ApiRequest, selection: CacheSelection) -> HandlerResult<CacheInvalidated> {
    invalidate(&req, Some(req.name().to_owned()), selection).await
}

async fn invalidate(
    req: &ApiRequest,
    tool: Option<String>,
    selection: CacheSelection,
) -> HandlerResult<CacheInvalidated> {
    let invalidation = match (tool, selection.key, selection.tag) {
        (Some(tool), Some(key), None) => Invalidation::Key(Key::new(&tool, &key)?),
        (Some(tool), None, None) => Invalidation::Tool(tool),
        (tool, None, Some(tag)) => Invalidation::Tag { tool, tag },
        (None, None, None) => Invalidation::All,
        (_, Some(_), _) => {
            let detail = "to invalidate a key, name its tool and no tag; nothing was changed";
            return Err(Problem::new(Kind::BadEntry, detail));
        }
    };
    Ok(CacheInvalidated { removed: req.node.cache().invalidate(&invalidation).await? })
}

fn shown(Hit { json, tags, age_ms, expires_in_ms, .. }: Hit) -> HandlerResult<CacheHit> {
    // A Rust program can store JSON that is nested too deeply for this parser.
    let unreadable = |error| Problem::new(Kind::BadEntry, format!("the value cannot be read: {error}. Invalidate it"));
    Ok(CacheHit { value: serde_json::from_str(&json).map_err(unreadable)?, tags: tags.to_vec(), age_ms, expires_in_ms })
}

impl From<CacheError> for Problem {
    fn from(error: CacheError) -> Self {
        match error {
            CacheError::Write(error) => error.into(),
            CacheError::TooLarge { .. } => Self::new(Kind::BodyTooLarge, format!("{error}; nothing was stored")),
            _ => Self::new(Kind::BadEntry, format!("{error}; nothing was changed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use folkmoot_fleet::cache::{Key, Lookup};
    use serde_json::json;

    use crate::test_server::Server;

    #[tokio::test]
    async fn a_lookup_answers_full_if_no_lease_is_left() {
        let server = Server::start().await;
        for n in 0..4_096 {
            let key = Key::new("search", &n.to_string()).unwrap();
            assert!(matches!(server.node.cache().try_lookup(&key, Duration::from_secs(600)), Some(Lookup::Fill(_))));
        }
        for (key, wait_ms, state) in [("other", 10_000, "full"), ("0", 0, "busy")] {
            let answer =
                server.json("POST", "/v1/cache/search/lookup", json!({ "key": key, "wait_ms": wait_ms })).await;
            assert_eq!(answer.value(), json!({ "state": state }));
        }
    }
}
