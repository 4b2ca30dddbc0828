//! The resources that a process uses, and the program and name of this one.

use std::path::PathBuf;
use std::{env, fs, io};

use sysinfo::{Pid, ProcessRefreshKind, ProcessStatus, ProcessesToUpdate, System};

use crate::IS_PORTABLE;

/// The unit of the times in `/proc`. It does not depend on the kernel's own rate.
const TICKS_PER_S: f64 = 100.0;

/// A process of this host. Each method returns `None` if the process has ended, or if the system does not tell.
#[derive(Debug, Clone, Copy)]
pub struct Process(pub(crate) Option<u32>);

impl Process {
    /// Not the same as `of` with the own id: `/proc` may belong to another PID namespace.
    pub const THIS: Self = Self(None);

    pub fn of(id: u32) -> Self {
        Self(Some(id))
    }

    /// The physical memory.
    pub fn resident_bytes(self) -> Option<u64> {
        if IS_PORTABLE { self.ask_memory(sysinfo::Process::memory) } else { self.status_bytes("VmRSS:") }
    }

    /// The physical memory that the kernel cannot take back without swap. macOS also counts the pages of the program.
    pub fn allocated_bytes(self) -> Option<u64> {
        if IS_PORTABLE { self.resident_bytes() } else { self.status_bytes("RssAnon:") }
    }

    /// The most physical memory so far. Only Linux tells.
    pub fn peak_resident_bytes(self) -> Option<u64> {
        self.status_bytes("VmHWM:")
    }

    /// The most memory that the process has allocated so far, if it has unmapped no file. Only Linux tells.
    pub fn peak_allocated_bytes(self) -> Option<u64> {
        Some(self.peak_resident_bytes()?.saturating_sub(self.status_bytes("RssFile:")?))
    }

    pub fn virtual_bytes(self) -> Option<u64> {
        if IS_PORTABLE { self.ask_memory(sysinfo::Process::virtual_memory) } else { self.status_bytes("VmSize:") }
    }

    /// Only Linux tells.
    pub fn threads(self) -> Option<u64> {
        word_in(&self.read("status")?, "Threads:", 0)?.parse().ok()
    }

    /// The time that all threads have spent in the program and in the kernel. Linux counts it in steps of 10 ms.
    pub fn processor_s(self) -> Option<f64> {
        if IS_PORTABLE {
            return self.ask(ProcessRefreshKind::nothing().with_cpu(), |it| it.accumulated_cpu_time() as f64 / 1e3);
        }
        let [user, kernel] = self.stat([14, 15])?;
        Some((user + kernel) as f64 / TICKS_PER_S)
    }

    /// The start, since the Unix epoch.
    pub fn start_s(self) -> Option<f64> {
        if IS_PORTABLE {
            return self.ask(ProcessRefreshKind::nothing(), |it| it.start_time() as f64);
        }
        let boot_s: f64 = word_in(&fs::read_to_string("/proc/stat").ok()?, "btime", 0)?.parse().ok()?;
        Some(boot_s + self.stat([22])?[0] as f64 / TICKS_PER_S)
    }

    /// The path of an entry in the kernel's directory about the process, for the tools that need Linux anyway. It is
    /// `None` on other systems, but not for a process that has ended.
    pub fn kernel_file(self, name: &str) -> Option<PathBuf> {
        let dir = || PathBuf::from(self.0.map_or("/proc/self".to_owned(), |id| format!("/proc/{id}")));
        (!IS_PORTABLE).then(|| dir().join(name))
    }

    /// The name of a process can contain any byte.
    pub(crate) fn read(self, name: &str) -> Option<String> {
        Some(String::from_utf8_lossy(&fs::read(self.kernel_file(name)?).ok()?).into_owned())
    }

    pub(crate) fn ask<T>(self, kind: ProcessRefreshKind, get: impl FnOnce(&sysinfo::Process) -> T) -> Option<T> {
        let id = Pid::from_u32(self.0.unwrap_or_else(std::process::id));
        table(ProcessesToUpdate::Some(&[id]), kind)?.process(id).filter(|it| !is_zombie(it)).map(get)
    }

    fn ask_memory(self, get: fn(&sysinfo::Process) -> u64) -> Option<u64> {
        self.ask(ProcessRefreshKind::nothing().with_memory(), get)
    }

    fn status_bytes(self, label: &str) -> Option<u64> {
        bytes_in(&self.read("status")?, label)
    }

    /// Fields of the file `stat`, by their numbers in `proc_pid_stat(5)`.
    fn stat<const N: usize>(self, numbers: [usize; N]) -> Option<[u64; N]> {
        let text = self.read("stat")?;
        let fields = Vec::from_iter(after_name(&text)?);
        let values = numbers.iter().map(|number| fields.get(number - 3)?.parse().ok());
        values.collect::<Option<Vec<u64>>>()?.try_into().ok()
    }
}

/// A path that starts this program again. On Linux, it does so even after an upgrade has replaced the file.
pub fn program() -> io::Result<PathBuf> {
    Process::THIS.kernel_file("exe").map_or_else(env::current_exe, Ok)
}

/// Changes the name by which `pkill` finds this process. Only Linux allows this.
pub fn rename(name: &str) {
    let _ = Process::THIS.kernel_file("comm").map(|file| fs::write(file, name));
}

/// The portable list of processes, without their threads.
pub(crate) fn table(which: ProcessesToUpdate<'_>, kind: ProcessRefreshKind) -> Option<System> {
    let mut system = System::new().ok()?;
    system.refresh_processes_specifics(which, false, kind.without_tasks());
    Some(system)
}

pub(crate) fn is_zombie(process: &sysinfo::Process) -> bool {
    matches!(process.status(), ProcessStatus::Zombie | ProcessStatus::Dead)
}

/// The fields of the file `stat` from the third on. The second is the name, which can contain spaces and parentheses.
pub(crate) fn after_name(stat: &str) -> Option<impl Iterator<Item = &str>> {
    Some(stat.rsplit_once(')')?.1.split_whitespace())
}

/// A word of the line that begins with `label`.
pub(crate) fn word_in<'a>(text: &'a str, label: &str, column: usize) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().nth(column)
}

pub(crate) fn bytes_in(text: &str, label: &str) -> Option<u64> {
    word_in(text, label, 0)?.parse::<u64>().ok().map(|kib| kib << 10)
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn memory_is_counted_in_bytes_and_times_in_seconds() {
        let this = Process::THIS;
        let touched = std::hint::black_box(vec![1_u8; 16 << 20]);
        let plausible = touched.len() as u64..1 << 30;
        assert!([this.allocated_bytes(), this.resident_bytes()].iter().all(|it| plausible.contains(&it.unwrap())));
        assert!(this.virtual_bytes() > this.resident_bytes());
        assert!(crate::memory::bytes_max() > this.resident_bytes());
        let age_s = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - this.start_s().unwrap();
        assert!((-2.0..3_600.0).contains(&age_s), "{age_s}");
        assert!(this.processor_s().unwrap() < 60.0);
    }
}
