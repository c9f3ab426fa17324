#!/bin/bash
# debian.sh [OLD.deb]: tries the package on a fresh Debian 12 in a virtual machine, beside a router
# on this host. It is installed as docs/installation.md says, upgraded under traffic and purged;
# then nothing may be left. guest.sh does that inside.
#   OLD.deb            the build to upgrade from; by default the baseline (tests/upgrade/baseline)
#   WEFT_PACKAGE=FILE  a package from `make release`; by default one is built from PROGRAMS
#   PROGRAMS=DIR       the directory of the binaries; by default that of the tests
# Needs root, and no KVM. The first time takes five minutes more, because Debian is unpacked.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
target=${CARGO_TARGET_DIR:-$root/target}
work=$target/debian
export PROGRAMS=${PROGRAMS:-$target/debug} WEFT_SOCKET=$work/state/socket WEFT_CONFIG=/dev/null
peer=weft-debian-peer # the namespaces of the router on this host, and of its container
container=weft-debian-web

. "$here/machine.sh"

running=()
stop() {
  [ "${#running[@]}" = 0 ] || kill "${running[@]}" 2>/dev/null || true
  wait
  ip netns delete "$container" 2>/dev/null || true
  ip netns delete "$peer" 2>/dev/null || true
  rm -rf "$work/tree" "$work/state" "$work/disk"
}
trap stop EXIT

# with_version VERSION FROM.deb TO.deb: the same package with another version, so that apt sees an
# upgrade.
with_version() {
  local tree
  tree=$(mktemp -d)
  dpkg-deb --raw-extract "$2" "$tree"
  sed -i "s/^Version: .*/Version: $1/" "$tree/DEBIAN/control"
  dpkg-deb --root-owner-group -Znone --build "$tree" "$3" >/dev/null
  rm -r "$tree"
}

disk() { # OLD.deb NEW.deb: Debian with both packages, and their dependencies as an apt source
  unpack important
  mkdir -p "$work/tree/srv/apt"
  with_version 0~old "$1" "$work/tree/srv/old.deb"
  cp "$2" "$work/tree/srv/new.deb"
  (cd "$work/tree/srv/apt" && apt-get download -qq -o APT::Sandbox::User=root libpcap0.8 &&
    dpkg-scanpackages . >Packages 2>/dev/null)
  echo "deb [trusted=yes] file:/srv/apt ./" >"$work/tree/etc/apt/sources.list"
  install "$work/state/secret" "$work/tree/srv/"
  pack "$here/guest.sh"
}

neighbour() { # a router with a container that answers pings, and echoes on port 7000
  ip netns add "$peer"
  ip netns add "$container"
  ip -n "$peer" link set lo up
  ip -n "$peer" tuntap add dev tap0 mode tap
  ip -n "$peer" address add 192.0.2.1/24 dev tap0
  ip -n "$peer" link set tap0 up
  ip netns exec "$peer" "$PROGRAMS/weft" launch --nickname here --state-dir "$work/state" \
    --secret-file "$work/state/secret" \
    --trusted-subnets 192.0.2.0/24 192.0.2.2 >"$work/peer.log" 2>&1 &
  running+=($!)
  # shellcheck disable=SC2016
  ip netns exec "$container" perl -MIO::Socket -e '
    my $server = IO::Socket::INET->new(Listen => 5, LocalPort => 7000, ReuseAddr => 1) or die;
    while (my $client = $server->accept) {
      while (sysread $client, my $bytes, 4096) { syswrite $client, $bytes }
    }' &
  running+=($!)
}

attach() { # waits until Debian has joined, because two routers are needed to bootstrap the ring
  until "$PROGRAMS/weft" attach "/run/netns/$container" --address 10.32.0.200 >/dev/null 2>&1; do
    sleep 1
  done
}

rm -rf "$work/old" "$work/new" "$work/state"
mkdir -p "$work/new" "$work/state"
if [ -n "${WEFT_PACKAGE:-}" ]; then
  cp "$WEFT_PACKAGE" "$work/new/"
  dpkg-deb --extract "$WEFT_PACKAGE" "$work/new"
  PROGRAMS=$work/new/usr/bin
else
  "$root/packages/build.sh" "$work/new"
fi
"$PROGRAMS/weft" secret generate >"$work/state/secret"
if [ $# = 0 ]; then
  "$root/tests/upgrade/baseline-files.sh" packages/build.sh "$work/old"
  set -- "$work"/old/*.deb
fi
disk "$1" "$work"/new/*.deb
neighbour
attach &
running+=($!)

boot quiet ip netns exec "$peer" qemu-system-x86_64 \
  -nic tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci
