#!/bin/bash
# neighbours.sh WEFT: a container fills the kernel's neighbour table. The router must report it, and
# its advice must work. All namespaces of a machine share that table, so this runs only in the
# virtual machine of run.sh.
set -euo pipefail
[ -e /run/command ] || { echo "neighbours.sh: start it through run.sh" >&2 && exit 2; }
weft=$1
export WEFT_SOCKET=/run/neighbours/socket

eventually() { # COMMAND...
  local end=$((SECONDS + 30))
  until "$@" >/run/said 2>&1; do
    [ "$SECONDS" -lt "$end" ] || { echo "FAILED  $*" && cat /run/said && exit 1; }
    sleep 0.5
  done
}

# Prints the command for a full neighbour table, if the router has one.
remedy() {
  "$weft" status -o json | tr -d ' \n' |
    sed -n 's/.*"argv":\["sysctl","-w","\([^"]*gc_thresh3[^"]*\)"\].*/sysctl -w \1/p'
}

says_full() { [ -n "$(remedy)" ]; }
says_room() { "$weft" status -o json >/dev/null && [ -z "$(remedy)" ]; }
refused() { awk 'NR == 2 { print $NF }' /proc/net/stat/arp_cache; }

"$weft" launch --secret-file none --state-dir /run/neighbours 2>/run/neighbours.log &
for container in greedy web db; do
  ip netns add $container
  eventually "$weft" attach $container
done
db=$(sed -n 's#^\(10\.[0-9.]*\)/.*#\1#p' /run/said)
says_room

# The kernel creates an entry before it sends the first frame, so even a port that drops every frame
# cannot stop a container from filling the table. That is why tests/attacks.md promises no fair
# share of it.
ip netns exec greedy tc qdisc add dev eth0 root pfifo limit 0
# shellcheck disable=SC2016
ip netns exec greedy setpriv --reuid 65534 perl -MSocket -e '
  for (1 .. 120) {
    for my $host (1 .. 2000) {
      socket my $socket, PF_INET, SOCK_DGRAM, 0;
      send $socket, "x", MSG_DONTWAIT, sockaddr_in(9, pack "CCn", 10, 33, $host);
    }
    select undef, undef, undef, 0.5;
  }' &
eventually says_full
echo "ok      a container without rights fills the neighbour table without sending a frame," \
  "and the router says so"

eval "$(remedy)"
eventually says_room
before=$(refused)
ip netns exec web ping -q -c 3 "$db" >/dev/null
[ "$(refused)" = "$before" ]
echo "ok      after the command that the router names, there is room again"
