# Builds and tests all packages. For a tag such as v0.2.0, it also attaches them to a draft release.
# It publishes nothing to PyPI or to a container registry.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag is the version
        if: github.ref_type == 'tag'
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # On Debian 12, the program needs only glibc 2.34. buildah needs --privileged for its mounts.
      - name: Build
        run: >-
          docker run --rm --privileged --volume "$PWD:/folkmoot" --workdir /folkmoot
          rust:1-bookworm packaging/build
      - name: Test
        run: sudo packaging/test
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/folkmoot*
          if-no-files-found: error

  macos:
    runs-on: macos-15
    timeout-minutes: 120
    env:
      MACOSX_DEPLOYMENT_TARGET: "11.0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: rustup toolchain install stable --profile minimal --component clippy,rustfmt
      - name: Build
        run: |
          cargo build --profile dist --locked --features production
          FOLKMOOT_PROGRAM=$PWD/target/dist/folkmoot python -m pip wheel --no-deps --wheel-dir target/packages .
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          strip target/dist/folkmoot
          tar -czf "target/packages/folkmoot-$version-macos-arm64.tar.gz" \
            LICENSE-* src/server/dashboard/vendor/LICENSE-* -C target/dist folkmoot
      - name: Test
        run: |
          python -m pip install target/packages/*.whl pytest
          folkmoot demo
          python examples/three_agents.py
          sed -n '/^# test_hosts.py/,/^```$/p' docs/data/python.md | grep -v '^```' > "$RUNNER_TEMP/test_hosts.py"
          cd "$RUNNER_TEMP" && pytest test_hosts.py
      - uses: actions/upload-artifact@v4
        with:
          name: packages-macos
          path: target/packages/folkmoot*
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: [packages, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          path: packages
          merge-multiple: true
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cp packaging/compose.yaml packaging/kubernetes.yaml packages/
          (cd packages && sha256sum folkmoot* > SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file CHANGELOG.md packages/*
