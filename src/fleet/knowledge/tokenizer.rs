//! The tokenizer of the full-text search: splits a text into the words that a search can find.
//!
//! Only searches use these words, and no node stores them. The comparison of statements reads texts in its own way.

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// `sha256sum` also counts as `sha`, `256` and `sum`. Shorter pieces, as in `k8s`, mean nothing.
const PIECE_BYTES_MIN: usize = 3;

/// Visits the words in lower case and without accents. `web-01` and `XMLParser` count as a whole, and by their parts.
/// A script without spaces counts by its characters and by each pair of them.
pub fn for_each_word(text: &str, mut visit: impl FnMut(&str)) {
    let plain = without_accents(text);
    for name in plain.split(|c: char| c.is_whitespace() || is_unspaced(c)) {
        each_in_name(name, &mut |word| visit(&folded(word)));
    }
    let mut before = ' ';
    for c in plain.chars() {
        if is_unspaced(c) {
            visit(c.encode_utf8(&mut [0; 4]));
        }
        if (is_unspaced(before) || is_unspaced(c)) && is_letter(before) && is_letter(c) {
            visit(&folded(&String::from_iter([before, c])));
        }
        before = c;
    }
}

/// Also drops the vowel signs of Hebrew and Arabic, and the nukta of Hindi, because most writers leave them out.
fn without_accents(text: &str) -> String {
    let mut before = ' ';
    let is_kept = |c: &char| match (std::mem::replace(&mut before, *c), *c) {
        // The Russian stemmer needs the letter `й`.
        ('и' | 'И', '\u{306}') => true,
        (_, '\u{300}'..='\u{36f}' | '\u{640}' | '\u{64b}'..='\u{65f}' | '\u{670}' | '\u{93c}') => false,
        (_, c) => !(('\u{591}'..='\u{5c7}').contains(&c) && is_combining_mark(c)),
    };
    text.nfkd().filter(is_kept).nfc().map(|c| if c == '♯' { '#' } else { c }).collect()
}

/// Lower case, with one spelling for the letters that have several, or whose accent is a part of the letter.
fn folded(word: &str) -> String {
    const LETTERS: &str = "ßıłøđςךםןףץىیک";
    const PLAIN: [&str; 14] = ["ss", "i", "l", "o", "d", "σ", "כ", "מ", "נ", "פ", "צ", "ي", "ي", "ك"];
    if word.is_ascii() {
        return word.to_ascii_lowercase();
    }
    let mut folded = String::with_capacity(word.len());
    for c in word.chars().flat_map(char::to_lowercase) {
        match LETTERS.chars().zip(PLAIN).find(|(letter, _)| *letter == c) {
            Some((_, plain)) => folded.push_str(plain),
            None => folded.push(c),
        }
    }
    folded
}

/// `name` has no spaces. It consists of *runs* of letters and digits, as `std::io` consists of `std` and `io`.
fn each_in_name(name: &str, visit: &mut impl FnMut(&str)) {
    let bare = name.trim_end_matches(|c| !is_letter(c));
    let name = ["'s", "\u{2019}s"].iter().find_map(|it| bare.strip_suffix(it)).unwrap_or(name);
    let mut first = None;
    let mut end = 0;
    let mut runs = 0;
    while let Some(gap) = name[end..].find(is_letter) {
        let mut start = end + gap;
        let run = first_piece(&name[start..], |a, b, _| !is_letter(b) || is_latin(a) != is_latin(b));
        let sign = sign_after(run, &name[start + run.len()..]);
        end = start + run.len() + sign.len();
        // `ASP.NET` and `.net` name the platform, but `example.net` does not.
        if name[..start]
            .strip_suffix('.')
            .is_some_and(|before| run == "NET" || run.eq_ignore_ascii_case("net") && !before.ends_with(is_letter))
        {
            start -= 1;
            visit(&name[start..end]);
        } else {
            if !sign.is_empty() {
                visit(&name[start..end]);
            }
            // `count++` is about `count`, but `C++` is not about `C`.
            if sign.is_empty() || run.len() > 1 {
                each_in_run(run, visit);
            }
        }
        first = first.or(Some(start));
        runs += 1;
    }
    if let Some(first) = first.filter(|_| runs > 1) {
        visit(&name[first..end]);
    }
}

/// The sign that belongs to a name such as `F#` or `g++`. In `issue#7` and `a++b`, it only separates two runs.
fn sign_after(run: &str, rest: &str) -> &'static str {
    let has = |sign: &str| {
        run.ends_with(|c: char| c.is_ascii_alphabetic())
            && rest.strip_prefix(sign).is_some_and(|rest| !rest.starts_with(|c: char| c.is_ascii_alphabetic()))
    };
    if has("++") {
        "++"
    } else if run.len() == 1 && has("#") {
        "#"
    } else {
        ""
    }
}

fn each_in_run(run: &str, visit: &mut impl FnMut(&str)) {
    visit(run);
    for part in pieces(run, starts_part) {
        if part.len() < run.len() {
            visit(part);
        }
        // A hash has several numbers, and its pieces would match those of other hashes.
        let pieces = || pieces(part, |a, b, _| a.is_ascii_digit() != b.is_ascii_digit());
        if pieces().filter(|piece| piece.starts_with(|c: char| c.is_ascii_digit())).count() == 1 {
            pieces().filter(|piece| (PIECE_BYTES_MIN..part.len()).contains(&piece.len())).for_each(&mut *visit);
        }
    }
}

/// True for the `N` of `userName`, the `P` of `XMLParser` and the `D` of `utf8Decode`, but not in `URLs` or `IPv6`.
fn starts_part(before: char, c: char, rest: &str) -> bool {
    let small = || &rest[..rest.find(|c: char| !c.is_lowercase()).unwrap_or(rest.len())];
    c.is_uppercase() && (before.is_lowercase() || !matches!(small(), "" | "s" | "v"))
}

/// A rule for splitting a word into pieces. It gets two adjacent characters and the text after them, and returns true
/// to cut between the two.
type SplitRule = fn(char, char, &str) -> bool;

fn pieces(mut text: &str, is_cut: SplitRule) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let piece = first_piece(text, is_cut);
        text = &text[piece.len()..];
        (!piece.is_empty()).then_some(piece)
    })
}

fn first_piece(text: &str, is_cut: SplitRule) -> &str {
    let mut pairs = text.chars().zip(text.char_indices().skip(1));
    let cut = pairs.find(|(a, (at, b))| is_cut(*a, *b, &text[at + b.len_utf8()..]));
    &text[..cut.map_or(text.len(), |(_, (at, _))| at)]
}

fn is_letter(c: char) -> bool {
    c.is_alphanumeric() || is_combining_mark(c)
}

/// Includes the digits. Other languages attach their endings to Latin names, as Korean does in `API를`.
fn is_latin(c: char) -> bool {
    c < '\u{370}'
}

/// The letters of Thai, Lao, Burmese, Khmer, Japanese and Chinese.
fn is_unspaced(c: char) -> bool {
    matches!(c,
        '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}' | '々' | '\u{3040}'..='\u{30ff}'
        | '\u{3400}'..='\u{9fff}' | '\u{20000}'..='\u{3ffff}')
        && is_letter(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_as_a_whole_and_by_its_parts() {
        for (text, expected) in [
            ("XMLParser's", "xmlparser xml parser"),
            ("(send_mail)", "send mail send_mail"),
            ("utf8Decode", "utf8decode utf8 utf decode"),
            ("sha256sum", "sha256sum sha 256 sum"),
            ("URLs IPv6 k8s 3fa85f64", "urls ipv6 ipv k8s 3fa85f64"),
            ("C, C#. (C++) F♯", "c c# c++ f#"),
            ("C/C++17", "c c++ 17 c/c++17"),
            ("issue#7 count++", "issue 7 issue#7 count++ count"),
            (".NET ASP.NET example.net", ".net asp .net asp.net example net example.net"),
            ("API를", "api 를 api를"),
            ("C#で3月", "c# 3 で で3 月 3月"),
            ("Straße IŞIK ışık Новый", "strasse isik isik новый"),
        ] {
            let mut words = Vec::new();
            for_each_word(text, |word| words.push(word.to_owned()));
            assert_eq!(words.join(" "), expected);
        }
    }
}
