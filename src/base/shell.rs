//! Puts users' text into a command that somebody will paste into a shell.
//!
//! [`quote`] gets a text past the shell. The program behind the shell has a syntax too: it takes a word with a leading
//! dash for an option, and a star in the name of a document for a pattern. So advice uses the function for the place
//! that the text has in the command. All of them leave an ordinary name, such as `vms/vm-1`, as it is.

use std::borrow::Cow;
use std::path::Path;

/// The text as one word of a POSIX shell. No argument can hold a NUL, so a shell drops it or refuses the command.
pub fn quote(text: &str) -> Cow<'_, str> {
    shlex::Quoter::new().allow_nul(true).quote(text).expect("shlex refuses only a NUL, which is allowed here")
}

/// A positional argument that ends the command.
pub fn operand(name: &str) -> String {
    if name.starts_with('-') { format!("-- {}", quote(name)) } else { quote(name).into_owned() }
}

/// A positional argument, and the options that follow it. They come first if the name needs `--`, which ends options.
pub fn operand_with(name: &str, options: &str) -> String {
    if name.starts_with('-') { format!("{options} {}", operand(name)) } else { format!("{} {options}", quote(name)) }
}

/// An option with its value, such as `--queue mail`.
pub fn option(flag: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{flag}{separator}{}", quote(value))
}

/// The argument that selects only the document `collection/id`, even if its name looks like a pattern or a prefix.
pub fn document(name: &str) -> String {
    let exactly = if name.contains('*') || name.ends_with('/') { "=" } else { "" };
    quote(&format!("{exactly}{name}")).into_owned()
}

/// A path, at any place in the command.
pub fn path(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_string_lossy();
    let here = if text.starts_with('-') { "./" } else { "" };
    quote(&format!("{here}{text}")).into_owned()
}
