#!/bin/sh
# arm64-unit.sh [FILTER...]: the unit tests of the router and its libraries, compiled for ARM64 and
# run by an emulator.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)
arch=aarch64
cd "$root"
. packages/toolchain.sh
runner="$root/tests/scripts/as-root.sh qemu-aarch64 -cpu cortex-a72"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="$runner"
# These tests need what QEMU's user mode does not translate. In the machine of arm64-hosts.sh, the
# router has a real kernel.
namespace_ioctls="other_files_are_refused_by_name the_callers_own_namespace
  a_missing_namespace_is_reported containers::io::attach::"
neighbour_tables="the_limit_of_the_neighbour_table"
socket_options="io::dataplane:: each_lane_leaves_from_a_port the_threads_share_the_senders
  only_distant_addresses_reach"
for name in $namespace_ioctls $neighbour_tables $socket_options; do
  set -- "$@" --skip "$name"
done
cargo test --quiet --locked --target "$triple" --target-dir "$work/build" --lib --no-fail-fast \
  -p weft-router -p weft-cli -p weft-dns -p weft-ipam -p weft-sleeve -p weft-mac \
  -p weft-api -p weft-gossip -p weft-fastpath -p weft-nftables -p weft-policy -- "$@"
