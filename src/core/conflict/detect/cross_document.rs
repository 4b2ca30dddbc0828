//! Checks the rules of a schema that involve several documents, and reports each violation as a conflict. A rule with
//! `over` sets a limit on a count or a sum over another collection. A rule with `exclusive` demands that no two
//! documents have the same value in a field.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value as Json};

use super::{Class, Conflict, conflict_id, rule_conflict, unlisted_violations_conflict};
use crate::conflict::detector::{CompiledRule, ConflictDetector, document_variables, id_of};
use crate::conflict::expression::{Expression, shortened};
use crate::conflict::variables::{STEPS_MAX, StepBudget};
use crate::document::address::collection_of;
use crate::document::field_path::FieldPath;
use crate::document::rule::{Over, Rule};

type DocumentFields = Map<String, Json>;

/// One pending check of the rules that involve several documents (`over` and `exclusive`). It holds the rules of some
/// collections and copies of all documents that they read, so that the slow check can run without the replica's lock.
#[derive(Clone, Debug, Default)]
pub struct CrossDocumentCheck {
    detectors: BTreeMap<Box<str>, Arc<ConflictDetector>>,
    copies: BTreeMap<Box<str>, CollectionCopy>,
}

/// The copy of one collection within a [`CrossDocumentCheck`]: for each `collection/id`, only the fields that the rules
/// read. The fields are kept as JSON text, which takes a tenth of the memory of a map.
#[derive(Clone, Debug, Default)]
struct CollectionCopy {
    documents: BTreeMap<Box<str>, Box<[u8]>>,
    bytes: usize,
    /// Caches for each field name whether a rule reads the field, for the first [`NAMES_MAX`] names.
    is_read: BTreeMap<String, bool>,
}

/// The result of a [`CrossDocumentCheck`]: the violations of the rules that involve several documents, as conflicts.
#[derive(Clone, Debug, Default)]
pub struct BrokenRules {
    /// The listed conflicts of each collection.
    pub by_collection: Vec<(Box<str>, Vec<Arc<Conflict>>)>,
    /// The number of documents that break a rule, listed or not. A document counts once for each rule.
    pub documents: usize,
    /// The cost of the check, in reads of one document.
    pub(crate) reads: usize,
}

/// Collects the violations of one collection's rules during a check. It lists a limited number of them as conflicts,
/// and only counts the rest.
#[derive(Default)]
struct ViolationCollector {
    listed: Vec<Conflict>,
    /// The documents that break the current rule, and are not listed.
    unlisted: usize,
    documents: usize,
    reads: usize,
}

impl CrossDocumentCheck {
    /// Prepares the check of these collections. Then copy the documents of [`CrossDocumentCheck::collections`].
    pub fn new(detectors: BTreeMap<Box<str>, Arc<ConflictDetector>>) -> Self {
        let read =
            detectors.iter().flat_map(|(collection, detector)| referenced_collections(detector).chain([&**collection]));
        Self { copies: read.map(|collection| (collection.into(), CollectionCopy::default())).collect(), detectors }
    }

    /// The collections that the rules read.
    pub fn collections(&self) -> impl Iterator<Item = &str> {
        self.copies.keys().map(|collection| &**collection)
    }

    /// True if the check takes further documents of this collection. It takes one more than its limits allow, so that
    /// the rules can tell that the collection is too large.
    pub fn has_room(&self, collection: &str) -> bool {
        self.copies.get(collection).is_some_and(|copies| !copies.is_too_large())
    }

    /// Adds or replaces the copy of a document. `None` removes it.
    pub fn update_copy(&mut self, name: &str, fields: Option<DocumentFields>) {
        let collection = collection_of(name);
        let Some(copies) = self.copies.get_mut(collection) else { return };
        copies.bytes -= copies.documents.remove(name).map_or(0, |old| old.len());
        let Some(mut fields) = fields else { return };
        fields.retain(|field, _| {
            copies.is_read.get(field).copied().unwrap_or_else(|| {
                let is_read = is_field_read(&self.detectors, collection, field);
                copies.is_read.extend((copies.is_read.len() < NAMES_MAX).then(|| (field.clone(), is_read)));
                is_read
            })
        });
        let text = serde_json::to_vec(&fields).unwrap_or_default();
        copies.bytes += text.len();
        copies.documents.insert(name.into(), text.as_slice().into());
    }

    /// Evaluates the rules. This can take half a second for each rule.
    pub fn run(self) -> BrokenRules {
        let mut broken = BrokenRules::default();
        let empty = CollectionCopy::default();
        let copies = |collection: &str| self.copies.get(collection).unwrap_or(&empty);
        for (collection, detector) in &self.detectors {
            let ViolationCollector { listed, documents, reads, .. } =
                check_collection_rules(detector, copies(collection), copies);
            broken.documents += documents;
            broken.reads += reads;
            broken.by_collection.push((collection.clone(), listed.into_iter().map(Arc::new).collect()));
        }
        broken
    }
}

impl CollectionCopy {
    fn len(&self) -> usize {
        self.documents.len()
    }

    fn is_too_large(&self) -> bool {
        self.len() > DOCUMENTS_MAX || self.bytes > BYTES_MAX
    }

    fn first(&self) -> &str {
        self.documents.keys().next().map_or("", |name| name)
    }

    fn iter(&self) -> impl Iterator<Item = (&str, DocumentFields)> {
        self.documents.iter().map(|(name, text)| (&**name, parse(text)))
    }
}

fn parse(text: &[u8]) -> DocumentFields {
    serde_json::from_slice(text).unwrap_or_default()
}

impl ViolationCollector {
    fn add(&mut self, documents: usize, conflict: impl FnOnce() -> Conflict) {
        self.documents += documents;
        match self.listed.len() < LISTED_MAX {
            true => self.listed.push(conflict()),
            false => self.unlisted += documents,
        }
    }
}

/// The maximum number of document pairs that one rule may evaluate. The limit does not apply if the rule's `where` is
/// `item.FIELD == id` or `item.FIELD == doc.FIELD`. Such a rule runs as a join and does not visit every pair.
pub const PAIRS_MAX: usize = 1 << 18;

/// The maximum number of evaluation steps for all pairs of one rule. These steps take about half a second. Each pair
/// gets 8 steps, enough to compare two fields.
const PAIRS_STEPS_MAX: u64 = 8 * STEPS_MAX;

/// The maximum number of documents that a rule may read from one collection. A check copies them all, and each takes
/// about 5 µs.
pub const DOCUMENTS_MAX: usize = 1 << 17;

/// The maximum size of the fields that the rules read from one collection: 256 bytes for each document, if the
/// collection has the maximum number of them.
const BYTES_MAX: usize = 256 * DOCUMENTS_MAX;

/// Documents can have any number of different fields, so a check remembers only this many names.
const NAMES_MAX: usize = 4_096;

/// A contention names this many of the other documents. Its cause has their number.
const OTHERS_MAX: usize = 64;

/// To read a document takes about as long as this many steps of an expression.
const STEPS_PER_READ: u64 = 25;

/// If this few documents are compared with all items, the items are parsed again for each. Otherwise there are at most
/// 16,384 items, which are parsed once.
const FEW_DOCUMENTS: usize = 16;

/// The maximum number of cross-document conflicts that are listed for one collection. An extra entry reports how many
/// were left out. If so many documents break a rule, the rule itself is probably wrong.
pub const LISTED_MAX: usize = 4_096;

/// Returns true if any rule of the collection involves more than one document.
pub fn has_cross_document_rules(detector: &ConflictDetector) -> bool {
    detector.rules().iter().any(|ready| ready.rule.over.is_some() || ready.rule.exclusive.is_some())
}

/// The other collections that the rules of a collection read.
pub fn referenced_collections(detector: &ConflictDetector) -> impl Iterator<Item = &str> {
    detector.rules().iter().filter_map(|ready| ready.rule.over.as_ref()).map(|over| over.collection.as_str())
}

/// True if a rule across documents can depend on this field of this collection.
fn is_field_read(detectors: &BTreeMap<Box<str>, Arc<ConflictDetector>>, collection: &str, field: &str) -> bool {
    let uses = |expression: &Option<Result<Expression, String>>, object: &str| {
        expression.as_ref().is_some_and(|parsed| parsed.as_ref().is_ok_and(|it| it.reads_member(object, field)))
    };
    let reads = |own: &str, ready @ CompiledRule { rule, check, condition, .. }: &CompiledRule| match &rule.over {
        Some(over) => {
            own == collection && (uses(check, "doc") || uses(condition, "doc"))
                || over.collection == collection && (ready.has_path_in(field) || uses(condition, "item"))
        }
        None => own == collection && ready.has_path_in(field),
    };
    detectors.iter().any(|(own, detector)| detector.rules().iter().any(|ready| reads(own, ready)))
}

/// Checks a collection against its cross-document rules. `other` returns another collection by name.
fn check_collection_rules<'a>(
    detector: &ConflictDetector,
    collection: &CollectionCopy,
    other: impl Fn(&str) -> &'a CollectionCopy,
) -> ViolationCollector {
    let mut found = ViolationCollector::default();
    for ready in detector.rules().iter().filter(|ready| ready.rule.over.is_some() || ready.rule.exclusive.is_some()) {
        let over = ready.rule.over.as_ref().map(|over| (over, other(&over.collection)));
        let before = found.listed.len();
        found.reads += collection.len() + over.map_or(0, |(_, items)| items.len());
        let checked = match (over, &ready.rule.exclusive) {
            _ if collection.is_too_large() || over.is_some_and(|(_, items)| items.is_too_large()) => Err(format!(
                "a collection has more than {DOCUMENTS_MAX} documents, or {} MiB in the fields that rules read: too much \
                 for a rule across documents",
                BYTES_MAX >> 20
            )),
            (Some((over, items)), _) => {
                let spent = StepBudget::with_limit(PAIRS_STEPS_MAX);
                let checked = check_aggregate_rule(ready, over, (collection, items), &spent, &mut found);
                found.reads += (spent.used_steps() / STEPS_PER_READ) as usize;
                checked
            }
            (None, field) => {
                check_exclusive_rule(&ready.rule, field.as_deref().unwrap_or_default(), collection, &mut found);
                Ok(())
            }
        };
        match (checked, std::mem::take(&mut found.unlisted)) {
            (Ok(()), 0) => {}
            (Ok(()), further) => {
                found.listed.push(unlisted_violations_conflict(&ready.rule, collection.first(), further))
            }
            (Err(cause), _) => {
                found.listed.truncate(before);
                found.documents += collection.len();
                found.listed.push(rule_conflict(&ready.rule, collection.first(), cause));
            }
        }
    }
    found
}

fn check_exclusive_rule(rule: &Rule, field: &str, collection: &CollectionCopy, found: &mut ViolationCollector) {
    let path = FieldPath::of_schema(field);
    let claims = collection.iter().filter_map(|(name, fields)| Some((key(path.get(&fields))?, name)));
    let mut claims = Vec::from_iter(claims);
    claims.sort_unstable();
    for claims in claims.chunk_by(|a, b| a.0 == b.0) {
        let [(value, first), others @ ..] = claims else { continue };
        if others.is_empty() {
            continue;
        }
        found.add(claims.len(), || Conflict {
            id: conflict_id(&[first, "rule", &rule.name, value], &[]),
            others: others.iter().take(OTHERS_MAX).map(|(_, name)| (*name).to_owned()).collect(),
            field: Some(field.to_owned()),
            class: Class::Contention,
            score: 4 + claims.len() as u32,
            ..rule_conflict(rule, first, format!("{} documents have `{field}` {}", claims.len(), shortened(value)))
        });
    }
}

/// Checks a rule with `over` for each document of `collection`, and adds the violations to `found`. Fails if the rule
/// cannot be checked at all.
fn check_aggregate_rule(
    ready: &CompiledRule,
    over: &Over,
    (collection, items): (&CollectionCopy, &CollectionCopy),
    spent: &StepBudget,
    found: &mut ViolationCollector,
) -> Result<(), String> {
    let summed = |item: &DocumentFields| match &ready.path {
        Some(path) => path.get(item).and_then(Json::as_f64).unwrap_or(0.0),
        None => 0.0,
    };
    let joined = EquiJoin::of(&over.condition);
    let pairs = collection.len().saturating_mul(items.len());
    let mut by_value = BTreeMap::<String, (f64, u64)>::new();
    let mut parsed = Vec::new();
    if let Some(join) = &joined {
        for (_, item) in items.iter() {
            let Some(key) = join.of_item(&item) else { continue };
            let sums = by_value.entry(key).or_default();
            *sums = (sums.0 + summed(&item), sums.1 + 1);
        }
    } else if pairs > PAIRS_MAX {
        return Err(format!(
            "the rule compares {pairs} pairs of documents, more than {PAIRS_MAX}: use `item.FIELD == id` or \
             `item.FIELD == doc.FIELD` as its `where`"
        ));
    } else if collection.len() > FEW_DOCUMENTS {
        parsed.extend(items.iter().map(|(_, item)| item));
    }
    for (name, fields) in collection.iter() {
        let sums = match (&joined, &ready.condition) {
            (Some(join), _) => {
                let key = join.of_document(name, &fields);
                key.and_then(|key| by_value.get(&key)).copied().unwrap_or_default()
            }
            (None, Some(Ok(condition))) => {
                let mut sums = (0.0, 0);
                for (at, (item_name, text)) in items.documents.iter().enumerate() {
                    let item: Cow<'_, DocumentFields> =
                        parsed.get(at).map_or_else(|| Cow::Owned(parse(text)), Cow::Borrowed);
                    let variables = document_variables(name, &fields, spent).with("item", &*item);
                    if condition.holds(&variables.with("item_id", id_of(item_name)))? {
                        sums = (sums.0 + summed(&item), sums.1 + 1);
                    }
                }
                sums
            }
            (None, Some(Err(cause))) => return Err(cause.clone()),
            (None, None) => (0.0, 0),
        };
        let total = number(sums.0);
        let variables = document_variables(name, &fields, spent).with("total", &total).with("count", sums.1);
        let describe = |cause: String| match &over.sum {
            Some(_) => format!("{cause}: the total of {} {} is {}", sums.1, over.collection, sums.0),
            None => format!("{cause}: `count` is {}", sums.1),
        };
        if let Some(cause) = ready.violation(&variables) {
            found.add(1, || rule_conflict(&ready.rule, name, describe(cause)));
        }
    }
    Ok(())
}

/// Converts the sum to JSON. A whole number becomes an integer, so that it can be compared with the integers in
/// documents.
fn number(sum: f64) -> Json {
    let whole = sum.fract() == 0.0 && sum.abs() < 9e15;
    if whole { Json::from(sum as i64) } else { Json::from(sum) }
}

/// The `where` of a rule, if it has the form `item.field == id` or `item.field == doc.field`. Such a rule runs as an
/// equi-join, and does not evaluate the condition for every pair of documents.
struct EquiJoin {
    item: String,
    /// `None` stands for the document's id.
    doc: Option<String>,
}

impl EquiJoin {
    fn of(condition: &str) -> Option<Self> {
        let (left, right) = condition.split_once("==")?;
        let plain = |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
        let item = left.trim().strip_prefix("item.").filter(|name| plain(name))?;
        let doc = match right.trim() {
            "id" => None,
            other => Some(other.strip_prefix("doc.").filter(|name| plain(name))?.to_owned()),
        };
        Some(Self { item: item.to_owned(), doc })
    }

    fn of_item(&self, item: &Map<String, Json>) -> Option<String> {
        key(item.get(&self.item))
    }

    fn of_document(&self, name: &str, fields: &Map<String, Json>) -> Option<String> {
        match &self.doc {
            None => key(Some(&Json::from(id_of(name)))),
            Some(field) => key(fields.get(field)),
        }
    }
}

/// Returns a lookup key. Equal values have the same key. A missing value or null has no key, so it never matches.
fn key(value: Option<&Json>) -> Option<String> {
    value.filter(|value| !value.is_null()).map(|value| normalized(value).to_string())
}

/// Writes 1.0 as 1, because both are the same number. Integers are compared exactly.
fn normalized(value: &Json) -> Json {
    match value {
        Json::Number(number) if number.is_f64() => number.as_f64().and_then(whole).unwrap_or_else(|| value.clone()),
        Json::Array(values) => values.iter().map(normalized).collect(),
        Json::Object(members) => {
            Json::Object(members.iter().map(|(name, value)| (name.clone(), normalized(value))).collect())
        }
        other => other.clone(),
    }
}

/// Converts a float to an integer. Returns `None` if the float has a fraction or is out of range.
fn whole(float: f64) -> Option<Json> {
    const I64_END: f64 = 9_223_372_036_854_775_808.0;
    let fits = float.fract() == 0.0 && (-I64_END..2.0 * I64_END).contains(&float);
    fits.then(|| if float < I64_END { Json::from(float as i64) } else { Json::from(float as u64) })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::document::Schema;

    type Documents = BTreeMap<String, DocumentFields>;

    fn collection(name: &str, documents: Json) -> Documents {
        let Json::Object(documents) = documents else { return Documents::new() };
        let fields = |value: Json| value.as_object().cloned().unwrap_or_default();
        documents.into_iter().map(|(id, value)| (format!("{name}/{id}"), fields(value))).collect()
    }

    fn detect_conflicts(schema: &str, own: &Documents, items: &Documents) -> Vec<Conflict> {
        let detector = Arc::new(ConflictDetector::new(&Arc::new(Schema::parse(schema).unwrap())));
        let mut check = CrossDocumentCheck::new([(collection_of(own.keys().next().unwrap()).into(), detector)].into());
        own.iter().chain(items).for_each(|(name, fields)| check.update_copy(name, Some(fields.clone())));
        check.run().by_collection.remove(0).1.into_iter().map(Arc::unwrap_or_clone).collect()
    }

    const MEMORY: &str = "[[rules]]\nname = \"memory\"\nseverity = \"critical\"\ncheck = \"total <= doc.memory_mb\"\n\
                          over = { collection = \"vms\", where = \"WHERE\", sum = \"memory_mb\" }";

    #[test]
    fn a_join_and_a_pairwise_check_find_the_same_overcommitted_host() {
        let hosts =
            collection("workers", json!({"h1": {"memory_mb": 100}, "h2": {"memory_mb": 100}, "h3": {"memory_mb": 5}}));
        let vms = collection(
            "vms",
            json!({"a": {"host": "h1", "memory_mb": 60}, "b": {"host": "h1", "memory_mb": 60},
            "c": {"host": "h2", "memory_mb": 100}}),
        );
        let found = |condition: &str| detect_conflicts(&MEMORY.replace("WHERE", condition), &hosts, &vms);
        let joined = found("item.host == id");
        assert_eq!(joined.iter().map(|c| c.document.as_str()).collect::<Vec<_>>(), ["workers/h1"]);
        assert!(joined[0].cause.as_ref().unwrap().contains("the total of 2 vms is 120"), "{joined:?}");
        assert_eq!(joined, found("item.host == id && true"));
        assert!(found("item.nothing.deeper == id")[0].cause.as_ref().unwrap().contains("deeper"));
    }

    #[test]
    fn conflicts_beyond_the_limit_are_counted_but_not_listed() {
        let vm = |n: usize| (format!("vms/{n}"), Map::from_iter([("ip".to_owned(), json!(n / 2))]));
        let vms: Documents = (0..2 * (LISTED_MAX + 7)).map(vm).collect();
        let found = detect_conflicts("[[rules]]\nname = \"address\"\nexclusive = \"ip\"", &vms, &vms);
        assert_eq!(found.len(), LISTED_MAX + 1);
        assert!(found[LISTED_MAX].cause.as_ref().unwrap().starts_with("14 more documents"), "{:?}", found[LISTED_MAX]);
    }

    #[test]
    fn only_the_fields_that_a_rule_reads_count_towards_the_size_of_a_collection() {
        let large = json!({ "ip": 1, "notes": "x".repeat(BYTES_MAX / 100) });
        let vms = collection("vms", (0..100).map(|n| (n.to_string(), large.clone())).collect());
        let found =
            |field: &str| detect_conflicts(&format!("[[rules]]\nname = 'r'\nexclusive = '{field}'"), &vms, &vms);
        let small = found("ip").remove(0);
        assert_eq!((small.cause.unwrap(), small.others.len()), ("100 documents have `ip` 1".to_owned(), OTHERS_MAX));
        assert!(found("notes")[0].cause.as_ref().unwrap().contains("too much for a rule across documents"));
    }

    #[test]
    fn missing_and_null_values_never_match_in_a_join() {
        let text = MEMORY.replace("WHERE", "item.host == doc.rack").replace("total <= doc.memory_mb", "count == 0");
        let hosts = collection("workers", json!({"none": {}, "null": {"rack": null}, "r1": {"rack": "r1"}}));
        let vms = collection("vms", json!({"a": {}, "b": {"host": null}, "c": {"host": "r1"}}));
        let found = detect_conflicts(&text, &hosts, &vms);
        assert_eq!(found.iter().map(|c| c.document.as_str()).collect::<Vec<_>>(), ["workers/r1"]);
    }

    #[test]
    fn numbers_join_by_their_value_and_texts_do_not_join_numbers() {
        let found = |rack: Json, host: Json| {
            let text = MEMORY.replace("WHERE", "item.host == doc.rack").replace("total <= doc.memory_mb", "count == 0");
            let hosts = collection("workers", json!({"h": {"rack": rack}}));
            detect_conflicts(&text, &hosts, &collection("vms", json!({"a": {"host": host}}))).len()
        };
        assert_eq!(found(json!(1), json!(1.0)), 1);
        assert_eq!(found(json!(-0.0), json!(0)), 1);
        assert_eq!(found(json!([1.0, {"a": 2}]), json!([1, {"a": 2.0}])), 1);
        assert_eq!(found(json!(1.5), json!(1.5)), 1);
        assert_eq!(found(json!(u64::MAX), json!(u64::MAX)), 1);
        assert_eq!(found(json!(1), json!("1")), 0);
        assert_eq!(found(json!(9_007_199_254_740_993_u64), json!(9_007_199_254_740_992.0)), 0, "exactly");
        let vms = collection("vms", json!({"a": {"slot": 1}, "b": {"slot": 1.0}, "c": {"slot": 2}}));
        assert_eq!(
            detect_conflicts("[[rules]]\nname = \"slot\"\nexclusive = \"slot\"", &vms, &vms)[0].others,
            ["vms/b"]
        );
    }

    #[test]
    fn two_documents_with_the_same_exclusive_value_are_one_conflict() {
        let vms = collection(
            "vms",
            json!({"a": {"ip": "10.0.0.1"}, "b": {"ip": "10.0.0.1"}, "c": {"ip": "10.0.0.2"}, "d": {}, "e": {"ip": null}}),
        );
        let found = detect_conflicts("[[rules]]\nname = \"address\"\nexclusive = \"ip\"", &vms, &vms);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].class, found[0].document.as_str()), (Class::Contention, "vms/a"));
        assert_eq!(found[0].others, ["vms/b"]);
    }
}
