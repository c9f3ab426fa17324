#!/usr/bin/env bash
# runner.sh BINARY ARGUMENT...: Cargo's runner. It leaves out the tests whose needs (needs.txt) this
# machine does not meet, and reports them as not run. Only a binary with needs runs under
# as-root.sh.
#   WEFT_SUDO=yes       may use sudo, as `make` does
#   WEFT_SLOW=yes       runs the tests of slow.txt and of sim_world, which otherwise need a filter
#   WEFT_RUN_ALL=1      fails instead of leaving a test out
#   WEFT_NOT_RUN=FILE   gets a line for each test that is left out: binary, test and reason,
#                       separated by tabs
set -euo pipefail
here=$(dirname "$0")
export WEFT_SUDO=${WEFT_SUDO:-no}
binary=$1
name=$(basename "${binary%-*}")
# Tests find Weft's programs here.
WEFT_BIN_DIR=${WEFT_BIN_DIR:-$("$here/target.sh")/debug}
export WEFT_BIN_DIR
# `cargo run` and doc tests come here too, but their binaries have no hash in their names.
[[ $binary =~ -[0-9a-f]{16}$ && " $* " != *" --list "* ]] || exec "$@"

list() { # BINARY ARGUMENT...
  "$@" --list | sed -n 's/: test$//p' | sort
}

# Filters add up, so one that matches nothing leaves only what the caller's filters select.
is_filtered() { # BINARY ARGUMENT...
  [ "$(list "$@")" = "$(list "$@" 'no such test')" ]
}

# Cargo is silent about the suites with `test = false` in tests/Cargo.toml.
if [[ $name = weft_tests && -z ${MAKELEVEL:-} ]]; then
  echo "not run: the suites that need Weft's binaries; use make test or make test-all" >&2
fi

slow=()
case $name in
  weft_*) mapfile -t slow < <(grep '^[a-z]' "$here/slow.txt") ;;
  sim_world) mapfile -t slow < <(list "$binary") ;;
esac
if [[ ${WEFT_SLOW:-no} = no && ${#slow[@]} != 0 ]] && ! is_filtered "$@"; then
  count=$(list "$@" "${slow[@]}" | wc -l)
  [ "$count" = 0 ] || echo "not run: $count of $name: they are slow; set WEFT_SLOW=yes" >&2
  set -- "$@" "${slow[@]/#/--skip=}"
fi

declare -A reason_of
wrapper=()
while read -r _ need filter; do
  mapfile -t tests < <(list "$binary" "$filter")
  if [ ${#tests[@]} = 0 ]; then
    echo "runner.sh: no test of $name has \`$filter\` in its name; correct $here/needs.txt" >&2
    exit 1
  fi
  skips=("${tests[@]/#/--skip=}")
  mapfile -t selected < <(comm -23 <(list "$@") <(list "$@" "${skips[@]}"))
  [ ${#selected[@]} != 0 ] || continue

  [ -n "${reason_of[$need]+known}" ] || reason_of[$need]=$("$here/has.sh" "$need") || [ $? = 1 ]
  reason=${reason_of[$need]}
  if [ -z "$reason" ]; then
    wrapper=("$here/as-root.sh")
    continue
  fi
  echo "not run: ${#selected[@]} of $name${filter:+ ($filter)}: $reason" >&2
  [ -z "${WEFT_RUN_ALL:-}" ] || exit 1
  for test in "${selected[@]}"; do
    printf '%s\t%s\t%s\n' "$name" "$test" "$reason" >>"${WEFT_NOT_RUN:-/dev/null}"
  done
  set -- "$@" "${skips[@]}"
done < <(grep "^$name " "$here/needs.txt")

# With a terminal as its input, sudo would switch that to raw mode under the tests that run beside
# it.
exec "${wrapper[@]}" "$@" </dev/null
