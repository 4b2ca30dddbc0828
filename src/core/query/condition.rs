//! Evaluates a filter. Comparisons with literals and the logical operators run natively. Only the other parts of a
//! filter go to the CEL interpreter, which is much slower. Both give the same results.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};
use serde_json::{Number, Value as Json};
use smallvec::SmallVec;

use super::{FieldPath, FieldSource, KeyRanges, SortKey};
use crate::conflict::Expression;
use crate::conflict::expression::subexpressions;
use crate::conflict::variables::{StepBudget, Variables};
use crate::document::KeyLookup;

/// The names of the variables that stand for paths start with this character. No filter can contain such a name.
const VARIABLE: char = '@';

/// The reason why a filter is neither true nor false for a document. Such a document does not match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UndecidedReason {
    /// The filter needs a value that is missing or null. This is normal.
    Null,
    /// A value has the wrong type, or the evaluation failed or costs too much. The user should see the cause.
    Failed(String),
}

/// A filter, compiled into a tree that can be evaluated for a document.
#[derive(Debug)]
pub(super) enum Condition {
    And(Box<[Condition; 2]>),
    Or(Box<[Condition; 2]>),
    Not(Box<Condition>),
    /// The literal `true`.
    Always,
    IsTrue(FieldPath),
    /// The value equals one of the literals: `a == 1`, `a in [1, 2]`. The strings come last, sorted.
    OneOf(FieldPath, Vec<Json>),
    /// The value is on this `side` of the literal: `a < 1`.
    Compare {
        path: FieldPath,
        side: Ordering,
        or_equal: bool,
        literal: Json,
    },
    /// The list has this element, or the object has this key: `"gpu" in tags`.
    Contains(FieldPath, String),
    /// The expression, and the name and the path of each value that it reads.
    Cel(Box<Expression>, Vec<(String, FieldPath)>),
}

/// The expression that stands for the path with this number.
pub(super) fn variable(number: usize) -> IdedExpr {
    IdedExpr { id: 0, expr: Expr::Ident(format!("{VARIABLE}{number}")) }
}

impl Condition {
    pub fn of(text: &str, node: &IdedExpr, paths: &[FieldPath]) -> Self {
        let native = match &node.expr {
            Expr::Call(call) => Self::of_call(text, call, paths),
            Expr::Literal(LiteralValue::Boolean(on)) if *on.inner() => Some(Self::Always),
            _ => path_of(node, paths).map(|(_, path)| Self::IsTrue(path)),
        };
        native.unwrap_or_else(|| Self::interpreted(text, node, paths))
    }

    pub fn interpreted(text: &str, node: &IdedExpr, paths: &[FieldPath]) -> Self {
        let mut read = Vec::new();
        let mut open = vec![node];
        while let Some(node) = open.pop() {
            read.extend(path_of(node, paths).filter(|path| !read.contains(path)));
            open.extend(subexpressions(node));
        }
        // `Variables::add` is fastest if the names come in sorted order.
        read.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Self::Cel(Box::new(Expression::from_tree(text, node.clone())), read)
    }

    fn of_call(text: &str, call: &CallExpr, paths: &[FieldPath]) -> Option<Self> {
        let part = |node| Self::of(text, node, paths);
        let path = |node| path_of(node, paths).map(|(_, path)| path);
        match (call.func_name.as_str(), &call.args[..]) {
            (operators::LOGICAL_AND, [a, b]) => Some(Self::And(Box::new([part(a), part(b)]))),
            (operators::LOGICAL_OR, [a, b]) => Some(Self::Or(Box::new([part(a), part(b)]))),
            (operators::LOGICAL_NOT, [a]) => Some(Self::Not(Box::new(part(a)))),
            (operators::IN, [a, IdedExpr { expr: Expr::List(list), .. }]) => {
                let mut literals: Vec<Json> = list.elements.iter().map(literal).collect::<Option<_>>()?;
                literals.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
                Some(Self::OneOf(path(a)?, literals))
            }
            (operators::IN, [a, b]) => Some(Self::Contains(path(b)?, literal(a)?.as_str()?.to_owned())),
            (operator, [a, b]) => match path(a) {
                Some(path) => Self::comparison(operator, path, literal(b)?, Ordering::Less),
                None => Self::comparison(operator, path(b)?, literal(a)?, Ordering::Greater),
            },
            _ => None,
        }
    }

    /// `less` is the side that the operator `<` means. It is `Greater` if the literal comes first.
    fn comparison(operator: &str, path: FieldPath, literal: Json, less: Ordering) -> Option<Self> {
        let (side, or_equal) = match operator {
            operators::EQUALS => return Some(Self::OneOf(path, vec![literal])),
            operators::NOT_EQUALS => return Some(Self::Not(Box::new(Self::OneOf(path, vec![literal])))),
            operators::LESS => (less, false),
            operators::LESS_EQUALS => (less, true),
            operators::GREATER => (less.reverse(), false),
            operators::GREATER_EQUALS => (less.reverse(), true),
            _ => return None,
        };
        Some(Self::Compare { path, side, or_equal, literal })
    }

    pub fn test(&self, document: &dyn FieldSource, spent: &StepBudget) -> Result<bool, UndecidedReason> {
        match self {
            Self::And(both) => either_is(false, both, document, spent),
            Self::Or(both) => either_is(true, both, document, spent),
            Self::Not(inner) => inner.test(document, spent).map(|holds| !holds),
            Self::Always => Ok(true),
            Self::IsTrue(path) => {
                let value = path.read(document);
                value.as_bool().ok_or_else(|| wrong_type(path, &value, "a boolean"))
            }
            Self::OneOf(path, literals) => {
                let value = path.read(document);
                if let Some(text) = value.as_str() {
                    return Ok(literals.binary_search_by(|literal| literal.as_str().cmp(&Some(text))).is_ok());
                }
                let equals = |literal| compare(&value, literal).map_or_else(|| *value == *literal, Ordering::is_eq);
                Ok(literals.iter().any(equals))
            }
            Self::Compare { path, side, or_equal, literal } => {
                let value = path.read(document);
                let order = compare(&value, literal).ok_or_else(|| wrong_type(path, &value, type_of(literal)))?;
                Ok(order == *side || *or_equal && order.is_eq())
            }
            Self::Contains(path, wanted) => contains(path, wanted, document),
            Self::Cel(expression, paths) => interpret(expression, paths, document, spent),
        }
    }

    pub fn is_native(&self) -> bool {
        match self {
            Self::And(both) | Self::Or(both) => both.iter().all(Self::is_native),
            Self::Not(inner) => inner.is_native(),
            other => !matches!(other, Self::Cel(..)),
        }
    }

    /// The paths whose value must equal one of a few literals, each with the keys of these literals.
    pub fn required_keys(&self) -> Vec<(&FieldPath, Vec<SortKey>)> {
        match self {
            Self::And(both) => both.iter().flat_map(Self::required_keys).collect(),
            Self::OneOf(path, literals) => {
                let keys: Option<Vec<SortKey>> = literals.iter().map(SortKey::of_all_equal).collect();
                Vec::from_iter(keys.map(|keys| (path, keys)))
            }
            _ => Vec::new(),
        }
    }

    /// The ids that a document can have if the condition is true. `None` means any id.
    pub fn ids(&self) -> Option<BTreeSet<&str>> {
        match self {
            Self::And(both) => both.iter().filter_map(Self::ids).min_by_key(BTreeSet::len),
            Self::Or(both) => Some(both[0].ids()?.into_iter().chain(both[1].ids()?).collect()),
            Self::OneOf(path, literals) if path.field().is_none() => {
                Some(literals.iter().filter_map(Json::as_str).collect())
            }
            _ => None,
        }
    }

    /// The keys that the value at `indexed` can have if the condition is true. `None` means any key.
    pub fn ranges(&self, indexed: &FieldPath) -> Option<KeyRanges> {
        match self {
            Self::And(both) => both.iter().filter_map(|part| part.ranges(indexed)).reduce(|a, b| a.intersection(&b)),
            Self::Or(both) => Some(both[0].ranges(indexed)?.union(both[1].ranges(indexed)?)),
            Self::IsTrue(path) if path == indexed => Some(KeyRanges::equal(&Json::Bool(true))),
            Self::OneOf(path, literals) if path == indexed => Some(KeyRanges::one_of(literals)),
            Self::Compare { path, side, or_equal, literal } if path == indexed => {
                Some(KeyRanges::one_sided(literal, *side, *or_equal))
            }
            _ => None,
        }
    }

    /// Ranges for some `indexed` paths. If the condition is true, at least one of these paths has a key in its range.
    pub fn alternatives(&self, indexed: &[FieldPath]) -> Option<Vec<(FieldPath, KeyRanges)>> {
        match self {
            Self::And(both) => both.iter().find_map(|part| part.alternatives(indexed)),
            Self::Or(both) => {
                let mut either = both[0].alternatives(indexed)?;
                either.extend(both[1].alternatives(indexed)?);
                Some(either)
            }
            _ => indexed.iter().find_map(|path| self.ranges(path).map(|ranges| vec![(path.clone(), ranges)])),
        }
    }
}

fn contains(path: &FieldPath, wanted: &str, document: &dyn FieldSource) -> Result<bool, UndecidedReason> {
    if let (Some(field), []) = (path.field(), path.steps()) {
        match document.key(field, wanted) {
            KeyLookup::Found(_) => return Ok(true),
            KeyLookup::Missing => return Ok(false),
            KeyLookup::Unknown => {}
        }
    }
    match &*path.read(document) {
        Json::Array(items) => Ok(items.iter().any(|item| item.as_str() == Some(wanted))),
        Json::Object(members) => Ok(members.contains_key(wanted)),
        other => Err(wrong_type(path, other, "a list")),
    }
}

/// Evaluates `&&` or `||`. One operand that equals `decisive` decides the result, even if the other is undecided.
/// `decisive` is false for `&&`, and true for `||`.
fn either_is(
    decisive: bool,
    [a, b]: &[Condition; 2],
    document: &dyn FieldSource,
    spent: &StepBudget,
) -> Result<bool, UndecidedReason> {
    let first = a.test(document, spent);
    if first == Ok(decisive) {
        return first;
    }
    let second = b.test(document, spent);
    if second == Ok(decisive) { second } else { first.and(second) }
}

fn interpret(
    expression: &Expression,
    paths: &[(String, FieldPath)],
    document: &dyn FieldSource,
    spent: &StepBudget,
) -> Result<bool, UndecidedReason> {
    let values: SmallVec<[_; 4]> = paths.iter().map(|(_, path)| path.read(document)).collect();
    let mut variables = Variables::new(spent);
    paths.iter().zip(&values).for_each(|((name, _), value)| variables.add(name, &**value));
    let before = spent.used_steps();
    expression.holds(&variables).map_err(|cause| {
        // An evaluation that costs too much does not start, and so it takes no steps.
        let lacks_value = spent.used_steps() > before && values.iter().any(|value| value.is_null());
        if lacks_value { UndecidedReason::Null } else { UndecidedReason::Failed(cause) }
    })
}

/// The order of two values in CEL. `None` if CEL cannot compare them.
fn compare(a: &Json, b: &Json) -> Option<Ordering> {
    match (a, b) {
        (Json::Bool(a), Json::Bool(b)) => Some(a.cmp(b)),
        (Json::String(a), Json::String(b)) => Some(a.cmp(b)),
        (Json::Number(a), Json::Number(b)) => match a.as_i128().zip(b.as_i128()) {
            Some((a, b)) => Some(a.cmp(&b)),
            None => a.as_f64()?.partial_cmp(&b.as_f64()?),
        },
        _ => None,
    }
}

fn wrong_type(path: &FieldPath, value: &Json, needed: &str) -> UndecidedReason {
    match value {
        Json::Null => UndecidedReason::Null,
        value => UndecidedReason::Failed(format!("`{path}` is {}, but the filter needs {needed}", type_of(value))),
    }
}

/// The type of a value, with its article, for messages.
pub fn type_of(value: &Json) -> &'static str {
    match value {
        Json::Null => "null",
        Json::Bool(_) => "a boolean",
        Json::Number(_) => "a number",
        Json::String(_) => "a string",
        Json::Array(_) => "a list",
        Json::Object(_) => "an object",
    }
}

/// The name and the path of a node that [`variable`] made.
fn path_of(node: &IdedExpr, paths: &[FieldPath]) -> Option<(String, FieldPath)> {
    let Expr::Ident(name) = &node.expr else { return None };
    let path = paths.get(name.strip_prefix(VARIABLE)?.parse::<usize>().ok()?)?;
    Some((name.clone(), path.clone()))
}

fn literal(node: &IdedExpr) -> Option<Json> {
    let Expr::Literal(literal) = &node.expr else { return None };
    match literal {
        LiteralValue::Null => Some(Json::Null),
        LiteralValue::Boolean(on) => Some(Json::Bool(*on.inner())),
        LiteralValue::Int(int) => Some(Json::from(*int.inner())),
        LiteralValue::UInt(int) => Some(Json::from(*int.inner())),
        LiteralValue::Double(float) => Number::from_f64(*float.inner()).map(Json::Number),
        LiteralValue::String(text) => Some(Json::from(text.inner())),
        LiteralValue::Bytes(_) => None,
    }
}
