//! Hides secrets in texts that leave the host, such as a debug bundle.
//!
//! [`redact`] knows only the secrets that have a prefix. [`scrub`] also hides texts that may be a secret. It sometimes
//! hides too much, so the log and the errors do not use it.

use folkmoot_contract::redact;

const HIDDEN: &str = "[hidden]";
/// An encryption key, a node key, a swarm key and the hash of a token have 64 hex digits. Ids and digests have 32.
const HEX_DIGITS_MIN: usize = 48;

/// Hides tokens, client strings, join strings, long hex numbers, the credentials and queries of URLs, and the details
/// of S3 errors.
pub fn scrub(text: &str) -> String {
    let text = without_s3_details(&redact(text));
    let words: String = text.split_inclusive(char::is_whitespace).map(without_url_secrets).collect();
    without_hex(&words)
}

/// After its code, an error of S3 can quote the access key, the session token and the signature.
fn without_s3_details(text: &str) -> String {
    match text.split_once("</Code>") {
        Some((before, _)) => format!("{before}</Code>{HIDDEN}{}", if text.ends_with('\n') { "\n" } else { "" }),
        None => text.to_owned(),
    }
}

/// A password can contain `/`, `?` and `@`. So everything up to the last `@` is hidden.
fn without_url_secrets(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (rest, space) = rest.split_at(rest.trim_end().len());
    let query = rest.find('?');
    let at = rest.rfind('@');
    let shown = match (at, query) {
        // The `@` belongs to the query, or the `?` belongs to the password.
        (Some(at), Some(query)) if query < at => HIDDEN.to_owned(),
        (Some(at), Some(query)) => format!("{HIDDEN}{}?{HIDDEN}", &rest[at..query]),
        (Some(at), None) => format!("{HIDDEN}{}", &rest[at..]),
        (None, Some(query)) => format!("{}?{HIDDEN}", &rest[..query]),
        (None, None) => rest.to_owned(),
    };
    format!("{scheme}://{shown}{space}")
}

fn without_hex(text: &str) -> String {
    let is_other = |c: char| !c.is_ascii_hexdigit();
    let mut shown = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_other) {
        let (digits, end) = piece.split_at(piece.trim_end_matches(is_other).len());
        shown.extend([if digits.len() >= HEX_DIGITS_MIN { HIDDEN } else { digits }, end]);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn possible_secrets_are_hidden() {
        for (text, shown) in [
            (format!("é key={}é", "aB3".repeat(22)), "é key=[hidden]é"),
            (format!("fmt1_ci_{}", "x".repeat(40)), "fmt1_[hidden]"),
            ("to s3://AKIA:a/b@c@bucket/p failed\n".to_owned(), "to s3://[hidden]@bucket/p failed\n"),
            ("https://h/p?X-Amz-Signature=1 x".to_owned(), "https://h/p?[hidden] x"),
            ("https://u:p@h/p?sig=1".to_owned(), "https://[hidden]@h/p?[hidden]"),
            ("https://u:p?w@h".to_owned(), "https://[hidden]"),
            ("<Code>Denied</Code><AWSAccessKeyId>AKIA\n".to_owned(), "<Code>Denied</Code>[hidden]\n"),
        ] {
            assert_eq!(scrub(&text), shown);
        }
    }

    #[test]
    fn addresses_and_digests_stay() {
        let text = format!("http://10.0.0.5:7117 s3://bucket/p /ip4/10.0.0.5/tcp/7118 ada@h1 {}\n", "a1".repeat(16));
        assert_eq!(scrub(&text), text);
    }
}
