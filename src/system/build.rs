//! Sets `cfg(portable)` on other systems than Linux, and with the feature `portable`. The root package runs this script
//! too, so that its tests can say that they need Linux.

use std::env;

fn main() {
    println!("cargo::rerun-if-env-changed=CARGO_FEATURE_PORTABLE");
    println!("cargo::rustc-check-cfg=cfg(portable)");
    let is_linux = env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux");
    if !is_linux || env::var_os("CARGO_FEATURE_PORTABLE").is_some() {
        println!("cargo::rustc-cfg=portable");
    }
}
