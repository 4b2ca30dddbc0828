# Runs the deep tests each night, and the checks that need a build of their own.
name: deep

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deep:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The tests of upgrades build older versions from the history.
          fetch-depth: 0
      - uses: ./.github/actions/toolchains
      - run: .ci/install deep
      # Without root, the tests with network namespaces, power cuts and VMs would be left out.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/deep

  other-builds:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: lints, steps: features rustdoc }
          - { name: portable, steps: portable }
          - { name: quic, steps: install quic }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/toolchains
      - run: .ci/run ${{ matrix.steps }}
