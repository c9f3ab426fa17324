#!/bin/sh
# Prints Cargo's target directory.
set -eu
metadata=$("${CARGO:-cargo}" metadata --no-deps --format-version 1 \
  --manifest-path "$(dirname "$0")/../../Cargo.toml")
printf '%s\n' "$metadata" | sed 's/.*"target_directory":"\([^"]*\)".*/\1/'
