name: toolchains
description: Installs the versions of Rust, Python and Node that the tests need.

runs:
  using: composite
  steps:
    # A newer clippy has new lints, which would fail a change that did not cause them.
    - name: Install the Rust version of the project
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        echo "RUSTUP_TOOLCHAIN=$version" >> "$GITHUB_ENV"
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
    - uses: actions/setup-node@v4
      with:
        node-version: 22
