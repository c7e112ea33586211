#!/usr/bin/env bash
# Tests gRPC from Python with a real server: makes a virtual environment under target/, starts kvkeepd, and runs client.py.
# With `bench`, it runs grpc_bench.py with kvkeepd and the minimal service of kvkeep-bench.
#
#   tests/python/run.sh                   the test (dev binaries)
#   PROFILE=release tests/python/run.sh bench [flags of grpc_bench.py]
set -euo pipefail
cd "$(dirname "$0")/../.."

readonly BIN=target/${PROFILE:-debug} VENV=target/python-venv

[[ -x $BIN/kvkeepd ]] || { printf '%s/kvkeepd is missing: cargo build -p kvkeep-node\n' "$BIN" >&2; exit 1; }
ops/deps/venv "$VENV" tests/python/requirements.txt

work=$(mktemp -d target/python-test.XXXXXX)
arena=$(mktemp -d /dev/shm/kvkeep-python.XXXXXX 2>/dev/null) || arena=$work
pids=()
finish() {
  local status=$?
  kill "${pids[@]}" 2>/dev/null || true
  wait "${pids[@]}" 2>/dev/null || true
  if [[ $status -ne 0 ]]; then tail -n 40 "$work"/*.log >&2 || true; fi
  rm -rf "$work" "$arena"
}
trap finish EXIT

# Starts a server and sets `address`. The server prints `... ready listen=HOST:PORT`.
serve() { # serve <name> <command...>
  local name=$1 out="$work/$1.out"
  shift
  # The loop below can read the file before the server has created it.
  : >"$out"
  "$@" >"$out" 2>"$work/$name.log" &
  pids+=($!)
  for ((i = 0; i < 600; i++)); do
    address=$(sed -n 's/.* ready listen=//p' "$out")
    if [[ -n $address ]]; then return 0; fi
    kill -0 "${pids[-1]}" 2>/dev/null || { printf '%s did not start\n' "$name" >&2; exit 1; }
    sleep 0.05
  done
  printf '%s did not become ready\n' "$name" >&2
  exit 1
}

node=("$BIN/kvkeepd" --data-dir "$work/data" --listen 127.0.0.1:0 --dram-dir "$arena" --keep-free-bytes 0)
if [[ ${1:-} == bench ]]; then
  shift
  serve kvkeepd "${node[@]}" --dram-bytes 2GiB --no-nvme
  kvkeepd=$address
  serve bare "$BIN/kvkeep-bench" bare-server --part-bytes 1048576
  "$VENV/bin/python" tests/python/grpc_bench.py "$kvkeepd" "$address" "$@"
else
  serve kvkeepd "${node[@]}" --dram-bytes 128MiB --nvme-bytes 256MiB
  "$VENV/bin/python" tests/python/client.py "$address"
fi
