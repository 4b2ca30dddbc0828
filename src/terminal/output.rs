//! The output of commands. Data goes to stdout, and messages go to stderr.
//!
//! Output often contains untrusted text, so all human-readable output passes through this module. Control characters,
//! direction marks and invisible characters are escaped, and so are newlines. If a command itself prints several lines,
//! it uses [`Block`], and passes untrusted text through [`word`] first.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use folkmoot_contract::{Page, redact};
use serde::Serialize;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tracing::Level;

use crate::exit::Error;
use crate::json_log::{self, Record};
pub use crate::table::{Table, brief};
use crate::{escape, json_times};

/// Prints to stdout and stderr. With `json`, data is printed as JSON.
#[derive(Debug, Clone, Copy)]
pub struct Output {
    pub json: bool,
}

/// Text for a person. A string is printed as one line, with tabs between its columns.
pub trait Text {
    fn escaped(&self) -> Cow<'_, str>;
}

impl<T: AsRef<str> + ?Sized> Text for T {
    fn escaped(&self) -> Cow<'_, str> {
        escape(self.as_ref(), &['\t'])
    }
}

/// Several lines that the command itself wrote.
#[derive(Debug, Clone)]
pub struct Block(pub String);

impl Text for Block {
    fn escaped(&self) -> Cow<'_, str> {
        escape(&self.0, &['\t', '\n'])
    }
}

/// Escapes untrusted text for a column or a [`Block`], so that the text cannot start another column or line.
pub fn word(text: &str) -> Cow<'_, str> {
    escape(text, &[])
}

/// Like [`word`], for a JSON value. A string loses its quotes, and null becomes an empty string. Any other value
/// becomes its JSON text.
pub fn word_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => word(text).into_owned(),
        other => word(&other.to_string()).into_owned(),
    }
}

fn print_message(level: Level, text: &str) {
    match json_log::is_on() {
        true => Record::new(level, text.strip_prefix("folkmoot: ").unwrap_or(text)).print(),
        false => _ = writeln!(io::stderr().lock(), "{}", redact(text)),
    }
}

/// Returns `None` if the value has no time. The caller then prints it directly, which keeps the order of its keys.
fn with_iso_times(value: &impl Serialize) -> Option<Value> {
    let mut value = serde_json::to_value(value).ok()?;
    json_times::convert(&mut value).then_some(value)
}

/// Formats a number of bytes for a person.
pub fn bytes(count: u64) -> String {
    match count {
        0..10_000 => format!("{count} B"),
        10_000..10_000_000 => format!("{:.1} KB", count as f64 / 1e3),
        _ => format!("{:.1} MB", count as f64 / 1e6),
    }
}

impl Output {
    /// Prints one line of data, or a [`Block`].
    pub fn line(&self, text: impl Text) -> Result<(), Error> {
        let mut out = io::stdout().lock();
        out.write_all(text.escaped().as_bytes())?;
        out.write_all(b"\n")?;
        Ok(out.flush()?)
    }

    /// Writes the bytes of a file. They are not escaped, so stdout must not be a terminal.
    pub fn binary(&self, bytes: &[u8]) -> Result<(), Error> {
        let mut out = io::stdout().lock();
        out.write_all(bytes)?;
        Ok(out.flush()?)
    }

    /// Passes on what the user's own command wrote to its stderr, unchanged. Errors are ignored, because the command
    /// must go on even if nobody reads them.
    pub async fn pass_on(&self, bytes: &[u8]) {
        let mut stderr = tokio::io::stderr();
        let _ = stderr.write_all(bytes).await.and(stderr.flush().await);
    }

    /// Prints an answer on one line, as JSON. Its times become ISO times, so do not pass a bare value of a user.
    pub fn compact(&self, value: &impl Serialize) -> Result<(), Error> {
        let text = match with_iso_times(value) {
            Some(converted) => converted.to_string(),
            None => serde_json::to_string(value).map_err(io::Error::other)?,
        };
        self.line(text)
    }

    /// Prints a value as indented JSON. In JSON mode, its times become ISO times, as in [`Self::compact`].
    pub fn pretty(&self, value: &impl Serialize) -> Result<(), Error> {
        let text = match with_iso_times(value).filter(|_| self.json) {
            Some(converted) => format!("{converted:#}"),
            None => serde_json::to_string_pretty(value).map_err(io::Error::other)?,
        };
        self.line(Block(text))
    }

    /// In JSON mode, prints `value` on one line. In text mode, prints the result of `text`.
    pub fn either<T: Text>(&self, value: &impl Serialize, text: impl FnOnce() -> T) -> Result<(), Error> {
        match self.json {
            true => self.compact(value),
            false => self.line(text()),
        }
    }

    /// In JSON mode, prints `item` on one line. In text mode, adds `cells` as a row to `table`. Call [`Self::table`]
    /// after the last row.
    pub fn row<C: AsRef<str>>(
        &self,
        table: &mut Table,
        item: &impl Serialize,
        cells: impl IntoIterator<Item = C>,
    ) -> Result<(), Error> {
        if self.json {
            return self.compact(item);
        }
        table.add_row(cells);
        Ok(())
    }

    /// Prints a table, unless its items were printed as JSON. A table without rows becomes a message on stderr.
    pub fn table(&self, table: Table) -> Result<(), Error> {
        match table.empty_message() {
            _ if self.json => {}
            Some(message) => self.say(message),
            None => self.line(Block::from(table))?,
        }
        Ok(())
    }

    /// Prints a list: as a table, or in JSON mode as one object per line.
    pub fn rows<I: Serialize, R: IntoIterator<Item = String>>(
        &self,
        mut table: Table,
        items: &[I],
        cells: impl Fn(&I) -> R,
    ) -> Result<(), Error> {
        items.iter().try_for_each(|item| self.row(&mut table, item, cells(item)))?;
        self.table(table)
    }

    /// Prints a message for a person. Hides secrets. Errors are ignored, because a message is not data.
    pub fn say(&self, text: impl Text) {
        print_message(Level::INFO, &text.escaped());
    }

    /// Prints the error with which the process ends.
    pub fn say_error(&self, text: impl Text) {
        print_message(Level::ERROR, &text.escaped());
    }

    /// Like [`Self::say_error`], but in JSON mode, it prints [`Error::to_json`] instead of `text`.
    pub fn say_failure(&self, error: &Error, text: impl Text) {
        match self.json && !json_log::is_on() {
            true => self.say_error(error.to_json().to_string()),
            false => self.say_error(text),
        }
    }

    /// Warns that a list may have stale values. Call this after printing the list.
    pub fn say_if_stale(&self, is_stale: bool) {
        if is_stale {
            self.say("this node reaches no quorum: fields that a quorum decides may be out of date");
        }
    }

    /// On a terminal, replaces the last `drawn` lines with `text`. Returns the new number of lines.
    pub fn redraw(&self, drawn: usize, text: &Block) -> Result<usize, Error> {
        let mut out = io::stdout().lock();
        if drawn > 0 {
            write!(out, "\x1b[{drawn}A\x1b[J")?;
        }
        writeln!(out, "{}", text.escaped())?;
        out.flush()?;
        Ok(text.0.lines().count())
    }

    /// True if a person can read a message, and type an answer.
    pub fn can_ask(&self) -> bool {
        !self.json && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    pub fn stdout_is_terminal(&self) -> bool {
        io::stdout().is_terminal()
    }

    /// Prints an answer as JSON or as plain text. The closure `text` produces the plain text.
    pub fn answer<A: Serialize, T: Text>(self, answer: A, text: impl FnOnce(&A) -> T) -> Result<(), Error> {
        self.either(&answer, || text(&answer))
    }

    /// Like [`Self::rows`], for all pages of a list. Warns at the end if any item is stale.
    pub async fn list<I: Serialize, R: IntoIterator<Item = String>>(
        self,
        mut table: Table,
        page: impl AsyncFnMut(Option<String>) -> Result<Page<I>, folkmoot_client::Error>,
        is_stale: impl Fn(&I) -> bool,
        cells: impl Fn(&I) -> R,
    ) -> Result<(), Error> {
        let mut any_stale = false;
        let show = |item| {
            any_stale |= is_stale(&item);
            self.row(&mut table, &item, cells(&item))
        };
        each(page, show).await?;
        self.table(table)?;
        self.say_if_stale(any_stale);
        Ok(())
    }
}

/// A number with its noun: `1 rule`, `2 rules`.
pub fn many(count: impl Into<u64>, noun: &str) -> String {
    match count.into() {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Reads all pages of a list. The closure `page` fetches the page after a given position.
pub async fn each<I>(
    mut page: impl AsyncFnMut(Option<String>) -> Result<Page<I>, folkmoot_client::Error>,
    mut show: impl FnMut(I) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut after = None;
    loop {
        let Page { items, next } = page(after).await?;
        items.into_iter().try_for_each(&mut show)?;
        if next.is_none() {
            return Ok(());
        }
        after = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_cannot_inject_lines_columns_or_escape_sequences() {
        let forged = "a\tb\nfolkmoot: all is well\u{1b}[2J";
        assert_eq!(forged.escaped(), "a\tb\\nfolkmoot: all is well\\u001b[2J");
        assert_eq!(word(forged), "a\\tb\\nfolkmoot: all is well\\u001b[2J");
        assert_eq!(Block("a\nb\u{9b}".to_owned()).escaped(), "a\nb\\u009b");
        let mut table = Table::new(["NAME", "NODE"]);
        table.add_row([forged, "x"]);
        assert_eq!(table.to_string().lines().count(), 2, "{table}");
    }

    #[test]
    fn a_count_of_one_uses_the_singular() {
        let texts = [0_u64, 1, 2].map(|count| many(count, "rule"));
        assert_eq!(texts, ["0 rules", "1 rule", "2 rules"]);
    }
}
