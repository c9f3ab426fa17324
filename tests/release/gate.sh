#!/bin/bash
# gate.sh: builds the x86-64 release once, tests those files, and ends with a table. Each stage is a
# target of the Makefile, and has its output in target/gate/STAGE.log. A generated network that
# fails leaves its kernel state and its logs in target/gate/dump.
#   SEED=7                    the first seed of each generator; by default, every run has new ones
#   STAGES="upgrade rollout"  only these tests
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/gate
commit=$(git describe --always --dirty)
export SEED=${SEED:-$(date +%s)} WEFT_RUN_ALL=1 WEFT_DUMP=$work/dump

row() { printf '%-12s %-7s %7s  %s\n' "$@"; }

run() { # STAGE MAKE-ARGUMENT...
  local start=$SECONDS result=ok
  make --no-print-directory "${built[@]/#/--assume-old=}" "${@:2}" &>"$work/$1.log" </dev/null ||
    result=FAILED
  row "$1" $result $((SECONDS - start)) "${*:2}" >>"$work/table"
  echo "$1: $result"
  [ $result = ok ]
}

# A failed test does not stop the others.
stage() { # STAGE MAKE-ARGUMENT...
  [[ " ${STAGES:-$1} " == *" $1 "* ]] || return 0
  run "$@" || tail -n 30 "$work/$1.log"
}

# Points every test at the files of the release.
select_release() {
  WEFT_ARCHIVE=$(echo "$target"/dist/weft-*-x86_64.tar.gz)
  WEFT_PACKAGE=$(echo "$target"/dist/weft_*_amd64.deb)
  export WEFT_ARCHIVE WEFT_PACKAGE WEFT_BIN=$work/archive/weft WEFT_IMAGE=$work/image.tar
  unset WEFT_NET_BIN WEFT_DOCKER_BIN
  mkdir "$work/archive"
  tar -xzf "$WEFT_ARCHIVE" -C "$work/archive" --strip-components=1
  gunzip <"$target"/dist/weft-image-*-x86_64.tgz >"$WEFT_IMAGE"
}

report() {
  echo
  row STAGE RESULT SECONDS "MAKE TARGET"
  cat "$work/table"
  echo "Commit $commit, seed $SEED, $((SECONDS / 60)) minutes. The logs are in ${work#"$PWD"/}."
}

for name in ${STAGES:-}; do
  grep -q "^ *stage $name " tests/release/gate.sh ||
    { echo "gate.sh: there is no stage $name; tests/release/gate.sh lists them" >&2 && exit 2; }
done
rm -rf "$work" && mkdir -p "$work"
trap report EXIT

built=()
run artifacts release ARCHS=x86_64
run harness tested baseline setup-release
built=(release tested build-release)
select_release

# Each of these uses at most one CPU, so they run beside the others, which often wait.
{
  export RAYON_NUM_THREADS=1 RUST_TEST_THREADS=1
  stage package e2e-package
  stage units e2e-units
  stage upgrade e2e-upgrade
  stage worlds sim-worlds SEEDS=8
  stage membership sim-membership SEEDS=8 JOINS=1000 FLEET=600
} &

stage quick-start e2e-archive
stage install e2e-kubernetes MODES="readme helm helm-upgrade"
stage migration e2e-kubernetes MODES="flannel weave"
stage rollout e2e-kubernetes MODES=rollout

stage networks e2e-networks SEEDS=24
stage edge e2e-edge SEEDS=8
stage used-hosts e2e-used-hosts SEEDS=12
stage underlays e2e-underlays SEEDS=6
stage policies e2e-policies SEEDS=100
stage names e2e-names SEEDS=5
stage chaos e2e-chaos MINUTES=0
stage faults e2e-faults
stage tenant fuzz-tenant SECONDS=30
wait

! grep -q FAILED "$work/table"
