# The two commands are `make demo` and `make test`; both set up what is missing first.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
# Setting RUSTFLAGS overrides the flags in .cargo/config.toml, which only the tests need.
RELEASE_CARGO := RUSTFLAGS="$${RUSTFLAGS:-}" cargo
.PHONY: help setup build dist image demo test soak soak-processes soak-churn check format console big bench clean

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 24

setup: ## Install what is missing: system packages, RocksDB, test tools
	@scripts/build/setup

build: ## Build the `coffer` binary: target/release/coffer
	@scripts/build/setup build
	@scripts/lib/say "building coffer (the first build takes 20 to 45 minutes on two cores)"
	@$(RELEASE_CARGO) build --release --locked -p coffer

dist: ## Build it as it is published, optimised as a whole: target/dist/coffer
	@scripts/build/setup build
	@scripts/lib/say "building coffer for publishing, which takes longer than \`make build\`"
	@$(RELEASE_CARGO) build --profile dist --locked -p coffer

image: dist ## Pack the program into a container image, target/image/coffer.tar, without pulling anything
	@deploy/docker/make-image target/dist/coffer target/image/coffer.tar

demo: build ## Run the main job on real input: a cluster, a real tree, faults, every byte compared
	@scripts/demo/run target/release/coffer

test: setup ## Format, lints, dependency rules, all tests
	@scripts/check/run

soak: setup ## Play SEEDS=1000 seeds of each simulation, or as many as you like
	@scripts/check/soak $(SEEDS)

check: setup ## Format and lints only
	@cargo fmt --all --check
	@cargo clippy --workspace --all-targets --locked -- -D warnings

format: ## Format the code
	@cargo fmt --all

console: ## Rebuild the web console's embedded files from crates/console/web (needs Node)
	@scripts/build/web build

big: build ## An 8 GiB file through a cluster, with every process's memory watched
	@scripts/bench/big target/release/coffer 8

bench: dist ## Measure a cluster on this machine, beside what the machine could do at best: target/bench/latest.json
	@scripts/lib/say "measuring: five runs, each on a fresh cluster of seven processes, under ten minutes"
	@mkdir -p target/bench
	@target/dist/coffer bench --dir target/bench --out target/bench/latest.json

soak-processes: setup ## Random faults on clusters of real processes: make soak-processes RUNS=200
	@scripts/check/soak-processes $(or $(RUNS),20)

soak-churn: setup ## Churn of creates, changes and deletes for MINUTES: nothing may grow but the log of ops
	@scripts/check/soak-churn $(or $(MINUTES),30)

clean: ## Remove what was built (not the RocksDB cache)
	@cargo clean
