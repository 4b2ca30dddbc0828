//! Diffs two texts, and returns edits that a person might have made. When a client writes the whole value of a `text`
//! field, only these edits are applied, so that they can merge with concurrent ones.
//!
//! Short differences are compared letter by letter, longer ones word by word. If less than half of a changed range
//! stayed the same, the whole range is replaced. Two unrelated texts share thousands of letters by chance. Keeping
//! these letters would be expensive and useless.

use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput, Token};
use unicode_segmentation::UnicodeSegmentation;

/// A changed range up to this size is compared letter by letter. The size counts the bytes of both texts.
const LETTERS_MAX: usize = 4 << 10;
/// A changed range up to this size is compared word by word.
const WORDS_MAX: usize = 4 << 20;

/// A changed range shorter than this keeps its unchanged parts. For example, changing `fox` to `fog` replaces only
/// one letter.
const ALIKE_BYTES_MIN: usize = 512;

/// One edit in the diff of two texts: it deletes `delete` characters at `at`, and inserts `insert` there. `at` counts
/// code points of the old text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextSplice<'t> {
    pub at: usize,
    pub delete: usize,
    pub insert: &'t str,
}

/// A range in which two texts differ (a hunk of their diff), as byte ranges of the old and the new text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedRange {
    pub old: Range<usize>,
    pub new: Range<usize>,
}

/// The ranges in which two texts differ, in the order of their positions.
pub fn differing_ranges(old: &str, new: &str) -> Vec<ChangedRange> {
    let mut found = Vec::new();
    if let Some(middle) = middle(old, new) {
        let size = middle.old.len() + middle.new.len();
        match size <= LETTERS_MAX {
            true => letters(old, new, middle, &mut found),
            false if size > WORDS_MAX => found.push(middle),
            false => {
                for words in compare(old, new, middle, |text| text.split_word_bounds()) {
                    letters(old, new, words, &mut found);
                }
            }
        }
    }
    found
}

/// The edits that turn `old` into `new`, in the order of their positions.
pub fn diff_splices<'t>(old: &str, new: &'t str) -> Vec<TextSplice<'t>> {
    let mut counted = 0;
    let mut at = 0;
    let place = |stretch: ChangedRange| {
        at += old[counted..stretch.old.start].chars().count();
        let delete = old[stretch.old.clone()].chars().count();
        let difference = TextSplice { at, delete, insert: &new[stretch.new] };
        counted = stretch.old.end;
        at += delete;
        difference
    };
    differing_ranges(old, new).into_iter().map(place).collect()
}

/// The range between the common start and the common end of both texts.
fn middle(old: &str, new: &str) -> Option<ChangedRange> {
    let alike = |pairs: &mut dyn Iterator<Item = (char, char)>| -> usize {
        pairs.take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum()
    };
    let start = alike(&mut old.chars().zip(new.chars()));
    let old_rest = &old[start..];
    let new_rest = &new[start..];
    let end = alike(&mut old_rest.chars().rev().zip(new_rest.chars().rev()));
    let middle = ChangedRange { old: start..old.len() - end, new: start..new.len() - end };
    (middle.old.len() + middle.new.len() > 0).then_some(middle)
}

fn letters(old: &str, new: &str, stretch: ChangedRange, found: &mut Vec<ChangedRange>) {
    match stretch.old.len() + stretch.new.len() <= LETTERS_MAX {
        true => found.extend(compare(old, new, stretch, |text| text.graphemes(true))),
        false => found.push(stretch),
    }
}

/// Compares a range token by token, and returns the differences. Returns the whole range if less than half of it
/// stayed the same.
fn compare<'t, T: Iterator<Item = &'t str>>(
    old: &'t str,
    new: &'t str,
    stretch: ChangedRange,
    tokens: impl Fn(&'t str) -> T,
) -> Vec<ChangedRange> {
    let input = tokenized(&old[stretch.old.clone()], &new[stretch.new.clone()], tokens);
    let shifted = |range: Range<usize>, by: usize| range.start + by..range.end + by;
    let changed = changed_ranges(&input).into_iter().map(|changed| ChangedRange {
        old: shifted(changed.old, stretch.old.start),
        new: shifted(changed.new, stretch.new.start),
    });
    let changed: Vec<_> = changed.collect();
    let gone: usize = changed.iter().map(|changed| changed.old.len()).sum();
    let shorter = stretch.old.len().min(stretch.new.len());
    let is_unlike = (stretch.old.len() - gone) * 2 < shorter && shorter > ALIKE_BYTES_MIN;
    if is_unlike { vec![stretch] } else { changed }
}

/// Splits both texts into tokens.
pub fn tokenized<'t, T: Iterator<Item = &'t str>>(
    old: &'t str,
    new: &'t str,
    tokens: impl Fn(&'t str) -> T,
) -> InternedInput<&'t str> {
    let mut input = InternedInput::default();
    input.update_before(tokens(old));
    input.update_after(tokens(new));
    input
}

/// The ranges in which two tokenized texts differ.
pub fn changed_ranges(input: &InternedInput<&str>) -> Vec<ChangedRange> {
    let starts = |tokens: &[Token]| {
        let mut end = 0;
        let ends = tokens.iter().map(|token| {
            end += input.interner[*token].len();
            end
        });
        std::iter::once(0).chain(ends).collect::<Vec<usize>>()
    };
    let old = starts(&input.before);
    let new = starts(&input.after);
    let bytes = |starts: &[usize], run: Range<u32>| starts[run.start as usize]..starts[run.end as usize];
    let diff = Diff::compute(Algorithm::Myers, input);
    diff.hunks().map(|hunk| ChangedRange { old: bytes(&old, hunk.before), new: bytes(&new, hunk.after) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn applied(old: &str, new: &str) -> String {
        let mut text: Vec<char> = old.chars().collect();
        for edit in diff_splices(old, new).into_iter().rev() {
            text.splice(edit.at..edit.at + edit.delete, edit.insert.chars());
        }
        text.into_iter().collect()
    }

    fn words(seed: u64, count: usize) -> String {
        let word = |n: usize| format!("{:x} ", xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed) >> 40);
        (0..count).map(word).collect()
    }

    #[test]
    fn distant_changes_give_separate_small_edits() {
        let old = words(1, 15_000);
        let new = format!("A {}middle {}", &old[..50_000], &old[50_000..].replacen(' ', " late ", 9));
        let edits = diff_splices(&old, &new);
        let moved: usize = edits.iter().map(|edit| edit.insert.len() + edit.delete).sum();
        assert!(edits.len() > 10 && moved < 200, "{edits:?}");
        assert_eq!(applied(&old, &new), new);
    }

    #[test]
    fn a_completely_different_text_is_replaced_in_one_edit() {
        let old = format!("head {} tail", words(1, 15_000));
        let new = format!("head {} tail", words(2, 15_000));
        let edits = diff_splices(&old, &new);
        assert_eq!(edits.len(), 1);
        assert!(edits[0].at >= 5);
        assert_eq!(applied(&old, &new), new);
    }

    proptest! {
        #[test]
        fn the_edits_make_the_new_text(old in "[ab é\n👩🏽]{0,60}", new in "[ab é\n👩🏽]{0,60}", fill in 0usize..3) {
            let fill = words(3, fill * 600);
            let (old, new) = (format!("{old}{fill}{new}"), format!("{new}{fill}{old}"));
            prop_assert_eq!(applied(&old, &new), new);
        }
    }
}
