//! The dictionary with which statements are compared: English stop words, synonyms, opposites, negators and units. It
//! is read from `lexicon.toml`, so to add a word, edit that file.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use rust_stemmers::{Algorithm, Stemmer};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64;

use super::text::{ClausePart, Term};

static LEXICON: LazyLock<Lexicon> = LazyLock::new(|| {
    // A test checks that this embedded file parses. If parsing fails anyway, texts are still compared by their stems.
    toml::from_str(include_str!("lexicon.toml")).map_or_else(|_| Lexicon::default(), Lexicon::of)
});

/// The parsed file `lexicon.toml`: the lists of English stop words, synonyms, opposites and units with which statements
/// are compared. The file explains each list.
#[derive(Deserialize)]
struct LexiconFile {
    stop: String,
    fillers: String,
    contrasts: Vec<(String, String)>,
    orders: String,
    places: String,
    negators: String,
    properties: String,
    states: String,
    verbs: String,
    phrases: Vec<(String, String)>,
    same: Vec<String>,
    opposite: Vec<String>,
    choices: Vec<String>,
    traits: BTreeMap<WordClass, String>,
    units: BTreeMap<String, BTreeMap<String, f64>>,
}

/// A class of words that matters in the search for contradictions, such as the forms of `to be` or the words that mark
/// the future. The order of the variants matters: up to `Harmless`, only the exact form in `lexicon.toml` has the
/// trait, and the later traits apply to all words with the same stem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WordClass {
    Copula,
    Past,
    Future,
    Possible,
    /// The claim after this word does not always hold.
    Unsure,
    Definite,
    Preposition,
    /// This verb goes with many values: `supports`.
    Several,
    /// Like a preposition, it starts a detail: `between`, `today`.
    Narrowing,
    /// The word does not change a claim.
    Harmless,
    /// A thing has one such value at a time: `status`, `lives`.
    Single,
    /// This happens to a thing once: `born`.
    Once,
    /// This verb excludes its opposite, unlike `creates` and `deletes`.
    Stance,
    Manner,
    Order,
    /// After this verb, the number in `Debian 12` is a version.
    Using,
    Time,
}

/// The word lists of `lexicon.toml`, such as synonyms, opposites and units, as hash tables. Use the tables only for
/// lookups. Never iterate over them, because results must not depend on the order of a hash table.
#[derive(Debug, Default)]
pub struct Lexicon {
    stop: FxHashSet<String>,
    fillers: FxHashSet<String>,
    /// `contrasts`, `orders` and `places` hold their words as hashes: see [`Lexicon::role`].
    contrasts: Vec<[Vec<u64>; 2]>,
    orders: Vec<u64>,
    places: Vec<u64>,
    negators: FxHashSet<String>,
    properties: FxHashSet<String>,
    unit_sizes: FxHashMap<String, (String, f64)>,
    /// Phrases of several words, and their replacements.
    phrases: Vec<(Vec<String>, Vec<String>)>,
    /// The keys of `same`, `verbs` and `opposites` are stems.
    same: FxHashMap<String, String>,
    verbs: FxHashMap<String, ClausePart>,
    opposites: FxHashMap<String, Vec<usize>>,
    /// From this index on, the lines in `opposites` are those of `choices`.
    first_choice: usize,
    word_classes: FxHashMap<String, Vec<WordClass>>,
}

pub fn lexicon() -> &'static Lexicon {
    &LEXICON
}

fn words<T: FromIterator<String>>(line: &str) -> T {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Only plain English words have a stem. Other words stay unchanged.
pub fn stem(word: &str) -> String {
    let word = word.strip_suffix("'s").unwrap_or(word);
    if word.len() < 3 || !word.bytes().all(|byte| byte.is_ascii_lowercase()) {
        return word.to_owned();
    }
    Stemmer::create(Algorithm::English).stem(word).into_owned()
}

impl Lexicon {
    fn of(file: LexiconFile) -> Self {
        let mut lexicon = Self {
            stop: words(&file.stop),
            fillers: words(&file.fillers),
            negators: words(&file.negators),
            properties: words(&file.properties),
            phrases: file.phrases.iter().map(|(phrase, stands)| (words(phrase), words(stands))).collect(),
            first_choice: file.opposite.len(),
            ..Self::default()
        };
        for line in &file.same {
            let mut stems = line.split(' ').map(stem);
            let head = stems.next().unwrap_or_default();
            lexicon.same.extend(stems.filter(|stem| *stem != head).map(|stem| (stem, head.clone())));
        }
        for (verbs, part) in [(&file.verbs, ClausePart::Action), (&file.states, ClausePart::State)] {
            let stems: Vec<String> = verbs.split_whitespace().map(|word| lexicon.stem(word)).collect();
            lexicon.verbs.extend(stems.into_iter().map(|stem| (stem, part)));
        }
        for (at, line) in file.opposite.iter().chain(&file.choices).enumerate() {
            for word in line.split(' ') {
                lexicon.opposites.entry(lexicon.stem(word)).or_default().push(at);
            }
        }
        for (of, line) in &file.traits {
            for word in line.split_whitespace() {
                let word = if *of <= WordClass::Harmless { word.to_owned() } else { lexicon.stem(word) };
                lexicon.word_classes.entry(word).or_default().push(*of);
            }
        }
        for (kind, units) in &file.units {
            lexicon.unit_sizes.extend(units.iter().map(|(unit, size)| (unit.clone(), (kind.clone(), *size))));
        }
        let roles = |line: &str| line.split(' ').filter_map(|word| lexicon.role(word)).collect::<Vec<_>>();
        let contrasts = file.contrasts.iter().map(|(one, other)| [roles(one), roles(other)]).collect();
        let orders = roles(&file.orders);
        let places = roles(&file.places);
        Self { contrasts, orders, places, ..lexicon }
    }

    /// The role that a word gives to the next term, as a hash.
    pub fn role(&self, word: &str) -> Option<u64> {
        (!self.fillers.contains(word)).then(|| xxh3_64(word.as_bytes()))
    }

    pub fn are_contrasting(&self, one: u64, other: u64) -> bool {
        let fits = |first: &[u64], second: &[u64]| first.contains(&one) && second.contains(&other);
        self.contrasts.iter().any(|[first, second]| fits(first, second) || fits(second, first))
    }

    pub fn is_order(&self, role: u64) -> bool {
        self.orders.contains(&role)
    }

    pub fn is_place(&self, role: u64) -> bool {
        self.places.contains(&role)
    }

    /// `word` is in lower case, or a stem: see [`WordClass`].
    pub fn is_in_class(&self, word: &str, wanted: WordClass) -> bool {
        self.word_classes.get(word).is_some_and(|traits| traits.contains(&wanted))
    }

    /// True if the term is only in the list `choices`, and has no opposite.
    pub fn is_choice(&self, term: &Term) -> bool {
        term.antonym_groups.first().is_some_and(|line| *line >= self.first_choice)
    }

    /// The form in which a word is compared: its stem, or the stem of its synonym.
    pub fn stem(&self, word: &str) -> String {
        let stem = stem(word);
        self.same.get(&stem).cloned().unwrap_or(stem)
    }

    pub fn is_stop_word(&self, word: &str) -> bool {
        self.stop.contains(word)
    }

    pub fn is_property(&self, word: &str) -> bool {
        self.properties.contains(word)
    }

    pub fn is_negator(&self, word: &str) -> bool {
        self.negators.contains(word) || word.ends_with("n't")
    }

    /// If `word` is a known verb, returns the `ClausePart` for the terms after the verb.
    pub fn part_after_verb(&self, word: &str) -> Option<ClausePart> {
        self.verbs.get(&self.stem(word)).copied()
    }

    /// Returns the indexes of the lines in the list `opposite` that contain this stem.
    pub fn antonym_groups(&self, stem: &str) -> &[usize] {
        self.opposites.get(stem).map_or(&[], Vec::as_slice)
    }

    /// The kind and the size of a unit. Plurals are accepted.
    pub fn unit(&self, word: &str) -> Option<(&str, f64)> {
        let singular = || self.unit_sizes.get(word.strip_suffix('s').filter(|word| word.len() > 1)?);
        self.unit_sizes.get(word).or_else(singular).map(|(kind, size)| (kind.as_str(), *size))
    }

    /// Replaces known phrases. Returns each word as a pair: its lower-case form and its original spelling.
    pub fn replace_phrases<'a>(&'a self, spelled: &[&'a str]) -> Vec<(String, &'a str)> {
        let lower: Vec<String> = spelled.iter().map(|word| word.to_lowercase()).collect();
        let mut replaced = Vec::new();
        let mut at = 0;
        while at < lower.len() {
            let found = self.phrases.iter().find(|(phrase, _)| lower[at..].starts_with(phrase));
            match found {
                Some((_, stands)) => replaced.extend(stands.iter().map(|word| (word.clone(), word.as_str()))),
                None => replaced.push((lower[at].clone(), spelled[at])),
            }
            at += found.map_or(1, |(phrase, _)| phrase.len());
        }
        replaced
    }
}

/// True if the two terms exclude each other. Either both are in the same line of `opposite`, or they differ only by a
/// negating prefix such as `un`.
pub fn are_opposite(one: &Term, other: &Term) -> bool {
    let negates = |long: &str, short: &str| {
        let prefix = long.strip_suffix(short).filter(|_| short.len() >= 4);
        prefix.is_some_and(|prefix| ["un", "in", "im", "ir", "non", "dis", "a"].contains(&prefix))
    };
    let in_one_line = one.antonym_groups.iter().any(|line| other.antonym_groups.contains(line));
    one.key != other.key && (in_one_line || negates(&one.stem, &other.stem) || negates(&other.stem, &one.stem))
}

#[cfg(test)]
mod tests {
    use super::super::text::ParsedText;
    use super::*;

    #[test]
    fn the_file_parses_and_forms_of_a_word_share_a_stem() {
        toml::from_str::<LexiconFile>(include_str!("lexicon.toml")).unwrap();
        let same = |a: &str, b: &str| lexicon().stem(a) == lexicon().stem(b);
        assert!(same("restarting", "reboots") && same("servers", "host") && same("queues", "queue"));
        assert!(!same("queue", "host") && !same("universal", "host"));
    }

    #[test]
    fn opposites_come_from_the_table_and_from_prefixes() {
        let opposed = |a: &str, b: &str| {
            let reading = ParsedText::parse(&format!("{a} {b}"));
            are_opposite(&reading.clauses[0][0], &reading.clauses[0][1])
        };
        assert!(opposed("enabled", "disabling") && opposed("increases", "decrease") && opposed("monday", "friday"));
        assert!(opposed("supported", "unsupported") && opposed("reversible", "irreversible"));
        assert!(!opposed("fast", "quick") && !opposed("host", "port"));
    }

    #[test]
    fn a_phrase_stands_for_a_word() {
        let replaced = |words: &[&str]| {
            let replaced = lexicon().replace_phrases(words);
            replaced.into_iter().map(|(word, _)| word).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(replaced(&["No", "longer", "runs"]), "not runs");
        assert_eq!(replaced(&["no", "long"]), "no long");
    }

    #[test]
    fn units_are_known_in_the_plural() {
        assert_eq!(lexicon().unit("minutes"), lexicon().unit("min"));
        assert!(lexicon().unit("s").is_some() && lexicon().unit("hosts").is_none());
    }
}
