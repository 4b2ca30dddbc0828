# `just` lists the recipes. `just check` is exactly what CI runs.

default:
    @just --list

# Check the format, the dependencies and the lints, and run every test.
check:
    ./.ci/run

# Run every test, or only the tests with this word in their name.
test *words:
    cargo test --locked {{words}}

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
    cargo run --release -- cluster --nodes {{nodes}} --chaos

# Measure the core and local clusters, and show the targets. `cargo bench` times the hot paths with criterion.
bench *args:
    cargo run --release --bin folkmoot-bench -- {{args}}

# Compare with etcd, Redis and NATS, and check all targets (Debian: etcd-server, redis-server, nats-server).
bench-peers out="docs" *args:
    cargo run --release --bin folkmoot-bench -- peers --out {{out}} {{args}}

# Plot the costs of up to 5 million cells, and of up to 1,000 simulated nodes. Needs 7 GB of memory.
bench-growth out="docs" *args:
    cargo run --release --bin folkmoot-bench -- growth --out {{out}} {{args}}

# Hold 80 % of the maximum rate of writes on three nodes, then overload them. Needs an idle machine.
load *args:
    cargo run --release --bin folkmoot-bench -- load --out target/load {{args}}

# Run three real nodes for two hours, with partitions, crashes and clock steps.
soak-nodes *args:
    cargo run --release --bin folkmoot-bench -- soak --out target/soak {{args}}

# Count the instructions of the hot paths, and store the counts as the baseline for CI. Needs valgrind.
instructions-baseline:
    CARGO_INCREMENTAL=0 FOLKMOOT_INSTRUCTIONS=write cargo test --locked --test instructions

# Run the simulator: `just sim run simulations`.
sim *args:
    cargo run --release -- sim {{args}}

# Run all scenarios with new seeds until one fails.
soak *args:
    cargo run --release -- sim run simulations --forever {{args}}

# Plant each bug of engine/hooks.rs. The simulator must find it. Writes simulations/MUTANTS.md.
mutants *args:
    cargo run --release --features mutants -- sim mutants --out simulations/MUTANTS.md {{args}}

# Simulate a thousand nodes in 19 regions. Takes minutes, and 16 GB of memory.
scale:
    cargo run --release -- sim run simulations/scale --seeds 1..1 --jobs 1 --figures

# Test power cuts, full disks, and damaged stores and logs. Some tests need root, and say so.
crash rounds="20":
    FOLKMOOT_CRASH_ROUNDS={{rounds}} FOLKMOOT_KILL_ROUNDS={{rounds}} cargo test --locked --test it -- --nocapture crash durability damage log::

# Run a nightly job on three hosts, with kills, pauses and partitions. No night may run twice.
nights count="100" seed="1":
    FOLKMOOT_NIGHTS={{count}} FOLKMOOT_SEED={{seed}} cargo test --locked --test it -- --nocapture jobs::nights

# Test checkpoints in S3 against moto, an imitation of S3. Installs moto from PyPI.
s3 venv="target/moto":
    test -x {{venv}}/bin/moto_server || { python3 -m venv {{venv}} && {{venv}}/bin/pip install 'moto[s3]==5.2.7' flask flask-cors; }
    MOTO_SERVER={{venv}}/bin/moto_server cargo test --locked --features s3 --test it -- --nocapture checkpoints::

# Run scenarios with real processes in network namespaces. Needs root.
lab *args:
    cargo build --release
    for scenario in simulations/locks-are-fenced.toml simulations/split-brain-heals.toml simulations/networks-of-all-shapes.toml simulations/restored-disk.toml \
        simulations/crashes-lose-nothing-acknowledged.toml simulations/members-come-and-go.toml simulations/chaos/*.toml; do \
        cargo run --release -- chaos "$scenario" {{args}} || exit 1; done

# Fuzz a decoder: message, conversation, store, page, scenario or body. Needs a C++ compiler for libFuzzer. The flags are
# the ones of cargo-fuzz, which needs a nightly toolchain.
fuzz target seconds="180":
    mkdir -p fuzz/found fuzz/grown/{{target}}
    cd fuzz && RUSTFLAGS="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares -Cdebug-assertions --cfg fuzzing" \
        cargo run --release --target "$(rustc -vV | sed -n 's/host: //p')" --bin {{target}} -- \
        -max_total_time={{seconds}} -rss_limit_mb=3000 -artifact_prefix=found/ grown/{{target}} corpus/{{target}}

# Send over 10,000 random requests to a node, made from its OpenAPI description. Installs schemathesis from PyPI.
fuzz-api venv="target/schemathesis":
    test -x {{venv}}/bin/schemathesis || { python3 -m venv {{venv}} && {{venv}}/bin/pip install schemathesis==4.32.5; }
    cargo build --locked
    {{venv}}/bin/python fuzz/api.py "${CARGO_TARGET_DIR:-target}/debug/folkmoot"

# Check the types of the Python client. Then test all three clients under random faults. Installs mypy from PyPI.
clients faults="1000" seed="1" venv="target/mypy":
    test -x {{venv}}/bin/mypy || { python3 -m venv {{venv}} && {{venv}}/bin/pip install mypy==2.5.0 -r clients/conformance/requirements.txt; }
    {{venv}}/bin/mypy --strict clients/python/folkmoot_client/*.py clients/conformance/*.py
    FOLKMOOT_FAULTS={{faults}} FOLKMOOT_SEED={{seed}} cargo test --locked --test it clients::

# Run one test suite against the Python client's store for LangGraph and against InMemoryStore. Installs both from PyPI.
langgraph venv="target/langgraph":
    test -x {{venv}}/bin/pytest || { python3 -m venv {{venv}} && {{venv}}/bin/pip install langgraph==1.3.6 \
        langgraph-checkpoint==4.4.2 mypy==2.5.0 -r clients/conformance/requirements.txt; }
    {{venv}}/bin/mypy --strict clients/python/folkmoot_client clients/python/tests examples/two_agents.py
    cargo build --locked
    FOLKMOOT_PROGRAM="${CARGO_TARGET_DIR:-target}/debug/folkmoot" {{venv}}/bin/pytest clients/python

# Test the dashboard in a browser. Needs `chromium` and Node 20. Installs playwright-core and axe-core from npm.
dashboard:
    npm ci --prefix tests/dashboard
    FOLKMOOT_LONG=1 cargo test --locked --test it -- --test-threads 1 dashboard:: top::

# Save a picture of each page of the dashboard, in light and dark, wide and narrow. Run `just dashboard` first.
screenshots folder="target/screenshots":
    cargo build --locked
    node tests/dashboard/screenshots.js "${CARGO_TARGET_DIR:-target}/debug/folkmoot" {{folder}}

# Check that no alert fires in a simulated day of normal operation.
alerts duration="24h" seed="1":
    FOLKMOOT_QUIET_FOR={{duration}} FOLKMOOT_QUIET_SEED={{seed}} \
        cargo test --locked -p folkmoot-core --lib no_alert_fires_in_normal_operation -- --nocapture

# Test the rules for Prometheus. Installs Debian's package `prometheus` if `promtool` is missing.
prometheus:
    command -v promtool || sudo apt-get install --no-install-recommends prometheus
    promtool test rules packaging/monitoring/prometheus-rules.test.yml

# Test the MCP server with the official client, and compare it with the reference memory server. Installs both from npm.
mcp:
    npm ci --prefix tests/mcp
    FOLKMOOT_LONG=1 cargo test --locked --test it mcp::

# Run the example that embeds two nodes.
embed:
    cargo run --release --example embed

# Check the licences and known vulnerabilities of all dependencies.
deny:
    .ci/deny

# Build the documentation of the library, and run its examples.
doc:
    cargo doc --locked --workspace --no-deps --document-private-items
    cargo test --locked --doc

# Build the Debian package, the image and the wheel into target/packages, or only some: `just package deb`.
package *kinds:
    packaging/build {{kinds}}

# Install, upgrade and run these packages in a chroot. Needs root.
package-test:
    packaging/test

# Before a release: everything of `just check`, and the features that CI does not build.
release-check: check s3 fuzz-api
    cargo clippy --locked --workspace --all-targets --features quic,s3,folkmoot/mutants -- -D warnings
    cargo test --locked --features quic --test it
    cargo run --release --locked --features mutants -- sim mutants
