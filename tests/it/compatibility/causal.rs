//! The control of the [checker of causal consistency](crate::clients::causal): version 0.4 did not have it, so the
//! checker must reject that version.

use std::path::PathBuf;

use crate::clients::conformance::script;
use crate::harness::Cluster;

#[tokio::test]
#[ignore = "needs version 0.4 in FOLKMOOT_OUTDATED, Python, Node and the packages of .ci/install"]
async fn the_outside_checker_finds_an_effect_before_its_cause_in_version_0_4() {
    let _room = Cluster::busy().await;
    let outdated = PathBuf::from(std::env::var_os("FOLKMOOT_OUTDATED").expect("set FOLKMOOT_OUTDATED"));
    let output = script("causal.py", &outdated).output().expect("this test needs `python3`");
    let report = String::from_utf8_lossy(&output.stdout);
    print!("{report}");
    assert!(!output.status.success());
    assert!(report.contains("a read shows an effect without its cause"), "{}", String::from_utf8_lossy(&output.stderr));
}
