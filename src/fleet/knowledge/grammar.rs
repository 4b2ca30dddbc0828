//! Extracts a little English grammar from the function words before a term, such as `is`, `the` or `might`: the tense
//! or mood, the preposition, and how the term is tied to the previous one. Only the search for contradictions needs
//! this.

use super::lexicon::{WordClass, lexicon};

/// The grammatical tie between a term of a clause and the term before it, such as a form of `to be` or a colon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TermLink {
    /// No word stands between them.
    #[default]
    Adjacent,
    /// A form of `to be`.
    Copula,
    /// The term follows a label, as in `Status: done`.
    Colon,
    /// `a` or `an`: the term describes one of several things.
    Article,
    Other,
}

/// The tense or modality of a claim. Two claims contradict each other only if they have the same mood, so `was down`
/// does not contradict `is up`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mood {
    #[default]
    Present,
    Past,
    Future,
    /// After `can`.
    Possible,
    /// After a word such as `if`, `might` or `sometimes`.
    Unsure,
}

/// The grammatical context of one term, collected from the words before it in its clause: the mood, the preposition,
/// and the tie to the previous term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GrammarContext {
    pub link: TermLink,
    pub mood: Mood,
    /// The [role](super::lexicon::Lexicon::role) of the preposition before the term.
    pub preposition: Option<u64>,
    /// True after a word such as `the` or `Ada's`.
    pub is_definite: bool,
    has_copula: bool,
}

impl GrammarContext {
    /// Reads a word in lower case. Call this before the word becomes a term.
    pub fn on_word(&mut self, word: &str, is_first: bool) {
        let is = |wanted| lexicon().is_in_class(word, wanted);
        let is_participle = word.len() > 4 && word.ends_with("ed") && !word.ends_with("eed");
        self.has_copula |= is(WordClass::Copula);
        self.is_definite |= is(WordClass::Definite) || word.ends_with("'s");
        self.mood = match self.mood {
            _ if is(WordClass::Unsure) => Mood::Unsure,
            Mood::Unsure => Mood::Unsure,
            _ if is(WordClass::Possible) => Mood::Possible,
            _ if is(WordClass::Future) => Mood::Future,
            mood @ (Mood::Possible | Mood::Future) => mood,
            _ if is(WordClass::Past) && (is(WordClass::Copula) || !self.has_copula) => Mood::Past,
            // The participle of `the shared disk is full` was an adjective.
            _ if is(WordClass::Copula) && word != "been" => Mood::Present,
            _ if is_participle && !self.has_copula && !is_first && self.link != TermLink::Colon => Mood::Past,
            mood => mood,
        };
    }

    /// Reads a word that makes no term.
    pub fn on_function_word(&mut self, word: &str) {
        let is = |wanted| lexicon().is_in_class(word, wanted);
        self.preposition = lexicon().role(word).filter(|_| is(WordClass::Preposition)).or(self.preposition);
        self.link = match self.link {
            _ if is(WordClass::Copula) => TermLink::Copula,
            TermLink::Adjacent | TermLink::Other if ["a", "an"].contains(&word) => TermLink::Article,
            TermLink::Adjacent => TermLink::Other,
            link => link,
        };
    }

    /// Returns the context of a new term, and resets the link and the preposition for the next one.
    pub fn take_for_term(&mut self, word: &str) -> Self {
        let taken = *self;
        // `is currently down` means `is down`.
        if !lexicon().is_in_class(word, WordClass::Harmless) {
            self.link = TermLink::Adjacent;
            self.preposition = None;
        }
        taken
    }
}

/// Splits `2. Start it` into the number of a list's item and the rest.
pub fn split_list_number(text: &str) -> Option<(&str, &str)> {
    let (number, rest) = text.trim_start().split_once(' ')?;
    let digits = number.strip_suffix(['.', ')', ':', ']'])?.trim_start_matches(['(', '[', '#']);
    let is_letter = digits.len() == 1 && digits.bytes().all(|it| it.is_ascii_alphabetic());
    let is_number = !digits.is_empty() && digits.bytes().all(|it| it.is_ascii_digit() || it == b'.');
    (is_letter || is_number).then_some((number, rest))
}
