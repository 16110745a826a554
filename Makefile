# make run           start an in-memory development server, using a fast unoptimized build
# make check         check formatting, and run the unit tests and the end-to-end tests of a single server
# make test          run all tests and list those that were skipped; LICTOR_BIN selects another binary to test
# make build         build the optimized binary
# make install       install lictor and raft-kv-demo into BINDIR (default: cargo's bin directory)
# make lint          check formatting, clippy, licences, advisories, the client's package and rustdoc
# make doc           build the rustdoc of all crates
# make site          build the manual as a site with search, and check its links; needs Python
#
# make nightly       run the suites below and `make dist`, or only those in SUITES, and print one table; the suites that run
#                    for a chosen time share NIGHTLY_MINUTES=60
# make consul        build Consul 1.14, which `make test` then compares with; needs Go
# make upgrade       build the commit in tests/upgrade-baseline-commit and run mixed-version clusters
# make sim           simulate clusters under faults: SEEDS=100 seeds from FROM=1, as many as fit in SIM_SECONDS, or one
#                    SEED=7 with a trace; each runs in every fault profile, or only in SIM_PROFILE
# make federation-sim
#                    simulate the discovery of datacenters under faults, with FEDERATION_SEEDS=2000 seeds
# make mutations     check that the simulator and the robustness test catch the bugs in tests/mutations, or only those in
#                    MUTATIONS; needs Python, and root for the robustness test
# make soak          use ever new names for SOAK_MINUTES=120, and check that memory, disk use, descriptors and metric series
#                    level off; needs root
# make power-loss    cut the power of servers on ext4 and XFS, POWER_LOSS_ROUNDS=3 times at each kind of moment; needs root
# make mixed-load    run mixed load for SOAK_SECONDS=600
# make rolling-upgrades
#                    restart the servers of a cluster under load, UPGRADES=3 times
# make single-faults stall, pause, kill and cut off one server under load, FAULT_ROUNDS=20 times each; partitions need root
# make robustness    inject random faults and check the history for ROBUSTNESS_SECONDS=3600; needs root
# make large-state   run a cluster with LARGE_STATE_MIB=4096 of values and LARGE_STATE_MEMORY_MIB=1024 per server;
#                    needs 40 GiB in TMPDIR
# make fuzz          run each fuzz target for FUZZ_SECONDS=600, or only those in TARGETS
# make coverage      measure the line coverage of the Rust and conformance tests
# make openapi       test a server against docs/openapi.yaml with schemathesis; needs Python
# make differential  send random requests to Consul 1.14 and Lictor and compare the responses; needs Go
# make differential-datacenters
#                    the same with two federated datacenters
# make differential-fixed
#                    the same with fixed requests, at a server and through a client agent, as in CI
# make clients       run real Consul clients, or only those in CLIENTS, and update docs/reference/clients.md unless
#                    UPDATE_DOCS is empty; needs Go, Python, Node and Maven
# make deployments   run common Consul deployments, or only those in PATTERNS, with Lictor and Consul 1.14, or only with
#                    WITH=lictor or WITH=consul; needs root, and Go for Consul
# make systemd       test the Debian package on hosts that boot systemd, in all scenarios or only those in SCENARIOS; needs root
# make docker        the same for the container image under Docker, Compose and Testcontainers; needs root, and Go for the last
# make kubernetes    install, upgrade, scale, back up and restore the Helm chart on a Kubernetes cluster of one node; needs root,
#                    Go and micromamba
# make hcl           compare the HCL parser with the Go library on generated input and on FILES; needs Go
# make x509          compare the verification of certificates with Go's on generated chains; needs Go
# make sockaddr      compare address templates with the Go library on generated input; needs Go and root
# make bench         run the benchmark; CONSUL, ETCD and BASELINE (an earlier Lictor) are binaries to measure in the same run
# make performance-page
#                    run the whole benchmark with the packages' binary, Consul and etcd, and regenerate the performance page
#                    and the README's chart; needs Go, Python and an idle machine
#
# make dist          build tarballs, Debian packages and container images, test them, and run all tests with their binary
# make macos-check   check that the client commands and `agent -dev` compile for macOS; needs Python
# make ui            rebuild ui/dist; needs Node
# make proto         regenerate the Rust code for proto/
#
# Build output goes to Cargo's target directory. RocksDB, Consul and other programs that do not depend on the sources are built
# once, into a cache directory that all clones share.

SHELL := /bin/bash
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/lictor
TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),target))
export LICTOR_BASELINE := $(CACHE)/upgrade-baseline/$(shell cat tests/upgrade-baseline-commit)/lictor
ifneq ($(wildcard $(CACHE)/peers/consul),)
export CONSUL_BIN ?= $(CACHE)/peers/consul
endif
BIN := $(TARGET_DIR)/release/lictor
# The binary that the amd64 packages contain.
DIST_BIN := $(TARGET_DIR)/x86_64-unknown-linux-gnu/release-lto/lictor
QUICK_BIN := $(TARGET_DIR)/quick/lictor
# The binary that `make check` and `make test` start. By default it is the one that Cargo builds with the tests.
TEST_BIN := $(abspath $(or $(LICTOR_BIN),$(TARGET_DIR)/debug/lictor))
# The binary that the on-demand suites start.
SUITE_BIN := $(abspath $(or $(LICTOR_BIN),$(BIN)))
ifdef LICTOR_BIN
export override LICTOR_BIN := $(TEST_BIN)
endif
# The number of concurrent tests in most stages of `make test`, in its longest stage, and in the end-to-end stage of `make check`.
TEST_THREADS ?= 3
CLUSTER_THREADS ?= 5
CHECK_THREADS ?= 16
# The products that `make deployments` runs.
WITH ?= lictor consul
BINDIR ?= $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# Every stage selects the same packages. Another selection would enable other features, and recompile the dependencies.
CARGO_TEST := cargo test --no-fail-fast
# Also runs the tests that need root or other programs. Each reports a skip if its prerequisite is missing.
ALL := -- --include-ignored
# The black-box test targets, except those with a stage of their own.
SERVER_TESTS := $(filter-out cluster soak large_state, \
    $(shell sed -n '/^\[\[test\]\]/{n;s/name = "\(.*\)"/\1/p;}' crates/lictor/Cargo.toml))
# The names of the integration test targets of the library crates.
CRATE_TESTS := repository_rules $(sort $(basename $(notdir $(wildcard crates/*/tests/*.rs) \
    $(patsubst %/main.rs,%,$(wildcard crates/*/tests/*/main.rs)))))
UNIT_TESTS := --lib --bins $(addprefix --test ,$(filter-out simulated_runs federation,$(CRATE_TESTS)))
# The stages get these filters from the environment, which keeps their commands readable.
include tests/timed-tests.mk
export TIMED_TESTS TIMED_LOAD_TESTS
export UNTIMED := $(addprefix --skip ,$(TIMED_TESTS) $(TIMED_LOAD_TESTS))
# The end-to-end tests that run a second time, with ACLs enabled and a management token.
TESTS_WITH_ACLS := kv:: kv_lists:: txn:: blocking_queries:: sessions:: session_checks:: locks:: lock_queues:: \
    consul_parity:: prepared_queries:: api_extensions:: leader_election:: --skip fair_locks::

.PHONY: run check test build install lint doc deps ui proto dist consul upgrade-baseline nightly upgrade sim mutations soak \
    mixed-load rolling-upgrades single-faults robustness large-state fuzz coverage openapi differential differential-fixed clients \
    differential-datacenters federation-sim deployments hcl x509 sockaddr bench performance-page macos-check systemd docker \
    kubernetes power-loss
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

check:
	@scripts/install-deps test
	cargo test --no-run --lib --bins --test e2e
	@scripts/run-test-stages \
	    "&end-to-end tests" "$(CARGO_TEST) --test e2e -- --test-threads=$(CHECK_THREADS)" \
	    "&formatting" "cargo fmt --all --check" \
	    "unit tests" "$(CARGO_TEST) --lib --bins"

# The tests that bound wall time run first: the conformance tests, which compare response times with recordings, and those in
# tests/timed-tests.mk. The simulations use the cores that they leave idle, at the lowest priority. All other tests share the
# machine. Most of them wait for timeouts and elections rather than compute, so they run with more threads than cores.
test:
	@scripts/install-deps test
	-@scripts/install-deps browser
	-@scripts/install-deps examples
	cargo test --no-run --tests
	@RUST_TEST_THREADS=$(TEST_THREADS) scripts/run-test-stages \
	    "&doc tests" "$(CARGO_TEST) --doc" \
	    "&simulation" "nice -n 19 $(CARGO_TEST) --test simulated_runs $(ALL)" \
	    "&performance page" "scripts/performance-page --check" \
	    "conformance tests" "scripts/conformance $(TEST_BIN)" \
	    "&end-to-end tests with ACLs" "LICTOR_TEST_ACLS=1 $(CARGO_TEST) --test e2e $(ALL) $(TESTS_WITH_ACLS)" \
	    "&discovery simulation" "nice -n 19 $(CARGO_TEST) --test federation $(ALL)" \
	    "&timed tests" "$(CARGO_TEST) $(UNIT_TESTS) --test e2e $(ALL) \$$TIMED_TESTS" \
	    "timed cluster tests" "$(CARGO_TEST) --test cluster $(ALL) --test-threads=16 \$$TIMED_TESTS" \
	    "&soak test" "$(CARGO_TEST) --test soak $(ALL)" \
	    "timed tests under load" "$(CARGO_TEST) --test cluster --test e2e $(ALL) --test-threads=2 \$$TIMED_LOAD_TESTS" \
	    "large state test" "$(CARGO_TEST) --test large_state $(ALL)" \
	    "&unit and integration tests" "$(CARGO_TEST) $(UNIT_TESTS) $(ALL) \$$UNTIMED" \
	    "&end-to-end, manual and fault tests" "$(CARGO_TEST) $(addprefix --test ,$(SERVER_TESTS)) $(ALL) \$$UNTIMED" \
	    "&examples" "$(CARGO_TEST) --test guide $(ALL)" \
	    "&web UI tests" "LICTOR_BIN=$(TEST_BIN) LICTOR_SHOTS=$(TARGET_DIR)/ui-screenshots scripts/ui-test" \
	    "cluster tests" "$(CARGO_TEST) --test cluster $(ALL) --test-threads=$(CLUSTER_THREADS) \$$UNTIMED"

build: deps
	cargo build --release -p lictor
	ln -sf lictor $(dir $(BIN))raft-kv-demo
	@scripts/source-hash >$(BIN).sources

install: build
	install -d $(BINDIR)
	install $(BIN) $(BINDIR)/lictor
	ln -sf lictor $(BINDIR)/raft-kv-demo

lint: deps
	@scripts/run-test-stages \
	    "formatting" "cargo fmt --all --check" \
	    "clippy" "cargo clippy --workspace --all-targets -- -D warnings" \
	    "dependencies" "scripts/check-dependencies" \
	    "client package" "cargo package --quiet --allow-dirty -p lictor-net -p lictor-client" \
	    "rustdoc" "RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --workspace"

doc: deps
	cargo doc --no-deps --workspace
	@echo "open $(TARGET_DIR)/doc/lictor/index.html"

.PHONY: site
site:
	@scripts/site

upgrade-baseline: deps
	scripts/upgrade-baseline $(LICTOR_BASELINE)

consul:
	tests/peers/install.sh consul $(CACHE)/peers

upgrade: upgrade-baseline
	@scripts/run-test-stages "upgrade tests" "$(CARGO_TEST) --test cluster $(ALL) upgrade::"

sim: deps
	cargo run --quiet --profile sim -p lictor-sim -- $(if $(SIM_PROFILE),--profile $(SIM_PROFILE)) \
	    $(if $(SEED),--seed $(SEED),$(if $(SEEDS),--seeds $(SEEDS)) $(if $(FROM),--from $(FROM))) \
	    $(if $(SIM_SECONDS),--seconds $(SIM_SECONDS))

federation-sim:
	@scripts/install-deps test
	LICTOR_FEDERATION_SEEDS=$(or $(FEDERATION_SEEDS),2000) scripts/run-test-stages $@ "$(CARGO_TEST) --test federation"

mutations: deps
	@scripts/mutations $(MUTATIONS)

nightly:
	@scripts/nightly $(SUITES)

# Runs a Rust test against SUITE_BIN, as a stage of scripts/run-test-stages.
SUITE_TEST := LICTOR_BIN=$(SUITE_BIN) $(CARGO_TEST) --test

soak: $(if $(LICTOR_BIN),,build)
	@scripts/install-deps soak
	tests/platforms/soak.py $(SUITE_BIN) --minutes $(or $(SOAK_MINUTES),120) --samples $(TARGET_DIR)/soak/samples.jsonl $(ARGS)

power-loss: $(if $(LICTOR_BIN),,build)
	@scripts/install-deps power-loss
	tests/platforms/power_loss.py $(SUITE_BIN) --rounds $(or $(POWER_LOSS_ROUNDS),3) --logs $(TARGET_DIR)/power-loss $(ARGS)

large-state: $(if $(LICTOR_BIN),,build)
	LARGE_STATE_MIB=$(or $(LARGE_STATE_MIB),4096) LARGE_STATE_MEMORY_MIB=$(or $(LARGE_STATE_MEMORY_MIB),1024) \
	    scripts/run-test-stages $@ "$(SUITE_TEST) large_state $(ALL)"

mixed-load: $(if $(LICTOR_BIN),,build)
	SOAK_SECONDS=$(or $(SOAK_SECONDS),600) scripts/run-test-stages $@ "$(SUITE_TEST) soak $(ALL) --nocapture"

rolling-upgrades: $(if $(LICTOR_BIN),,build)
	UPGRADES=$(or $(UPGRADES),3) scripts/run-test-stages $@ "$(SUITE_TEST) cluster $(ALL) --nocapture an_upgrade_of"

single-faults: $(if $(LICTOR_BIN),,build)
	FAULT_ROUNDS=$(or $(FAULT_ROUNDS),20) scripts/run-test-stages $@ "$(SUITE_TEST) cluster $(ALL) --nocapture single_faults::"

robustness: $(if $(LICTOR_BIN),,build)
	@scripts/install-deps test
	ROBUSTNESS_SECONDS=$(or $(ROBUSTNESS_SECONDS),3600) scripts/run-test-stages $@ "$(SUITE_TEST) robustness $(ALL)"

fuzz: deps
	scripts/fuzz $(or $(FUZZ_SECONDS),600) $(TARGETS)

coverage:
	@scripts/install-deps test
	scripts/coverage $(ARGS)

openapi: $(if $(LICTOR_BIN),,build)
	scripts/openapi-test $(SUITE_BIN)

differential: $(if $(LICTOR_BIN),,build)
	tests/peers/install.sh consul $(CACHE)/peers
	BIN=$(SUITE_BIN) CONSUL=$(CACHE)/peers/consul python3 tests/differential/fuzz.py $(ARGS)

differential-datacenters: $(if $(LICTOR_BIN),,build)
	tests/peers/install.sh consul $(CACHE)/peers
	BIN=$(SUITE_BIN) CONSUL=$(CACHE)/peers/consul python3 tests/differential/datacenters.py $(ARGS)

differential-fixed: consul
	@scripts/install-deps test
	$(if $(LICTOR_BIN),,cargo test --no-run --test e2e)
	@scripts/differential-fixed $(TEST_BIN) $(CACHE)/peers/consul

UPDATE_DOCS ?= yes
clients: $(if $(LICTOR_BIN),,build)
	LICTOR_BIN=$(SUITE_BIN) tests/clients/run $(if $(UPDATE_DOCS),--docs) $(CLIENTS)

deployments: $(if $(LICTOR_BIN),,$(if $(filter lictor,$(WITH)),build))
	@scripts/install-deps deployments
	$(if $(filter consul,$(WITH)),tests/peers/install.sh consul $(CACHE)/peers)
	tests/deployments/run $(if $(filter lictor,$(WITH)),--lictor $(SUITE_BIN)) \
	    $(if $(filter consul,$(WITH)),--consul $(CACHE)/peers/consul) $(ARGS) $(PATTERNS)

systemd docker:
	@scripts/install-deps $@
	tests/platforms/$@.py $(SCENARIOS)

kubernetes:
	@scripts/install-deps $@
	tests/platforms/$@.py

hcl:
	mkdir -p $(TARGET_DIR)
	go run -C crates/lictor-hcl/tests/go-reference . $(abspath $(FILES)) >$(TARGET_DIR)/hcl.json
	HCL_RECORDS=$(TARGET_DIR)/hcl.json cargo test --test matches_go_parser

x509:
	mkdir -p $(TARGET_DIR)
	go run -C crates/lictor-peer/tests/go-reference . 50000 >$(TARGET_DIR)/x509.tsv
	X509_RECORDS=$(TARGET_DIR)/x509.tsv cargo test --test matches_go_x509

SOCKADDR := crates/lictor-discovery/tests/go-reference
sockaddr:
	@scripts/install-deps test
	go build -C $(SOCKADDR) -o $(TARGET_DIR)/sockaddr .
	$(SOCKADDR)/with-interfaces.sh $(TARGET_DIR)/sockaddr 20000 <$(SOCKADDR)/templates.txt >$(TARGET_DIR)/sockaddr.jsonl
	SOCKADDR_RECORDS=$(TARGET_DIR)/sockaddr.jsonl cargo test --test matches_go_sockaddr \
	    --config 'target."cfg(unix)".runner="$(abspath $(SOCKADDR))/with-interfaces.sh"'

bench: $(if $(LICTOR_BIN),,build)
	cargo build --release -p lictor-bench
	$(TARGET_DIR)/release/lictor-bench --lictor $(SUITE_BIN) $(if $(CONSUL),--consul $(CONSUL)) \
	    $(if $(ETCD),--etcd $(ETCD)) $(if $(BASELINE),--baseline $(BASELINE)) $(ARGS)

performance-page: consul
	tests/peers/install.sh etcd $(CACHE)/peers
	$(if $(LICTOR_BIN),,ARCHITECTURES=amd64 IMAGE_SOURCES=no scripts/dist)
	$(MAKE) bench LICTOR_BIN=$(or $(LICTOR_BIN),$(DIST_BIN)) CONSUL=$(CACHE)/peers/consul ETCD=$(CACHE)/peers/etcd \
	    ARGS='--results docs/reference/performance.json $(ARGS)'
	scripts/performance-page

# The second stage runs even if a check of the first fails.
dist:
	scripts/dist $(ARGS)
	@scripts/run-test-stages \
	    "packages" "scripts/dist-test $(ARGS)" \
	    "tests of the packaged binary" "make test LICTOR_BIN=$(or $(LICTOR_BIN),$(DIST_BIN))"

macos-check:
	@scripts/install-deps quick
	scripts/cargo-cross clippy --target aarch64-apple-darwin -p lictor --no-default-features -- -D warnings

ui:
	cd ui && npm ci && npm run build

proto:
	LICTOR_WRITE_PROTO=1 cargo test --quiet -p lictor-proto --test generated
