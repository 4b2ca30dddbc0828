//! The limits on time that the clients keep. They depend on the host's speed, so only the deep tests check them.

use super::conformance::run_script;
use crate::harness::Cluster;

#[tokio::test]
#[ignore = "deep timed: it measures the clients, and needs Python, Node and the packages of .ci/install"]
async fn each_client_goes_on_within_ten_seconds_of_a_long_outage() {
    let _room = Cluster::start_alone(0).await;
    run_script(&["--timed"]);
}
