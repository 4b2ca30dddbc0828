//! Finds records that match a query, page by page.

use serde_json::Value;

use super::Kind;
use super::detail::HOSTS;
use super::index::{AuditIndex, DigestFilter, hash_name, kind_bit};
use super::record::{Record, RecordRef};

/// The maximum number of records in a page.
pub const PAGE_RECORDS_MAX: usize = 1_000;
/// A page ends as soon as its records reach this total size. Without this limit, a page could take 68 MB.
pub const PAGE_BYTES_MAX: usize = 4 << 20;
/// At most this many rows are read for one page, including rows that do not match. Without this limit, a query for
/// records outside the index could read the whole disk.
pub const PAGE_READS_MAX: usize = 20_000;

/// A search in the audit: the conditions that records must meet, and the page to return. An absent condition matches
/// all records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    /// Selects the records about the conflict with this id.
    pub conflict: Option<String>,
    /// `collection/id`.
    pub document: Option<String>,
    /// A prefix of the document's name. For example, `vms/` selects a collection.
    pub document_prefix: Option<String>,
    /// Selects the records about this field.
    pub field: Option<String>,
    /// Any of these kinds. An empty list matches all kinds.
    pub kinds: Vec<Kind>,
    /// Selects the records that this person or node caused.
    pub actor: Option<String>,
    /// Selects the records about the member or worker with this name.
    pub host: Option<String>,
    /// The start of the time range, inclusive.
    pub from_ms: Option<u64>,
    /// The end of the time range, exclusive.
    pub until_ms: Option<u64>,
    /// Reads the chain backwards.
    pub newest_first: bool,
    /// The maximum number of records in a page. It is capped at [`PAGE_RECORDS_MAX`]. The value 0 selects this cap.
    pub limit: usize,
    /// The position where the page starts. Use [`Page::next`] of the previous page.
    pub cursor: Option<u64>,
}

/// One page of the audit records that match a [`Query`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Page {
    /// The matching records.
    pub records: Vec<Record>,
    /// The cursor for the next page. Even a short or empty page can have a next one.
    pub next: Option<u64>,
    /// The indexes of records that could not be read, in the order of the search.
    pub unreadable: Vec<u64>,
}

impl Query {
    fn digest_filter(&self) -> DigestFilter {
        let hash = |text: &Option<String>| text.as_deref().map(hash_name);
        let collection = self.document_prefix.as_deref().and_then(|prefix| Some(prefix.split_once('/')?.0));
        DigestFilter {
            conflict: hash(&self.conflict),
            document: hash(&self.document),
            collection: collection.map(hash_name),
            field: hash(&self.field),
            actor: hash(&self.actor),
            kinds: self.kinds.iter().fold(0, |bits, kind| bits | kind_bit(*kind)),
            from_ms: self.from_ms,
            until_ms: self.until_ms,
        }
    }

    /// Returns true if a record matches all conditions.
    pub fn matches(&self, record: &RecordRef<'_>) -> bool {
        let same = |asked: &Option<String>, is: Option<&str>| asked.is_none() || asked.as_deref() == is;
        let begins = |prefix: &String| record.document.is_some_and(|name| name.starts_with(prefix.as_str()));
        same(&self.conflict, record.conflict)
            && same(&self.document, record.document)
            && self.document_prefix.as_ref().is_none_or(begins)
            && same(&self.field, record.field)
            && same(&self.actor, Some(record.actor))
            && (self.kinds.is_empty() || self.kinds.contains(&record.kind))
            && self.from_ms.is_none_or(|from| record.at_ms >= from)
            && self.until_ms.is_none_or(|until| record.at_ms < until)
            && self.host.as_ref().is_none_or(|host| is_about(record, host))
    }

    /// Returns one page. `span` is the range of the chain's record indexes, with an exclusive end. `index` must hold
    /// the digests of the same chain. `read` returns the stored row of a record. New records do not shift later pages,
    /// because a cursor is a fixed position in the chain.
    pub fn page(&self, span: (u64, u64), index: &AuditIndex, read: &dyn Fn(u64) -> Option<Vec<u8>>) -> Page {
        let probe = self.digest_filter();
        let limit = if self.limit == 0 { PAGE_RECORDS_MAX } else { self.limit.min(PAGE_RECORDS_MAX) };
        let (mut from, mut until) = span;
        match self.cursor {
            Some(cursor) if self.newest_first => until = until.min(cursor.saturating_add(1)),
            Some(cursor) => from = from.max(cursor),
            None => {}
        }
        let mut page = Page::default();
        let mut bytes = 0;
        let mut reads = 0;
        while let Some(at) = index.next_candidate(from, until, self.newest_first, &probe) {
            if page.records.len() == limit || bytes >= PAGE_BYTES_MAX || reads == PAGE_READS_MAX {
                page.next = Some(at);
                break;
            }
            reads += 1;
            (from, until) = if self.newest_first { (from, at) } else { (at + 1, until) };
            bytes += self.read_into_page(at, read, &mut page);
        }
        page
    }

    /// Reads the record at `at`. If the record matches, adds it to the page and returns its size in bytes.
    fn read_into_page(&self, at: u64, read: &dyn Fn(u64) -> Option<Vec<u8>>, page: &mut Page) -> usize {
        let row = read(at);
        let decoded = row.as_deref().and_then(|row| RecordRef::decode(row).ok());
        let Some(record) = decoded.filter(|record| record.index == at && record.has_valid_hash()) else {
            page.unreadable.push(at);
            return 0;
        };
        if !self.matches(&record) {
            return 0;
        }
        match record.to_owned() {
            Ok(record) => page.records.push(record),
            Err(_) => page.unreadable.push(at),
        }
        row.map_or(0, |row| row.len())
    }
}

/// True if the record is about this host. The records of members that join or leave have them in `name` or `names`.
fn is_about(record: &RecordRef<'_>, host: &str) -> bool {
    let names_it = |value: &Value| value == host || value.as_array().is_some_and(|all| all.iter().any(|it| it == host));
    matches!(record.kind, Kind::MemberChanged | Kind::VmMoved | Kind::Alert)
        && record.detail_value().is_ok_and(|detail| [HOSTS, "name", "names"].iter().any(|key| names_it(&detail[key])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::super::row::key_of;
    use super::super::test_chain::{TestChain, entry};
    use super::*;

    fn index_of(world: &TestChain, records_max: usize) -> AuditIndex {
        let mut index = AuditIndex::new(records_max);
        world.rows.values().filter_map(|row| RecordRef::decode(row).ok()).for_each(|record| index.insert(&record));
        index
    }

    /// The results of all pages.
    fn all(world: &TestChain, index: &AuditIndex, query: &Query) -> Vec<u64> {
        let read = |at| world.rows.get(&key_of(at)[..]).cloned();
        let mut query = query.clone();
        let mut found = Vec::new();
        loop {
            let page = query.page(world.chain.index_range(), index, &read);
            found.extend(page.records.iter().map(|record| record.index));
            assert!(page.unreadable.is_empty() && page.records.len() <= query.limit.max(1));
            query.cursor = page.next;
            if query.cursor.is_none() {
                return found;
            }
        }
    }

    fn any_query() -> impl Strategy<Value = Query> {
        let texts = (
            prop::option::of((0..30u64).prop_map(|n| format!("c{n}"))),
            prop::option::of((0..8u64).prop_map(|n| format!("vms/vm-{n}"))),
            prop::option::of(prop::sample::select(vec!["v", "vms/", "vms/vm-1", "tasks/", ""]).prop_map(str::to_owned)),
            prop::option::of(prop::sample::select(vec!["power_state", "none"]).prop_map(str::to_owned)),
            prop::option::of(prop::sample::select(vec!["alice", "bob", "carol"]).prop_map(str::to_owned)),
        );
        let kinds = prop::collection::vec(prop::sample::select(Kind::ALL.to_vec()), 0..3);
        let times = (prop::option::of(900..1_700u64), prop::option::of(900..1_700u64));
        (texts, kinds, times, any::<bool>(), 1..9usize).prop_map(|(texts, kinds, times, newest_first, limit)| {
            let (conflict, document, document_prefix, field, actor) = texts;
            let (from_ms, until_ms) = times;
            let cursor = None;
            Query {
                conflict,
                document,
                document_prefix,
                field,
                kinds,
                actor,
                host: None,
                from_ms,
                until_ms,
                newest_first,
                limit,
                cursor,
            }
        })
    }

    proptest! {
        #[test]
        fn paging_finds_the_same_records_as_a_full_scan(query in any_query(), records_max in 1..80usize) {
            let world = TestChain::with(60);
            let records = world.rows.values().map(|row| RecordRef::decode(row).unwrap());
            let mut expected: Vec<u64> = records.filter(|record| query.matches(record)).map(|record| record.index).collect();
            if query.newest_first {
                expected.reverse();
            }
            prop_assert_eq!(all(&world, &index_of(&world, records_max), &query), expected);
        }
    }

    #[test]
    fn each_condition_selects_the_matching_records() {
        let world = TestChain::with(12);
        let found = |query: Query| {
            let query = Query { limit: 5, ..query };
            let [indexed, read] = [100, 1].map(|records_max| all(&world, &index_of(&world, records_max), &query));
            assert_eq!(indexed, read, "records without a digest are read");
            read
        };
        assert_eq!(found(Query { conflict: Some("c3".into()), ..Query::default() }), [6, 7]);
        assert_eq!(found(Query { document: Some("vms/vm-2".into()), ..Query::default() }), [2, 9]);
        assert_eq!(found(Query { document_prefix: Some("vms/vm-4".into()), ..Query::default() }), [4, 11]);
        assert_eq!(found(Query { field: Some("owner".into()), ..Query::default() }), [1, 3, 5, 7, 9, 11]);
        assert_eq!(found(Query { actor: Some("bob".into()), newest_first: true, ..Query::default() }), [11, 8, 5, 2]);
        assert_eq!(found(Query { kinds: vec![Kind::Resolved, Kind::Detected], ..Query::default() }), [0, 1, 9, 10]);
        let times = Query { from_ms: Some(1_030), until_ms: Some(1_050), ..Query::default() };
        assert_eq!(found(times), [3, 4], "the first millisecond counts, the last does not");
    }

    #[test]
    fn a_page_is_bounded_in_records_bytes_and_rows_read() {
        let mut world = TestChain::with(PAGE_RECORDS_MAX as u64 + 5);
        let read = |world: &TestChain, at: u64| world.rows.get(&key_of(at)[..]).cloned();
        let index = index_of(&world, 10_000);
        let page = Query::default().page(world.chain.index_range(), &index, &|at| read(&world, at));
        assert_eq!((page.records.len(), page.next), (PAGE_RECORDS_MAX, Some(PAGE_RECORDS_MAX as u64)));

        (0..100).for_each(|n| world.append(entry(n).detail(json!("x".repeat(60_000)))));
        let large = Query { newest_first: true, ..Query::default() };
        let page = large.page(world.chain.index_range(), &index_of(&world, 10_000), &|at| read(&world, at));
        assert!(page.records.len() < 80 && page.next.is_some(), "{}", page.records.len());

        let rows = std::cell::Cell::new(0);
        let count = |_| {
            rows.set(rows.get() + 1);
            Some(world.rows[&key_of(0)[..]].clone())
        };
        (0..PAGE_READS_MAX as u64).for_each(|n| drop(world.chain.append(&entry(n))));
        let nobody = Query { actor: Some("nobody".into()), ..Query::default() };
        let page = nobody.page(world.chain.index_range(), &AuditIndex::new(1), &count);
        assert_eq!((rows.get(), page.next), (PAGE_READS_MAX, Some(PAGE_READS_MAX as u64)));
    }

    #[test]
    fn a_record_that_cannot_be_read_is_named() {
        let world = TestChain::with(5);
        let read = |at| match at {
            2 => None,
            3 => Some(world.rows[&key_of(4)[..]].clone()),
            _ => Some(world.rows[&key_of(at)[..]].clone()),
        };
        let page = Query::default().page(world.chain.index_range(), &AuditIndex::default(), &read);
        assert_eq!((page.unreadable, page.records.len()), (vec![2, 3], 3));
    }
}
