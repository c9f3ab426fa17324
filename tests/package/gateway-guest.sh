#!/bin/bash
# gateway-guest.sh: runs at each boot of the virtual machine of gateway.sh. Prints the result of
# each check.
set -uo pipefail
# shellcheck source=checks.sh
. /srv/checks.sh

has_route() { ip route get 192.168.10.2 | grep 'via 10\..* dev weft'; }
has_cycle() { journalctl --boot | grep -i 'ordering cycle'; }
has_guard() { ip route show 192.168.10.0/24 | grep .; }

has_cycle_with_late_firewall() {
  mkdir /run/late
  printf '%s\n' '[Unit]' Wants=network-online.target After=network-online.target \
    '[Service]' ExecStart=true >/run/late/nftables.service
  SYSTEMD_UNIT_PATH=/run/late: systemd-analyze verify --man=no multi-user.target &>/run/late/said
  grep -i 'ordering cycle' /run/late/said
}

if [ ! -e /etc/weft ]; then
  holds "the host has its address" within 120 ip route get 192.168.10.2
  holds "it joins as a gateway" /srv/weft init --secret-file /srv/secret --nickname office \
    --site office --gateway --routed-subnets 192.168.12.0/24 quic://192.168.10.2
  [ "$failed" = 0 ] || exit
  holds "a firewall may start after the network" not has_cycle_with_late_firewall
elif ! grep -q systemd.mask /proc/cmdline; then
  holds "the router is started" within 300 test -s /run/tables
  holds "the leak filter has outlived the firewall's flush" grep weftleaks /run/tables
fi
systemctl show --property=Result,ActiveState,ExecMainStartTimestamp,ExecMainExitTimestamp weft-guard
journalctl --boot --quiet --no-pager --unit weft-guard
holds "the router routes to Paris" within 300 has_route
holds "Paris answers" within 120 weft ping paris
holds "the route of the guard unit is gone" not has_guard
holds "the boot has no ordering cycle" not has_cycle
grep -q cloud-init=disabled /proc/cmdline ||
  holds "cloud-init has run" systemctl is-active cloud-init
sleep 5 # for the machine's datagrams
[ "$failed" = 0 ] || journalctl --boot --no-pager --lines 40 --unit weft --unit weft-guard
summary
