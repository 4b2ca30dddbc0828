//! Makes text from other people safe to print.
//!
//! Anybody in the cluster can put an escape sequence, a newline or an invisible character into a document, a message or
//! a name. Printed unchanged, such text could forge or hide lines on somebody's terminal.

use std::borrow::Cow;
use std::fmt::Write;

/// True if a character controls the terminal, is invisible, or changes the order of other characters. This covers
/// control characters, line and paragraph separators, direction marks, and zero-width characters. U+FE0F is allowed: it
/// only turns a symbol into an emoji.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}'
            | '\u{3164}' | '\u{fe00}'..='\u{fe0e}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}'
            | '\u{1bca0}'..='\u{1bca3}' | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

/// Escapes hidden characters as JSON does (`\n`, `\u001b`), except those in `kept`. JSON text keeps its meaning,
/// because it can contain such characters only inside strings.
pub fn escape<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |c: char| is_hidden(c) && !kept.contains(&c);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            _ if !is_escaped(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            // Writing to a String cannot fail.
            _ => {
                for unit in c.encode_utf16(&mut [0; 2]) {
                    let _ = write!(out, "\\u{unit:04x}");
                }
            }
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        for (text, shown) in [
            ("\u{1b}[2J\u{7}", r"\u001b[2J\u0007"),
            ("a\nb\r\tc", r"a\nb\r\tc"),
            ("\u{7f}\u{9b}31m", r"\u007f\u009b31m"),
            ("\u{202e}gpj.exe\u{2066}", r"\u202egpj.exe\u2066"),
            ("ad\u{200b}a\u{feff}", r"ad\u200ba\ufeff"),
            ("\u{e0041}", r"\udb40\udc41"),
            ("Grüße, 東京　❤\u{fe0f} e\u{301}\\n", "Grüße, 東京　❤\u{fe0f} e\u{301}\\n"),
        ] {
            assert_eq!(escape(text, &[]), shown);
        }
        assert_eq!(escape("a\tb\n\u{1b}", &['\t', '\n']), "a\tb\n\\u001b");
    }

    #[test]
    fn escaped_json_parses_to_the_same_value() {
        let value = serde_json::json!({ "a\u{7f}": ["\u{1b}\n\u{9b}", "\u{202e}\u{e0041}\\"] });
        let pretty = serde_json::to_string_pretty(&value).unwrap();
        let safe = escape(&pretty, &['\n']);
        assert!(!safe.contains(|c| is_hidden(c) && c != '\n'), "{safe}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&safe).unwrap(), value);
    }
}
