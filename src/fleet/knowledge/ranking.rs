//! Ranks texts by the words of a query, with BM25 (Robertson and Zaragoza, "The Probabilistic Relevance Framework").
//!
//! All statistics come from the texts that are passed in. So a ranking tells nothing about texts that its reader may
//! not see.

use std::collections::BTreeMap;

use folkmoot_core::conflict::knowledge::Statement;
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;
use xxhash_rust::xxh3::xxh3_64;

use super::lexicon::{lexicon, stem};

/// How much a repeated word counts, and how much a long text is penalized. These are the defaults of Anserini.
const K1: f64 = 0.9;
const B: f64 = 0.4;
/// The weight of a word such as `the`, if the query has other words.
const STOP_WEIGHT: f64 = 0.1;
/// `gate` also finds `gateway`, with this weight. A shorter word finds only itself.
const PREFIX_WEIGHT: f64 = 0.5;
const PREFIX_BYTES_MIN: usize = 4;
/// A query counts only this many different words.
const QUERY_WORDS_MAX: usize = 128;

/// A stem, filled up with zeros. A longer stem ends with a hash.
type Key = [u8; 14];

/// The words of a text, ready to be searched.
#[derive(Clone, Debug, Default)]
pub struct Words {
    /// Sorted by key.
    counts: Box<[(Key, u16)]>,
    len: usize,
}

impl Words {
    /// Reads a text.
    pub fn of(text: &str) -> Self {
        let (mut counts, mut len) = (BTreeMap::<Key, u16>::new(), 0);
        each_word(text, |word| {
            let count = counts.entry(key(word)).or_default();
            (*count, len) = (count.saturating_add(1), len + 1);
        });
        Self { counts: counts.into_iter().collect(), len }
    }

    /// Reads a statement. The words of an observation include the name of its entity.
    pub fn of_statement(statement: &Statement) -> Self {
        Self::of(&format!("{} {}", statement.entity.as_deref().unwrap_or_default(), statement.content))
    }

    fn frequency(&self, wanted: &Key) -> f64 {
        let prefix = wanted.split(|byte| *byte == 0).next().filter(|it| it.len() >= PREFIX_BYTES_MIN).unwrap_or(wanted);
        let later = &self.counts[self.counts.partition_point(|(key, _)| key < wanted)..];
        match later.first() {
            Some((key, count)) if key == wanted => f64::from(*count),
            Some((key, _)) if key.starts_with(prefix) => PREFIX_WEIGHT,
            _ => 0.0,
        }
    }
}

/// The words to search for.
#[derive(Clone, Debug)]
pub struct Query {
    /// Each word, and whether it is a stop word. A text needs one of the other words.
    words: Vec<(Key, bool)>,
}

/// A text that has words of the query.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Hit {
    /// The position of the text among those that were ranked.
    pub index: usize,
    /// True if the text has all words of the query, apart from stop words.
    pub is_complete: bool,
}

impl Query {
    /// Returns `None` for a text without letters and digits.
    pub fn of(text: &str) -> Option<Self> {
        let mut words = BTreeMap::new();
        each_word(text, |word| {
            if words.len() < QUERY_WORDS_MAX {
                *words.entry(key(word)).or_insert(true) &= lexicon().is_stop(word);
            }
        });
        let has_others = words.values().any(|is_stop| !is_stop);
        let words: Vec<_> = words.into_iter().map(|(key, is_stop)| (key, is_stop && has_others)).collect();
        (!words.is_empty()).then_some(Self { words })
    }

    /// The best text comes first. Texts with equal scores keep their order.
    pub fn rank(&self, texts: &[&Words]) -> Vec<Hit> {
        let count = texts.len() as f64;
        let len_mean = texts.iter().map(|it| it.len).sum::<usize>() as f64 / count;
        let mut scores = vec![(0.0, 0); texts.len()];
        for (key, is_stop) in &self.words {
            let frequencies = texts.iter().map(|it| it.frequency(key)).enumerate();
            let found: Vec<_> = frequencies.filter(|(_, frequency)| *frequency > 0.0).collect();
            let rarity = ((count + 1.0) / (found.len() as f64 + 0.5)).ln() * if *is_stop { STOP_WEIGHT } else { 1.0 };
            for (index, frequency) in found {
                let (score, words) = &mut scores[index];
                *score += rarity * frequency / (frequency + K1 * (1.0 - B + B * texts[index].len as f64 / len_mean));
                *words += usize::from(!is_stop);
            }
        }
        let all = self.words.iter().filter(|(_, is_stop)| !is_stop).count();
        let mut hits: Vec<_> = scores.into_iter().enumerate().filter(|(_, (_, words))| *words > 0).collect();
        hits.sort_by(|(_, (a, _)), (_, (b, _))| f64::total_cmp(b, a));
        hits.into_iter().map(|(index, (_, words))| Hit { index, is_complete: words == all }).collect()
    }

    /// The part of a long text that fits the query best. It has at most `bytes_max` bytes, and `…` marks each cut.
    pub fn excerpt(query: Option<&Self>, text: &str, bytes_max: usize) -> String {
        if text.len() <= bytes_max {
            return text.to_owned();
        }
        // The parts overlap, so one of them has both of two words that are close.
        let part = |at: usize| text.ceil_char_boundary(at)..text.floor_char_boundary(at + bytes_max);
        let parts: Vec<_> = (0..text.len() - bytes_max / 2).step_by((bytes_max / 2).max(1)).map(part).collect();
        let best = query.and_then(|query| {
            let words: Vec<Words> = parts.iter().map(|part| Words::of(&text[part.clone()])).collect();
            Some(parts[query.rank(&words.iter().collect::<Vec<_>>()).first()?.index].clone())
        });
        let best = best.unwrap_or_else(|| part(0));
        let mark = |is_cut| if is_cut { "…" } else { "" };
        format!("{}{}{}", mark(best.start > 0), &text[best.clone()], mark(best.end < text.len()))
    }
}

fn key(word: &str) -> Key {
    let (stem, mut key) = (stem(word), Key::default());
    key.iter_mut().zip(stem.bytes()).for_each(|(place, byte)| *place = byte);
    if stem.len() > key.len() {
        key[10..].copy_from_slice(&xxh3_64(stem.as_bytes()).to_le_bytes()[..4]);
    }
    key
}

/// Visits the words in lower case and without accents. `web-01` and `userName` count as a whole, and by their parts.
fn each_word(text: &str, mut visit: impl FnMut(&str)) {
    let plain: String = text.nfkd().filter(|c| !('\u{300}'..='\u{36f}').contains(c)).collect();
    let is_letter = |c: char| c.is_alphanumeric() || is_combining_mark(c);
    for chunk in plain.split_whitespace() {
        let chunk = chunk.trim_matches(|c| !is_letter(c));
        let chunk = ["'s", "\u{2019}s"].iter().find_map(|it| chunk.strip_suffix(it)).unwrap_or(chunk);
        let parts: Vec<&str> = chunk.split(|c| !is_letter(c)).flat_map(parts).collect();
        parts.iter().for_each(|part| visit(&part.to_lowercase()));
        if chunk.contains(is_unspaced) {
            parts.windows(2).for_each(|pair| visit(&pair.concat().to_lowercase()));
        } else if parts.len() > 1 {
            visit(&chunk.to_lowercase());
        }
    }
}

/// Splits before a capital that follows a small letter, and around each character of a script without spaces.
fn parts(mut word: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let mut pairs = word.chars().zip(word.char_indices().skip(1));
        let cut =
            pairs.find(|(a, (_, b))| (a.is_lowercase() && b.is_uppercase()) || is_unspaced(*a) || is_unspaced(*b));
        let part;
        (part, word) = word.split_at(cut.map_or(word.len(), |(_, (at, _))| at));
        (!part.is_empty()).then_some(part)
    })
}

/// Thai, Lao, Japanese and Chinese.
fn is_unspaced(c: char) -> bool {
    matches!(c, '\u{e00}'..='\u{eff}' | '\u{3040}'..='\u{30ff}' | '\u{3400}'..='\u{9fff}')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranked<'a>(query: &str, texts: &[&'a str]) -> Vec<&'a str> {
        let words: Vec<Words> = texts.iter().map(|text| Words::of(text)).collect();
        let hits = Query::of(query).map(|it| it.rank(&words.iter().collect::<Vec<_>>())).unwrap_or_default();
        hits.into_iter().map(|hit| texts[hit.index]).collect()
    }

    #[test]
    fn a_rare_word_counts_most_and_a_stop_word_alone_finds_nothing() {
        let texts = ["Nora saw Lyon", "The end", "Nora saw Graz", "Ben adopted a greyhound"];
        assert_eq!(ranked("When did Nora adopt the dog?", &texts), [texts[3], texts[0], texts[2]]);
        assert_eq!(ranked("the", &texts), ["The end"]);
    }

    #[test]
    fn the_exact_word_comes_before_a_part_of_it() {
        for (query, texts) in [
            ("10.0.0.1", ["It is 10.0.1.0", "It is 10.0.0.1"]),
            ("gate", ["The gateway", "The gate"]),
            ("user", ["The UserService", "The user"]),
            ("zurich cafe", ["Zürich", "Café in ZÜRICH"]),
            ("東京", ["京都の東にある", "彼は東京に住む"]),
        ] {
            assert_eq!(ranked(query, &texts), [texts[1], texts[0]], "{query}");
        }
        assert!(ranked("0123456789abcdef0", &["0123456789abcdef1"]).is_empty());
    }

    #[test]
    fn an_excerpt_has_the_words_of_the_query() {
        let text = format!("{0}a greyhound {0}", "äh ".repeat(500));
        let excerpt = Query::excerpt(Query::of("greyhounds").as_ref(), &text, 100);
        assert!(excerpt.contains("greyhound") && excerpt.trim_matches('…').len() <= 100, "{excerpt}");
    }

    proptest! {
        #[test]
        fn each_text_with_words_finds_itself(text in "\\PC{0,80}") {
            prop_assert_eq!(ranked(&text, &[&text]).len(), usize::from(Query::of(&text).is_some()));
            Query::excerpt(Query::of(&text).as_ref(), &text, 16);
        }
    }
}
