//! Finds and signals the descendants of this process.
//!
//! A process group would not be enough: programs such as `timeout` and `setsid` leave their group.

use std::collections::BTreeMap;
use std::{fs, io};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

/// Some fields of `/proc/PID/stat`.
#[derive(Debug)]
struct Stat {
    is_zombie: bool,
    parent: i32,
    group: i32,
    /// 0 if the process has no controlling terminal.
    terminal: i32,
    foreground_group: i32,
}

/// Makes this process the parent of each descendant whose own parent ends. So no descendant can leave the tree.
pub fn adopt_orphans() -> io::Result<()> {
    // The ids in the `/proc` of another namespace would name the wrong processes.
    if fs::read_link("/proc/self")?.as_os_str() != std::process::id().to_string().as_str() {
        return Err(io::Error::other("/proc belongs to another PID namespace"));
    }
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Sends the signals to each descendant. Returns true if one of them was still alive.
///
/// Parents come first. Otherwise a script could see the end of one step, and start the next step.
pub fn signal_descendants(signals: &[Signal]) -> bool {
    let mut children: BTreeMap<i32, Vec<(i32, Stat)>> = BTreeMap::new();
    for id in process_ids() {
        if let Some(stat) = Stat::of(&id.to_string()) {
            children.entry(stat.parent).or_default().push((id, stat));
        }
    }
    let (mut parents, mut any_alive) = (vec![getpid().as_raw_pid()], false);
    while let Some(parent) = parents.pop() {
        for (id, stat) in children.remove(&parent).unwrap_or_default() {
            // This fails if the process has just ended, or belongs to another user.
            for signal in signals {
                let _ = Pid::from_raw(id).map(|pid| kill_process(pid, *signal));
            }
            any_alive |= !stat.is_zombie;
            parents.push(id);
        }
    }
    any_alive
}

/// Collects the processes that a dead guard has left to this process. Call it only while no guard runs.
pub fn reap_orphans() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// The ids of the processes that were started with all these variables. Only root sees those of other users.
pub fn with_variables(variables: &[(&str, String)]) -> Vec<String> {
    let wanted: Vec<String> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let has_all = |id: &String| {
        let environment = fs::read(format!("/proc/{id}/environ")).unwrap_or_default();
        wanted.iter().all(|wanted| environment.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes()))
    };
    process_ids().map(|id| id.to_string()).filter(has_all).collect()
}

fn process_ids() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

pub fn has_terminal() -> bool {
    Stat::of("self").is_some_and(|stat| stat.terminal != 0)
}

/// True if Ctrl-C in the terminal reaches the process group of this process.
pub fn is_in_foreground() -> bool {
    Stat::of("self").is_some_and(|stat| stat.terminal != 0 && stat.group == stat.foreground_group)
}

impl Stat {
    fn of(process: &str) -> Option<Self> {
        let bytes = fs::read(format!("/proc/{process}/stat")).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        // The name comes before these fields. It is in parentheses, and can contain any byte.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().take(6).collect();
        let number = |index: usize| fields.get(index)?.parse::<i32>().ok();
        let is_zombie = *fields.first()? == "Z";
        Some(Self {
            is_zombie,
            parent: number(1)?,
            group: number(2)?,
            terminal: number(4)?,
            foreground_group: number(5)?,
        })
    }
}
