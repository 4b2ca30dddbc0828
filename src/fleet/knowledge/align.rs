//! Compares two clauses of natural language term by term, to find duplicates and contradictions among statements. A
//! *term* is a word stem, a name or a quantity. The result lists the common terms, the terms that exclude each other,
//! and the terms that only one clause has.

use super::lexicon::{are_opposite, lexicon};
use super::text::{ClausePart, Term};

type Pairs<'a> = Vec<(&'a Term, &'a Term)>;

/// The result of matching the terms (word stems, names and quantities) of two clauses of natural language: equal pairs,
/// opposed pairs, and terms without a partner. It shows whether one statement repeats or contradicts another.
#[derive(Debug)]
pub struct ClauseAlignment<'a> {
    pub same: Pairs<'a>,
    /// Pairs that exclude each other: antonyms, different values, different names, or a word and its negation.
    pub differ: Pairs<'a>,
    pub only_one: Vec<&'a Term>,
    pub only_other: Vec<&'a Term>,
}

impl<'a> ClauseAlignment<'a> {
    /// Puts the terms into pairs. Each term is in at most one pair. Equal terms are paired first. Among several
    /// possible pairs, the one with the lowest sum of positions wins. Two pairs that share a term never have the same
    /// sum, so the order of the clauses does not matter.
    pub fn of(one: impl IntoIterator<Item = &'a Term>, other: impl IntoIterator<Item = &'a Term>) -> Self {
        let mut one: Vec<Option<&Term>> = one.into_iter().map(Some).collect();
        let mut other: Vec<Option<&Term>> = other.into_iter().map(Some).collect();
        let mut ties = Vec::new();
        for (i, a) in one.iter().flatten().enumerate() {
            for (j, b) in other.iter().flatten().enumerate() {
                ties.extend(agree(a, b).map(|agree| (!agree, i + j, i, j)));
            }
        }
        ties.sort_unstable();
        let mut same = Vec::new();
        let mut differ = Vec::new();
        for (opposite, _, i, j) in ties {
            if let (Some(a), Some(b)) = (one[i], other[j]) {
                one[i] = None;
                other[j] = None;
                // `not disabled` means `enabled`.
                if opposite == (a.negated != b.negated) { &mut same } else { &mut differ }.push((a, b));
            }
        }
        let name = |terms: &[Option<&Term>]| terms.iter().position(|term| term.is_some_and(|term| term.is_name));
        if let (Some(i), Some(j)) = (name(&one), name(&other)) {
            differ.extend(one[i].take().zip(other[j].take()));
        }
        let only_one = one.into_iter().flatten().collect();
        let only_other = other.into_iter().flatten().collect();
        Self { same, differ, only_one, only_other }
    }

    /// The similarity of the clauses, from 0 to 1 (Dice's coefficient).
    pub fn similarity(&self) -> f64 {
        self.share(self.same.len())
    }

    /// The share of the terms that are in a pair, from 0 to 1. The two terms of a pair are the same, or exclude each
    /// other.
    pub fn paired_share(&self) -> f64 {
        self.share(self.same.len() + self.differ.len())
    }

    fn share(&self, pairs: usize) -> f64 {
        let terms = 2 * (self.same.len() + self.differ.len()) + self.only_one.len() + self.only_other.len();
        (2 * pairs) as f64 / terms.max(1) as f64
    }

    /// The share of the shorter clause that the other clause repeats.
    pub fn containment(&self) -> f64 {
        let shorter = self.same.len() + self.differ.len() + self.only_one.len().min(self.only_other.len());
        self.same.len() as f64 / shorter.max(1) as f64
    }

    /// True if one clause says everything that the other says, and more.
    pub fn is_extension(&self) -> bool {
        self.only_one.is_empty() != self.only_other.is_empty()
    }

    /// The number of terms by which one text is longer.
    pub fn length_difference(&self) -> usize {
        self.only_one.len().abs_diff(self.only_other.len())
    }

    /// True if the terms without a partner may say the same in other words. A number or a negation cannot. Nor does a
    /// single changed word count: a model gives `buys` and `sells` almost the same vector.
    pub fn may_be_reworded(&self) -> bool {
        let rest = || self.only_one.iter().chain(&self.only_other);
        let fits = match (&self.only_one[..], &self.only_other[..]) {
            ([], []) => true,
            ([added], []) | ([], [added]) => added.antonym_groups.is_empty() && !added.is_name,
            ([_], [_]) | ([], _) | (_, []) => false,
            _ => true,
        };
        fits && rest().all(|term| term.quantity.is_none()) && rest().filter(|term| term.negated).count() % 2 == 0
    }

    /// True if the same words say something else: `to Rome` and `from Rome`, or `Ada owes Bob` and `Bob owes Ada`.
    pub fn changes_roles(&self) -> bool {
        self.same.iter().any(|(a, b)| lexicon().are_contrasting(a.role, b.role)) || self.swaps().next().is_some()
    }

    /// The two terms of `A before B` and `B before A`, if nothing else differs. With a negation, both can be true.
    pub fn reversed_order(&self) -> Option<(&'a Term, &'a Term)> {
        let is_plain = self.similarity() >= 1.0 && self.same.iter().all(|(a, b)| !a.negated && !b.negated);
        is_plain.then(|| self.swaps().find(|(_, second)| lexicon().is_order(second.role)))?
    }

    /// The terms of the first text that have each other's roles in the second text.
    fn swaps(&self) -> impl Iterator<Item = (&'a Term, &'a Term)> {
        self.same.iter().filter(|(a, b)| a.role != b.role).filter_map(move |(a, b)| {
            self.same.iter().find(|(c, d)| (c.role, d.role) == (b.role, a.role)).map(|(c, _)| (*a, *c))
        })
    }

    /// True if the clauses are about different things.
    pub fn is_about_different_things(&self) -> bool {
        let subject = |terms: &[&Term]| terms.iter().any(|term| term.part == ClausePart::Subject);
        let other_thing = |(a, b): &(&Term, &Term)| {
            let in_subject = a.part == ClausePart::Subject && b.part == ClausePart::Subject && a.negated == b.negated;
            // Different objects do not exclude each other: somebody can send mail to both Anna and Tom.
            in_subject || (a.is_name && b.is_name && a.part != ClausePart::State && b.part != ClausePart::State)
        };
        let other_subjects = subject(&self.only_one) && subject(&self.only_other);
        other_subjects || self.differ.iter().any(other_thing)
    }
}

/// Returns true if two terms mean the same, and false if they exclude each other. For most pairs it returns `None`.
fn agree(a: &Term, b: &Term) -> Option<bool> {
    match (&a.quantity, &b.quantity) {
        _ if a.key == b.key => Some(true),
        (Some(a), Some(b)) => a.agrees(b),
        (None, None) => are_opposite(a, b).then_some(false),
        _ => None,
    }
}
