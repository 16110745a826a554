# make run           start an in-memory development server, using a fast unoptimized build
# make test          run all tests and list those that were skipped
# make build         build the optimized binary
# make install       install lictor and raft-kv-demo into BINDIR (default: cargo's bin directory)
# make lint          check formatting, clippy, licences, advisories and rustdoc
# make doc           build the rustdoc of all crates
#
# make upgrade       build the commit in tests/upgrade-baseline-commit and run mixed-version clusters
# make sim           simulate clusters under faults: SEEDS=1000 seeds from FROM=1, or one SEED=7 with a trace
# make soak          run mixed load for SOAK_SECONDS=600, UPGRADES=3 rolling restarts, and random faults with history
#                    checking for ROBUSTNESS_SECONDS=3600; includes make large-state
# make large-state   run a cluster with LARGE_STATE_MIB=4096 of values and LARGE_STATE_MEMORY_MIB=1024 per server;
#                    needs 40 GiB in TMPDIR
# make fuzz          run each fuzz target for FUZZ_SECONDS=600, or only those in TARGETS
# make coverage      measure the line coverage of the Rust and conformance tests
# make openapi       test a server against docs/openapi.yaml with schemathesis; needs Python
# make differential  send random requests to Consul 1.14 and Lictor and compare the responses; needs Go
# make differential-fixed
#                    the same with fixed requests, at a server and through a client agent, as in CI
# make clients       run real Consul clients, or only those in CLIENTS, and update docs/reference/clients.md;
#                    needs Go, Python, Node and Maven
# make deployments   run common Consul deployments, or only those in PATTERNS, with Lictor and Consul 1.14, or only with
#                    WITH=lictor or WITH=consul; needs root, and Go for Consul
# make hcl           compare the HCL parser with the Go library on generated input and on FILES; needs Go
# make sockaddr      compare address templates with the Go library on generated input; needs Go and root
# make bench         run the benchmark; CONSUL, ETCD and BASELINE (an earlier Lictor) are binaries to measure in the same run
#
# make dist          build tarballs, Debian packages and container images; scripts/dist-test tests them
# make ui            rebuild ui/dist; needs Node
# make proto         regenerate the Rust code for proto/
#
# Build output goes to a cache directory outside the repository, which all clones share. scripts/rocksdb compiles RocksDB
# once; `make run` does not need it.

SHELL := /bin/bash
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/lictor
export CARGO_TARGET_DIR ?= $(CACHE)/target
export LICTOR_BASELINE := $(CACHE)/upgrade-baseline/$(shell cat tests/upgrade-baseline-commit)/lictor
BIN := $(CARGO_TARGET_DIR)/release/lictor
QUICK_BIN := $(CARGO_TARGET_DIR)/quick/lictor
# The binary that the tests start. The default is the optimized one that ships; LICTOR_BIN selects another.
TEST_BIN := $(or $(LICTOR_BIN),$(BIN))
TEST_THREADS ?= 4
# The products that `make deployments` runs.
WITH ?= lictor consul
BINDIR ?= $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# Cargo with the prebuilt RocksDB library.
CARGO := scripts/rocksdb cargo
CARGO_TEST := $(CARGO) test --no-fail-fast --workspace
# The names of all integration test targets except `cluster`.
TEST_DIRS := crates/*/tests examples/tests tests
OTHER_TESTS := $(filter-out cluster,$(sort $(basename $(notdir $(wildcard $(TEST_DIRS:=/*.rs)) \
    $(patsubst %/main.rs,%,$(wildcard $(TEST_DIRS:=/*/main.rs)))))))
# The end-to-end tests that run a second time, with ACLs enabled and a management token. The documented examples send none.
TESTS_WITH_ACLS := kv:: kv_lists:: txn:: blocking_queries:: sessions:: session_checks:: locks:: lock_queues:: \
    consul_parity:: prepared_queries:: api_extensions:: leader_election:: --skip fair_locks:: --skip documented_examples

.PHONY: run test build install lint doc upgrade upgrade-baseline sim soak fuzz coverage openapi differential clients hcl bench \
    differential-fixed deployments large-state sockaddr dist ui proto deps
.DEFAULT_GOAL := build

deps:
	@scripts/install-deps full

# Uses the optimized binary only if it was built from the current sources.
run:
	@if [ -x $(BIN) ] && scripts/source-hash | cmp -s - $(BIN).sources; then \
	    exec $(BIN) agent -dev $(ARGS); \
	else \
	    scripts/install-deps quick && cargo build --profile quick -p lictor --no-default-features && \
	    echo "==> this build is unoptimized; use 'make build' for benchmarks and production" && \
	    exec $(QUICK_BIN) agent -dev $(ARGS); \
	fi

# Most tests wait for timeouts and elections rather than compute, so they run concurrently, with more threads than cores.
test: $(if $(LICTOR_BIN),,build)
	@scripts/install-deps test
	-@scripts/install-deps browser
	$(CARGO) build --workspace --all-targets
	@LICTOR_BIN=$(TEST_BIN) RUST_TEST_THREADS=$(TEST_THREADS) scripts/run-test-stages \
	    "&cluster tests" "$(CARGO_TEST) --test cluster" \
	    "&integration tests" "$(CARGO_TEST) $(addprefix --test ,$(OTHER_TESTS))" \
	    "unit tests" "$(CARGO_TEST) --exclude lictor-fuzz --lib --bins" \
	    "end-to-end tests with ACLs" "LICTOR_TEST_ACLS=1 $(CARGO_TEST) --test e2e -- $(TESTS_WITH_ACLS)" \
	    "conformance tests" "scripts/conformance $(TEST_BIN)" \
	    "doc tests" "$(CARGO_TEST) --doc" \
	    "web UI tests" "LICTOR_SHOTS=$(CARGO_TARGET_DIR)/ui-screenshots scripts/ui-test"

build: deps
	$(CARGO) build --release -p lictor
	ln -sf lictor $(dir $(BIN))raft-kv-demo
	@scripts/source-hash >$(BIN).sources

install: build
	install -d $(BINDIR)
	install $(BIN) $(BINDIR)/lictor
	ln -sf lictor $(BINDIR)/raft-kv-demo

lint: deps
	@scripts/run-test-stages \
	    "formatting" "cargo fmt --all --check" \
	    "clippy" "$(CARGO) clippy --workspace --all-targets -- -D warnings" \
	    "dependencies" "scripts/check-dependencies" \
	    "rustdoc" "RUSTDOCFLAGS='-D warnings' $(CARGO) doc --no-deps --workspace"

doc: deps
	$(CARGO) doc --no-deps --workspace
	@echo "open $(CARGO_TARGET_DIR)/doc/lictor/index.html"

upgrade-baseline: deps
	scripts/upgrade-baseline $(LICTOR_BASELINE)

upgrade: upgrade-baseline
	@scripts/run-test-stages \
	    "build" "$(CARGO) build --workspace --all-targets" \
	    "upgrade tests" "$(CARGO) test --workspace --test cluster upgrade::"

sim: deps
	cargo run --quiet --profile sim -p lictor-sim -- \
	    $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000) $(if $(FROM),--from $(FROM)))

large-state: build
	LARGE_STATE_MIB=$(or $(LARGE_STATE_MIB),4096) LARGE_STATE_MEMORY_MIB=$(or $(LARGE_STATE_MEMORY_MIB),1024) \
	    LICTOR_BIN=$(BIN) cargo test -p lictor --test large_state

soak: build large-state
	SOAK_SECONDS=$(or $(SOAK_SECONDS),600) LICTOR_BIN=$(BIN) cargo test -p lictor --test soak -- --nocapture
	UPGRADES=$(or $(UPGRADES),3) LICTOR_BIN=$(BIN) cargo test -p lictor --test cluster an_upgrade_of -- --nocapture
	ROBUSTNESS_SECONDS=$(or $(ROBUSTNESS_SECONDS),3600) LICTOR_BIN=$(BIN) cargo test -p lictor --test robustness

fuzz: deps
	scripts/fuzz $(or $(FUZZ_SECONDS),600) $(TARGETS)

coverage:
	@scripts/install-deps test
	scripts/rocksdb scripts/coverage $(ARGS)

openapi: $(if $(LICTOR_BIN),,build)
	scripts/openapi-test $(TEST_BIN)

differential: $(if $(LICTOR_BIN),,build)
	tests/peers/install.sh consul $(CACHE)/peers
	BIN=$(TEST_BIN) CONSUL=$(CACHE)/peers/consul python3 tests/differential/fuzz.py $(ARGS)

differential-fixed: $(if $(LICTOR_BIN),,build)
	@scripts/install-deps test
	@scripts/differential-fixed $(TEST_BIN) $(CACHE)/peers

clients: build
	LICTOR_BIN=$(BIN) tests/clients/run --docs $(CLIENTS)

deployments: $(if $(LICTOR_BIN),,$(if $(filter lictor,$(WITH)),build))
	@scripts/install-deps deployments
	$(if $(filter consul,$(WITH)),tests/peers/install.sh consul $(CACHE)/peers)
	tests/deployments/run $(if $(filter lictor,$(WITH)),--lictor $(TEST_BIN)) \
	    $(if $(filter consul,$(WITH)),--consul $(CACHE)/peers/consul) $(ARGS) $(PATTERNS)

hcl:
	mkdir -p $(CACHE)
	@go run -C crates/lictor-hcl/tests/go-reference . $(abspath $(FILES)) >$(CACHE)/hcl.json
	HCL_RECORDS=$(CACHE)/hcl.json cargo test -p lictor-hcl --test recorded

SOCKADDR := crates/lictor-discovery/tests/go-reference
sockaddr:
	go build -C $(SOCKADDR) -o $(CACHE)/sockaddr .
	$(SOCKADDR)/with-interfaces.sh $(CACHE)/sockaddr 20000 <$(SOCKADDR)/templates.txt >$(CACHE)/sockaddr.jsonl
	SOCKADDR_RECORDS=$(CACHE)/sockaddr.jsonl cargo test -p lictor-discovery --test matches_go_sockaddr \
	    --config 'target."cfg(unix)".runner="$(abspath $(SOCKADDR))/with-interfaces.sh"'

bench: build
	$(CARGO) build --release -p lictor-bench
	$(CARGO_TARGET_DIR)/release/lictor-bench --lictor $(BIN) $(if $(CONSUL),--consul $(CONSUL)) \
	    $(if $(ETCD),--etcd $(ETCD)) $(if $(BASELINE),--baseline $(BASELINE)) $(ARGS)

dist: build
	LICTOR_BIN=$(BIN) scripts/dist $(ARGS)

ui:
	cd ui && npm ci && npm run build

proto:
	LICTOR_WRITE_PROTO=1 cargo test --quiet -p lictor-proto --test generated
