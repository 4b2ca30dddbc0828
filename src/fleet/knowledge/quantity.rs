//! Parses and compares the quantities in statements. A quantity is a number with an optional unit, or a name such as
//! `web-03` or `host-b`. Two quantities of the same kind can agree or exclude each other. They can also be merely
//! compatible, like `at least 4 GB` and `8 GB`.

use xxhash_rust::xxh3::xxh3_64;

use super::lexicon::lexicon;

/// The relative tolerance of the word `about`. For example, `about 40` means 34 to 46.
const ABOUT: f64 = 0.15;

const SPELLED: [&str; 13] =
    ["zero", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten", "eleven", "twelve"];

/// The meaning of a word such as `over` or `about` before a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuantityBound {
    AtLeast,
    AtMost,
    About,
}

impl QuantityBound {
    pub fn of(word: &str) -> Option<Self> {
        match word {
            "at_least" | "over" | "above" | "exceeded" => Some(Self::AtLeast),
            "at_most" | "under" | "below" | "within" => Some(Self::AtMost),
            "about" | "around" | "roughly" | "nearly" | "almost" => Some(Self::About),
            _ => None,
        }
    }
}

/// A number or a range of numbers in a statement, or a name of a series such as `web-03`.
#[derive(Clone, Debug, PartialEq)]
pub struct Quantity {
    /// The kind of the unit, such as `bytes` or `time`. For a name, a version or a time of day, the kind is `=` plus
    /// the word without its digits. For example, `web-03` has the kind `=web-`.
    kind: String,
    low: f64,
    high: f64,
}

impl Quantity {
    /// Parses the quantity in `word`. Also returns the number of extra words used: 1 if `next` is the unit, or else 0.
    /// If `proper` is true, a single letter counts as a name, such as the B of `rack B`.
    pub fn parse(word: &str, next: Option<&str>, proper: bool) -> Option<(Self, usize)> {
        let of = |kind: &str, value: f64| Self { kind: kind.to_owned(), low: value, high: value };
        let measured = |value: f64, unit: &str| lexicon().unit(unit).map(|(kind, size)| of(kind, value * size));
        let unsigned = word.strip_prefix('-').unwrap_or(word);
        let unit = unsigned.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '.' | ','));
        let digits = &word[..word.len() - unit.len()];
        let spelled = SPELLED.iter().position(|spelled| *spelled == word).map(|value| value as f64);
        match spelled.or_else(|| digits.replace(',', "").parse().ok()) {
            Some(value) if spelled.is_some() || unit.is_empty() => {
                let with_unit = next.and_then(|unit| measured(value, unit));
                Some(with_unit.map_or_else(|| (of("", value), 0), |quantity| (quantity, 1)))
            }
            value => {
                let measured = value.and_then(|value| measured(value, unit));
                // Names and versions have no order here. A hash is enough to test them for equality.
                let named =
                    || shape(word, proper).map(|shape| of(&format!("={shape}"), xxh3_64(word.as_bytes()) as f64));
                measured.or_else(named).map(|quantity| (quantity, 0))
            }
        }
    }

    /// True for names such as `web-03`. False for values such as `10:15` and `1.4.2`.
    pub fn is_name(&self) -> bool {
        self.kind.starts_with('=') && self.kind.contains(char::is_alphabetic)
    }

    pub fn has_unit(&self) -> bool {
        !self.kind.is_empty() && !self.kind.starts_with('=')
    }

    /// True for `10:15`, `2025-06-30` and `9am`.
    pub fn is_time(&self) -> bool {
        ["=:", "=--", "=//", "=am", "=pm"].iter().any(|start| self.kind.starts_with(start))
    }

    pub fn text(&self) -> String {
        format!("{} {} {}", self.kind, self.low, self.high)
    }

    pub fn bounded(mut self, bound: Option<QuantityBound>) -> Self {
        match bound {
            Some(QuantityBound::AtLeast) => self.high = f64::INFINITY,
            Some(QuantityBound::AtMost) => self.low = f64::NEG_INFINITY,
            Some(QuantityBound::About) => {
                self.low -= self.low.abs() * ABOUT;
                self.high += self.high.abs() * ABOUT;
            }
            None => {}
        }
        self
    }

    /// Returns true if the quantities agree, and false if they exclude each other. Returns `None` in all other cases.
    pub fn agrees(&self, other: &Self) -> Option<bool> {
        let open = |quantity: &Self| quantity.low.is_infinite() || quantity.high.is_infinite();
        let low = self.low.max(other.low);
        let high = self.high.min(other.high);
        match () {
            () if self.kind != other.kind => None,
            () if self == other => Some(true),
            // `less than 2` and `at least 2` exclude each other.
            () if low > high || (low == high && open(self) && open(other)) => Some(false),
            () => (!open(self) && !open(other)).then_some(true),
        }
    }
}

/// Returns the pattern that similar names share: `web-` for `web-03`, and `host-letter` for `host-b`.
fn shape(word: &str, proper: bool) -> Option<String> {
    if word.contains(|c: char| c.is_ascii_digit()) {
        return Some(word.replace(|c: char| c.is_ascii_digit(), ""));
    }
    let (series, letter) = word.rsplit_once('-').unwrap_or(("", if proper { word } else { "" }));
    (letter.chars().count() == 1).then(|| format!("{series}-letter"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn of(text: &str) -> Quantity {
        let mut words = text.split(' ');
        Quantity::parse(words.next().unwrap(), words.next(), true).unwrap_or_else(|| panic!("{text} is no quantity")).0
    }

    #[test]
    fn equal_quantities_in_different_units_agree() {
        for (a, b) in [("4 mb", "4096kb"), ("0.5 s", "500ms"), ("30 minutes", "1800 s"), ("two hours", "120 min")] {
            assert_eq!(of(a).agrees(&of(b)), Some(true), "{a} {b}");
        }
        for (a, b) in [("4 mb", "5 mb"), ("1.2.3", "1.2.4"), ("10:00", "11:00"), ("web-01", "web-02"), ("b", "c")] {
            assert_eq!(of(a).agrees(&of(b)), Some(false), "{a} {b}");
        }
        assert_eq!(of("4 mb").agrees(&of("4 s")), None);
    }

    #[test]
    fn bounds_are_intervals() {
        let at_least = |text: &str| of(text).bounded(Some(QuantityBound::AtLeast));
        assert_eq!(at_least("16 gb").agrees(&of("4 gb")), Some(false));
        assert_eq!(at_least("16 gb").agrees(&of("32 gb")), None);
        assert_eq!(of("2 gb").bounded(Some(QuantityBound::AtMost)).agrees(&at_least("2 gb")), Some(false));
        assert_eq!(of("40 ms").bounded(Some(QuantityBound::About)).agrees(&of("42 ms")), Some(true));
        assert_eq!(of("40 ms").bounded(Some(QuantityBound::About)).agrees(&of("50 ms")), Some(false));
    }

    proptest! {
        #[test]
        fn no_text_makes_it_panic(word in "\\PC{0,20}", next in "\\PC{0,8}") {
            let _ = Quantity::parse(&word, Some(&next), true);
        }
    }
}
