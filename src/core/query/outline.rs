//! The *outline* of a filter: its text with empty strings, and with only the first of the literals in a list.
//!
//! The parser and the evaluator recurse for each operator and bracket, so the length of the outline limits their stack.
//! Literals add no depth, which is why a filter can be much longer than its outline.
//!
//! Nothing may count as a literal here that the parser could read as operators. So at the first unusual token, all the
//! rest of the text goes into the outline.

/// The operators that contain `=`, `&` or `|`.
const PAIRS: [&str; 6] = ["==", "!=", "<=", ">=", "&&", "||"];

pub(super) fn outline(text: &str) -> String {
    let mut outline = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        if let Some(after) = rest.strip_prefix(',').and_then(skip_element) {
            rest = after;
        } else if let Some(pair) = PAIRS.into_iter().find(|pair| rest.starts_with(pair)) {
            outline.push_str(pair);
            rest = &rest[pair.len()..];
        } else if matches!(first, '"' | '\'') {
            // A letter before the quote changes the meaning of a backslash.
            let Some(after) = skip_string(rest).filter(|_| !outline.ends_with(['r', 'R', 'b', 'B'])) else { break };
            outline.push_str("''");
            rest = after;
        } else if matches!(first, '=' | '&' | '|' | '`') || rest.starts_with("//") {
            // After half an operator, the parser skips one more character, which can be a quote.
            break;
        } else {
            outline.push(first);
            rest = &rest[first.len_utf8()..];
        }
    }
    outline + rest
}

/// The text after a literal that is a whole element of a list.
fn skip_element(text: &str) -> Option<&str> {
    let text = text.trim_ascii_start();
    let after = skip_string(text).or_else(|| skip_number(text))?.trim_ascii_start();
    after.starts_with([',', ']']).then_some(after)
}

fn skip_number(text: &str) -> Option<&str> {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let after = digits.trim_start_matches(|next: char| next.is_ascii_digit() || next == '.');
    (after.len() < digits.len()).then_some(after)
}

/// The text after a string in simple quotes, with the escapes of JSON that CEL has too.
fn skip_string(text: &str) -> Option<&str> {
    let bytes = text.as_bytes();
    let quote = *bytes.first().filter(|first| matches!(first, b'"' | b'\''))?;
    if bytes.starts_with(&[quote; 3]) {
        return None;
    }
    let mut at = 1;
    loop {
        at += match bytes.get(at..)? {
            [end, ..] if *end == quote => return Some(&text[at + 1..]),
            [b'\\', b'\\' | b'"' | b'\'' | b'b' | b'f' | b'n' | b'r' | b't', ..] => 2,
            [b'\\', b'u', code @ ..] if code.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
            [] | [b'\\' | b'\n' | b'\r', ..] => return None,
            _ => 1,
        };
    }
}
