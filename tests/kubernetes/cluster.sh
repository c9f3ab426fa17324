#!/bin/bash
# A Kubernetes cluster on this machine, after install.sh. Its nodes get their network from whatever
# you apply.
#
#   cluster.sh up [NODE...]          the control plane on node1, and these nodes (node1 node2 node3)
#   cluster.sh start NODE [FLAG...]  one more machine (node1 to node9), with these kubelet flags
#   cluster.sh emulate NODE          one more, on Debian 13's kernel in a virtual machine, with
#                                    kube-proxy in IPVS mode. `in` cannot reach it
#   cluster.sh load IMAGE.tar        puts an image on every node, also on later ones
#   cluster.sh kubectl ...           and likewise: helm
#   cluster.sh in NODE COMMAND...    a command on a node; `outside` is a machine beside the cluster
#   cluster.sh gone NODE             powers it off; `start NODE` is then a reboot
#   cluster.sh signal NODE SERVICE KILL|STOP|CONT   SERVICE: kubelet, containerd, apiserver, …
#   cluster.sh apiserver             starts that one again, and `proxy NODE` kube-proxy
#   cluster.sh backup                takes a snapshot of etcd, and `restore` goes back to it
#   cluster.sh spawn NODE SERVICE COMMAND...   a service of your own; its output is in now/log
#   cluster.sh second NODE...        with CLUSTER=second: another cluster in 172.31.8.0/24, routed
#                                    by `outside`, with its control plane on node8. The same
#                                    variable directs `kubectl` and `start` to it
#   cluster.sh down                  ends everything and removes it; logs stay in
#                                    $WEFT_KUBERNETES/now/log
#
# Settings for `up`:
#   LIKE=kubeadm|k3s|rke2|microk8s           whose address ranges and directories it has
#   LIKE=flannel|weave                       kubeadm, with that network's range for pods
#   PROXY=iptables|nftables                  the mode of kube-proxy
#   API=1.31                                 the API server behaves like this older version
#   DUAL_STACK=1                             pods, services and nodes have IPv6 as well
#   CNI_OWNER=997                            the CNI directories belong to this user alone
#
#   outside ── switch ─┬─ node1: kubelet, kube-proxy, containerd, and the control plane
#                      ├─ node2: kubelet, kube-proxy, containerd
#                      └─ node3: …
#
# Each node is a network, mount, PID and UTS namespace. Their addresses are 172.31.7.11, .12, .13,
# and so on; the switch has .1.
set -euo pipefail
shopt -s nullglob
here=$(cd "$(dirname "$0")" && pwd)
K=${WEFT_KUBERNETES:-$HOME/.cache/weft-kubernetes}
B=$K/conda/bin
S=$K/now # all state of the running cluster
C=$S/etc
IPV4=172.31.7 IPV6=fd00:31:7: SWITCH=switch CONTROL=node1
[ "${CLUSTER:-}" != second ] ||
  C=$S/etc/second IPV4=172.31.8 IPV6=fd00:31:8: SWITCH=switch2 CONTROL=node8
PATH=$PATH:/usr/sbin:/sbin
unset {http,https}_proxy {HTTP,HTTPS}_PROXY

fail() {
  echo "cluster.sh: $*" >&2
  exit 1
}

# Prints the settings, as each distribution's documentation has them. SERVICES is the first three
# octets of the service CIDR.
settings() {
  local SERVICES=10.96.0 SERVICE_BITS=12 PODS='' CNI_BIN=/opt/cni/bin CNI_CONF=/etc/cni/net.d \
    RUNTIME=/run/containerd/containerd.sock
  local PROXY=${PROXY:-iptables} API=${API:-} DUAL_STACK=${DUAL_STACK:-} CNI_OWNER=${CNI_OWNER:-}
  case ${LIKE:-kubeadm} in
    kubeadm) ;;
    flannel) PODS=10.244.0.0/16 ;;
    weave) PODS=10.32.0.0/12 ;;
    k3s | rke2)
      SERVICES=10.43.0 SERVICE_BITS=16 PODS=10.42.0.0/16 RUNTIME=/run/k3s/containerd/containerd.sock
      ;;&
    k3s) CNI_BIN=/var/lib/rancher/k3s/data/cni CNI_CONF=/var/lib/rancher/k3s/agent/etc/cni/net.d ;;
    rke2) ;;
    microk8s)
      SERVICES=10.152.183 SERVICE_BITS=24 PODS=10.1.0.0/16 \
        RUNTIME=/var/snap/microk8s/common/run/containerd.sock
      CNI_BIN=/var/snap/microk8s/current/opt/cni/bin \
        CNI_CONF=/var/snap/microk8s/current/args/cni-network ;;
    *) fail "LIKE is kubeadm, flannel, weave, k3s, rke2 or microk8s" ;;
  esac
  local name
  for name in SERVICES SERVICE_BITS PODS CNI_{BIN,CONF,OWNER} RUNTIME PROXY API DUAL_STACK; do
    echo "$name=${!name}"
  done
}

address() { echo "$IPV4.1${1#node}"; }

first_process() { # NODE: fails if the node does not run. Its pid may then belong to another process
  local pid
  read -r pid 2>/dev/null <"$S/run/$1" && [ "/proc/$pid/ns/net" -ef "/run/netns/k8s-$1" ] &&
    echo "$pid"
}

inside() { # NODE COMMAND...
  local pid
  pid=$(first_process "$1") || fail "$1 does not run"
  CONTAINERD_ADDRESS=$RUNTIME nsenter -t "$pid" --mount --net --pid --uts "${@:2}"
}

as_admin() { # COMMAND...: it is ended after DEADLINE seconds, if that is set
  KUBECONFIG=$C/admin.conf KUBECACHEDIR=$S/cache timeout --foreground "${DEADLINE:-0}" \
    nsenter --net="/run/netns/k8s-$CONTROL" "$@"
}

kubectl() { as_admin "$B/kubectl" "$@"; }
helm() { as_admin "$B/helm" "$@"; }

spawn() { # NODE SERVICE COMMAND...
  inside "$1" setsid --fork sh -c 'echo $$ >"$0"; exec "$@"' "/run/$2.service" "${@:3}" \
    >>"$S/log/$1-$2" 2>&1 </dev/null
}

signal() { # NODE SERVICE SIGNAL
  inside "$1" sh -c "kill -$3 \$(cat /run/$2.service)"
  [ "$3" != KILL ] || wait_for "the end of $2" inside "$1" sh -c "! kill -0 \$(cat /run/$2.service)"
}

wait_for() { # WHAT COMMAND...: tries for five minutes, times SLOW
  local end=$((SECONDS + 300 * ${SLOW:-1}))
  until ("${@:2}") >/dev/null 2>&1; do
    [ $SECONDS -lt $end ] || fail "timed out waiting for $1; see $S/log"
    sleep 0.3
  done
}

certificate() { # NAME SUBJECT [NAMES]: a key pair, and a kubeconfig that uses it
  openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout "$C/$1.key" \
    -subj "$2" 2>/dev/null |
    openssl x509 -req -CA "$C/ca.crt" -CAkey "$C/ca.key" -set_serial "0x$(openssl rand -hex 8)" \
      -days 3650 -out "$C/$1.crt" 2>/dev/null \
      -extfile <(printf 'extendedKeyUsage=serverAuth,clientAuth\nsubjectAltName=%s\n' \
        "${3:-DNS:$1}")
  install -m 600 /dev/stdin "$C/$1.conf" <<YAML
apiVersion: v1
kind: Config
current-context: weft
contexts: [{name: weft, context: {cluster: weft, user: $1}}]
clusters: [{name: weft,
  cluster: {server: "https://$(address $CONTROL):6443", certificate-authority: $C/ca.crt}}]
users: [{name: $1, user: {client-certificate: $C/$1.crt, client-key: $C/$1.key}}]
YAML
}

configure() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout "$C/ca.key" \
    -out "$C/ca.crt" -subj /CN=kubernetes -days 3650 2>/dev/null
  certificate apiserver /CN=apiserver \
    "IP:$(address $CONTROL),IP:$SERVICES.1,DNS:kubernetes.default,DNS:kubernetes.default.svc"
  certificate admin /O=system:masters/CN=admin
  for part in scheduler controller-manager proxy; do certificate $part /CN=system:kube-$part; done
  echo "nameserver $IPV4.1" >"$C/resolv.conf"
  cat >"$C/proxy.yaml" <<YAML
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: $PROXY
clusterCIDR: "$PODS"
clientConnection: {kubeconfig: $C/proxy.conf}
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s}
YAML
}

configure_node() { # NODE
  certificate "$1" "/O=system:nodes/CN=system:node:$1" "IP:$(address "$1"),DNS:$1"
  # node2 uses Debian's directory for CNI plugins instead of the usual one.
  local plugins=$CNI_BIN
  [ "$1 $plugins" != "node2 /opt/cni/bin" ] || plugins=/usr/lib/cni
  cat >"$C/$1.toml" <<TOML
version = 2
grpc = { address = "$RUNTIME" }
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "local/pause:1"
  restrict_oom_score_adj = true
  disable_apparmor = true
  cni = { bin_dir = "$plugins", conf_dir = "$CNI_CONF" }
TOML
  cat >"$C/$1.yaml" <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupRoot: /k8s-$1
enforceNodeAllocatable: []
failSwapOn: false
maxPods: 250
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 100Mi}
staticPodPath: /etc/kubernetes/manifests
# When the API server is back, a node is ready two seconds later and not ten.
nodeStatusUpdateFrequency: 2s
containerRuntimeEndpoint: unix://$RUNTIME
volumePluginDir: /run/volume
clusterDNS: [$SERVICES.10]
clusterDomain: cluster.local
resolvConf: $C/resolv.conf
tlsCertFile: $C/$1.crt
tlsPrivateKeyFile: $C/$1.key
authentication: {anonymous: {enabled: false}, webhook: {enabled: true},
  x509: {clientCAFile: $C/ca.crt}}
authorization: {mode: Webhook}
YAML
}

# A new node has no plugin directory but Debian's, and no `loopback` there.
first_boot() {
  rm -rf "$CNI_BIN" /usr/lib/cni/{loopback,weft-*}
  [ -z "$CNI_OWNER" ] || install -d -o "$CNI_OWNER" -m 700 "$CNI_BIN" "$CNI_CONF" /usr/lib/cni
}

# A node's PID 1. Gives it its own /run, /proc and /sys, and keeps its writes off this machine.
hold() { # NODE
  local pid own="$S/nodes/$1" dir setting
  read -r pid _ </proc/self/stat # in this machine's PID namespace
  hostname "$1"
  mount -t proc proc /proc
  mount -t tmpfs tmpfs /run
  mkdir -p /run/lock /run/netns /run/cgroup
  mount --rbind /sys/fs/cgroup /run/cgroup
  mount -t sysfs sysfs /sys
  mount --rbind /run/cgroup /sys/fs/cgroup
  umount -l /run/cgroup
  # The kubelet would change these for the whole machine.
  for setting in vm/{overcommit_memory=1,panic_on_oom=0} \
    kernel/{panic=10,panic_on_oops=1,keys/root_max{keys=1000000,bytes=25000000}}; do
    echo "${setting#*=}" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/${setting%=*}"
  done
  for dir in etc opt usr var; do
    mkdir -p "$own/$dir" "$own/work/$dir"
    mount -t overlay "$1-$dir" -o "lowerdir=/$dir,upperdir=$own/$dir,workdir=$own/work/$dir" "/$dir"
  done
  # The machine's own resolver cannot be reached, and each query would take seconds.
  cp --remove-destination "$C/resolv.conf" /etc/resolv.conf
  # containerd's overlays cannot be stacked on an overlay. The other mounts hide this machine's
  # files.
  for dir in /var/lib/{containerd,kubelet} "$CNI_CONF"; do
    mkdir -p "$own/bound$dir" "$dir"
    mount --bind "$own/bound$dir" "$dir"
  done
  mkdir -p /etc/kubernetes/manifests
  [ -e "$own/booted" ] || first_boot
  touch "$own/booted"
  if [ "$1" = node3 ]; then # as on Talos and Flatcar, /usr is read-only and has no lib/cni
    mkdir -p /run/hidden/lib
    mknod /run/hidden/lib/cni c 0 0
    mount -t overlay "$1-usr" -o ro,lowerdir=/run/hidden:/usr /usr
  fi
  mount --make-rshared /
  echo "$pid" >"$S/run/$1"
  while :; do sleep infinity; done # while bash waits, it reaps the node's orphans
}

boot() { # NODE
  setsid --fork nsenter --net="/run/netns/k8s-$1" unshare --mount --pid --uts --fork \
    "$here/cluster.sh" hold "$1" >"$S/log/$1" 2>&1 </dev/null
  wait_for "$1" first_process "$1"
}

cgroups() { # prints the root of each hierarchy
  if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    echo /sys/fs/cgroup
  else
    realpath /sys/fs/cgroup/*/ | sort -u
  fi
}

machine() { # NODE: its namespaces and its link to the switch
  ! first_process "$1" >/dev/null || return 0
  local net="k8s-$1" group file
  configure_node "$1"
  ip netns add "$net"
  ip -n k8s-outside link add "$1" type veth peer name eth0 netns "$net"
  ip -n k8s-outside link set "$1" master $SWITCH up
  ip -n "$net" link set lo up
  ip -n "$net" link set eth0 up
  ip -n "$net" address add "$(address "$1")/24" dev eth0
  ip -n "$net" route add default via $IPV4.1
  # The kubelet asks there whether it runs in a cloud, and would wait seconds for an answer.
  ip -n "$net" route add prohibit 169.254.169.254
  ip -n "$net" address add "$IPV6:1${1#node}/64" dev eth0 nodad
  ip -n "$net" route add default via $IPV6:1
  # A namespace inherits this machine's forwarding, and its br_netfilter. A new host has neither.
  nsenter --net="/run/netns/$net" sysctl -eqw net.ipv4.ip_forward=0 \
    net.bridge.bridge-nf-call-{ip,ip6}tables=0
  # docs/kubernetes.md asks for this one.
  [ -z "$DUAL_STACK" ] || nsenter --net="/run/netns/$net" sysctl -qw net.ipv6.conf.all.forwarding=1
  boot "$1"
  [ ! -e /sys/fs/cgroup/cgroup.controllers ] ||
    sed 's/[a-z_]\+/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
  for group in $(cgroups); do
    mkdir -p "$group/k8s-$1"
    [ -e "$group/cpuset.cpus" ] || continue
    for file in cpuset.cpus cpuset.mems; do cat "$group/$file" >"$group/k8s-$1/$file"; done
  done
}

import_image() { # NODE IMAGE
  inside "$1" ctr -n k8s.io images import --digests \
    --base-name weft.invalid/by-digest "$2" >/dev/null
}

load() { # NODE IMAGE...
  local image
  for image in "${@:2}"; do
    # On a busy machine, an import sometimes fails with "blob not found".
    import_image "$1" "$image" || import_image "$1" "$image"
  done
}

kubelet() { # NODE [FLAG...]
  spawn "$1" kubelet "$B/kubelet" --config="$C/$1.yaml" --kubeconfig="$C/$1.conf" \
    --hostname-override="$1" --node-ip="$(address "$1")${DUAL_STACK:+,$IPV6:1${1#node}}" "${@:2}"
}

start() { # NODE [FLAG...]: runtime, images, kubelet, kube-proxy
  machine "$1"
  spawn "$1" containerd containerd -c "$C/$1.toml"
  wait_for "containerd of $1" inside "$1" ctr version
  load "$1" "$K"/images/{pause,tools}.tar "$S"/images/*.tar
  kubelet "$@"
  wait_for "$1" \
    inside "$1" "$B/kubectl" --kubeconfig="$C/admin.conf" --cache-dir=/run/kubectl get node "$1"
  proxy "$1"
}

emulate() { # NODE
  "$here/../kernels/fetch.sh" "${DEBIAN:-13}" >/dev/null
  ip -n k8s-outside tuntap add "$1" mode tap
  ip -n k8s-outside link set "$1" master switch up
  spawn outside "$1" env CLOCK=real "TAP=$1" LIMIT=10800 MODULES= \
    "$here/../kernels/run.sh" "${DEBIAN:-13}" "$here/cluster.sh" guest "$1"
  SLOW=5 wait_for "$1" kubectl get node "$1"
}

# Runs in the virtual machine. Its NIC is connected to the switch, and the node starts as on a real
# machine.
guest() { # NODE
  modprobe virtio_net # as udev would
  [ ! -e /sys/module/br_netfilter ] || fail "br_netfilter is already loaded"
  [ -e /sys/fs/cgroup/cgroup.controllers ] || fail "the machine lacks cgroup v2"
  mount -t tmpfs tmpfs "$S/nodes" # the root is an overlay there
  ip netns add k8s-outside
  ip -n k8s-outside link add switch up type bridge
  ip link set eth0 netns k8s-outside
  ip -n k8s-outside link set eth0 master switch up
  sed -i 's/^mode: .*/mode: ipvs/' "$C/proxy.yaml"
  SLOW=5 start "$1"
  # The kubelet runs in the root cgroup, where each of its threads would weigh as much as all pods
  # together.
  echo 1000 >"/sys/fs/cgroup/k8s-$1/cpu.weight"
  tail -n +1 -f "$S/log/$1"-*
}

proxy() { # NODE [CONFIG]
  spawn "$1" kube-proxy "$B/kube-proxy" --config="${2:-$C/proxy.yaml}" --hostname-override="$1"
}

apiserver() {
  spawn $CONTROL apiserver "$B/kube-apiserver" --etcd-servers=http://127.0.0.1:2379 \
    --advertise-address="$(address $CONTROL)" \
    --client-ca-file="$C/ca.crt" --tls-cert-file="$C/apiserver.crt" \
    --tls-private-key-file="$C/apiserver.key" \
    --kubelet-client-certificate="$C/admin.crt" --kubelet-client-key="$C/admin.key" \
    --kubelet-preferred-address-types=InternalIP \
    --service-account-issuer=https://kubernetes.default.svc \
    --service-account-key-file="$C/ca.crt" --service-account-signing-key-file="$C/ca.key" \
    --allow-privileged=true --authorization-mode=Node,RBAC ${API:+"--emulated-version=$API"} \
    --service-cluster-ip-range="$SERVICES.0/$SERVICE_BITS${DUAL_STACK:+,fd00:96::/112}"
  wait_for "the API server" kubectl get --raw /readyz
}

control() { # on node1, as kubeadm has it: the API server must reach pods
  spawn $CONTROL etcd "$B/etcd" --data-dir="$S/etcd/$CONTROL" --unsafe-no-fsync
  apiserver
  spawn $CONTROL controller-manager "$B/kube-controller-manager" \
    --kubeconfig="$C/controller-manager.conf" \
    --use-service-account-credentials --service-account-private-key-file="$C/ca.key" \
    --root-ca-file="$C/ca.crt" --leader-elect=false ${API:+"--emulated-version=$API"}
  spawn $CONTROL scheduler "$B/kube-scheduler" --kubeconfig="$C/scheduler.conf" \
    --leader-elect=false ${API:+"--emulated-version=$API"}
}

snapshot() { inside $CONTROL env ETCDCTL_API=3 "$B/etcdctl" snapshot "$@"; }
backup() { snapshot save "$S/backup.db"; }

restore() { # and restarts what Kubernetes' documentation names
  local service node
  for service in apiserver etcd controller-manager scheduler; do signal $CONTROL $service KILL; done
  rm -rf "${S:?}/etcd/$CONTROL"
  snapshot restore "$S/backup.db" --data-dir="$S/etcd/$CONTROL"
  control
  for node in "$S"/run/node*; do
    for service in kubelet kube-proxy; do signal "${node##*/}" $service KILL; done
    kubelet "${node##*/}"
    proxy "${node##*/}"
  done
}

up() { # NODE...
  ! first_process outside >/dev/null || fail "a cluster is up; end it with: $0 down"
  down # removes the leftovers of a killed run
  rm -rf "$S"
  mkdir -p "$C" "$S"/{log,run,images}
  settings >"$S/settings"
  . "$S/settings"
  configure
  ip netns add k8s-outside
  ip -n k8s-outside link set lo up
  boot outside
  populate "$@"
}

second() { # NODE...
  [ "${CLUSTER:-}" = second ] || fail "set CLUSTER=second"
  mkdir -p "$C"
  configure
  inside outside sysctl -qw net.ipv4.ip_forward=1
  populate "$@"
}

populate() { # NODE...: the switch, the control plane, these nodes, and DNS
  # Fix the MAC address. The bridge would otherwise inherit a node's, and change it when another
  # node joins.
  ip -n k8s-outside link add $SWITCH address "02:00:ac:1f:0${IPV4##*.}:01" type bridge
  ip -n k8s-outside address add $IPV4.1/24 dev $SWITCH
  ip -n k8s-outside address add $IPV6:1/64 dev $SWITCH nodad
  ip -n k8s-outside link set $SWITCH up
  machine $CONTROL
  control
  local node starts=() one
  for node in "$@"; do start "$node" & starts+=($!); done
  for one in "${starts[@]}"; do wait "$one"; done
  sed "s/\$SERVICES/$SERVICES/" "$here/dns.yaml" | kubectl apply -f - >/dev/null
  wait_for "the controllers" kubectl get serviceaccount default # no pod can be created without it
}

remove_cgroups() { # NODE: those that are left over slow the next kubelet down
  local group
  for group in $(cgroups); do
    [ ! -e "$group/k8s-$1" ] || find "$group/k8s-$1" -depth -type d -exec rmdir {} + || return 1
  done
}

gone() { # NODE: its disk stays, so `start` is then a reboot
  local pid
  ip -n k8s-outside link delete "$1" 2>/dev/null || true
  # All processes of a PID namespace end with its first one.
  if pid=$(first_process "$1"); then
    kill -KILL "$pid"
    wait_for "the end of $1" test ! -e "/proc/$pid"
  fi
  wait_for "the end of the containers of $1" remove_cgroups "$1"
  rm -f "$S/run/$1"
  ip netns delete "k8s-$1"
}

down() {
  local net
  for net in /run/netns/k8s-{node[1-9],outside}; do [ ! -e "$net" ] || gone "${net##*-}"; done
  rm -rf "${S:?}"/{nodes,etcd,etc,run,images,cache}
}

[ "${1:-}" = up ] || [ ! -e "$S/settings" ] || . "$S/settings"
case ${1:-help} in
  up)
    shift
    [ $# -gt 0 ] || set -- node1 node2 node3
    up "$@" ;;
  load)
    cp "$2" "$S/images/"
    for node in "$S"/run/node*; do load "${node##*/}" "$S/images/${2##*/}"; done ;;
  in) inside "${@:2}" ;;
  kubectl | helm | second | start | gone | signal | spawn | apiserver | proxy | emulate | \
    backup | restore | down | hold | guest)
    "$@"
    ;;
  *) sed -n '2,/^set/{/^#/s/^# \?//p}' "$0" ;;
esac
