//! Traces in the format of openb. The tests of `folkmoot-bench` use this file too.

use std::path::{Path, PathBuf};

/// The numbers in the generated trace, counted while it is written.
#[derive(Debug, Default, PartialEq)]
pub struct Trace {
    pub workers: u64,
    pub tasks: u64,
    pub never_scheduled: u64,
    pub unplaceable: u64,
    pub deleted: u64,
    /// Tasks that were placed, and deleted later.
    pub finished: u64,
}

/// 24 workers and 300 tasks in the columns of the openb traces. The workers have room for all tasks except the giant
/// ones. One file starts with a byte order mark.
pub fn generate(dir: &Path) -> (PathBuf, PathBuf, Trace) {
    let mut trace = Trace::default();
    let mut workers = String::from("\u{feff}sn,cpu_milli,memory_mib,gpu,model\n");
    for n in 0..24 {
        let (gpus, model) = if n % 3 == 0 { (4, "V100") } else { (0, "") };
        workers.push_str(&format!("w-{n:02},64000,262144,{gpus},{model}\n"));
        trace.workers += 1;
    }
    let mut tasks = String::from(
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n",
    );
    for n in 0..300u64 {
        let giant = n % 50 == 49;
        let (cpu, gpus) = (if giant { 100_000 } else { 500 + n % 7 * 250 }, u64::from(n % 20 == 0));
        let created = n * 10;
        let scheduled = (n % 9 != 4).then_some(created + n % 5);
        let deleted = (n % 4 != 3).then_some(created + 500 + n % 11);
        let text = |time: Option<u64>| time.map(|time| time.to_string()).unwrap_or_default();
        let phase = if n % 6 == 0 { "Failed" } else { "Succeeded" };
        tasks.push_str(&format!(
            "t-{n:03},{cpu},1024,{gpus},500,,LS,{phase},{created},{},{}\n",
            text(deleted),
            text(scheduled)
        ));
        trace.tasks += 1;
        trace.never_scheduled += u64::from(scheduled.is_none());
        trace.unplaceable += u64::from(scheduled.is_some() && giant);
        trace.deleted += u64::from(deleted.is_some());
        trace.finished += u64::from(scheduled.is_some() && !giant && deleted.is_some());
    }
    let paths = (dir.join("workers.csv"), dir.join("tasks.csv"));
    std::fs::write(&paths.0, workers).unwrap();
    std::fs::write(&paths.1, tasks).unwrap();
    (paths.0, paths.1, trace)
}

/// The workers and the tasks of the openb trace, or else of a generated one.
pub fn files(scratch: &Path) -> (PathBuf, PathBuf) {
    match std::env::var_os("FOLKMOOT_TRACES").map(PathBuf::from) {
        Some(dir) => (dir.join("openb_nodes.csv"), dir.join("openb_pods.csv")),
        None => {
            eprintln!("a generated trace, since FOLKMOOT_TRACES does not name the folder of the openb traces");
            let (workers, tasks, _) = generate(scratch);
            (workers, tasks)
        }
    }
}
