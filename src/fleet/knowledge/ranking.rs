//! Ranks texts by the words of a query, with BM25 (Robertson and Zaragoza, "The Probabilistic Relevance Framework").
//!
//! All statistics come from the texts that are passed in. So a ranking tells nothing about texts that its reader may
//! not see.

use std::collections::BTreeMap;

use folkmoot_core::conflict::knowledge::Statement;

use super::lexicon::lexicon;
use super::stemming::{forms, is_english, match_weight};
use super::tokenizer::for_each_word;

/// How much a repeated word counts, and how much a long text is penalized. These are the defaults of Anserini.
const K1: f64 = 0.9;
const B: f64 = 0.4;
/// The weight of a word such as `the`, if the query has other words.
const STOP_WEIGHT: f64 = 0.1;
/// The weight of `.NET` in a search for `net`.
const BARE_WEIGHT: f32 = 0.2;
/// The forms of a word sort next to it. A search looks at this many words on each side.
const NEIGHBOURS_MAX: usize = 8;
/// A query counts only this many different words.
const QUERY_WORDS_MAX: usize = 128;

/// The word forms of one text with their frequencies, prepared so that a [`TextQuery`] can rank the text.
#[derive(Clone, Debug, Default)]
pub struct TermFrequencies {
    /// The different forms of all words, one after the other. One string needs far less memory than one for each form.
    forms: Box<str>,
    /// Sorted by their forms.
    entries: Box<[FormCount]>,
    len: usize,
    is_english: bool,
}

#[derive(Clone, Copy, Debug)]
struct FormCount {
    /// The place of the form in [`TermFrequencies::forms`].
    start: u32,
    end: u32,
    /// The sum of the weights with which the form occurs.
    count: f32,
}

impl TermFrequencies {
    /// Reads a text.
    pub fn of(text: &str) -> Self {
        let mut counts = BTreeMap::<String, f32>::new();
        let mut words = Self::default();
        for_each_word(text, |word| {
            let bare = word.strip_prefix('.').map(|bare| (bare.to_owned(), BARE_WEIGHT));
            forms(word).into_iter().chain(bare).for_each(|(form, weight)| *counts.entry(form).or_default() += weight);
            words.len += 1;
            words.is_english |= is_english(word);
        });
        let mut forms = String::new();
        let entry = |(form, count): (String, f32)| {
            let start = u32::try_from(forms.len()).ok()?;
            forms.push_str(&form);
            Some(FormCount { start, end: u32::try_from(forms.len()).ok()?, count })
        };
        let entries = counts.into_iter().map_while(entry).collect();
        Self { forms: forms.into(), entries, ..words }
    }

    /// Reads a statement. The words of an observation include the name of its entity.
    pub fn of_statement(statement: &Statement) -> Self {
        Self::of(&format!("{} {}", statement.entity.as_deref().unwrap_or_default(), statement.content))
    }

    /// How often the text has this form. If it has only a similar one, the result is below 1.
    fn frequency(&self, wanted: &str, is_english: bool) -> f32 {
        let form = |entry: &FormCount| &self.forms[entry.start as usize..entry.end as usize];
        let (earlier, later) = self.entries.split_at(self.entries.partition_point(|entry| form(entry) < wanted));
        if let Some(same) = later.first().filter(|entry| form(entry) == wanted) {
            return same.count;
        }
        let like = |entry: &FormCount| {
            match_weight(wanted, form(entry), is_english || self.is_english).map(|weight| weight * entry.count.min(1.0))
        };
        let earlier = earlier.iter().rev().take(NEIGHBOURS_MAX).map_while(like);
        earlier.chain(later.iter().take(NEIGHBOURS_MAX).map_while(like)).fold(0.0, f32::max)
    }
}

/// A parsed full-text query: the words to search for, each with its forms. It ranks texts with BM25.
#[derive(Clone, Debug)]
pub struct TextQuery {
    words: Vec<QueryWord>,
    is_english: bool,
}

/// One word of a full-text query, with the forms of it, such as its stem, that count as a match in a text.
#[derive(Clone, Debug)]
struct QueryWord {
    /// The forms of the word, each with its weight.
    forms: Vec<(String, f32)>,
    /// True for a stop word such as `the`. A text matches only if it also has a word that is no stop word.
    is_stop: bool,
}

/// One result of a full-text search: a text that contains words of the query.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SearchHit {
    /// The position of the text among those that were ranked.
    pub index: usize,
    /// True if the text has all words of the query, apart from stop words.
    pub is_complete: bool,
}

impl TextQuery {
    /// Returns `None` for a text without letters and digits.
    pub fn of(text: &str) -> Option<Self> {
        let mut words = BTreeMap::new();
        let mut has_english = false;
        for_each_word(text, |word| {
            if words.len() < QUERY_WORDS_MAX {
                let forms = forms(word);
                let wanted = words.entry(forms[0].0.clone()).or_insert(QueryWord { forms, is_stop: true });
                wanted.is_stop &= lexicon().is_stop_word(word);
                has_english |= is_english(word);
            }
        });
        let mut words: Vec<QueryWord> = words.into_values().collect();
        if words.iter().all(|word| word.is_stop) {
            words.iter_mut().for_each(|word| word.is_stop = false);
        }
        (!words.is_empty()).then_some(Self { words, is_english: has_english })
    }

    /// The best text comes first. Texts with equal scores keep their order.
    pub fn rank(&self, texts: &[&TermFrequencies]) -> Vec<SearchHit> {
        let count = texts.len() as f64;
        let len_mean = texts.iter().map(|it| it.len).sum::<usize>() as f64 / count;
        let mut scores = vec![(0.0, 0); texts.len()];
        for QueryWord { forms, is_stop } in &self.words {
            let frequency = |text: &TermFrequencies| {
                forms.iter().map(|(form, weight)| weight * text.frequency(form, self.is_english)).fold(0.0, f32::max)
            };
            let frequencies = texts.iter().map(|it| f64::from(frequency(it))).enumerate();
            let found: Vec<_> = frequencies.filter(|(_, frequency)| *frequency > 0.0).collect();
            let rarity = ((count + 1.0) / (found.len() as f64 + 0.5)).ln() * if *is_stop { STOP_WEIGHT } else { 1.0 };
            for (index, frequency) in found {
                let (score, words) = &mut scores[index];
                *score += rarity * frequency / (frequency + K1 * (1.0 - B + B * texts[index].len as f64 / len_mean));
                *words += usize::from(!is_stop);
            }
        }
        let all = self.words.iter().filter(|word| !word.is_stop).count();
        let mut hits: Vec<_> = scores.into_iter().enumerate().filter(|(_, (_, words))| *words > 0).collect();
        hits.sort_by(|(_, (a, _)), (_, (b, _))| f64::total_cmp(b, a));
        hits.into_iter().map(|(index, (_, words))| SearchHit { index, is_complete: words == all }).collect()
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
            let words: Vec<TermFrequencies> =
                parts.iter().map(|part| TermFrequencies::of(&text[part.clone()])).collect();
            Some(parts[query.rank(&words.iter().collect::<Vec<_>>()).first()?.index].clone())
        });
        let best = best.unwrap_or_else(|| part(0));
        let mark = |is_cut| if is_cut { "…" } else { "" };
        format!("{}{}{}", mark(best.start > 0), &text[best.clone()], mark(best.end < text.len()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranked<'a>(query: &str, texts: &[&'a str]) -> Vec<&'a str> {
        let words: Vec<TermFrequencies> = texts.iter().map(|text| TermFrequencies::of(text)).collect();
        let hits = TextQuery::of(query).map(|it| it.rank(&words.iter().collect::<Vec<_>>())).unwrap_or_default();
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
            ("сервера", ["на сервере", "два сервера"]),
            ("東京", ["京都の東にある", "彼は東京に住む"]),
        ] {
            assert_eq!(ranked(query, &texts), [texts[1], texts[0]], "{query}");
        }
        assert!(ranked("0123456789abcdef0", &["0123456789abcdef1"]).is_empty());
    }

    #[test]
    fn a_word_is_found_in_code_and_languages_are_told_apart() {
        let texts = [
            "XMLParser leaks memory",
            "Call utf8Decode on the result of read_config_file",
            "The billing service of the shop is written in C#, as is the rest of its backend",
            "Use C++17",
            "The driver of the card is written in plain C.",
            "F# is fine",
            "The site of the shop has run on ASP.NET since the spring of last year",
            "Net income",
        ];
        for (query, found) in [
            ("parser", &[0][..]),
            ("xml", &[0]),
            ("decoding", &[1]),
            ("UTF-8", &[1]),
            ("readConfigFile", &[1]),
            ("c#", &[2]),
            ("C++", &[3]),
            ("C", &[4]),
            ("F#", &[5]),
            (".NET", &[6]),
            ("net", &[7, 6]),
        ] {
            assert_eq!(ranked(query, &texts), Vec::from_iter(found.iter().map(|at| texts[*at])), "{query}");
        }
    }

    #[test]
    fn a_word_finds_its_other_forms_and_no_other_text() {
        let searches = [
            ("회의 회의를", "회의는 금요일에 열린다"),
            ("집 집은", "집에서는 쉰다"),
            ("비밀번호 변경하다", "비밀번호를 매달 변경했습니다"),
            ("Redis", "Redis를 쓴다"),
            ("Москва Москвы живет", "Анна живёт в Москве"),
            ("сервер серверами новый", "Диск на новом сервере заполнен"),
            ("мережа помилки", "Помилка в мережі"),
            ("خادم للخادم", "الخادم متوقف اليوم"),
            ("شبكة مستخدم", "وبالشَّبكة مشكلة للمستخدمين"),
            ("גיבוי קובץ הלילה", "הגיבויים של הקובץ רצים בלילה"),
            ("δίσκος χρήστης", "Οι δίσκοι των χρηστών γέμισαν"),
            ("कमरा किताब लड़का", "लड़कों की किताबें कमरे में हैं"),
            ("கோப்பு", "கோப்புகளை நீக்கு"),
            ("Haus Rechnungen Bücher", "Die Rechnung für das Buch liegt in den Häusern"),
            ("canción servidores hablar", "Hablamos de las canciones del servidor"),
            ("ordinateur fichier", "Les fichiers de l'ordinateur"),
            ("baza Warszawa", "W bazie w Warszawie"),
            ("sunucu sunucular kitap İzmir", "Kitabı IZMIR'deki sunucuda bul"),
            ("サーバー 再起動", "毎晩サーバーを再起動します"),
            ("备份", "每天晚上备份数据库"),
            ("ข้อมูล", "สำรองข้อมูลทุกคืน"),
        ];
        let texts = searches.map(|(_, text)| text);
        for (queries, text) in searches {
            for query in queries.split(' ') {
                assert_eq!(ranked(query, &texts), [text], "{query}");
            }
        }
    }

    #[test]
    fn a_word_that_only_begins_alike_is_not_found() {
        for (query, text) in [
            ("server", "Restart service"),
            ("cat", "catch errors"),
            ("plane", "The plant"),
            ("мост", "Москва"),
            ("회의", "회사는 크다"),
        ] {
            assert!(ranked(query, &[text]).is_empty(), "{query}");
        }
    }

    #[test]
    fn an_excerpt_has_the_words_of_the_query() {
        let text = format!("{0}a greyhound {0}", "äh ".repeat(500));
        let excerpt = TextQuery::excerpt(TextQuery::of("greyhounds").as_ref(), &text, 100);
        assert!(excerpt.contains("greyhound") && excerpt.trim_matches('…').len() <= 100, "{excerpt}");
    }

    proptest! {
        #[test]
        fn each_text_with_words_finds_itself(text in "\\PC{0,80}") {
            prop_assert_eq!(ranked(&text, &[&text]).len(), usize::from(TextQuery::of(&text).is_some()));
            TextQuery::excerpt(TextQuery::of(&text).as_ref(), &text, 16);
        }

        #[test]
        fn no_word_makes_a_stemmer_panic(word in "(ισα){1,3}ν?|[а-я]{1,9}|[ء-ي]{1,9}|[அ-்]{1,9}|[가-힣]{1,4}") {
            prop_assert!(ranked(&word, &[&word]).len() <= 1);
        }
    }
}
