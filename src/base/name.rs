//! Names of workers, queues, disks, resources and similar things.

/// The maximum length of a name, in bytes.
pub const NAME_MAX: usize = 128;

/// A name is empty, is too long, or has control characters.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{name}` is not a valid name for {what}: use 1 to {NAME_MAX} bytes without control characters")]
pub struct NameError {
    what: &'static str,
    name: String,
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_name(what: &'static str, name: &str) -> Result<(), NameError> {
    let fits = (1..=NAME_MAX).contains(&name.len()) && !name.chars().any(char::is_control);
    if fits { Ok(()) } else { Err(NameError { what, name: shortened(name) }) }
}

/// The beginning of a text, for use in an error.
pub fn shortened(text: &str) -> String {
    text.chars().take(40).collect()
}
