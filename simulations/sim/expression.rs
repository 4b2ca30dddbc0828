//! The CEL expressions of actors and invariants.
//!
//! The language is that of a schema's rules, with two differences. There is a function `sum`. And a loop visits the
//! keys of an object in sorted order, so that a seed always gives the same run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};

use cel::common::ast::{CallExpr, EntryExpr, Expr};
use cel::parser::Parser;
use cel::{Context, Env, ExecutionError, IdedExpr, Value};
use folkmoot_core::conflict::variables::{json_to_cel, to_json};
use folkmoot_core::document::settings::EXPRESSION_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| Arc::new(Env::stdlib()));

/// The function around the range of each loop. No text can call it.
const IN_ORDER: &str = "@in_order";
/// The parser and the evaluator recurse. Only the used part of a stack takes memory.
const PARSER_STACK_BYTES: usize = 32 << 20;
const STACK_BYTES_PER_LEVEL: usize = 64 << 10;

/// The values of the variables of an expression.
pub(super) type Variables = BTreeMap<String, Json>;

/// An expression in CEL. In a scenario, it is a string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Expression {
    text: String,
    tree: Arc<IdedExpr>,
    variables: BTreeSet<String>,
    levels: usize,
}

impl TryFrom<String> for Expression {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(format!("the expression has {} bytes: use at most {EXPRESSION_BYTES_MAX}", text.len()));
        }
        let wrong = |cause: String| format!("the expression `{}` is wrong: {cause}", text.trim());
        // The core refuses unknown functions and deep nesting. It knows no `sum`, but `size` has the same form.
        folkmoot_core::conflict::Expression::parse(&text.replace("sum(", "size(")).map_err(|it| wrong(it.cause))?;
        let tree = stacker::grow(PARSER_STACK_BYTES, || Parser::default().parse(&text));
        let mut tree = tree.map_err(|error| wrong(error.to_string()))?;
        let mut variables = BTreeSet::new();
        let levels = prepare(&mut tree, &[], &mut variables);
        Ok(Self { text, tree: Arc::new(tree), variables, levels })
    }
}

impl From<Expression> for String {
    fn from(expression: Expression) -> Self {
        expression.text
    }
}

impl Expression {
    /// The source, on one line.
    pub(super) fn text(&self) -> String {
        self.text.lines().map(str::trim).collect::<Vec<_>>().join(" ").trim().to_owned()
    }

    pub(super) fn uses(&self, variable: &str) -> bool {
        self.variables.contains(variable)
    }

    /// Refuses a variable that is neither in `own` nor one of the `collections`.
    pub(super) fn check(&self, own: &[&str], collections: &BTreeSet<String>) -> Result<(), String> {
        let collections = collections.iter().map(|collection| variable_of(collection));
        let known: Vec<String> = own.iter().map(|name| (*name).to_owned()).chain(collections).collect();
        let Some(name) = self.variables.iter().find(|name| !known.contains(name)) else { return Ok(()) };
        let known = if known.is_empty() { "nothing".to_owned() } else { known.join(", ") };
        let advice = format!("If it is a collection, add [collections.{name}]");
        Err(format!("`{name}` is unknown here: the expression can use {known}. {advice}"))
    }

    pub(super) fn evaluate(&self, variables: &Variables) -> Result<Json, String> {
        let mut context = Context::with_env(ENVIRONMENT.clone());
        context.add_function("sum", sum).map_err(|error| error.to_string())?;
        context.add_function(IN_ORDER, in_order).map_err(|error| error.to_string())?;
        for (name, value) in variables.iter().filter(|(name, _)| self.uses(name)) {
            context.add_variable_as_val(name.as_str(), json_to_cel(value));
        }
        let stack_bytes = (self.levels + 2) * STACK_BYTES_PER_LEVEL;
        let value = stacker::maybe_grow(stack_bytes, stack_bytes, || context.resolve(&self.tree));
        let value = value.map_err(|error| format!("`{}`: {}", self.text(), describe(&error)))?;
        to_json(&value).ok_or_else(|| format!("the result of `{}` is not JSON", self.text()))
    }

    pub(super) fn holds(&self, variables: &Variables) -> Result<bool, String> {
        let value = self.evaluate(variables)?;
        value.as_bool().ok_or_else(|| format!("`{}` gives {value} instead of true or false", self.text()))
    }

    pub(super) fn object(&self, variables: &Variables) -> Result<Map<String, Json>, String> {
        match self.evaluate(variables)? {
            Json::Object(members) => Ok(members),
            other => Err(format!("`{}` gives {other} instead of an object such as {{'cpus': 2}}", self.text())),
        }
    }
}

/// The variable that lists the documents of a collection.
pub(super) fn variable_of(collection: &str) -> String {
    collection.replace('-', "_")
}

/// Puts the range of each loop in order, and collects the variables that no loop declares. Returns the depth.
fn prepare(tree: &mut IdedExpr, declared: &[String], free: &mut BTreeSet<String>) -> usize {
    let mut declared = declared.to_vec();
    let mut levels = 0;
    let parts: Vec<&mut IdedExpr> = match &mut tree.expr {
        Expr::Ident(name) => {
            free.extend(Some(name.clone()).filter(|name| !declared.contains(name)));
            Vec::new()
        }
        Expr::Select(select) => vec![&mut *select.operand],
        Expr::Call(call) => call.target.as_deref_mut().into_iter().chain(&mut call.args).collect(),
        Expr::List(list) => list.elements.iter_mut().collect(),
        Expr::Map(map) => {
            let pairs = map.entries.iter_mut().filter_map(|entry| match &mut entry.expr {
                EntryExpr::MapEntry(entry) => Some([&mut entry.key, &mut entry.value]),
                EntryExpr::StructField(_) => None,
            });
            pairs.flatten().collect()
        }
        Expr::Comprehension(each) => {
            let args = vec![std::mem::take(&mut each.iter_range)];
            each.iter_range.expr = Expr::Call(CallExpr { func_name: IN_ORDER.into(), target: None, args });
            levels = prepare(&mut each.iter_range, &declared, free);
            declared.extend([each.iter_var.clone(), each.accu_var.clone()]);
            vec![&mut each.accu_init, &mut each.loop_cond, &mut each.loop_step, &mut each.result]
        }
        Expr::Literal(_) | Expr::Struct(_) | Expr::Unspecified => Vec::new(),
    };
    1 + parts.into_iter().map(|part| prepare(part, &declared, free)).fold(levels, usize::max)
}

fn in_order(range: Value) -> Result<Value, ExecutionError> {
    let Value::Map(members) = &range else { return Ok(range) };
    let keys = BTreeSet::from_iter(members.map.keys());
    Ok(Value::List(Arc::new(keys.into_iter().map(Value::from).collect())))
}

fn sum(list: Value) -> Result<Value, ExecutionError> {
    let wrong = |cause: &str| ExecutionError::function_error("sum", cause);
    let Value::List(items) = list else { return Err(wrong("it needs a list of numbers")) };
    items.iter().try_fold(Value::Int(0), |total, item| match (total, item) {
        (Value::Int(a), Value::Int(b)) => a.checked_add(*b).map(Value::Int).ok_or_else(|| wrong("it is too large")),
        (Value::Int(a), Value::Float(b)) => Ok(Value::Float(a as f64 + b)),
        (Value::Float(a), Value::Int(b)) => Ok(Value::Float(a + *b as f64)),
        (Value::Float(a), Value::Float(b)) => Ok(Value::Float(a + b)),
        _ => Err(wrong("it needs a list of numbers")),
    })
}

/// The messages of the interpreter show values in its internal form.
fn describe(error: &ExecutionError) -> String {
    let shown = |value: &Value| to_json(value).unwrap_or_default();
    match error {
        ExecutionError::NoSuchKey(key) => format!("`{key}` is missing: test for it with `has` or `in`"),
        ExecutionError::IndexOutOfBounds(_) => "the list has no such element: test its `size` first".to_owned(),
        ExecutionError::DivisionByZero(_) | ExecutionError::RemainderByZero(_) => "it divides by zero".to_owned(),
        ExecutionError::FunctionError { function, message } => format!("`{function}` fails: {message}"),
        ExecutionError::UnsupportedBinaryOperator(name, a, b) => {
            format!("`{name}` does not work with {} and {}", shown(a), shown(b))
        }
        ExecutionError::ValuesNotComparable(a, b) => format!("{} cannot be compared with {}", shown(a), shown(b)),
        ExecutionError::NoSuchOverload(call) => {
            let name = call.function().trim_matches(['_', '@']);
            let types = call.argument_types().join(" and ");
            format!("`{name}` does not work with {types}")
        }
        other => super::plain::plain(&other.to_string()),
    }
}

/// A text in which each `{…}` is an expression, such as `jobs/{node}-{turn}`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Template {
    text: String,
    /// Each expression with the text before it.
    parts: Vec<(String, Expression)>,
    end: String,
}

impl TryFrom<String> for Template {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut rest = text.as_str();
        while let Some((before, open)) = rest.split_once('{') {
            let (inside, after) = open.split_once('}').ok_or_else(|| format!("`{text}` lacks a closing `}}`"))?;
            parts.push((before.to_owned(), Expression::try_from(inside.to_owned())?));
            rest = after;
        }
        Ok(Self { end: rest.to_owned(), parts, text })
    }
}

impl From<Template> for String {
    fn from(template: Template) -> Self {
        template.text
    }
}

impl Template {
    /// The text before the first expression.
    pub(super) fn start(&self) -> &str {
        self.parts.first().map_or(&self.end, |(before, _)| before)
    }

    pub(super) fn expressions(&self) -> impl Iterator<Item = &Expression> {
        self.parts.iter().map(|(_, expression)| expression)
    }

    pub(super) fn fill(&self, variables: &Variables) -> Result<String, String> {
        let mut text = String::new();
        for (before, expression) in &self.parts {
            let value = expression.evaluate(variables)?;
            text.extend([before.clone(), value.as_str().map_or_else(|| value.to_string(), str::to_owned)]);
        }
        Ok(text + &self.end)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn evaluate(text: &str) -> Result<Json, String> {
        let doc = Map::from_iter(('a'..='z').map(|key| (key.to_string(), json!(2))));
        Expression::try_from(text.to_owned())?.evaluate(&[("doc".to_owned(), doc.into())].into())
    }

    #[test]
    fn loops_visit_keys_in_order_and_numbers_add_up() {
        assert_eq!(evaluate("doc.map(key, key)"), Ok(('a'..='z').map(String::from).collect()));
        assert_eq!(evaluate("[sum(doc.map(key, doc[key])), sum([]), sum([1, 0.5])]"), Ok(json!([52, 0, 1.5])));
    }

    #[test]
    fn errors_are_in_plain_words() {
        for (text, cause) in [
            ("doc.cpus", "`cpus` is missing"),
            ("sum(['a'])", "a list of numbers"),
            ("doc.a + 'x'", "does not work with"),
            ("total(doc)", "no function `total`"),
        ] {
            let error = evaluate(text).unwrap_err();
            assert!(error.contains(cause) && !error.contains("Int("), "{error}");
        }
    }
}
