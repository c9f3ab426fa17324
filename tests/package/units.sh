#!/bin/bash
# units.sh [CHECK...]: upgrades the baseline's package to this one on hosts with a real systemd,
# boots them, and rolls back. The hosts are namespaces, so this needs root, but no virtual machine.
#   WEFT_PACKAGE=FILE  a package from `make release`; by default one is built from PROGRAMS
#   PROGRAMS=DIR       the directory of the binaries; by default that of the tests
#   BEFORE=FILE        the package to upgrade from; by default that of tests/upgrade/baseline
#   SYSTEMS=DIR        where Debian is unpacked, once; by default target/systems
#   BOOTS=10           how often a host boots, because systemd breaks a cycle at random
set -euo pipefail
# All processes, mounts and links end with these namespaces.
[ $$ = 1 ] || exec unshare --mount --cgroup --pid --fork --kill-child --mount-proc "$0" "$@"
cd "$(dirname "$0")/../.."
target=${CARGO_TARGET_DIR:-$PWD/target}
work=$target/units
rm -rf "$work"
mkdir -p "$work"/{old,new}
export DPKG_DEB_COMPRESSOR_TYPE=none

if [ -n "${BEFORE:-}" ]; then
  cp "$BEFORE" "$work/old/"
else
  tests/upgrade/baseline-files.sh packages/build.sh "$work/old"
fi
if [ -n "${WEFT_PACKAGE:-}" ]; then
  cp "$WEFT_PACKAGE" "$work/new/"
else
  PROGRAMS=${PROGRAMS:-$target/debug} packages/build.sh "$work/new"
fi
mv "$work"/old/*.deb "$work/old.deb"
mv "$work"/new/*.deb "$work/new.deb"

PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
systems=${SYSTEMS:-$target/systems}
# shellcheck source=../release/hosts.sh
. tests/release/hosts.sh

expect() { # COMMAND: it must succeed
  local output
  output=$(on host1 "$1" 2>&1 </dev/null) && return
  on host1 'journalctl --no-pager --lines=20 --unit="weft*"' || true
  printf '%s\n' "FAILED  $1" "$output"
  exit 1
}

baseline_host() { # a host with systemd-resolved, on which the baseline's package is installed
  start_over
  plug host1 eth0 lan 192.0.2.1
  boot host1
  copy host1 "$work"/{old,new}.deb
  expect 'echo DNS=192.0.2.253 >>/etc/systemd/resolved.conf; systemctl restart systemd-resolved
    systemctl disable --now nginx ssh; dpkg --install old.deb'
}

each_boot() { # COMMAND: it must succeed after every boot
  local number
  for number in $(seq "${BOOTS:-10}"); do
    reboot host1 || { echo "FAILED  a unit fails in boot $number"; exit 1; }
    expect "$1; ! journalctl --boot | grep 'ordering cycle'"
  done
}

runs() { # PACKAGE: prints a command that succeeds if that package's router runs, and is healthy
  echo "weft status --wait; dpkg-deb --fsys-tarfile $1 | tar -xO ./usr/bin/weft |
    cmp - /proc/\$(systemctl show -P MainPID weft)/exe"
}

# On a kernel without WireGuard, wg-quick uses wireguard-go, which needs a TUN device.
after_a_vpn() {
  baseline_host
  expect 'weft init; echo "c /dev/net/tun 0600 - - - 10:200" >/etc/tmpfiles.d/tun.conf
    printf "[Interface]\nPrivateKey = $(wg genkey)\nAddress = 198.51.100.1/24\n" \
      >/etc/wireguard/wg0.conf
    mkdir /etc/systemd/system/weft.service.d
    printf "[Unit]\nAfter=wg-quick@wg0.service\n" >/etc/systemd/system/weft.service.d/vpn.conf
    systemctl enable wg-quick@wg0; dpkg --install new.deb'
  each_boot 'for unit in weft wg-quick@wg0 nss-lookup.target; do systemctl is-active $unit; done
    wg-quick down wg0'
  expect 'systemctl disable --now systemd-resolved; rm -r /run/systemd/resolve'
  BOOTS=1 each_boot 'systemctl is-active weft
    [ "$(systemctl show -P ExecMainStartTimestampMonotonic weft-names)" = 0 ]'
  echo "ok      a router that is ordered after wg-quick starts with it in every boot"
}

# nginx resolves its upstreams once, and stays down if that fails. The router is slow to start.
before_nginx() {
  baseline_host
  expect 'weft init; weft expose; dpkg --install new.deb
    echo "server { location / { proxy_pass http://host1.weft.internal; } }" \
      >/etc/nginx/sites-enabled/default
    mkdir /etc/systemd/system/weft.service.d
    printf "[Service]\nExecStartPre=sleep 2\n" >/etc/systemd/system/weft.service.d/slow.conf
    systemctl enable nginx'
  each_boot 'systemctl is-active nginx'
  echo "ok      nginx on a Weft name starts in every boot"
}

round_trip() {
  baseline_host
  expect 'weft init; weft expose; ip netns add app; weft attach app >address'
  for package in new.deb old.deb new.deb; do
    expect "dpkg --install $package; $(runs $package)"
    expect 'weft status attachments | grep -F "$(cut -d/ -f1 address)"'
    expect 'resolvectl query app.weft.internal; systemctl is-system-running --wait'
    # Either router must be able to restore all that its containers' traffic needs.
    expect 'nft flush ruleset; sleep 1
      timeout 20 sh -c "until ping -c 1 -W 1 app.weft.internal; do sleep 0.2; done"'
  done
  expect 'dpkg --purge weft; ! find /etc /lib/systemd /var/lib -name "*weft*" | grep .'
  echo "ok      the package is upgraded, rolled back and purged"
}

without_a_config_file() {
  baseline_host
  expect 'dpkg --install new.deb; systemctl enable --now weft; ! systemctl is-active weft'
  expect 'weft init; mkdir /etc/systemd/system/weft.service.d; rm /etc/weft/weft.toml
    printf "[Service]\nEnvironment=WEFT_SECRET_FILE=/etc/weft/secret\n" \
      >/etc/systemd/system/weft.service.d/secret.conf
    systemctl daemon-reload'
  expect "dpkg --install new.deb; $(runs new.deb)"
  echo "ok      a host with an identity counts as configured, and a fresh one does not"
}

lost_router() {
  local drop_in=/etc/systemd/system/weft.service.d/obstacle.conf obstacle
  baseline_host
  expect "weft init; mkdir $(dirname $drop_in)"
  for obstacle in '[Unit]\nConditionPathExists=/missing' '[Unit]\nAssertPathExists=/missing'; do
    expect "printf '$obstacle\n' >$drop_in; ! dpkg --install new.deb 2>said || exit 1
      grep 'does not run now' said; grep /missing said"
    expect '! dpkg --configure --pending'
    expect "rm $drop_in; dpkg --configure --pending; $(runs new.deb)"
  done
  echo "ok      the package fails, and says why, if the router that ran does not start again"
}

use_system bookworm systemd-resolved libnss-resolve nginx-light curl jq wireguard-tools \
  wireguard-go nftables procps sudo libpcap0.8
[ $# -gt 0 ] || set -- round_trip without_a_config_file lost_router after_a_vpn before_nginx
for check; do "$check"; done
