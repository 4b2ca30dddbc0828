//! The limits on time that the dashboard keeps. They depend on the host's speed, so only the deep tests check them.

use super::dashboard::run_with;
use crate::harness::Cluster;

#[tokio::test]
#[ignore = "deep timed: it measures a page, and needs Chromium, Node and the packages of .ci/install"]
async fn the_map_shows_a_partition_within_two_seconds() {
    let _room = Cluster::start_alone(0).await;
    run_with("operator.js", &["--timed"]);
}
