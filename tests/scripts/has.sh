#!/usr/bin/env bash
# has.sh NEED: tries out whether a command under as-root.sh has what needs.txt calls NEED. If not,
# it prints the reason and fails.
set -euo pipefail
PATH="$PATH:/usr/sbin:/sbin"
as_root=$(dirname "$0")/as-root.sh

lacks() { # REASON
  echo "$1"
  exit 1
}

installed() { # PROGRAM...
  for program; do
    command -v "$program" >/dev/null || lacks "the program $program is not installed"
  done
}

# Runs shell commands in a new network namespace.
try() { # COMMANDS REASON
  local error
  error=$("$as_root" unshare --net sh -ec "$1" </dev/null 2>&1 >/dev/null) ||
    lacks "$2${error:+ (${error%%$'\n'*})}"
}

case $1 in
  namespaces)
    installed unshare
    error=$("$as_root" true </dev/null 2>&1) || lacks "$error"
    installed ip nft ping
    try 'ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward' \
      "network namespaces cannot be configured; a container needs --privileged"
    try 'unshare --pid --fork --mount-proc true' \
      "/proc cannot be mounted; a container needs --privileged"
    try 'ip link add type bridge; ip link add type veth; ip link add type vxlan id 1 dstport 1;
      nft add table bridge t' \
      "the kernel needs the modules bridge, veth, vxlan and nf_tables"
    ;;
  fastpath)
    try 'nft "add table ip t; add chain ip t c; add rule ip t c ip ttl set 1" 2>&1' \
      "fastpath needs root or sudo: this kernel forbids nftables payload writes in a user namespace"
    ;;
  policies)
    # The match physdev loads the module, as it does for the router.
    try 'test -d /proc/sys/net/bridge || iptables -A FORWARD -m physdev --physdev-is-bridged' \
      "network policies need \`modprobe br_netfilter\`"
    ;;
  iptables)
    installed iptables iptables-nft iptables-legacy
    try 'iptables-legacy --wait 10 --list-rules' "iptables-legacy needs \`modprobe iptable_filter\`"
    ;;
  tun) try 'exec 2>&1 3<>/dev/net/tun' "the link between sites needs access to /dev/net/tun" ;;
  user-namespaces)
    try 'unshare --map-root-user --net ip link set lo up' "user namespaces are disabled"
    ;;
  flow-cache)
    "$0" root >/dev/null || lacks "eBPF programs need root or sudo"
    printf '%s\n' 6.1 "$(uname -r)" | sort -C -V || lacks "the flow cache needs Linux 6.1"
    installed ethtool conntrack
    "$0" policies
    ;;
  buffers)
    "$0" root >/dev/null || lacks "socket buffers above net.core.rmem_max need root or sudo"
    ;;
  root)
    try 'grep -q " 4294967295$" /proc/self/uid_map' \
      "a user namespace is not enough; use root or sudo"
    ;;
  *) echo "has.sh: unknown need: $1" >&2 && exit 2 ;;
esac
