//! Traces in the format of openb.

use std::path::{Path, PathBuf};

/// 24 workers and 300 tasks in the columns of the openb traces. The workers have room for all tasks except the giant
/// ones. One file starts with a byte order mark.
fn generate(dir: &Path) -> (PathBuf, PathBuf) {
    let mut workers = String::from("\u{feff}sn,cpu_milli,memory_mib,gpu,model\n");
    for n in 0..24 {
        let (gpus, model) = if n % 3 == 0 { (4, "V100") } else { (0, "") };
        workers.push_str(&format!("w-{n:02},64000,262144,{gpus},{model}\n"));
    }
    let mut tasks = String::from(
        "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n",
    );
    for n in 0..300u64 {
        let giant = n % 50 == 49;
        let cpu = if giant { 100_000 } else { 500 + n % 7 * 250 };
        let gpus = u64::from(n % 20 == 0);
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
    }
    let paths = (dir.join("workers.csv"), dir.join("tasks.csv"));
    std::fs::write(&paths.0, workers).unwrap();
    std::fs::write(&paths.1, tasks).unwrap();
    paths
}

/// The workers and the tasks of the openb trace, or else of a generated one.
pub fn files(scratch: &Path) -> (PathBuf, PathBuf) {
    match std::env::var_os("FOLKMOOT_TRACES").map(PathBuf::from) {
        Some(dir) => (dir.join("openb_nodes.csv"), dir.join("openb_pods.csv")),
        None => {
            eprintln!("a generated trace, since FOLKMOOT_TRACES does not name the folder of the openb traces");
            generate(scratch)
        }
    }
}
