//! The list in which a document keeps its pages. Most documents have one page, so the list stores a single page inline,
//! and is then no larger than that page.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use super::page::CellPage;

#[derive(Clone, Debug)]
pub(super) enum PageList {
    One(CellPage),
    /// `None` is the empty list. A third variant would make the list larger.
    Many(Option<Box<ManyPages>>),
}

#[derive(Clone, Debug)]
pub(super) struct ManyPages {
    pages: Vec<CellPage>,
    next_id: u32,
    /// The copies of a list share this until one of them changes.
    memo: Arc<Memo>,
}

/// A key, and the result that was computed from all pages under that key.
pub(super) type Memo = OnceLock<(u64, Option<u64>)>;

impl ManyPages {
    fn pages_mut(&mut self) -> &mut Vec<CellPage> {
        match Arc::get_mut(&mut self.memo) {
            Some(memo) => *memo = Memo::new(),
            None => self.memo = Arc::default(),
        }
        &mut self.pages
    }
}

const _: () = assert!(size_of::<PageList>() == size_of::<CellPage>());

impl PageList {
    /// An id that no page of the list has.
    pub fn next_id(&self) -> u32 {
        match self {
            Self::One(page) => page.id.wrapping_add(1),
            Self::Many(many) => many.as_ref().map_or(0, |many| many.next_id),
        }
    }

    /// `None` for a single page, which is fast to read again.
    pub fn memo(&self) -> Option<&Memo> {
        if let Self::Many(Some(many)) = self { Some(&many.memo) } else { None }
    }

    /// The page must have the id [`PageList::next_id`].
    pub fn insert(&mut self, at: usize, page: CellPage) {
        match self {
            Self::Many(None) => *self = Self::One(page),
            Self::Many(Some(many)) => {
                many.next_id = page.id.wrapping_add(1);
                many.pages_mut().insert(at, page);
            }
            Self::One(first) => {
                let mut pages = vec![first.clone()];
                pages.insert(at, page);
                *self = pages.into();
            }
        }
    }

    pub fn remove(&mut self, at: usize) {
        match self {
            Self::Many(Some(many)) if many.pages.len() > 1 => drop(many.pages_mut().remove(at)),
            _ => *self = Self::default(),
        }
    }
}

impl Default for PageList {
    fn default() -> Self {
        Self::Many(None)
    }
}

impl From<Vec<CellPage>> for PageList {
    fn from(mut pages: Vec<CellPage>) -> Self {
        if pages.len() < 2 {
            return pages.pop().map_or_else(Self::default, Self::One);
        }
        let next_id = pages.iter().map(|page| page.id).max().map_or(0, |id| id.wrapping_add(1));
        Self::Many(Some(Box::new(ManyPages { pages, next_id, memo: Arc::default() })))
    }
}

impl Deref for PageList {
    type Target = [CellPage];

    #[inline]
    fn deref(&self) -> &[CellPage] {
        match self {
            Self::One(page) => std::slice::from_ref(page),
            Self::Many(Some(many)) => &many.pages,
            Self::Many(None) => &[],
        }
    }
}

impl DerefMut for PageList {
    #[inline]
    fn deref_mut(&mut self) -> &mut [CellPage] {
        match self {
            Self::One(page) => std::slice::from_mut(page),
            Self::Many(Some(many)) => many.pages_mut(),
            Self::Many(None) => &mut [],
        }
    }
}
