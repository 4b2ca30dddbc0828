//! Tells the forms of an import's file apart, and turns indented JSON and arrays into JSON lines. A file that is broken
//! as a whole is refused here, before anything is written.

use std::io::{BufRead, Read, Write};

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde::de::IgnoredAny;
use serde_json::Deserializer;

use super::lines::{Lines, no_room};
use super::{ImportArgs, table};

/// The first bytes of files that people mistake for text in UTF-8, each with its name and the remedy.
const FOREIGN_FORMS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "is compressed with gzip: pipe it through `zcat`"),
    (b"\x28\xb5\x2f\xfd", "is compressed with zstd: pipe it through `zstdcat`"),
    (b"PK\x03\x04", "is a ZIP archive or a workbook: unpack it, or save the sheet as CSV in UTF-8"),
    (b"\xff\xfe", "is in UTF-16: save it as UTF-8"),
    (b"\xfe\xff", "is in UTF-16: save it as UTF-8"),
];
/// An array and indented JSON are read into the memory.
const WHOLE_BYTES_MAX: u64 = 1 << 30;
const SAMPLE_CHARS_MAX: usize = 80;

/// Opens the file as JSON lines. Also returns what their numbers count in the original.
pub(super) fn open(args: &ImportArgs, output: Output) -> Result<(Lines, &'static str), Error> {
    let place = if args.file.as_os_str() == "-" { "stdin".to_owned() } else { args.file.display().to_string() };
    let mut lines = Lines::open(&args.file)?;
    let first = lines.next()?.map(|(_, line)| line).unwrap_or_default();
    if let Some((_, problem)) = FOREIGN_FORMS.iter().find(|(start, _)| first.starts_with(start)) {
        return Err(Error::Usage(format!("{place} {problem}")));
    }
    if let Some(delimiter) = table::delimiter_of(args) {
        return Ok((table::to_lines(lines, delimiter, args, &place, output)?, "row"));
    }
    let is_array = first.trim_ascii().starts_with(b"[");
    if is_array || is_indented(&first, lines.rewind()?) {
        let refuse = |cause: String| Error::Usage(format!("{place} {cause}"));
        let mut text = Vec::new();
        let read = lines.rewind()?.take(WHOLE_BYTES_MAX + 1).read_to_end(&mut text);
        if read.map_err(|error| refuse(format!("cannot be read: {error}")))? as u64 > WHOLE_BYTES_MAX {
            return Err(refuse("has over 1 GiB: make JSON lines of it with `jq -c`".to_owned()));
        }
        let records = split(&text, is_array).map_err(|error| refuse(format!("is not valid JSON: {error}")))?;
        let convert = |out: &mut dyn Write| records.iter().try_for_each(|it| write_line(it, out).map_err(no_room));
        return Ok((Lines::of_written(convert)?, "record"));
    }
    if !first.is_empty() && !has_object_line(&mut lines)? {
        return Err(Error::Usage(format!(
            "{place} is not JSON. It begins: {}\nGive one JSON object on each line, indented objects, or an array. For \
             CSV, add --csv",
            sample(&first)
        )));
    }
    lines.rewind()?;
    Ok((lines, "line"))
}

/// True if the first object goes on after its first line, which then is not merely cut off.
fn is_indented(first: &[u8], file: impl BufRead) -> bool {
    first.trim_ascii() == b"{"
        || serde_json::from_slice::<IgnoredAny>(first).is_err_and(|error| error.is_eof())
            && matches!(Deserializer::from_reader(file).into_iter::<IgnoredAny>().next(), Some(Ok(_)))
}

fn has_object_line(lines: &mut Lines) -> Result<bool, Error> {
    lines.rewind()?;
    while let Some((_, line)) = lines.next()? {
        if line.starts_with(b"{") || line.trim_ascii().starts_with(b"{\"") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The start of a line, for a message.
pub(super) fn sample(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line.trim_ascii());
    let start = text.chars().take(SAMPLE_CHARS_MAX).collect::<String>();
    if start.len() < text.len() { start + "…" } else { start }
}

/// The text of each element of an array, or of each of several values. Parsed values could lose the digits of a number
/// before anybody has checked them.
fn split(text: &[u8], is_array: bool) -> serde_json::Result<Vec<&[u8]>> {
    let mut rest = text.trim_ascii();
    if is_array {
        serde_json::from_slice::<IgnoredAny>(text)?;
        rest = rest[1..rest.len() - 1].trim_ascii();
    } else {
        Deserializer::from_slice(text).into_iter::<IgnoredAny>().try_for_each(|value| value.map(drop))?;
    }
    let mut records = Vec::new();
    while !rest.is_empty() {
        let mut values = Deserializer::from_slice(rest).into_iter::<IgnoredAny>();
        values.next().transpose()?;
        let (record, after) = rest.split_at(values.byte_offset());
        records.push(record);
        rest = after.trim_ascii();
        rest = rest.strip_prefix(b",").unwrap_or(rest);
    }
    Ok(records)
}

/// Line breaks in JSON are only whitespace.
fn write_line(record: &[u8], out: &mut dyn Write) -> std::io::Result<()> {
    record.split(|byte| b"\r\n".contains(byte)).try_for_each(|part| out.write_all(part))?;
    writeln!(out)
}
