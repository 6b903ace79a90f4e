# Two commands are enough: `make run` serves on 127.0.0.1:7379, `make test` runs the tests.
SHELL := /bin/bash
.DEFAULT_GOAL := help
# Tests that run side by side disturb each other's timers.
.NOTPARALLEL:
.PHONY: help run build install uninstall deb static dist check test test-dist test-extra test-all test-release test-builds test-peers test-kubernetes test-long test-repeat lint audit bench bench-tools docker clean

# Where rustup puts cargo, for shells that have not heard of it yet, and where the set-up puts cargo-nextest.
export PATH := $(PATH):$(HOME)/.cargo/bin:$(abspath $(or $(CARGO_TARGET_DIR),target))/cargo-tools/cargo-nextest/bin
CARGO ?= cargo
# Where `make run` listens.
LISTEN ?= 127.0.0.1:7379
# Selects the benchmarks' load generator, which is outside the workspace.
DRIVER = --locked --manifest-path bench/driver/Cargo.toml --target-dir target/driver

help: ## Say what there is
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## /  make \1\t/' | expand -t 28

run: ## Install what is missing, build the release, serve with the embedded upstream
	@scripts/setup-run.sh
	$(CARGO) build --release --locked
	@exec ./target/release/lockgate serve --hint --listen $(LISTEN)

build: ## Build the release
	@scripts/setup-rust.sh
	$(CARGO) build --release --locked

# Where `make install` puts it; DESTDIR is a root folder in front of that.
PREFIX ?= /usr/local
export PREFIX DESTDIR

install: build ## Install the program, man pages, completions and systemd units below PREFIX (/usr/local)
	@scripts/install.sh target/release/lockgate

uninstall: ## Remove them; settings and data stay
	@scripts/install.sh --remove

deb: build ## Make a Debian package, target/lockgate_….deb
	@scripts/make-deb.sh target/release/lockgate

static: ## Build target/static/lockgate, which needs no libraries of the system
	@scripts/setup-rust.sh
	@scripts/build-static.sh

dist: static ## Build the files of a release and their checksums, in target/dist
	@scripts/setup-dist.sh
	@scripts/make-dist.sh $(or $(CARGO_TARGET_DIR),target)/static/lockgate

check: ## Run the lints and unit tests of the crates that you have changed, or of CRATES
	@CARGO=$(CARGO) scripts/check.sh $(CRATES)

test: ## Run the unit tests, a slice of the simulations, the behaviour suite on every upstream, and real clients
	@scripts/setup-tests.sh
	tests/run --basic

test-all: test test-extra ## Run those and all others: faults, operations, the browser, the deployment kit, other servers and languages

test-extra: ## Run only what test-all adds
	@scripts/setup-extra-tests.sh
	tests/run --extra

test-dist: dist ## Install each file of a release in an empty folder, and take a lock with it
	@scripts/setup-run.sh
	PYTHONPATH=tests/clients/python $(or $(CARGO_TARGET_DIR),target)/dist-venv/bin/python -B tests/dist/dist_test.py

test-release: ## Build the latest release, and run it beside today's build
	@scripts/setup-tests.sh
	@scripts/build-released.sh target/released
	$(CARGO) build --locked --workspace --profile suite --example package_driver
	$(CARGO) test --locked --workspace --profile suite --test release -- --ignored --skip record_fixtures --test-threads 2

# For .ci/run, which builds ahead of the tests.
test-builds:
	$(CARGO) test --locked --workspace --profile suite --no-run

PEERS_PYTHON = PYTHONPATH=tests/clients/python $(or $(CARGO_TARGET_DIR),target)/peers/venv/bin/python -B

test-peers: $(if $(LOCKGATE_BINARY),,build) ## Run other projects' tests on Redis and through two nodes; PEERS selects projects, LOCKGATE_BINARY the binary
	@scripts/setup-peers.sh
	@$(PEERS_PYTHON) tests/peers/comparison_test.py --quiet
	$(PEERS_PYTHON) tests/peers/run.py --binary "$(or $(LOCKGATE_BINARY),$(or $(CARGO_TARGET_DIR),target)/release/lockgate)" $(PEERS)

test-kubernetes: ## Run the manifests and the chart on kubectl's cluster; IMAGE and BACKUP_IMAGE name the images
	@scripts/setup-kubernetes-test.sh
	tools=$(abspath $(or $(CARGO_TARGET_DIR),target)); PATH="$$PATH:$$tools/test-servers" "$$tools/kit-venv/bin/python" tests/kubernetes/run.py \
		$(if $(IMAGE),--image $(IMAGE)) $(if $(BACKUP_IMAGE),--backup-image $(BACKUP_IMAGE)) $(if $(REPLACEMENTS),--replacements $(REPLACEMENTS))

test-long: ## Run or resume the long tests with new seeds; hours, or only some PARTS
	tests/long $(PARTS)

RUNS ?= 10

test-repeat: ## Run all tests RUNS times (10) on a busy machine, to find flaky ones
	@scripts/setup-extra-tests.sh
	tests/run --beside-build --stress-count $(RUNS) --test-threads 48 --status-level fail

lint: ## rustfmt, clippy and rustdoc, warnings as errors; the usual linters and type checkers for other languages
	@scripts/setup-rust.sh
	@scripts/lint-scripts.sh
	@scripts/lint-workflows.sh
	@python3 -B scripts/check_structure_test.py --quiet
	@scripts/check_structure.py
	@python3 -B scripts/check_bindings_test.py --quiet
	@scripts/check_bindings.py
	@scripts/check_versions.py >/dev/null
	@python3 -B scripts/check_versions_test.py --quiet
	$(CARGO) fmt --all --check
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items
	$(CARGO) fmt --check --manifest-path bench/driver/Cargo.toml

audit: ## Check dependencies with cargo-deny: advisories, banned crates, sources
	@scripts/check-dependencies.sh

bench-tools: ## Install and build what the benchmarks need
	@scripts/setup-bench.sh
	$(CARGO) build --release --locked
	$(CARGO) build --release --locked --package lockgate-client --example free_lock
	$(CARGO) clippy $(DRIVER) -- -D warnings
	$(CARGO) build --release $(DRIVER)

bench: bench-tools ## Measure side by side with direct Redis, other proxies and other lock systems; writes docs/contributing/benchmarks/
	@scripts/setup-extra-tests.sh
	$(CARGO) build --locked --workspace --profile suite --example rslock_driver
	@bench/run budgets
	@bench/run proxies --docs
	@bench/run locks --docs
	@bench/run compare --docs
	@bench/run fair --docs
	@bench/run package --docs
	@bench/run queues --docs
	@bench/run recovery --docs
	@bench/run sizing --docs
	@bench/run listing --docs
	@bench/run history --docs

docker: ## Build the container image
	docker build -t lockgate --build-arg LOCKGATE_COMMIT=$$(git rev-parse --short=12 HEAD) .

clean: ## Remove what was built and installed here (data folders stay)
	$(CARGO) clean
	rm -rf tests/clients/node/node_modules scripts/lint/node_modules clients/typescript/node_modules clients/typescript/dist
