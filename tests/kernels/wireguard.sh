#!/bin/bash
# wireguard.sh WEFT: the recipe for fastpath over WireGuard in docs/security.md, also with the
# tunnel down. It needs WireGuard in the kernel, so it runs only in the virtual machine of run.sh.
set -euo pipefail
[ -e /run/command ] || { echo "wireguard.sh: start it through run.sh" >&2 && exit 2; }
weft=$1
recipe=$(sed -n '/^## Fastpath over WireGuard/,/^## /p' "$(dirname "$0")/../../docs/security.md")
trap 'echo "FAILED  line $LINENO"; tail -n 30 said ./*.log' ERR
umask 077
mkdir /run/tunnel && cd /run/tunnel

on() { ip netns exec "site$1" "${@:2}"; } # HOST COMMAND...
cli() { on "$1" "$weft" --socket "$PWD/$1/socket" "${@:2}"; }

eventually() { # COMMAND...
  local end=$((SECONDS + 120))
  until "$@" >said 2>&1; do
    [ "$SECONDS" -lt "$end" ] || return 1
    sleep 0.5
  done
}

tunnel() { # HOST PEER
  on "$1" ip link add wg0 type wireguard
  on "$1" wg set wg0 private-key "key$1" listen-port 51820 \
    peer "$(wg pubkey <"key$2")" endpoint "192.0.2.$2:51820" allowed-ips "10.9.0.$2"
  on "$1" ip address add "10.9.0.$1/24" dev wg0
  on "$1" ip link set wg0 up
}

launch() { # HOST [PEER]
  ip netns exec "site$1" "$weft" launch --config weft.toml --secret-file secret \
    --socket "$PWD/$1/socket" --state-dir "$PWD/$1" --nickname "host$1" "${@:2}" 2>>"$1.log" &
  routers[$1]=$!
}

kill_routers() { kill -KILL "${routers[@]}" && ! wait "${routers[@]}" 2>/dev/null; }

both_use() { # DATAPATH
  [[ $(cli 1 status) == *"host2  $1"* && $(cli 2 status) == *"host1  $1"* ]]
}

# Prints how many of ten pings of the containers' MTU are answered.
answered() {
  { ip netns exec box1 ping -q -c 10 -i 0.2 -W 2 -M 'do' -s 1342 "$server" || true; } |
    sed -n 's/.* \([0-9]*\) received.*/\1/p'
}

# Prints how many VXLAN packets have left by the NICs.
leaked() {
  for host in 1 2; do on $host nft list table ip tap; done |
    awk '/counter/ { sum += $(NF - 2) } END { print sum }'
}

sed -n '/^```toml/,/^```$/{/^```/!p}' <<<"$recipe" >weft.toml
"$weft" secret generate >secret
for name in site1 site2 box1 box2; do ip netns add $name; done
ip link add eth0 netns site1 type veth peer name eth0 netns site2
for host in 1 2; do
  wg genkey >key$host
  on $host ip link set lo up
  on $host ip link set eth0 up
  on $host ip address add 192.0.2.$host/24 dev eth0
  on $host ip route add default via 192.0.2.$((3 - host))
  on $host nft 'table ip tap { chain sent { type filter hook postrouting priority 500
    oifname eth0 udp dport 6784 counter; }; }'
done
tunnel 1 2
tunnel 2 1
launch 1
eventually cli 1 attach box1
launch 2 192.0.2.1
eventually cli 2 attach box2
server=$(sed -n 's#^\(10\.[0-9.]*\)/.*#\1#p' said)
eventually both_use fastpath
[ "$(answered) $(leaked)" = "10 0" ]
echo "ok      two hosts use fastpath inside their tunnel"

on 1 ip link delete wg0
eventually both_use "sleeve to 192.0.2."
[ "$(answered) $(leaked)" = "10 0" ]
tunnel 1 2
eventually both_use fastpath
echo "ok      they use sleeve while the tunnel is down, and then return"

kill_routers
[ "$(answered) $(leaked)" = "10 0" ]
echo "ok      without routers, no ping is lost"

on 1 ip link delete wg0
[ "$(answered) $(leaked)" = "0 0" ]
on 1 nft flush chain inet weft_latch-weft boundary/postrouting
answered >/dev/null
[ "$(leaked)" -gt 0 ]
echo "ok      without the tunnel too, the source filter keeps frames off the NIC"
