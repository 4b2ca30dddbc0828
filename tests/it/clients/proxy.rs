//! The Python client and the API behind a real proxy.

use super::python::{BEHIND_NGINX, file, passes, pytest};

#[tokio::test]
#[ignore = "needs nginx, Python and the packages of `.ci/install deep`"]
async fn the_python_client_works_behind_nginx() {
    passes(pytest().arg(file(BEHIND_NGINX))).await;
}
