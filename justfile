# `just` lists the recipes. `just check` is the main job of CI.

set shell := ["bash", "-cu"]

# The optimized build of the deep tests.
checked := "--locked --profile checked --workspace --features production"
with_consul := "source .ci/env && PATH=$CI_TOOLS/consul/bin:$PATH python3 -B"

default:
    @just --list

# Run the usual steps of CI, or the named ones: `just check format clippy`.
check *steps:
    .ci/run {{steps}}

# Run the slow tests, or only some areas: `just deep simulator storage`. Needs `just install deep`.
deep *areas:
    .ci/deep {{areas}}

# Install the tools of `just check`, or with `deep` those of `just deep`. Uses sudo for missing system packages.
install *parts:
    .ci/install {{parts}}

# Run the quick tests, or only those with this word in their name.
test *words:
    cargo test --locked {{words}}

# Run the ignored tests of real processes that have this word in their name. Needs the tools of `just install`.
test-ignored word:
    source .ci/env && cargo test --locked --test it -- --ignored $(.ci/skips) {{word}}

# Run the tests that measure time. Needs `just install` and an idle machine.
timed:
    cargo test --locked --release -p folkmoot-fleet --test knowledge -- --ignored --nocapture --test-threads 1
    source .ci/env && cargo test {{checked}} --test it -- --ignored --nocapture a_large_fleet_does_not_block_the_browser

# Check the workspace for macOS, and run its code on Linux. Needs micromamba, or the target aarch64-apple-darwin.
mac:
    .ci/run darwin portable

# Measure the main figures, or run another benchmark: `just bench --help` lists them. Needs an idle machine.
bench *args:
    cargo bench --locked -p folkmoot-bench -- {{args}}

# Time each feature through each interface, or only some: `just breadth task`. Needs `just install deep`.
breadth *args:
    cargo build --locked --profile dist --features production -p folkmoot -p folkmoot-benchmarks
    source .ci/env && set -f && python3 -B -m benches.breadth "${CARGO_TARGET_DIR:-target}/dist/folkmoot" {{args}}

# Count the instructions and allocations of the hot paths, and store them as the baseline. Needs valgrind.
instructions-baseline:
    FOLKMOOT_INSTRUCTIONS=write cargo test {{checked}} --test instructions -- --ignored no_hot_path

# Run the simulator: `just sim run simulations`.
sim *args:
    cargo run --release --features production -- sim {{args}}

# Plant each bug of src/core/engine/hooks.rs. The simulator must find it. Writes simulations/MUTANTS.md.
mutants *args:
    cargo run --profile checked -- sim mutants --out simulations/MUTANTS.md {{args}}

# Compare the core with the reference model, in all pairs of concurrent writes and in random programs.
merges programs="1000000" seed="1":
    FOLKMOOT_PROGRAMS={{programs}} FOLKMOOT_SEED={{seed}} \
        cargo test {{checked}} --test laws -- --ignored --nocapture

# Run scenarios with real processes. Most of them drop packets, which needs root.
lab *args:
    cargo build --release --features production
    for scenario in simulations/split-brain-heals.toml simulations/networks-of-all-shapes.toml simulations/restored-disk.toml \
        simulations/hosts-behind-nat.toml simulations/thin-links-decide.toml simulations/chaos/*.toml; do \
        cargo run --release --features production -- chaos "$scenario" {{args}} || exit 1; done

# Fuzz a decoder: message, conversation, store, page, scenario or body. Needs a C++ compiler for libFuzzer. The flags are
# the ones of cargo-fuzz, which needs a nightly toolchain.
fuzz target seconds="180":
    mkdir -p tests/fuzz/found tests/fuzz/grown/{{target}}
    cd tests/fuzz && RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions --cfg fuzzing" \
        cargo run --release --target "$(rustc -vV | sed -n 's/host: //p')" --bin {{target}} -- \
        -max_total_time={{seconds}} -rss_limit_mb=3000 -artifact_prefix=found/ grown/{{target}} corpus/{{target}}

# Send over 10,000 random requests to a node, made from its OpenAPI description. Installs schemathesis from PyPI.
fuzz-api venv="target/schemathesis":
    test -x {{venv}}/bin/schemathesis || { python3 -m venv {{venv}} && {{venv}}/bin/pip install schemathesis==4.32.5; }
    cargo build --locked --profile checked
    {{venv}}/bin/python tests/fuzz/api.py "${CARGO_TARGET_DIR:-target}/checked/folkmoot"

# Install real proxies, monitors and Consul, and test service discovery with them. Needs root and micromamba.
discovery: (install "debian" "system" "servers" "python" "consul")
    cargo build --locked --profile checked
    {{with_consul}} tests/discovery/clients.py target/checked/folkmoot
    {{with_consul}} tests/discovery/compare.py target/checked/folkmoot
    {{with_consul}} tests/discovery/proxies.py target/checked/folkmoot haproxy nginx http_sd traefik consul_sd

# Record the fixtures of a new version. See "Change a format" in CONTRIBUTING.md.
fixtures:
    cargo test --locked --test it -- --ignored record_the_fixtures
    cargo test --locked --test it compatibility

# Build the Debian package, the image and the wheel into target/packages, or only some: `just package deb`.
package *kinds:
    packaging/build {{kinds}}

# Install, upgrade and run these packages in a chroot. Needs root.
package-test:
    packaging/test

# Before a release: both sets of tests, and the checks that they leave out.
release-check: check (install "deep") deep mac timed fuzz-api merges
    .ci/run features rustdoc quic
    cargo run --locked --profile checked -- sim mutants
