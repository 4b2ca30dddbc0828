//! Talks to the program `sqlite3`. Its database is in memory, with one column for each field.

use std::fmt::Write;
use std::io::ErrorKind;
use std::process::Stdio;

use folkmoot_node::runtime::huge_pages;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use super::Measured;
use super::data::{Machine, id};

/// This line ends each answer.
const END: &str = "end of answer";

pub struct Sqlite {
    _process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Sqlite {
    /// Starts the program and loads the documents. `None` if it is not installed.
    pub async fn start(documents: u64) -> Measured<Option<Self>> {
        let mut command = Command::new("sqlite3");
        command.args(["-batch", "-bail", "-init", "/dev/null", ":memory:"]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = match huge_pages::restored_for(|| command.spawn()) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            started => started?,
        };
        let (input, output) = process.stdin.take().zip(process.stdout.take()).ok_or("sqlite3 has no pipes")?;
        let mut sqlite = Self { _process: process, input, output: BufReader::new(output).lines() };
        let mut rows = String::new();
        for n in 0..documents {
            let Machine { host, memory_mb, power_state, cpus } = Machine::of(n);
            writeln!(rows, "{}|{host}|{memory_mb}|{power_state}|{cpus}", id(n))?;
        }
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), rows)?;
        let columns = "id TEXT PRIMARY KEY, host TEXT, memory_mb INT, power_state TEXT, cpus INT";
        sqlite.ask(&format!("CREATE TABLE machines({columns}) WITHOUT ROWID;")).await?;
        sqlite.ask(&format!(".import '{}' machines", file.path().display())).await?;
        Ok(Some(sqlite))
    }

    /// Runs statements, and returns their rows. A `|` separates the columns.
    pub async fn ask(&mut self, sql: &str) -> Measured<Vec<String>> {
        self.input.write_all(format!("{sql}\n.print {END}\n").as_bytes()).await?;
        let mut rows = Vec::new();
        loop {
            match self.output.next_line().await?.ok_or("sqlite3 ended early: see its message above")? {
                end if end == END => return Ok(rows),
                row => rows.push(row),
            }
        }
    }
}
