# Runs the checks and the README's test command. .ci/run tests more, and needs root on Debian.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    env:
      RPCNET_BUILD_ENGINE: required  # otherwise the tests would fall back to aioquic
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # the tests of compatibility run earlier releases
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: rustup update stable --no-self-update  # the runner's Rust may be older than the engine needs
      - run: make check
      - run: make test test-medium
        if: ${{ !cancelled() }}
