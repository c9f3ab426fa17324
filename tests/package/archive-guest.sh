#!/bin/bash
# archive-guest.sh: runs at both boots of the virtual machine of archive.sh. Prints the result of
# each check.
set -uo pipefail
# shellcheck source=checks.sh
. /srv/checks.sh
export HOME=/root
cd /srv || exit

# All that Weft could leave behind. The tools for users keep backups, such as /etc/passwd-.
host() {
  files /srv /root /var/lib/{containerd,docker} /etc/{passwd,group,shadow,gshadow,subuid,subgid}- \
    /etc/.pwd.lock
  ip -brief link | cut -d' ' -f1 | sort
  docker network ls --format '{{.Name}}'
  find /run -name '*weft*'
  nft list ruleset | grep weft
  grep weft /etc/passwd /etc/group
  pgrep -l weft
  systemctl list-units --all --no-legend 'weft*'
}

image() { tar -C /bin -c busybox | docker import - busybox; }
# shellcheck disable=SC2211 # as in the README
init() { tar -xf weft.tar && weft-*/weft init; }

services() {
  local unit
  for unit in weft weft-docker; do
    systemctl is-enabled "$unit" && systemctl is-active "$unit" || return
  done
}

unprivileged() { [ "$(stat -c %U "/proc/$(systemctl show -P MainPID weft)/task")" = weft ]; }
identity() { cat /etc/weft/weft.toml /etc/weft/secret /var/lib/weft/identity | sha256sum; }
unchanged() { identity | diff /srv/identity -; }

repeated() {
  local pid
  pid=$(systemctl show -P MainPID weft)
  weft init && unchanged && [ "$(systemctl show -P MainPID weft)" = "$pid" ]
}

runs() { cmp "$1" "/proc/$(systemctl show -P MainPID "$(basename "$1")")/exe"; }

upgraded() { # another build is the same programs with other bytes
  mkdir next && cp weft-*/weft{,-docker} next && echo next | tee -a next/* &&
    not next/weft init --listen 198.51.100.1 && runs weft-*/weft &&
    next/weft init && runs next/weft && runs next/weft-docker && unchanged
}

# shellcheck disable=SC2211
rolled_back() { weft-*/weft init && runs weft-*/weft && runs weft-*/weft-docker && services; }

web() {
  docker run --detach --name web --restart always --stop-timeout 1 \
    --network weft busybox /busybox sleep 9999
}

reached() { docker run --rm --network weft busybox /busybox ping -c 1 -w 20 web; }
is_running() { [ "$(docker inspect --format '{{.State.Running}}' web)" = true ]; }

discreet() { # the journal has the router's lines, but not the digits of the secret
  journalctl --output=cat >/tmp/journal
  journalctl --quiet --unit weft | grep -c . &&
    not grep -c "$(cut -c13-44 /etc/weft/secret)" /tmp/journal
}

undone() { # the host lacks this address, so the router does not start
  tar -xf weft.tar && not weft-*/weft init --listen 198.51.100.1 && clean
}

clean() { host | diff /srv/before -; }

if [ ! -e /srv/before ]; then
  holds "Docker runs" within 300 image
  holds "the host has its address" within 60 ip route get 192.0.2.1
  host >/srv/before
  holds "a failed weft init is undone" undone
  holds "weft init sets the host up from the archive" init
  identity >/srv/identity
  holds "the router and the plugin are enabled and run" services
  holds "the router runs without root" unprivileged
  holds "a second weft init changes nothing" repeated
  holds "a container starts on the network weft" web
  holds "weft init from another archive upgrades the host, or goes back" upgraded
  holds "weft init from the first archive rolls it back" rolled_back
  holds "the secret is not in the journal" discreet
else
  holds "after a reboot, the router and the plugin are back" within 300 services
  holds "with the same settings and identity" unchanged
  holds "the container is back" within 300 is_running
  holds "a new container reaches it" reached
  holds "the router is healthy" within 60 weft status
  holds "weft uninstall succeeds" weft uninstall --yes
  holds "the container still runs" is_running
  docker rm --force web >/dev/null
  holds "nothing is left" within 10 clean
fi
[ "$failed" = 0 ] ||
  journalctl --boot --no-pager --lines 40 --unit weft --unit weft-docker --unit docker
summary
