//! Decides whether two clauses of natural language contradict each other, which means that they cannot both be true.
//!
//! Most facts that differ in one word are both true: `likes red` and `likes blue`, or `step 1 done` and `step 2 done`.
//! So a difference counts only in one of the known forms below. In doubt, there is no contradiction.

use super::align::ClauseAlignment;
use super::grammar::{Mood, TermLink};
use super::lexicon::{WordClass, lexicon};
use super::text::{ClausePart, Term};

/// One of two clauses that may contradict each other, split at the one term in which they differ.
#[derive(Clone, Copy)]
struct SplitClause<'a> {
    before: &'a [Term],
    term: &'a Term,
    after: &'a [Term],
    /// The terms that the other clause lacks.
    unpaired: &'a [&'a Term],
}

/// True if the clauses make the same claim about the same thing, except for one difference that excludes the other.
pub fn contradict(one: &[Term], other: &[Term], alignment: &ClauseAlignment<'_>) -> bool {
    let [(a, b)] = alignment.differ[..] else { return false };
    let (Some(a), Some(b)) =
        (SplitClause::of(one, a, &alignment.only_one), SplitClause::of(other, b, &alignment.only_other))
    else {
        return false;
    };
    let mood = a.term.grammar.mood;
    if alignment.same.is_empty() || mood != b.term.grammar.mood || mood == Mood::Unsure || alignment.changes_roles() {
        return false;
    }
    match (a.term.negated, b.term.negated) {
        (true, false) => denies(a, b),
        (false, true) => denies(b, a),
        _ => {
            let is_plain = |side: SplitClause<'_>| side.adds_nothing() && !side.terms().any(|it| it.negated);
            is_plain(a) && is_plain(b) && mood != Mood::Possible && exclude_each_other(a, b)
        }
    }
}

/// `drinks no coffee` denies `drinks black coffee at work`. But `drinks no coffee at night` does not deny `drinks
/// coffee`, and `has not tried it` does not deny `considers trying it`.
fn denies(denial: SplitClause<'_>, claim: SplitClause<'_>) -> bool {
    // If the denial ends with its negated word, the claim may use that word otherwise: `not tested`, `test data`.
    let only_narrows = |it: &Term| {
        let is_detail =
            it.grammar.link == TermLink::Other || it.is_in_class(WordClass::Narrowing) || it.spelling.ends_with("ly");
        is_detail || !denial.after.is_empty()
    };
    let has_same_start = !claim.before.is_empty() && !claim.before.iter().any(|it| claim.is_unpaired(it));
    let tail = claim.after.iter().rev().take_while(|it| claim.is_unpaired(it)).last();
    denial.term.key == claim.term.key
        && denial.term.grammar.preposition == claim.term.grammar.preposition
        && denial.adds_nothing()
        && (denial.before.is_empty() || has_same_start)
        && tail.is_none_or(only_narrows)
        && !claim.unpaired.iter().any(|it| it.negated)
}

fn exclude_each_other(a: SplitClause<'_>, b: SplitClause<'_>) -> bool {
    if !a.is_value() && !b.is_value() {
        return a.is_verdict() && b.is_verdict();
    }
    // `node-6 is the leader` has its value in the subject.
    let fits =
        |a: SplitClause<'_>, b: SplitClause<'_>| a.is_only_value() && (b.is_only_value() || b.is_subject_of_copula());
    a.term.grammar.preposition == b.term.grammar.preposition && (fits(a, b) || fits(b, a))
}

impl<'a> SplitClause<'a> {
    fn of(clause: &'a [Term], term: &'a Term, unpaired: &'a [&'a Term]) -> Option<Self> {
        let at = clause.iter().position(|it| std::ptr::eq(it, term))?;
        Some(Self { before: &clause[..at], term, after: &clause[at + 1..], unpaired })
    }

    fn terms(self) -> impl Iterator<Item = &'a Term> {
        self.before.iter().chain([self.term]).chain(self.after)
    }

    fn is_unpaired(self, term: &Term) -> bool {
        // The first word of `node n7` only says what kind of thing the name is.
        let is_kind = matches!(self.before, [first, name, ..] if std::ptr::eq(first, term)
            && name.grammar.link == TermLink::Adjacent
            && name.quantity.as_ref().is_some_and(|it| it.is_name()));
        self.unpaired.iter().any(|it| std::ptr::eq(*it, term)) && !term.is_in_class(WordClass::Harmless) && !is_kind
    }

    /// The terms after the value. The `York` of `New York` is a part of the value.
    fn rest(self) -> &'a [Term] {
        let continues = |it: &&Term| self.term.is_name && it.is_name && it.grammar.link == TermLink::Adjacent;
        &self.after[self.after.iter().take_while(continues).count()..]
    }

    fn adds_nothing(self) -> bool {
        !self.before.iter().chain(self.rest()).any(|it| self.is_unpaired(it))
    }

    fn follows(self, wanted: WordClass) -> bool {
        self.before.last().is_some_and(|it| it.is_in_class(wanted))
    }

    fn is_in_subject(self) -> bool {
        self.before.is_empty() || self.after.iter().any(|it| it.grammar.link == TermLink::Copula)
    }

    fn is_subject_of_copula(self) -> bool {
        self.before.is_empty() && self.after.first().is_some_and(|it| it.grammar.link == TermLink::Copula)
    }

    /// A name, a number, or one of a set such as the colours. Other terms differ because they are opposites.
    fn is_value(self) -> bool {
        let is_opposite = !self.term.antonym_groups.is_empty() && !lexicon().is_choice(self.term);
        self.term.quantity.is_some() || lexicon().is_choice(self.term) || (self.term.is_name && !is_opposite)
    }

    /// True if the opposite is what the clause claims: `is public`, or `allows X`. False in `has a public API`.
    fn is_verdict(self) -> bool {
        let grammar = self.term.grammar;
        let is_now = grammar.mood != Mood::Past;
        let is_event = self.term.spelling.ends_with("ed");
        let is_claim = match grammar.link {
            TermLink::Copula => (is_now || self.has_one_subject() && !is_event) && grammar.preposition.is_none(),
            TermLink::Colon => self.after.is_empty() && (self.follows(WordClass::Single) || !self.is_plain_verb()),
            _ => {
                is_now
                    && (self.term.is_in_class(WordClass::Manner)
                        || (self.term.is_in_class(WordClass::Order) && self.follows_state_verb()))
            }
        };
        let is_adjective = !is_now && self.after.first().is_some_and(|it| it.grammar.link == TermLink::Adjacent);
        let is_stance = self.term.is_in_class(WordClass::Stance) && grammar.preposition.is_none() && !is_adjective;
        !self.is_in_subject() && (is_claim || is_stance)
    }

    /// True for `the train`, unlike `trains` or `Ada`, who can do a thing many times.
    fn has_one_subject(self) -> bool {
        self.before.first().is_some_and(|it| it.grammar.is_definite)
    }

    fn is_plain_verb(self) -> bool {
        lexicon().part_after_verb(&self.term.spelling.to_lowercase()).is_some() && !self.term.spelling.ends_with("ed")
    }

    fn follows_state_verb(self) -> bool {
        self.before.iter().filter(|it| it.part == ClausePart::State).count() == 1
    }

    /// True if the subject can have only one such value at a time: `lives in Rome`, but not `is interested in Rome`.
    fn is_only_value(self) -> bool {
        let Term { grammar, quantity, .. } = self.term;
        let mentions = |wanted| self.before.iter().any(|it| it.is_in_class(wanted));
        if let [before @ .., month] = self.before
            && month.is_in_class(WordClass::Time)
            && grammar.link == TermLink::Adjacent
        {
            return Self { before, term: month, ..self }.is_only_value();
        }
        if self.is_in_subject() || mentions(WordClass::Several) || grammar.link == TermLink::Article {
            return false;
        }
        if grammar.mood == Mood::Past && grammar.link != TermLink::Colon {
            return self.follows(WordClass::Once) || (grammar.link == TermLink::Copula && mentions(WordClass::Single));
        }
        if self.is_time() {
            let is_schedule = quantity.is_some() && self.has_one_subject() && self.before.len() == 2;
            return grammar.link == TermLink::Copula
                || is_schedule
                || self.follows(WordClass::Once)
                || self.follows(WordClass::Single);
        }
        match quantity {
            Some(quantity) if !quantity.is_name() => self.is_amount(quantity.has_unit()),
            _ => self.rest().is_empty() && self.is_only_name(),
        }
    }

    fn is_time(self) -> bool {
        let is_year = self.term.grammar.preposition.is_some() && matches!(self.term.spelling.parse(), Ok(1000..2200));
        is_year || self.term.is_in_class(WordClass::Time) || self.term.quantity.as_ref().is_some_and(|it| it.is_time())
    }

    /// False for the number in `phase 2 is done`, which names a thing.
    fn is_amount(self, has_unit: bool) -> bool {
        let Some(last) = self.before.last() else { return false };
        let is_verb_or_plural = last.spelling.ends_with('s') && !last.is_name;
        let is_version = last.is_name && self.before.iter().any(|it| it.is_in_class(WordClass::Using));
        let ends_phrase = self.after.first().is_none_or(|it| it.grammar.preposition.is_some());
        !matches!(self.term.grammar.link, TermLink::Adjacent | TermLink::Colon)
            || has_unit
            || is_verb_or_plural
            || (ends_phrase && (is_version || last.is_in_class(WordClass::Single)))
    }

    fn is_only_name(self) -> bool {
        let Term { grammar, quantity, part, .. } = self.term;
        let is_place = grammar.preposition.is_some_and(|it| lexicon().is_place(it));
        // `Ada is Italian` does not exclude `Ada is Catholic`.
        let is_identity = grammar.preposition.is_none() && (grammar.is_definite || !self.term.is_name);
        // `zone B` is one name, and `runs on host-a` names one of a series.
        let is_of_series = quantity.is_some() && *part == ClausePart::State && !self.has_passive();
        // `owns Rex` and `the owner of Rex` name a possession, and not the owner.
        let is_possession = grammar.link == TermLink::Adjacent || grammar.preposition == lexicon().role("of");
        (self.follows(WordClass::Single) && !is_possession)
            || (self.follows(WordClass::Once) && grammar.preposition.is_some())
            || (grammar.link == TermLink::Copula && (is_place || is_identity))
            || is_of_series
    }

    /// True for `is used by host-a`.
    fn has_passive(self) -> bool {
        let is_participle = |it: &Term| it.grammar.link == TermLink::Copula && !it.spelling.ends_with("ing");
        self.before.last().is_some_and(is_participle) && self.term.grammar.preposition.is_some()
    }
}
