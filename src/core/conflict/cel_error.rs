//! Says in plain words why the evaluation of a CEL expression failed, because the interpreter's own messages use its
//! internal names.

use cel::{ExecutionError, Value};

use super::expression::shortened;

const INTEGER: &str = "an integer";
const FLOAT: &str = "a float";
const LIST: &str = "a list";

pub(super) fn describe(error: &ExecutionError) -> String {
    match error {
        ExecutionError::UnsupportedBinaryOperator(name, a, b) => misuse(name, &[type_of(a), type_of(b)]),
        ExecutionError::NoSuchOverload(call) => {
            misuse(call.function(), &call.argument_types().iter().map(|name| type_named(name)).collect::<Vec<_>>())
        }
        ExecutionError::ValuesNotComparable(a, b) => format!("{} cannot be compared with {}", type_of(a), type_of(b)),
        ExecutionError::UnexpectedType { got, want } => {
            format!("it needs {}, but gets {}", type_named(want), type_named(got))
        }
        ExecutionError::NoSuchKey(key) => format!("`{}` is missing: test for it with `has` or `in`", shortened(key)),
        ExecutionError::IndexOutOfBounds(_) => "the list has no such element: test its `size` first".to_owned(),
        ExecutionError::UnsupportedKeyType(key) => format!("{} cannot be a key", type_of(key)),
        ExecutionError::DivisionByZero(_) | ExecutionError::RemainderByZero(_) => "it divides by zero".to_owned(),
        ExecutionError::Overflow(name, ..) => format!("the result of `{}` does not fit 64 bits", as_written(name)),
        ExecutionError::FunctionError { function, message } => format!("`{function}` fails: {}", shortened(message)),
        ExecutionError::UndeclaredReference(name) => {
            format!("`{name}` cannot be used like this: write a function after its value, as in a.startsWith(\"x\")")
        }
        other => shortened(&other.to_string()),
    }
}

/// The message for an operator or a function that got values of the wrong types.
fn misuse(name: &str, types: &[&str]) -> String {
    let name = as_written(name);
    let advice = match (name, types) {
        ("+" | "-" | "*" | "/", [INTEGER, FLOAT] | [FLOAT, INTEGER]) => ": convert the integer with double(…)",
        ("contains", [LIST, _]) => ": use `in`, as in \"gpu\" in tags",
        _ => "",
    };
    format!("`{name}` does not work with {}{advice}", types.join(" and "))
}

/// The name of an operator or a function, as a user writes it.
fn as_written(name: &str) -> &str {
    match name {
        "add" => "+",
        "sub" => "-",
        "mul" => "*",
        "div" => "/",
        "rem" => "%",
        "_[_]" => "[]",
        other => other.trim_matches(['_', '@']),
    }
}

fn type_of(value: &Value) -> &'static str {
    type_named(match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Int(_) => "int",
        Value::UInt(_) => "uint",
        Value::Float(_) => "double",
        Value::String(_) => "string",
        Value::List(_) => "list",
        Value::Map(_) => "map",
        _ => "",
    })
}

/// Translates the name of a type in CEL.
fn type_named(name: &str) -> &'static str {
    match name {
        "null" | "null_type" => "null",
        "bool" => "a boolean",
        "int" => INTEGER,
        "uint" => "an unsigned integer",
        "double" => FLOAT,
        "string" => "a string",
        "list" => LIST,
        "map" => "an object",
        "iterable" => "a list or an object",
        _ => "another type",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::conflict::Expression;
    use crate::conflict::variables::{StepBudget, Variables};

    #[test]
    fn a_failure_names_operators_and_types_as_the_user_knows_them() {
        let doc = json!({"n": 2, "s": "a", "l": ["a"]});
        for (text, words) in [
            ("doc.n * 1.5", "`*` does not work with an integer and a float: convert the integer with double(…)"),
            ("doc.s < doc.n", "`<` does not work with a string and an integer"),
            ("doc.s in doc.s", "`in` does not work with a string and a string"),
            ("doc.l.contains('a')", "`contains` does not work with a list and a string: use `in`"),
            ("doc.n.all(a, a)", "it needs a list or an object, but gets an integer"),
            ("doc.n / 0", "it divides by zero"),
            ("doc.l[5]", "the list has no such element"),
            ("doc.gone", "`gone` is missing"),
            ("startsWith(doc.s, 'a')", "write a function after its value"),
        ] {
            let result =
                Expression::parse(text).unwrap().evaluate(&Variables::new(&StepBudget::default()).with("doc", &doc));
            assert!(result.as_ref().is_err_and(|cause| cause.contains(words)), "{text}: {result:?}");
        }
    }
}
