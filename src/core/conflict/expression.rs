//! CEL expressions (the Common Expression Language, github.com/google/cel-spec). They are used for conditions in rules
//! and policies, and to compute the value of a contested field.
//!
//! An expression sees only JSON. It can only loop over its variables and its own literals. Loops nest at most two deep,
//! so an evaluation always ends soon. The order in which a loop visits the members of an object is not defined. Avoid
//! results that depend on this order, because they would differ between nodes.

use std::collections::BTreeSet;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};

use cel::common::ast::{EntryExpr, Expr, SourceInfo};
use cel::parser::Parser;
use cel::{Context, Env, ExecutionError, IdedExpr, Program, Value};
use serde_json::Value as Json;
use smallvec::{SmallVec, smallvec};

use super::cel_error;
use super::cost::{self, Cost};
use super::variables::{ExpressionScope, STEP_NS, Variables, to_json};

/// The functions of the language. Building this table takes far longer than evaluating an expression.
static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

/// A parsed CEL expression, such as the condition of a rule or a policy. It can be evaluated many times, and refuses an
/// evaluation whose estimated cost exceeds the budget.
pub struct Expression {
    text: String,
    tree: IdedExpr,
    /// The variables that the expression uses.
    used_variables: BTreeSet<String>,
    /// The variables that the expression uses as a whole, and not only through their members.
    used_whole: BTreeSet<String>,
    /// The stack that an evaluation may need.
    stack_bytes: usize,
}

/// The evaluator recurses for each level of the tree, and `a + a + …` has a level for each term. A level takes 36 KB in
/// a build without optimization, so the 2 MiB of a thread are not always enough.
const STACK_BYTES_PER_LEVEL: usize = 64 << 10;

/// The maximum memory use of an evaluation, in bytes.
const BYTES_MAX: u64 = 64 << 20;

/// To prepare an evaluation and to describe its failure takes about 3 µs.
const OVERHEAD_STEPS: u64 = 16;
/// The estimate of the cost visits the whole expression.
const TEXT_BYTES_PER_STEP: u64 = 8;

/// Returns the first undefined function that the expression calls. The interpreter would notice it only when the call
/// runs. So this check calls each function without arguments, in three ways: as a function, as a method, and
/// as a method of `optional`.
fn unknown_function(tree: &IdedExpr) -> Option<String> {
    let is_unknown = |name: &str| {
        let calls = [format!("{name}()"), format!("''.{name}()"), format!("optional.{name}()")];
        calls.iter().all(|call| {
            let context = Context::with_env(ENVIRONMENT.clone());
            let done = Program::compile(call).map(|program| program.execute(&context).map(drop));
            matches!(done, Ok(Err(ExecutionError::UndeclaredReference(_))))
        })
    };
    let references = tree.references();
    let mut called = references.functions();
    called.retain(|name| name.starts_with(|first: char| first.is_ascii_alphabetic()));
    called.sort_unstable();
    called.into_iter().find(|name| is_unknown(name)).map(str::to_owned)
}

/// A syntax error in a CEL expression, such as the condition of a rule or a policy. Lines and columns count from 1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column} of the expression `{text}`: {cause}")]
pub struct ExpressionError {
    /// The input that was refused.
    pub text: String,
    /// The line of the mistake, counted from 1.
    pub line: usize,
    /// The position within that line.
    pub column: usize,
    /// What is wrong.
    pub cause: String,
}

/// Parses untrusted text. The parser also limits the depth, because brackets inside strings can mislead `too_deep`.
/// `outline` has all brackets and conditionals of `text`, but may lack its literals.
pub(crate) fn parse_untrusted(text: &str, outline: &str) -> Result<(IdedExpr, SourceInfo), ExpressionError> {
    parse_tree(text, outline, || Parser::default().max_recursion_depth(NESTED_MAX as u16 + 1))
}

/// The parser recurses for each bracket, up to 96 times. A bracket takes 150 KB in a build without optimization. Only
/// the used part of this stack takes memory.
const PARSER_STACK_BYTES: usize = 32 << 20;

fn parse_tree(text: &str, outline: &str, parser: fn() -> Parser) -> Result<(IdedExpr, SourceInfo), ExpressionError> {
    let error = |line: usize, column: usize, cause: String| ExpressionError {
        text: shortened(text),
        line: line.max(1),
        column: column.max(1),
        cause,
    };
    if let Some(cause) = too_deep(outline) {
        return Err(error(1, 1, cause));
    }
    // The parser is third-party code. If it panics, report an error in the text instead.
    match stacker::grow(PARSER_STACK_BYTES, || catch_unwind(|| parser().parse_with_source_info(text))) {
        Ok(Ok((tree, _))) if loop_depth(&tree) > LOOPS_MAX => {
            Err(error(1, 1, format!("its loops (`all`, `exists`, `map`, `filter`) nest deeper than {LOOPS_MAX}")))
        }
        Ok(Ok(parsed)) => match unknown_function(&parsed.0) {
            Some(name) => Err(error(1, 1, format!("there is no function `{name}`"))),
            None => Ok(parsed),
        },
        Ok(Err(errors)) => {
            let Some(first) = errors.errors.first() else { return Err(error(1, 1, "does not parse".into())) };
            let place = |at: isize| usize::try_from(at).unwrap_or(1);
            Err(error(place(first.pos.0), place(first.pos.1), first.msg.clone()))
        }
        Err(_) => Err(error(1, 1, "the parser failed".into())),
    }
}

impl Expression {
    /// Parses an expression in CEL. The error gives the position of the mistake.
    pub fn parse(text: &str) -> Result<Self, ExpressionError> {
        parse_tree(text, text, Parser::default).map(|(tree, _)| Self::from_tree(text, tree))
    }

    /// Makes an expression from a parsed tree, or from a part of one. Errors quote `text`.
    pub(crate) fn from_tree(text: &str, tree: IdedExpr) -> Self {
        let used_variables = tree.references().variables().into_iter().map(str::to_owned).collect();
        let mut used_whole = BTreeSet::new();
        collect_used_whole(&tree, &mut used_whole);
        let stack_bytes = (tree_depth(&tree) + 1) * STACK_BYTES_PER_LEVEL;
        Self { text: text.to_owned(), tree, used_variables, used_whole, stack_bytes }
    }

    /// Parses an expression that can only use the variables in `known`. So a misspelt name is reported once, before any
    /// evaluation.
    pub fn parse_with_variables(text: &str, known: &[&str]) -> Result<Self, ExpressionError> {
        let expression = Self::parse(text)?;
        match unknown_variable(&expression.tree, &mut known.to_vec()) {
            None => Ok(expression),
            Some(name) => {
                let cause = format!("`{name}` is not available here: the expression can use {}", known.join(", "));
                Err(ExpressionError { text: shortened(text), line: 1, column: 1, cause })
            }
        }
    }

    /// The source from which it was parsed.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn uses(&self, variable: &str) -> bool {
        self.used_variables.contains(variable)
    }

    /// Returns true if the result may depend on `member` of the variable `object`. An expression that uses the
    /// object as a whole may depend on every member.
    pub fn reads_member(&self, object: &str, member: &str) -> bool {
        self.used_variables.contains(object) && reads_member(&self.tree, object, member)
    }

    /// The members of the variable `object` that the expression reads. `None` if it uses the object as a whole.
    pub fn members_of(&self, object: &str) -> Option<BTreeSet<String>> {
        let is_object = |expression: &IdedExpr| matches!(&expression.expr, Expr::Ident(name) if name == object);
        let mut members = BTreeSet::new();
        let mut open = vec![&self.tree];
        while let Some(expression) = open.pop() {
            match &expression.expr {
                _ if is_object(expression) => return None,
                Expr::Select(select) if is_object(&select.operand) => _ = members.insert(select.field.clone()),
                _ => open.extend(subexpressions(expression)),
            }
        }
        Some(members)
    }

    /// Evaluates the expression with these variables.
    pub fn evaluate(&self, variables: &Variables<'_>) -> Result<Json, String> {
        self.charge_budget(variables)?;
        let seen = ExpressionScope { variables, whole: &self.used_whole };
        let mut context = Context::with_env(ENVIRONMENT.clone());
        context.set_variable_resolver(&seen);
        let resolve = AssertUnwindSafe(|| Value::resolve(&self.tree, &context));
        match stacker::maybe_grow(self.stack_bytes, self.stack_bytes, || catch_unwind(resolve)) {
            Ok(Ok(value)) => {
                to_json(&value).ok_or_else(|| format!("the result of `{}` is not JSON", shortened(&self.text)))
            }
            Ok(Err(error)) => Err(format!("`{}`: {}", shortened(&self.text), cel_error::describe(&error))),
            Err(_) => Err(format!("`{}` cannot be evaluated", shortened(&self.text))),
        }
    }

    /// Subtracts the worst-case steps of this evaluation from the budget. An evaluation cannot be stopped once
    /// it has started, and anybody can write documents. So an evaluation that may cost too much does not start.
    fn charge_budget(&self, variables: &Variables<'_>) -> Result<(), String> {
        variables.budget.add_overhead(OVERHEAD_STEPS + self.text.len() as u64 / TEXT_BYTES_PER_STEP);
        let Cost { ns, bytes } = cost::estimate_cost(&self.tree, variables);
        if bytes > BYTES_MAX {
            let message = "could create values of more than 64 MiB: shorten the lists and texts that it reads";
            return Err(format!("`{}` {message}", shortened(&self.text)));
        }
        let steps = 1 + ns / STEP_NS;
        variables.budget.try_charge(steps).map_err(|left| {
            format!(
                "`{}` could take {steps} steps, but only {left} are left: shorten the lists, texts and keys that it \
                 reads",
                shortened(&self.text)
            )
        })
    }

    /// Evaluates a condition. Returns an error if the result is not a boolean.
    pub fn holds(&self, variables: &Variables<'_>) -> Result<bool, String> {
        match self.evaluate(variables)? {
            Json::Bool(holds) => Ok(holds),
            other => {
                let other = shortened(&other.to_string());
                Err(format!("`{}` gives {other} instead of true or false", shortened(&self.text)))
            }
        }
    }
}

impl fmt::Debug for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Expression").field(&self.text).finish()
    }
}

/// The maximum nesting depth of brackets. The same limit applies to the number of conditionals (`a ? b : c`). The
/// parser and the evaluator recurse for each bracket and each conditional.
const NESTED_MAX: usize = 32;

fn too_deep(text: &str) -> Option<String> {
    let mut depth = 0usize;
    let mut deepest = 0;
    for byte in text.bytes() {
        match byte {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    let conditions = text.bytes().filter(|byte| *byte == b'?').count();
    let too_deep = deepest > NESTED_MAX || conditions > NESTED_MAX;
    too_deep.then(|| format!("it nests deeper than {NESTED_MAX}: use fewer brackets"))
}

/// The maximum nesting depth of loops. A loop over the result of another loop counts as nested. Each level multiplies
/// the running time by the length of a list.
const LOOPS_MAX: usize = 2;

fn loop_depth(expression: &IdedExpr) -> usize {
    let deepest = subexpressions(expression).into_iter().map(loop_depth).max().unwrap_or(0);
    deepest + usize::from(matches!(expression.expr, Expr::Comprehension(_)))
}

fn tree_depth(expression: &IdedExpr) -> usize {
    1 + subexpressions(expression).into_iter().map(tree_depth).max().unwrap_or(0)
}

/// Collects the names that the expression uses as a whole.
fn collect_used_whole(expression: &IdedExpr, whole: &mut BTreeSet<String>) {
    match &expression.expr {
        Expr::Ident(name) => drop(whole.insert(name.clone())),
        // The evaluator cannot look up a single member if its name contains a dot.
        Expr::Select(select) if matches!(select.operand.expr, Expr::Ident(_)) && !select.field.contains('.') => {}
        _ => subexpressions(expression).into_iter().for_each(|part| collect_used_whole(part, whole)),
    }
}

/// The direct children of an expression.
pub(crate) fn subexpressions(expression: &IdedExpr) -> SmallVec<[&IdedExpr; 8]> {
    let mut parts: SmallVec<[&IdedExpr; 8]> = SmallVec::new();
    match &expression.expr {
        Expr::Select(select) => parts.push(&select.operand),
        Expr::Call(call) => parts.extend(call.target.iter().map(AsRef::as_ref).chain(&call.args)),
        Expr::List(list) => parts.extend(&list.elements),
        Expr::Map(made) => made.entries.iter().for_each(|entry| parts.extend(entry_subexpressions(&entry.expr))),
        Expr::Struct(made) => made.entries.iter().for_each(|entry| parts.extend(entry_subexpressions(&entry.expr))),
        Expr::Comprehension(made) => {
            parts.extend([&made.iter_range, &made.accu_init, &made.loop_cond, &made.loop_step, &made.result]);
        }
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => {}
    }
    parts
}

fn reads_member(expression: &IdedExpr, object: &str, member: &str) -> bool {
    let of_object = |expression: &IdedExpr| matches!(&expression.expr, Expr::Ident(name) if name == object);
    match &expression.expr {
        Expr::Ident(name) => name == object,
        Expr::Select(select) if of_object(&select.operand) => select.field == member,
        _ => subexpressions(expression).into_iter().any(|part| reads_member(part, object, member)),
    }
}

fn entry_subexpressions(entry: &EntryExpr) -> SmallVec<[&IdedExpr; 2]> {
    match entry {
        EntryExpr::StructField(field) => smallvec![&field.value],
        EntryExpr::MapEntry(entry) => smallvec![&entry.key, &entry.value],
    }
}

/// Returns the first variable name that is not in `known`. Macros such as `exists` declare names of their own.
fn unknown_variable<'e>(expression: &'e IdedExpr, known: &mut Vec<&'e str>) -> Option<&'e str> {
    match &expression.expr {
        Expr::Ident(name) => (!known.contains(&name.as_str())).then_some(name),
        Expr::Call(call) => {
            call.target.iter().map(AsRef::as_ref).chain(&call.args).find_map(|part| unknown_variable(part, known))
        }
        Expr::Select(select) => unknown_variable(&select.operand, known),
        Expr::List(list) => list.elements.iter().find_map(|element| unknown_variable(element, known)),
        Expr::Map(made) => made
            .entries
            .iter()
            .flat_map(|e| entry_subexpressions(&e.expr))
            .find_map(|part| unknown_variable(part, known)),
        Expr::Struct(made) => made
            .entries
            .iter()
            .flat_map(|e| entry_subexpressions(&e.expr))
            .find_map(|part| unknown_variable(part, known)),
        Expr::Comprehension(made) => {
            let outside =
                [&made.iter_range, &made.accu_init].into_iter().find_map(|part| unknown_variable(part, known));
            let before = known.len();
            known.extend([made.iter_var.as_str(), made.accu_var.as_str()]);
            known.extend(made.iter_var2.as_deref());
            let inside = [&made.loop_cond, &made.loop_step, &made.result];
            let inside = inside.into_iter().find_map(|part| unknown_variable(part, known));
            known.truncate(before);
            outside.or(inside)
        }
        Expr::Literal(_) | Expr::Unspecified => None,
    }
}

pub(super) fn shortened(text: &str) -> String {
    const SHOWN_MAX: usize = 80;
    match text.char_indices().nth(SHOWN_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::conflict::variables::{STEPS_MAX, StepBudget};
    use crate::document::settings::EXPRESSION_BYTES_MAX;

    fn evaluate(text: &str, doc: &Json) -> Result<Json, String> {
        Expression::parse(text).unwrap().evaluate(&Variables::new(&StepBudget::default()).with("doc", doc))
    }

    #[test]
    fn parsing_refuses_unknown_variables_but_accepts_loop_variables() {
        let sees = &["doc", "siblings"];
        for text in [
            "siblings.exists(s, s.value == doc.x)",
            "siblings.map(s, {'v': s.value})[0]",
            "has(doc.x) && size(siblings) > 1",
        ] {
            assert!(Expression::parse_with_variables(text, sees).is_ok(), "{text}");
        }
        for text in [
            "dco.x == 1",
            "siblings.exists(s, s.value == t)",
            "siblings.map(s, s.at)[s]",
            "{'a': [dox]}",
            "size(sibling) > 1",
        ] {
            let error = Expression::parse_with_variables(text, sees).unwrap_err();
            assert!(error.cause.contains("can use doc, siblings"), "{text}: {error}");
        }
    }

    #[test]
    fn json_goes_in_and_comes_out() {
        let doc = json!({"state": "running", "cpu": 4, "load": 0.5, "disks": [{"id": "a"}, {"id": "b"}], "none": null});
        assert_eq!(evaluate("doc.cpu == 4 && doc.load < 1.0 && doc.state != 'stopped'", &doc), Ok(json!(true)));
        assert_eq!(evaluate("doc.disks.map(d, d.id)", &doc), Ok(json!(["a", "b"])));
        assert_eq!(evaluate("{'cpu': doc.cpu * 2}", &doc), Ok(json!({"cpu": 8})));
        assert!(evaluate("{1: 'a', '1': 'b'}", &doc).is_err(), "both keys are equal in JSON");
        assert_eq!(evaluate("has(doc.missing) ? doc.missing : 'none'", &doc), Ok(json!("none")));
        assert_eq!(evaluate("size(doc.disks) > 1 || doc.none == null", &doc), Ok(json!(true)));
    }

    #[test]
    fn the_fields_that_an_expression_reads_are_known_before_evaluation() {
        let sees = |text: &str, member: &str| Expression::parse(text).unwrap().reads_member("doc", member);
        assert!(sees("doc.cpu + 1 < doc.memory", "memory"));
        assert!(!sees("doc.cpu + 1 < doc.memory", "disk"));
        assert!(sees("doc.tags.team == 'a'", "tags") && !sees("doc.tags.team == 'a'", "tags.team"));
        assert!(sees("[1].all(x, x < size(doc.disks))", "disks") && sees("{'a': doc.disks}.a", "disks"));
        assert!(sees("has(doc.host)", "host") && !sees("id == 'a'", "host"));
        assert!(sees("doc['cpu'] == 1", "disk"), "using the whole object may read any member");
    }

    #[test]
    fn an_evaluation_that_may_exceed_the_time_or_memory_limit_is_refused() {
        let list = |n: usize| json!({"l": (0..n).collect::<Vec<_>>(), "s": "x".repeat(900_000)});
        let pairs = "doc.l.all(a, doc.l.exists_one(b, b == a))";
        let doc = json!({"l": (0..100).collect::<Vec<_>>()});
        assert_eq!(evaluate(pairs, &doc), Ok(json!(true)));
        let error = evaluate(pairs, &json!({"l": (0..2_000).collect::<Vec<_>>()})).unwrap_err();
        assert!(error.contains("could take"), "{error}");
        for costly in ["size(doc.l.map(a, doc.s + doc.s)) > 0", "size(doc.l.map(a, doc.s)) > 0"] {
            let error = evaluate(costly, &list(1_500)).unwrap_err();
            assert!(error.contains("64 MiB"), "{error}");
        }
        assert!(evaluate("size(doc.l) > 3 && size(doc.s) > 3", &list(1_500)).is_ok());
        // All evaluations for one document share one budget.
        let spent = StepBudget::default();
        let expression = Expression::parse(pairs).unwrap();
        let variables = Variables::new(&spent).with("doc", &doc);
        let asked = (0..100).take_while(|_| expression.evaluate(&variables).is_ok()).count();
        assert!((2..99).contains(&asked) && spent.used_steps() <= STEPS_MAX, "{asked}");
    }

    /// Each of these expressions would run for seconds or minutes.
    #[test]
    fn the_cost_includes_large_keys_texts_lists_and_objects() {
        let key = |last: &str| format!("{}{last}", "k".repeat(1_000_000));
        let many = |n: usize| (0..n).map(|i| (format!("key-{i}"), json!(i))).collect::<serde_json::Map<_, _>>();
        let doc = json!({
            "m": {key("a"): 1}, "n": {key("a"): 1}, "l": vec![""; 350], "o": many(20_000), "p": many(20_000),
            "texts": vec!["t".repeat(20_000); 50], "deep": vec![many(200); 200], "text": "t".repeat(1_000_000),
            "keys": [key("b")], "small": [1, 2, 3],
        });
        let compared = vec!["doc.m == doc.n"; 60].join(" && ");
        for text in [
            "doc.l.all(a, doc.l.all(b, doc.m == doc.n))",
            "doc.l.all(a, doc.l.all(b, !(doc.keys[0] in doc.m)))",
            "doc.l.all(a, doc.l.all(b, doc.o == doc.p))",
            "doc.l.all(a, doc.texts.all(b, doc.text.contains('tx') || doc.text.endsWith(b)))",
            "doc.l.all(a, doc.l.all(b, doc.texts + doc.texts != doc.l))",
            "doc.l.map(a, doc.deep).size() > 0",
            "doc.deep.all(a, doc.deep.exists(b, a == b))",
            "doc.l.all(a, doc.m + 1 == 2)",
            "doc.l.all(a, {'a': doc.o}.a == doc.p)",
            "doc.l.all(a, doc.l.all(b, string(doc.text) == doc.text))",
            "doc.l.all(a, [doc.deep, doc.deep].size() == 2)",
            &compared,
        ] {
            let error = evaluate(text, &doc).unwrap_err();
            assert!(error.contains("could take") || error.contains("64 MiB"), "{text}: {error}");
        }
        // A rule about a small field is not affected by the size of the document.
        let spent = StepBudget::default();
        let rule = Expression::parse("has(doc.small) && doc.small.all(n, n < 5)").unwrap();
        assert_eq!(rule.evaluate(&Variables::new(&spent).with("doc", &doc)), Ok(json!(true)));
        assert!(spent.used_steps() < 50, "{}", spent.used_steps());
    }

    #[test]
    fn a_field_with_a_dot_in_its_name_is_not_a_member_of_another() {
        let doc = json!({"a.b": 1, "a": {"b": 2}});
        assert_eq!(evaluate("doc.a.b", &doc), Ok(json!(2)));
        assert_eq!(evaluate("doc['a.b']", &doc), Ok(json!(1)));
        assert_eq!(evaluate("has(doc.a.b) && !has(doc.c)", &doc), Ok(json!(true)));
        assert!(evaluate("doc.c == 1", &doc).is_err());
    }

    #[test]
    fn more_than_two_nested_loops_are_refused() {
        let nested = |levels: usize| {
            (0..levels).fold("true".to_owned(), |inner, level| format!("[1, 2].all(v{level}, {inner})"))
        };
        assert_eq!(
            Expression::parse(&nested(2)).unwrap().evaluate(&Variables::new(&StepBudget::default())),
            Ok(json!(true))
        );
        assert!(Expression::parse(&nested(3)).unwrap_err().cause.contains("nest deeper"));
        let doubled = format!("['a']{}", ".map(x, x + x)".repeat(26));
        assert!(Expression::parse(&doubled).unwrap_err().cause.contains("nest deeper"));
    }

    #[test]
    fn parse_errors_name_the_line_and_evaluation_errors_name_the_cause() {
        let error = Expression::parse("doc.cpu ==\n== 4").unwrap_err();
        assert_eq!(error.line, 2, "{error}");
        assert!(evaluate("doc.missing.deeper == 1", &json!({})).unwrap_err().contains("doc.missing.deeper"));
        assert!(evaluate("1 / 0", &json!({})).is_err());
        assert!(evaluate("9223372036854775807 + 1", &json!({})).is_err());
        assert!(
            Expression::parse("doc.cpu")
                .unwrap()
                .holds(&Variables::new(&StepBudget::default()).with("doc", &json!({"cpu": 4})))
                .unwrap_err()
                .contains("4")
        );
    }

    /// Tests run on stacks of 2 MiB, like the node's threads.
    #[test]
    fn an_expression_as_long_and_deep_as_allowed_is_evaluated_on_a_small_stack() {
        let doc = json!({"a": {}});
        for (start, link) in [("1", " + 1"), ("!true", " || true"), ("doc.a", ".a"), ("-1", " - 1")] {
            let text = format!("{start}{}", link.repeat((EXPRESSION_BYTES_MAX - start.len()) / link.len()));
            if let Ok(expression) = Expression::parse(&text) {
                let _ = expression.evaluate(&Variables::new(&StepBudget::default()).with("doc", &doc));
            }
        }
        let deep = format!("{}1{}", "(".repeat(NESTED_MAX), ")".repeat(NESTED_MAX));
        assert_eq!(Expression::parse(&deep).unwrap().evaluate(&Variables::new(&StepBudget::default())), Ok(json!(1)));
        assert!(Expression::parse(&format!("({deep})")).unwrap_err().cause.contains("nests deeper"));
        // The brackets in the strings hide the real depth from a simple count.
        assert!(Expression::parse(&format!("{}1{}", "[']',".repeat(150), "]".repeat(150))).is_err());
        let nots = format!("{}true", "!".repeat(EXPRESSION_BYTES_MAX - 4));
        let _ = Expression::parse(&nots).map(|expression| expression.evaluate(&Variables::new(&StepBudget::default())));
    }

    proptest! {
        #[test]
        fn parsing_and_evaluation_never_panic(text in "[a-z0-9 .()\\[\\]{}+*/<>=!&|?:,'\"-]{0,40}", n in any::<i64>()) {
            if let Ok(expression) = Expression::parse(&text) {
                let _ = expression.evaluate(
                    &Variables::new(&StepBudget::default()).with("a", &json!(n)).with("b", &json!({"c": [n, "x"]})),
                );
            }
        }
    }
}
