#!/bin/bash
# baseline.sh: builds the commit that the file `baseline` names, and prints a directory with its
# `bin` and its `source`. Fails if that commit is no earlier version, or if a golden file was
# changed or deleted since. Each commit is built only once.
#   WEFT_BASELINE=v0.2.0   another commit
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(tests/scripts/target.sh)
programs=(weft weft-net weft-docker weft-kube weft-connectivity)

fail() {
  printf '%s\n' "$@" >&2
  exit 1
}

# In a target directory of its own, because Cargo would take the baseline's crates for ours.
build() { # COMMIT DIRECTORY
  rm -rf "$2"
  mkdir -p "$2/source"
  git archive "$1" | tar -x -C "$2/source"
  (cd "$2/source" &&
    ${CARGO:-cargo} build --locked --workspace --target-dir "$2/target" "${programs[@]/#/--bin=}")
  install -D -t "$2/bin.new" "${programs[@]/#/$2/target/debug/}"
  rm -r "$2/target"
  mv "$2/bin.new" "$2/bin"
}

name=${WEFT_BASELINE:-$(grep -v '^#' tests/upgrade/baseline)}
commit=$(git rev-parse --verify --quiet "$name^{commit}") ||
  fail "The baseline $name is not a commit of this clone." \
    "If the clone is shallow, run: git fetch --unshallow"

# Moving the baseline towards this commit would hide what breaks an upgrade from the release.
version() { sed -n 's/^version = "\(.*\)"$/\1/p' | head -n 1; }
[ -n "${WEFT_BASELINE:-}" ] ||
  [ "$(git show "$commit:Cargo.toml" | version)" != "$(version <Cargo.toml)" ] ||
  fail "The baseline $name has this tree's own version, $(version <Cargo.toml)." \
    "It must be the last release. If it is, set the next version in Cargo.toml."

changed=$(git diff --name-status --no-renames --diff-filter=a "$commit" -- tests/golden)
[ -z "$changed" ] ||
  fail "These golden files were changed or deleted since the baseline $name:" "$changed" \
    "Routers of that version still read and write them." \
      "Restore them, and add new files instead: see docs/protocol.md."

directory=$target/baseline/$commit
[ -d "$directory/bin" ] || build "$commit" "$directory" >&2
echo "$directory"
