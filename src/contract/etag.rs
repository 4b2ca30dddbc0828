//! Entity tags (RFC 9110, section 8.8.3).

/// The ETag of a document that has none, such as a past version. It is empty, and not absent, because a program passes
/// it on as a condition without looking at it. A write refuses an empty condition, but needs none at all.
pub fn missing() -> Option<String> {
    Some(String::new())
}

/// Removes the quotes of a tag, and the marks of a proxy that has compressed the answer: nginx puts `W/` before the
/// tag, and Apache and Caddy append the encoding. RFC 9110 lets no weak tag pass `If-Match`. But the node issues no
/// weak tags, so such a tag still names exactly one version.
pub fn version(tag: &str) -> &str {
    let tag = tag.strip_prefix("W/").unwrap_or(tag).trim_matches('"');
    ["-gzip", "-br", "-zstd"].into_iter().find_map(|encoding| tag.strip_suffix(encoding)).unwrap_or(tag)
}
