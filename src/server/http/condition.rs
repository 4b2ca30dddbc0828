//! Entity tags and conditional requests (RFC 9110, sections 8.8.3 and 13.1).

use axum::http::{HeaderMap, HeaderName, Method, header};
use folkmoot_contract::etag::version;
use folkmoot_node::IfMatch;

use super::problem::{Kind, Problem};

/// The maximum number of tags in one condition.
const TAGS_MAX: usize = 64;

pub(crate) fn quoted(etag: &str) -> String {
    ["\"", etag, "\""].concat()
}

/// Reads `If-Match` or `If-None-Match`.
pub(crate) fn of(headers: &HeaderMap, name: &HeaderName) -> Result<Option<IfMatch>, Problem> {
    let malformed = || {
        let detail = format!("the header {name} is malformed: send `*` or at most {TAGS_MAX} tags like \"abc\"");
        Problem::new(Kind::BadRequest, detail)
    };
    let values = headers.get_all(name).iter().map(|value| value.to_str().map(str::trim));
    let values = values.collect::<Result<Vec<_>, _>>().map_err(|_| malformed())?;
    if values.is_empty() || values.iter().all(|value| *value == "*") {
        return Ok((!values.is_empty()).then_some(IfMatch::Any));
    }
    let mut tags = Vec::new();
    for value in values {
        tags_of(value, &mut tags).ok_or_else(malformed)?;
    }
    if tags.len() > TAGS_MAX {
        return Err(malformed());
    }
    Ok(Some(IfMatch::Tags(tags)))
}

pub(crate) fn matches(condition: &IfMatch, etag: &str) -> bool {
    match condition {
        IfMatch::Any => true,
        IfMatch::Tags(tags) => tags.iter().any(|tag| tag == etag),
    }
}

/// Reads the conditions of a write. Returns the `If-Match` condition and a flag. The flag is true if the document must
/// not exist yet.
pub(crate) fn of_write(headers: &HeaderMap) -> Result<(Option<IfMatch>, bool), Problem> {
    let if_match = of(headers, &header::IF_MATCH)?;
    match of(headers, &header::IF_NONE_MATCH)? {
        None => Ok((if_match, false)),
        Some(IfMatch::Any) => Ok((if_match, true)),
        Some(IfMatch::Tags(_)) => {
            let detail = "on a write, If-None-Match can only be `*` (create, never replace): use If-Match for tags";
            Err(Problem::new(Kind::BadRequest, detail))
        }
    }
}

/// Reads the tag of a write in a batch: `*`, or a tag with or without quotes.
pub(crate) fn of_batch(text: &str) -> Result<IfMatch, &'static str> {
    if text == "*" {
        return Ok(IfMatch::Any);
    }
    match version(text) {
        "" => Err("`if_match` is empty. A past version has no ETag: read the current document, and send its `etag`"),
        tag => Ok(IfMatch::Tags(vec![tag.to_owned()])),
    }
}

/// Refuses a write with a condition that its operation would ignore. `known` are the headers that the operation reads.
pub(crate) fn check_known(method: &Method, headers: &HeaderMap, known: &[(&str, &str)]) -> Result<(), Problem> {
    let has_condition = || headers.contains_key(header::IF_MATCH) || headers.contains_key(header::IF_NONE_MATCH);
    if method.is_safe() || !has_condition() || known.iter().any(|(name, _)| *name == "If-Match") {
        return Ok(());
    }
    let detail = "this operation cannot check If-Match or If-None-Match, so nothing was written. Send the condition \
                  with a write of one document, or as the `if_match` of a write in a batch";
    Err(Problem::new(Kind::BadRequest, detail))
}

/// Adds the tags of a header to `tags`.
fn tags_of(text: &str, tags: &mut Vec<String>) -> Option<()> {
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([' ', '\t']);
        let (tag, after) = rest.strip_prefix("W/").unwrap_or(rest).strip_prefix('"')?.split_once('"')?;
        // An empty tag comes from an empty variable. With 412, its sender would read and try again for ever.
        if tag.is_empty() {
            return None;
        }
        tags.push(version(tag).to_owned());
        rest = after.trim_start_matches([' ', '\t']);
        if rest.is_empty() {
            return Some(());
        }
        rest = rest.strip_prefix(',')?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: HeaderName, text: &str) -> Result<Option<IfMatch>, Kind> {
        let headers = HeaderMap::from_iter([(name.clone(), text.parse().unwrap())]);
        of(&headers, &name).map_err(|problem| problem.kind())
    }

    #[test]
    fn lists_of_tags_are_read_without_the_marks_of_proxies() {
        let text = "\"a\", W/\"b\" ,\"c,d\"";
        let tags = |tags: &[&str]| Ok(Some(IfMatch::Tags(tags.iter().copied().map(str::to_owned).collect())));
        assert_eq!(parse(header::IF_MATCH, text), tags(&["a", "b", "c,d"]));
        assert_eq!(parse(header::IF_NONE_MATCH, text), tags(&["a", "b", "c,d"]));
        assert_eq!(parse(header::IF_MATCH, "\"b-gzip\""), tags(&["b"]));
        assert_eq!(Ok(of_batch("W/\"b\"").ok()), tags(&["b"]));
        assert_eq!(parse(header::IF_MATCH, "*"), Ok(Some(IfMatch::Any)));
    }

    #[test]
    fn malformed_conditions_are_refused() {
        for text in ["", "\"\"", "null", "a", "\"a", "\"a\" \"b\"", "\"a\",", "*, \"a\"", "w/\"a\""] {
            assert_eq!(parse(header::IF_MATCH, text), Err(Kind::BadRequest), "{text}");
        }
    }
}
