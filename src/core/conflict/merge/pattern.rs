//! The patterns with which merge rules select paths within a JSON value: `spec.*.replicas`, `spec."a.b"`. A star
//! matches exactly one step. An element of a list matches by the value of its merge key.

use std::fmt;

use serde_json::Value as Json;

use super::path::is_bare;

/// The maximum number of steps in a pattern. This is also the nesting limit of values.
const SEGMENTS_MAX: usize = super::bounds::DEPTH_MAX;

/// A path with wildcards, such as `spec.*.replicas`, which selects the parts of a JSON value that a merge rule applies
/// to.
///
/// Patterns are ordered by length. Patterns of equal length are compared from left to right, and a star sorts before a
/// name. If two patterns match the same path, the more specific pattern sorts last.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathPattern(Vec<PatternSegment>);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PatternSegment {
    Any,
    Name(String),
}

impl PathPattern {
    /// Parses a pattern. The error describes the problem.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut segments = Vec::new();
        let mut rest = text;
        loop {
            let (segment, after) = first_segment(rest)?;
            segments.push(segment);
            if segments.len() > SEGMENTS_MAX {
                return Err(format!("more than {SEGMENTS_MAX} steps"));
            }
            if after.is_empty() {
                return Ok(Self(segments));
            }
            rest = after.strip_prefix('.').ok_or_else(|| format!("a `.` is missing before `{after}`"))?;
        }
    }

    /// True if the pattern describes this very path, and not only a parent of it.
    pub fn matches<S: AsRef<str>>(&self, names: &[S]) -> bool {
        self.0.len() == names.len() && self.covers(names)
    }

    /// Returns true if the pattern matches the path or one of its parents.
    pub fn covers<S: AsRef<str>>(&self, names: &[S]) -> bool {
        let fits = |(segment, name): (&PatternSegment, &S)| match segment {
            PatternSegment::Any => true,
            PatternSegment::Name(own) => own == name.as_ref(),
        };
        self.0.len() <= names.len() && self.0.iter().zip(names).all(fits)
    }

    fn weight(&self) -> (usize, &[PatternSegment]) {
        (self.0.len(), &self.0)
    }
}

impl PartialOrd for PathPattern {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PathPattern {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.weight().cmp(&other.weight())
    }
}

impl fmt::Display for PathPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, segment) in self.0.iter().enumerate() {
            f.write_str(if i > 0 { "." } else { "" })?;
            match segment {
                PatternSegment::Any => f.write_str("*")?,
                PatternSegment::Name(name) if is_bare(name) => f.write_str(name)?,
                PatternSegment::Name(name) => write!(f, "{}", Json::from(name.as_str()))?,
            }
        }
        Ok(())
    }
}

/// Splits off the first segment. A quoted segment is a JSON string.
fn first_segment(text: &str) -> Result<(PatternSegment, &str), String> {
    if text.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
        let name = strings.next().and_then(Result::ok).ok_or("a quote is not closed")?;
        return Ok((PatternSegment::Name(name), text.get(strings.byte_offset()..).unwrap_or_default()));
    }
    let end = text.find('.').unwrap_or(text.len());
    let (name, after) = text.split_at(end);
    match name {
        "" => Err("an empty step: write `a.b`, or `\"\"` for an empty key".to_owned()),
        "*" => Ok((PatternSegment::Any, after)),
        name if name.contains(['*', '"', '[', ']']) => {
            Err(format!("`{name}`: `*` matches only a whole key; quote a key that contains * \" [ or ]"))
        }
        name => Ok((PatternSegment::Name(name.to_owned()), after)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> PathPattern {
        PathPattern::parse(text).unwrap()
    }

    #[test]
    fn a_star_is_exactly_one_step() {
        let star = pattern("spec.*.replicas");
        assert!(star.matches(&["spec", "web", "replicas"]));
        assert!(!star.matches(&["spec", "replicas"]));
        assert!(!star.matches(&["spec", "web", "replicas", "max"]));
        assert!(star.covers(&["spec", "web", "replicas", "max"]));
    }

    #[test]
    fn a_quoted_step_may_hold_dots_and_stars() {
        let quoted = pattern(r#"labels."app.kubernetes.io/name".*"#);
        assert!(quoted.matches(&["labels", "app.kubernetes.io/name", "x"]));
        assert_eq!(quoted.to_string(), r#"labels."app.kubernetes.io/name".*"#);
        assert!(!pattern(r#""*""#).matches(&["x"]));
    }

    #[test]
    fn patterns_sort_by_length_and_then_stars_before_names() {
        let mut patterns = [pattern("*.b"), pattern("a"), pattern("a.*"), pattern("a.*.c"), pattern("a.b")];
        patterns.sort();
        let texts: Vec<_> = patterns.iter().map(PathPattern::to_string).collect();
        assert_eq!(texts, ["a", "*.b", "a.*", "a.b", "a.*.c"]);
    }

    #[test]
    fn invalid_patterns_are_refused() {
        for text in ["", "a.", ".a", "a..b", "a*", "\"a", "\"a\"b", "ports[0]"] {
            assert!(PathPattern::parse(text).is_err(), "{text}");
        }
    }
}
