//! Checks the owners and the permissions of files. The owner of the data directory counts as the user of the node.

use folkmoot_contract::base::shell;
use folkmoot_terminal::output::many;

use super::AS_NODE_USER;
use crate::doctor::finding::{Check, DoctorFinding};
use crate::doctor::gather::{FileInfo, Files};

const CHECK: Check = Check("disk.permissions");
/// A node does not start if other users can read these files.
const SECRET_FILES: [&str; 2] = ["node.key", "cluster.keys"];

pub fn diagnose(files: &Files) -> Vec<DoctorFinding> {
    let dir = files.dir.path.display();
    let user = &files.user;
    let owner = &files.dir.owner;
    if !files.dir.is_dir {
        return vec![CHECK.failure(format!("{dir} is not a directory"), "Choose another data_dir")];
    }
    if !files.exists {
        return vec![match &files.writable {
            Ok(()) => CHECK.ok(format!("the user {} can create the data directory in {dir}", user.name)),
            Err(error) => CHECK.failure(
                format!("the user {} cannot create or open the data directory in {dir}: {error}", user.name),
                "Create the directory and give it to the user of the node. Run the doctor as that user",
            ),
        }];
    }
    let mut findings: Vec<DoctorFinding> = [access(files), strangers(files)].into_iter().flatten().collect();
    findings.extend(files.listing.entries.iter().filter_map(|entry| open_secret(entry, &files.dir)));
    findings.extend(files.inputs.iter().filter_map(|input| unreadable(input, files)));
    if files.dir.mode & 0o002 != 0 {
        findings.push(CHECK.warning(
            format!("every user can change files in {dir}, so the node refuses it unless it is a mounted volume"),
            format!("Run `chmod 700 {}`", shell::path(&files.dir.path)),
        ));
    }
    if findings.is_empty() {
        findings.push(CHECK.ok(format!("{dir} and its files belong to the user {}", owner.name)));
    }
    findings
}

fn access(files: &Files) -> Option<DoctorFinding> {
    let dir = files.dir.path.display();
    let user = &files.user;
    let owner = &files.dir.owner;
    match &files.writable {
        Err(error) if user == owner || user.uid == 0 => Some(CHECK.failure(
            format!("cannot write to {dir}: {error}"),
            format!(
                "Run `chmod 700 {}`. If its file system is read-only, mount it for writing",
                shell::path(&files.dir.path)
            ),
        )),
        Err(_) => {
            Some(CHECK.unknown(format!("{dir} belongs to {}, and you are {}", owner.name, user.name), AS_NODE_USER))
        }
        Ok(()) => files.listing.gap.as_ref().map(|gap| CHECK.unknown(gap, AS_NODE_USER)),
    }
}

/// A start as root leaves files that the user of the service cannot open.
fn strangers(files: &Files) -> Option<DoctorFinding> {
    let dir = files.dir.path.display();
    let owner = &files.dir.owner;
    // A volume of a container often belongs to root, although another user runs the node.
    let strange = files.listing.entries.iter().filter(|entry| owner.uid != 0 && entry.owner != *owner);
    let first = strange.clone().next()?;
    let count = many(strange.count() as u64, "file");
    Some(CHECK.failure(
        format!("{dir} belongs to {}, but has {count} of other users, such as {}", owner.name, first.path.display()),
        format!("Stop the node, and run `chown -R {}: {}`", shell::quote(&owner.name), shell::path(&files.dir.path)),
    ))
}

/// Root may run the command in the fix. So the command must not contain a file name that the node's user chose, and
/// must not follow a link.
fn open_secret(entry: &FileInfo, dir: &FileInfo) -> Option<DoctorFinding> {
    let path = entry.path.display();
    let is_secret = SECRET_FILES.iter().any(|name| entry.path == dir.path.join(name));
    // A symbolic link has all permissions.
    let fix = match entry.mode {
        0o777 => format!("Check if {path} is a symbolic link. The real file needs the mode 600"),
        _ => format!("Run `chmod 600 {}`", shell::path(&entry.path)),
    };
    (is_secret && entry.mode & 0o077 != 0).then(|| {
        let text = format!("other users can read {path} (mode {:03o}), so the node refuses to start", entry.mode);
        CHECK.failure(text, fix)
    })
}

/// Root can read such a file, so the settings look valid to a doctor that runs as root.
fn unreadable(input: &FileInfo, files: &Files) -> Option<DoctorFinding> {
    let path = input.path.display();
    let owner = &files.dir.owner;
    (owner.uid != 0 && input.owner != *owner && input.mode & 0o044 == 0).then(|| {
        CHECK.failure(
            format!("the user {} cannot read {path}, which belongs to {}", owner.name, input.owner.name),
            format!("Run `chown {} {}`", shell::quote(&owner.name), shell::path(&input.path)),
        )
    })
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::doctor::finding::Level;
    use crate::doctor::gather::{Listing, Mount, Owner};

    fn owner(uid: u32) -> Owner {
        Owner { uid, name: format!("u{uid}") }
    }

    pub fn entry(path: &str, uid: u32, mode: u32) -> FileInfo {
        FileInfo { path: path.into(), is_dir: true, owner: owner(uid), mode, ..FileInfo::default() }
    }

    /// A healthy directory of the user 7, as root sees it.
    pub fn files() -> Files {
        Files {
            user: owner(0),
            dir: entry("/d", 7, 0o700),
            exists: true,
            writable: Ok(()),
            listing: Listing { entries: vec![entry("/d/node.key", 7, 0o600), entry("/d/lock", 7, 0o644)], gap: None },
            inputs: vec![entry("/etc/join", 7, 0o600), entry("/etc/tls.key", 0, 0o640)],
            mount: Ok(Mount::default()),
            checkpoint_mount: None,
            checkpoint_dir: None,
            format: Ok(None),
        }
    }

    #[track_caller]
    fn only(change: impl FnOnce(&mut Files)) -> DoctorFinding {
        let mut files = files();
        change(&mut files);
        let mut findings = diagnose(&files);
        assert_eq!(findings.len(), 1, "{findings:?}");
        findings.remove(0)
    }

    #[test]
    fn each_wrong_owner_or_mode_gets_its_command() {
        only(|_| {}).assert(Level::Ok, &["u7"]);
        only(|files| files.listing.entries[1].owner = owner(0)).assert(Level::Failure, &["/d/lock", "chown -R u7: /d"]);
        only(|files| files.listing.entries[0].mode = 0o640).assert(Level::Failure, &["chmod 600 /d/node.key"]);
        only(|files| files.listing.entries[0].mode = 0o777).assert(Level::Failure, &["symbolic link"]);
        only(|files| files.listing.entries[0] = entry("/d/;reboot #/node.key", 7, 0o644)).assert(Level::Ok, &[]);
        only(|files| files.inputs[0].owner = owner(0)).assert(Level::Failure, &["chown u7 /etc/join"]);
        only(|files| files.dir.mode = 0o777).assert(Level::Warning, &["chmod 700 /d"]);
        only(|files| files.dir.is_dir = false).assert(Level::Failure, &["not a directory"]);
        only(|files| files.dir.owner = owner(0)).assert(Level::Ok, &[]);
    }

    #[test]
    fn a_closed_directory_is_a_failure_only_for_the_user_of_the_node() {
        let denied = || Err("denied".to_owned());
        only(|files| {
            files.user = owner(7);
            files.writable = denied();
        })
        .assert(Level::Failure, &["denied"]);
        only(|files| {
            files.user = owner(8);
            files.writable = denied();
        })
        .assert(Level::Unknown, &["you are u8"]);
        only(|files| {
            files.exists = false;
            files.writable = denied();
        })
        .assert(Level::Failure, &["cannot create"]);
        only(|files| files.exists = false).assert(Level::Ok, &["can create"]);
        only(|files| files.listing.gap = Some("too many".to_owned())).assert(Level::Unknown, &["too many"]);
    }
}
