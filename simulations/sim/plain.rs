//! Puts the engine's values into words.
//!
//! The oracles quote many internal types, which have no other text than Rust's debug format. All their findings pass
//! through [`plain`], so that no oracle needs a formatter for each type.

/// These names only wrap a value.
const WRAPPERS: [&str; 7] = ["Some", "Ok", "String", "Number", "Bool", "Object", "Array"];

/// Turns `Held { by: Some(NodeId(7)) }` into `held (by: 7)`. Text in double quotes stays as it is.
pub(super) fn plain(text: &str) -> String {
    // For each open bracket, what is written when it closes.
    let mut plain = String::new();
    let mut closers = Vec::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let len = match first {
            '"' => quoted_len(rest),
            _ if is_in_word(first) => rest.find(|c| !is_in_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        };
        let token;
        (token, rest) = rest.split_at(len);
        match first {
            '(' | '{' => closers.push(if first == '(' { ")" } else { "}" }),
            ')' | '}' => {
                plain.truncate(plain.trim_end_matches(' ').len());
                plain.push_str(closers.pop().unwrap_or(token));
                continue;
            }
            _ if is_type_name(token) => {
                rest = push_name(token, rest, &mut plain, &mut closers);
                continue;
            }
            _ => {}
        }
        plain.push_str(token);
    }
    plain
}

/// Writes the name of a type or a variant, and the bracket that follows it. Returns the text after that.
fn push_name<'a>(name: &str, rest: &'a str, plain: &mut String, closers: &mut Vec<&str>) -> &'a str {
    let inside = rest.strip_prefix('(').or_else(|| rest.strip_prefix(" { "));
    if WRAPPERS.contains(&name) || (name.ends_with("Id") || name.ends_with("Text")) && rest.starts_with('(') {
        closers.extend(inside.map(|_| ""));
        return inside.unwrap_or(rest.trim_start());
    }
    for (at, letter) in name.char_indices() {
        plain.extend((at > 0 && letter.is_ascii_uppercase()).then_some(' '));
        plain.push(letter.to_ascii_lowercase());
    }
    if inside.is_some() {
        plain.push_str(" (");
        closers.push(")");
    }
    inside.unwrap_or(rest)
}

fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '/' | '-')
}

fn is_type_name(word: &str) -> bool {
    matches!(word.as_bytes(), [b'A'..=b'Z', b'a'..=b'z', ..]) && word.bytes().all(|byte| byte.is_ascii_alphabetic())
}

/// The length of the quoted text at the start, with its quotes.
fn quoted_len(text: &str) -> usize {
    let mut is_escaped = false;
    let end = text.char_indices().skip(1).find(|(_, c)| {
        let ends = *c == '"' && !is_escaped;
        is_escaped = *c == '\\' && !is_escaped;
        ends
    });
    end.map_or(text.len(), |(at, _)| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_becomes_words_and_other_text_stays() {
        assert_eq!(plain("NotHolder { by: Some(NodeId(7)), next: None }"), "not holder (by: 7, next: none)");
        assert_eq!(plain(r#"Object {"A": Array [String("Some(\"x\")")]}"#), r#"{"A": ["Some(\"x\")"]}"#);
        let sentence = r#"2 VMs (of jobs/Big) show {"a":1} é"#;
        assert_eq!(plain(sentence), sentence);
    }
}
