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

use super::variables::{Extent, Size, Variables};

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
pub(super) fn of(expression: &IdedExpr, variables: &Variables<'_>) -> Cost {
    let mut estimate =
        Estimate { variables, loop_names: Vec::new(), counted: BTreeSet::new(), handed: Extent::default() };
    let part = estimate.part(expression);
    // The result is copied twice on its way to JSON.
    let ns = part.ns.saturating_add(part.size.all.ns.saturating_mul(2)).saturating_add(estimate.handed.ns);
    let bytes = part.held.saturating_add(part.size.all.bytes).saturating_add(estimate.handed.bytes);
    Cost { ns, bytes }
}

/// Walks the syntax tree of one expression, and adds up its worst-case cost for the given variables.
struct Estimate<'e, 'v, 'a> {
    variables: &'v Variables<'a>,
    /// The variables of the enclosing loops, the innermost last.
    loop_names: Vec<(&'e str, Size)>,
    /// Variables and members that `handed` already includes.
    counted: BTreeSet<(&'e str, &'e str)>,
    /// The cost of copying the variables for this evaluation. Each variable is copied once, even if a loop reads it.
    handed: Extent,
}

/// The estimated cost of evaluating one subexpression: a node of the syntax tree and everything below it.
#[derive(Clone, Copy, Default)]
struct Part {
    ns: u64,
    /// The size of the node's result.
    size: Size,
    /// The number of bytes that the node allocates.
    held: u64,
}

impl Part {
    /// Adds the time and the memory of `other`, which was evaluated earlier. The result keeps the `size` of `self`.
    fn after(self, other: Part) -> Part {
        Part { ns: self.ns.saturating_add(other.ns), held: self.held.saturating_add(other.held), ..self }
    }
}

impl<'e> Estimate<'e, '_, '_> {
    fn part(&mut self, expression: &'e IdedExpr) -> Part {
        match &expression.expr {
            Expr::Literal(LiteralValue::String(text)) => Part { size: Size::text(text.inner()), ..Part::default() },
            Expr::Literal(_) | Expr::Unspecified => Part { size: Size::scalar(), ..Part::default() },
            Expr::Ident(name) => Part { ns: NAME_NS, size: self.name(name), held: 0 },
            Expr::Select(select) => self.select(select),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => self.collection(&list.elements.iter().collect::<Vec<_>>()),
            Expr::Map(map) => self.entries(map.entries.iter().map(|entry| &entry.expr)),
            Expr::Struct(made) => self.entries(made.entries.iter().map(|entry| &entry.expr)),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
        }
    }

    fn name(&mut self, name: &'e str) -> Size {
        if let Some((_, size)) = self.loop_names.iter().rfind(|(known, _)| *known == name) {
            return *size;
        }
        self.read(name, None)
    }

    /// The size of a variable, or of one of its members. The first read adds the cost of copying it.
    fn read(&mut self, name: &'e str, member: Option<&'e str>) -> Size {
        let Some((size, made)) = self.variables.size(name, member) else { return Size::scalar() };
        if self.counted.insert((name, member.unwrap_or_default())) && !made {
            self.handed = self.handed.and(size.all);
        }
        size
    }

    fn select(&mut self, select: &'e SelectExpr) -> Part {
        if let Expr::Ident(name) = &select.operand.expr
            && self.loop_names.iter().all(|(known, _)| known != name)
        {
            let member = if select.test { Variables::NAMES } else { select.field.as_str() };
            let size = self.read(name, Some(member));
            return Part { ns: NAME_NS, size: if select.test { Size::scalar() } else { size }, held: 0 };
        }
        let operand = self.part(&select.operand);
        let size = if select.test { Size::scalar() } else { operand.size.element() };
        Part { ns: operand.ns.saturating_add(NAME_NS), size, held: operand.held }
    }

    fn call(&mut self, call: &'e CallExpr) -> Part {
        let operands = call.target.iter().map(AsRef::as_ref).chain(&call.args);
        let mut all = Part { ns: CALL_NS, ..Part::default() };
        let mut sizes: [Size; 3] = Default::default();
        for (n, operand) in operands.enumerate() {
            let part = self.part(operand);
            all = all.after(part);
            sizes[n.min(2)] = sizes[n.min(2)].and(part.size);
        }
        let [first, second, third] = sizes;
        let read = first.and(second).and(third);
        match call.func_name.as_str() {
            operators::CONDITIONAL => Part { size: second.and(third), ..all },
            operators::LOGICAL_AND | operators::LOGICAL_OR | operators::LOGICAL_NOT | operators::NOT_STRICTLY_FALSE => {
                Part { size: Size::scalar(), ..all }
            }
            operators::INDEX => Part { ns: all.ns.saturating_add(second.all.ns), size: first.element(), ..all },
            // The interpreter may copy the first operand for each element of the second.
            operators::IN => {
                let copies = second.len.saturating_mul(first.all.ns);
                Part { ns: all.ns.saturating_add(read.all.ns).saturating_add(copies), size: Size::scalar(), ..all }
            }
            name if gives_scalar(name) => Part { ns: all.ns.saturating_add(read.all.ns), size: Size::scalar(), ..all },
            // This arm covers sums, conversions and any function that CEL adds later. Assume that the result is as
            // large as all operands together.
            _ => {
                let ns = all.ns.saturating_add(read.all.ns);
                let held = all.held.saturating_add(read.all.bytes);
                Part { ns, size: read, held }
            }
        }
    }

    /// The cost of a list literal or an object literal. The elements are copied into it.
    fn collection(&mut self, parts: &[&'e IdedExpr]) -> Part {
        let mut all = Part::default();
        let mut sizes = Vec::with_capacity(parts.len());
        for part in parts {
            let part = self.part(part);
            all = all.after(part);
            sizes.push(part.size);
        }
        let size = Size::list(sizes.into_iter());
        Part { ns: all.ns.saturating_add(size.all.ns), size, held: all.held.saturating_add(size.all.bytes) }
    }

    fn entries(&mut self, entries: impl Iterator<Item = &'e EntryExpr>) -> Part {
        let mut parts = Vec::new();
        for entry in entries {
            match entry {
                EntryExpr::StructField(field) => parts.push(&field.value),
                EntryExpr::MapEntry(entry) => parts.extend([&entry.key, &entry.value]),
            }
        }
        self.collection(&parts)
    }

    fn comprehension(&mut self, made: &'e ComprehensionExpr) -> Part {
        let range = self.part(&made.iter_range);
        let start = self.part(&made.accu_init);
        let rounds = range.size.len;
        let item = range.size.item();
        let outside = self.loop_names.len();
        self.loop_names.push((&made.iter_var, item));
        self.loop_names.extend(made.iter_var2.as_deref().map(|name| (name, item)));
        // `map` and `filter` append to their list in place.
        let collects = matches!(made.accu_init.expr, Expr::List(_));
        self.loop_names.push((&made.accu_var, if collects { Size::default() } else { start.size }));
        let condition = self.part(&made.loop_cond);
        let step = self.part(&made.loop_step);
        self.loop_names.truncate(outside);
        let grown = if collects { step.size.times(rounds) } else { start.size.and(step.size) };
        self.loop_names.push((&made.accu_var, grown));
        let result = self.part(&made.result);
        self.loop_names.truncate(outside);
        let round_ns = [ROUND_NS, item.all.ns, condition.ns, step.ns].into_iter().fold(0, u64::saturating_add);
        let round = Part {
            ns: rounds.saturating_mul(round_ns),
            held: condition.held.saturating_add(step.held).saturating_add(item.all.bytes),
            size: Size::default(),
        };
        let kept = if collects { grown.all.bytes } else { 0 };
        let all = result.after(range).after(start).after(round);
        Part { held: all.held.saturating_add(kept), ..all }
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
