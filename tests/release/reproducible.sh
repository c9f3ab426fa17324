#!/bin/sh
# reproducible.sh [ARCH...]: rebuilds the release from a copy of the source in another directory and
# with another umask and time zone, and compares it with the one in target/dist. Takes as long as
# `make release` does the first time.
set -eu
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 077
tar --exclude=./target -cf - . | tar --no-same-permissions -xf - -C "$work"
env -u CARGO_TARGET_DIR TZ=Asia/Tokyo "$work/packages/release.sh" "$@" >/dev/null
diff -r "${CARGO_TARGET_DIR:-target}/dist" "$work/target/dist"
echo "both releases have the same bytes"
