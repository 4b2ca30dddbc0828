//! Hides secrets in texts for people.
//!
//! No code prints a secret on purpose. But an error quotes its input, and users paste secrets into the wrong place. So
//! all logs and errors pass through [`redact`].

use std::borrow::Cow;

/// The starts of tokens, client strings and join strings.
const PREFIXES: [&str; 3] = ["fmt1_", "fmc1", "fm1"];
/// All secrets are longer than this, even if a message quotes only their start. Most names are shorter.
const SECRET_BYTES_MIN: usize = 24;

/// Replaces each secret by its prefix and `[hidden]`.
pub fn redact(text: &str) -> Cow<'_, str> {
    let mut shown = String::new();
    let mut done = 0;
    for (at, _) in text.match_indices("fm") {
        let Some(prefix) = PREFIXES.iter().find(|prefix| at >= done && text[at..].starts_with(**prefix)) else {
            continue;
        };
        // An id in base 58 can contain a prefix by chance. In a URL, a secret can follow an escape, as in `%20`.
        let before = &text.as_bytes()[..at];
        let is_inside = before.last().is_some_and(u8::is_ascii_alphanumeric) && !matches!(before, [.., b'%', _, _]);
        let len = text[at..].bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)).count();
        if !is_inside && len >= SECRET_BYTES_MIN {
            shown.extend([&text[done..at], *prefix, "[hidden]"]);
            done = at + len;
        }
    }
    if done == 0 { Cow::Borrowed(text) } else { Cow::Owned(shown + &text[done..]) }
}

/// True if `text` contains a token, a client string or a join string.
pub fn has_secret(text: &str) -> bool {
    redact(text) != text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_other_words_stay() {
        let tail = "AbC-dEf_fm1hIjKlMnOpQrStUvWxYz0123456789";
        assert_eq!(redact(&format!("`fm1{tail}` é fmc1{tail}")), "`fm1[hidden]` é fmc1[hidden]");
        assert_eq!(redact(&format!("/v1/Bearer%20fmt1_ci_{tail}/x")), "/v1/Bearer%20fmt1_[hidden]/x");
        for text in ["fm1…", "vms/fm1-host", &format!("12D3KooWfm1{}", "x".repeat(40)), "fm"] {
            assert_eq!(redact(text), text);
        }
    }
}
