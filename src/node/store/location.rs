//! Reads paths and the destinations of checkpoints as people write them.
//!
//! Almost any text is a valid path, and a node creates what is missing. So a slip raises no error by itself: the node
//! starts empty in a directory named `~`, or writes its backups to a local one named `s3:`. Every path of a setting, of
//! a command and of the [`Builder`](crate::Builder) passes through here, and is read as it was meant, or refused.

use std::path::{Path, PathBuf};

const QUOTES: [char; 7] = ['"', '\'', '`', '“', '”', '‘', '’'];
/// A byte order mark, a space without width, and the stand-in for a byte that is not UTF-8.
const INVISIBLE: [char; 3] = ['\u{feff}', '\u{200b}', char::REPLACEMENT_CHARACTER];
const OFF_WORDS: [&str; 6] = ["off", "false", "no", "none", "null", "disabled"];
const ON_WORDS: [&str; 5] = ["on", "true", "yes", "auto", "enabled"];
const STEP: &str = "See \"Check the paths\" in CHANGELOG.md";

/// The place where a relative path begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Base {
    /// For an argument of a command, or of a method.
    WorkingDir,
    /// For a path in this settings file.
    File(PathBuf),
    /// For a variable, which refuses a relative path. After `cd`, it would name another node, or a stranger's file.
    None,
}

/// Removes the spaces, the line ending and the pair of quotes that a file of variables can leave around a value.
pub fn unwrapped(text: &str) -> &str {
    let text = text.trim();
    for quote in ['"', '\''] {
        if let Some(inner) = text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote))
            && !inner.contains(quote)
        {
            return inner.trim();
        }
    }
    text
}

/// The path that the user means. It is [`unwrapped`], and `~` or `$HOME` at its start is the home directory.
pub fn path(written: impl AsRef<Path>, base: &Base) -> Result<PathBuf, String> {
    let written = written.as_ref();
    let Some(text) = written.to_str() else { return base.resolve(written) };
    let meant = with_home(unwrapped(text))?;
    check_start(&meant)?;
    let path = base.resolve(Path::new(&meant))?;
    check_names(&path)?;
    // The data may be under the literal name. The node would then start empty under the other one.
    if meant != text && written.symlink_metadata().is_ok() {
        return Err(format!(
            "{text:?} means {}, but a file or directory has exactly the name {text:?}. Move it there if it has your \
             data, and otherwise remove it. {STEP}",
            path.display()
        ));
    }
    Ok(path)
}

/// A [`path`], or `s3://BUCKET/PREFIX`.
pub fn destination(written: &str, base: &Base) -> Result<String, String> {
    let text = unwrapped(written);
    match text.split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") && !rest.is_empty() && !rest.starts_with('/') => {
            check_text(rest)?;
            Ok(format!("s3://{rest}"))
        }
        _ if is_remote(text) => Err(format!(
            "`{text}` is neither a path nor a URL of the form s3://BUCKET/PREFIX. If a local directory has this name, \
             put ./ before it. {STEP}"
        )),
        _ => Ok(path(written, base)?.display().to_string()),
    }
}

/// A [`path`], or `off` for each word that turns a setting off.
pub fn path_or_off(written: &str, base: &Base) -> Result<String, String> {
    let text = unwrapped(written).to_ascii_lowercase();
    if text == "0" || OFF_WORDS.contains(&text.as_str()) {
        return Ok("off".to_owned());
    }
    Ok(path(written, base)?.display().to_string())
}

/// Refuses a name with something that its writer expected a shell to remove or to replace.
pub fn check_text(text: &str) -> Result<(), String> {
    slip(text).map_or(Ok(()), |slip| Err(format!("{text:?} {slip}")))
}

/// True for a word with which people turn a setting on or off.
pub fn is_switch_word(text: &str) -> bool {
    OFF_WORDS.iter().chain(&ON_WORDS).any(|word| text.eq_ignore_ascii_case(word))
}

impl Base {
    fn resolve(&self, path: &Path) -> Result<PathBuf, String> {
        match self {
            _ if path.is_absolute() => Ok(path.to_owned()),
            Self::WorkingDir => Ok(path.to_owned()),
            Self::File(file) => beside(file, path),
            Self::None => Err(needs_absolute(path)),
        }
    }
}

/// Finds `path` in the directory of `file`. If `file` is a link, that is the directory of its target.
fn beside(file: &Path, path: &Path) -> Result<PathBuf, String> {
    // A pipe has no directory.
    let real = file.canonicalize().ok().filter(|real| real.is_file()).ok_or_else(|| needs_absolute(path))?;
    let beside_file = real.with_file_name("").join(path);
    let dir_of_link = file.with_file_name(".").canonicalize().map_err(|_| needs_absolute(path))?;
    let beside_link = dir_of_link.join(path);
    match beside_link.canonicalize() {
        Err(_) => Ok(beside_file),
        // Kubernetes links each file of a volume to its newest version, so only this path outlasts an update.
        Ok(found) if beside_file.canonicalize().is_ok_and(|other| other == found) => Ok(beside_link),
        Ok(_) => Err(format!(
            "the settings file is a link, so `{}` can mean {} or {}. Write the one that you mean. {STEP}",
            path.display(),
            beside_file.display(),
            beside_link.display()
        )),
    }
}

fn needs_absolute(path: &Path) -> String {
    format!("it needs an absolute path, because `{}` depends on the working directory. {STEP}", path.display())
}

fn with_home(text: &str) -> Result<String, String> {
    let (first, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    if !["~", "$HOME", "${HOME}"].contains(&first) {
        return Ok(text.to_owned());
    }
    match std::env::home_dir().filter(|home| home.is_absolute()) {
        Some(home) => Ok(format!("{}{rest}", home.display())),
        None => Err(format!("this user has no home directory: write an absolute path in place of `{first}`")),
    }
}

/// Refuses a text that is a relative path only by accident.
fn check_start(text: &str) -> Result<(), String> {
    let cause = match text {
        "" => return Err("the path is empty".to_owned()),
        _ if is_switch_word(text) => "is not a path: give one, or leave it out to get the default",
        _ if is_remote(text) => "looks like a URL or an address: give a path on this host",
        _ if text.starts_with(['~', '$', '%', '<', '=']) => "begins with a placeholder: write the whole path",
        _ => return Ok(()),
    };
    Err(format!("{text:?} {cause}. If you do mean this name, put ./ before it. {STEP}"))
}

/// True for `gs://b`, `s3:/b`, `s3//b` and `nas:backups`, but not for the time in `backup-14:03.checkpoint`.
fn is_remote(text: &str) -> bool {
    let first = text.split('/').next().unwrap_or_default();
    let is_digit = |c: char| c.is_ascii_digit();
    let is_time = |(at, _)| first[..at].ends_with(is_digit) && first[at + 1..].starts_with(is_digit);
    let lower = text.to_ascii_lowercase();
    lower.starts_with("s3:") || lower.starts_with("s3//") || !first.match_indices(':').all(is_time)
}

/// Refuses an odd name in a path, unless somebody has created a file or directory with this name.
fn check_names(path: &Path) -> Result<(), String> {
    for part in path.ancestors() {
        let name = part.file_name().unwrap_or_default().to_string_lossy();
        let cause = match slip(&name) {
            Some(slip) => slip,
            None if name == "~" || name.ends_with(':') => "has the start of another path or URL in its middle",
            None if name.trim() != name => "has a space beside a `/`: remove it",
            None => continue,
        };
        if part.symlink_metadata().is_err() {
            return Err(format!("{path:?} {cause}. If you do mean a directory with this name, create it first"));
        }
    }
    Ok(())
}

fn slip(text: &str) -> Option<&'static str> {
    let is_followed = |mark: &str, by: fn(char) -> bool| text.split(mark).skip(1).any(|rest| rest.starts_with(by));
    if text.contains(char::is_control) || text.contains(INVISIBLE) {
        return Some("has an invisible character: remove it");
    }
    if is_followed("$", |c| c.is_ascii_alphabetic() || "_{(".contains(c)) || text.starts_with('%') {
        return Some("has a variable that was not replaced: write its value");
    }
    if is_followed(" #", |c| !c.is_ascii_digit()) {
        return Some("has a comment: put it on a line of its own");
    }
    if text.starts_with(QUOTES) || text.ends_with(QUOTES) {
        return Some("has a stray quote: remove it");
    }
    if text.starts_with('[') || text.ends_with([',', ';']) || text.contains("://") {
        return Some("looks like a list: give one value, without brackets and separators");
    }
    None
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_destination_is_read_as_it_was_meant() {
        let home = format!("{}/no-such-dir", std::env::home_dir().unwrap().display());
        for (meant, texts) in [
            ("/no/dir", &["/no/dir\r", " /no/dir ", "\"/no/dir\"\r\n", "'/no/dir'"][..]),
            (&home, &["~/no-such-dir", "$HOME/no-such-dir", "\"${HOME}/no-such-dir\"\r"]),
            ("s3://b/p", &["S3://b/p", " s3://b/p", "\"s3://b/p\"\r"]),
        ] {
            for text in texts {
                assert_eq!(destination(text, &Base::None).as_deref(), Ok(meant), "{text:?}");
            }
        }
        for text in ["data", "./off", "./nas:b", "a b/it's #2", "/mnt/c$/a~", "at-14:03.checkpoint", "-", ".."] {
            assert_eq!(destination(text, &Base::WorkingDir).as_deref(), Ok(text));
        }
    }

    #[test]
    fn a_destination_that_can_only_be_a_slip_is_refused() {
        let urls = ["s3:/b", "S3:b", "s3:1", "s3//b", "s3:///b", "s3://", "s3://b/$HOST", "gs://b", "nas:/b", "C:\\b"];
        let placeholders = ["~ada/b", "$STATE/b", "/no/${NAME}", "/no/$(NAME)/b", "%h/b", "/no/%i", "<data_dir>/b"];
        let others =
            ["", "\r", "\"\"", "OFF", "none", "\"/no/b", "/no/b'", "“/no/b”", "/no/b # c", "/no\r/b", "/no /b"];
        let joined = ["/no/~/b", "/no/s3:/b", "\u{feff}/no", "/no/a,/no/b", "/no/a;", "[/no/a]", "s3://a,s3://b"];
        for text in [&urls[..], &placeholders, &others, &joined].concat() {
            assert!(destination(text, &Base::WorkingDir).is_err(), "{text:?}");
        }
        assert!(path("s3://b", &Base::WorkingDir).is_err() && path("data", &Base::None).is_err());
    }

    #[test]
    fn data_under_an_odd_name_is_never_left_behind() {
        let dir = tempfile::tempdir().unwrap();
        let [with_return, with_dollar] = ["data\r", "$data"].map(|name| dir.path().join(name));
        fs::create_dir(&with_return).unwrap();
        assert!(path(&with_return, &Base::None).unwrap_err().contains("Move it"));
        fs::create_dir(&with_dollar).unwrap();
        assert_eq!(path(with_dollar.join("a"), &Base::None), Ok(with_dollar.join("a")));
    }

    #[test]
    fn a_path_in_a_linked_file_begins_at_the_target_unless_that_is_in_doubt() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        fs::create_dir(dir.join("real")).unwrap();
        for name in ["settings", "key"] {
            fs::write(dir.join("real").join(name), "").unwrap();
            symlink(dir.join("real").join(name), dir.join(name)).unwrap();
        }
        let base = Base::File(dir.join("settings"));
        assert_eq!(path("data", &base), Ok(dir.join("real/data")));
        assert_eq!(path("key", &base), Ok(dir.join("key")), "this path also works after the links have changed");
        fs::create_dir(dir.join("data")).unwrap();
        assert!(path("data", &base).unwrap_err().contains("is a link"));
        assert!(path("data", &Base::File("/dev/null".into())).is_err());
    }
}
