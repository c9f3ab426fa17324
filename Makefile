# One command per intent. Everything here works on a fresh Debian 12 with Rust.
# `make help` lists the targets that are marked with ##, and `make help-all` also those with ###.

CARGO ?= cargo
TARGET := $(or $(shell CARGO=$(CARGO) tests/scripts/target.sh 2>/dev/null),$(CURDIR)/target)
# Where tests find Weft's programs, and benchmarks those of others.
export WEFT_BIN_DIR := $(TARGET)/debug
export WEFT_BENCH_DIR := $(TARGET)/bench
# Tests and demos create network namespaces. WEFT_SUDO=no keeps them from using sudo for that.
export WEFT_SUDO ?= yes
# Each target selects its own tests, so Cargo's runner must not leave out the slow ones.
export WEFT_SLOW := yes
# Demos and tests share one build, because `--workspace` enables the same features in all of them.
# `faults` lets a test kill the CNI plugin at a step of its choice.
PLAIN := --workspace --features weft-cni/faults
# From the second tier on, gigabytes pass through routers, and simulations run for minutes.
TESTED := $(PLAIN) --config $(CURDIR)/.cargo/optimised.toml
# The router for tests of speed and memory.
OPTIMISED := $(or $(WEFT_BIN),$(TARGET)/release/weft)
CARGO_TEST := MAKEFLAGS= RUST_LIB_BACKTRACE=0 $(CARGO) test --no-fail-fast
RUN_TESTS := $(CARGO_TEST) $(TESTED)
PROGRESS := tests/scripts/progress.sh
IN_PARALLEL := --no-print-directory --keep-going --jobs=2 --output-sync
# Tests on real hosts mostly wait, so more of them run at once than there are CPUs.
THREADS ?= 10
# The first seed of the generated tests after the second tier. Every run has new ones.
SEED := $(or $(SEED),$(shell date +%s))

# The names of the test binaries of the crates in these directories.
tests_in = $(basename $(notdir $(patsubst %/main.rs,%, \
  $(wildcard $(1:=tests/*.rs) $(1:=tests/*/main.rs)))))
PRODUCT := $(filter-out tests/%,$(dir $(wildcard */Cargo.toml */*/Cargo.toml)))
ALL_SUITES := $(shell sed -n 's/^  { name = "\([a-z0-9_]*\)", path = .*/\1/p' tests/Cargo.toml)
# These have targets of their own.
SUITES := $(filter-out lints podman soak upgrade,$(ALL_SUITES))
# The test binaries of `make test`, and those that `make test-all` adds: first the ones that mostly
# wait, then the CPU-bound ones.
QUICK_ON_HOSTS := smoke $(call tests_in,$(PRODUCT))
SLOW_ON_HOSTS := chaos cni e2e edge fault networks
SLOW_OTHERS := $(filter-out $(QUICK_ON_HOSTS) $(SLOW_ON_HOSTS),$(SUITES))
SLOW_UNITS := $(shell grep '^[a-z]' tests/scripts/slow.txt)
ALL_TESTS := --lib --bins $(addprefix --test=,$(sort $(QUICK_ON_HOSTS) $(SUITES)))

.PHONY: $(shell sed -n 's/^\([a-z0-9-]*\):.*/\1/p' Makefile)

# Prints each target whose description, in the lines above it, has this mark.
described_by = awk -F: 'sub(/^$(1) /, " ") { text = text $$0; next } \
  text { print $$1 "\t" substr(text, 2); text = "" }' Makefile

help:
	@$(call described_by,##) | expand -t 16
	@printf '\nmake help-all lists every target. CONTRIBUTING.md explains the test tiers.\n'

help-all:
	@$(call described_by,###?) | expand -t 20

## the README's story, on three hosts on this machine
demo: setup-demo demos
	@tests/scripts/as-root.sh "$(TARGET)/debug/hosts"

## those hosts, left running, with a shell on each and a live map
playground: setup-demo demos
	@tests/scripts/as-root.sh --keep-network "$(TARGET)/debug/playground"

## two data centres on this machine, joined by gateways through NAT
demo-sites: setup-demo-sites demos
	@tests/scripts/as-root.sh "$(TARGET)/debug/datacenters"

demos:
	@$(PROGRESS) "Compiling, which takes a few minutes the first time" \
	  $(CARGO) build $(PLAIN) --bin weft --bin hosts --bin playground --bin datacenters

## development binaries in target/debug: quick to build, not for installing or measuring
build: setup
	$(CARGO) build --workspace --bin weft --bin weft-net --bin weft-docker --bin weft-connectivity

## optimised binaries in target/release
build-release: setup
	$(CARGO) build --release -p weft-cli -p weft-cni -p weft-docker -p weft-connectivity --bins

# weft-bench, weft-cni and weft-docker have no library to test. Naming them gives dependencies the
# features that they have in the whole workspace, so none is compiled again.
UNIT := $(if $(CRATE),-p $(CRATE) -p weft-bench -p weft-cni -p weft-docker \
  --lib,$(PLAIN) --lib --bins)
## unit and property tests; CRATE=weft-ipam for one library, ONLY=ring for some of its tests
unit: setup
	CARGO_INCREMENTAL=1 $(CARGO) test $(UNIT) --no-fail-fast -- --quiet $(ONLY)

## tier 1, minutes: unit tests, and each main feature on real hosts
test: setup-test
	@$(PROGRESS) "Compiling, which takes a few minutes the first time" \
	  $(CARGO) build $(PLAIN) --bin weft --bin weft-net
	@$(PROGRESS) "Compiling the tests" \
	  $(CARGO) test $(PLAIN) --no-run --lib --bins $(addprefix --test=,$(QUICK_ON_HOSTS))
	@$(CARGO) build --quiet $(PLAIN) --example counter
	@tests/scripts/total.sh "$(TARGET)" $(MAKE) $(IN_PARALLEL) quick-others quick-on-hosts

## tier 2, before a merge: also every real-host test and the long simulations
test-all: setup-test-all test
	@$(MAKE) --no-print-directory tested
	@$(MAKE) $(IN_PARALLEL) slow-on-hosts slow-others

# Tier 1 loads the machine, so wall-clock limits stay off at night too.
### for root: `make test`; then, as an ordinary user, the start of a demo and `make test` again
test-without-root: export WEFT_TIMED :=
test-without-root: setup-demo test demos
	@tests/scripts/demo-elsewhere.sh "$(TARGET)/debug"
	@WEFT_RUN_ALL= tests/scripts/without-root.sh $(MAKE) --no-print-directory test

NIGHTLY := test-timed e2e-internet e2e-chaos e2e-networks e2e-networks-kernel e2e-underlays \
  e2e-policies e2e-soak sim-worlds sim-membership fuzz fuzz-tenant bench-instructions bench-scale \
  check-features e2e-kernel e2e-package e2e-units e2e-upgrade e2e-podman e2e-names e2e-docker-13 \
  e2e-used-hosts e2e-admission e2e-kubernetes-all e2e-rollout e2e-conformance test-without-root \
  e2e-edge e2e-cache-kernels-all
## tier 3, hours: wall-clock limits, instruction counts, fuzzing, upgrades, other kernels, all
## Kubernetes modes
test-nightly: export WEFT_DUMP ?= $(abspath $(TARGET))/dump
test-nightly:
	@WEFT_TIMED=1 WEFT_RUN_ALL=1 $(MAKE) --no-print-directory --keep-going $(or $(PARTS),$(NIGHTLY))

# STAGES="upgrade rollout": only these.
## before a release, two hours: builds the x86-64 artifacts, and tests them
test-release:
	@tests/release/gate.sh

SCRIPTS = $$(git ls-files '*.sh') .ci/run packages/postinst packages/postrm packages/prerm \
  tests/kernels/init tests/stand-ins/*
## format, lints, documentation, licences and bans
check: setup-check
	$(CARGO) fmt --all --check
	shellcheck --severity=warning $(SCRIPTS)
	$(CARGO) deny --log-level error check bans licenses sources
	$(CARGO) clippy --quiet --workspace --all-targets -- -D warnings
	$(CARGO) clippy --quiet --workspace --test '*' -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --quiet --workspace --document-private-items --no-deps
	$(CARGO) test --quiet $(PLAIN) --test=lints
	$(call reference_in,$(TARGET)/reference)
	@diff -ru docs/reference $(TARGET)/reference || \
	  { echo 'docs/reference is stale: run `make reference`'; exit 1; }

# The tests need the same build, and reuse it.
reference_in = $(CARGO) build --quiet $(PLAIN) \
  --bin weft --bin weft-docker --bin weft-kube --bin weft-connectivity && rm -rf $(1) && \
  docs/reference.sh $(TARGET)/debug $(1)

### compiles the flow cache's eBPF programs into fastpath/cache/programs.o
ebpf: setup
	@fastpath/cache/programs/build.sh

### fails if that file differs from its source
check-ebpf: setup-check
	@fastpath/cache/programs/build.sh --check

### regenerates docs/reference from the source
reference: setup
	$(call reference_in,docs/reference)

## the guides and the reference as a searchable site, in target/site
docs:
	@tests/scripts/setup.sh docs
	docs/build.sh $(TARGET)/site

### takes the README's screenshot of `weft map` again; needs root and Chromium
picture: build-release
	docs/map.sh $(TARGET)/release/weft $(CURDIR)/docs/map.png

## static binaries for hosts of this architecture, as one archive in target/dist
archive: setup-package
	@ONLY_ARCHIVE=1 packages/release.sh $(or $(ARCHS),$$(uname -m))

## the Debian package, in target/packages
packages: setup-package build-release
	@packages/build.sh

# Each tier has two halves that run in parallel.
quick-others:
	$(CARGO_TEST) $(PLAIN) --lib --bins -- --test-threads=4 $(SLOW_UNITS:%=--skip=%)

# These routers are not optimised. More of them than this starve each other on two CPUs.
quick-on-hosts:
	$(CARGO_TEST) $(PLAIN) $(addprefix --test=,$(QUICK_ON_HOSTS)) -- --test-threads=4

slow-on-hosts:
	$(RUN_TESTS) $(addprefix --test=,$(SLOW_ON_HOSTS)) -- --quiet --test-threads=$(THREADS)

# CI runs the second tier in these parts. SUITE=cni: which suite.
slow-suite:
	$(RUN_TESTS) --test=$(SUITE) -- --quiet --test-threads=$(THREADS) $(ONLY)

# SHARD=3/8: every eighth test of e2e from the third, without those that need the CPUs alone.
slow-shard:
	$(RUN_TESTS) --test=e2e -- --quiet --test-threads=$(THREADS) \
	  $$($(RUN_TESTS) --quiet --test=e2e -- --list --skip=alone:: | sed -n 's/: test$$//p' | \
	    split --number=r/$(SHARD))

# One thread, so that the simulations do not starve the real hosts.
slow-others:
	RAYON_NUM_THREADS=1 $(RUN_TESTS) $(addprefix --test=,$(SLOW_OTHERS)) -- \
	  --quiet --test-threads=1 --skip=at_scale_
	$(CARGO_TEST) $(PLAIN) --lib -- --quiet --test-threads=1 $(SLOW_UNITS)
	$(CARGO_TEST) $(PLAIN) --doc -- --quiet

tested: setup-test-all
	$(CARGO) build $(TESTED) \
	  --bin weft --bin weft-net --bin weft-kube --bin weft-docker --bin weft-connectivity
	$(CARGO) test $(TESTED) --no-run $(addprefix --test=,$(SUITES))
	@PROGRAMS=$(TARGET)/debug examples/daemonset/build.sh

### every test, one at a time, with wall-clock limits enforced; needs an idle machine
test-timed: tested
	$(CARGO) build $(TESTED) --example counter
	WEFT_TIMED=1 $(RUN_TESTS) $(ALL_TESTS) -- --test-threads=1 --show-output $(ONLY)

### the container image of the DaemonSet, and its SBOM: target/image/weft.tar and weft.cdx.json
image: setup-package
	@examples/daemonset/build.sh

# ARCHS=x86_64: only for this architecture.
### archives, packages and images for x86-64 and ARM64, in target/dist; docs/testing.md
release: setup-package
	@packages/release.sh $(ARCHS)

### rebuilds the release in another directory, and compares the two
reproducible: release
	@tests/release/reproducible.sh $(ARCHS)

### the archive on Debian 12 and 13 and on busybox, and the README's quick starts under systemd
e2e-archive: release setup-release
	@tests/release/archive.sh

### two hosts in an emulated ARM64 machine
e2e-arm64: release setup-release
	@tests/release/arm64-hosts.sh

### unit tests on an emulated ARM64 CPU
unit-arm64: setup-package
	@tests/release/arm64-unit.sh

# ONLY=datapath: the tests with this in their names. THREADS=1: one after the other.
### end-to-end tests on real hosts: network namespaces joined by a real underlay
e2e: tested
	$(RUN_TESTS) $(addprefix --test=,smoke $(SLOW_ON_HOSTS)) -- --test-threads=$(THREADS) $(ONLY)

### three sites for an hour on a WAN with random faults
e2e-internet: tested
	WEFT_IN_FULL=1 WEFT_SEED=$(SEED) RUST_LIB_BACKTRACE=0 \
	  $(CARGO) test $(TESTED) --test e2e -- --nocapture ::lasting_

# MINUTES=0: only one seed.
### real routers under random faults and an operator's tasks, one seed after the other for an hour
e2e-chaos: tested
	WEFT_SEED=$(SEED) WEFT_SECONDS=60 WEFT_TASKS=12 \
	  WEFT_MINUTES=$(or $(MINUTES),60) \
	  $(RUN_TESTS) --test=chaos -- --nocapture --test-threads=2 _random_

# SEEDS=1: how many. SCENARIO=FILE: a printed scenario instead.
NETWORKS = WEFT_SEED=$(SEED) $(if $(SCENARIO),WEFT_SCENARIO=$(abspath $(SCENARIO)))
NETWORKS_TEST = $(if $(SCENARIO),recorded_,generated_)
### 200 generated networks, whose real packets must keep five laws; tests/README.md
e2e-networks: tested
	$(NETWORKS) WEFT_SEEDS=$(or $(SEEDS),200) \
	  $(RUN_TESTS) --test=networks -- --nocapture $(NETWORKS_TEST)

# DEBIAN=13: the kernel of that release.
### 20 of them on Linux 6.1, in a virtual machine
e2e-networks-kernel: tested
	@tests/scripts/setup.sh kernels
	$(NETWORKS) WEFT_SEEDS=$(or $(SEEDS),20) $(RUN_TESTS) \
	  --config 'target.$(HOST).runner = ["$(CURDIR)/tests/kernels/run.sh", "$(or $(DEBIAN),12)"]' \
	  --test=networks -- --nocapture $(NETWORKS_TEST)

# SEEDS=1: how many.
### 40 generated stories of an office and its rented servers; tests/README.md
e2e-edge: tested
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),40) \
	  $(RUN_TESTS) --test=edge -- --nocapture generated_

# SEEDS=1: how many.
### 50 generated hosts that are in use, before and after Weft; tests/README.md
e2e-used-hosts: tested
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),50) RAYON_NUM_THREADS=4 \
	  $(RUN_TESTS) --test=e2e -- --nocapture used_host::

# SEEDS=5: this many real ones, and ten times as many simulated ones.
### NAT, second networks and VPNs: 500 simulated underlays and histories, and 50 real underlays
e2e-underlays: tested
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),50)0 \
	  $(CARGO_TEST) $(PLAIN) --lib -- --nocapture sim::tests::underlays
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),50) RAYON_NUM_THREADS=6 \
	  $(RUN_TESTS) --test=e2e -- underlays

# SEEDS=100: this many on real containers, and ten times as many on a model of the kernel.
### 1,000 random sets of policies, against an independent model
e2e-policies: tested
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),1000)0 $(RUN_TESTS) --test=policies
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),1000) \
	  $(RUN_TESTS) --test=e2e -- in_every_situation policy_changes::

# The netlink faults come from LD_PRELOAD, which the static binary of a release ignores.
### one new schedule of WAN faults, and one of failing netlink calls
e2e-faults: tested
	WEFT_SEED=$(SEED) $(RUN_TESTS) --test=e2e -- sites::chaos::
	unset WEFT_BIN && WEFT_SEED=$(SEED) $(RUN_TESTS) --test=fault -- netlink_calls_fail

# MINUTES=60: how long.
### five routers for an hour under churn; memory, descriptors, state and kernel objects must stay
### flat
e2e-soak: build-release setup-test
	WEFT_BIN=$(OPTIMISED) WEFT_MINUTES=$(or $(MINUTES),60) WEFT_SEED=$(SEED) \
	  $(RUN_TESTS) --test=soak -- --nocapture

baseline: setup
	@tests/upgrade/baseline.sh

# WEFT_BASELINE=v0.2.0: another commit than that of tests/upgrade/baseline.
### three hosts are upgraded from the baseline and rolled back, under traffic; docs/protocol.md
e2e-upgrade: setup-test
	$(CARGO) build $(TESTED) --bin weft --bin weft-net --bin weft-docker --test upgrade
	baseline=$$(tests/upgrade/baseline.sh) && \
	  WEFT_BASELINE_BIN=$$baseline/bin $(RUN_TESTS) --test=upgrade -- --test-threads=1 $(ONLY)

# A runner for this triple takes precedence over that of .cargo/config.toml. It must follow the
# subcommand: there, the `--config` of TESTED makes Cargo ignore any before it.
HOST = $(shell rustc --print host-tuple)
with_debian_13 = --config 'target.$(HOST).runner = ["$(CURDIR)/tests/scripts/as-root.sh", \
  "$(CURDIR)/tests/scripts/with-debian-13.sh", "$(1)"]'
### Debian 13's Podman on two hosts, from `weft init` to `weft uninstall`
e2e-podman: tested
	$(RUN_TESTS) $(call with_debian_13,podman crun aardvark-dns) --test=podman

# SEEDS=1: how many.
### 100 random sets of containers, on Docker's bridge driver and on Weft
e2e-names: tested
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),100) \
	  $(RUN_TESTS) --test=e2e -- docker::networks::generated

### the tests of policies, names, restarts and saved rules, on the Docker and nft of Debian 13
e2e-docker-13: tested
	$(RUN_TESTS) $(call with_debian_13,docker.io docker-cli nftables) --test=e2e -- \
	  --test-threads=1 policy_docker docker::networks docker::restarts saved_rules

# DEBIAN=12: only this release. QUICK=1: only the part that CI runs.
### the important tests of real hosts on the kernels of Debian 12 and 13, in a virtual machine
e2e-kernel: tested
	@tests/scripts/setup.sh kernels
	@tests/kernels/e2e.sh $(DEBIAN)

### the flow cache under a router, on the kernels of Debian 12 and 13 with their mitigations
e2e-cache-kernels: tested
	@tests/scripts/setup.sh kernels
	@HARDENED=1 MARKS=cache tests/kernels/e2e.sh $(DEBIAN)

# SEEDS=30: this many seeds of each generated test.
### all tests of the flow cache, on those kernels and on their backports
e2e-cache-kernels-all: tested
	@tests/scripts/setup.sh kernels
	@HARDENED=1 MARKS="cache cache-nightly" WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),1) \
	  tests/kernels/e2e.sh $(or $(DEBIAN),12 12-backports 13 13-backports)

# BEFORE=weft.deb: upgrades from this package, and not from that of the baseline.
### the Debian package, the archive and a rebooting gateway, on a fresh Debian in a virtual machine
e2e-package: tested
	@tests/package/debian.sh $(BEFORE)
	@tests/package/archive.sh
	@tests/package/gateway.sh

### the package under systemd: an upgrade from the baseline, a rollback, and the order of a boot
e2e-units: tested setup-package setup-release
	@tests/package/units.sh $(ONLY)

# MODES="k3s helm": only these. Needs micromamba, which installs Kubernetes into
# ~/.cache/weft-kubernetes (WEFT_KUBERNETES).
### the DaemonSet on real clusters; docs/testing.md
e2e-kubernetes: tested
	@tests/kubernetes/install.sh $(MODES)
	@tests/kubernetes/e2e.sh $(MODES)

ALL_MODES := encrypted clear native dual k3s rke2 microk8s ipvs helm helm-upgrade rollout flannel \
  weave overlap membership operations two-clusters crowd neighbours readme
BASELINE_IMAGE := $(TARGET)/image/baseline.tar
### the same in every mode, with a rollback to the baseline and an upgrade from it
e2e-kubernetes-all: tested
	@tests/upgrade/baseline-files.sh examples/daemonset/build.sh $(BASELINE_IMAGE)
	@cp "$$(tests/upgrade/baseline.sh)/source/examples/daemonset/weft.yaml" \
	  $(BASELINE_IMAGE:.tar=.yaml)
	@BEFORE=$(or $(BEFORE),$(BASELINE_IMAGE)) $(MAKE) --no-print-directory e2e-kubernetes \
	  MODES="$(ALL_MODES)"

RELEASE_IMAGE := $(abspath $(TARGET))/image/release.tar
### what rollouts and crashes cost a pod, with a release image; needs an idle machine
e2e-rollout: setup-package build
	@examples/daemonset/build.sh $(RELEASE_IMAGE)
	@tests/kubernetes/install.sh
	@WEFT_TIMED=1 WEFT_IMAGE=$(RELEASE_IMAGE) tests/kubernetes/e2e.sh rollout helm

# CASES=Cyclonus/^1: only these. Needs Go 1.27, or micromamba installs it.
### upstream's suites for NetworkPolicy and ClusterNetworkPolicy on a real cluster
e2e-conformance:
	@$(MAKE) --no-print-directory e2e-kubernetes MODES=upstream

# Needs etcd, kube-apiserver and kubectl in the PATH, or micromamba, which installs them into the
# target directory.
### what the token of weft-kube may change, on a real API server
e2e-admission: tested
	@tests/kubernetes/admission.sh $(TARGET)

# The binaries under test are fully optimised. The benchmark driver is built like the tests.
MEASURED := WEFT_BIN=$(TARGET)/release/weft WEFT_NET_BIN=$(TARGET)/release/weft-net
measured: build-release
	@tests/scripts/setup.sh bench
	$(CARGO) build --quiet $(TESTED) --bin bench

# ONLY=sleeve,cni: some rows. ROUNDS=12: how many samples of each. NEBULA=DIR: other binaries than
# Debian's.
### applications, streams and commands, against kernel VXLAN and Nebula; docs/performance.md
bench: measured
	@tests/bench/peers.sh $(TARGET)/bench
	@tests/scripts/as-root.sh env $(MEASURED) $(TARGET)/debug/bench clock only=$(ONLY) rounds=$(ROUNDS)

# ONLY=sleeve,native: some rows. WRITE=1: records the counts in tests/bench/instructions.txt.
### the same as instruction counts, in a virtual machine; fails if a round trip grows by over 3 %
bench-instructions: measured
	@tests/scripts/setup.sh kernels
	@$(if $(findstring wireguard-go,$(or $(ONLY),wireguard-go)),tests/bench/peers.sh $(TARGET)/bench)
	@$(MEASURED) $(TARGET)/debug/bench instructions only=$(ONLY) rounds=$(ROUNDS) write=$(WRITE)

# MBITS=100: the speed of the link. ONLY=100/0.2/16: the row of 100 ms, 0.2 % and 16 streams;
# ONLY=fifo: slow links. ROUNDS=3.
### lossy, high-latency links, against wireguard-go and the bare path
bench-internet: measured
	@tests/bench/peers.sh $(TARGET)/bench
	@tests/scripts/as-root.sh env $(MEASURED) $(TARGET)/debug/bench internet \
	  mbits=$(MBITS) only=$(ONLY) rounds=$(ROUNDS)

# HOSTS=10,300,1000: how many scripted hosts. CONTAINERS=100: on each. POLICIES=100.
# MODE=plain,kubernetes: the kinds of cluster. SECONDS=30: the length of `churn` and `latency`.
# ONLY=change,backend,start,sparse,rest,churn,latency,restart,failover,dead: some parts.
# WRITE=1: records the figures. PROGRAMS=DIR: another weft and weft-kube. PLOT=FILE: where the plot
# goes, instead of target/scalability.svg.
### the cost of a full and busy cluster; fails on a regression; docs/performance.md
bench-scale: setup-test $(if $(PROGRAMS),,build-release)
	$(if $(PROGRAMS),,$(CARGO) build --release -p weft-kube)
	@ulimit -n $$(ulimit -Hn) && $(RUN_TESTS) \
	  --config 'target.$(HOST).runner = "$(CURDIR)/tests/scripts/as-root.sh"' \
	  --quiet --bench cluster -- \
	  programs=$(abspath $(or $(PROGRAMS),$(TARGET)/release)) \
	  plot=$(abspath $(or $(PLOT),$(TARGET)/scalability.svg)) \
	  hosts=$(HOSTS) containers=$(CONTAINERS) policies=$(POLICIES) mode=$(MODE) only=$(ONLY) \
	  seconds=$(SECONDS) write=$(WRITE)

# SIZES="100 1000": how many peers; 1,000 take a quarter of an hour.
### how a mesh behaves as it grows, in virtual time; docs/performance.md
sim:
	$(CARGO) run --quiet --release -p weft-scale -- $(or $(SIZES),100 200)

# SEEDS=10: how many of each kind. The thin line among 20 sites takes at most three.
### whole clusters in virtual time: 100 of each kind under random faults, and the largest ones
sim-worlds: setup
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),100) $(RUN_TESTS) --test=sim_world

# SEEDS=10 JOINS=1000 FLEET=600: a shorter run.
### 1,000 histories with a hostile member, 10,000 joins and removals, and a fleet of 20,000
sim-membership: setup
	WEFT_SEED=$(SEED) WEFT_SEEDS=$(or $(SEEDS),1000) \
	  WEFT_JOINS=$(or $(JOINS),10000) WEFT_FLEET=$(or $(FLEET),20000) \
	  $(CARGO_TEST) $(PLAIN) --lib -- --nocapture sim::tests::membership

# SECONDS=300: how long for each target. TARGETS="node allocator": only these.
### coverage-guided fuzzing of every decoder and of a whole node
fuzz: setup-fuzz
	@tests/fuzz/run.sh $(or $(SECONDS),300) $(TARGETS)

# SECONDS=3600: how long.
### a hostile tenant sends real routers policies, services, names and ports of any size
fuzz-tenant: build-release tested
	WEFT_BIN=$(OPTIMISED) WEFT_SECONDS=$(or $(SECONDS),3600) WEFT_SEED=$(SEED) \
	  RUST_LIB_BACKTRACE=0 \
	  $(CARGO) test $(TESTED) --test tenant -- --nocapture

### the crates that a release builds alone, where no other crate enables the features that they need
check-features: setup
	$(CARGO) check --quiet -p weft-kube
	$(CARGO) check --quiet -p weft-cni
	$(CARGO) check --quiet -p weft-connectivity

### the GitHub workflows; needs actionlint or micromamba
check-workflows:
	@tests/scripts/setup.sh workflows
	actionlint

### known vulnerabilities; needs the network
audit: setup-check
	$(CARGO) deny check advisories

setup: setup-build

setup-%:
	@tests/scripts/setup.sh $*
