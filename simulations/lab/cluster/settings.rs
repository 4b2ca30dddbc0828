//! The names and the settings of the nodes, from `--names` and `--set`.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::word;

/// With other values of these settings, the nodes would not find each other, or the driver could not reach them.
const RESERVED: [&str; 14] = [
    "advertise",
    "allow",
    "api",
    "chaos",
    "data_dir",
    "insecure",
    "join",
    "join_file",
    "listen",
    "mdns",
    "psk",
    "tls_cert",
    "tls_key",
    "trust_loopback",
];
pub(super) const NODES_MAX: u8 = 32;
const NAME_BYTES_MAX: usize = 63;

/// A setting as a flag of `folkmoot run`.
#[derive(Debug)]
pub struct SettingFlag {
    /// `None` for a switch that is off.
    pub flag: Option<String>,
    /// True if a further value adds to this one, and does not replace it.
    pub is_list: bool,
}

/// Checks the key and the value of a setting. Only the crate of the commands knows the settings.
pub type CheckSetting = fn(&str, &str) -> Result<SettingFlag, Error>;

/// A name is also that of the node's directory, and a word in the commands for faults.
pub(super) fn check_names(names: &[String]) -> Result<(), Error> {
    if names.len() > usize::from(NODES_MAX) {
        return Err(Error::Usage(format!("a local cluster has at most {NODES_MAX} nodes: give fewer names")));
    }
    let mut seen = BTreeSet::new();
    for name in names {
        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        if !is_plain || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || name.len() > NAME_BYTES_MAX {
            return Err(Error::Usage(format!(
                "`{}` cannot name a node: use up to {NAME_BYTES_MAX} ASCII letters, digits, `-` and `_`, and begin \
                 with a letter or a digit",
                word(name)
            )));
        }
        // Some file systems ignore the case.
        if !seen.insert(name.to_ascii_lowercase()) {
            return Err(Error::Usage(format!("two nodes are called `{name}`: give each its own name")));
        }
    }
    Ok(())
}

/// Turns each `[NODES:]KEY=VALUE` into flags, each with the index of its node. A later value replaces an earlier one.
pub(super) fn node_flags(
    names: &[String],
    typed: &[String],
    check: CheckSetting,
) -> Result<Vec<(usize, String)>, Error> {
    let mut flags = BTreeMap::<(usize, String), Vec<String>>::new();
    for text in typed {
        let Some((target, value)) = text.split_once('=') else {
            let advice = "write KEY=VALUE for all nodes, or NODES:KEY=VALUE, such as";
            return Err(Error::Usage(format!("a setting has no value: {advice} --set {}:region=eu", names[0])));
        };
        let (nodes, key) = match target.rsplit_once(':') {
            Some((nodes, key)) => (nodes.split(',').map(|name| index_of(names, name)).collect::<Result<_, _>>()?, key),
            None => (Vec::from_iter(0..names.len()), target),
        };
        let key = key.replace('-', "_");
        check_not_reserved(&key)?;
        let setting = check(&key, value)?;
        for node in nodes {
            let own = flags.entry((node, key.clone())).or_default();
            if !setting.is_list {
                own.clear();
            }
            own.extend(setting.flag.clone());
        }
    }
    Ok(flags.into_iter().flat_map(|((node, _), own)| own.into_iter().map(move |flag| (node, flag))).collect())
}

fn check_not_reserved(key: &str) -> Result<(), Error> {
    if key == "name" {
        let advice = "list the names of all nodes instead, as in --names server,laptop";
        return Err(Error::Usage(format!("`name` is no setting of a single node here: {advice}")));
    }
    if RESERVED.contains(&key) {
        return Err(Error::Usage(format!(
            "the cluster chooses `{key}` itself, so leave it out. If a node needs another value, start that node with \
             `folkmoot run`, and let it join the address that `folkmoot cluster invite` prints"
        )));
    }
    Ok(())
}

fn index_of(names: &[String], name: &str) -> Result<usize, Error> {
    names.iter().position(|known| known == name).ok_or_else(|| unknown_node(names, name))
}

pub(super) fn unknown_node(names: &[String], name: &str) -> Error {
    Error::Usage(format!("the cluster has no node `{}`. It has {}", word(name), word(&names.join(", "))))
}
