#!/bin/bash
# gateway.sh: reboots a gateway under traffic, on Debian 12 with systemd and cloud-init in a virtual
# machine. Nothing may be readable on the line between the sites. gateway-guest.sh runs inside.
#
#   pc .3 ──────────┬── 192.168.12.0/24 ── edge ── 192.168.10.0/24 ── paris .2
#   the gateway .2 ─┘
#
#   WEFT_BIN=FILE  the binary; by default that of the tests
# Needs root, and no KVM.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
target=${CARGO_TARGET_DIR:-$here/../../target}
work=$target/debian-cloud
weft=${WEFT_BIN:-$target/debug/weft}
export WEFT_SOCKET=$work/state/socket WEFT_CONFIG=/dev/null
edge=weft-gateway-edge paris=weft-gateway-paris pc=weft-gateway-pc

. "$here/machine.sh"
. "$here/checks.sh"

running=()
stop() {
  [ "${#running[@]}" = 0 ] || kill "${running[@]}" 2>/dev/null || true
  wait
  for netns in $edge $paris $pc; do ip netns delete "$netns" 2>/dev/null || true; done
  rm -rf "$work/tree" "$work/state" "$work/disk"
}
trap stop EXIT

plug() { # NAMESPACE PORT ADDRESS
  ip netns add "$1"
  ip -n $edge link add "$2" up type veth peer eth0 netns "$1"
  printf '%s\n' "link set lo up" "link set eth0 up" "address add $3/24 dev eth0" \
    "route add default via ${3%.*}.1" | ip -n "$1" -batch -
}

count() { # NAMESPACE HOOK MATCH: counts the datagrams of the test
  ip netns exec "$1" nft "add table ip test; add counter ip test seen
    add chain ip test count { type filter hook $2 priority -10; }
    add rule ip test count $3 udp dport 514 counter name seen"
}
has_seen() { ip netns exec "$1" nft list counter ip test seen | grep 'packets [1-9]'; }

underlay() {
  ip netns add $edge
  plug $paris wan 192.168.10.2
  plug $pc desk 192.168.12.3
  printf '%s\n' "link add lan up type bridge" "tuntap add dev tap0 mode tap" \
    "link set tap0 master lan up" "link set desk master lan" \
    "address add 192.168.12.1/24 dev lan" "address add 192.168.10.1/24 dev wan" |
    ip -n $edge -batch -
  ip netns exec $edge sysctl -qw net.ipv4.ip_forward=1
  ip -n $pc route add 192.168.10.0/24 via 192.168.12.2
  count $edge forward "oifname wan"
  count $paris input "iifname weft"
}

# Debian's ruleset loads after the guard unit, unless that waits for it. The tables are listed
# before the router can repair them.
slow_firewall() { # TREE
  local units=$1/etc/systemd/system
  mkdir "$units"/{nftables,weft}.service.d
  cat >"$units/nftables.service.d/slow.conf" <<'UNIT'
[Service]
ExecStartPre=sh -c 'while systemctl list-jobs weft-guard.service | grep -q waiting; do \
  sleep 0.2; done; sleep 3; \
  while systemctl show --property=SubState weft-guard.service | grep -q "=start$$"; do \
  sleep 0.2; done'
UNIT
  printf '%s\n' '[Service]' "ExecStartPre=+sh -c 'nft list tables >/run/tables'" \
    >"$units/weft.service.d/tables.conf"
  chroot "$1" systemctl -q enable nftables
}

disk() {
  local tree=$work/tree
  unpack minbase udev,iproute2,nftables,libpcap0.8,cloud-init
  install -s "$weft" "$tree/srv/"
  install -m 600 "$work/state/secret" "$tree/srv/"
  echo net.ipv4.ip_forward=1 >"$tree/etc/sysctl.d/forward.conf"
  printf '%s\n' '[Match]' Name=eth0 '[Network]' Address=192.168.12.2/24 Gateway=192.168.12.1 \
    >"$tree/etc/systemd/network/eth0.network"
  chroot "$tree" systemctl -q enable systemd-networkd systemd-networkd-wait-online
  slow_firewall "$tree"
  printf '%s\n' 'network: {config: disabled}' 'cloud_init_modules: []' \
    >"$tree/etc/cloud/cloud.cfg.d/test.cfg"
  pack "$here/gateway-guest.sh"
}

power_on() { # KERNEL-ARGUMENT
  boot "quiet ds=nocloud $1" ip netns exec $edge qemu-system-x86_64 \
    -nic tap,ifname=tap0,script=no,downscript=no,model=virtio-net-pci
}

mkdir -p "$work/state"
"$weft" secret generate >"$work/state/secret"
disk
underlay
ip netns exec $paris "$weft" launch --nickname paris --state-dir "$work/state" \
  --secret-file "$work/state/secret" --site paris --gateway --routed-subnets 192.168.10.0/24 \
  >"$work/paris.log" 2>&1 &
running+=($!)
holds "Paris founds the cluster" within 60 "$weft" found
power_on cloud-init=disabled

ip netns exec $pc timeout 2400 bash -c \
  'while sleep 0.1; do echo password >/dev/udp/192.168.10.2/514; done' 2>/dev/null &
running+=($!)
power_on ""
holds "after a reboot, the machine's datagrams arrive" has_seen $paris
holds "none was readable, from power-on to power-off" not has_seen $edge

power_on "cloud-init=disabled systemd.mask=weft-guard.service"
holds "without the guard unit, some are" has_seen $edge
summary
[ "$failed" = 0 ]
