#!/usr/bin/env bash
# progress.sh WHAT COMMAND...: runs a command that may be silent for minutes, and shows that it goes
# on: in place on a terminal, and with a line every 30 seconds in a log. It holds back the command's
# standard error, and prints it at the end, without Cargo's list of crates.
set -uo pipefail
what=$1
shift
errors=$(mktemp)
crates='^ *(Compiling|Downloaded) '

report() {
  local interval=30 format='%s\n' count last
  [ ! -t 2 ] || interval=1 format='\r\033[K%.79s'
  while sleep 0.2 && kill -0 $$ 2>/dev/null; do
    ((SECONDS >= ${next:-$interval})) || continue
    next=$((SECONDS + interval))
    count=$(grep -c '^ *Compiling ' "$errors")
    last=$(grep -E "$crates|^ *Blocking " "$errors" | awk 'END { if (NR) print tolower($1), $2 }')
    # shellcheck disable=SC2059 # one of the two above
    printf "$format" "  $SECONDS s${last:+, $count crates, $last}" >&2
  done
}

finish() {
  kill "$reporter"
  [ ! -t 2 ] || printf '\r\033[K' >&2
  grep -Ev "$crates|^ *(Downloading|Executable|Finished|Updating) " "$errors" >&2
  rm "$errors"
}

echo "$what" >&2
report &
reporter=$!
trap finish EXIT
CARGO_TERM_COLOR=never "$@" 2>"$errors"
