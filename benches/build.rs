//! Tells the benchmarks their profile. Cargo's own variable `PROFILE` calls both `release` and `dist` "release".

fn main() {
    // `OUT_DIR` is `<profile>/build/<package>/out`.
    let out = std::path::PathBuf::from(std::env::var_os("OUT_DIR").unwrap_or_default());
    let profile = out.ancestors().nth(3).and_then(|dir| dir.file_name()).unwrap_or("unknown".as_ref());
    println!("cargo::rustc-env=BUILD_PROFILE={}", profile.display());
    println!("cargo::rerun-if-changed=build.rs");
}
