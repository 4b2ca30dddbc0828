//! The advice in error messages about filters, for mistakes that come from the habits of SQL, Python and the shell.

/// The functions that most filters need.
const FUNCTIONS: &str =
    "filters have `startsWith`, `endsWith`, `contains`, `size`, `exists` and `all`, as in host.startsWith(\"a\")";

/// The cause of the error for a call of an unknown function.
pub(super) fn for_function(name: &str) -> String {
    let advice = match name {
        // CEL knows these loops. The parser treats one as an unknown function only if its arguments are wrong.
        "exists" | "all" | "exists_one" | "map" | "filter" => {
            return format!("`{name}` needs a list, a name and an expression, as in tags.{name}(t, t == \"gpu\")");
        }
        "matches" => "filters have no regular expressions. Use `startsWith`, `endsWith` or `contains`",
        "timestamp" | "duration" | "now" | "date" => {
            "filters have no type for times. Compare numbers, or strings with the same format and time zone, as in \
             created >= \"2026-01-31T00:00:00Z\""
        }
        "len" | "length" | "count" => "write size(tags) for the length of a list or a string",
        _ => FUNCTIONS,
    };
    format!("there is no function `{name}`: {advice}")
}

/// Advice for a syntax error. `before` is the text before the error, and `rest` starts at the error.
pub(super) fn for_syntax(before: &str, rest: &str) -> &'static str {
    let is_break = |c: char| !c.is_alphanumeric() && c != '_';
    let word = rest.split(is_break).next().unwrap_or_default().to_lowercase();
    let last = before.trim_end().rsplit(is_break).next().unwrap_or_default().to_lowercase();
    let list_start = before.rfind('(').map(|at| before[..at].trim_end().to_lowercase());
    match (word.as_str(), rest.chars().next().unwrap_or_default()) {
        ("and", _) | (_, '&') => "write `&&` between conditions that must both be true",
        ("or", _) | (_, '|') => "write `||` between conditions of which one must be true",
        ("is", _) => "write a == null, or a != null",
        ("between", _) => "write a >= 1 && a <= 9",
        ("order" | "group" | "limit", _) => "a filter is only the condition. Sort, count and limit with other options",
        _ if word == "like" || rest.starts_with("=~") => FUNCTIONS,
        _ if word == "not" || last == "not" => "write `!` before a condition in brackets, as in !(a in [1, 2])",
        (_, '=') => "compare with `==`",
        (_, '>') if before.ends_with('<') => "write `!=` instead of `<>`",
        (_, ',') if list_start.is_some_and(|start| start.ends_with(" in")) => "write a list like a in [\"x\", \"y\"]",
        (_, '“' | '”' | '‘' | '’' | '`') => "put a string between straight quotes, as in \"ash\"",
        (_, next) if next.is_alphabetic() && before.ends_with(|c: char| c.is_ascii_digit()) => {
            "write a number without a unit, or put a string in quotes"
        }
        _ => "a filter looks like a == \"x\" && (b > 1 || !c)",
    }
}

/// Advice for a name that no document has. `before` is the text before the name. `None` if it looks like a typo.
pub(super) fn for_name(before: &str, name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let direction = name.rsplit_once([' ', ':']).map(|(_, last)| last);
    if ["null", "none", "nil", "true", "false"].contains(&name.as_str()) {
        Some("write `null`, `true` or `false`, in lower case")
    } else if matches!(direction, Some("desc" | "asc")) {
        Some("write only the name. A minus before the name puts the largest value first")
    } else if before.contains("type(") && ["int", "double", "string", "bool", "list", "map"].contains(&name.as_str()) {
        Some("a filter cannot name a type. Compare with a value of that type, as in type(a) == type(1)")
    } else if name == "*" {
        Some("name the fields. Without `select`, you get all fields")
    } else if ["==", "!=", "["].iter().any(|end| before.trim_end().ends_with(end)) {
        Some("put a string in quotes, or correct the name. In a shell, write '…' around the filter, and \"…\" inside")
    } else {
        None
    }
}
