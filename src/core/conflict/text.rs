//! Merges the edits that several siblings made to the same text.
//!
//! A diff between the common base and a sibling gives the sibling's edits. The diff compares lines. If no text has a
//! second line, it compares words. As in `diff3`, the texts merge only if an unchanged line or word separates any two
//! different edits. A space counts as a word. So each line of the result is a line that somebody wrote. Equal edits
//! count once. The result does not depend on the order of the siblings.

use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput};
use unicode_segmentation::UnicodeSegmentation;

/// The maximum total size of the base and all siblings, in bytes.
pub const TEXT_BYTES_MAX: usize = 256 << 10;

/// The maximum number of pairs of lines or words to compare. In the worst case, a diff compares every pair. Each takes
/// 0.4 ns, so a merge takes at most about 50 ms.
const WORK_MAX: u64 = 1 << 27;

/// The reason why a three-way merge of concurrent edits to a text failed: the edits collide, or the texts are too long
/// or too different to compare.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextMergeError {
    #[error("the texts are longer than {} KiB together", TEXT_BYTES_MAX >> 10)]
    TooLong,
    #[error("the texts differ in too many lines or words")]
    TooDifferent,
    #[error("two of the texts have different edits at or next to line {0} of the earlier text")]
    SameLines(usize),
    #[error("two of the texts have different edits at or next to the same words: `{0}`")]
    SameWords(String),
}

/// One hunk in the diff between the base and a sibling: it replaces the tokens `start..end` of the base with `after`. A
/// token is a line or a word.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TextHunk<'t> {
    start: usize,
    end: usize,
    after: &'t [&'t str],
}

/// Applies the edits of all texts to the base.
pub fn merge_texts(base: &str, texts: &[&str]) -> Result<String, TextMergeError> {
    let bytes = texts.iter().map(|text| text.len()).fold(base.len(), usize::saturating_add);
    if bytes > TEXT_BYTES_MAX {
        return Err(TextMergeError::TooLong);
    }
    let has_lines = texts.iter().chain([&base]).any(|text| text.lines().nth(1).is_some());
    let base = tokens(base, has_lines);
    let texts: Vec<Vec<&str>> = texts.iter().map(|text| tokens(text, has_lines)).collect();
    let mut work = WORK_MAX;
    let mut all = Vec::new();
    for text in &texts {
        all.extend(edits(&base, text, &mut work)?);
    }
    all.sort();
    all.dedup();
    if let Some(pair) = all.windows(2).find(|pair| pair[1].start <= pair[0].end) {
        return Err(match has_lines {
            true => TextMergeError::SameLines((pair[1].start + 1).min(base.len()).max(1)),
            false => TextMergeError::SameWords(excerpt(&base, pair[1].start..pair[0].end)),
        });
    }
    let mut text = String::new();
    let mut at = 0;
    for edit in all {
        text.extend(base[at..edit.start].iter().chain(edit.after).copied());
        at = edit.end;
    }
    text.extend(base[at..].iter().copied());
    Ok(text)
}

fn tokens(text: &str, has_lines: bool) -> Vec<&str> {
    if has_lines { text.split_inclusive('\n').collect() } else { text.split_word_bounds().collect() }
}

/// The start of these words. If the range is empty, the words around it.
fn excerpt(words: &[&str], Range { start, end }: Range<usize>) -> String {
    let range = if start < end { start..end } else { start.saturating_sub(2)..words.len().min(end + 2) };
    words[range].concat().trim().chars().take(40).collect()
}

/// Subtracts the cost of the comparison from `work`, and then returns the edits that turn `base` into `text`.
fn edits<'t>(base: &[&'t str], text: &'t [&'t str], work: &mut u64) -> Result<Vec<TextHunk<'t>>, TextMergeError> {
    // The diff skips the common beginning and end.
    let start = base.iter().zip(text).take_while(|(a, b)| a == b).count();
    let end = base.iter().rev().zip(text.iter().rev()).take_while(|(a, b)| a == b).count();
    let differ = (base.len() + text.len() - 2 * (start + end).min(base.len().min(text.len()))) as u64;
    *work = work.checked_sub(differ * differ).ok_or(TextMergeError::TooDifferent)?;
    let mut input = InternedInput::default();
    input.update_before(base.iter().copied());
    input.update_after(text.iter().copied());
    let mut diff = Diff::compute(Algorithm::Myers, &input);
    // Among equal lines, an edit has several possible places. The same edit must get the same place in each text.
    diff.postprocess_no_heuristic(&input);
    let edits = diff.hunks().map(|hunk| TextHunk {
        start: hunk.before.start as usize,
        end: hunk.before.end as usize,
        after: &text[hunk.after.start as usize..hunk.after.end as usize],
    });
    Ok(edits.collect())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[track_caller]
    fn merges(base: &str, texts: &[&str], expected: &str) {
        assert_eq!(merge_texts(base, texts).as_deref(), Ok(expected));
    }

    #[test]
    fn edits_at_different_places_are_all_kept() {
        merges("the fox", &["the quick fox", "the fox jumps"], "the quick fox jumps");
        merges("a b c d", &["b c d", "a b c", "a b, c d"], "b, c");
        merges("one\ntwo\nthree\n", &["one\n2\nthree\n", "one\ntwo\nthree\nfour\n"], "one\n2\nthree\nfour\n");
        merges("one two", &["ONE two", "one TWO"], "ONE TWO");
        merges("one two\n", &["ONE two\n", "one TWO\n"], "ONE TWO\n");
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
            ("", "one", "two"),
            ("allow", "allow ann", "allow bob"),
            ("allow ann and bob", "allow ann", "allow ann and not bob"),
        ] {
            assert!(matches!(merge_texts(base, &[one, two]), Err(TextMergeError::SameWords(_))), "{base}");
        }
        assert_eq!(
            merge_texts("a big red fox", &["a fox", "a big blue fox"]),
            Err(TextMergeError::SameWords("red".into()))
        );
    }

    /// `git merge-file` and `diff3` report a conflict for each of these.
    #[test]
    fn edits_of_the_same_or_of_neighbouring_lines_do_not_merge() {
        let base = "allow ann\nallow bob\ndeny cy\n";
        for (one, two, line) in [
            ("allow ann\ndeny cy\n", "allow ann\nallow bob # until May\ndeny cy\n", 2),
            ("allow ann\ndeny bob\ndeny cy\n", "allow ann\nallow all\ndeny cy\n", 2),
            ("deny ann\nallow bob\ndeny cy\n", "allow ann\ndeny bob\ndeny cy\n", 2),
            ("allow ann\nallow bob\ndeny cy\nallow di\n", "allow ann\nallow bob\ndeny cy\ndeny di\n", 3),
            ("deny cy\n", "allow ann\nallow di\nallow bob\ndeny cy\n", 2),
        ] {
            assert_eq!(merge_texts(base, &[one, two]), Err(TextMergeError::SameLines(line)), "{one:?} {two:?}");
        }
        assert_eq!(merge_texts("a b", &["A b", "a B\nc"]), Err(TextMergeError::SameLines(1)), "one side has lines");
    }

    #[test]
    fn letters_of_several_bytes_are_never_cut() {
        merges("näive 👩‍👩‍👧 end", &["naive 👩‍👩‍👧 end", "näive 👩‍👩‍👦 end"], "naive 👩‍👩‍👦 end");
    }

    #[test]
    fn texts_too_long_or_too_different_are_not_merged() {
        let long = "a\n".repeat(TEXT_BYTES_MAX / 4);
        assert_eq!(merge_texts(&long, &[&long]).as_deref(), Ok(long.as_str()));
        assert_eq!(merge_texts(&long, &[&long, "a"]), Err(TextMergeError::TooLong));
        let words = |seed: u32| {
            let word = |n: u32| ["a ", "b ", "c ", "d "][(n.wrapping_mul(seed) >> 7) as usize % 4];
            (0..20_000).map(word).collect::<String>()
        };
        assert_eq!(merge_texts(&words(2_654_435_761), &[&words(40_503)]), Err(TextMergeError::TooDifferent));
        // Long texts merge if only a few words differ.
        let prose = words(2_654_435_761);
        assert!(merge_texts(&prose, &[&format!("{prose}and more")]).is_ok());
    }

    proptest! {
        /// Unchanged siblings have no effect. If only one sibling changed, its text is the result.
        #[test]
        fn a_single_changed_text_is_the_result(base in "[ab é\\n👩‍👧]{0,24}", text in "[ab é\\n👩‍👧]{0,24}") {
            prop_assert_eq!(merge_texts(&base, &[&text]), Ok(text.clone()));
            prop_assert_eq!(merge_texts(&base, &[&base, &text, &base]), Ok(text.clone()));
            prop_assert_eq!(merge_texts(&base, &[&text, &text]), Ok(text));
        }

        #[test]
        fn each_merged_line_was_written_and_the_order_of_the_texts_does_not_matter(
            lines in prop::collection::vec(("[ab]", "[ab]( [ab])?", "[ab]( [ab])?", 0..8), 2..8),
        ) {
            let text = |side: i32| -> String {
                let line = |(old, one, two, change): &(String, String, String, i32)| match (side, change) {
                    (1, 0) | (2, 1) => String::new(),
                    (1, 2 | 4) => format!("{one}\n"),
                    (2, 3 | 0) => format!("{old} {two}\n"),
                    _ => format!("{old}\n"),
                };
                lines.iter().map(line).collect()
            };
            let base = text(0);
            let one = text(1);
            let two = text(2);
            let result = merge_texts(&base, &[&one, &two]);
            prop_assert_eq!(&result, &merge_texts(&base, &[&two, &one]));
            for line in result.iter().flat_map(|text| text.lines()) {
                prop_assert!(one.lines().chain(two.lines()).any(|written| written == line), "{result:?}");
            }
        }

        /// Edits before and after an unchanged middle part are merged. The middle part is longer than any of the words.
        #[test]
        fn edits_of_separate_lines_are_both_kept(
            head in "[ab ]{0,12}", tail in "[ab ]{0,12}", one in "[ab ]{0,12}", two in "[ab ]{0,12}",
        ) {
            let text = |head: &str, tail: &str| format!("{head}\n#\n{tail}");
            let merged = merge_texts(&text(&head, &tail), &[&text(&one, &tail), &text(&head, &two)]);
            prop_assert_eq!(merged, Ok(text(&one, &two)));
        }
    }
}
