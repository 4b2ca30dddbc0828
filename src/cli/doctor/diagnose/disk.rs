//! Checks the file system of the data directory, and the place of the checkpoints.

use folkmoot_contract::base::shell;
use folkmoot_node::FREE_BYTES_MIN;

use super::AS_NODE_USER;
use crate::doctor::finding::{Check, DoctorFinding, Level, size};
use crate::doctor::gather::{FileInfo, Files, Mount, Probe};
use crate::settings::NodeSettings;

/// The history and the checkpoints stop at less than 200 MiB. This limit leaves some time to act.
const FREE_BYTES_LOW: u64 = 1 << 30;
/// A spinning disk needs 10 to 30 ms for a sync. Each saved write waits for one.
const SYNC_MS_SLOW: f64 = 50.0;

const IN_MEMORY: [&str; 2] = ["tmpfs", "ramfs"];
const ON_NETWORK: [&str; 8] = ["nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "ceph", "virtiofs"];
const OF_CONTAINERS: [&str; 2] = ["overlay", "fuse.fuse-overlayfs"];

pub fn space(mount: &Probe<Mount>, has_checkpoints: bool) -> DoctorFinding {
    let check = Check("disk.space");
    let mount = match mount {
        Ok(mount) if (mount.free_bytes, mount.total_bytes) == (0, 0) => {
            return check.unknown(format!("{} reports no size", mount.point.display()), "Watch its space yourself");
        }
        Ok(mount) => mount,
        Err(error) => return check.unknown(error, AS_NODE_USER),
    };
    let free =
        format!("{} of {} are free on {}", size(mount.free_bytes), size(mount.total_bytes), mount.point.display());
    // Checkpoints in another place free nothing here, and they may be the backups of all nodes.
    let forget = if has_checkpoints {
        ". While the node runs, `folkmoot checkpoint rm --keep-last 1` deletes old checkpoints"
    } else {
        ""
    };
    let fix = format!("Free some space, or make the disk larger{forget}");
    match mount.free_bytes {
        0..FREE_BYTES_MIN => {
            check.failure(format!("{free}. Below {}, a node refuses writes", size(FREE_BYTES_MIN)), fix)
        }
        FREE_BYTES_MIN..FREE_BYTES_LOW => check.warning(format!("only {free}"), fix),
        _ => check.ok(free),
    }
}

pub fn file_system(mount: &Probe<Mount>, store: &str) -> DoctorFinding {
    let check = Check("disk.type");
    let fix = "Set data_dir to a directory on a local disk. Stop the node before you move its data";
    match mount.as_ref().map(|mount| mount.kind.as_str()) {
        _ if store == "memory" => {
            check.warning("the store is `memory`: the node loses its data when it stops", "Remove the setting store")
        }
        Err(error) => check.unknown(error, AS_NODE_USER),
        Ok("") => check.unknown("no mount contains the data directory", "Run the doctor outside of the chroot"),
        Ok(kind) if IN_MEMORY.contains(&kind) => {
            check.warning(format!("the data directory is on {kind}: a reboot deletes all data of this node"), fix)
        }
        Ok(kind) if OF_CONTAINERS.contains(&kind) => check.warning(
            format!("the data directory is on {kind}: the data is lost when the container is removed"),
            "Mount a volume at the data directory",
        ),
        Ok(kind) if is_remote(kind) => {
            check.warning(format!("the data directory is on {kind}, where locks and syncs may not be reliable"), fix)
        }
        Ok(kind) => check.ok(format!("the data directory is on {kind}")),
    }
}

fn is_remote(kind: &str) -> bool {
    ON_NETWORK.contains(&kind) || kind.starts_with("fuse") && !OF_CONTAINERS.contains(&kind)
}

pub fn sync(sync_ms: &Probe<f64>) -> DoctorFinding {
    let check = Check("disk.sync");
    match sync_ms {
        Ok(ms) if *ms < SYNC_MS_SLOW => check.ok(format!("a sync takes {ms:.1} ms")),
        Ok(ms) => check.warning(
            format!("a sync takes {ms:.0} ms, and each saved write waits for one"),
            "Use a faster disk, or move other load away from this disk. `iostat -x 1` shows the load",
        ),
        Err(error) => check.unknown(
            format!("cannot measure the time of a sync: {error}"),
            "Fix the other findings about the disk. Run the doctor as root or as the user of the node",
        ),
    }
}

pub fn checkpoints(settings: &NodeSettings, files: &Files, is_read_only: bool) -> DoctorFinding {
    let check = Check("disk.checkpoints");
    let s3 = if cfg!(feature = "s3") { " or to s3://BUCKET/PREFIX" } else { "" };
    let fix = format!("Set checkpoint_to to a network mount{s3}, or copy the checkpoints to another host");
    let Some(place) = &settings.checkpoint_to else {
        return check.warning("the checkpoints are only in the data directory, so they are lost with this host", fix);
    };
    let user = &files.dir.owner.name;
    match &files.checkpoint_mount {
        None if !(cfg!(feature = "s3") && place.starts_with("s3://")) => check.failure(
            format!("this program cannot write checkpoints to {place}"),
            "Set checkpoint_to to a directory. For s3://BUCKET/PREFIX, build with `--features production`",
        ),
        _ if is_read_only => check.failure(
            format!("{place} is read-only for the node, so it writes no checkpoints"),
            format!("Run `systemctl edit folkmoot`, add ReadWritePaths=-{place}, and restart. Or check the mount"),
        ),
        Some(Ok(mount)) if has_closed_checkpoints(files) => check.problem(
            // The server of a network mount may map the user to the owner.
            if is_remote(&mount.kind) { Level::Warning } else { Level::Failure },
            format!("the owner and the mode of {place} do not let the user {user} write checkpoints"),
            format!(
                "Run `mkdir -p {dir} && chown {} {dir} && chmod u+rwx {dir}`",
                shell::quote(user),
                dir = shell::path(place)
            ),
        ),
        _ if settings.checkpoint_every.is_none() => {
            check.warning("the node writes no checkpoints by itself", "Remove the setting checkpoint_every = \"off\"")
        }
        Some(Err(error)) => check.unknown(error, AS_NODE_USER),
        _ if files.shares_mount() => {
            check.warning(format!("{place} is on the same file system as the data directory"), fix)
        }
        Some(Ok(mount)) if !is_remote(&mount.kind) => {
            check.warning(format!("{place} is on {}, so the checkpoints may be lost with this host", mount.kind), fix)
        }
        _ => check.ok(format!("the checkpoints go to {place}")),
    }
}

/// True if the user of the node cannot write to `checkpoint_to`. The user may be in the group of the directory.
fn has_closed_checkpoints(files: &Files) -> bool {
    let owner = &files.dir.owner;
    // Only root and the node's user are sure to see the directory. Another user may see only its parent.
    let is_known = files.exists && owner.uid != 0 && (files.user.uid == 0 || files.user == *owner);
    let is_closed = |dir: &FileInfo| dir.mode & (if dir.owner == *owner { 0o200 } else { 0o022 }) == 0;
    is_known && files.checkpoint_dir.as_ref().is_some_and(is_closed)
}

pub fn damaged_stores(files: &Files) -> Option<DoctorFinding> {
    let mut paths = files.listing.entries.iter().map(|entry| &entry.path);
    let path =
        paths.find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("store.damaged-")))?;
    Some(Check("disk.damage").warning(
        format!("the node has moved a damaged store aside: {}", path.display()),
        "Check the disk and the memory of this host. That directory may have the only copy of some writes. Delete it \
         only when the node is ready and has no alert writes_waiting",
    ))
}

#[cfg(test)]
mod tests {
    use super::super::node::tests::config;
    use super::super::owners::tests::{entry, files};
    use super::*;

    fn mount(kind: &str, device: u64, free_bytes: u64) -> Probe<Mount> {
        Ok(Mount { kind: kind.to_owned(), device, free_bytes, ..Mount::default() })
    }

    #[test]
    fn little_space_is_a_warning_until_the_node_refuses_writes() {
        assert!(!format!("{:?}", space(&mount("ext4", 1, 48 << 20), false)).contains("checkpoint"));
        let space = |mount: &Probe<Mount>| space(mount, true);
        space(&mount("ext4", 1, (48 << 20) - 1)).assert(Level::Failure, &["47 MiB", "refuses writes"]);
        space(&mount("ext4", 1, 48 << 20)).assert(Level::Warning, &["checkpoint rm"]);
        space(&mount("ext4", 1, 20 << 30)).assert(Level::Ok, &["20 GiB"]);
        space(&mount("fuse", 1, 0)).assert(Level::Unknown, &["no size"]);
        space(&Err("denied".to_owned())).assert(Level::Unknown, &["denied"]);
    }

    #[test]
    fn a_file_system_that_can_lose_data_is_a_warning() {
        for (kind, word) in [("tmpfs", "reboot"), ("overlay", "volume"), ("nfs4", "locks"), ("fuse.sshfs", "locks")] {
            file_system(&mount(kind, 1, 0), "sled").assert(Level::Warning, &[kind, word]);
        }
        file_system(&mount("xfs", 1, 0), "memory").assert(Level::Warning, &["loses its data"]);
        file_system(&mount("xfs", 1, 0), "sled").assert(Level::Ok, &["xfs"]);
        file_system(&mount("", 1, 0), "sled").assert(Level::Unknown, &[]);
    }

    #[test]
    fn a_slow_sync_is_a_warning() {
        sync(&Ok(0.4)).assert(Level::Ok, &["0.4 ms"]);
        sync(&Ok(80.0)).assert(Level::Warning, &["80 ms"]);
        sync(&Err("read-only".to_owned())).assert(Level::Unknown, &["read-only"]);
    }

    #[test]
    fn checkpoints_are_ok_only_away_from_the_host() {
        let diagnose = |settings: &str, checkpoint_mount| {
            checkpoints(
                &config(settings).settings,
                &Files { mount: mount("ext4", 1, 0), checkpoint_mount, ..files() },
                false,
            )
        };
        let to = "checkpoint_to = '/b'";
        diagnose("", None).assert(Level::Warning, &["only in the data directory"]);
        diagnose(to, Some(mount("ext4", 1, 0))).assert(Level::Warning, &["same file system"]);
        diagnose(to, Some(mount("ext4", 2, 0))).assert(Level::Warning, &["may be lost"]);
        diagnose(to, Some(mount("nfs4", 2, 0))).assert(Level::Ok, &["/b"]);
        diagnose(&format!("{to}\ncheckpoint_every = 'off'"), Some(mount("nfs4", 2, 0)))
            .assert(Level::Warning, &["off"]);
        let on_nfs = Files { checkpoint_mount: Some(mount("nfs4", 2, 0)), ..files() };
        checkpoints(&config(to).settings, &on_nfs, true).assert(Level::Failure, &["ReadWritePaths=-/b"]);
        if !cfg!(feature = "s3") {
            diagnose("checkpoint_to = 's3://me:pw@h/b'", None).assert(Level::Failure, &["s3://[hidden]@h/b"]);
        }
    }

    #[test]
    fn the_user_of_the_node_must_be_able_to_write_the_checkpoints() {
        let diagnose = |kind, uid, mode| {
            let checkpoint_mount = Some(mount(kind, 2, 0));
            let checkpoint_dir = Some(entry("/b", uid, mode));
            let files = Files { checkpoint_mount, checkpoint_dir, ..files() };
            checkpoints(&config("checkpoint_to = '/b'").settings, &files, false)
        };
        diagnose("ext4", 0, 0o755).assert(Level::Failure, &["chown u7 /b"]);
        diagnose("nfs4", 0, 0o755).assert(Level::Warning, &["chown u7 /b"]);
        diagnose("nfs4", 0, 0o775).assert(Level::Ok, &[]);
        diagnose("nfs4", 7, 0o700).assert(Level::Ok, &[]);
    }

    #[test]
    fn a_store_that_was_set_aside_is_reported() {
        let mut files = files();
        assert!(damaged_stores(&files).is_none());
        files.listing.entries.push(entry("/d/store.damaged-7", 7, 0o700));
        damaged_stores(&files).unwrap().assert(Level::Warning, &["/d/store.damaged-7"]);
    }
}
