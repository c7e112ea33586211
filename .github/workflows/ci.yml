name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  pipeline:
    runs-on: ${{ vars.RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 150
    container:
      image: rust:1.100-bookworm
      # The tests create network namespaces and mounts, and keep their caches in /dev/shm.
      options: --privileged --init --shm-size 12g
    env:
      # After a forced push, the earlier commit is not in the history.
      CI_BASE: ${{ github.event.pull_request.base.sha || (!github.event.forced && !github.event.created && github.event.before) || '' }}
      CACHED: |
        ~/.cache/kvkeep/dependencies
        ~/.cache/kvkeep/rocksdb
        ~/.cache/kvkeep/suites.jsonl
    steps:
      - uses: actions/checkout@v6
        with:
          # The choice of the slow suites and the tests of old releases need the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache/restore@v5
        with:
          path: ${{ env.CACHED }}
          key: kvkeep-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: kvkeep-
      - name: Prepare the container
        run: |
          git config --system --add safe.directory '*'
          rustup component add clippy rustfmt
          ops/deps/install iproute2 python3-dev
      - run: bash .ci/run
      # Also after a failure, so that the next run repeats the failed suite.
      - if: ${{ !cancelled() }}
        uses: actions/cache/save@v5
        with:
          path: ${{ env.CACHED }}
          key: kvkeep-${{ github.run_id }}-${{ github.run_attempt }}
