name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          suites=$(python3 -B ops/dev/ci/run_suites.py --all --list | cut -d' ' -f1 | jq --raw-input --null-input --compact-output '[inputs]')
          echo "suites=$suites" >>"$GITHUB_OUTPUT"

  suite:
    needs: list
    name: ${{ matrix.suite }}
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # The tests create network namespaces and mounts, and keep their caches in /dev/shm.
      options: --privileged --init --shm-size 12g
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v6
        with:
          # The tests of old releases need the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache/restore@v5
        with:
          # A cache is found only with the paths under which ci.yml has saved it.
          path: |
            ~/.cache/kvkeep/dependencies
            ~/.cache/kvkeep/rocksdb
            ~/.cache/kvkeep/suites.jsonl
          key: kvkeep-${{ github.run_id }}
          restore-keys: kvkeep-
      - name: Prepare the container
        run: |
          git config --system --add safe.directory '*'
          rustup component add clippy rustfmt
          rustup target add aarch64-unknown-linux-gnu
          ops/deps/install iproute2 python3-dev
          ops/deps/test-tools
          ops/dev/dependency-cache restore
      - run: make test-slow SUITES=${{ matrix.suite }}
      - if: ${{ failure() }}
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.suite }}
          if-no-files-found: ignore
          path: |
            target/test-logs
            target/random
