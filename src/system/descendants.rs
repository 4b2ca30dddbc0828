//! Finds and signals the processes of a command.
//!
//! A process group is not enough, because programs such as `timeout` and `setsid` leave their group. On Linux, a
//! process can adopt all orphans below it, so that none leaves its tree. macOS gives orphans to `launchd` instead.
//! There, a process escapes if it is outside the command's group, and its parent ends before we have seen it.

use std::collections::{BTreeMap, BTreeSet};
use std::{fs, io};

use rustix::process::{Pid, Signal, getpid, kill_process};
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, UpdateKind};

use crate::IS_PORTABLE;
use crate::process::{Process, after_name, is_zombie, table};

const LISTINGS_MAX: usize = 5;

/// The descendants of this process, including the orphans of a command. Call [`adopt_orphans`] before it starts.
#[derive(Debug, Default)]
pub struct Descendants {
    /// The id of the command's first process, and so of its group if it has one.
    first: Option<Pid>,
    /// The ids that were seen, each with its start time, because the system reuses ids.
    seen: BTreeSet<(i32, u64)>,
}

#[derive(Debug)]
struct Entry {
    id: i32,
    parent: i32,
    /// Only the portable list has it.
    start_s: u64,
    is_zombie: bool,
}

impl Descendants {
    /// Names the first process of the command.
    pub fn follow(&mut self, first: Pid) {
        if IS_PORTABLE {
            let id = first.as_raw_pid();
            let start_s = Process::of(id.cast_unsigned()).ask(ProcessRefreshKind::nothing(), |it| it.start_time());
            self.seen.extend(start_s.map(|start_s| (id, start_s)));
            self.first = Some(first);
        }
    }

    /// Sends the signals to each process. Returns true if one of them was still alive.
    ///
    /// Parents come first. Otherwise a script could see the end of one step, and start the next step.
    pub fn signal(&mut self, signals: &[Signal]) -> bool {
        let found = self.find();
        for id in found.iter().filter_map(|entry| Pid::from_raw(entry.id)) {
            // This fails if the process has just ended, or belongs to another user.
            signals.iter().for_each(|signal| _ = kill_process(id, *signal));
        }
        found.iter().any(|entry| !entry.is_zombie)
    }

    /// Call this when no child is left. True if a process of the command still runs, which this process could not
    /// adopt. No SIGCHLD will announce its end.
    pub fn has_orphans(&mut self) -> bool {
        IS_PORTABLE && self.signal(&[])
    }

    /// Notes the present descendants, so that they are found even after their parents have ended. Returns false if the
    /// system does not need this.
    pub fn remember(&mut self) -> bool {
        if IS_PORTABLE {
            self.find();
        }
        IS_PORTABLE
    }

    fn find(&mut self) -> Vec<Entry> {
        let own = getpid().as_raw_pid();
        // The list of macOS is empty if many processes start while it is read. That must not count as their end.
        let all = (0..LISTINGS_MAX).map(|_| entries()).find(|all| !all.is_empty()).unwrap_or_default();
        let is_known = |entry: &Entry| self.seen.contains(&(entry.id, entry.start_s)) || self.is_in_group(entry.id);
        let belongs = |entry: &Entry| entry.parent == own || IS_PORTABLE && is_known(entry);
        let members = BTreeSet::from_iter(all.iter().filter(|entry| belongs(entry)).map(|entry| entry.id));
        let mut found = Vec::new();
        let mut children = BTreeMap::<i32, Vec<Entry>>::new();
        for entry in all {
            match members.contains(&entry.id) && !members.contains(&entry.parent) {
                true => found.push(entry),
                false => children.entry(entry.parent).or_default().push(entry),
            }
        }
        let mut next = 0;
        while let Some(parent) = found.get(next).map(|entry| entry.id) {
            found.extend(children.remove(&parent).unwrap_or_default());
            next += 1;
        }
        self.seen = found.iter().map(|entry| (entry.id, entry.start_s)).collect();
        found
    }

    /// It asks nix, because rustix cannot return the group 0, which the threads of the kernel have.
    fn is_in_group(&self, id: i32) -> bool {
        let group = nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(id)));
        id > 0 && self.first.is_some_and(|first| group.is_ok_and(|group| group.as_raw() == first.as_raw_pid()))
    }
}

/// Makes this process the parent of each descendant whose own parent ends. Only Linux can do this.
pub fn adopt_orphans() -> io::Result<()> {
    #[cfg(not(portable))]
    {
        // The ids in the `/proc` of another namespace would name the wrong processes.
        if fs::read_link("/proc/self")?.as_os_str() != std::process::id().to_string().as_str() {
            return Err(io::Error::other("/proc belongs to another PID namespace"));
        }
        rustix::process::set_child_subreaper(Some(getpid()))?;
    }
    Ok(())
}

/// The children of this process that have ended, and for which it has not waited yet.
pub fn zombie_children() -> Vec<Pid> {
    let own = getpid().as_raw_pid();
    let zombies = entries().into_iter().filter(|entry| entry.is_zombie && entry.parent == own);
    zombies.filter_map(|entry| Pid::from_raw(entry.id)).collect()
}

/// The ids of the processes that were started with all these variables. Only root sees those of other users, and macOS
/// hides the variables of some of its own programs.
pub fn with_variables(variables: &[(&str, String)]) -> Vec<String> {
    let wanted = Vec::from_iter(variables.iter().map(|(name, value)| format!("{name}={value}")));
    let has_all = |environment: Vec<&[u8]>| wanted.iter().all(|wanted| environment.contains(&wanted.as_bytes()));
    if IS_PORTABLE {
        let system = table(ProcessesToUpdate::All, ProcessRefreshKind::nothing().with_environ(UpdateKind::Always));
        let all = system.iter().flat_map(|system| system.processes().values());
        let found = all.filter(|it| has_all(it.environ().iter().map(|entry| entry.as_encoded_bytes()).collect()));
        return found.map(|it| it.pid().to_string()).collect();
    }
    let environment = |id: &i32| fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
    ids().filter(|id| has_all(environment(id).split(|byte| *byte == 0).collect())).map(|id| id.to_string()).collect()
}

fn entries() -> Vec<Entry> {
    if IS_PORTABLE {
        let system = table(ProcessesToUpdate::All, ProcessRefreshKind::nothing());
        let entry = |it: &sysinfo::Process| Entry {
            id: it.pid().as_u32().cast_signed(),
            parent: it.parent().map_or(0, |parent| parent.as_u32().cast_signed()),
            start_s: it.start_time(),
            is_zombie: is_zombie(it),
        };
        return system.iter().flat_map(|system| system.processes().values()).map(entry).collect();
    }
    let entry = |id: i32| {
        let stat = Process::of(id.cast_unsigned()).read("stat")?;
        let mut fields = after_name(&stat)?;
        Some(Entry { id, is_zombie: fields.next()? == "Z", parent: fields.next()?.parse().ok()?, start_s: 0 })
    };
    ids().filter_map(entry).collect()
}

fn ids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
