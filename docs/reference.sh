#!/usr/bin/env bash
# reference.sh PROGRAMS DIRECTORY: generates the reference pages from the binaries in PROGRAMS.
set -euo pipefail
programs=$1 pages=$2

# The help, which must not depend on the environment or on the width of a terminal.
section() { # BINARY [SUBCOMMAND]
  printf '\n## %s\n\n```text\n' "$*"
  env -i "$programs/$1" "${@:2}" --help </dev/null 2>&1 | sed 's/ *$//'
  echo '```'
}

"$programs/weft" --config /dev/null reference "$pages"
{
  section weft-connectivity
  section weft-docker
  section weft-kube
  section weft-kube leave
} >>"$pages/commands.md"
