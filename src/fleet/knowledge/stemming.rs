//! Stemming for the search of statements in many languages: finds out whether two words are forms of one word.
//!
//! A statement is too short to tell its language, so only the script of a word chooses its rules. Where one Snowball
//! stemmer serves a script, it gives the stem. Korean, Hebrew and Arabic attach small words, which two lists remove.
//! For all other languages, two words are related if they differ only at the end.

use rust_stemmers::{Algorithm, Stemmer};
use unicode_normalization::char::is_combining_mark;

use super::lexicon::stem;

/// The weight of a word without its ending. The word as it was written has the weight 1, and so comes first.
const BASE_WEIGHT: f32 = 0.8;
/// `gate` also finds `gateway`, with this weight. A shorter word does not.
const PREFIX_WEIGHT: f32 = 0.5;
const PREFIX_LETTERS_MIN: usize = 4;
/// `Warszawa` also finds `Warszawie`, with this weight. It is low, because the rule can be wrong.
const ENDING_WEIGHT: f32 = 0.3;
const STEM_LETTERS_MIN: usize = 3;
/// No language has longer words. The limit bounds the work for other texts.
const WORD_BYTES_MAX: usize = 96;
/// The maximum number of particles that are removed from a Korean word. `서버들에서는` has three.
const PARTICLES_MAX: usize = 3;

/// The particles of Korean nouns, and the endings of the verbs that nouns make.
const KOREAN_PARTICLES: &str = "\
    이 가 은 는 을 를 의 에 에서 에게 께 께서 한테 로 으로 로서 으로서 로써 으로써 와 과 랑 이랑 나 이나 도 만 들 부터 까지 보다 \
    처럼 마다 밖에 라고 이라고 다 이다 였다 이었다 입니다 예요 이에요 하다 한다 했다 합니다 했습니다 해요 하는 하고 하기 하면 해야 \
    되다 된다 됐다 되었다 됩니다 되는";
/// The articles, prepositions and conjunctions that Hebrew and Arabic write as a part of the next word.
const PREFIXES: &str = "\
    ה ו ב ל מ ש כ וה וב ול ומ וש שה שב של מה כש כשה ומה \
    ال وال بال كال فال لل وبال ولل و ب ل ف ك";
/// The vowels with which endings begin, after [`for_each_word`](super::tokenizer::for_each_word) has removed the
/// accents.
const VOWELS: &str = "aeiouyаеиоуыэюяієйьъαεηιουωהויاويةه";

/// Words that only English has. English needs no guesses, because its stemmer knows the endings.
pub fn is_english(word: &str) -> bool {
    const WORDS: [&str; 20] = [
        "the", "and", "with", "that", "this", "from", "does", "did", "what", "when", "where", "which", "who", "how",
        "why", "you", "she", "they", "his", "its",
    ];
    WORDS.contains(&word)
}

/// The forms under which a word can be found, each with its weight. The first one stands for the word itself.
pub fn forms(word: &str) -> Vec<(String, f32)> {
    let mut forms = vec![(stem(word), 1.0)];
    if word.is_ascii() || word.len() > WORD_BYTES_MAX {
        return forms;
    }
    // The Greek stemmer is missing on purpose: it panics at words such as `ισαισαν`.
    let snowball = |algorithm| Stemmer::create(algorithm).stem(word).into_owned();
    let bases: Vec<String> = match word.chars().next_back().unwrap_or_default() {
        '\u{400}'..='\u{4ff}' => vec![snowball(Algorithm::Russian)],
        '\u{5d0}'..='\u{5ea}' => without_prefix(word).collect(),
        '\u{620}'..='\u{6ff}' => without_prefix(word).chain([snowball(Algorithm::Arabic)]).collect(),
        '\u{b80}'..='\u{bff}' => vec![snowball(Algorithm::Tamil)],
        '\u{ac00}'..='\u{d7a3}' => without_particles(word).collect(),
        _ => Vec::new(),
    };
    for base in bases {
        if !base.is_empty() && forms.iter().all(|(form, _)| *form != base) {
            forms.push((base, BASE_WEIGHT));
        }
    }
    forms
}

/// How much the word `found` counts in a search for the different word `wanted`. Returns `None` if they share so little
/// that no word which sorts further from `wanted` can count.
pub fn match_weight(wanted: &str, found: &str, is_english: bool) -> Option<f32> {
    let common: usize = wanted.chars().zip(found.chars()).take_while(|(a, b)| a == b).map(|(c, _)| c.len_utf8()).sum();
    let stem = letters(&wanted[..common]);
    let endings = [&wanted[common..], &found[common..]];
    if stem < STEM_LETTERS_MIN {
        return None;
    }
    if endings[0].is_empty() && stem >= PREFIX_LETTERS_MIN {
        return Some(PREFIX_WEIGHT);
    }
    let is_word = |word: &str| word.len() <= WORD_BYTES_MAX && word.chars().all(|c| c.is_alphabetic() || is_mark(c));
    let is_guessed = !(is_english && wanted.is_ascii()) && is_word(wanted) && is_word(found);
    Some(if is_guessed && are_endings(stem, endings) { ENDING_WEIGHT } else { 0.0 })
}

/// The longer the stem, the more its endings may differ. So `baza` fits `bazie`, but `server` does not fit `service`.
fn are_endings(stem: usize, mut endings: [&str; 2]) -> bool {
    endings.sort_by_key(|ending| letters(ending));
    let [short, long] = endings;
    let is_vowel = |c: char| VOWELS.contains(c);
    let spare = (stem - STEM_LETTERS_MIN).min(3);
    letters(long) <= stem
        && (spare > 0 || long.starts_with(is_vowel))
        && (letters(short) <= spare || letters(short) <= 2 && short.chars().all(is_vowel))
}

/// The length of a word. A character of Korean or of an Indian script is a syllable, and counts as two letters.
fn letters(word: &str) -> usize {
    let of = |c: char| match c {
        _ if is_mark(c) => 0,
        '\u{900}'..='\u{dff}' | '\u{ac00}'..='\u{d7a3}' => 2,
        _ => 1,
    };
    word.chars().map(of).sum()
}

fn is_mark(c: char) -> bool {
    !c.is_ascii() && is_combining_mark(c)
}

/// A word can also begin with these letters by itself, so each possible rest counts.
fn without_prefix(word: &str) -> impl Iterator<Item = String> {
    let rests = PREFIXES.split(' ').filter_map(move |prefix| word.strip_prefix(prefix));
    rests.filter(|rest| letters(rest) >= STEM_LETTERS_MIN).map(str::to_owned)
}

/// A noun can also end like a particle, as `회의` does, so each possible rest counts.
fn without_particles(word: &str) -> impl Iterator<Item = String> {
    fn shorter(word: &str) -> impl Iterator<Item = &str> {
        KOREAN_PARTICLES.split(' ').filter_map(move |particle| word.strip_suffix(particle))
    }
    let next = |words: &Vec<_>| Some(words.iter().copied().flat_map(shorter).collect::<Vec<_>>());
    std::iter::successors(Some(vec![word]), next).skip(1).take(PARTICLES_MAX).flatten().map(str::to_owned)
}
