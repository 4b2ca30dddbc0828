# `just` lists the recipes. `just check` is the main job of CI.

set shell := ["bash", "-cu"]

# Runs integration tests, also the ignored ones, with the tools of `just install`.
it := "source .ci/env && cargo test --locked --profile checked --test it -- --include-ignored --nocapture"
with_consul := "source .ci/env && PATH=$CI_TOOLS/consul/bin:$PATH python3 -B"

default:
    @just --list

# Run the usual steps of CI, or the named ones: `just check clippy features rustdoc`.
check *steps:
    .ci/run {{steps}}

# Install the tools that the ignored tests need. Uses sudo for missing system packages.
install *parts:
    .ci/install {{parts}}

# Run the quick tests, or only those with this word in their name.
test *words:
    cargo test --locked {{words}}

# Like `test`, with the slow tests and those that need tools, as in CI. Needs `just install`.
test-all *words:
    source .ci/env && cargo test --locked --profile checked -- --include-ignored $(.ci/skips) {{words}}

# Run the tests that measure time. Needs `just install` and an idle machine.
timed:
    cargo test --locked --release -p folkmoot-fleet --test knowledge -- --ignored --nocapture --test-threads 1
    {{it}} a_large_fleet_does_not_block_the_browser

# Run the unit tests of the core. Takes seconds.
core *words:
    cargo test --locked -p folkmoot-core --lib {{words}}

# Format the code.
fmt:
    cargo fmt --all

# Start three nodes, cut one off, and heal the network.
demo *args:
    cargo run --release -- demo {{args}}

# Start a local cluster whose connections you can cut. Ctrl-C stops it.
cluster nodes="3":
    cargo run --release -- cluster --nodes {{nodes}}

# Measure the core and local clusters, and show the targets. `cargo bench` times the hot paths with criterion.
bench *args:
    cargo run --profile dist --bin folkmoot-bench -- {{args}}

# Measure the main figures, each beside its goal. Needs an idle machine.
headline out="docs/internals":
    cargo run --profile dist --bin folkmoot-bench -- headline --out {{out}}

# Compare with etcd, Redis and NATS, and check all targets (Debian: etcd-server, redis-server, nats-server).
bench-peers out="docs/internals" *args:
    cargo run --profile dist --bin folkmoot-bench -- peers --out {{out}} {{args}}

# Plot the costs of up to 5 million cells, and of up to 1,000 simulated nodes. Needs 7 GB of memory.
bench-growth out="docs/internals" *args:
    cargo run --release --bin folkmoot-bench -- growth --out {{out}} {{args}}

# Hold 80 % of the maximum rate of writes on three nodes, then overload them. Needs an idle machine.
load *args:
    cargo run --release --bin folkmoot-bench -- load --out target/load {{args}}

# Run three real nodes for two hours, with partitions, crashes and clock steps.
soak-nodes *args:
    cargo run --release --bin folkmoot-bench -- soak --out target/soak {{args}}

# Count the instructions and allocations of the hot paths, and store them as the baseline for CI. Needs valgrind.
instructions-baseline:
    FOLKMOOT_INSTRUCTIONS=write cargo test --locked --profile checked --test instructions -- --ignored no_hot_path

# Run the simulator: `just sim run simulations`.
sim *args:
    cargo run --release -- sim {{args}}

# Run all scenarios with new seeds until one fails.
soak *args:
    cargo run --release -- sim run simulations --forever {{args}}

# Plant each bug of src/core/engine/hooks.rs. The simulator must find it. Writes simulations/MUTANTS.md.
mutants *args:
    cargo run --profile checked -- sim mutants --out simulations/MUTANTS.md {{args}}

# Compare the core with the reference model, in all pairs of concurrent writes and in random programs.
merges programs="1000000" seed="1":
    FOLKMOOT_PROGRAMS={{programs}} FOLKMOOT_SEED={{seed}} \
        cargo test --locked --profile checked --test laws -- --ignored --nocapture

# Simulate a thousand nodes in 19 regions. Takes up to an hour, and 24 GB of memory.
scale:
    cargo run --release -- sim run simulations/scale --seeds 1..1 --jobs 1 --figures

# Test power cuts, full disks, and damaged stores and logs. Needs root.
crash rounds="20":
    export FOLKMOOT_CRASH_ROUNDS={{rounds}} FOLKMOOT_KILL_ROUNDS={{rounds}}; {{it}} storage::

# Let a new node join this many MiB of documents. The default needs 10 GB of memory and 40 GB of disk.
large-join mib="3072":
    FOLKMOOT_JOIN_MIB={{mib}} cargo test --release --test it -- --ignored --nocapture without_a_second_copy

# Compare a new cluster with one that has seen many starts. Then simulate 100,000 starts, and the return of an old disk.
ageing starts="100000":
    FOLKMOOT_STARTS={{starts}} cargo test --release --locked --test it -- --ignored --nocapture ageing::the_costs
    cargo run --release -- sim run simulations/scale/hundred-thousand-starts.toml

# Run a nightly job on three hosts, with kills, pauses and partitions. No night may run twice.
nights count="100" seed="1":
    export FOLKMOOT_NIGHTS={{count}} FOLKMOOT_SEED={{seed}}; {{it}} jobs::nights

# Run a real qemu on three hosts, with kills, pauses, cuts and migrations. It must never run twice. Needs root.
qemu faults="50" seed="1":
    export FOLKMOOT_FAULTS={{faults}} FOLKMOOT_SEED={{seed}}; {{it}} jobs::qemu

# Test checkpoints in S3 against moto, an imitation of S3. Needs `just install`.
s3:
    .ci/run s3

# Lose all hosts under load, and restore them from a directory and from S3. Prints the losses. Needs `just install`.
total-losses rounds="20":
    #!/usr/bin/env bash
    source .ci/env
    FOLKMOOT_LOSSES={{rounds}} cargo test --release -p folkmoot --features s3 --test it -- \
        --include-ignored --nocapture --test-threads 1 total_losses

# Run scenarios with real processes. Most of them drop packets, which needs root.
lab *args:
    cargo build --release
    for scenario in simulations/split-brain-heals.toml simulations/networks-of-all-shapes.toml simulations/restored-disk.toml \
        simulations/hosts-behind-nat.toml simulations/thin-links-decide.toml simulations/chaos/*.toml; do \
        cargo run --release -- chaos "$scenario" {{args}} || exit 1; done

# Run 60 real nodes for an hour, with faults. `traces` has the files of the openb trace. Needs root and an idle machine.
trial traces out="target/trial" *args:
    cargo run --release --bin folkmoot-bench -- trial --workers {{traces}}/openb_nodes.csv \
        --tasks {{traces}}/openb_pods.csv --out {{out}} {{args}}

# Join a cluster over a link of 128 kbit/s that breaks every minute. Needs root, and about ten minutes.
thin kilobytes="5000":
    FOLKMOOT_THIN_KB={{kilobytes}} cargo test --release --test it -- --ignored --nocapture a_join_over_a_thin_link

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

# Test all three clients under random faults. Needs `just install`.
clients faults="1000" seed="1":
    export FOLKMOOT_FAULTS={{faults}} FOLKMOOT_SEED={{seed}}; {{it}} conformance::all_clients

# Make a million increments with one token, while answers get lost and the node restarts.
increments count="1000000" sessions="32":
    cargo build --locked --release
    export FOLKMOOT_PROGRAM="${CARGO_TARGET_DIR:-$PWD/target}/release/folkmoot" \
        FOLKMOOT_INCREMENTS={{count}} FOLKMOOT_SESSIONS={{sessions}}; {{it}} repeats::one_token

# Compare the Python package with SQLite (`agent`), or also with redis-py (`client`). Needs `just install`.
bench-python script="agent":
    cargo build --locked --release
    source .ci/env && FOLKMOOT_PROGRAM="${CARGO_TARGET_DIR:-target}/release/folkmoot" PYTHONPATH=clients/python \
        python3 benches/python_{{script}}.py

# Test the store and the checkpointer for LangGraph. Needs `just install`.
langgraph:
    {{it}} langgraph

# Test the dashboard in a browser. Needs `just install`.
dashboard:
    {{it}} server::dashboard::

# Save a picture of each page of the dashboard, in light and dark, wide and narrow. Needs `just install`.
screenshots folder="target/screenshots":
    cargo build --locked --profile checked
    node tests/dashboard/screenshots.js "${CARGO_TARGET_DIR:-target}/checked/folkmoot" {{folder}}

# Check that no alert fires in a simulated day of normal operation.
alerts duration="24h" seed="1":
    FOLKMOOT_QUIET_FOR={{duration}} FOLKMOOT_QUIET_SEED={{seed}} \
        cargo test --locked --profile checked --lib no_alert_fires_in_normal_operation -- --nocapture

# Install real proxies, monitors and Consul, and test service discovery with them. Needs root and micromamba.
discovery: (install "debian" "servers" "python" "consul")
    cargo build --locked --profile checked
    {{with_consul}} tests/discovery/clients.py target/checked/folkmoot
    {{with_consul}} tests/discovery/compare.py target/checked/folkmoot
    {{with_consul}} tests/discovery/proxies.py target/checked/folkmoot haproxy nginx http_sd traefik consul_sd

# Test discovery in a large cluster, and measure it beside Consul. Needs micromamba and dnsperf.
bench-discovery nodes="40" instances="10000": (install "debian" "consul")
    cargo build --locked --release
    {{with_consul}} tests/discovery/members.py target/release/folkmoot {{nodes}}
    {{with_consul}} tests/discovery/speed.py target/release/folkmoot {{instances}}

# Test the rules for Prometheus. Needs `just install`.
prometheus:
    source .ci/env && promtool test rules packaging/monitoring/prometheus-rules.test.yml

# Test the MCP server with the official client, and compare it with the reference memory server. Needs `just install`.
mcp:
    export FOLKMOOT_LONG=1; {{it}} server::mcp::

# Run the example that embeds two nodes.
embed:
    cargo run --release --example embed

# Check the licences and known vulnerabilities of all dependencies. Needs `just install`.
deny:
    .ci/run dependencies

# Build the manual into target/manual. Needs `just install`.
manual:
    .ci/run manual

# Build the documentation of the library, and run its examples.
doc:
    cargo doc --locked --workspace --no-deps --document-private-items
    cargo test --locked --doc

# Let porcupine-rs check the locks and quorum fields of a scenario on real processes. Needs root.
linearizable scenario="simulations/chaos/voters-change.toml" seed="1":
    export FOLKMOOT_SCENARIO={{scenario}} FOLKMOOT_SEED={{seed}}; {{it}} linearizability

# Upgrade a working cluster host by host, from the version of this commit. The default is 0.3.0.
upgrade commit="47bd2562":
    #!/usr/bin/env bash
    set -euo pipefail
    previous=$(realpath -m "${CARGO_TARGET_DIR:-target}/previous")
    rm -rf "$previous/source" && mkdir -p "$previous/source"
    git archive {{commit}} | tar -xm -C "$previous/source"
    (cd "$previous/source" && cargo build --locked --bin folkmoot --target-dir "$previous")
    export FOLKMOOT_PREVIOUS=$previous/debug/folkmoot
    {{it}} compatibility::upgrade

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

# Before a release: everything of `just check`, and the tests that it leaves out.
release-check: check s3 timed fuzz-api merges
    .ci/run clippy features rustdoc readme quic
    cargo run --locked --profile checked -- sim mutants
