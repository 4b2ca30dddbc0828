//! Turns CSV into JSON lines of plain records, without changing the spelling of a cell.

use std::io::{BufRead, Read};

use csv::{ErrorKind, Position, Reader, ReaderBuilder, StringRecord, Trim};
use folkmoot_core::document::json;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use serde_json::{Map, Value};

use super::ImportArgs;
use super::form::sample;
use super::lines::{Lines, no_room};
use crate::input::exact_value;

pub(super) fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" => Ok(b'\t'),
        [delimiter] => Ok(*delimiter),
        _ => Err("give one character, such as ';' or '\\t'"),
    }
}

/// `None` if the file is no table.
pub(super) fn delimiter_of(args: &ImportArgs) -> Option<u8> {
    let is_named = |extension| args.file.extension().is_some_and(|it| it.eq_ignore_ascii_case(extension));
    args.delimiter.or(is_named("tsv").then_some(b'\t')).or((args.csv || is_named("csv")).then_some(b','))
}

/// The lines have the numbers of the rows in a spreadsheet.
pub(super) fn to_lines(
    mut file: Lines,
    delimiter: u8,
    args: &ImportArgs,
    place: &str,
    output: Output,
) -> Result<Lines, Error> {
    let refuse = |cause: String| Error::Usage(format!("{place}: {cause}"));
    let unreadable = |error: csv::Error| match error.kind() {
        ErrorKind::Utf8 { .. } => refuse(format!("{error}. Save it as CSV in UTF-8")),
        _ => refuse(error.to_string()),
    };
    if args.collection.is_none() {
        return Err(refuse("CSV names no collection: add --collection NAME".to_owned()));
    }
    let names = reader(file.rewind()?, delimiter).headers().map_err(unreadable)?.clone();
    if names.is_empty() {
        return Err(Error::Usage(format!("{place} is empty")));
    }
    check_names(&names, &args.id_field).map_err(refuse)?;

    if let Some(name) = args.numbers.iter().find(|name| !names.iter().any(|it| it == *name)) {
        return Err(refuse(format!("no column is named `{name}`: correct --numbers")));
    }

    // The reader takes the end of the file for a closing quote. Then this empty row does not come out as one.
    let last_row = [&b"\n\"\""[..], &vec![delimiter; names.len() - 1]].concat();
    let mut columns = vec![Column::default(); names.len()];
    let mut last = StringRecord::new();
    for row in reader(file.rewind()?.chain(&last_row[..]), delimiter).into_records() {
        last = row.map_err(unreadable)?;
        if is_blank(&last) {
            last.clear();
        } else if last.len() != names.len() {
            let (line, cells) = (line_of(&last), many(last.len() as u64, "cell"));
            return Err(refuse(format!("line {line} has {cells}, but the first row has {}", names.len())));
        }
        for (column, cell) in last.iter().enumerate().filter(|(_, cell)| !cell.is_empty()) {
            if names[column].is_empty() {
                return Err(refuse(format!("column {} has values, but no name in the first row", column + 1)));
            }
            if number(cell).is_none() && args.numbers.iter().any(|name| *name == names[column]) {
                return Err(refuse(format!("`{}` has `{cell}`, which is no number", &names[column])));
            }
            columns[column].add(cell, line_of(&last));
        }
    }
    if !last.as_slice().is_empty() {
        return Err(refuse(format!("a quote in line {} is never closed", line_of(&last))));
    }
    let kinds = Vec::from_iter(names.iter().zip(&columns).map(|(name, column)| column.choose_kind(name, args, output)));

    let rows = reader(file.rewind()?, delimiter);
    Lines::of_written(|out| {
        writeln!(out).map_err(no_room)?;
        for row in rows.into_records() {
            let mut record = Map::new();
            let row = row.map_err(unreadable)?;
            for (column, cell) in row.iter().enumerate().filter(|(_, cell)| !cell.is_empty() && !is_blank(&row)) {
                let value = kinds[column].read(cell);
                record.insert(names[column].to_owned(), value.unwrap_or_else(|| cell.into()));
            }
            // Spreadsheets save rows that were emptied as a line of commas.
            let line = if record.is_empty() { String::new() } else { Value::Object(record).to_string() };
            writeln!(out, "{line}").map_err(no_room)?;
        }
        Ok(())
    })
}

fn reader<R: BufRead>(file: R, delimiter: u8) -> Reader<R> {
    ReaderBuilder::new().delimiter(delimiter).trim(Trim::Headers).flexible(true).from_reader(file)
}

/// True for a line that has only spaces.
fn is_blank(row: &StringRecord) -> bool {
    row.len() == 1 && row[0].trim().is_empty()
}

fn line_of(row: &StringRecord) -> u64 {
    row.position().map_or(0, Position::line)
}

fn check_names(names: &StringRecord, id_field: &str) -> Result<(), String> {
    if !names.iter().any(|name| name == id_field) {
        return Err(format!(
            "no column is named `{id_field}`. The first row has: {}\nName the column of the ids with --id-field. If \
             the cells are not separated by commas, add --delimiter ';'",
            sample(Vec::from_iter(names).join(", ").as_bytes())
        ));
    }
    let mut sorted = Vec::from_iter(names.iter().filter(|name| !name.is_empty()));
    sorted.sort_unstable();
    match sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("two columns are named `{}`: rename one", pair[0])),
        None => Ok(()),
    }
}

/// What the cells of a column have in common.
#[derive(Clone, Default)]
struct Column {
    kind: Kind,
    numbers: u64,
    texts: u64,
    /// The start of the first text, and its line.
    first_text: Option<(String, u64)>,
}

impl Column {
    fn add(&mut self, cell: &str, line: u64) {
        let kind = Kind::of(cell);
        self.kind = self.kind.max(kind);
        if kind == Kind::Text {
            self.texts += 1;
            self.first_text.get_or_insert_with(|| (sample(cell.as_bytes()), line));
        } else if number(cell).is_some() {
            self.numbers += 1;
        }
    }

    /// Says so if numbers stay texts, because filters, sorts and sums would not take them for numbers.
    fn choose_kind(&self, name: &str, args: &ImportArgs, output: Output) -> Kind {
        if name == args.id_field {
            return Kind::Text;
        }
        if args.numbers.iter().any(|it| it == name) {
            return Kind::Number;
        }
        if self.kind == Kind::Scalar {
            return Kind::Scalar;
        }
        match &self.first_text {
            None => output
                .say(format!("`{name}` stays text, to keep spellings such as 007 or 9.50. For numbers, use --numbers")),
            Some((cell, line)) if self.numbers >= self.texts => {
                output.say(format!(
                    "`{name}` stays text, because line {line} has `{cell}`. For numbers, correct or empty such cells"
                ));
            }
            Some(_) => {}
        }
        Kind::Text
    }
}

/// The type of a column. It has only one, so that the postcodes 01067 and 10115 are both texts.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Booleans, and numbers that read back in the same spelling.
    #[default]
    Scalar,
    /// Numbers in any spelling.
    Number,
    Text,
}

impl Kind {
    fn of(cell: &str) -> Self {
        [Self::Scalar, Self::Number].into_iter().find(|kind| kind.read(cell).is_some()).unwrap_or(Self::Text)
    }

    /// `None` if the cell is a text.
    fn read(self, cell: &str) -> Option<Value> {
        match (self, cell) {
            // Spreadsheets write booleans in capitals.
            (Self::Scalar, "true" | "TRUE") => Some(true.into()),
            (Self::Scalar, "false" | "FALSE") => Some(false.into()),
            (Self::Scalar, _) => exact_value(cell).ok().filter(Value::is_number),
            (Self::Number, _) => number(cell),
            (Self::Text, _) => None,
        }
    }
}

fn number(cell: &str) -> Option<Value> {
    let integer = cell.trim().parse::<i64>().ok().map(Value::from);
    integer.or_else(|| json::parse::<Value>(cell).ok().filter(Value::is_number))
}
