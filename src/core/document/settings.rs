//! The options that a schema or a policy can give to the resolver of a field, which chooses or merges concurrent
//! values.
//!
//! | key | applies to | meaning |
//! |---|---|---|
//! | `order` | `priority`, required; `advisor` | a list of values, best first. Unlisted values rank last |
//! | `by` | `prioritize`, `advisor` | each a [`Criterion`], most important first. The default is `recency` |
//! | `expr` | `expr`, required | a CEL expression over `siblings`, `base`, `doc`, `id`, `field` |
//! | `custom` | `custom`, required | the name under which the application registered its function |
//! | `merge` | `three_way`, `deep_merge`, `advisor` | how paths within the value merge |
//! | `fallback` | any | resolvers that are tried in this order if the first one cannot resolve the conflict |

pub use folkmoot_base::resolver::{Criterion, EXPRESSION_BYTES_MAX, Settings, check_length};

#[cfg(test)]
mod tests {
    use crate::document::Schema;

    #[track_caller]
    fn refused(field: &str, words: &str) {
        let error = Schema::parse(&format!("[fields.a]\ntype = \"contested\"\n{field}\n")).unwrap_err();
        assert!(error.cause.contains(words), "{error}");
    }

    #[test]
    fn missing_unused_and_invalid_settings_are_refused() {
        refused("resolver = \"priority\"", "the resolver priority needs `order`");
        refused("resolver = \"expr\"", "the resolver expr needs `expr`");
        refused("resolver = \"max\"\norder = [1]", "does not use `order`: it is only for priority");
        refused("resolver = \"vote\"\nfallback = [\"expr\"]", "needs `expr`");
        refused("resolver = \"prioritize\"\nby = [\"beauty\"]", "beauty");
        refused(&format!("resolver = \"expr\"\nexpr = \"{}\"", "x".repeat(5_000)), "5000 bytes");
    }

    #[test]
    fn settings_round_trip_through_json() {
        let text = r#"{"fields": {
            "a": {"type": "contested", "resolver": "priority", "order": ["running", "paused"], "fallback": ["max"]},
            "b": {"type": "contested", "resolver": "three_way", "merge": {"removal": "wins"}},
            "c": {"type": "contested", "resolver": "prioritize", "by": ["confidence", "recency"]}}}"#;
        let schema = Schema::parse(text).unwrap();
        assert_eq!(Schema::parse(&schema.to_json().to_string()), Ok(schema.clone()));
        assert_eq!(schema.settings["a"].order.len(), 2);
    }
}
