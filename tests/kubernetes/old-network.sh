#!/bin/bash
# old-network.sh flannel|weave: stands in for that network on node1 or node2, since neither has a
# package. It has the same interfaces, addresses, VXLAN port, masquerading and name of the CNI
# configuration, and likewise chains `portmap`.
set -euo pipefail
here=${HOSTNAME#node}
there=$((3 - here))
case $1 in
  flannel)
    range=10.244.0.0/16 subnet=10.244.$here.0/24 own=10.244.$here bridge=cni0
    ip link add flannel.1 up type vxlan id 1 dstport 8472 remote "172.31.7.1$there" dev eth0
    ip address add "$own.0/32" dev flannel.1
    ip route add "10.244.$there.0/24" via "10.244.$there.0" dev flannel.1 onlink
    iptables -t nat -A POSTROUTING ! -s $range -d "$subnet" -j RETURN ;;
  weave)
    range=10.32.0.0/12 subnet=10.32.0.0/12 own=10.32.$here bridge=weave
    ip link add weave address "02:00:00:00:00:0$here" up type bridge
    ip address add "$own.1/12" dev weave
    ip link add vxlan-6784 up master weave type vxlan id 1 dstport 6784 \
      remote "172.31.7.1$there" dev eth0 ;;
esac
sysctl -qw net.bridge.bridge-nf-call-iptables=1 # both need it for services
iptables -t nat -A POSTROUTING -s $range ! -d $range -j MASQUERADE
iptables -t nat -A POSTROUTING ! -s $range -d $range -j MASQUERADE
cat >"/etc/cni/net.d/10-$1.conflist" <<END
{"cniVersion": "1.0.0", "name": "$1", "plugins": [{
  "type": "bridge", "bridge": "$bridge", "isDefaultGateway": true, "hairpinMode": true, "mtu": 1450,
  "ipam": {"type": "host-local", "subnet": "$subnet", "rangeStart": "$own.2", "gateway": "$own.1"}
}, {"type": "portmap", "capabilities": {"portMappings": true}}]}
END
