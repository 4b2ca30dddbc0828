//! Server-side cursors for paging through sorted search results. A *cursor* has a random id, and keeps the document
//! names of one result in their order. So later pages neither repeat nor skip a document whose sort key has changed.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A cursor expires when nobody has used it for this long.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The memory of all cursors. This is enough for about eight lists of a million documents.
const BYTES_MAX: usize = 256 << 20;
/// The maximum number of cursors. Each use searches them all.
const CURSORS_MAX: usize = 4_096;

/// The document names of a sorted search result, in their order. A cursor keeps them between pages.
#[derive(Debug)]
pub(super) struct SortedNames {
    pub names: Vec<Arc<str>>,
    /// False if these are only the names of the first page.
    pub is_complete: bool,
}

impl SortedNames {
    /// The memory of one name. This includes the string, because the cursor keeps it even if the document is deleted.
    pub fn bytes_of(name: &str) -> usize {
        size_of::<Arc<str>>() + name.len()
    }
}

/// The page token of a sorted search: the id of a cursor, and the index in it at which the page starts. Using the token
/// does not move the cursor, so a client can repeat a request.
pub(super) struct PageToken {
    pub id: u64,
    pub at: usize,
}

impl PageToken {
    pub fn parse(text: &str) -> Option<Self> {
        let (id, at) = text.split_once('.')?;
        Some(Self { id: u64::from_str_radix(id, 16).ok()?, at: at.parse().ok()? })
    }
}

impl fmt::Display for PageToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}", self.id, self.at)
    }
}

#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// The cursor that was used last is at the back.
    open: Mutex<VecDeque<Cursor>>,
}

#[derive(Debug)]
struct Cursor {
    id: u64,
    /// The query. Another query cannot use the cursor, because its caller may have access to other documents.
    owner: String,
    order: Arc<SortedNames>,
    bytes: usize,
    used: Instant,
}

impl Cursors {
    /// Returns the id of the new cursor.
    pub fn open(&self, owner: String, order: SortedNames) -> u64 {
        let id = rand::random();
        let bytes = owner.len() + bytes_of(&order);
        let mut open = self.open.lock();
        open.push_back(Cursor { id, owner, order: Arc::new(order), bytes, used: Instant::now() });
        make_room(&mut open);
        id
    }

    pub fn get(&self, id: u64, owner: &str) -> Option<Arc<SortedNames>> {
        let mut open = self.open.lock();
        let at = open.iter().rposition(|cursor| cursor.id == id && cursor.owner == owner)?;
        let cursor = open.remove(at)?;
        let order = cursor.order.clone();
        open.push_back(Cursor { used: Instant::now(), ..cursor });
        Some(order)
    }

    /// Stores the complete order, and returns it. If another request was faster, its order stays.
    pub fn complete(&self, id: u64, order: SortedNames) -> Option<Arc<SortedNames>> {
        let bytes = bytes_of(&order);
        let mut open = self.open.lock();
        let cursor = open.iter_mut().rfind(|cursor| cursor.id == id)?;
        if !cursor.order.is_complete {
            cursor.order = Arc::new(order);
            cursor.bytes = cursor.owner.len() + bytes;
        }
        let order = cursor.order.clone();
        make_room(&mut open);
        Some(order)
    }

    pub fn drop_expired(&self) {
        self.open.lock().retain(|cursor| cursor.used.elapsed() < IDLE_MAX);
    }
}

fn bytes_of(order: &SortedNames) -> usize {
    order.names.iter().map(|name| SortedNames::bytes_of(name)).sum()
}

/// Drops the cursors that were not used for the longest time.
fn make_room(open: &mut VecDeque<Cursor>) {
    if open.len() > CURSORS_MAX {
        // Most clients read only the first page. Their cursors must not push out a list that a client is reading.
        let unread = open.iter().take(CURSORS_MAX / 2).position(|cursor| !cursor.order.is_complete);
        open.remove(unread.unwrap_or(0));
    }
    let mut bytes: usize = open.iter().map(|cursor| cursor.bytes).sum();
    while bytes > BYTES_MAX
        && let Some(oldest) = open.pop_front()
    {
        bytes -= oldest.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_pages_push_out_each_other_but_not_a_list_in_use() {
        let cursors = Cursors::default();
        let open = || cursors.open("query".to_owned(), SortedNames { names: Vec::new(), is_complete: false });
        let in_use = open();
        let unread = open();
        cursors.complete(in_use, SortedNames { names: vec!["a".into()], is_complete: true });
        (1..CURSORS_MAX).for_each(|_| _ = open());
        assert!(cursors.get(unread, "query").is_none() && cursors.get(in_use, "another query").is_none());
        let late = cursors.complete(in_use, SortedNames { names: Vec::new(), is_complete: true });
        assert_eq!(late.unwrap().names.len(), 1);
    }
}
