//! Parses a statement for the comparison with others. It splits the text into clauses, and each clause into terms. A
//! term is a word stem, a name or a quantity.
//!
//! The terms before the verb are the subject of the clause. So `web-01 is down` says nothing about `web-02`. The word
//! before a term is its role.

use unicode_normalization::UnicodeNormalization;
use xxhash_rust::xxh3::xxh3_64;

use super::grammar::{GrammarContext, TermLink, split_list_number};
use super::lexicon::{WordClass, lexicon};
use super::quantity::{Quantity, QuantityBound};

/// These two limits bound the cost of comparing two texts. They allow one or two pages of text.
pub const CLAUSES_MAX: usize = 32;
pub const CLAUSE_TERMS_MAX: usize = 24;

/// Words that start a new clause after a comma. `but` needs no comma.
const OPENERS: [&str; 9] = ["and", "which", "so", "because", "while", "where", "then", "who", "or"];

/// Stands among the words of a clause for the end of a label.
const COLON: &str = ":";

/// A pronoun is the whole subject, so a verb follows it.
const PRONOUNS: [&str; 8] = ["it", "he", "she", "they", "we", "you", "i", "who"];

/// Terms leave these out, but they change the meaning: `C++` and `C#`, or `< 5` and `> 5`.
const SYMBOLS: &str = "<>≤≥≠+#$€£¥₹";

/// Where a word stands in a clause of natural language: in the subject, after a verb of state, or after another verb.
/// This helps to decide whether two clauses that differ in the word contradict each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClausePart {
    /// Before the verb.
    Subject,
    /// After a verb that allows one object at a time: `is in`, `runs on`.
    State,
    /// After any other verb.
    Action,
}

/// A meaningful word of a clause, such as a stem, a name or a quantity, with its grammatical context.
#[derive(Clone, Debug, PartialEq)]
pub struct Term {
    /// A hash of the stem or the quantity. Equal terms have equal keys. The index looks terms up by key.
    pub key: u64,
    pub stem: String,
    /// The original spelling, which is shown to users.
    pub spelling: String,
    pub quantity: Option<Quantity>,
    /// True for a term that identifies one thing among others: `Maria`, `web-03`, the B of `rack B`.
    pub is_name: bool,
    pub negated: bool,
    pub part: ClausePart,
    /// A hash of the word before the term, such as the `to` of `to the host`. It is 0 at the start of a clause.
    pub role: u64,
    /// The indexes of the lines that contain this term in the lexicon's list `opposite`.
    pub antonym_groups: &'static [usize],
    pub grammar: GrammarContext,
}

impl Term {
    pub fn is_in_class(&self, wanted: WordClass) -> bool {
        match wanted <= WordClass::Harmless {
            true => lexicon().is_in_class(&self.spelling.to_lowercase(), wanted),
            false => lexicon().is_in_class(&self.stem, wanted),
        }
    }
}

/// A text that was parsed into clauses of terms, so that it can be compared with another text.
#[derive(Clone, Debug, Default)]
pub struct ParsedText {
    pub clauses: Vec<Vec<Term>>,
    /// True if the text was too long to be read completely.
    pub clipped: bool,
    /// The number of the words `and` and `or`. One more of them usually adds a fact.
    pub conjunctions: usize,
    /// The `SYMBOLS` of the text, in their order.
    pub symbols: String,
    /// The `2.` of an item in a list.
    pub number: Option<String>,
}

impl ParsedText {
    pub fn parse(content: &str) -> Self {
        let folded: String = content.nfkc().map(plain).collect();
        // In a text written in capitals, a capital letter does not mark a name.
        let shouted = !folded.contains(char::is_lowercase);
        let mut reading = Self { symbols: folded.matches(|c: char| SYMBOLS.contains(c)).collect(), ..Self::default() };
        reading.number = split_list_number(&folded).map(|(number, _)| number.to_owned());
        for words in clauses(&folded) {
            if reading.clauses.len() == CLAUSES_MAX {
                reading.clipped = true;
                break;
            }
            reading.conjunctions += words.iter().filter(|word| ["and", "or"].contains(word)).count();
            let mut terms = ClauseParser::default().parse(&words, shouted);
            reading.clipped |= terms.len() > CLAUSE_TERMS_MAX;
            terms.truncate(CLAUSE_TERMS_MAX);
            reading.clauses.extend(Some(terms).filter(|terms| !terms.is_empty()));
        }
        reading
    }

    pub fn terms(&self) -> impl Iterator<Item = &Term> {
        self.clauses.iter().flatten()
    }
}

/// Replaces typographic quotes and dashes by plain ones.
fn plain(c: char) -> char {
    match c {
        '\u{2018}' | '\u{2019}' => '\'',
        '\u{2010}'..='\u{2015}' | '\u{2212}' => '-',
        other => other,
    }
}

/// Splits at line ends, at sentence ends and at semicolons. Also splits at a comma before one of the `OPENERS`.
fn clauses(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().flat_map(|line| {
        let mut clauses = Vec::new();
        let mut clause = Vec::new();
        let mut before = "";
        for chunk in line.split_whitespace() {
            let word = trim(chunk);
            let opens = word == "but" || (before.ends_with(',') && OPENERS.contains(&word));
            if opens || before.ends_with(['.', '!', '?', ';']) {
                clauses.push(std::mem::take(&mut clause));
            }
            clause.extend(parts(word));
            clause.extend(chunk.trim_end_matches('*').ends_with([':', '=']).then_some(COLON));
            before = chunk;
        }
        clauses.push(clause);
        clauses
    })
}

/// Removes the punctuation around a word, but not the sign of a number.
fn trim(chunk: &str) -> &str {
    let is_punctuation = |c: char| !c.is_alphanumeric() && c != '%';
    let chunk = chunk.trim_end_matches(is_punctuation);
    let word = chunk.trim_start_matches(is_punctuation);
    let start = chunk.len() - word.len();
    let is_negative = chunk[..start].ends_with('-') && word.starts_with(|c: char| c.is_ascii_digit());
    &chunk[start - usize::from(is_negative)..]
}

/// Splits compound words such as `hash-chained` and `32-core`. Does not split `web-03`, `host-b` or `10.0.0.1`.
fn parts(word: &str) -> impl Iterator<Item = &str> {
    let (first, last) = word.rsplit_once('-').unwrap_or((word, ""));
    let has_digit = |part: &str| part.contains(|c: char| c.is_ascii_digit());
    let counts = !last.is_empty() && first.bytes().all(|byte| byte.is_ascii_digit()) && !has_digit(last);
    let whole = (has_digit(word) && !counts) || last.chars().count() == 1;
    word.split(move |c| !whole && matches!(c, '-' | '/' | '_' | '.')).filter(|part| !part.is_empty())
}

/// Parses one clause of a statement into *terms*: the word stems, names and quantities by which statements are
/// compared. It holds the terms so far, and what applies to the next one, such as a negation or `at least`.
#[derive(Default)]
struct ClauseParser {
    terms: Vec<Term>,
    verb: Option<ClausePart>,
    negated: bool,
    bound: Option<QuantityBound>,
    role: u64,
    grammar: GrammarContext,
}

impl ClauseParser {
    fn parse(mut self, words: &[&str], shouted: bool) -> Vec<Term> {
        let marked = lexicon().replace_phrases(words);
        let mut words = Vec::new();
        let mut colons = Vec::new();
        for word in marked {
            if word.0 == COLON { colons.push(words.len()) } else { words.push(word) }
        }
        let mut at = 0;
        let mut labels = Vec::new();
        while let Some((word, shown)) = words.get(at) {
            let proper = at > 0 && !shouted && is_proper(shown);
            let next = words.get(at + 1).map(|(next, _)| next.as_str());
            if at > 0 && !is_proper(words[at - 1].1) && is_label(&words[at - 1].0, word, next) {
                labels.push(self.terms.len());
            }
            if colons.binary_search(&at).is_ok() {
                self.grammar.link = TermLink::Colon;
            }
            self.grammar.on_word(word, at == 0);
            at += 1 + self.take(word, shown, proper, next);
            self.role = lexicon().role(word).unwrap_or(self.role);
        }
        // A negator at the end of a clause applies to the term before it.
        if let Some(last) = self.terms.last_mut() {
            last.negated ^= self.negated;
        }
        if self.verb.is_none() {
            // Without a known verb, the subject is the first word and the names after it.
            let names = self.terms.iter().skip(1).take_while(|term| term.is_name || term.quantity.is_some()).count();
            self.terms.iter_mut().skip(1 + names).for_each(|term| term.part = ClausePart::Action);
        }
        for (_, term) in self.terms.iter_mut().enumerate().filter(|(at, _)| labels.contains(at)) {
            term.is_name |= term.part == ClausePart::Action;
        }
        self.terms
    }

    /// Reads a word. Returns the number of extra words that were consumed, such as the unit after a number.
    fn take(&mut self, word: &str, shown: &str, proper: bool, next: Option<&str>) -> usize {
        let known = lexicon();
        // The first term is never a verb. For example, `build` is a noun in `the build failed`.
        if self.terms.is_empty() && self.verb.is_none() {
            self.verb = PRONOUNS.contains(&word).then_some(ClausePart::Action);
        } else if self.verb != Some(ClausePart::State) {
            self.verb = known.part_after_verb(word).or(self.verb);
        }
        if known.is_negator(word) || QuantityBound::of(word).is_some() || (known.is_stop_word(word) && !proper) {
            self.grammar.on_function_word(word);
        }
        if known.is_negator(word) {
            self.negated = !self.negated;
            return 0;
        }
        if let Some(bound) = QuantityBound::of(word) {
            self.bound = Some(bound);
            return 0;
        }
        if known.is_stop_word(word) && !proper { 0 } else { self.push(word, shown, proper, next) }
    }

    fn push(&mut self, word: &str, shown: &str, proper: bool, next: Option<&str>) -> usize {
        let known = lexicon();
        let (quantity, taken) = Quantity::parse(word, next, proper).unzip();
        let quantity = quantity.map(|quantity| quantity.bounded(self.bound.take()));
        let stem = quantity.as_ref().map_or_else(|| known.stem(word), Quantity::text);
        self.terms.push(Term {
            key: xxh3_64(stem.as_bytes()),
            antonym_groups: known.antonym_groups(&stem),
            stem,
            spelling: shown.to_owned(),
            is_name: proper || quantity.as_ref().is_some_and(Quantity::is_name),
            quantity,
            negated: std::mem::take(&mut self.negated),
            part: self.verb.unwrap_or(ClausePart::Subject),
            role: self.role,
            grammar: self.grammar.take_for_term(word),
        });
        taken.unwrap_or(0)
    }
}

/// True for the number in `closed ticket 41`: it names a thing. False for `port 80`, `costs 41` and `41 tickets`.
fn is_label(before: &str, word: &str, next: Option<&str>) -> bool {
    let known = lexicon();
    let is_verb = || known.part_after_verb(before).is_some() || before.ends_with('s') || before.ends_with("ed");
    word.bytes().all(|byte| byte.is_ascii_digit())
        && next.is_none_or(|next| known.is_stop_word(next))
        && !(known.is_stop_word(before) || known.is_negator(before) || QuantityBound::of(before).is_some())
        && !(is_verb() || known.is_property(before))
}

/// True for `Maria`, or the B of `rack B`. `I` and `DNS` are not names.
fn is_proper(word: &str) -> bool {
    let mut letters = word.strip_suffix("'s").unwrap_or(word).chars();
    word != "I" && letters.next().is_some_and(char::is_uppercase) && letters.all(char::is_lowercase)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Compares the terms of `content` with `expected`, in their original spelling. `!` marks a negated term. `|` ends
    /// the subject, and `;` ends a clause.
    fn check(content: &str, expected: &str) {
        let clause = |terms: &Vec<Term>| {
            let subject = terms.iter().filter(|term| term.part == ClausePart::Subject).count();
            let shown = terms.iter().map(|term| if term.negated { "!" } else { "" }.to_owned() + &term.spelling);
            let shown: Vec<String> = shown.collect();
            format!("{} | {}", shown[..subject].join(" "), shown[subject..].join(" "))
        };
        let clauses: Vec<String> = ParsedText::parse(content).clauses.iter().map(clause).collect();
        assert_eq!(clauses.join("; "), expected);
    }

    #[test]
    fn a_clause_is_cut_at_its_verb() {
        check("The latency of web-01 is high", "latency web-01 | high");
        check("Task 12 exploded on Monday", "Task 12 | exploded Monday");
        check("The build failed", "build | failed");
    }

    #[test]
    fn sentences_and_joined_clauses_are_cut_apart_and_names_are_not() {
        check("It runs 1.4.2 on web-03. Then; stop!", " | runs 1.4.2 web-03; stop | ");
        check("Redis is a cache, but Postgres isn\u{2019}t.", "Redis | cache; !Postgres | ");
        check("hash-chained 32-core host-b", "hash | chained 32 core host-b");
        check("  \n \u{3000} ...", "");
    }

    #[test]
    fn a_negation_applies_to_the_next_term() {
        check("No lock can be taken", "!lock | ");
        check("The disk is neither full nor slow", "disk | !full !slow");
        check("It is no longer supported", " | !supported");
    }

    #[test]
    fn a_capital_inside_a_sentence_marks_a_name() {
        let names = |content: &str| {
            let reading = ParsedText::parse(content);
            let names = reading.terms().filter(|term| term.is_name).map(|term| term.spelling.as_str());
            names.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names("Ask Maria about the DNS of rack B, cell C4 and host-a"), "Maria B C4 host-a");
        assert_eq!(names("A host has 5 GB if I see it at 10:15"), "");
        assert_eq!(names("GIVE HOST A NEW DISK"), "");
    }

    #[test]
    fn a_long_text_is_read_up_to_its_bounds() {
        let reading = ParsedText::parse(&"word ".repeat(10_000));
        assert!(reading.clipped && reading.clauses[0].len() == CLAUSE_TERMS_MAX);
        let reading = ParsedText::parse(&"a word. ".repeat(100));
        assert!(reading.clipped && reading.clauses.len() == CLAUSES_MAX);
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(content in "\\PC{0,200}") {
            let _ = ParsedText::parse(&content);
        }
    }
}
