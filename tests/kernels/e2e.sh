#!/bin/bash
# e2e.sh [RELEASE...]: runs the tests that `tests.txt` names on the kernels of these Debian
# releases; by default 12 and 13.
#   MARKS=quick    only the tests with one of these marks; QUICK=1 means the same
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cd "$here/../.."
[ $# -gt 0 ] || set -- 12 13
marks=${MARKS:-${QUICK:+quick}}
# Debian's kernels have every protocol that a test may ask for.
export WEFT_ALL_PROTOCOLS=1 RUST_LIB_BACKTRACE=0
WEFT_BIN_DIR=$(tests/scripts/target.sh)/debug
export WEFT_BIN_DIR

declare -A path_of filters_of
while read -r program filter mark; do
  [ -z "$marks" ] || [[ -n $mark && " $marks " == *" $mark "* ]] || continue
  if [ -z "${path_of[$program]:-}" ]; then
    path_of[$program]=$("${CARGO:-cargo}" test --quiet --workspace --features weft-cni/faults \
      --config .cargo/optimised.toml --test "$program" --no-run \
      --message-format json-render-diagnostics |
      jq -r 'select(.profile.test) | .executable // empty')
  fi
  if [ -z "$("${path_of[$program]}" --list --format terse "$filter")" ]; then
    echo "e2e.sh: no test of $program has \`$filter\` in its name; correct tests.txt" >&2
    exit 1
  fi
  filters_of[$program]+=" $filter"
done < <(grep '^[a-z]' "$here/tests.txt")

script='cd tests; uname -sr; code=0'
for program in "${!filters_of[@]}"; do
  script+="; ${path_of[$program]@Q} --test-threads=2 ${filters_of[$program]} || code=1"
done
weft=$WEFT_BIN_DIR/weft
for name in ipvs wireguard neighbours; do
  [ -n "$marks" ] || script+="; kernels/$name.sh ${weft@Q} || code=1"
done
code=0
for release; do
  "$here/run.sh" "$release" bash -c "$script; exit \$code" || code=1
done
exit $code
