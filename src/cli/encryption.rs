//! The user's key for encryption at rest: where it comes from, and the commands that make and change it.
//!
//! No message here contains the key, or any part of a text that was meant as a key.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use folkmoot_node::RunError;
use folkmoot_node::secret::Secret;
use folkmoot_node::store::location::{self, Base};
use folkmoot_node::store::{Cipher, DataDir, durable};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::variable;
use folkmoot_terminal::output::Output;
use folkmoot_terminal::private;
use zeroize::Zeroizing;

use crate::settings::{NodeSettings, SettingArgs, hide_most_settings};

/// This variable is not a setting, so that `config show` cannot print it.
pub const KEY_VARIABLE: &str = "FOLKMOOT_ENCRYPTION_KEY";
const FILE_VARIABLE: &str = "FOLKMOOT_ENCRYPTION_KEY_FILE";
const CREDENTIAL: &str = "folkmoot.key";
/// A key file has 65 bytes.
const FILE_BYTES_MAX: u64 = 1 << 10;

/// The key of a command that reads or writes checkpoint files without a node.
#[derive(Debug, Args)]
pub struct EncryptionKeyArg {
    /// The key of encrypted checkpoint files [default: $FOLKMOOT_ENCRYPTION_KEY_FILE, or the key in
    /// $FOLKMOOT_ENCRYPTION_KEY]
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<String>,
}

impl EncryptionKeyArg {
    pub fn read(&self) -> Result<Option<Secret>, Error> {
        let file = match (&self.encryption_key_file, variable(FILE_VARIABLE)) {
            (Some(text), _) => key_path(text, &Base::WorkingDir),
            (None, Some(text)) => key_path(&text, &Base::None).map_err(|cause| format!("${FILE_VARIABLE}: {cause}")),
            (None, None) => return find(None),
        };
        find(Some(&file.map_err(Error::Usage)?))
    }
}

/// The key of a node. `None` if the node has none.
pub fn node_key(settings: &NodeSettings) -> Result<Option<Secret>, Error> {
    settings.encryption_key_file.iter().try_for_each(|file| refuse_inside(&settings.data_dir, file))?;
    find(settings.encryption_key_file.as_deref())
}

/// Parses the path of a key file. Refuses a key in its place, because paths appear in messages.
pub fn key_path(text: &str, base: &Base) -> Result<PathBuf, String> {
    let bare = location::unwrapped(text);
    if bare.len() >= 32 && bare.bytes().filter(|byte| !byte.is_ascii_hexdigit()).count() <= 2 {
        return Err(format!("give the path of a key file, not the key. Put a key into ${KEY_VARIABLE}"));
    }
    location::path(text, base)
}

/// Reads the key from the file or from the variable. Without both, it uses the systemd credential if there is one.
fn find(file: Option<&Path>) -> Result<Option<Secret>, Error> {
    match (file, std::env::var_os(KEY_VARIABLE).map(|text| Zeroizing::new(text.into_encoded_bytes()))) {
        (Some(_), Some(_)) => {
            Err(Error::Usage(format!("give either encryption_key_file or ${KEY_VARIABLE}, not both")))
        }
        (Some(file), None) => read_file(file).map(Some),
        // An empty variable is an error too. Otherwise a broken script would create an unencrypted directory.
        (None, Some(text)) => parse(&text, &format!("${KEY_VARIABLE}")).map(Some),
        (None, None) => {
            let credential = private::credentials_dir().map(|dir| dir.join(CREDENTIAL));
            credential.filter(|file| !matches!(file.try_exists(), Ok(false))).as_deref().map(read_file).transpose()
        }
    }
}

fn read_file(path: &Path) -> Result<Secret, Error> {
    let text = private::read(path, "encryption key", None, FILE_BYTES_MAX)?;
    parse(text.as_bytes(), &path.display().to_string())
}

fn parse(text: &[u8], source: &str) -> Result<Secret, Error> {
    Secret::from_hex(text.trim_ascii()).ok_or_else(|| {
        Error::Usage(format!(
            "{source} does not contain an encryption key. A key is 64 hex digits, not a passphrase. Make one with \
             `folkmoot config new-key FILE`"
        ))
    })
}

fn refuse_inside(data_dir: &Path, file: &Path) -> Result<(), Error> {
    match (fs::canonicalize(data_dir), fs::canonicalize(file)) {
        (Ok(dir), Ok(file)) if file.starts_with(&dir) => Err(Error::Usage(format!(
            "the encryption key {} is inside the data directory, where it protects nothing: move it to another place",
            file.display()
        ))),
        _ => Ok(()),
    }
}

/// Make a random key that encrypts a data directory.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot config new-key /etc/folkmoot/encryption.key
  folkmoot run --encryption-key-file /etc/folkmoot/encryption.key")]
pub struct NewKeyArgs {
    /// The new file. Only you can read it
    file: String,
}

pub fn new_key(args: &NewKeyArgs, output: Output) -> Result<(), Error> {
    let file = key_path(&args.file, &Base::WorkingDir).map_err(Error::Usage)?;
    let shown = file.display();
    write_new(&file).map_err(|error| Error::Usage(format!("cannot create {shown}: {error}; name another file")))?;
    output.say(format!(
        "wrote a new key to {shown}. Keep a copy away from this host: without the key, nobody can read the data or its \
         checkpoints"
    ));
    if output.json { output.compact(&serde_json::json!({ "file": shown.to_string() })) } else { Ok(()) }
}

/// Never replaces a file, because it may contain the only copy of a key.
fn write_new(path: &Path) -> io::Result<()> {
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    let text = Zeroizing::new([Secret::random().to_hex().as_slice(), b"\n"].concat());
    file.write_all(&text).and_then(|()| file.sync_all()).inspect_err(|_| drop(fs::remove_file(path)))?;
    durable::sync_dir(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Replace the encryption key of a stopped node.
///
/// Run this as the user of the node, who must be able to read both keys. Give the data directory and the current key as
/// for `folkmoot run`. The data is not rewritten, so this is fast. To restore a checkpoint from before the change, you
/// still need the old key.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot config change-key new.key --data-dir ./data --encryption-key-file old.key
  folkmoot config change-key /etc/folkmoot/new.key --config /etc/folkmoot/folkmoot.toml")]
#[command(mut_args = hide_most_settings)]
pub struct ChangeKeyArgs {
    /// The file with the new key, from `folkmoot config new-key`
    new_file: String,
    #[command(flatten)]
    settings: SettingArgs,
}

pub fn change_key(args: &ChangeKeyArgs, output: Output) -> Result<(), Error> {
    let settings = args.settings.load()?.settings;
    let file = key_path(&args.new_file, &Base::WorkingDir).map_err(Error::Usage)?;
    let dir = &settings.data_dir;
    refuse_inside(dir, &file)?;
    let missing = || Error::Usage(format!("give the current key with --encryption-key-file or ${KEY_VARIABLE}"));
    let old = node_key(&settings)?.ok_or_else(missing)?;
    let new = read_file(&file)?;
    DataDir::change_key(dir, &Cipher::new(&old), &Cipher::new(&new)).map_err(RunError::from)?;
    output.say(format!(
        "{} now needs the key in {}. Keep the old key to restore earlier checkpoints",
        dir.display(),
        file.display()
    ));
    if output.json { output.compact(&serde_json::json!({ "file": args.new_file })) } else { Ok(()) }
}
