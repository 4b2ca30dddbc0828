//! `text`: collaborative text. If people edit one text at the same time, each edit stays where it was made.
//! Each text takes kilobytes and keeps its history. Use it for text that people write, not for values that change
//! often.

use automerge::transaction::Transactable;
use automerge::{AutoCommit, Change, ObjId, ObjType, ROOT, ReadDoc};
use serde_json::Value as Json;

use super::collaborative::{
    self, AutomergeCells, AutomergeContent, CollaborativeRules, Content, ContentEdit, EditDraft, EditError,
    HistoryRules, KEY,
};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::text_diff::diff_splices;
use crate::clock::ReplicaId;

pub(super) const TEXT: KindRules = KindRules {
    family: Family::Collaborative(&CollaborativeRules {
        read,
        siblings: collaborative::siblings::<TextContent>,
        unattached: collaborative::unattached::<TextContent>,
        written_by,
    }),
    fits: Json::is_string,
    expected: "a string",
    overruling: Overruling::Nothing,
    restore: Restore::Exactly,
};

/// One step in an edit of a `text` field: a replacement of the whole text, or a splice. The steps of an edit are
/// applied together. Positions count Unicode code points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TextEdit<'a> {
    /// Replaces the text. Edits only the places where the old and the new text differ.
    Set(&'a str),
    /// Deletes `delete` characters at `at`, then inserts text there.
    Splice { at: usize, delete: usize, insert: &'a str },
}

impl TextEdit<'_> {
    /// The text that the step inserts.
    pub fn text(&self) -> &str {
        match self {
            Self::Set(text) | Self::Splice { insert: text, .. } => text,
        }
    }

    /// Checks the step against a text of `len` characters. Returns the length of the text after the step.
    fn check(&self, len: usize) -> Result<usize, EditError> {
        match *self {
            Self::Set(new) => Ok(new.chars().count()),
            Self::Splice { at, delete, insert } => {
                let is_inside = at.checked_add(delete).is_some_and(|end| end <= len && isize::try_from(end).is_ok());
                let kept =
                    is_inside.then_some(len.wrapping_sub(delete)).ok_or(EditError::Outside { at, delete, len })?;
                Ok(kept + insert.chars().count())
            }
        }
    }
}

/// The [`AutomergeContent`] of a `text` field: an Automerge text.
struct TextContent;

impl AutomergeContent for TextContent {
    const EMPTY: ObjType = ObjType::Text;

    fn is_stored_whole(is_set: bool, _: HistoryRules) -> bool {
        is_set
    }

    fn read(document: &AutoCommit) -> Option<Json> {
        document.text(object(document).ok()?).ok().map(Json::from)
    }

    fn set(document: &mut AutoCommit, _: Option<&Json>, new: &Json) -> Result<(), EditError> {
        set(document, &object(document)?, new.as_str().unwrap_or_default())
    }
}

/// Returns `None` if the cells hold no text.
pub fn read(cells: &AutomergeCells<'_>) -> Option<Json> {
    collaborative::read::<TextContent>(cells)
}

/// The text that the changes insert.
fn written_by(changes: &[Change]) -> Json {
    let values = changes.iter().flat_map(|change| change.decode().operations).filter_map(|op| op.primitive_value());
    values.filter_map(|value| value.as_str().map(str::to_owned)).collect::<String>().into()
}

/// Applies the steps in order.
pub fn edit(cells: &AutomergeCells<'_>, me: ReplicaId, steps: &[TextEdit<'_>]) -> Result<EditDraft, EditError> {
    let last_set = steps.iter().rposition(|step| matches!(step, TextEdit::Set(_)));
    let (overwritten, steps) = match last_set {
        Some(last) => (&steps[..last], &steps[last..]),
        None => (&steps[..0], steps),
    };
    if !overwritten.is_empty() {
        // The earlier steps have no effect, but an invalid one must still be refused.
        let text = read(cells);
        let len = text.as_ref().or(cells.start.as_ref()).and_then(Json::as_str).map_or(0, |text| text.chars().count());
        overwritten.iter().try_fold(len, |len, step| step.check(len))?;
    }
    let (set, splices) = match steps {
        [TextEdit::Set(new), splices @ ..] => (Some(Json::from(*new)), splices),
        splices => (None, splices),
    };
    let mut what = blake3::Hasher::new();
    for step in splices {
        if let TextEdit::Splice { at, delete, insert } = step {
            what.update(format!("{at}:{delete}:{}:", insert.len()).as_bytes()).update(insert.as_bytes());
        }
    }
    let what = what.finalize();
    let result = after_keystroke(cells, steps)?;
    let steps = |document: &mut AutoCommit| -> Result<_, EditError> {
        let text = object(document)?;
        let mut len = document.length(&text);
        for step in splices {
            let after = step.check(len)?;
            if let TextEdit::Splice { at, delete, insert } = *step {
                document.splice_text(&text, at, delete as isize, insert)?;
            }
            len = after;
        }
        Ok(result.map(Content::from))
    };
    collaborative::draft_edit::<TextContent>(
        cells,
        me,
        ContentEdit { set: set.as_ref().map(Into::into), steps, what: what.as_bytes() },
    )
}

/// The text after a single splice, and `None` after any other edit. Automerge would read it character by character.
fn after_keystroke(cells: &AutomergeCells<'_>, steps: &[TextEdit<'_>]) -> Result<Option<Json>, EditError> {
    let [step @ TextEdit::Splice { at, delete, insert }] = *steps else { return Ok(None) };
    let Some(Json::String(mut text)) = read(cells) else { return Ok(None) };
    step.check(text.chars().count())?;
    let start = bytes_of_first(&text, at);
    let end = start + bytes_of_first(&text[start..], delete);
    text.replace_range(start..end, insert);
    Ok(Some(text.into()))
}

fn bytes_of_first(text: &str, characters: usize) -> usize {
    let mut rest = text.chars();
    if let Some(last) = characters.checked_sub(1) {
        rest.nth(last);
    }
    text.len() - rest.as_str().len()
}

fn set(document: &mut AutoCommit, text: &ObjId, new: &str) -> Result<(), EditError> {
    let old = document.text(text)?;
    // Start from the end, so that no edit moves the position of another.
    for edit in diff_splices(&old, new).into_iter().rev() {
        document.splice_text(text, edit.at, edit.delete as isize, edit.insert)?;
    }
    Ok(())
}

fn object(document: &impl ReadDoc) -> Result<ObjId, EditError> {
    let found = document.get(ROOT, KEY)?;
    let text = found.filter(|(value, _)| matches!(value, automerge::Value::Object(ObjType::Text)));
    text.map(|(_, id)| id).ok_or_else(|| EditError::Automerge("the document holds no text".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crdt::collaborative::tests::{Field, replica};

    fn edited(field: &Field, n: u8, step: TextEdit<'_>) -> Field {
        field.after(n, edit(&field.cells(), replica(n), &[step]))
    }

    #[test]
    fn concurrent_edits_of_one_text_both_stay() {
        let first = edited(&Field::default(), 1, TextEdit::Set("the fox"));
        let a = edited(&first, 1, TextEdit::Splice { at: 4, delete: 0, insert: "quick " });
        let b = edited(&first, 2, TextEdit::Set("the fox jumps"));
        for both in [a.joined(&b), b.joined(&a)] {
            assert_eq!(read(&both.cells()).unwrap(), "the quick fox jumps");
        }
        let settled = edited(&a.joined(&b), 1, TextEdit::Set("the quick fox jumped"));
        assert_eq!(read(&settled.cells()).unwrap(), "the quick fox jumped");
    }

    #[test]
    fn the_same_text_set_on_both_sides_is_not_doubled() {
        let both = |before: &Field, text| {
            edited(before, 1, TextEdit::Set(text)).joined(&edited(before, 2, TextEdit::Set(text)))
        };
        let new = both(&Field::default(), "state: idle");
        assert_eq!(read(&new.cells()).unwrap(), "state: idle");
        assert_eq!(read(&both(&new, "state: running on ash").cells()).unwrap(), "state: running on ash");
        // This also works if each side continues to edit the text.
        let side = |n, at, insert| {
            let steps = [TextEdit::Set("one two"), TextEdit::Splice { at, delete: 0, insert }];
            new.after(n, edit(&new.cells(), replica(n), &steps))
        };
        assert_eq!(read(&side(1, 0, "<").joined(&side(2, 7, ">")).cells()).unwrap(), "<one two>");
    }

    #[test]
    fn concurrently_created_texts_merge() {
        let begin = |n, text| edited(&Field::default(), n, TextEdit::Set(text));
        let text = read(&begin(1, "left").joined(&begin(2, "right")).cells()).unwrap();
        assert!(text == "leftright" || text == "rightleft", "{text}");
    }

    #[test]
    fn edits_are_deterministic_and_an_unchanged_text_writes_nothing() {
        let empty = Field::default();
        let first = || edit(&empty.cells(), replica(1), &[TextEdit::Set("a")]).unwrap();
        assert_eq!(first(), first());
        let field = empty.after(1, Ok(first()));
        assert_eq!(edited(&field, 1, TextEdit::Set("a")), field);
        let outside = edit(&field.cells(), replica(1), &[TextEdit::Splice { at: 1, delete: 1, insert: "" }]);
        assert_eq!(outside, Err(EditError::Outside { at: 1, delete: 1, len: 1 }));
    }

    #[test]
    fn the_steps_of_an_edit_apply_in_order() {
        let steps = [
            TextEdit::Splice { at: 0, delete: 0, insert: "lost" },
            TextEdit::Set("set anew"),
            TextEdit::Splice { at: 0, delete: 3, insert: "begun" },
            TextEdit::Splice { at: 5, delete: 1, insert: ", " },
        ];
        let field = Field::default();
        let field = field.after(1, edit(&field.cells(), replica(1), &steps));
        assert_eq!(read(&field.cells()).unwrap(), "begun, anew");
        let outside = [TextEdit::Splice { at: 99, delete: 0, insert: "" }, TextEdit::Set("later")];
        assert!(edit(&field.cells(), replica(1), &outside).is_err());
    }
}
