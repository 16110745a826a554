name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      suites:
        description: Suites to run, separated by spaces (default all)

permissions:
  contents: read

concurrency:
  group: nightly

jobs:
  nightly:
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        # Together, the two parts would exceed the time limit of a job.
        part: ${{ fromJSON(inputs.suites && '["chosen"]' || '["platforms", "others"]') }}
    # A hosted job is cancelled after 360 minutes.
    timeout-minutes: 355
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
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cache/lictor/peers
            ~/.cache/lictor/rocksdb
            ~/.cache/lictor/tools
            ~/.cache/lictor/upgrade-baseline
          key: nightly-${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'scripts/**', 'tests/upgrade-baseline-commit') }}-${{ hashFiles('tests/peers/**') }}
      - name: Install the programs that the suites need
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends debootstrap default-jdk-headless iproute2 maven python3-venv systemd
          scripts/install-deps services
      - name: Build the binary that all suites test
        run: ARCHITECTURES=amd64 scripts/dist
      - name: Run the suites
        # On SIGTERM the table is still printed, and there is time left to upload the logs.
        run: timeout 310m make nightly LICTOR_BIN=target/x86_64-unknown-linux-gnu/release-lto/lictor
        env:
          SUITES: ${{ inputs.suites || matrix.part }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: logs-${{ matrix.part }}
          path: |
            target/nightly/*.log
            target/fuzz/artifacts
            target/platforms/kubernetes-logs
            target/power-loss
            target/soak
