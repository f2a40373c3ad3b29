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

# The minor release of Kubernetes for run, install and release, such as 1.36; by default the newest of upstream/versions.toml.
KUBERNETES ?=
ifneq ($(KUBERNETES),)
export K0S_KUBERNETES := $(KUBERNETES)
endif

# make run: DATA_DIR holds the cluster's state. BIN_DIR, if set, has programs to use instead of compiling them.
DATA_DIR ?= $(CURDIR)/.run
BIN_DIR ?=
# make run: PROGRAMS is the source of Kubernetes: built, published (the official downloads and images) or conda. The default is the
# fastest that works. MIRROR is a server with copies of the published files.
PROGRAMS ?=
MIRROR ?=
# More arguments: for `k0s controller` in make run, for `cargo nextest run` in make unit.
ARGS ?=
# Seconds that each fuzz target runs in make fuzz.
FUZZ_SECONDS ?= 20

# make install: the k0s binary goes to $(DESTDIR)$(PREFIX)/bin.
PREFIX ?= /usr/local

# make test-long: the parts to run, by default all. PART=--list shows them.
PART ?=

.PHONY: help run build install image release test test-long check mine lint deny unit fuzz upstream bench docs

help:
	@echo "make run     build what is missing and run a cluster in the foreground; pods need root (KUBERNETES=, PROGRAMS=built|published|conda, DATA_DIR=, BIN_DIR=, ARGS=)"
	echo "make test    everything CI runs"
	echo "make unit    only the tests, or some of them (ARGS='--test crash')"
	echo "make test-long  the check before a release; takes many hours (PART=)"
	echo "make build   k0s and kine, release profile, into $(RELEASE)"
	echo "make install the k0s binary, with its programs and images, into $(PREFIX)/bin (KUBERNETES=, PREFIX=, DESTDIR=)"
	echo "make image   the container image, as an archive for podman or docker"
	echo "make release the signed files for x86-64, arm64 and armv7 (KUBERNETES=, ARGS='--arches=amd64 --key=FILE --output=DIR')"
	echo "make bench   compare with real etcd and kine; takes an hour (shorter: make bench ARGS=--quick)"
	echo "make docs    the manual as a book, into $(K0S_CACHE_DIR)/book"

run: mine
	@PROGRAMS="$(PROGRAMS)" MIRROR="$(MIRROR)" exec xtask/run.sh "$(DATA_DIR)" "$(BIN_DIR)" $(ARGS)

# Cargo detects changes by modification times, and all clones share one target directory. The output of another clone may be newer
# than a source file that differs here. So if another clone has built last, this target touches every source file.
mine:
	@mkdir -p "$(CARGO_TARGET_DIR)"
	if [ "$$(cat "$(CARGO_TARGET_DIR)/checkout" 2>/dev/null)" != "$(CURDIR)" ]; then
	    find Cargo.* .cargo $$(dirname */Cargo.toml) -type f -exec touch {} +
	    echo "$(CURDIR)" > "$(CARGO_TARGET_DIR)/checkout"
	fi

build: mine
	@xtask/prerequisites.sh rust gcc
	cargo build --locked --release --package controller --package kine-rs

install: mine
	@xtask/prerequisites.sh rust gcc go
	. xtask/steps.sh
	step 1/5 "Compiling the build tool" cargo build --locked --package xtask
	step 2/5 "Compiling Kubernetes" cargo xtask groups kubernetes >/dev/null
	step 3/5 "Compiling containerd, runc, konnectivity and Helm" cargo xtask node >/dev/null
	step 4/5 "Building the system images" cargo xtask images >/dev/null
	bundle=$$(step 5/5 "Compiling k0s, and packing everything into its binary" cargo xtask bundle --with-images)
	directory="$(DESTDIR)$(PREFIX)/bin"
	sudo=; mkdir -p "$$directory" 2>/dev/null && [ -w "$$directory" ] || sudo=sudo
	$$sudo install -D -m 755 "$$bundle" "$$directory/k0s"
	echo "Installed $$directory/k0s. Start a cluster, as root: k0s install controller --single --start"

image: mine
	@xtask/prerequisites.sh rust gcc go
	. xtask/steps.sh
	archive=$$(step 1/1 "Compiling everything, and packing the container image" cargo xtask image)
	echo "Load the image localhost/k0s with: sudo podman load --input $$archive (or docker load)"

release: mine
	@xtask/prerequisites.sh rust gcc go
	cargo xtask release $(ARGS)

# xtask/test.sh has the steps, and prints the seconds of each.
test: mine
	@xtask/test.sh prerequisites format scripts deny clippy api build upstream tests doctests

lint: mine
	@xtask/test.sh prerequisites format scripts clippy api

deny:
	@xtask/test.sh prerequisites deny

unit: mine
	@xtask/test.sh prerequisites build upstream tests $(if $(ARGS),-- $(ARGS),doctests)

test-long: check mine
	@xtask/test-long.sh $(PART)

check:
	@xtask/test.sh prerequisites

upstream: check mine
	@cargo xtask upstream

# fuzz/run.sh builds every fuzz target and runs each for the given number of seconds.
fuzz: check mine
	@fuzz/run.sh "$(FUZZ_SECONDS)"

bench: check mine
	@cargo xtask bench $(ARGS)

docs:
	@if ! command -v mdbook >/dev/null; then
	    echo "make docs needs mdbook in PATH. Install it with: cargo install --locked mdbook (conda-forge has it, too)" >&2
	    exit 1
	fi
	mdbook build docs --dest-dir "$(K0S_CACHE_DIR)/book"
