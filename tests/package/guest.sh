#!/bin/bash
# guest.sh: runs on a fresh Debian, in the virtual machine of debian.sh. Prints the result of each
# check.
set -uo pipefail
other=10.32.0.200 # a container on the other host
. /srv/checks.sh

apt() { DEBIAN_FRONTEND=noninteractive apt-get -qq -y "$@" </dev/null; }

# All files and settings that a package could leave behind.
host() {
  files
  ip -brief link | cut -d' ' -f1
  find /run -name '*weft*'
  nft list ruleset
  sysctl net.ipv4.ip_forward net.ipv4.conf.all.forwarding
}

configure() { # as docs/installation.md says
  (umask 077 && cp /srv/secret /etc/weft/secret)
  printf '%s\n' 'secret-file = "/etc/weft/secret"' 'peers = ["192.0.2.1"]' \
    'trusted-subnets = ["192.0.2.0/24"]' >>/etc/weft/weft.toml
  systemctl enable --now weft
}

unprivileged() { # its own user, three capabilities, and no write access to /run
  local pid
  pid=$(systemctl show -P MainPID weft)
  [ "$(stat -c %U "/proc/$pid/task")" = weft ] &&
    grep 'CapPrm:.0000000000003400' "/proc/$pid/status" &&
    not nsenter -t "$pid" -m -S "$(id -u weft)" -G "$(id -g weft)" touch /run/probe
}

by_kernel() { weft status | grep -q 'here.*fastpath'; }

container() {
  ip netns add c1
  weft attach /run/netns/c1
}

exposed() { weft expose && [ "$(sysctl -n net.ipv4.conf.weft.forwarding)" = 1 ]; }
has_legacy_rule() { iptables-legacy -S FORWARD | grep weft; }

legacy() {
  iptables-legacy -P FORWARD DROP && within 90 has_legacy_rule && iptables-legacy -P FORWARD ACCEPT
}

reached() { ip netns exec c1 ping -c 1 -W 1 "$other"; }

# Pings and numbers over TCP, until upgraded. The container on the other host sends the numbers
# back.
traffic() {
  ip netns exec c1 ping -D -i 0.05 "$other" >/tmp/pings &
  pings=$!
  ip netns exec c1 perl -MIO::Socket -e '
    my $stream = IO::Socket::INET->new(PeerAddr => shift, PeerPort => 7000, Timeout => 10)
      or die "no connection: $!";
    for (my $number = 1; !-e "/tmp/enough"; $number++) {
      print $stream "$number\n";
      my $back = <$stream>;
      die "the stream broke at $number\n" unless defined $back && $back == $number;
      $last = $number;
      select undef, undef, undef, 0.02;
    }
    print "$last numbers came back\n"' "$other" >/tmp/numbers 2>&1 &
  numbers=$!
  sleep 2
}

upgrade() { # PACKAGE: and the router must be another process afterwards
  local before
  before=$(systemctl show -P MainPID weft)
  apt install "/srv/$1"
  [ "$(systemctl show -P MainPID weft)" != "$before" ] && systemctl is-active weft
}

unharmed() {
  sleep 2
  touch /tmp/enough
  wait "$numbers" || { cat /tmp/numbers; return 1; }
  kill -INT "$pings"
  wait "$pings"
  tail -3 /tmp/pings
  grep -q ' 0% packet loss' /tmp/pings
}

by_sleeve() { weft status | grep -q 'here.*sleeve'; }

encrypted() {
  sed -i '/^trusted-subnets/d' /etc/weft/weft.toml && systemctl restart weft &&
    within 30 by_sleeve && within 30 reached
}

# An emulated CPU is too slow to time this, so tests/release/archive.sh does.
recovers() {
  local pid
  pid=$(systemctl show -P MainPID weft)
  [ "$pid" != 0 ] && kill -9 "$pid" && within 10 not kill -0 "$pid" && within 30 reached &&
    within 30 systemctl is-active weft
}

hangs() { # the watchdog ends a router that is stopped
  local pid
  pid=$(systemctl show -P MainPID weft)
  [ "$pid" != 0 ] && kill -STOP "$pid" && within 10 not kill -0 "$pid" && within 30 reached
}

# An allocation and then a restart for a freed port wait for a frozen disk, each for longer than the
# watchdog.
slow_disk() {
  local pid squatter allocated
  systemctl stop weft
  perl -MIO::Socket \
    -e '$port = IO::Socket::INET->new(Listen => 1, LocalPort => 6782) or die; sleep 300' &
  squatter=$!
  within 10 grep ':1A7E ' /proc/net/tcp && systemctl start weft &&
    pid=$(systemctl show -P MainPID weft) || return
  {
    fsfreeze --freeze /
    weft ipam allocate --id slow
    allocated=$?
    kill "$squatter"
    sleep 15
    fsfreeze --unfreeze /
  } &>/dev/null # any output would wait for the disk too
  [ "$allocated" = 4 ] && within 30 weft ipam release --id slow &&
    [ "$(systemctl show -P MainPID weft)" = "$pid" ]
}

explained() { grep "$1" <(weft status 2>&1) && grep "$1" <(weft doctor); }
# Root can read the config file, but the service cannot; once that is corrected, the journal has the
# cause.
unreadable() {
  chmod 600 /etc/weft/weft.toml
  not weft launch --check && not systemctl restart weft &&
    explained 'cannot read /etc/weft/weft.toml' &&
    chmod 644 /etc/weft/weft.toml && within 10 explained 'Permission denied' && systemctl start weft
}

refuses() { # a wrong cluster ID ends the service with code 2, without a restart
  cp /etc/weft/weft.toml /tmp/weft.toml
  echo 'cluster-id = "6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e6e"' >>/etc/weft/weft.toml
  not systemctl restart weft && within 10 systemctl is-failed weft &&
    [ "$(systemctl show -P ExecMainStatus weft)" = 2 ] &&
    explained 'belongs to the cluster' && cp /tmp/weft.toml /etc/weft/weft.toml &&
    systemctl start weft && within 30 reached
}

trusted() {
  echo 'trusted-subnets = ["192.0.2.0/24"]' >>/etc/weft/weft.toml
  systemctl restart weft && within 30 by_kernel && within 30 reached
}

removed() {
  apt remove weft
  not systemctl is-active weft && within 10 reached
}

runs() { # BINARY: it is the router now and after a boot, and the first in the PATH
  [ "$(readlink "/proc/$(systemctl show -P MainPID weft)/exe")" = "$1" ] &&
    systemctl is-enabled weft && [ -e /etc/systemd/system/multi-user.target.wants/weft.service ] &&
    [ "$(sh -c 'command -v weft')" = "$1" ]
}

reinstalled() {
  not test -e /opt/cni/bin/weft-net && apt install /srv/new.deb && runs /usr/bin/weft &&
    within 30 by_kernel && test -e /opt/cni/bin/weft-net && not systemctl is-active weft-docker
}

config_first() { # the order of cloud-init
  mkdir /etc/weft && echo 'mtu = 1400' >/etc/weft/weft.toml && apt install /srv/new.deb &&
    weft init &&
    grep -x 'mtu = 1400' /etc/weft/weft.toml && [ -z "$(dpkg --verify weft)" ] && container
}

to_archive() { # an archive of another build is the same programs with other bytes
  mkdir /tmp/archive && cp /usr/bin/weft* /tmp/archive && echo other | tee -a /tmp/archive/* &&
    apt remove weft && /tmp/archive/weft init && apt purge weft && runs /usr/local/bin/weft &&
    systemctl enable --now weft-docker
}

from_archive() {
  apt install /srv/new.deb && runs /usr/bin/weft && weft status attachments | grep c1 &&
    cmp /usr/bin/weft-docker "/proc/$(systemctl show -P MainPID weft-docker)/exe" &&
    [ -z "$(find /usr/local /etc -type f -name '*weft*' ! -path '/etc/weft/*')" ] &&
    weft init | grep 'nothing was changed'
}

purged() {
  apt purge weft
  apt autoremove --purge
  ip netns delete c1
  rmdir /run/netns 2>/dev/null || umount /run/netns
  host >/tmp/after
  diff /tmp/before /tmp/after
}

ip link set eth0 up
ip address add 192.0.2.2/24 dev eth0
apt update
host >/tmp/before
holds "the package installs with what it needs" apt install /srv/old.deb
holds "nothing runs before there is a secret" not systemctl is-active weft
holds "the service starts with the settings of docs/installation.md" configure
holds "it finds the other host, and frames go by the kernel" within 30 by_kernel
holds "a container is attached" container
holds "and reaches one on the other host" within 30 reached
traffic
holds "the package is upgraded, and the router restarts" upgrade new.deb
holds "no ping and no stream has suffered" unharmed
sed -n '/transmitted/s/^/        /p' /tmp/pings
holds "the router runs without root" unprivileged
holds "the host gets an address, and the router may enable forwarding" exposed
holds "the router opens a FORWARD chain of iptables-legacy" legacy
holds "it stays healthy" within 30 weft doctor
holds "without a trusted subnet, frames are encrypted" encrypted
holds "encrypted traffic resumes after kill -9" recovers
holds "a slow disk does not make the watchdog fire" slow_disk
holds "a hung router is replaced within 10 s" hangs
holds "a refused configuration is not retried, and costs no state" refuses
holds "status and doctor say why the service does not start" unreadable
holds "with the trusted subnet, frames go by the kernel again" trusted
holds "the CNI plugin is installed" weft cni install
holds "after a removal the router is gone, and containers still reach each other" removed
holds "a reinstall brings the router and the CNI plugin back" reinstalled
holds "a purge leaves nothing behind" purged
holds "the package installs after its config file, and weft init edits none of its files" \
  config_first
holds "the host moves to an archive, which a purge of the package spares" to_archive
holds "the package takes over from the archive" from_archive
holds "a purge also removes what weft init has written" purged
summary
