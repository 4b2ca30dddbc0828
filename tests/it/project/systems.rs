//! Only `src/system` knows on which system it runs. `.ci/run darwin` finds the calls that macOS lacks, but no compiler
//! finds a path that it lacks.

use crate::harness::files::project_texts;

const OF_A_SYSTEM: [&str; 7] =
    ["target_os", "target_vendor", "target_family", "target_env", "os::linux", "os::macos", "consts::OS"];
/// A file of tests may have these if it has a test that not every machine runs.
const OF_LINUX: [&str; 5] = ["\"/proc", " /proc/", "/sys/", "(portable)", "(portable,"];

fn complaint(path: &str, text: &str) -> Option<&'static str> {
    let code = String::from_iter(text.lines().filter(|line| !line.trim_start().starts_with("//")));
    let may_need_linux = path.contains("tests/") && code.contains("ignore = ");
    OF_A_SYSTEM.into_iter().chain(OF_LINUX.into_iter().filter(|_| !may_need_linux)).find(|sign| code.contains(sign))
}

#[test]
fn what_differs_between_systems_is_in_one_crate() {
    for (path, text) in project_texts() {
        let is_code = path.ends_with(".rs") && path != file!() || path.ends_with("/Cargo.toml");
        if is_code && !path.starts_with("src/system/") {
            assert_eq!(complaint(&path, &text), None, "{path}: move this into src/system");
        }
    }
}

#[test]
fn only_an_ignored_test_may_read_the_files_of_linux() {
    let read = "read(\"/proc/self/stat\");";
    let ignore = "#[cfg_attr(portable, ignore = \"needs Linux: …\")]";
    assert!(complaint("src/node/a.rs", "#[cfg(target_os = \"linux\")]").is_some());
    assert!(complaint("src/node/a.rs", &format!("{ignore}\n{read}")).is_some());
    assert!(complaint("tests/it/a.rs", read).is_some());
    assert!(complaint("tests/it/a.rs", &format!("{ignore}\n{read}")).is_none());
}
