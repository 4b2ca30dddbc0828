//! The variables that CEL expressions can use, such as `doc` and `siblings`, and the budget that limits the cost of
//! their evaluation.
//!
//! Copying a document into an expression costs more than most expressions do. So a value is copied only when an
//! expression first uses it. The copy borrows all texts, and later expressions share it. If an expression names only
//! some members of an object, only these members are copied.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use cel::Value;
use cel::common::types::{CelBool, CelDouble, CelInt, CelList, CelMap, CelMapKey, CelNull, CelString, CelUInt};
use cel::common::value::{CowVal, Val};
use cel::context::VariableResolver;
use serde_json::{Map, Number, Value as Json};
use smallvec::SmallVec;

use crate::document::Sibling;

/// The named values, such as `doc` and `id`, with which CEL expressions are evaluated, and the budget that these
/// evaluations share.
#[derive(Debug)]
pub struct Variables<'a> {
    /// Sorted by name. A filter can have hundreds of variables.
    given: SmallVec<[Variable<'a>; 8]>,
    /// The budget for all expressions that use these variables.
    pub(super) budget: &'a StepBudget,
}

#[derive(Debug)]
struct Variable<'a> {
    name: &'a str,
    whole: LazyValue<'a>,
    /// The members of an object, by name.
    members: OnceLock<BTreeMap<&'a str, LazyValue<'a>>>,
}

/// The value of a variable in a CEL expression, or of one of its members. Its size is computed, and it is converted
/// into CEL's own form, only when an expression first needs it.
#[derive(Debug)]
struct LazyValue<'a> {
    source: VariableSource<'a>,
    size: OnceLock<ValueSize>,
    converted: OnceLock<Box<dyn Val + 'a>>,
}

/// The measurements of a value from which the cost of a CEL expression that reads it is estimated: how many elements it
/// has, and what copying it or its largest element costs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ValueSize {
    /// The number of elements in a list, or of members in an object.
    pub len: u64,
    /// The largest `len` of any value inside this value, at any depth.
    inner_len: u64,
    pub all: CopyCost,
    /// The size of the largest element.
    largest: CopyCost,
}

/// The estimated memory and time that it takes to copy a value, or to compare it with another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CopyCost {
    pub bytes: u64,
    pub ns: u64,
}

/// `VALUE` is the cost of one value. `ENTRY` is the additional cost to allocate, hash and move one entry of an object.
/// Comparing an entry costs a fraction of copying it.
const VALUE: CopyCost = CopyCost { bytes: 48, ns: 40 };
const ENTRY: CopyCost = CopyCost { bytes: 64, ns: 200 };
/// The bytes of text that can be copied or compared in 1 ns. Keys cost 1 ns per byte, because they are also hashed.
const TEXT_BYTES_PER_NS: u64 = 4;

/// The maximum number of steps for all expressions about one document. These steps take about 50 ms.
pub const STEPS_MAX: u64 = 1 << 18;
/// Duration of one step in ns.
pub(crate) const STEP_NS: u64 = 200;

/// A budget for the evaluation of CEL expressions, counted in *steps* of about 200 ns. Each evaluation is charged its
/// estimated worst case before it runs, and is refused if too few steps are left. All expressions about one document
/// share one budget.
#[derive(Debug)]
pub struct StepBudget {
    used: AtomicU64,
    limit: u64,
    /// The steps that prepare and end evaluations, also refused ones. They do not count against the budget.
    overhead: AtomicU64,
}

impl Default for StepBudget {
    fn default() -> Self {
        Self::with_limit(STEPS_MAX)
    }
}

impl StepBudget {
    /// A budget of `limit` steps.
    pub fn with_limit(limit: u64) -> Self {
        Self { used: AtomicU64::new(0), limit, overhead: AtomicU64::new(0) }
    }

    /// The evaluation steps that were used so far.
    pub fn used_steps(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The whole cost so far, in steps.
    pub fn total_steps(&self) -> u64 {
        self.used_steps() + self.overhead.load(Ordering::Relaxed)
    }

    pub(super) fn add_overhead(&self, steps: u64) {
        self.overhead.fetch_add(steps, Ordering::Relaxed);
    }

    /// Takes steps from the budget. If the budget is too small, the error contains the number of remaining steps.
    pub(super) fn try_charge(&self, steps: u64) -> Result<(), u64> {
        let left = self.limit.saturating_sub(self.used_steps());
        if steps > left {
            return Err(left);
        }
        self.used.fetch_add(steps, Ordering::Relaxed);
        Ok(())
    }
}

/// The borrowed data behind a variable of a CEL expression, before it is converted into CEL's own form.
#[derive(Clone, Copy, Debug)]
pub enum VariableSource<'a> {
    /// Any JSON value.
    Json(&'a Json),
    /// A JSON object.
    Object(&'a Map<String, Json>),
    /// The member names of an object, each with the value null.
    Names(&'a Map<String, Json>),
    /// A list of objects with the members `value`, `at` and `replica`.
    Siblings(&'a [Sibling]),
    /// A text.
    Text(&'a str),
    /// An unsigned integer.
    Number(u64),
}

impl<'a> Variables<'a> {
    /// A special member that contains only the keys of an object. `has(doc.x)` needs nothing else. The name of this
    /// member is empty, so no expression can select it.
    pub(super) const NAMES: &'static str = "";

    /// An empty set of variables. Evaluations add their cost to `budget`.
    pub fn new(budget: &'a StepBudget) -> Self {
        Self { given: SmallVec::new(), budget }
    }

    /// Adds a variable.
    pub fn with(mut self, name: &'static str, source: impl Into<VariableSource<'a>>) -> Self {
        self.add(name, source);
        self
    }

    /// Each name must be added only once.
    pub fn add(&mut self, name: &'a str, source: impl Into<VariableSource<'a>>) {
        let at = self.given.partition_point(|variable| variable.name <= name);
        self.given.insert(at, Variable { name, whole: LazyValue::of(source.into()), members: OnceLock::new() });
    }

    fn find(&self, name: &str, member: Option<&str>) -> Option<&LazyValue<'a>> {
        let variable = &self.given[self.given.binary_search_by(|variable| variable.name.cmp(name)).ok()?];
        match (member, variable.whole.source.members()) {
            (None, _) => Some(&variable.whole),
            (Some(member), Some(members)) => variable.members.get_or_init(|| parts(members)).get(member),
            // The value is not an object. The evaluator then asks for the whole value, and handles the missing member.
            (Some(member), None) => (member == Self::NAMES).then_some(&variable.whole),
        }
    }

    /// The size of a variable, or of one of its members. The flag is true if the value was already copied.
    pub(super) fn size(&self, name: &str, member: Option<&str>) -> Option<(ValueSize, bool)> {
        let found = self.find(name, member).or_else(|| self.find(name, Some(Self::NAMES)))?;
        let size = match found.source {
            // Measuring a simple value is faster than caching its size.
            VariableSource::Json(Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_)) => found.source.size(),
            source => *found.size.get_or_init(|| source.size()),
        };
        Some((size, found.converted.get().is_some()))
    }
}

/// Returns the members of an object, and adds the special member [`Variables::NAMES`].
fn parts(members: &Map<String, Json>) -> BTreeMap<&str, LazyValue<'_>> {
    let named = members.iter().map(|(name, value)| (name.as_str(), LazyValue::of(VariableSource::Json(value))));
    named.chain([(Variables::NAMES, LazyValue::of(VariableSource::Names(members)))]).collect()
}

impl<'a> LazyValue<'a> {
    fn of(source: VariableSource<'a>) -> Self {
        Self { source, size: OnceLock::new(), converted: OnceLock::new() }
    }

    fn value(&self) -> &(dyn Val + 'a) {
        &**self.converted.get_or_init(|| self.source.to_cel())
    }
}

impl CopyCost {
    pub fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_add(other.bytes), ns: self.ns.saturating_add(other.ns) }
    }

    fn max(self, other: Self) -> Self {
        Self { bytes: self.bytes.max(other.bytes), ns: self.ns.max(other.ns) }
    }
}

impl ValueSize {
    pub fn scalar() -> Self {
        Self { all: VALUE, ..Self::default() }
    }

    pub fn text(text: &str) -> Self {
        let len = text.len() as u64;
        let all = VALUE.plus(CopyCost { bytes: len, ns: len / TEXT_BYTES_PER_NS });
        Self { all, ..Self::scalar() }
    }

    pub fn list(items: impl Iterator<Item = ValueSize>) -> Self {
        let mut list = Self::scalar();
        for item in items {
            list.len += 1;
            list.inner_len = list.inner_len.max(item.len).max(item.inner_len);
            list.all = list.all.plus(item.all);
            list.largest = list.largest.max(item.all);
        }
        list
    }

    /// The size of an entry of an object. Every comparison and every copy hashes the key.
    fn entry(key: &str, value: ValueSize) -> Self {
        let len = key.len() as u64;
        Self { all: value.all.plus(ENTRY).plus(CopyCost { bytes: len, ns: len }), ..value }
    }

    /// Adds two sizes. The result is an upper bound for each value, and for the concatenation of two lists.
    pub fn plus(self, other: Self) -> Self {
        Self {
            len: self.len.saturating_add(other.len),
            inner_len: self.inner_len.max(other.inner_len),
            all: self.all.plus(other.all),
            largest: self.largest.max(other.largest),
        }
    }

    /// An upper bound for any element or member.
    pub fn element(self) -> Self {
        Self { len: self.inner_len, all: self.largest, ..self }
    }

    /// The size of the loop variable in one iteration. The whole loop reads each element once, so an iteration costs
    /// the average time of an element.
    pub fn loop_item(self) -> Self {
        let ns = self.all.ns.div_ceil(self.len.max(1));
        let one = CopyCost { ns, ..self.largest };
        Self { all: one, largest: one, ..self.element() }
    }

    /// The size of a list that gets one value of this size in each iteration of a loop.
    pub fn times(self, rounds: u64) -> Self {
        let CopyCost { bytes, ns } = self.all;
        let all = CopyCost { bytes: bytes.saturating_mul(rounds), ns: ns.saturating_mul(rounds) };
        Self { len: rounds, inner_len: self.inner_len.max(self.len), all, largest: self.all }
    }

    fn of(json: &Json) -> Self {
        match json {
            Json::Null | Json::Bool(_) | Json::Number(_) => Self::scalar(),
            Json::String(text) => Self::text(text),
            Json::Array(items) => Self::list(items.iter().map(Self::of)),
            Json::Object(members) => Self::list(members.iter().map(|(key, value)| Self::entry(key, Self::of(value)))),
        }
    }
}

/// Answers the CEL interpreter's lookups of variables while one expression is evaluated. If the expression uses only
/// some members of an object, only these members are converted for it.
#[derive(Debug)]
pub(super) struct ExpressionScope<'v, 'a> {
    pub variables: &'v Variables<'a>,
    /// The variables that the expression uses as a whole, and not only through their members.
    pub whole: &'v BTreeSet<String>,
}

impl VariableResolver for ExpressionScope<'_, '_> {
    /// The evaluator asks for `doc.x.y` first, then for `doc.x`, then for `doc`.
    fn resolve<'b>(&'b self, name: &str) -> Option<CowVal<'b, 'b>> {
        let (name, member) = match name.split_once('.') {
            Some((_, members)) if members.contains('.') => return None,
            Some((name, member)) => (name, Some(member)),
            None if self.whole.contains(name) => (name, None),
            None => (name, Some(Variables::NAMES)),
        };
        Some(CowVal::Borrowed(self.variables.find(name, member)?.value()))
    }
}

impl<'a> VariableSource<'a> {
    /// The members, if the value is an object.
    fn members(self) -> Option<&'a Map<String, Json>> {
        match self {
            VariableSource::Json(json) => json.as_object(),
            VariableSource::Object(members) => Some(members),
            _ => None,
        }
    }

    fn size(self) -> ValueSize {
        let entries = |members: &Map<String, Json>, of: fn(&Json) -> ValueSize| {
            ValueSize::list(members.iter().map(|(key, value)| ValueSize::entry(key, of(value))))
        };
        match self {
            VariableSource::Json(json) => ValueSize::of(json),
            VariableSource::Object(members) => entries(members, ValueSize::of),
            VariableSource::Names(members) => entries(members, |_| ValueSize::scalar()),
            VariableSource::Siblings(siblings) => ValueSize::list(siblings.iter().map(|sibling| {
                let parts = [
                    ("value", ValueSize::of(&sibling.value)),
                    ("at", ValueSize::scalar()),
                    ("replica", ValueSize::text(&sibling.replica)),
                ];
                ValueSize::list(parts.into_iter().map(|(key, value)| ValueSize::entry(key, value)))
            })),
            VariableSource::Text(text) => ValueSize::text(text),
            VariableSource::Number(_) => ValueSize::scalar(),
        }
    }

    fn to_cel(self) -> Box<dyn Val + 'a> {
        match self {
            VariableSource::Json(json) => json_to_cel(json),
            VariableSource::Object(members) => of_members(members),
            VariableSource::Names(members) => map(members.keys().map(|name| (name.as_str(), json_to_cel(&Json::Null)))),
            VariableSource::Siblings(siblings) => list(siblings.iter().map(of_sibling)),
            VariableSource::Text(text) => Box::new(CelString::from(text)),
            VariableSource::Number(number) => of_number(&number.into()),
        }
    }
}

/// Converts a value of CEL to JSON. Returns `None` if JSON has no such value.
pub fn to_json(value: &Value) -> Option<Json> {
    Some(match value {
        Value::Null => Json::Null,
        Value::Bool(on) => Json::Bool(*on),
        Value::Int(int) => Json::from(*int),
        Value::UInt(int) => Json::from(*int),
        Value::Float(float) => Json::Number(serde_json::Number::from_f64(*float)?),
        Value::String(text) => Json::String(text.to_string()),
        Value::List(items) => Json::Array(items.iter().map(to_json).collect::<Option<_>>()?),
        Value::Map(members) => {
            // A hash map has no fixed order. Sort its keys, so that the result is the same on every node.
            let hashed = &members.map;
            let mut members: Vec<_> = hashed.iter().collect();
            members.sort_by(|a, b| a.0.cmp(b.0));
            let mut object = serde_json::Map::new();
            for (key, value) in members {
                // The keys `1` and `'1'` are different in CEL, but equal in JSON.
                if object.insert(key.to_string(), to_json(value)?).is_some() {
                    return None;
                }
            }
            Json::Object(object)
        }
        _ => return None,
    })
}

/// Converts JSON to a value of CEL. Integers become CEL's signed integers, so that `x == 5` works as expected.
pub fn json_to_cel(json: &Json) -> Box<dyn Val + '_> {
    match json {
        Json::Null => Box::new(CelNull),
        Json::Bool(on) => Box::new(CelBool::from(*on)),
        Json::String(text) => Box::new(CelString::from(text.as_str())),
        Json::Number(number) => of_number(number),
        Json::Array(items) => list(items.iter().map(json_to_cel)),
        Json::Object(members) => of_members(members),
    }
}

fn of_members(members: &Map<String, Json>) -> Box<dyn Val + '_> {
    map(members.iter().map(|(key, value)| (key.as_str(), json_to_cel(value))))
}

fn of_sibling(sibling: &Sibling) -> Box<dyn Val + '_> {
    map([
        ("value", json_to_cel(&sibling.value)),
        ("at", of_number(&sibling.at.into())),
        ("replica", Box::new(CelString::from(sibling.replica.as_str()))),
    ])
}

fn of_number<'a>(number: &Number) -> Box<dyn Val + 'a> {
    match (number.as_i64(), number.as_u64()) {
        (Some(int), _) => Box::new(CelInt::from(int)),
        (None, Some(large)) => Box::new(CelUInt::from(large)),
        _ => Box::new(CelDouble::from(number.as_f64().unwrap_or(f64::NAN))),
    }
}

fn list<'a>(items: impl Iterator<Item = Box<dyn Val + 'a>>) -> Box<dyn Val + 'a> {
    Box::new(CelList::from(items.collect::<Vec<_>>()))
}

fn map<'a>(members: impl IntoIterator<Item = (&'a str, Box<dyn Val + 'a>)>) -> Box<dyn Val + 'a> {
    let members = members.into_iter().map(|(key, value)| (CelMapKey::from(key), value));
    Box::new(CelMap::from(members.collect::<HashMap<_, _>>()))
}

impl<'a> From<&'a Json> for VariableSource<'a> {
    fn from(json: &'a Json) -> Self {
        VariableSource::Json(json)
    }
}

impl<'a> From<&'a Map<String, Json>> for VariableSource<'a> {
    fn from(members: &'a Map<String, Json>) -> Self {
        VariableSource::Object(members)
    }
}

impl<'a> From<&'a [Sibling]> for VariableSource<'a> {
    fn from(siblings: &'a [Sibling]) -> Self {
        VariableSource::Siblings(siblings)
    }
}

impl<'a> From<&'a str> for VariableSource<'a> {
    fn from(text: &'a str) -> Self {
        VariableSource::Text(text)
    }
}

impl From<u64> for VariableSource<'_> {
    fn from(number: u64) -> Self {
        VariableSource::Number(number)
    }
}
