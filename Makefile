# `make dev` runs a cluster of three datacenters in one process, `make test` runs the tests.
# Both install missing packages on Debian and Ubuntu, and name them before they call sudo. Builds are in a cache folder
# outside the clone (.ci/env.sh).
SHELL := /bin/bash
.SHELLFLAGS := -eu -o pipefail -c
.ONESHELL:
.SILENT:
.DEFAULT_GOAL := help

SEEDS ?= 100
MINUTES ?= 20
SEED ?=
PART ?= large latency chaos chaos-scenarios chaos-large chaos-planted chaos-cores fuzz compose-test dist-test \
    helm-test callgrind operator-test openstack-test vdisk-test vdisk-speed advisories full-size spark soak upgrade \
    plain-cargo
ARGS ?=
DIR ?=
OBJECTS ?= 1000000

help: ## list the targets
	grep -hE '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

install: ## install missing build dependencies
	bash .ci/install.sh
	. .ci/env.sh; discard_builds_of_other_clones

console: ## install Node.js and npm, with which cargo bundles the web console
	bash .ci/console.sh

build: install console ## build the program and the simulation, in the profile of dev, test and chaos
	bash .ci/build.sh --bins

release: install console ## build the optimised binary
	. .ci/env.sh; build_rocksdb_archive 2; use_rocksdb_archive 2; name_commit
	cargo build --locked --release --bin meridian
	echo "built $$CARGO_TARGET_DIR/release/meridian"

dist-binary: install console
	. .ci/env.sh; build_rocksdb_archive 2; use_rocksdb_archive 2; name_commit
	cargo build --locked --profile dist --bin meridian

dev: install console ## run a cluster of three datacenters in one process; Ctrl-C stops it
	bash .ci/build.sh --bin meridian --no-default-features
	. .ci/env.sh
	exec "$$CARGO_TARGET_DIR/debug/meridian" dev $(if $(DIR),--dir $(DIR)) $(ARGS)

test: build ## run the Rust tests, and the tests with boto3 and the AWS command line
	. .ci/env.sh; use_rocksdb_archive
	bash .ci/test.sh basic

test-integrations: build ## run the tests with a browser, other servers and further clients; needs micromamba
	. .ci/env.sh
	bash .ci/test.sh integrations

test-slow: ## run the slow checks one after another, which takes hours; PART="TARGET..." chooses some
	bash .ci/test-slow.sh $(PART)

slow-parts: # the parts as a JSON array, from which .github/workflows/test.yml makes its jobs
	printf '"%s"\n' $(PART) | paste -sd, | sed 's/.*/[&]/'

large: build ## run the tests with nine nodes under load, and others that take minutes of CPU time
	. .ci/env.sh; use_rocksdb_archive
	bash .ci/nextest.sh --profile large $(ARGS)

latency: release build ## check latencies and backpressure with strict limits; nothing else may run on the machine
	. .ci/env.sh; use_rocksdb_archive
	MERIDIAN_BIN="$$CARGO_TARGET_DIR/release/meridian" NODES_MAX=1 bash .ci/nextest.sh --profile latency $(ARGS)

# Every file of tests/clients that has slow tests or a full size runs in `full-size`, unless it is listed here.
FILES_OF_OTHER_PARTS = test_guest.py test_kubernetes.py test_soak.py test_spark.py test_vdisk_faults.py \
    test_vdisk_speed.py test_upgrade.py
full-size: release build ## run the tests that have a full size at that size; needs 20 GB of disk
	. .ci/env.sh; use_rocksdb_archive
	bash .ci/install-test.sh
	export MERIDIAN_BIN="$$CARGO_TARGET_DIR/release/meridian" MERIDIAN_TEST_FULL=1 MERIDIAN_SPACE_MIB=2048
	status=0
	NODES_MAX=1 bash .ci/nextest.sh --profile full-size $(ARGS) || status=1
	for file in $$(cd tests/clients; grep -lE 'mark\.slow|"FULL"' test_*.py | grep -vxF $(FILES_OF_OTHER_PARTS:%=-e %)); do
	    FULL=1 JOBS=1 bash .ci/clients.sh "$$MERIDIAN_BIN" -rPfEs -k "$$file" || status=1
	done
	exit "$$status"

spark: build ## write and read tables with Spark and Hadoop's S3A
	. .ci/env.sh; . .ci/skipped.sh; install_for_tests java:default-jre-headless
	FULL=1 JOBS=1 bash .ci/clients.sh "$$CARGO_TARGET_DIR/debug/meridian" -k test_spark

upgrade: build ## upgrade two sites from release 0.1.0 node by node under writers, and roll one node back
	. .ci/env.sh
	bash .ci/upgrade.sh "$$CARGO_TARGET_DIR/debug/meridian" $(ARGS)

plain-cargo: install console ## check `cargo test` and `cargo install` in a fresh clone of the last commit, without root
	bash .ci/plain-cargo.sh $(ARGS)

advisories: install ## check the dependencies against the database of security advisories
	. .ci/env.sh
	bash .ci/deny.sh advisories

fuzz: install ## run all fuzz targets for a minute: FUZZ_SECONDS=n, ARGS="TARGET..."
	bash .ci/fuzz.sh $(ARGS)

unit: install ## run the unit tests of one crate: CRATE=meridian-volume [ARGS=FILTER]
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	# Also selects `meridian` and its tests, so that the features of dependencies do not change and nothing is rebuilt.
	cargo test --locked -p meridian -p meridian-tests -p $(CRATE) --lib -- $(ARGS)

e2e: build ## run one file of tests/tests, against real processes: TEST=users or users::NAME
	. .ci/env.sh; use_rocksdb_archive
	bash .ci/nextest.sh --test end_to_end --ignore-default-filter --status-level pass \
	    -E 'test(/(^|::)$(if $(findstring ::,$(TEST)),$(TEST),$(TEST)::)/)' $(ARGS)

reference: build ## generate docs/reference/commands.md from the help texts of the program
	. .ci/env.sh
	python3 tests/clients/command_reference.py "$$CARGO_TARGET_DIR/debug/meridian"

schema: install ## record the schema of the stored and sent types in docs/formats/schema
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	MERIDIAN_RECORD_SCHEMA=1 cargo test --locked -q --workspace --test schema

docs: ## build the documentation site, with search, into DIR or the cache folder; needs mdbook or micromamba
	. .ci/env.sh
	export PATH="$$PATH:$$MERIDIAN_CACHE/stores/mdbook/bin"
	command -v mdbook >/dev/null ||
	    micromamba create -y -q -p "$$MERIDIAN_CACHE/stores/mdbook" --override-channels -c conda-forge mdbook
	python3 -B docs/build_site.py "$(or $(DIR),$$CARGO_TARGET_DIR/site)"

callgrind: install ## compare instruction counts of hot paths with .ci/callgrind.baseline; RECORD=1 replaces it
	bash .ci/callgrind.sh $(if $(RECORD),--record)

test-clients: build ## run tests of tests/clients: ARGS='-k NAME'; SUITE=basic installs less; FULL=1 adds slow tests
	. .ci/env.sh
	bash .ci/clients.sh "$$CARGO_TARGET_DIR/debug/meridian" $(ARGS)

check: lint check-rust check-types ## run the following three, as before each commit

lint: ## run ruff, mypy, ShellCheck and ESLint, and check the format of the console; compiles nothing
	bash .ci/lint.sh
	npm run --silent --prefix node/gateways/console check-format

check-rust: install console ## check the format of Rust, clippy warnings, licences and style rules
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	bash .ci/install.sh lints
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings
	# The program of `make dev`, which has no operator.
	cargo clippy --locked --workspace --bin meridian --no-default-features -- -D warnings
	bash .ci/deny.sh
	# These workspaces have lock files of their own. The same command without --locked updates them.
	for folder in tests/fuzz tests/kernel-benches; do
	    cargo update --quiet --workspace --locked --manifest-path "$$folder/Cargo.toml"
	done
	# Selects the whole workspace, so that the features of dependencies do not change and nothing is rebuilt.
	cargo test --locked -q --workspace --test tidy

check-types: install console ## check the console's sources with tsc, against the OpenAPI document of the program
	bash .ci/build.sh --bin meridian
	. .ci/env.sh
	bash .ci/console-types.sh "$$CARGO_TARGET_DIR/debug/meridian"

bench: release ## run `meridian bench` against a new cluster; writes bench.md and bench.json in the cache folder
	. .ci/env.sh
	"$$CARGO_TARGET_DIR/release/meridian" bench --self-hosted \
	    --workloads put,get,mixed,list,blob-put,blob-get,large-put,large-get \
	    --markdown "$$CARGO_TARGET_DIR/bench.md" --report "$$CARGO_TARGET_DIR/bench.json" $(ARGS)
	echo "wrote $$CARGO_TARGET_DIR/bench.md and bench.json"

bench-peers: dist-binary ## compare clusters of Meridian, Garage, SeaweedFS and MinIO in turns; takes 45 minutes
	. .ci/env.sh
	python3 -B tests/peers/bench.py "$$CARGO_TARGET_DIR/dist/meridian" "$(or $(DIR),$$CARGO_TARGET_DIR/peers)" $(ARGS)

bench-scale: release ## fill one node, and plot its costs against its size: OBJECTS=n [DIR=d]; continues where it ended
	. .ci/env.sh
	python3 -B tests/peers/scale.py "$$CARGO_TARGET_DIR/release/meridian" "$(or $(DIR),$$MERIDIAN_CACHE/scale)" \
	    $(OBJECTS) $(ARGS)

bench-kernels: install ## measure hot paths with Criterion and compare them with the last run
	. .ci/env.sh
	cd tests/kernel-benches
	CARGO_TARGET_DIR="$$CARGO_TARGET_DIR/benches" cargo bench --locked $(ARGS)

chaos: build ## run whole clusters in the simulation: SEEDS=n or SEED=k; ARGS=--help lists more
	. .ci/env.sh
	"$$CARGO_TARGET_DIR/debug/meridian-chaos" $(if $(SEED),--seed $(SEED),--seeds $(SEEDS) --shrink-seconds 300) $(ARGS)

chaos-long: install console ## like chaos, with an optimised build of its own, for hundreds of seeds: SEEDS=n
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	cargo build --locked --profile chaos --workspace --bin meridian-chaos
	"$$CARGO_TARGET_DIR/chaos/meridian-chaos" $(if $(SEED),--seed $(SEED),--seeds $(SEEDS) --shrink-seconds 300) $(ARGS)

chaos-scenarios: build ## run the long scenarios of the simulation, which `make test` leaves out
	. .ci/env.sh
	"$$CARGO_TARGET_DIR/debug/meridian-chaos" --scenarios --length=long --keep-going $(ARGS)

chaos-large: build ## run the simulation with datacenters in which a node follows only its neighbours
	. .ci/env.sh
	"$$CARGO_TARGET_DIR/debug/meridian-chaos" --shape 2x11 --seeds 3

chaos-planted: build ## check that the scenarios catch their planted bugs
	. .ci/env.sh
	"$$CARGO_TARGET_DIR/debug/meridian-chaos" --scenarios --planted --keep-going

chaos-processes: build ## run the same clients, faults and checkers against real processes, as root: MINUTES=n or SEED=k
	. .ci/env.sh
	bash .ci/install-test.sh
	"$$CARGO_TARGET_DIR/debug/meridian-chaos" --processes "$$CARGO_TARGET_DIR/debug/meridian" \
	    $(if $(SEED),--seed $(SEED),--minutes $(MINUTES)) --report "$$CARGO_TARGET_DIR/chaos-report.txt" $(ARGS)
	echo "wrote $$CARGO_TARGET_DIR/chaos-report.txt"

chaos-coverage: install ## show which lines of the node the scenarios and some seeds run: SEEDS=n
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	bash .ci/coverage.sh $(SEEDS)

chaos-cores: SEEDS = 500
chaos-cores: install ## run the models of the pure cores, and test the repair planner: SEEDS=n [SEED=k]
	. .ci/env.sh; build_rocksdb_archive; use_rocksdb_archive
	# Selects the whole workspace, so that the features of dependencies do not change and nothing is rebuilt.
	SEEDS=$(SEEDS) $(if $(SEED),SEED=$(SEED)) \
	    cargo test --locked --workspace --test models -- --nocapture
	# Unlike `cargo test`, nextest fails if the filter matches no test.
	[ -n "$(SEED)" ] || PROPTEST_CASES=100000 bash .ci/nextest.sh -E 'package(meridian-topology) & test(repair::)'

dist: dist-binary ## make the packages of a release: .deb, tarball, debug symbols, bill of materials, checksums
	. .ci/env.sh
	bash compose/packages/build.sh "$$CARGO_TARGET_DIR/dist/meridian" "$(or $(DIR),$$CARGO_TARGET_DIR/packages)"

dist-image: dist-binary ## build the container image `meridian` from the binary of `make dist`
	. .ci/env.sh
	bash compose/image.sh "$$CARGO_TARGET_DIR/dist/meridian"

dist-test: build ## install the Debian package in a clean container, store an object over TLS, and purge it
	. .ci/env.sh
	bash compose/packages/test.sh "$$CARGO_TARGET_DIR/debug/meridian"

helm-test: build ## check the Helm chart with helm, with a real Kubernetes API server, and its scripts with real nodes
	. .ci/env.sh
	bash compose/helm/test.sh "$$CARGO_TARGET_DIR/debug/meridian"

operator-test: build ## test the Kubernetes operator with a real API server and the roles of the Helm chart
	. .ci/env.sh; . .ci/skipped.sh; . compose/helm/tools.sh; use_kubernetes operator
	FULL=1 JOBS=1 bash .ci/clients.sh "$$CARGO_TARGET_DIR/debug/meridian" -k test_kubernetes.py $(ARGS)

openstack-test: build ## test the Cinder driver with the real cinder and os-brick packages; needs root
	. .ci/env.sh
	bash compose/openstack/test.sh "$$CARGO_TARGET_DIR/debug/meridian" $(ARGS)

vdisk-test: build ## test virtual disks and NFS in a Linux guest, and disks under 100 faults; needs root
	. .ci/env.sh
	FULL=1 JOBS=1 bash .ci/clients.sh "$$CARGO_TARGET_DIR/debug/meridian" -k 'test_guest.py or test_vdisk_faults' $(ARGS)

vdisk-speed: release ## compare virtual disks with qemu-nbd, and NFS with nfs-ganesha; needs root; NODES=n
	. .ci/env.sh; . .ci/skipped.sh; install_for_tests ganesha.nfsd:nfs-ganesha-vfs
	FULL=1 JOBS=1 bash .ci/clients.sh "$$CARGO_TARGET_DIR/release/meridian" -rPfEs -k test_vdisk_speed $(ARGS)

soak: MINUTES = 90
soak: release ## run two sites under load and faults, and plot their memory, files, disks and latency: MINUTES=n [DIR=d]
	. .ci/env.sh
	export MINUTES=$(MINUTES) DIR="$(or $(DIR),$$MERIDIAN_CACHE/soak)"
	echo "the plot will be in $$DIR/soak.svg"
	FULL=1 JOBS=1 bash .ci/clients.sh "$$CARGO_TARGET_DIR/release/meridian" -rPfEs -k test_soak $(ARGS)

compose-image: build ## build the container image `meridian` from the binary of `make build`
	. .ci/env.sh
	bash compose/image.sh "$$CARGO_TARGET_DIR/debug/meridian"

compose-test: build ## run and check the tour of compose/README.md in containers
	. .ci/env.sh
	bash compose/test.sh "$$CARGO_TARGET_DIR/debug/meridian"

.PHONY: console docs soak vdisk-test vdisk-speed test-integrations slow-parts lint check-rust check-types upgrade schema plain-cargo
.PHONY: chaos-scenarios
.PHONY: help install build release dist-binary dev test test-slow large latency full-size advisories fuzz unit e2e \
    operator-test openstack-test \
    reference test-clients check callgrind bench bench-kernels chaos dist dist-image dist-test helm-test compose-image \
    compose-test chaos-long chaos-planted chaos-processes chaos-coverage chaos-cores chaos-large bench-peers bench-scale spark
