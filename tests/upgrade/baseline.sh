#!/bin/bash
# baseline.sh: builds the commit that the file `baseline` names, and prints a directory with its
# `bin` and its `source`. Fails if that commit is no earlier version, or if a golden file was
# changed or deleted since. Each commit is built only once.
#   WEFT_BASELINE=v0.1.0   another commit
set -euo pipefail
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
programs=(weft weft-net weft-docker weft-kube weft-connectivity)

fail() {
  printf '%s\n' "$@" >&2
  exit 1
}

# Cargo would take the baseline's crates for ours if both shared a target directory. So it gets a
# copy of the dependencies.
copy_dependencies() { # TARGET-DIRECTORY
  [ -d "$target/debug/deps" ] || return 0
  mkdir -p "$1/debug"
  (cd "$target/debug" &&
    tar -c --format=posix --exclude='*weft[-_]*' .fingerprint build deps/lib* deps/*.d) |
    tar -x -C "$1/debug"
}

build() { # COMMIT DIRECTORY
  rm -rf "$2"
  mkdir -p "$2/source"
  git archive "$1" | tar -x -C "$2/source"
  copy_dependencies "$2/target"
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
