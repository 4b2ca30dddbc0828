//! `man`: writes the help of each command as a man page.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{Args, Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::args::Cli;

/// Write a man page for each command.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot config man ~/.local/share/man/man1  # then: man folkmoot-lock-acquire")]
pub struct ManArgs {
    /// The directory for the pages. It is created if it is missing
    dir: PathBuf,
}

pub fn man(args: &ManArgs, output: Output) -> Result<(), Error> {
    let mut program = Cli::command().disable_help_subcommand(true);
    // This gives each command its full name and the global options.
    program.build();
    let dir = args.dir.display();
    let written = std::fs::create_dir_all(&args.dir).and_then(|()| write_pages(&program, &args.dir));
    let pages = written.map_err(|error| Error::Usage(format!("cannot write to {dir}: {error}; name another place")))?;
    output.either(&serde_json::json!({ "pages": pages }), || format!("wrote {pages} man pages to {dir}"))
}

/// Writes the pages of a command and of all its subcommands. Returns their number.
fn write_pages(command: &Command, dir: &Path) -> io::Result<usize> {
    let name = command.get_display_name().unwrap_or(command.get_name());
    std::fs::write(dir.join(format!("{name}.1")), page(command, name)?)?;
    let shown = command.get_subcommands().filter(|command| !command.is_hide_set());
    shown.map(|command| write_pages(command, dir)).chain([Ok(1)]).sum()
}

fn page(command: &Command, name: &str) -> io::Result<String> {
    let mut page = Vec::new();
    // clap_mangen would join the lines of the examples into one paragraph, so this function adds them itself.
    let man = Man::new(command.clone().after_long_help(None::<&str>)).title(name.to_uppercase());
    // An empty argument would shift the others, so the version takes the place of the date.
    man.date(env!("CARGO_PKG_VERSION")).source("Folkmoot").manual("Folkmoot Manual").render(&mut page)?;
    if let Some(text) = command.get_after_long_help().map(ToString::to_string) {
        let (title, text) = text.strip_prefix("Examples:\n").map_or(("NOTES", &*text), |rest| ("EXAMPLES", rest));
        let mut roff = Roff::new();
        roff.control("SH", [title]).control("nf", []);
        for line in text.lines() {
            roff.text([roman(line)]);
        }
        page.write_all(roff.control("fi", []).render().as_bytes())?;
    }
    // Without a UTF-8 locale, `man` would drop this character.
    Ok(String::from_utf8_lossy(&page).replace('…', "\\&..."))
}
