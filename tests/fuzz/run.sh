#!/bin/sh
# run.sh SECONDS [TARGET...]: fuzzes each target (by default all) for SECONDS, and stops at the
# first finding. New inputs go into the build directory, not into the committed corpora. SEED=1
# makes the run repeatable.
#
# libFuzzer needs coverage instrumentation. Its flags are stable, so neither a nightly toolchain nor
# cargo-fuzz is needed. That rules out sanitizers, but there is hardly any unsafe code for them to
# check.
set -eu
seconds=$1
shift
cd "$(dirname "$0")"
target=${CARGO_TARGET_DIR:-$PWD/../../target}/fuzz
host=$(rustc -vV | sed -n 's/^host: //p')
coverage="-Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4
  -Cllvm-args=-sanitizer-coverage-inline-8bit-counters
  -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares"
# With --target the flags do not apply to build scripts and proc macros.
RUSTFLAGS="--cfg fuzzing $(echo $coverage) -Cdebug-assertions" \
  cargo build --quiet --release --target "$host" --target-dir "$target"
# shellcheck disable=SC2046 # one argument for each name
[ $# -gt 0 ] || set -- $(sed -n 's/^name = "\(.*\)"/\1/p' Cargo.toml | grep -v weft-fuzz)
for name in "$@"; do
  mkdir -p "$target/found/$name"
  "$target/$host/release/$name" -seed="${SEED:-0}" -max_total_time="$seconds" -max_len=16384 \
    -timeout=20 -print_final_stats=1 \
    -artifact_prefix="$target/found/$name-" "$target/found/$name" "corpus/$name" \
    >"$target/$name.log" 2>&1 || {
    tail -40 "$target/$name.log"
    echo "fuzz: $name has found something: see $target/found/$name-*" >&2
    exit 1
  }
  echo "$name: $(sed -n 's/^stat::number_of_executed_units: *//p' "$target/$name.log")" \
    "inputs in $seconds s"
done
