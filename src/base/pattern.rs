//! The names that a watch follows: a prefix, or a pattern with stars.

/// Selects documents by their names, which have the form `collection/id`.
///
/// A text without a star is the start of the names. A star stands for any text, also with slashes. As in the scope of a
/// token, a text with a star describes the whole name, unless it ends with a slash. After `=`, a star is an ordinary
/// character. No collection has a star or `=` in its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamePattern {
    start: String,
    /// The text after the first star.
    rest: Option<String>,
}

impl NamePattern {
    /// Every text is a pattern.
    pub fn new(text: &str) -> Self {
        let (start, rest) = match (text.strip_prefix('='), text.split_once('*')) {
            (Some(literal), _) => (literal, None),
            (None, None) => (text, None),
            (None, Some((start, rest))) if rest.ends_with('/') => (start, Some(format!("{rest}*"))),
            (None, Some((start, rest))) => (start, Some(rest.to_owned())),
        };
        Self { start: start.to_owned(), rest }
    }

    /// The text with which all matching names start.
    pub fn start(&self) -> &str {
        &self.start
    }

    /// False if the pattern is a plain prefix.
    pub fn has_star(&self) -> bool {
        self.rest.is_some()
    }

    /// True if the document with this name is selected.
    pub fn matches(&self, name: &str) -> bool {
        let Some(left) = name.strip_prefix(&self.start) else { return false };
        let Some(rest) = &self.rest else { return true };
        let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
        // The first occurrence of each piece leaves the most room for the others, so nothing is tried twice.
        let left = middle.split('*').try_fold(left, |left, piece| left.split_once(piece).map(|(_, after)| after));
        left.is_some_and(|left| left.ends_with(end))
    }
}

/// The error for an `option` without patterns, if its `text` has a star and has selected nothing. Without it, the empty
/// result would hide the mistake. An id can contain a star, so the text cannot be refused before the search.
pub fn unmatched_star(option: &str, text: &str) -> Option<String> {
    let (start, _) = text.split_once('*')?;
    let advice = if start.is_empty() { "Leave it out".to_owned() } else { format!("Give the start alone: `{start}`") };
    Some(format!("nothing matches `{text}`, because a star is an ordinary character in {option}. {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text() {
        let names = ["jobs/7", "jobs/7/state", "jobs/7/a/state", "jobs/7/states", "jobs/*/state", "jobs2/7/state"];
        for (pattern, expected) in [
            ("*", &[0, 1, 2, 3, 4, 5][..]),
            ("jobs", &[0, 1, 2, 3, 4, 5]),
            ("jobs/*", &[0, 1, 2, 3, 4]),
            ("jobs/7/state", &[1, 3]),
            ("jobs/*/state", &[1, 2, 4]),
            ("jobs/**/state*", &[1, 2, 3, 4]),
            ("jobs/*/a/", &[2]),
            ("jobs/*/*/state", &[2]),
            ("*/7/state", &[1, 5]),
            ("jobs/7*7", &[]),
            ("=jobs/*", &[4]),
        ] {
            let found = (0..names.len()).filter(|at| NamePattern::new(pattern).matches(names[*at]));
            assert_eq!(Vec::from_iter(found), expected, "{pattern}");
        }
    }
}
