#!/bin/bash
# ipvs.sh WEFT: checks that network policies apply to traffic that IPVS forwards, as with
# kube-proxy. This machine's kernel may lack IPVS, so this runs on Debian's, in the virtual machine
# of run.sh.
set -euo pipefail
[ -e /run/command ] || { echo "ipvs.sh: start it through run.sh" >&2 && exit 2; }
[ -n "${INSIDE:-}" ] || INSIDE=1 exec unshare --net "$0" "$@"
PATH=$PATH:/usr/sbin:/sbin
weft=$1 service=10.96.0.80
export WEFT_SOCKET=/run/ipvs/socket

eventually() { # COMMAND...
  local end=$((SECONDS + 30))
  until "$@" >/run/said 2>&1; do
    [ "$SECONDS" -lt "$end" ] || { echo "FAILED  $*" && cat /run/said && exit 1; }
    sleep 0.5
  done
}

send() { ip netns exec "$1" bash -c "echo $1-$2 >/dev/udp/$service/53"; } # CONTAINER WORD
arrives() { send "$@" && grep -q "$1-$2" /run/heard; }

# Under this policy, the datagrams of friend arrive, and those of stranger do not.
forbids() { # WORD SPEC
  echo "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: one}, spec: $2}" |
    "$weft" policy apply - >/dev/null
  send stranger "$1"
  eventually arrives friend "$1"
  eventually bash -c "echo host-$1 >/dev/udp/$server/53 && grep -q host-$1 /run/heard"
  if grep -q "stranger-$1" /run/heard; then
    echo "FAILED  a datagram has passed IPVS against an $1 rule" && exit 1
  fi
  echo "ok      an $1 rule holds for a service of IPVS"
}

ip link set lo up
"$weft" launch --secret-file none --state-dir /run/ipvs 2>/run/ipvs.log &
eventually "$weft" expose
for container in friend stranger server; do
  ip netns add $container
  eventually "$weft" attach $container
done
server=$(sed -n 's#^\(10\.[0-9.]*\)/.*#\1#p' /run/said)
ip netns exec server nc.openbsd -ukl 53 >/run/heard &

modprobe --all ip_vs ip_vs_rr
sysctl -qw net.ipv4.ip_forward=1 net.ipv4.vs.conntrack=1
ip address add $service/32 dev lo
ipvsadm -A -u $service:53 -s rr
ipvsadm -a -u $service:53 -r "$server:53" -m
eventually arrives stranger open

forbids ingress '{podSelector: {matchLabels: {name: server}},
  ingress: [{from: [{podSelector: {matchLabels: {name: friend}}}]}]}'
forbids egress '{podSelector: {matchLabels: {name: stranger}}, policyTypes: [Egress]}'
