//! A Markdown page with tables and plots. The terminal shows its headings, lists and tables.

use std::path::{Path, PathBuf};

use folkmoot_lab::cluster::directory;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Table, word};

use crate::plot::{Bars, Lines};

const LINE_CHARS_MAX: usize = 120;

#[derive(Debug)]
pub struct Page {
    out: PathBuf,
    name: String,
    markdown: Vec<String>,
    terminal: Vec<String>,
}

impl Page {
    /// The page will be `out/name.md`, and its plots will be in `out/name/`. This creates the directories, so that a
    /// wrong path is found before the measurements.
    pub fn new(out: &Path, name: &str, title: &str) -> Result<Self, Error> {
        directory(Some(out.join(name)))?;
        let markdown = vec![format!("# {title}")];
        Ok(Self { out: out.to_owned(), name: name.to_owned(), markdown, terminal: Vec::new() })
    }

    /// Changes the name, so that the page and its plots do not replace those of a complete run.
    pub fn mark_incomplete(&mut self) -> Result<(), Error> {
        // This removes only an empty directory.
        let _ = std::fs::remove_dir(self.out.join(&self.name));
        self.name += "-incomplete";
        directory(Some(self.out.join(&self.name))).map(drop)
    }

    pub fn heading(&mut self, title: &str) {
        self.markdown.push(format!("## {title}"));
        self.terminal.push(title.to_owned());
    }

    pub fn paragraph(&mut self, text: &str) {
        self.markdown.push(wrap(text, "", ""));
    }

    pub fn list(&mut self, items: &[String]) {
        if !items.is_empty() {
            let list = items.iter().map(|item| wrap(item, "- ", "  ")).collect::<Vec<_>>().join("\n");
            self.markdown.push(list.clone());
            self.terminal.push(list);
        }
    }

    pub fn table(&mut self, head: &[&str], rows: &[Vec<String>]) {
        let mut table = Table::new(head.iter().map(|cell| cell.to_uppercase()));
        let mut lines = vec![format!("| {} |", head.join(" | ")), format!("{}|", "|---".repeat(head.len()))];
        for row in rows {
            table.add_row(row);
            lines.push(format!("| {} |", row.join(" | ")));
        }
        self.markdown.push(lines.join("\n"));
        self.terminal.push(table.to_string());
    }

    pub fn lines(&mut self, id: &str, plot: &Lines) -> Result<(), Error> {
        plot.write(&self.image(id, plot.title))
    }

    pub fn bars(&mut self, id: &str, plot: &Bars) -> Result<(), Error> {
        plot.write(&self.image(id, plot.title))
    }

    fn image(&mut self, id: &str, title: &str) -> PathBuf {
        let file = format!("{}/{id}.svg", self.name);
        self.markdown.push(format!("![{title}]({file})"));
        self.out.join(file)
    }

    pub fn text(&self) -> Block {
        Block(self.terminal.join("\n\n"))
    }

    /// Returns the path of the page.
    pub fn save(&self) -> Result<PathBuf, Error> {
        let path = self.out.join(format!("{}.md", self.name));
        let saved = std::fs::write(&path, self.markdown.join("\n\n") + "\n");
        saved.map_err(|error| Error::Failed(format!("cannot write {}: {error}", path.display())))?;
        Ok(path)
    }
}

/// `first` starts the first line, and `indent` starts the other lines.
fn wrap(text: &str, first: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for next in text.split_whitespace().map(word) {
        match lines.last_mut() {
            Some(line) if line.chars().count() + next.chars().count() < LINE_CHARS_MAX => *line += &format!(" {next}"),
            Some(_) => lines.push(format!("{indent}{next}")),
            None => lines.push(format!("{first}{next}")),
        }
    }
    lines.join("\n")
}
