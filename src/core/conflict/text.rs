//! Merges the edits that several siblings made to the same text.
//!
//! A diff between the common base and a sibling gives the sibling's edits. The diff compares lines first, and then the
//! words within changed lines. If two siblings changed the same words differently, the texts do not merge. For example,
//! if one sibling changed `100` to `150` and another to `200`, the result must not be `250`. If several siblings
//! inserted text at the same place, the insertions follow in the order of the siblings. Equal insertions appear once.
//! The result does not depend on clocks or random numbers, so it is the same on every node.

use std::collections::BTreeMap;

use unicode_segmentation::UnicodeSegmentation;

use crate::crdt::difference::{Stretch, stretches, tokenized};

/// The maximum total size of the base and all siblings, in bytes.
pub const TEXT_BYTES_MAX: usize = 256 << 10;

/// The maximum number of word pairs to compare. In the worst case, a diff compares every pair of words. Each pair takes
/// 0.4 ns, so a merge takes at most about 50 ms.
const WORK_MAX: u64 = 1 << 27;

/// The reason why texts do not merge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unmerged {
    #[error("the texts are longer than {} KiB together", TEXT_BYTES_MAX >> 10)]
    TooLong,
    #[error("the texts differ too much to be merged word by word: break them into lines")]
    TooDifferent,
    #[error("two of the texts changed the same words: `{0}`")]
    SameWords(String),
}

/// An edit that replaces the bytes `start..end` of the base with the text `after`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Edit<'t> {
    start: usize,
    end: usize,
    after: &'t str,
}

/// Applies the edits of all texts to the base. Insertions at the same place follow in the order of `texts`.
pub fn merged(base: &str, texts: &[&str]) -> Result<String, Unmerged> {
    let bytes = texts.iter().map(|text| text.len()).fold(base.len(), usize::saturating_add);
    if bytes > TEXT_BYTES_MAX {
        return Err(Unmerged::TooLong);
    }
    let mut work = WORK_MAX;
    let (mut put, mut gone) = (BTreeMap::<usize, Vec<&str>>::new(), Vec::new());
    for text in texts {
        for edit in edits(base, text, &mut work)? {
            match edit.start == edit.end {
                true => {
                    let there = put.entry(edit.start).or_default();
                    if !there.contains(&edit.after) {
                        there.push(edit.after);
                    }
                }
                false => gone.push(edit),
            }
        }
    }
    gone.sort();
    // The same edit by several siblings counts once.
    gone.dedup();
    if let Some(pair) = gone.windows(2).find(|pair| pair[1].start < pair[0].end) {
        return Err(Unmerged::SameWords(base[pair[1].start..pair[0].end].trim().chars().take(40).collect()));
    }
    Ok(apply(base, &gone, put))
}

/// Applies the edits to the base. The edits in `gone` must not overlap, and must be sorted by position.
fn apply(base: &str, gone: &[Edit<'_>], put: BTreeMap<usize, Vec<&str>>) -> String {
    let mut put = put.into_iter().peekable();
    let (mut text, mut at) = (String::with_capacity(base.len()), 0);
    // If something was inserted where other text was replaced, the insertion comes first.
    let mut until = |to: usize, text: &mut String, at: &mut usize| {
        while let Some((place, pieces)) = put.next_if(|(place, _)| *place <= to) {
            if place > *at {
                text.push_str(&base[*at..place]);
                *at = place;
            }
            pieces.iter().for_each(|piece| text.push_str(piece));
        }
    };
    for edit in gone {
        until(edit.start, &mut text, &mut at);
        if edit.start > at {
            text.push_str(&base[at..edit.start]);
        }
        text.push_str(edit.after);
        at = edit.end;
    }
    until(base.len(), &mut text, &mut at);
    text.push_str(&base[at..]);
    text
}

fn edits<'t>(base: &str, text: &'t str, work: &mut u64) -> Result<Vec<Edit<'t>>, Unmerged> {
    let mut edits = Vec::new();
    for lines in changed(base, text, |text| text.split_inclusive('\n'), work)? {
        let (before, after) = (&base[lines.old.clone()], &text[lines.new]);
        for words in changed(before, after, |text| text.split_word_bounds(), work)? {
            let (start, end) = (lines.old.start + words.old.start, lines.old.start + words.old.end);
            edits.push(Edit { start, end, after: &after[words.new] });
        }
    }
    Ok(edits)
}

/// Subtracts the cost of the comparison from `work`, and then returns the parts that differ.
fn changed<'t, T: Iterator<Item = &'t str>>(
    before: &'t str,
    after: &'t str,
    tokens: impl Fn(&'t str) -> T,
    work: &mut u64,
) -> Result<Vec<Stretch>, Unmerged> {
    let input = tokenized(before, after, tokens);
    // The diff skips the common beginning and end.
    let shorter = input.before.len().min(input.after.len());
    let alike = |pairs: &mut dyn Iterator<Item = bool>| pairs.take_while(|alike| *alike).count();
    let start = alike(&mut input.before.iter().zip(&input.after).map(|(a, b)| a == b));
    let end = alike(&mut input.before.iter().rev().zip(input.after.iter().rev()).map(|(a, b)| a == b));
    let differ = input.before.len() + input.after.len() - 2 * (start + end).min(shorter);
    *work = work.checked_sub((differ * differ) as u64).ok_or(Unmerged::TooDifferent)?;
    Ok(stretches(&input))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[track_caller]
    fn merges(base: &str, texts: &[&str], expected: &str) {
        assert_eq!(merged(base, texts).as_deref(), Ok(expected));
    }

    #[test]
    fn edits_at_different_places_are_all_kept() {
        merges("the fox", &["the quick fox", "the fox jumps"], "the quick fox jumps");
        merges("a b c d", &["b c d", "a b c", "a b, c d"], "b, c");
        merges("one\ntwo\nthree\n", &["one\n2\nthree\n", "one\ntwo\nthree\nfour\n"], "one\n2\nthree\nfour\n");
        merges("", &["one", "two"], "onetwo");
        merges("the colour of snow", &["the color of snow", "the colour of the snow"], "the color of the snow");
    }

    #[test]
    fn equal_edits_are_applied_once() {
        merges("teh fox", &["the fox", "the fox", "teh quick fox"], "the quick fox");
        merges("x", &["x y", "x y"], "x y");
    }

    #[test]
    fn different_edits_of_the_same_words_do_not_merge() {
        for (base, one, two) in [
            ("100", "150", "200"),
            ("retry 3 times", "retry 10 times", "retry 5 times"),
            ("one two three four", "one four", "one two and 3 four"),
            ("gone", "", "still here"),
        ] {
            assert!(matches!(merged(base, &[one, two]), Err(Unmerged::SameWords(_))), "{base}");
        }
        assert_eq!(merged("a big red fox", &["a fox", "a big blue fox"]), Err(Unmerged::SameWords("red".into())));
    }

    #[test]
    fn letters_of_several_bytes_are_never_cut() {
        merges("näive 👩‍👩‍👧 end", &["naive 👩‍👩‍👧 end", "näive 👩‍👩‍👦 end"], "naive 👩‍👩‍👦 end");
    }

    #[test]
    fn texts_too_long_or_too_different_are_not_merged() {
        let long = "a\n".repeat(TEXT_BYTES_MAX / 4);
        assert_eq!(merged(&long, &[&long]).as_deref(), Ok(long.as_str()));
        assert_eq!(merged(&long, &[&long, "a"]), Err(Unmerged::TooLong));
        let words = |seed: u32| {
            let word = |n: u32| ["a ", "b ", "c ", "d "][(n.wrapping_mul(seed) >> 7) as usize % 4];
            (0..20_000).map(word).collect::<String>()
        };
        assert_eq!(merged(&words(2_654_435_761), &[&words(40_503)]), Err(Unmerged::TooDifferent));
        // Long texts merge if only a few words differ.
        let prose = words(2_654_435_761);
        assert!(merged(&prose, &[&format!("{prose}and more")]).is_ok());
    }

    proptest! {
        /// Unchanged siblings have no effect. If only one sibling changed, its text is the result.
        #[test]
        fn a_single_changed_text_is_the_result(base in "[ab é\\n👩‍👧]{0,24}", text in "[ab é\\n👩‍👧]{0,24}") {
            prop_assert_eq!(merged(&base, &[&text]), Ok(text.clone()));
            prop_assert_eq!(merged(&base, &[&base, &text, &base]), Ok(text.clone()));
            prop_assert_eq!(merged(&base, &[&text, &text]), Ok(text));
        }

        /// Edits before and after an unchanged middle part are merged. The middle part is longer than any of the words.
        #[test]
        fn edits_of_separate_lines_are_both_kept(
            head in "[ab ]{0,12}", tail in "[ab ]{0,12}", one in "[ab ]{0,12}", two in "[ab ]{0,12}",
        ) {
            let text = |head: &str, tail: &str| format!("{head}\n#\n{tail}");
            let merged = merged(&text(&head, &tail), &[&text(&one, &tail), &text(&head, &two)]);
            prop_assert_eq!(merged, Ok(text(&one, &two)));
        }
    }
}
