# The commands of this repository. `make` lists them.
#
# All targets that link RocksDB use ops/deps/with-rocksdb. It installs the packages for the build of RocksDB, or prints what to
# install. It compiles RocksDB once for all profiles, and keeps it outside of target/.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help

WITH  := ops/deps/with-rocksdb
CARGO := ops/dev/with-codegen-units ops/dev/with-progress cargo
# In CI, an outdated Cargo.lock is an error. Elsewhere, cargo updates it.
LOCK  := $(if $(CI),--locked,)
BIN   := target/release
SCRIPT := PROFILE=release ops/dev/run --script
# Test modules (tests/server/tests/node/) that `make unit` and the slow suite `tcp` also run over TCP. The first run uses the Unix socket.
API   := put_get regions unshared_memory namespaces leases tenants capacity events restart

# Trace for `make run`. `kvkeep-bench replay --help` lists the formats. Not set: a generated workload of conversations.
TRACE ?=
# zsh does not expand the tilde of TRACE=~/file.
override TRACE := $(if $(filter ~/%,$(firstword $(TRACE))),$(subst ~/,$(HOME)/,$(TRACE)),$(TRACE))
# Saves the user a long build that would end with this error.
CHECK_TRACE = [[ "$(TRACE)" =~ ^-?$$ || -e "$(TRACE)" ]] || { echo "kvkeep: the trace $(TRACE) does not exist" >&2; exit 1; }
# Further flags for `make run` and `make plan`: make run ARGS='--json out.json'
ARGS  ?=

.PHONY: help
help: ## List all commands
	@printf 'KVKeep\n\n'
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@printf '\n  make run TRACE=file.jsonl.zst   replay a recorded trace\n'

.PHONY: run
run: ## Run a workload against a server that is killed half-way, and compare every byte
	@$(CHECK_TRACE)
	@ops/deps/prerequisites
	@ops/dev/estimate run
	@$(MAKE) build TARGETS='--bin kvkeepd --bin kvkeep-bench'
	@$(BIN)/kvkeep-bench main $(if $(TRACE),--trace "$(TRACE)") $(ARGS)

.PHONY: test
test: ## Run all tests but the slow suites
	@ops/deps/prerequisites --tests
	@ops/dev/estimate test
	@$(MAKE) debug
	@python3 -B ops/dev/ci/run_tests.py

# Otherwise the folder of this name would make the typo succeed.
.PHONY: tests
tests: test

.PHONY: lint
lint: ## Run the static checks: format, structure, lints, types and dependencies
	@ops/deps/prerequisites --tests
	@$(MAKE) --keep-going fmt structure lint-python deny clippy
	@printf 'kvkeep: the static checks have passed\n' >&2

# What `make build` compiles, as flags of cargo. Not set: all programs and the Python module.
TARGETS :=
# `make build RDMA=1` links the system's rdma-core into the server.
FEATURES := $(if $(filter 1,$(RDMA)),--features kvkeep-node/rdma)

.PHONY: build
build: ## Build the programs and the Python module in release mode (RDMA=1 adds RDMA, and needs libibverbs-dev)
	@printf 'kvkeep: building in release mode. The last steps are the longest\n' >&2
	@started=$$SECONDS; $(WITH) $(CARGO) release-build $(LOCK) $(TARGETS) $(FEATURES) && \
	  printf 'kvkeep: built in %s s\n' "$$((SECONDS - started))" >&2

.PHONY: demo
demo: build ## Chat with a small model, kill everything, and continue the conversation by its id (installs llama.cpp and the model)
	@ops/demo $(BIN)

# Workload and model for `make plan`. `make plan TRACE=file` uses a trace instead of the description.
WORKLOAD ?= planner/workloads/chat.toml
MODEL    ?= llama-3.3-70b

.PHONY: plan
plan: ## Predict hit rate, time to first token and cost, and write target/plan.html: make plan TRACE=file MODEL=qwen3-32b
	@$(CHECK_TRACE)
	@$(CARGO) release-build $(LOCK) --bin kvkeep-bench
	@$(BIN)/kvkeep-bench plan $(if $(TRACE),--trace "$(TRACE)",--workload "$(WORKLOAD)") --model "$(MODEL)" \
	  --report target/plan.html --json target/plan.json $(ARGS)

.PHONY: cluster
cluster: TARGETS := --bin kvkeepd --bin kvkeep-bench
cluster: build ## Run a workload against three nodes, kill one of them, and compare every byte
	@$(BIN)/kvkeep-bench cluster $(ARGS)

# Builds the programs together with the tests. Their dependencies then have the same features, so each crate is compiled once.
.PHONY: debug
debug: ## Build the programs, the Python module and the Rust tests in debug mode
	@$(WITH) $(CARGO) build --workspace --lib --bins --tests $(LOCK)

# With any one test, the dependencies have the features of `make debug`, so the two targets share what they compile.
.PHONY: programs
programs:
	@$(WITH) $(CARGO) build --workspace --lib --bins --test crate_dependencies $(LOCK)

# Names from ops/dev/ci/suites.toml, or flags of ops/dev/ci/run_suites.py. Not set: all suites, in the order in which CI would run them.
SUITES ?=

.PHONY: test-slow
test-slow: debug ## Run slow suites: SUITES=--touched, SUITES='s3 llama-newest', or all in CI's order
	@python3 -B ops/dev/ci/run_suites.py $(SUITES)

.PHONY: test-random
test-random: MINUTES := 30
test-random: debug ## Run every random test with fresh seeds, and print how to repeat each failure: make test-random MINUTES=60
	@python3 -B tests/random/run_random.py --minutes $(MINUTES) $(ARGS)

.PHONY: release-check
release-check: ## Run what has yet to pass on this code, and say whether it may be released (needs root; hours, or MINUTES=60)
	@python3 -B ops/dev/ci/release_check.py $(if $(MINUTES),--minutes "$(MINUTES)") $(SUITES)

.PHONY: record-release
record-release: ## Record the names and the stored data of this commit as a release, and raise the version (or CHECKOUT=folder)
	@tests/compatibility/record-release $(CHECKOUT)

.PHONY: deny
deny: ## Check the licences, sources and duplicates of the Rust dependencies
	@ops/deps/cargo-tool deny $(LOCK) check --hide-inclusion-graph licenses bans sources

.PHONY: fmt
fmt: ## Check the format of the Rust code (`cargo fmt` corrects it)
	@printf 'kvkeep: format\n' >&2
	@cargo fmt --all --check

.PHONY: structure
structure: ## Check type names, imports and the size of types, and count the lines of each crate
	@printf 'kvkeep: structure\n' >&2
	@ops/dev/structure

.PHONY: lint-python
lint-python: ## Check format, lints and types of the Python code (`ops/dev/lint-python --fix` corrects the format)
	@printf 'kvkeep: lints and types of Python\n' >&2
	@ops/dev/lint-python

.PHONY: clippy
clippy: ## Run clippy. A warning is an error
	@printf 'kvkeep: lints\n' >&2
	@$(WITH) $(CARGO) clippy --workspace --all-targets $(LOCK) -- -D warnings

.PHONY: doc
doc: ## Build the Rust documentation. A warning is an error
	@printf 'kvkeep: documentation\n' >&2
	@RUSTDOCFLAGS='-D warnings' $(WITH) $(CARGO) doc --workspace --no-deps $(LOCK)

.PHONY: reference
reference: ## Write the references of settings, metrics, commands, Python and gRPC, and docs/kvkeep.toml, from the code
	@KVKEEP_WRITE_DOCS=1 $(WITH) cargo test -p kvkeep-node --lib $(LOCK) -- reference
	@ops/dev/run --script ops/site/reference_pages.py

.PHONY: unit
unit: unit-tcp doctests ## Run the Rust tests (`ops/dev/rust` runs some of them)
	@ops/dev/rust

.PHONY: unit-tcp
unit-tcp:
	@KVKEEP_TEST_TRANSPORT=port ops/dev/rust -E 'binary_id(kvkeep-tests::node)' $(API)

.PHONY: doctests
doctests:
	@$(WITH) cargo test --workspace --doc --no-fail-fast --quiet $(LOCK)

.PHONY: python
python: ## Run the Python tests: package, gRPC, an operator's procedures, compatibility and gateway (`ops/dev/run` runs some of them)
	@ops/dev/run

.PHONY: compatibility
compatibility: ## Check that programs written against the releases keep working (`make unit` opens their stored data)
	@ops/dev/run tests/compatibility

.PHONY: test-gateway
test-gateway: ## Test the gateway with OpenAI's client and llama.cpp (installs both, and a small model)
	@ops/dev/run tests/gateway

# Folder with the programs and the module for the wheel. Not set: those of `make build`
PROGRAMS ?=
# Architecture of `make dist`: x86_64 or aarch64.
ARCH := $(shell uname -m)

.PHONY: wheel
wheel: ## Build the Python package with the programs inside
	@KVKEEP_BUILD_PROGRAMS="$(PROGRAMS)" ops/dist/python target/wheels --wheel

.PHONY: dist
dist: ## Build all packages in target/dist: wheel, sources, archive, Debian package, image, Helm chart (also ARCH=aarch64)
	@ops/deps/for-arch $(ARCH) ops/dist/build

.PHONY: dist-check
dist-check: dist debug ## Install the packages of `make dist`, and from git with pip and cargo (needs root)
	@tests/packages/check
	@tests/packages/installs

.PHONY: docs
docs: ## Build the manual as a site with search in target/site/html. A broken link is an error
	@ops/deps/venv target/site-venv ops/site/requirements.txt
	@python3 -B ops/site/build_site.py
	@printf 'kvkeep: to read the site, run: python3 -m http.server 8200 --bind 127.0.0.1 --directory target/site/html\n' >&2

.PHONY: docs-check
docs-check: build wheel ## Run the commands of README.md and docs/, and compare their output (installs 7 GB, takes 35 minutes)
	@ops/dev/docs

.PHONY: test-engines
test-engines: debug ## Test with vLLM, SGLang, LMCache and transformers (installs 7 GB, takes more than an hour)
	@ops/dev/run tests/engines
	@$(MAKE) test-slow SUITES='simulated-gpu simulated-gpu-check simulated-gpu-restore simulated-gpu-crash'

.PHONY: test-monitoring
test-monitoring: debug ## Test the web console with Chromium, and the dashboard and the alerts with Prometheus (installs both)
	@ops/dev/rust --run-ignored only -E 'not binary(archive)'
	@ops/dev/run tests/packages/monitoring.py

.PHONY: test-archive
test-archive: ## Test the archive with a real S3 server and injected faults (installs MinIO)
	@ops/dev/with-s3 ops/dev/rust --run-ignored only -E 'binary(archive)'

.PHONY: test-plan
test-plan: ## Compare the planner with an independent simulator, and test its report with Chromium (installs both)
	@ops/dev/run tests/plan

# Number of sequences of `make test-procedures`. ARGS='--old-programs FOLDER' adds upgrades from an older release.
SEEDS ?= 1000

.PHONY: test-procedures
test-procedures: build ## Draw sequences of backups, restores, lost disks and other actions of an operator, and compare every byte
	@$(SCRIPT) tests/procedures/main.py --seeds $(SEEDS) $(ARGS)

# Number of rounds of `make test-network`.
ROUNDS ?= 100

.PHONY: test-network
test-network: build ## Test clusters with delay, packet loss, partitions and lost disks (needs root, installs vde, nftables and MinIO)
	@$(SCRIPT) tests/network/scenarios.py
	@$(SCRIPT) tests/network/rounds.py --rounds $(ROUNDS) $(ARGS)
	@$(SCRIPT) tests/network/rounds.py --idle --busy 0 --rounds $(ROUNDS) $(ARGS)

.PHONY: soak
soak: MINUTES ?= 60
soak: build debug ## Repeat the crash tests with new seeds, and check that memory stays flat: make soak MINUTES=120
	@ops/dev/soak-cluster $(MINUTES) & cluster=$$!; status=0; ops/dev/soak $(MINUTES) || status=1; wait $$cluster && exit $$status

# Published figures come from the code that `make dist` ships, on any number of processors.
bench bench-archive bench-pace bench-host bench-idle: export CARGO_PROFILE_RELEASE_CODEGEN_UNITS := 1

.PHONY: bench-archive
bench-archive: build ## Measure the archive with a real S3 server (installs MinIO)
	@ops/dev/with-s3 --start $(BIN)/kvkeep-bench archive --bucket kvkeep $(ARGS)

.PHONY: bench-pace
bench-pace: build ## Compare KVKeep with other stores in vLLM on a simulated H100 (installs 7 GB)
	@$(SCRIPT) bench/engines/bench_pace.py $(ARGS)

.PHONY: bench-host
bench-host: build ## The same on a simulated host whose eight engines share one disk (needs KVKEEP_TRACES, installs 7 GB)
	@$(SCRIPT) bench/engines/bench_host.py $(ARGS)

.PHONY: bench-idle
bench-idle: build ## Measure a node with a million idle sessions in a real S3 server (installs MinIO, takes an hour, and three files for each session)
	@ops/dev/with-s3 --start $(BIN)/kvkeep-bench idle --bucket kvkeep $(ARGS)

FIGURES := PYTHONPATH=bench python3 -B -m figures

.PHONY: bench
bench: build ## Measure this commit, and rewrite the tables of the README and docs/benchmarks.md (needs root, installs 7 GB; ARGS=--help)
	@$(FIGURES) $(ARGS)

.PHONY: figures
figures: ## Rewrite those tables and their charts from the files in bench/results
	@$(FIGURES) --pages
