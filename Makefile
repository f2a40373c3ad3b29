# Two commands: `make run` starts a cluster, `make test` runs all tests.
#
# Nothing is compiled into the checkout: cargo's output and the upstream programs go to the user's cache directory, which all
# clones of this repository share.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.ONESHELL:
.DEFAULT_GOAL := help
.NOTPARALLEL:

CACHE_HOME := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)
export K0S_CACHE_DIR ?= $(CACHE_HOME)/k0s-rs
export CARGO_TARGET_DIR ?= $(K0S_CACHE_DIR)/target
RELEASE := $(CARGO_TARGET_DIR)/release

# make run: directory of the cluster's state, and a directory with the programs to use instead of compiling them.
DATA_DIR ?= $(CURDIR)/.run
BIN_DIR ?=
# More arguments for `k0s controller`.
ARGS ?=
# Seconds that each fuzz target runs in make fuzz.
FUZZ_SECONDS ?= 20

# cargo-deny is installed once, into the cache. xtask/cargo-deny.txt has the same version.
CARGO_DENY_VERSION := 0.20.2
CARGO_DENY_ROOT := $(K0S_CACHE_DIR)/tools/cargo-deny-$(CARGO_DENY_VERSION)

.PHONY: help run build test check mine lint deny unit fuzz upstream bench docs

help:
	@echo "make run     build what is missing and run a cluster in the foreground; pods need root (DATA_DIR=, BIN_DIR=, ARGS=)"
	echo "make test    everything CI runs"
	echo "make build   k0s and kine, release profile, into $(RELEASE)"
	echo "make bench   compare with real etcd and kine; takes an hour (a look: make bench ARGS=--quick)"
	echo "make docs    the manual as a book, into $(K0S_CACHE_DIR)/book"

run: mine
	@xtask/prerequisites.sh rust gcc $(if $(BIN_DIR),,go)
	exec xtask/run.sh "$(DATA_DIR)" "$(BIN_DIR)" $(ARGS)

# Cargo detects changes by the times of files, and all clones share one target directory. Output of another clone may be newer than
# a file that differs here. The first build after another clone's therefore treats every file as changed.
mine:
	@mkdir -p "$(CARGO_TARGET_DIR)"
	if [ "$$(cat "$(CARGO_TARGET_DIR)/checkout" 2>/dev/null)" != "$(CURDIR)" ]; then
	    find Cargo.* .cargo $$(dirname */Cargo.toml) -type f -exec touch {} +
	    echo "$(CURDIR)" > "$(CARGO_TARGET_DIR)/checkout"
	fi

build: mine
	@xtask/prerequisites.sh rust gcc
	cargo build --locked --release --package controller --package kine-rs

# In this order, so that simple mistakes fail within seconds and the summary of the tests comes last.
test: check lint deny upstream build unit

check:
	@xtask/prerequisites.sh --install rust gcc c++ go curl python postgresql mariadb pgbouncer

lint: check mine
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings

# Checks licences, sources and banned crates of all dependencies. Security advisories need the network and are not checked.
deny: check $(CARGO_DENY_ROOT)/bin/cargo-deny
	"$(CARGO_DENY_ROOT)/bin/cargo-deny" --locked check licenses bans sources

$(CARGO_DENY_ROOT)/bin/cargo-deny:
	python3 -m venv "$(CARGO_DENY_ROOT)"
	"$(CARGO_DENY_ROOT)/bin/python" -m pip install --quiet --disable-pip-version-check --require-hashes --requirement xtask/cargo-deny.txt ||
	    env -u CARGO_TARGET_DIR cargo install --quiet --locked --no-default-features --root "$(CARGO_DENY_ROOT)" --version $(CARGO_DENY_VERSION) cargo-deny

upstream: check mine
	@cargo xtask upstream

# Tests find the programs they start by these variables:
#   K0S_TEST_BIN_DIR  kube-apiserver, kube-controller-manager, kube-scheduler, kubelet, kube-proxy, kubectl,
#                     etcd, etcdctl, etcdutl, kine (the Go one), and clients: go-client, python/bin/python
#   K0S_TEST_K0S      our k0s
#   K0S_TEST_KINE     our kine
# A finding of a fuzz target fails the run, but only after all tests have run.
unit: upstream build
	@export K0S_TEST_BIN_DIR=$$(cargo xtask upstream)
	export K0S_TEST_K0S="$(RELEASE)/k0s" K0S_TEST_KINE="$(RELEASE)/kine"
	log=$$(mktemp)
	# Tests that this machine cannot run (without root, for instance) add themselves to this list.
	export K0S_TEST_NOT_RUN=$$(mktemp)
	trap 'rm -f "$$log" "$$K0S_TEST_NOT_RUN"' EXIT
	status=0
	cargo test --locked --workspace --no-fail-fast </dev/null 2>&1 | tee "$$log" || status=$$?
	fuzz/run.sh --same 2>&1 | tee -a "$$log" || status=$$?
	sed 's/^/not run: /' "$$K0S_TEST_NOT_RUN" | tee -a "$$log"
	awk '/^not run: / { ignored++ }
	     /^test result: / { suites++; passed += $$4; failed += $$6; ignored += $$8 }
	     /^fuzz: .*, nothing found$$/ { suites++; passed++ }
	     /^fuzz: .* FOUND something/ { suites++; failed++ }
	     END { printf "\n%d suites\ntest result: %s. %d passed; %d failed; %d ignored\n",
	                  suites, (failed || '$$status') ? "FAILED" : "ok", passed, failed, ignored }' "$$log"
	exit "$$status"

# fuzz/run.sh builds every fuzz target and runs each for the given number of seconds.
fuzz: check
	@fuzz/run.sh "$(FUZZ_SECONDS)"

bench: check mine
	@cargo xtask bench $(ARGS)

docs:
	@if ! command -v mdbook >/dev/null; then
	    echo "make docs needs mdbook in PATH. Install it with: cargo install --locked mdbook (conda-forge has it, too)" >&2
	    exit 1
	fi
	mdbook build docs --dest-dir "$(K0S_CACHE_DIR)/book"
