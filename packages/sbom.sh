#!/bin/sh
# sbom.sh PACKAGE...: prints a CycloneDX SBOM for the binaries of these crates, with the version,
# licence and checksum of every dependency. Needs cargo and awk.
#   PROGRAMS=DIR   an output directory of static.sh; its C libraries are listed too
#   ARCH=aarch64   the target architecture; defaults to this machine's
set -eu
libraries=$(cat "${PROGRAMS:-.}/libraries" 2>/dev/null || true)
cd "$(dirname "$0")/.."
packages=$(printf -- '-p %s ' "$@")

# shellcheck disable=SC2086 # several words
crates=$(cargo tree --locked $packages -e normal --target "${ARCH:-$(uname -m)}-unknown-linux-gnu" \
  --prefix none -f '{p}|{l}')

{
  # In Cargo.lock, each checksum follows the name and version of its crate.
  awk -F '"' '/^name/ {n = $2} /^version/ {v = $2} /^checksum/ {print "sum|" n "|" v "|" $2}' \
    Cargo.lock
  # Some crates write "MIT/Apache-2.0" where SPDX requires OR.
  echo "$crates" | sed '/^$/d; s/ (\*)$//; s/ ([^|]*|/|/; s#\([A-Z0-9]\)/\([A-Z]\)#\1 OR \2#' |
    sort -u
  [ -z "$libraries" ] || echo "$libraries"
} | awk -F '|' '
  $1 == "sum" { sums[$2 " " $3] = $4; next }
  {
    split($1, part, " v"); name = part[1]; number = part[2]; sum = sums[name " " number]
    kind = $3 == "" ? "cargo" : $3
    head = "{\n  \"bomFormat\":\"CycloneDX\",\n  \"specVersion\":\"1.5\",\n  \"version\":1,\n"
    printf "%s\n", (count++ ? "," : head "  \"components\":[")
    printf "    {\"type\":\"library\",\"name\":\"%s\",\"version\":\"%s\"", name, number
    printf ",\"purl\":\"pkg:%s/%s@%s\"", kind, name, number
    if ($2 != "") printf ",\"licenses\":[{\"expression\":\"%s\"}]", $2
    if (sum != "") printf ",\"hashes\":[{\"alg\":\"SHA-256\",\"content\":\"%s\"}]", sum
    printf "}"
  }
  END { print "\n  ]\n}" }'
