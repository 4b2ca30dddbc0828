//! Estimates the time and the memory that a CEL expression needs in the worst case. The estimate uses the syntax tree
//! and the sizes of the inputs.
//!
//! An evaluation cannot be stopped once it has started, and anybody can write documents. So the cost is estimated
//! first. If it is too high, the evaluation does not start. The estimate assumes that every operation reads its
//! operands completely, and that every loop runs to its end. It counts only the fields that the expression reads, so a
//! rule about a small field also works in a large document.

use std::collections::BTreeSet;

use cel::IdedExpr;
use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, SelectExpr, operators};

use super::variables::{CopyCost, ValueSize, Variables};

/// These three constants are the times, in ns, of a name lookup, a call and a loop iteration. The profile `checked`
/// takes up to twice as long.
const NAME_NS: u64 = 100;
const CALL_NS: u64 = 60;
const ROUND_NS: u64 = 200;

/// The estimated time and memory that one evaluation of a CEL expression needs in the worst case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Cost {
    pub ns: u64,
    /// The peak memory use.
    pub bytes: u64,
}

/// The cost of evaluating `expression`, including the cost of copying the variables that it reads.
pub(super) fn estimate_cost(expression: &IdedExpr, variables: &Variables<'_>) -> Cost {
    let mut estimate =
        CostEstimator { variables, loop_names: Vec::new(), counted: BTreeSet::new(), copy_cost: CopyCost::default() };
    let part = estimate.cost_of(expression);
    // The result is copied twice on its way to JSON.
    let ns = part.ns.saturating_add(part.size.all.ns.saturating_mul(2)).saturating_add(estimate.copy_cost.ns);
    let bytes = part.allocated_bytes.saturating_add(part.size.all.bytes).saturating_add(estimate.copy_cost.bytes);
    Cost { ns, bytes }
}

/// Walks the syntax tree of one expression, and adds up its worst-case cost for the given variables.
struct CostEstimator<'e, 'v, 'a> {
    variables: &'v Variables<'a>,
    /// The variables of the enclosing loops, the innermost last.
    loop_names: Vec<(&'e str, ValueSize)>,
    /// Variables and members that `copy_cost` already includes.
    counted: BTreeSet<(&'e str, &'e str)>,
    /// The cost of copying the variables for this evaluation. Each variable is copied once, even if a loop reads it.
    copy_cost: CopyCost,
}

/// The estimated cost of evaluating one subexpression: a node of the syntax tree and everything below it.
#[derive(Clone, Copy, Default)]
struct SubexpressionCost {
    ns: u64,
    /// The size of the node's result.
    size: ValueSize,
    /// The number of bytes that the node allocates.
    allocated_bytes: u64,
}

impl SubexpressionCost {
    /// Adds the time and the memory of `other`, which was evaluated earlier. The result keeps the `size` of `self`.
    fn after(self, other: SubexpressionCost) -> SubexpressionCost {
        SubexpressionCost {
            ns: self.ns.saturating_add(other.ns),
            allocated_bytes: self.allocated_bytes.saturating_add(other.allocated_bytes),
            ..self
        }
    }
}

impl<'e> CostEstimator<'e, '_, '_> {
    fn cost_of(&mut self, expression: &'e IdedExpr) -> SubexpressionCost {
        match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => {
                SubexpressionCost { size: ValueSize::text(text.inner()), ..SubexpressionCost::default() }
            }
            Expr::Literal(_) | Expr::Unspecified => {
                SubexpressionCost { size: ValueSize::scalar(), ..SubexpressionCost::default() }
            }
            Expr::Ident(name) => SubexpressionCost { ns: NAME_NS, size: self.name(name), allocated_bytes: 0 },
            Expr::Select(select) => self.select(select),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.collection(&list.elements.iter().collect::<Vec<_>>()),
            Expr::Map(map) => self.entries(map.entries.iter().map(|entry| &entry.expr)),
            Expr::Struct(made) => self.entries(made.entries.iter().map(|entry| &entry.expr)),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn name(&mut self, name: &'e str) -> ValueSize {
        if let Some((_, size)) = self.loop_names.iter().rfind(|(known, _)| *known == name) {
            return *size;
        }
        self.read(name, None)
    }

    /// The size of a variable, or of one of its members. The first read adds the cost of copying it.
    fn read(&mut self, name: &'e str, member: Option<&'e str>) -> ValueSize {
        let Some((size, made)) = self.variables.size(name, member) else { return ValueSize::scalar() };
        if self.counted.insert((name, member.unwrap_or_default())) && !made {
            self.copy_cost = self.copy_cost.plus(size.all);
        }
        size
    }

    fn select(&mut self, select: &'e SelectExpr) -> SubexpressionCost {
        if let Expr::Ident(name) = &select.operand.expr
            && self.loop_names.iter().all(|(known, _)| known != name)
        {
            let member = if select.test { Variables::NAMES } else { select.field.as_str() };
            let size = self.read(name, Some(member));
            return SubexpressionCost {
                ns: NAME_NS,
                size: if select.test { ValueSize::scalar() } else { size },
                allocated_bytes: 0,
            };
        }
        let operand = self.cost_of(&select.operand);
        let size = if select.test { ValueSize::scalar() } else { operand.size.element() };
        SubexpressionCost { ns: operand.ns.saturating_add(NAME_NS), size, allocated_bytes: operand.allocated_bytes }
    }

    fn call(&mut self, call: &'e CallExpr) -> SubexpressionCost {
        let operands = call.target.iter().map(AsRef::as_ref).chain(&call.args);
        let mut all = SubexpressionCost { ns: CALL_NS, ..SubexpressionCost::default() };
        let mut sizes: [ValueSize; 3] = Default::default();
        for (n, operand) in operands.enumerate() {
            let part = self.cost_of(operand);
            all = all.after(part);
            sizes[n.min(2)] = sizes[n.min(2)].plus(part.size);
        }
        let [first, second, third] = sizes;
        let read = first.plus(second).plus(third);
        match call.func_name.as_str() {
            operators::CONDITIONAL => SubexpressionCost { size: second.plus(third), ..all },
            operators::LOGICAL_AND | operators::LOGICAL_OR | operators::LOGICAL_NOT | operators::NOT_STRICTLY_FALSE => {
                SubexpressionCost { size: ValueSize::scalar(), ..all }
            }
            operators::INDEX => {
                SubexpressionCost { ns: all.ns.saturating_add(second.all.ns), size: first.element(), ..all }
            }
            // The interpreter may copy the first operand for each element of the second.
            operators::IN => {
                let copies = second.len.saturating_mul(first.all.ns);
                SubexpressionCost {
                    ns: all.ns.saturating_add(read.all.ns).saturating_add(copies),
                    size: ValueSize::scalar(),
                    ..all
                }
            }
            name if gives_scalar(name) => {
                SubexpressionCost { ns: all.ns.saturating_add(read.all.ns), size: ValueSize::scalar(), ..all }
            }
            // This arm covers sums, conversions and any function that CEL adds later. Assume that the result is as
            // large as all operands together.
            _ => {
                let ns = all.ns.saturating_add(read.all.ns);
                let allocated_bytes = all.allocated_bytes.saturating_add(read.all.bytes);
                SubexpressionCost { ns, size: read, allocated_bytes }
            }
        }
    }

    /// The cost of a list literal or an object literal. The elements are copied into it.
    fn collection(&mut self, parts: &[&'e IdedExpr]) -> SubexpressionCost {
        let mut all = SubexpressionCost::default();
        let mut sizes = Vec::with_capacity(parts.len());
        for part in parts {
            let part = self.cost_of(part);
            all = all.after(part);
            sizes.push(part.size);
        }
        let size = ValueSize::list(sizes.into_iter());
        SubexpressionCost {
            ns: all.ns.saturating_add(size.all.ns),
            size,
            allocated_bytes: all.allocated_bytes.saturating_add(size.all.bytes),
        }
    }

    fn entries(&mut self, entries: impl Iterator<Item = &'e EntryExpr>) -> SubexpressionCost {
        let mut parts = Vec::new();
        for entry in entries {
            match entry {
                EntryExpr::StructField(field) => parts.push(&field.value),
                EntryExpr::MapEntry(entry) => parts.extend([&entry.key, &entry.value]),
            }
        }
        self.collection(&parts)
    }

    fn comprehension(&mut self, made: &'e ComprehensionExpr) -> SubexpressionCost {
        let range = self.cost_of(&made.iter_range);
        let start = self.cost_of(&made.accu_init);
        let rounds = range.size.len;
        let item = range.size.loop_item();
        let outside = self.loop_names.len();
        self.loop_names.push((&made.iter_var, item));
        self.loop_names.extend(made.iter_var2.as_deref().map(|name| (name, item)));
        // `map` and `filter` append to their list in place.
        let collects = matches!(made.accu_init.expr, Expr::List(_));
        self.loop_names.push((&made.accu_var, if collects { ValueSize::default() } else { start.size }));
        let condition = self.cost_of(&made.loop_cond);
        let step = self.cost_of(&made.loop_step);
        self.loop_names.truncate(outside);
        let grown = if collects { step.size.times(rounds) } else { start.size.plus(step.size) };
        self.loop_names.push((&made.accu_var, grown));
        let result = self.cost_of(&made.result);
        self.loop_names.truncate(outside);
        let round_ns = [ROUND_NS, item.all.ns, condition.ns, step.ns].into_iter().fold(0, u64::saturating_add);
        let round = SubexpressionCost {
            ns: rounds.saturating_mul(round_ns),
            allocated_bytes: condition
                .allocated_bytes
                .saturating_add(step.allocated_bytes)
                .saturating_add(item.all.bytes),
            size: ValueSize::default(),
        };
        let kept = if collects { grown.all.bytes } else { 0 };
        let all = result.after(range).after(start).after(round);
        SubexpressionCost { allocated_bytes: all.allocated_bytes.saturating_add(kept), ..all }
    }
}

/// Returns true if an operator or a function always returns a number or a boolean.
fn gives_scalar(name: &str) -> bool {
    let operators = [
        operators::EQUALS,
        operators::NOT_EQUALS,
        operators::LESS,
        operators::LESS_EQUALS,
        operators::GREATER,
        operators::GREATER_EQUALS,
        operators::SUBSTRACT,
        operators::MULTIPLY,
        operators::DIVIDE,
        operators::MODULO,
        operators::NEGATE,
    ];
    let functions = ["size", "contains", "startsWith", "endsWith", "int", "uint", "double", "bool"];
    operators.contains(&name) || functions.contains(&name)
}
