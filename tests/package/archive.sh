#!/bin/bash
# archive.sh: tries the archive on a fresh Debian 12 with systemd and Docker, in a virtual machine:
# `weft init`, a reboot, and `weft uninstall`, after which nothing may be left. archive-guest.sh
# does that inside.
#   WEFT_ARCHIVE=FILE  an archive from `make release`; by default one is packed from PROGRAMS
#   PROGRAMS=DIR       the directory of the binaries; by default that of the tests
# Needs root, and no KVM. The first time takes some minutes more, because Debian is unpacked.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target=${CARGO_TARGET_DIR:-$here/../../target}
work=$target/debian-docker
programs=${PROGRAMS:-$target/debug}

. "$here/machine.sh"

running=()
stop() {
  [ "${#running[@]}" = 0 ] || kill "${running[@]}" 2>/dev/null || true
  wait
  rm -rf "$work/tree" "$work/weft-0" "$work/disk"
}
trap stop EXIT

mkdir -p "$work"
unpack minbase udev,iproute2,nftables,procps,libpcap0.8,docker.io,busybox-static
if [ -n "${WEFT_ARCHIVE:-}" ]; then
  cp "$WEFT_ARCHIVE" "$work/tree/srv/weft.tar"
else
  install -D -s -t "$work/weft-0" "$programs"/{weft,weft-net,weft-docker,weft-connectivity}
  tar -C "$work" -cf "$work/tree/srv/weft.tar" weft-0
fi
echo host1 >"$work/tree/etc/hostname"
printf '%s\n' '[Match]' Name=eth0 '[Network]' Address=192.0.2.2/24 Gateway=192.0.2.1 \
  >"$work/tree/etc/systemd/network/eth0.network"
ln -sf /lib/systemd/system/systemd-networkd.service \
  "$work/tree/etc/systemd/system/multi-user.target.wants/"
pack "$here/archive-guest.sh"

# The script inside continues after the reboot. Docker would need AppArmor's tools, which this
# Debian lacks.
for _ in before after; do
  boot "quiet apparmor=0" qemu-system-x86_64 -nic user,restrict=on,model=virtio-net-pci
done
