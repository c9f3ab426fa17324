#!/usr/bin/env bash
# total.sh DIRECTORY COMMAND...: runs tests with their output in DIRECTORY/test.log, and prints only
# the failures and one total. It exits with the command's code.
set -uo pipefail
log=$(realpath "$1")/test.log
export WEFT_NOT_RUN=${log%/*}/not-run.txt
shift
: >"$WEFT_NOT_RUN"

"$(dirname "$0")/progress.sh" "Testing, with the output in ${log#"$PWD"/}" \
  sh -c '"$@" 2>&1' sh "$@" >"$log"
status=$?

if [ $status != 0 ]; then
  # A binary that crashes, or that the runner refuses, has no list of failures.
  awk '/^failures:$/, /^test result:/ { print; next }
    /^(error|not run:|runner.sh:|  process didn)/' "$log"
fi
if [ -s "$WEFT_NOT_RUN" ]; then
  echo "This machine cannot run the tests in ${WEFT_NOT_RUN#"$PWD"/}:"
  cut -f3 "$WEFT_NOT_RUN" | sort | uniq -c
fi
awk -v skipped="$(wc -l <"$WEFT_NOT_RUN")" '
  /^test result:/ { passed += $4; failed += $6 }
  /^  process didn.*\(signal: / { failed += 1 }
  END { printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped }' "$log"
exit $status
