//! Decides whether two statements are duplicates, contradict each other, overlap, or are unrelated. It checks for a
//! contradiction first, because contradicting claims share most of their words, and would otherwise count as
//! duplicates.

pub use folkmoot_base::knowledge::{Class, Why};

use super::align::ClauseAlignment;
use super::contradiction::contradict;
use super::text::{ParsedText, Term};

/// The thresholds at which two statements count as duplicates or as overlapping, and the limits on how many are
/// compared.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Options {
    /// The minimum similarity of two duplicates, from 0 to 1. A lower value finds looser paraphrases, but also more
    /// false duplicates.
    pub duplicate: f64,
    /// The threshold for an overlap, from 0 to 1. A text must repeat at least this share of a clause from the other
    /// text.
    pub overlap: f64,
    /// Two embeddings count as similar if their cosine is at least this value. The right value depends on the model:
    /// measure it on known pairs.
    pub cosine: f64,
    /// Two items are compared only if their times differ by at most this number of milliseconds.
    pub window_ms: u64,
    /// The maximum number of items that one check compares in full. The most similar items are chosen.
    pub candidates: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self { duplicate: 0.85, overlap: 0.65, cosine: 0.85, window_ms: u64::MAX, candidates: 32 }
    }
}

/// The result of comparing two related statements: whether they are duplicates, contradict each other or overlap, with
/// a score and the evidence.
#[derive(Clone, Debug, PartialEq)]
pub struct TextRelation {
    /// How the two items are related.
    pub class: Class,
    /// A number from 0 to 1. For a duplicate, it is the similarity. For a contradiction, it is the share of terms that
    /// match or contradict a term in the other clause. For an overlap, it tells how much of the shorter clause the
    /// other clause repeats.
    pub score: f64,
    /// The evidence for the class.
    pub why: Why,
}

/// An overlap needs at least this many common words. With fewer words, the texts only share a topic. But two words are
/// enough if one of the clauses has no other words.
const OVERLAPPING: usize = 3;

/// Similar vectors alone never make a duplicate. The texts must also share this part of their terms.
const SIMILARITY_MIN: f64 = 0.3;
/// A longer text usually says more. So each additional term raises the threshold of the cosine by this value.
const COSINE_PER_TERM: f64 = 0.02;

/// The maximum number of words in [`Why::shared`].
const SHOWN_MAX: usize = 16;

/// Returns `None` if the texts are unrelated. `cosine` is the similarity of their embeddings.
pub fn compare(one: &str, other: &str, cosine: Option<f64>, options: &Options) -> Option<TextRelation> {
    compare_parsed(&ParsedText::parse(one), &ParsedText::parse(other), one == other, cosine, options)
}

pub(super) fn compare_parsed(
    one: &ParsedText,
    other: &ParsedText,
    equal: bool,
    cosine: Option<f64>,
    options: &Options,
) -> Option<TextRelation> {
    let verdict = |class, score, alignment: &ClauseAlignment<'_>| {
        let shared = alignment.same.iter().map(|(term, _)| term.spelling.clone()).take(SHOWN_MAX).collect();
        let opposed = alignment.differ.iter().map(|(a, b)| format!("`{}` / `{}`", a.spelling, b.spelling)).collect();
        Some(TextRelation { class, score, why: Why { shared, opposed, cosine } })
    };
    let mut whole = ClauseAlignment::of(one.terms(), other.terms());
    if equal {
        return verdict(Class::Duplicate, 1.0, &whole);
    }
    let clauses = || one.clauses.iter().flat_map(|a| other.clauses.iter().map(move |b| ClauseAlignment::of(a, b)));
    // Items of a list are steps or alternatives, and symbols such as `<` and `$` change a value.
    if one.number == other.number && one.symbols == other.symbols {
        if let Some(found) = contradicting(one, other).max_by(|a, b| a.paired_share().total_cmp(&b.paired_share())) {
            return verdict(Class::Contradiction, found.paired_share(), &found);
        }
        if let Some(terms) = whole.reversed_order() {
            whole.differ.push(terms);
            return verdict(Class::Contradiction, 1.0, &whole);
        }
    }
    let adds_a_fact = whole.is_extension() && one.conjunctions != other.conjunctions;
    let cosine_min = options.cosine + COSINE_PER_TERM * whole.length_difference() as f64;
    let near = cosine.filter(|cosine| *cosine >= cosine_min && whole.similarity() >= SIMILARITY_MIN && !adds_a_fact);
    let agree = whole.differ.is_empty()
        && !whole.is_about_different_things()
        && whole.may_be_reworded()
        && one.symbols == other.symbols;
    let alike = whole.similarity() >= options.duplicate && !whole.is_extension();
    if (alike || near.is_some()) && agree && !one.clipped && !other.clipped && !whole.changes_roles() {
        return verdict(Class::Duplicate, whole.similarity().max(near.unwrap_or_default()), &whole);
    }
    let overlaps = |part: &ClauseAlignment<'_>| {
        let least = if part.containment() < 1.0 { OVERLAPPING } else { OVERLAPPING - 1 };
        part.same.len() >= least && part.containment() >= options.overlap && !part.is_about_different_things()
    };
    let best = clauses().filter(overlaps).max_by(|a, b| a.containment().total_cmp(&b.containment()))?;
    verdict(Class::Overlap, best.containment(), &best)
}

/// The pairs of clauses that contradict each other.
fn contradicting<'a>(one: &'a ParsedText, other: &'a ParsedText) -> impl Iterator<Item = ClauseAlignment<'a>> {
    let keys = |clauses: &[Vec<Term>]| clauses.iter().flatten().map(|term| term.key).collect::<Vec<_>>();
    let pairs = (0..one.clauses.len()).flat_map(|i| (0..other.clauses.len()).map(move |j| (i, j)));
    pairs.filter_map(move |(i, j)| {
        let a = &one.clauses[i];
        let b = &other.clauses[j];
        let alignment = ClauseAlignment::of(a, b);
        // An earlier sentence can say what a clause is about: `Tried the patch. The build fails`.
        let has_same_topic = || {
            let stands_alone = |clause: &[Term]| clause.first().is_some_and(|it| it.grammar.is_definite);
            keys(&one.clauses[..i]) == keys(&other.clauses[..j])
                || (i == 0 && stands_alone(b))
                || (j == 0 && stands_alone(a))
        };
        (contradict(a, b, &alignment) && has_same_topic()).then_some(alignment)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn class(one: &str, other: &str) -> Option<Class> {
        compare(one, other, None, &Options::default()).map(|verdict| verdict.class)
    }

    #[test]
    fn a_verdict_lists_shared_and_opposed_terms() {
        let verdict = compare("The port is 8080", "The port is 9090", None, &Options::default()).unwrap();
        assert_eq!(verdict.class, Class::Contradiction);
        assert_eq!((verdict.why.shared, verdict.why.opposed), (vec!["port".into()], vec!["`8080` / `9090`".into()]));
    }

    #[test]
    fn two_negations_cancel_out() {
        assert_eq!(class("The cache is enabled", "The cache is not disabled"), Some(Class::Duplicate));
        assert_eq!(class("The cache is enabled", "The cache is not enabled"), Some(Class::Contradiction));
    }

    #[test]
    fn claims_about_different_hosts_are_unrelated() {
        assert_eq!(class("web-01 is down", "web-02 is up"), None);
    }

    #[test]
    fn claims_about_subjects_with_different_labels_are_unrelated() {
        let gateway = |of: &str, is: &str| format!("The gateway of {of} is {is}");
        for other in ["rack B", "rack D", "rack 7", "rack B2", "zone A"] {
            assert_eq!(class(&gateway("rack A", "10.0.0.1"), &gateway(other, "10.0.0.9")), None, "{other}");
        }
        let same = class(&gateway("rack A", "10.0.0.1"), &gateway("rack A", "10.0.0.2"));
        assert_eq!(same, Some(Class::Contradiction));
        for (one, other) in [
            ("Host A runs version 5", "Host B runs version 6"),
            ("Zone B has 4 hosts", "Host B runs version 6"),
            ("Aisle 7 is closed", "Aisle 8 is closed"),
            ("Version 5 of the agent needs a key", "Version 6 of the agent needs no key"),
            ("Eve closed ticket 41", "Eve closed ticket 42"),
            ("Build 412 failed", "Build 413 failed"),
            ("The leader of rack A is Maria", "The leader of rack B is Tom"),
            ("The leader of the queue service is web-01", "The leader of the cache service is web-02"),
            ("Process B is stuck", "Process C is stuck"),
            ("Reactor 2 was shut down", "Reactor 3 was shut down"),
        ] {
            assert_eq!(class(one, other), None, "{one} / {other}");
        }
    }

    #[test]
    fn different_values_after_the_verb_are_a_contradiction() {
        for (one, other) in [
            ("Host A runs version 5", "Host A runs version 6"),
            ("The proxy uses port 80", "The proxy uses port 81"),
            ("The image uses Debian 12", "The image uses Debian 13"),
            ("Rack A is in zone B", "Rack A is in zone C"),
            ("The grade of the wheat is A", "The grade of the wheat is B"),
            ("Cell A7 is locked", "A7 is unlocked"),
            ("The leader of the queue is Maria", "The leader of the queue is Tom"),
            ("The owner of the queue is team A", "The owner of the queue is team B"),
        ] {
            assert_eq!(class(one, other), Some(Class::Contradiction), "{one} / {other}");
        }
    }

    #[test]
    fn facts_that_can_both_be_true_are_no_contradiction() {
        for (one, other) in [
            ("1. The cache is enabled", "3. The cache is disabled"),
            ("Shop phase 1 done", "Shop phase 2 done"),
            ("Shop version 1.2 adds search", "Shop version 1.3 adds search"),
            ("Shop status: Completed", "Shop priority: High"),
            ("Shop updated: 2025-01-01", "Shop updated: 2025-02-01"),
            ("Shop issue: 41", "Shop issue: 42"),
            ("The shop supports JSON", "The shop supports YAML"),
            ("The shop has a public API", "The shop has a private API"),
            ("The shop creates users", "The shop deletes users"),
            ("The shop works with Docker", "The shop works without Docker"),
            ("The timeout is 30 s", "The timeout is 60 s for uploads"),
            ("If the load is high, add a worker", "If the load is low, add a worker"),
            ("Tried the patch. The build fails", "Reverted it. The build passes"),
            ("Ada likes red", "Ada likes blue"),
            ("Ada is Italian", "Ada is Catholic"),
            ("Ada is interested in Python", "Ada is interested in Rust"),
            ("Ada owns Fido", "Ada owns Rex"),
            ("Ada ran 5 km", "Ada ran 10 km"),
            ("Ada lived in Rome", "Ada lives in Paris"),
            ("Ada has a meeting on Monday", "Ada has a meeting on Friday"),
            ("Ada does not live in Rome", "Ada does not live in Paris"),
            ("Ada drinks no coffee at night", "Ada drinks coffee"),
            ("Ada has been to Italy", "Ada has not been to Spain"),
            ("Ada will be in Japan", "Ada has never been to Japan"),
            ("Ada has not tried sailing", "Ada is considering trying sailing"),
        ] {
            assert_ne!(class(one, other), Some(Class::Contradiction), "{one} / {other}");
        }
    }

    #[test]
    fn two_values_for_one_place_are_a_contradiction() {
        for (one, other) in [
            ("Shop status: open", "Shop status: closed"),
            ("Shop priority: High", "Shop priority: Critical"),
            ("Ada lives in New York", "Ada lives in San Francisco"),
            ("Ada was born in 1990", "Ada was born in 1991"),
            ("Ada's birthday is on March 3", "Ada's birthday is on March 5"),
            ("Ada has 2 children", "Ada has 3 children"),
            ("Ada drinks no coffee", "Ada drinks coffee at work"),
        ] {
            assert_eq!(class(one, other), Some(Class::Contradiction), "{one} / {other}");
        }
    }

    #[test]
    fn similar_embeddings_mean_a_duplicate_only_if_the_words_agree() {
        let near =
            |one: &str, other: &str| compare(one, other, Some(0.97), &Options::default()).map(|verdict| verdict.class);
        assert_eq!(near("The box died", "Our machine has passed away"), Some(Class::Duplicate));
        for (one, other) in [
            ("It is the fifth highest peak", "It is the second highest peak"),
            ("It is the 5th highest peak", "It is the 2nd highest peak"),
            ("The fund buys gold", "The fund sells gold"),
            ("Swap is on", "Swap is off"),
            ("The pump is efficient", "The pump is efficient and quiet"),
            ("The tool reads the files", "The tool does not really understand the files"),
            ("It rains cats", "It snows dogs"),
        ] {
            assert_ne!(near(one, other), Some(Class::Duplicate), "{one} / {other}");
        }
        assert_eq!(near("The cache is enabled", "The cache is not enabled"), Some(Class::Contradiction));
    }

    proptest! {
        #[test]
        fn it_never_panics_and_scores_stay_within_bounds(one in "\\PC{0,120}", other in "\\PC{0,120}") {
            if let Some(verdict) = compare(&one, &other, None, &Options::default()) {
                prop_assert!((0.0..=1.0).contains(&verdict.score));
            }
        }

        #[test]
        fn a_text_of_known_words_is_a_duplicate_of_itself_and_the_order_of_two_does_not_matter(
            one in words(),
            other in words(),
        ) {
            let one = one.join(" ");
            let other = other.join(" ");
            prop_assert_eq!(class(&one, &one), Some(Class::Duplicate));
            prop_assert_eq!(class(&one, &other), class(&other, &one));
        }
    }

    /// Generates a selection of `WORDS`, in any order.
    fn words() -> impl Strategy<Value = Vec<&'static str>> {
        let words: Vec<&str> = WORDS.split(' ').collect();
        let some = 0..words.len();
        proptest::sample::subsequence(words, some).prop_shuffle()
    }

    const WORDS: &str = "the api is not stable unstable port 8080 9090 if never web-01 web-02 5 minutes , ; and in Frankfurt \
                         before faster than task 12 about at least %";
}
