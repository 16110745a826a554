name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # The tests create network namespaces and mount small file systems.
      options: --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build an older commit.
          fetch-depth: 0
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Go builds Consul, which the tests compare Lictor with.
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      # No restore-keys: tests/peers/install.sh would keep a binary of another version.
      - uses: actions/cache@v4
        with:
          path: ~/.cache/lictor/peers
          key: peers-${{ hashFiles('tests/peers/**') }}
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/lictor/rocksdb
            ~/.cache/lictor/tools
            ~/.cache/lictor/upgrade-baseline
          key: tools-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'scripts/**', 'tests/upgrade-baseline-commit') }}
          restore-keys: tools-
      - name: Test and lint
        run: .ci/run

  macos:
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - name: Install protoc and the pinned Rust
        run: |
          brew install protobuf
          rustup toolchain install
      - name: Build the development server
        run: cargo build --locked --profile quick -p lictor --no-default-features
      - name: Run the README's tour
        run: |
          make run &
          PATH=$PWD/target/quick:$PATH scripts/tour
