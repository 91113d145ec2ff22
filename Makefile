# Start with `make demo` and `make test`. They share one build, and install what they need.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.PHONY: help demo test test-extended build dist image setup check format console bench big soak soak-processes soak-churn clean

help: ## Show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 24

# Building a test target gives the dependencies the features that they have in `make test`.
demo: ## Upload a tree while servers are killed, download it and compare: target/debug/coffer
	@scripts/build/setup demo
	@scripts/lib/say "building coffer (the first build takes about 30 minutes on two cores)"
	@scripts/build/cargo test --workspace --locked --test program --no-run
	@scripts/demo/run target/debug/coffer

test: ## Run the linters and the quick tests; FILTER=NAME runs only the matching tests
	@scripts/build/setup test
	@scripts/check/run quick

test-extended: ## Run the remaining checks: faults, deployments, the browser, clients and the manual
	@scripts/build/setup extended
	@scripts/check/run extended

build: ## Build the optimised program: target/release/coffer
	@scripts/build/setup build
	@scripts/lib/say "building the optimised program (the first build can take over 45 minutes on two cores)"
	@cargo build --release --locked

dist: ## Build it with link-time optimisation, as it is published: target/dist/coffer
	@scripts/build/setup build
	@scripts/lib/say "building coffer for publishing, which takes longer than \`make build\`"
	@cargo build --profile dist --locked

image: dist ## Pack the program into a container image without pulling anything: target/image/coffer.tar
	@deploy/docker/make-image target/dist/coffer target/image/coffer.tar

setup: ## Install the system packages, RocksDB and test tools of all targets
	@scripts/build/setup extended

check: ## Check formatting and lints only
	@scripts/build/setup build
	@cargo fmt --all --check
	@cargo clippy --workspace --all-targets --locked -- -D warnings

format: ## Format the code
	@cargo fmt --all

console: ## Rebuild the web console's embedded files from crates/console/web (needs Node)
	@scripts/build/web build

bench: dist ## Benchmark a cluster beside this machine's ceilings: target/bench/latest.json
	@scripts/lib/say "measuring: five runs, each on a fresh cluster of seven processes, under ten minutes"
	@mkdir -p target/bench
	@target/dist/coffer bench --dir target/bench --out target/bench/latest.json

big: build ## Upload and download an 8 GiB file, and check the peak memory of every process
	@scripts/bench/big target/release/coffer 8

soak: ## Run more seeds of the simulations: make soak SEEDS=1000
	@scripts/build/setup test
	@scripts/check/soak $(SEEDS)

soak-processes: ## Inject random faults into real processes: make soak-processes RUNS=200
	@scripts/build/setup test
	@scripts/check/soak-processes $(RUNS)

soak-churn: ## Check that only the operation log grows under churn: make soak-churn MINUTES=30
	@scripts/build/setup test
	@scripts/check/soak-churn $(MINUTES)

clean: ## Remove the build output, but not the RocksDB cache
	@cargo clean
