//! An inverted index of statements (*items*). It selects the few candidates that may repeat, overlap or contradict a
//! given item, so that the item need not be compared with all others.
//!
//! For each word, the index has a list of the items with that word. A check looks up the rarest words of an item first.
//! The items that share the most information with the checked item are compared in full. The texts are short, so these
//! lists cost less than the many hashes of MinHash. The lists also find every pair that shares a rare word. MinHash
//! would miss many contradictions and overlaps, because such texts often share only half of their words. The
//! [embeddings](crate::vector) find items that share no word.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

pub use folkmoot_base::knowledge::Finding;
use rustc_hash::FxHashMap;
use xxhash_rust::xxh3::xxh3_64;

use super::compare::{Options, TextRelation, compare_parsed};
use super::item::{Invalid, Item};
use super::text::ParsedText;
use crate::vector::{Embedding, QuantizedVectors, QueryVector, UnitVector};

/// The maximum number of items in an index. Without embeddings, an item takes about a kilobyte. At that size, a full
/// index takes 1 GB.
pub const ITEMS_MAX: usize = 1 << 20;

/// The maximum number of list entries that one check reads. Reading them takes less than a millisecond. Lists of rare
/// words come first, so the check leaves out only very common words.
const VISITS_MAX: usize = 1 << 17;

/// A check reads at least this many lists, even if all words are common.
const LISTS_MIN: usize = 2;

/// The maximum number of items that one check compares only because of their embeddings.
const NEAR_MAX: usize = 16;

/// The maximum work of one check. The work is the number of terms in the item, multiplied by the number of candidates.
/// A longer text is compared with fewer candidates, because comparing two texts of 600 terms takes 20 ms.
const TERMS_COMPARED: usize = 2_000;
const COMPARED_MIN: usize = 4;

/// The maximum number of indexed words for one item. The first words of a text are enough to show its topic.
const KEYS_MAX: usize = 512;

/// The reason why the [`SimilarityIndex`] refused an item: the item is invalid, or the index is full. Nothing was
/// changed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum IndexInsertError {
    /// The item is malformed.
    #[error("the item is invalid: {0}")]
    Invalid(#[from] Invalid),
    /// The index has reached its limit of items.
    #[error("the index is full ({ITEMS_MAX} items): remove old items first")]
    Full,
}

/// An in-memory index of statements, by their words and their embeddings. It finds the items that repeat, overlap or
/// contradict a given one.
#[derive(Debug, Default)]
pub struct SimilarityIndex {
    by_kind: BTreeMap<String, KindIndex>,
    /// The kind of each item, and its slot in the index of that kind.
    places: BTreeMap<String, (String, u32)>,
}

/// An inverted index from words to the statements of one kind, such as `fact`. It finds candidates for duplicates and
/// contradictions. Each kind has its own index, because only statements of the same kind are compared.
#[derive(Debug, Default)]
struct KindIndex {
    slots: Vec<Option<IndexedItem>>,
    /// The ranking data of each slot. It is stored compactly, because one check may read all of it.
    ranking_keys: Vec<RankingKey>,
    free: Vec<u32>,
    /// Maps each word to the slots that contain it. Use this map only for lookups. Never iterate over it.
    postings: FxHashMap<u64, Vec<u32>>,
}

/// The time of an indexed statement, and a hash of its id. The search for duplicates and contradictions uses them to
/// filter and rank its candidates without reading the statements themselves.
#[derive(Clone, Copy, Debug)]
struct RankingKey {
    /// A hash of the id. It breaks ties the same way on every node, whatever the order of the slots.
    id: u64,
    at_ms: u64,
}

#[derive(Debug)]
struct IndexedItem {
    item: Item,
    compressed: Option<QuantizedVectors>,
}

impl SimilarityIndex {
    /// An index without items.
    pub fn new() -> Self {
        Self::default()
    }

    /// The number of indexed items.
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// True if nothing is indexed.
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Finds an item by its id.
    pub fn get(&self, id: &str) -> Option<&Item> {
        let (kind, slot) = self.places.get(id)?;
        self.by_kind.get(kind)?.entry(*slot).map(|entry| &entry.item)
    }

    /// Adds an item. Returns the previous item with the same id, if any.
    pub fn insert(&mut self, item: Item) -> Result<Option<Item>, IndexInsertError> {
        item.check()?;
        if self.places.len() >= ITEMS_MAX && !self.places.contains_key(&item.id) {
            return Err(IndexInsertError::Full);
        }
        let before = self.remove(&item.id);
        let id = item.id.clone();
        let kind = item.kind.clone();
        let slot = self.by_kind.entry(kind.clone()).or_default().insert(item);
        self.places.insert(id, (kind, slot));
        Ok(before)
    }

    /// Takes an item out of the index, and returns it.
    pub fn remove(&mut self, id: &str) -> Option<Item> {
        let (kind, slot) = self.places.remove(id)?;
        let kind_index = self.by_kind.get_mut(&kind)?;
        let item = kind_index.remove(slot);
        if kind_index.free.len() == kind_index.slots.len() {
            self.by_kind.remove(&kind);
        }
        item
    }

    /// Compares `item` with other items of its kind. Items outside the time window are skipped. `item` does not have to
    /// be in the index. The findings are sorted by score, highest first. Equal scores are sorted by id.
    pub fn similar(&self, item: &Item, options: &Options) -> Vec<Finding> {
        self.similar_among(item, options, &|_| true)
    }

    /// Compares two indexed items with the default options.
    pub fn compare(&self, id: &str, other: &str) -> Option<Finding> {
        let item = self.get(id)?;
        let probe = item.unit_vector().map(QueryVector::of);
        evaluate(item, &ParsedText::parse(&item.content), probe.as_ref(), self.get(other)?, &Options::default())
    }

    /// The items of all kinds that reach a cosine, each with its cosine. Apart from rounding, the best comes first.
    pub fn nearest<'a>(
        &'a self,
        to: &Embedding,
        model: Option<&str>,
        cosine_min: f64,
    ) -> impl Iterator<Item = (f64, &'a Item)> + use<'a> {
        let probe = UnitVector::of(to).ok().map(QueryVector::of);
        let entries = self.by_kind.values().flat_map(|it| it.slots.iter().flatten());
        let entries = entries.filter(|entry| entry.item.model.as_deref() == model);
        let bounds = entries
            .filter_map(|entry| Some((probe.as_ref()?.cosine_upper_bound(entry.compressed.as_ref()?)?, &entry.item)));
        let mut near: Vec<_> = bounds.filter(|(bound, _)| *bound >= cosine_min).collect();
        near.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.id.cmp(&b.1.id)));
        let exact = near
            .into_iter()
            .filter_map(move |(_, item)| Some((probe.as_ref()?.unit.cosine(&item.unit_vector()?)?, item)));
        exact.filter(move |(cosine, _)| *cosine >= cosine_min)
    }

    /// Like [`SimilarityIndex::similar`], among the ids that `is_wanted` accepts. Other items do not count against the
    /// limit of candidates.
    pub fn similar_among(&self, item: &Item, options: &Options, is_wanted: &dyn Fn(&str) -> bool) -> Vec<Finding> {
        let Some(kind_index) = self.by_kind.get(&item.kind) else { return Vec::new() };
        let reading = ParsedText::parse(&item.content);
        let long = (TERMS_COMPARED / reading.terms().count().max(1)).max(COMPARED_MIN);
        let options = &Options { candidates: options.candidates.min(long), ..*options };
        let is_wanted = |slot: &u32| kind_index.entry(*slot).is_some_and(|entry| is_wanted(&entry.item.id));
        let by_words = kind_index.by_words(item, &reading, options);
        let mut slots: Vec<u32> = by_words.filter(is_wanted).take(options.candidates).collect();
        let probe = item.unit_vector().map(QueryVector::of);
        let near = probe.iter().flat_map(|probe| kind_index.by_embedding(item, probe, options));
        slots.extend(near.filter(is_wanted).take(NEAR_MAX.min(options.candidates)));
        slots.sort_unstable();
        slots.dedup();
        let entries = slots.into_iter().filter_map(|slot| kind_index.entry(slot));
        let mut findings: Vec<Finding> =
            entries.filter_map(|entry| evaluate(item, &reading, probe.as_ref(), &entry.item, options)).collect();
        findings.sort_by(|a, b| b.score.total_cmp(&a.score).then_with(|| a.id.cmp(&b.id)));
        findings
    }
}

fn evaluate(
    item: &Item,
    reading: &ParsedText,
    probe: Option<&QueryVector>,
    other: &Item,
    options: &Options,
) -> Option<Finding> {
    let cosine = probe.filter(|_| item.model == other.model).and_then(|probe| probe.unit.cosine(&other.unit_vector()?));
    let equal = item.content == other.content;
    let verdict = compare_parsed(reading, &ParsedText::parse(&other.content), equal, cosine, options)?;
    let TextRelation { class, score, why } = verdict;
    let id = other.id.clone();
    let content = other.content.clone();
    let source = other.source.clone();
    Some(Finding { document: format!("knowledge/{id}"), id, content, source, conflict: None, class, score, why })
}

impl KindIndex {
    fn entry(&self, slot: u32) -> Option<&IndexedItem> {
        self.slots.get(slot as usize)?.as_ref()
    }

    fn insert(&mut self, item: Item) -> u32 {
        let keys = keys(&ParsedText::parse(&item.content));
        let compressed = QuantizedVectors::of(item.unit_vector().as_slice());
        let mark = RankingKey::of(&item);
        let entry = Some(IndexedItem { item, compressed });
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = entry;
                self.ranking_keys[slot as usize] = mark;
                slot
            }
            None => {
                self.slots.push(entry);
                self.ranking_keys.push(mark);
                self.slots.len() as u32 - 1
            }
        };
        for key in keys {
            self.postings.entry(key).or_default().push(slot);
        }
        slot
    }

    fn remove(&mut self, slot: u32) -> Option<Item> {
        let entry = self.slots.get_mut(slot as usize)?.take()?;
        for key in keys(&ParsedText::parse(&entry.item.content)) {
            let Some(list) = self.postings.get_mut(&key) else { continue };
            if let Some(at) = list.iter().position(|listed| *listed == slot) {
                list.swap_remove(at);
            }
            if list.is_empty() {
                self.postings.remove(&key);
            }
        }
        self.free.push(slot);
        Some(entry.item)
    }

    /// True if the slot holds another item from within the time window.
    fn is_compared(&self, item: &RankingKey, slot: u32, options: &Options) -> bool {
        let mark = &self.ranking_keys[slot as usize];
        mark.id != item.id && mark.at_ms.abs_diff(item.at_ms) <= options.window_ms
    }

    /// Ranks the items by the total weight of the words that they share with `item`, the best first. A word
    /// that occurs in one of every 2ⁿ items has the weight n + 1.
    fn by_words(&self, item: &Item, reading: &ParsedText, options: &Options) -> impl Iterator<Item = u32> {
        let mut found: Vec<(u64, &Vec<u32>)> =
            keys(reading).into_iter().filter_map(|key| Some((key, self.postings.get(&key)?))).collect();
        found.sort_by_key(|(key, list)| (list.len(), *key));
        // Count items, not slots: earlier removals must not change the result.
        let held = self.slots.len() - self.free.len();
        let mut sums = vec![0u32; self.slots.len()];
        let mut touched = Vec::new();
        let mut visits = 0;
        for (taken, (_, list)) in found.into_iter().enumerate() {
            visits += list.len();
            if taken >= LISTS_MIN && visits > VISITS_MAX {
                break;
            }
            let information = 1 + (held / list.len().max(1)).max(1).ilog2();
            for slot in list {
                let sum = &mut sums[*slot as usize];
                if *sum == 0 {
                    touched.push(*slot);
                }
                *sum += information;
            }
        }
        let mark = RankingKey::of(item);
        touched.retain(|slot| self.is_compared(&mark, *slot, options));
        let rank = |slot: u32| (sums[slot as usize], Reverse(self.ranking_keys[slot as usize].id), slot);
        let mut ranked: BinaryHeap<_> = touched.into_iter().map(rank).collect();
        std::iter::from_fn(move || ranked.pop().map(|(_, _, slot)| slot))
    }

    /// The items whose embeddings may reach the threshold, the best first.
    fn by_embedding(&self, item: &Item, probe: &QueryVector, options: &Options) -> Vec<u32> {
        let mark = RankingKey::of(item);
        let compared = (0..self.slots.len() as u32).filter(|slot| self.is_compared(&mark, *slot, options));
        let bounds =
            compared.filter_map(|slot| Some((probe.cosine_upper_bound(self.entry(slot)?.compressed.as_ref()?)?, slot)));
        let mut near: Vec<_> = bounds.filter(|(bound, _)| *bound >= options.cosine).collect();
        let id = |slot: u32| self.ranking_keys[slot as usize].id;
        near.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then_with(|| id(a.1).cmp(&id(b.1))));
        near.into_iter().map(|(_, slot)| slot).collect()
    }
}

impl RankingKey {
    fn of(item: &Item) -> Self {
        Self { id: xxh3_64(item.id.as_bytes()), at_ms: item.at_ms }
    }
}

/// The keys of the words of a text, without duplicates.
fn keys(reading: &ParsedText) -> Vec<u64> {
    let mut keys: Vec<u64> = reading.terms().map(|term| term.key).take(KEYS_MAX).collect();
    keys.sort_unstable();
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::knowledge::Class;

    fn item(id: &str, content: &str) -> Item {
        Item {
            id: id.to_owned(),
            kind: "fact".to_owned(),
            content: content.to_owned(),
            source: "agent-1".to_owned(),
            confidence: 1.0,
            urgency: 0,
            priority: 0,
            embedding: None,
            model: None,
            at_ms: 1_000,
        }
    }

    fn index(items: impl IntoIterator<Item = Item>) -> SimilarityIndex {
        let mut index = SimilarityIndex::new();
        for item in items {
            index.insert(item).unwrap();
        }
        index
    }

    fn found(index: &SimilarityIndex, item: &Item, options: &Options) -> Vec<(String, Class)> {
        index.similar(item, options).into_iter().map(|finding| (finding.id, finding.class)).collect()
    }

    #[test]
    fn each_class_is_found_among_others() {
        let index = index([
            item("a", "The gateway listens on port 8080"),
            item("b", "The gateway listens on port 9090"),
            item("c", "The gateway listens on port 8080 and serves metrics on port 9100"),
            item("d", "Backups run every night"),
        ]);
        let asked = item("new", "The gateway is listening on port 8080.");
        let mut classes = found(&index, &asked, &Options::default());
        classes.sort();
        let expected = [("a", Class::Duplicate), ("b", Class::Contradiction), ("c", Class::Overlap)];
        assert_eq!(classes, expected.map(|(id, class)| (id.to_owned(), class)));
    }

    #[test]
    fn a_label_alone_finds_the_name_it_is_part_of() {
        let index = index([item("a", "Cell A7 is locked"), item("b", "Cell A8 is locked")]);
        let found = found(&index, &item("new", "A7 is unlocked"), &Options::default());
        assert_eq!(found, [("a".to_owned(), Class::Contradiction)]);
    }

    #[test]
    fn a_check_skips_other_kinds_other_times_and_the_item_itself() {
        let said = item("a", "The gateway is up");
        let index = index([said.clone(), Item { kind: "rumour".into(), ..item("b", "The gateway is up") }]);
        let options = Options { window_ms: 500, ..Options::default() };
        assert_eq!(found(&index, &said, &options), []);
        let asked = |at_ms| Item { at_ms, ..item("c", "The gateway is up") };
        assert_eq!(found(&index, &asked(1_500), &options).len(), 1);
        assert_eq!(found(&index, &asked(1_501), &options).len(), 0);
    }

    #[test]
    fn a_replaced_item_is_found_by_its_new_words_only() {
        let mut index = index([item("a", "The gateway is up")]);
        let before = index.insert(item("a", "Backups run nightly")).unwrap();
        assert_eq!(before.map(|item| item.content), Some("The gateway is up".to_owned()));
        assert!(found(&index, &item("x", "The gateway is up"), &Options::default()).is_empty());
        assert_eq!(found(&index, &item("x", "Backups run nightly"), &Options::default()).len(), 1);
        assert_eq!(index.remove("a").map(|item| item.id), Some("a".to_owned()));
        assert!(index.is_empty() && index.by_kind.is_empty() && index.remove("a").is_none());
    }

    #[test]
    fn near_embeddings_are_found_without_a_common_word() {
        let with = |id: &str, content: &str, embedding: Vec<f32>| Item {
            embedding: Some(Embedding::pack(&embedding)),
            ..item(id, content)
        };
        let index = index([
            with("near", "The box died", vec![1.0, 0.1, 0.0]),
            with("far", "Bread is baked", vec![0.0, 1.0, 0.0]),
            with("other-model", "Tea is served", vec![1.0, 0.0]),
        ]);
        let asked = with("x", "Our machine passed away", vec![1.0, 0.0, 0.0]);
        assert_eq!(found(&index, &asked, &Options::default()), [("near".to_owned(), Class::Duplicate)]);
    }

    #[test]
    fn candidates_are_limited_and_the_most_similar_come_first() {
        let many =
            (0..50).map(|n| item(&format!("k{n:02}"), &format!("The gateway serves port number {n} of the fleet")));
        let index = index(many.chain([item("same", "The gateway is slow since the update of its proxy")]));
        let options = Options { candidates: 1, ..Options::default() };
        let asked = item("x", "The gateway is slow since the update of its proxy.");
        assert_eq!(found(&index, &asked, &options), [("same".to_owned(), Class::Duplicate)]);
        assert!(found(&index, &asked, &Options { candidates: 0, ..options }).is_empty());
    }

    proptest! {
        #[test]
        fn the_order_of_insertion_does_not_matter(order in Just((0..40).collect::<Vec<usize>>()).prop_shuffle(), gone in 0usize..40) {
            let of = |n: usize| item(&format!("k{n}"), &format!("The gateway of zone {} is {} on port {}", n % 3, ["up", "down"][n % 2], n % 5));
            let straight = index((0..40).filter(|n| *n != gone).map(of));
            let mut shuffled = index(order.into_iter().map(of));
            shuffled.remove(&of(gone).id);
            let options = Options { candidates: 7, ..Options::default() };
            let asked = item("x", "The gateway of zone 1 is up on port 3");
            prop_assert_eq!(straight.similar(&asked, &options), shuffled.similar(&asked, &options));
        }

        #[test]
        fn no_text_makes_it_panic(texts in proptest::collection::vec("\\PC{1,60}", 1..6)) {
            let items = texts.iter().enumerate().map(|(n, text)| item(&format!("k{n}"), text));
            let mut index = SimilarityIndex::new();
            for item in items {
                let _ = index.insert(item);
            }
            let _ = index.similar(&item("x", &texts[0]), &Options::default());
        }
    }
}
