//! The one style of tables: a header, two spaces between the columns, and lines of at most 120 columns.
//!
//! People copy ids and names from a table, so a cell is never cut or broken by default. If a cell is too wide for its
//! column, the row continues on the next line, as in `df`. Only columns of free text wrap.

use std::fmt::{self, Display};

use ratatui::text::Span;

use crate::output::{Block, word};

/// A line is wider than this only if it has a single cell that is wider.
const WIDTH_MAX: usize = 120;
const GAP: usize = 2;
/// Text is hard to read in a narrower column.
const WRAPPED_WIDTH_MIN: usize = 16;
/// A value can have a megabyte. This much is enough to recognize it.
const BRIEF_CHARS_MAX: usize = 100;

/// A table. Its cells may have untrusted text.
#[derive(Debug)]
pub struct Table {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
    wrapped: Vec<usize>,
    if_empty: String,
}

impl Table {
    /// Write the header in capitals. An empty `head` prints no header.
    pub fn new<C: AsRef<str>>(head: impl IntoIterator<Item = C>) -> Self {
        let head = head.into_iter().map(|cell| word(cell.as_ref()).into_owned()).collect();
        Self { head, rows: Vec::new(), wrapped: Vec::new(), if_empty: "the list is empty".to_owned() }
    }

    /// Marks the columns of free text, counted from 0. They wrap if the table is too wide.
    pub fn wrap(self, columns: &[usize]) -> Self {
        Self { wrapped: columns.to_vec(), ..self }
    }

    /// Sets the message that takes the place of a table without rows.
    pub fn if_empty(self, message: impl Into<String>) -> Self {
        Self { if_empty: message.into(), ..self }
    }

    /// An empty cell is printed as `-`.
    pub fn add_row<C: AsRef<str>>(&mut self, cells: impl IntoIterator<Item = C>) {
        let text = |cell: C| if cell.as_ref().is_empty() { "-".to_owned() } else { word(cell.as_ref()).into_owned() };
        self.rows.push(cells.into_iter().map(text).collect());
    }

    pub(crate) fn empty_message(&self) -> Option<&str> {
        self.rows.is_empty().then_some(&self.if_empty)
    }

    fn head_and_rows(&self) -> impl Iterator<Item = &Vec<String>> {
        [&self.head].into_iter().chain(&self.rows)
    }

    fn widths(&self) -> Vec<usize> {
        let count = self.head_and_rows().map(Vec::len).max().unwrap_or(0);
        let room = (WIDTH_MAX + GAP).saturating_sub(GAP * count);
        let measure =
            |column| self.head_and_rows().filter_map(|row| row.get(column)).map(|it: &String| width(it)).collect();
        let cells: Vec<Vec<usize>> = (0..count).map(measure).collect();
        let fit = |whole_max: usize, wrapped_max: usize| {
            let of = |(column, cells): (usize, &Vec<usize>)| match self.wrapped.contains(&column) {
                true => cells.iter().map(|&cell| cell.min(wrapped_max)).max(),
                false => cells.iter().copied().filter(|&cell| cell <= whole_max).max(),
            };
            let widths: Vec<usize> = cells.iter().enumerate().map(|column| of(column).unwrap_or(0)).collect();
            (widths.iter().sum::<usize>() <= room).then_some(widths)
        };
        // First keep as many whole cells in their columns as possible. Free text gets the remaining room.
        let whole_max = (0..=room).rev().find(|&max| fit(max, WRAPPED_WIDTH_MIN).is_some()).unwrap_or(0);
        (0..=room).rev().find_map(|max| fit(whole_max, max)).unwrap_or_default()
    }

    fn lines(&self, row: &[String], widths: &[usize]) -> Vec<String> {
        let mut lines = Vec::new();
        let mut top = 0;
        let mut left = 0;
        for (column, (cell, &room)) in row.iter().zip(widths).enumerate() {
            if self.wrapped.contains(&column) {
                (top..).zip(wrap(cell, room)).for_each(|(line, piece)| place(&mut lines, line, left, piece));
            } else if width(cell) <= room {
                place(&mut lines, top, left, cell);
            } else {
                // Only the first cell starts at the margin, so that no other cell can pose as a row.
                let start = left.min(WIDTH_MAX.saturating_sub(width(cell)).max(GAP));
                let line = if start < left { lines.len() } else { top };
                place(&mut lines, line, start, cell);
                top = lines.len();
            }
            left += room + GAP;
        }
        lines
    }
}

impl Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = self.widths();
        let lines: Vec<String> = self.head_and_rows().flat_map(|row| self.lines(row, &widths)).collect();
        f.write_str(&lines.join("\n"))
    }
}

impl From<Table> for Block {
    fn from(table: Table) -> Self {
        Self(table.to_string())
    }
}

/// Shortens a value for a cell. Use it only if `show` or `--json` prints the whole value.
pub fn brief(value: impl Display) -> String {
    let text = value.to_string();
    match text.char_indices().nth(BRIEF_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

fn place(lines: &mut Vec<String>, line: usize, left: usize, text: &str) {
    lines.resize(lines.len().max(line + 1), String::new());
    let padding = " ".repeat(left.saturating_sub(width(&lines[line])));
    lines[line].extend([&padding, text]);
}

/// Breaks the text at a space if it can, and else inside a word.
fn wrap(mut text: &str, room: usize) -> Vec<&str> {
    let mut pieces = Vec::new();
    let overflows = |text: &str, (at, next): (usize, char)| at > 0 && width(&text[..at + next.len_utf8()]) > room;
    // Combining marks have no width, so the number of characters needs a limit of its own.
    while let Some((_, (end, next))) =
        text.char_indices().enumerate().find(|&(n, it)| n > 4 * room || overflows(text, it))
    {
        let whole = &text[..end + next.len_utf8()];
        let (end, rest) = whole.rfind(' ').map_or((end, end), |space| (space, space + 1));
        pieces.push(&text[..end]);
        text = &text[rest..];
    }
    pieces.push(text);
    pieces
}

fn width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { Span::raw(text).width() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(rows: &[[&str; 3]]) -> String {
        let mut table = Table::new(["ID", "HOST", "NOTE"]).wrap(&[2]);
        rows.iter().for_each(|row| table.add_row(row));
        table.to_string()
    }

    #[test]
    fn columns_are_aligned_by_their_width_on_a_terminal() {
        assert_eq!(table(&[["東京", "", "a b"], ["7", "oak", ""]]), "ID    HOST  NOTE\n東京  -     a b\n7     oak   -");
    }

    #[test]
    fn a_very_long_id_gets_its_own_line_and_does_not_widen_other_rows() {
        let id = "x".repeat(200);
        assert_eq!(
            table(&[[&id, "ash", "a"], ["7", "oak", "b"]]),
            format!("ID  HOST  NOTE\n{id}\n    ash   a\n7   oak   b")
        );
    }

    #[test]
    fn lines_fit_ids_stay_whole_and_no_text_is_lost() {
        for id in [1, 50, 97, 120].map(|len| "i".repeat(len)) {
            for host in [1, 50, 118].map(|len| "h".repeat(len)) {
                for note in ["京".repeat(300), "京京 ".repeat(150)] {
                    let text = table(&[[&id, &host, &note]]);
                    assert!(text.lines().all(|line| width(line) <= WIDTH_MAX), "{text}");
                    assert!(text.contains(&id) && text.contains(&host), "{text}");
                    assert_eq!(text.matches('京').count(), 300);
                    assert_eq!(text.lines().filter(|line| !line.starts_with(' ')).count(), 2, "{text}");
                }
            }
        }
    }
}
