#!/bin/bash
# baseline-files.sh SCRIPT ARGUMENT...: runs a script of the baseline, which packs its binaries.
set -euo pipefail
baseline=$("$(dirname "$0")/baseline.sh")
# Its scripts know only Debian's libraries, and not those of a newer GCC.
LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu PROGRAMS=$baseline/bin \
  exec "$baseline/source/$1" "${@:2}"
