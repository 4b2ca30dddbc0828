//! The default key of `cache run`. Whatever the command gets from its caller is either in the key, or hidden from the
//! command, so that a hit is never the output for another user, host, directory or value of a variable.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;

use folkmoot_system::machine::hardware_ids;
use folkmoot_terminal::exit::Error;
use rustix::process::{getegid, geteuid, getgroups};

use crate::config::host_name;

/// The variables that only tell one shell, terminal or login from another. In the key, they would make each new shell
/// miss. A variable that gives access to something, such as `SSH_AUTH_SOCK`, must not be listed.
const SESSION_VARIABLES: &str = "_ OLDPWD SHLVL PS1 PS2 PROMPT_COMMAND HISTFILE TERM COLORTERM COLORFGBG TTY GPG_TTY \
    WINDOW WINDOWID STY TMUX TMUX_PANE SSH_CLIENT SSH_CONNECTION SSH_TTY XDG_SESSION_ID XDG_SESSION_TYPE \
    XDG_SESSION_CLASS XDG_VTNR XDG_SEAT XDG_ACTIVATION_TOKEN DESKTOP_STARTUP_ID TERM_PROGRAM TERM_PROGRAM_VERSION \
    TERM_SESSION_ID ITERM_SESSION_ID SECURITYSESSIONID SHELL_SESSION_ID VTE_VERSION GNOME_TERMINAL_SCREEN \
    GNOME_TERMINAL_SERVICE KONSOLE_DBUS_SERVICE KONSOLE_DBUS_SESSION KONSOLE_DBUS_WINDOW KITTY_PID KITTY_WINDOW_ID \
    ALACRITTY_WINDOW_ID WEZTERM_PANE ZELLIJ_PANE_ID WT_SESSION STARSHIP_SESSION_KEY SUDO_COMMAND INVOCATION_ID \
    JOURNAL_STREAM SYSTEMD_EXEC_PID";

/// The variables that a command gets.
pub fn visible_variables() -> BTreeMap<OsString, OsString> {
    let mut variables = BTreeMap::from_iter(std::env::vars_os());
    variables.retain(|name, _| SESSION_VARIABLES.split(' ').all(|hidden| name != hidden));
    // A shell's `PWD` may lead through a link, and a program that starts this one may have left it outdated.
    variables.extend(std::env::current_dir().map(|dir| ("PWD".into(), dir.into())));
    variables
}

/// The key is a hash, because arguments and variables can be long, and can contain secrets.
pub fn default_key(command: &[OsString]) -> Result<String, Error> {
    // With `<(…)`, the shell passes the same name for any content.
    let is_pipe = |argument: &&OsString| std::fs::metadata(argument).is_ok_and(|file| file.file_type().is_fifo());
    if let Some(pipe) = command.iter().find(is_pipe) {
        return Err(Error::Usage(format!(
            "{} is a pipe, so its content cannot be in the key: choose a key with --key (see \"Keys of `cache run`\" \
             in CHANGELOG.md)",
            pipe.display()
        )));
    }
    let lost = |error| Error::Failed(format!("cannot find the working directory ({error}): change it, or use --key"));
    let dir = std::env::current_dir().map_err(lost)?;
    let ids = user_and_groups().map_err(|error| Error::Failed(format!("cannot read this user's groups: {error}")))?;
    let variables = visible_variables();
    let mut hasher = blake3::Hasher::new();
    hash_list(&mut hasher, command.iter().map(|argument| argument.as_bytes()));
    hash_list(&mut hasher, variables.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]));
    hash_list(&mut hasher, [dir.as_os_str().as_bytes()]);
    hash_list(&mut hasher, ids.into_iter().map(u32::to_le_bytes));
    hash_list(&mut hasher, hardware_ids().into_iter().chain([host_name()]));
    Ok(hasher.finalize().to_string())
}

fn user_and_groups() -> io::Result<Vec<u32>> {
    let mut groups = Vec::from_iter(getgroups()?.iter().map(|group| group.as_raw()));
    groups.sort_unstable();
    Ok([geteuid().as_raw(), getegid().as_raw()].into_iter().chain(groups).collect())
}

/// Adds the lengths and an end mark too, so that different lists never give the same bytes.
fn hash_list(hasher: &mut blake3::Hasher, items: impl IntoIterator<Item = impl AsRef<[u8]>>) {
    for item in items {
        hasher.update(&(item.as_ref().len() as u64).to_le_bytes()).update(item.as_ref());
    }
    hasher.update(&u64::MAX.to_le_bytes());
}
