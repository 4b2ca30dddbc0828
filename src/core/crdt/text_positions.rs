//! Converts the positions of a splice into code points, which is what a `text` field counts.
//!
//! Each language indexes its strings in its own unit. The node converts, and not the client, because only the node has
//! the text that the splice applies to.

use folkmoot_base::edit::TextUnit;
use serde_json::Value as Json;

use super::collaborative::AutomergeCells;
use super::text::{self, TextEdit};

/// A step in an edit of a text, with the unit in which its writer has counted.
#[derive(Clone, Copy, Debug, Hash)]
pub struct TextStep<'a> {
    pub edit: TextEdit<'a>,
    pub unit: TextUnit,
}

impl<'a> TextStep<'a> {
    pub fn set(text: &'a str) -> Self {
        Self { edit: TextEdit::Set(text), unit: TextUnit::CodePoints }
    }

    pub fn splice(unit: TextUnit, at: usize, delete: usize, insert: &'a str) -> Self {
        Self { edit: TextEdit::Splice { at, delete, insert }, unit }
    }
}

/// The reason why a splice cannot begin or end at a position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PositionError {
    #[error("the text has {len} {}, so a splice cannot reach position {position}", plural(.unit))]
    Outside { position: usize, len: usize, unit: TextUnit },
    #[error(
        "position {position} is inside the character {character:?}, counted in {}: a splice must begin and end between \
         two characters",
        plural(.unit)
    )]
    InsideCharacter { position: usize, character: char, unit: TextUnit },
}

/// Returns the same steps, with their positions in code points.
pub fn in_code_points<'a>(
    cells: &AutomergeCells<'_>,
    steps: &[TextStep<'a>],
) -> Result<Vec<TextEdit<'a>>, PositionError> {
    // Only a conversion is worth reading the whole text.
    if steps.iter().all(|step| step.unit == TextUnit::CodePoints) {
        return Ok(steps.iter().map(|step| step.edit).collect());
    }
    let shown = text::read(cells);
    let shown = shown.as_ref().or(cells.start.as_ref()).and_then(Json::as_str);
    convert(shown.unwrap_or_default().to_owned(), steps)
}

/// The positions of each step refer to the text after the steps before it, so this applies the steps to a copy.
fn convert<'a>(mut text: String, steps: &[TextStep<'a>]) -> Result<Vec<TextEdit<'a>>, PositionError> {
    let mut edits = Vec::with_capacity(steps.len());
    for step in steps {
        match step.edit {
            TextEdit::Set(new) => {
                new.clone_into(&mut text);
                edits.push(step.edit);
            }
            TextEdit::Splice { at, delete, insert } => {
                let start = byte_offset(&text, at, step.unit)?;
                let end = byte_offset(&text, at.saturating_add(delete), step.unit)?;
                let at = text[..start].chars().count();
                let delete = text[start..end].chars().count();
                text.replace_range(start..end, insert);
                edits.push(TextEdit::Splice { at, delete, insert });
            }
        }
    }
    Ok(edits)
}

fn byte_offset(text: &str, position: usize, unit: TextUnit) -> Result<usize, PositionError> {
    let mut passed = 0;
    for (offset, character) in text.char_indices() {
        if passed == position {
            return Ok(offset);
        }
        passed += width(character, unit);
        if passed > position {
            return Err(PositionError::InsideCharacter { position, character, unit });
        }
    }
    if passed < position {
        return Err(PositionError::Outside { position, len: passed, unit });
    }
    Ok(text.len())
}

fn width(character: char, unit: TextUnit) -> usize {
    match unit {
        TextUnit::CodePoints => 1,
        TextUnit::Utf16 => character.len_utf16(),
        TextUnit::Utf8 => character.len_utf8(),
    }
}

fn plural(unit: &TextUnit) -> &'static str {
    match unit {
        TextUnit::CodePoints => "code points",
        TextUnit::Utf16 => "UTF-16 units",
        TextUnit::Utf8 => "bytes",
    }
}
