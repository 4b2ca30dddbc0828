# Runs `.ci/run`. Its user is not root, so it leaves out the tests that need root: see .ci/skips.txt.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: all, steps: "" }
          - { name: lints, steps: features rustdoc }
          - { name: readme, steps: readme }
          - { name: portable, steps: portable }
          - { name: quic, steps: install quic }
          - { name: s3, steps: install s3 }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # A newer clippy has new lints, which would fail a change that did not cause them.
      - name: Install the Rust version of the project
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          echo "RUSTUP_TOOLCHAIN=$version" >> "$GITHUB_ENV"
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - run: .ci/run ${{ matrix.steps }}

  # The README's two commands. `.ci/run` needs a newer bash than macOS has.
  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      - run: cargo run --locked -- demo
      - run: cargo test --locked --no-fail-fast
