//! Compares the versions of this command, the node, the members and the store.

use folkmoot_contract::PeerView;
use folkmoot_node::store::{OpenError, StoreFormat};

use super::AS_NODE_USER;
use crate::doctor::finding::{Check, DoctorFinding};
use crate::doctor::gather::{Live, Presence, Probe, Process};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const RESTART: &str = "Restart the node, for example with `sudo systemctl restart folkmoot`";

pub fn node(version: &str) -> DoctorFinding {
    let check = Check("versions.node");
    let fix = format!("{RESTART}. If that does not help, look for a second installation: `which -a folkmoot`");
    match version {
        VERSION => check.ok(format!("the node and this command have the version {VERSION}")),
        _ => check.warning(format!("the node has the version {version}, and this command has {VERSION}"), fix),
    }
}

pub fn program(process: &Probe<Process>) -> DoctorFinding {
    let check = Check("versions.program");
    match process {
        Ok(Process { program, is_replaced: false, .. }) => check.ok(format!("the node runs {program}")),
        Ok(Process { program, .. }) => {
            check.warning(format!("{program} was replaced or deleted, but the node still runs the old file"), RESTART)
        }
        Err(error) => check.unknown(error, AS_NODE_USER),
    }
}

pub fn members(Live { view, peers, .. }: &Live) -> Option<DoctorFinding> {
    let check = Check("versions.members");
    if !view.incompatible.is_empty() {
        let refused = view.incompatible.iter().map(|peer| format!("refused {}: {}", peer.name, peer.reason));
        let text = refused.collect::<Vec<_>>().join("; ");
        return Some(check.failure(text, "Follow \"Upgrade\" in docs/cluster/operate.md"));
    }
    let mut same = 0;
    let mut different = Vec::new();
    let mut unknown = Vec::new();
    for member in view.members.iter().filter(|member| !member.is_self && member.state != "left") {
        let is_linked = |peer: &&PeerView| peer.node == member.node && peer.link == "linked";
        match peers.iter().flatten().find(is_linked).and_then(|peer| peer.version.as_ref()) {
            Some(version) if *version == view.version => same += 1,
            Some(version) => different.push(format!("{} has {version}", member.name)),
            None => unknown.push(member.name.as_str()),
        }
    }
    if !different.is_empty() {
        let text = format!("this node has the version {}, but {}", view.version, different.join(", "));
        return Some(
            check.warning(text, "Finish the upgrade: install one version on all hosts, and restart their nodes"),
        );
    }
    if !unknown.is_empty() {
        let text = format!("this node does not know the version of {}", unknown.join(", "));
        return Some(check.unknown(text, "Run `folkmoot --version` on these hosts"));
    }
    (same > 0).then(|| check.ok(format!("all members have the version {}", view.version)))
}

/// `kind` is the setting `store`.
pub fn store(
    format: &Result<Option<StoreFormat>, OpenError>,
    kind: &str,
    has_key: &Probe<bool>,
    presence: &Presence,
) -> DoctorFinding {
    let check = Check("versions.store");
    let format = match format {
        Ok(Some(format)) => format,
        Ok(None) => return check.ok("there is no store yet"),
        Err(OpenError::Io { cause }) => return check.unknown(format!("cannot read the store: {cause}"), AS_NODE_USER),
        Err(error @ OpenError::OlderFormat { .. }) => {
            return check.failure(error.to_string(), "Follow \"Upgrade\" in docs/cluster/operate.md");
        }
        Err(error @ OpenError::NewerFormat { .. }) => {
            return check.failure(error.to_string(), "Install the newer version");
        }
        Err(error) => {
            return check.failure(error.to_string(), "Follow \"The store is damaged\" in docs/cluster/operate.md");
        }
    };
    let encrypted = if format.is_encrypted() { ", encrypted" } else { "" };
    let text = format!("the store has the format {} ({}{encrypted})", format.version, format.kind);
    // A running node has opened its store. Its settings may differ from those of this command.
    match (format.is_encrypted(), has_key) {
        _ if !presence.is_absent() => check.ok(text),
        _ if format.kind.name() != kind => check
            .failure(format!("{text}, but the setting store is {kind}"), format!("Set store = \"{}\"", format.kind)),
        (true, Ok(false)) => check.warning(
            format!("{text}, but the settings name no key"),
            "Set encryption_key_file. If the node gets its key from systemd or from a variable, do nothing",
        ),
        (false, Ok(true)) => check.failure(
            format!("{text} and is not encrypted, but the settings name a key"),
            "Remove the key from the settings, or follow docs/cluster/encryption.md to encrypt an existing node",
        ),
        _ => check.ok(text),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::node::tests::live;
    use super::*;
    use crate::doctor::finding::Level;

    #[test]
    fn a_node_with_another_version_or_an_old_file_needs_a_restart() {
        node(VERSION).assert(Level::Ok, &[]);
        node("0.0.1").assert(Level::Warning, &["0.0.1", "restart"]);
        program(&Ok(Process::default())).assert(Level::Ok, &[]);
        program(&Ok(Process { is_replaced: true, ..Process::default() })).assert(Level::Warning, &["restart"]);
    }

    #[test]
    fn only_the_version_of_a_connected_member_is_known() {
        let diagnose = |link: &str, version: &str| {
            let peers = json!([{ "node": "n", "link": link, "version": version }]);
            members(&live(json!([{ "node": "n", "name": "h2" }]), peers)).unwrap()
        };
        diagnose("linked", "1.0.0").assert(Level::Ok, &[]);
        diagnose("linked", "2.0.0").assert(Level::Warning, &["h2 has 2.0.0"]);
        diagnose("waiting", "1.0.0").assert(Level::Unknown, &["h2"]);
    }

    #[test]
    fn a_store_must_fit_the_program_and_the_settings() {
        let diagnose = |line: &str, kind: &str, has_key: bool| {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join("store")).unwrap();
            std::fs::write(dir.path().join("store/FORMAT"), format!("folkmoot-store {line}\n")).unwrap();
            store(&folkmoot_node::store::format_of(dir.path()), kind, &Ok(has_key), &Presence::Stopped)
        };
        diagnose("6 sled", "sled", false).assert(Level::Ok, &["format 6"]);
        diagnose("5 sled", "sled", false).assert(Level::Failure, &["format 5", "folkmoot export"]);
        diagnose("99 sled", "sled", false).assert(Level::Failure, &["format 99", "Install the newer"]);
        diagnose("6 redb", "sled", false).assert(Level::Failure, &["store = \"redb\""]);
        diagnose("6 sled key-1", "sled", false).assert(Level::Warning, &["encryption_key_file"]);
        diagnose("6 sled", "sled", true).assert(Level::Failure, &["not encrypted"]);
        diagnose("x", "sled", false).assert(Level::Failure, &["damaged"]);
    }
}
