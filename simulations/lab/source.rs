//! Finds the text of a scenario for `sim` and `chaos`: a built-in one, or a file.

use std::fs::File;
use std::path::Path;

use folkmoot_system::files::{HANDWRITTEN_BYTES_MAX, read_text};
use folkmoot_terminal::exit::Error;

macro_rules! built_in {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../builtin/", $name, ".toml")))),*] };
}

/// The name and the text of each scenario in the program.
pub const BUILT_IN: &[(&str, &str)] = built_in!["split-brain", "no-quorum", "restarts", "pauses", "leader"];

/// The text of a scenario, and the name that the user gave for it.
#[derive(Debug)]
pub struct Source {
    pub name: String,
    pub text: String,
}

impl Source {
    /// A built-in name wins, because the program under test may well be called `leader`. `./leader` is the file.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let name = path.display().to_string();
        if let Some(text) = built_in(path) {
            return Ok(Self { name, text: text.to_owned() });
        }
        match File::open(path).and_then(|file| read_text(file, HANDWRITTEN_BYTES_MAX)) {
            Ok(text) => Ok(Self { name, text }),
            Err(error) => Err(Error::Usage(format!(
                "cannot read {name}: {error}. Name a TOML file, or one of these scenarios:\n{}",
                list_built_in()
            ))),
        }
    }
}

/// The text of the built-in scenario with exactly this name.
pub fn built_in(name: &Path) -> Option<&'static str> {
    BUILT_IN.iter().find(|(known, _)| name.as_os_str() == *known).map(|(_, text)| *text)
}

/// A line for each built-in scenario.
pub fn list_built_in() -> String {
    let line = |(name, text): &(&str, &str)| {
        let about = text.lines().find_map(|line| line.strip_prefix("about = ")).unwrap_or_default();
        format!("  {name:13}{}\n", about.trim_matches('"'))
    };
    BUILT_IN.iter().map(line).collect()
}
