# make run     start a server in development mode, built quickly
# make build   the full program, optimized
# make install put lictor and raft-kv-demo into BINDIR, which is cargo's own folder of programs unless given
# make test    all tests
# make upgrade build the previous release, once, and test servers of both together
# make sim     simulated clusters under faults: SEEDS=1000 FROM=1 of them, or SEED=7 in detail
# make soak    ten minutes of clients of all kinds at once, then servers that are upgraded again and again; SOAK_SECONDS=3600 and
#              UPGRADES=10 take longer
# make lint    formatting, clippy, licences and advisories, documentation
# make bench   measure; CONSUL=/path/to/consul measures that beside it
# make clients run real clients of Consul, and write docs/clients.md; CLIENTS="patroni spring" runs some; needs Go, Python, Node and Maven
# make hcl     compare the reader of HCL with the original library, on 10,000 generated texts and on FILES; needs Go
# make dist    tarballs, Debian packages and container images for x86-64 and arm64; scripts/dist-test tries them
# make ui      build the web page anew from ui/; needs Node
# make proto   generate the code of proto/ anew
# make doc     the crates' documentation
#
# All is built in one folder outside the repository, so that clones share it. RocksDB is compiled once for all of them
# (scripts/rocksdb), and not at all for `make run`.

SHELL := /bin/bash
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/lictor
export CARGO_TARGET_DIR ?= $(CACHE)/target
export LICTOR_TOOLS := $(CACHE)/tools
export LICTOR_PREVIOUS := $(CACHE)/previous/$(shell cat tests/previous-release)/lictor
BIN := $(CARGO_TARGET_DIR)/release/lictor
QUICK := $(CARGO_TARGET_DIR)/quick/lictor
BINDIR ?= $(or $(CARGO_HOME),$(HOME)/.cargo)/bin

# Runs a command with RocksDB ready.
FULL := scripts/rocksdb
SIM := cargo run --quiet --profile sim -p lictor-sim --

.PHONY: run build install test upgrade sim soak lint bench clients hcl dist ui proto doc needs
.DEFAULT_GOAL := build

needs:
	@scripts/needs full

build: needs
	$(FULL) cargo build --release -p lictor
	ln -sf lictor $(dir $(BIN))raft-kv-demo
	@scripts/sources >$(BIN).sources

# A full program is taken where it was built from these very sources; none is built for this.
run:
	@if [ -x $(BIN) ] && scripts/sources | cmp -s - $(BIN).sources; then \
	    exec $(BIN) agent -dev $(ARGS); \
	else \
	    scripts/needs quick && cargo build --profile quick -p lictor --no-default-features && \
	    echo "==> a quick build, to try Lictor and not to measure it; make build makes the full program" && \
	    exec $(QUICK) agent -dev $(ARGS); \
	fi

install: build
	install -d $(BINDIR)
	install $(BIN) $(BINDIR)/lictor
	ln -sf lictor $(BINDIR)/raft-kv-demo

test: needs
	@scripts/stages \
	    "build" "$(FULL) cargo build --workspace --all-targets" \
	    "unit tests" "$(FULL) cargo test --no-fail-fast --workspace --lib --bins" \
	    "tests of whole parts and servers" "$(FULL) cargo test --no-fail-fast --workspace --test '*'" \
	    "examples in the documentation" "$(FULL) cargo test --no-fail-fast --workspace --doc" \
	    "tests of the web page" "LICTOR_BIN=$(or $(LICTOR_BIN),$(CARGO_TARGET_DIR)/debug/lictor) LICTOR_SHOTS=$(CARGO_TARGET_DIR)/page scripts/page-test"

upgrade: needs
	@scripts/stages \
	    "previous release" "scripts/previous-release $(LICTOR_PREVIOUS)" \
	    "build" "$(FULL) cargo build --workspace --all-targets" \
	    "servers of both releases together" "$(FULL) cargo test --workspace --test cluster upgrade::"

sim: needs
	$(SIM) $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000) $(if $(FROM),--from $(FROM)))

soak: build
	SOAK_SECONDS=$(or $(SOAK_SECONDS),600) LICTOR_BIN=$(BIN) cargo test -p lictor-tests --test soak -- --nocapture
	UPGRADES=$(or $(UPGRADES),3) LICTOR_BIN=$(BIN) cargo test -p lictor-tests --test cluster an_upgrade_of -- --nocapture

lint: needs
	@scripts/stages \
	    "formatting" "cargo fmt --all --check" \
	    "clippy" "$(FULL) cargo clippy --workspace --all-targets -- -D warnings" \
	    "dependencies" "scripts/deny" \
	    "documentation" "RUSTDOCFLAGS='-D warnings' $(FULL) cargo doc --no-deps --workspace"

bench: build
	$(FULL) cargo build --release -p lictor-bench
	$(CARGO_TARGET_DIR)/release/lictor-bench --lictor $(BIN) $(if $(CONSUL),--consul $(CONSUL)) $(ARGS)

clients: build
	LICTOR_BIN=$(BIN) tests/clients/run --docs $(CLIENTS)

hcl:
	mkdir -p $(CACHE)
	@go run -C crates/lictor-hcl/tests/original . $(abspath $(FILES)) >$(CACHE)/hcl.json
	HCL_RECORDS=$(CACHE)/hcl.json cargo test -p lictor-hcl --test recorded

dist: build
	LICTOR_BIN=$(BIN) scripts/dist $(ARGS)

ui:
	cd ui && npm ci && npm run build

proto:
	LICTOR_WRITE_PROTO=1 cargo test --quiet -p lictor-proto --test generated

doc: needs
	$(FULL) cargo doc --no-deps --workspace
	@echo "open $(CARGO_TARGET_DIR)/doc/lictor/index.html"
