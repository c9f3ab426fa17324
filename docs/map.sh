#!/usr/bin/env bash
# map.sh WEFT PICTURE: starts eight routers in two sites, and takes the README's screenshot of
# `weft map`. Everything runs in namespaces that end with the script.
set -euo pipefail
[ $$ = 1 ] ||
  exec unshare --net --mount --pid --fork --kill-child --mount-proc \
    bash "$0" "$(realpath "$1")" "$2"
binary=$1 picture=$2
mount -t tmpfs run /run
echo 1 >/proc/sys/net/ipv4/ip_forward
"$binary" secret generate | install -m 600 /dev/stdin /run/secret

weft() { # HOST ARGUMENT...
  nsenter --net="/run/netns/$1" "$binary" --config /dev/null --socket "/run/$1.sock" "${@:2}"
}

site() { # NAME SUBNET: a LAN, whose default router is this namespace
  name=$1 subnet=$2
  ip link add "$name" up type bridge
  ip address add "$subnet.254/24" dev "$name"
}

host() { # NUMBER FLAG...: a host of the last site, with its router
  local host=$name$1
  ip netns add "$host"
  ip link add "$host" up master "$name" type veth peer name eth0 netns "$host"
  ip -n "$host" address add "$subnet.$1/24" dev eth0
  ip -n "$host" link set lo up
  ip -n "$host" link set eth0 up
  ip -n "$host" route add default via "$subnet.254"
  weft "$host" launch --nickname "$host" --site "$name" --state-dir "/run/$host" \
    --secret-file /run/secret --trusted-subnets "$subnet.0/24" "${@:2}" &>"/run/$host.log" &
  for _ in {1..100}; do [ -S "/run/$host.sock" ] || sleep 0.1; done
  weft "$host" prime --timeout 30s >/dev/null
}

site paris 192.0.2
host 1 --gateway
for number in 2 3 4 5; do host "$number" 192.0.2.1; done
site oslo 198.51.100
host 1 --gateway quic://192.0.2.1
for number in 2 3; do host "$number" 198.51.100.1; done

for container in paris1:{app,web} paris2:{cache,web} paris3:db paris4:{queue,web} paris5:worker \
  oslo1:proxy oslo2:db-replica oslo3:backup; do
  ip netns add "${container/:/-}"
  weft "${container%:*}" attach --name "${container#*:}" "${container/:/-}" >/dev/null
done
weft paris1 publish 192.0.2.50:80 web:80
sleep 10 # The first RTTs include the start of the routers.
weft paris1 status

weft paris1 map --no-open >/run/url 2>/dev/null &
for _ in {1..100}; do [ -s /run/url ] || sleep 0.1; done
nsenter --net=/run/netns/paris1 timeout 120 chromium --headless --no-sandbox \
  --user-data-dir=/run/chromium --hide-scrollbars \
  --window-size=1400,800 --virtual-time-budget=3000 \
  --screenshot="$picture" "$(</run/url)" 2>/dev/null
