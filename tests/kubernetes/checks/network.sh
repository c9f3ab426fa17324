# Installs Weft from its manifest, checks pod and node traffic, and uninstalls it.

# As examples/daemonset/README.md says for a distribution with non-standard directories.
with_dirs() { # FILE
  sed -e "s|path: /opt/cni/bin|path: $CNI_BIN|" -e "s|path: /etc/cni/net.d|path: $CNI_CONF|" "$1"
}

with_setting() { # NAME VALUE: edits a manifest
  sed "s|^\( *\)env: &settings|&\n\1  - {name: $1, value: \"$2\"}|"
}

without_secret() { sed '/WEFT_SECRET_FILE/s|/etc/weft/secret|none|'; } # edits a manifest

# In the modes without encryption, all routers also have a list of peers.
manifest_from() { # FILE
  with_dirs "$1" |
    sed "s|^  # WEFT_SERVICE_POOL: .*|  WEFT_SERVICE_POOL: \"$LAN.50-$LAN.53, $LAN6:50/127\"|" |
    case $mode in
      encrypted) with_setting WEFT_THREADS 4 ;; # as on a node with four CPUs
      # This is the first node itself.
      clear) with_setting WEFT_PEERS 172.31.7.11 | without_secret ;;
      native)
        with_setting WEFT_PEERS 172.31.7.11 | with_setting WEFT_NATIVE_ROUTING eth0 | without_secret
        ;;
      dual) with_setting WEFT_IPV6_PREFIX fd00:32::/96 ;;
      operations) with_setting WEFT_LOG_FORMAT json | without_secret ;;
      # An exec probe takes an emulated node several seconds.
      ipvs) sed 's/periodSeconds: 5/periodSeconds: 60/' ;;
      *) cat ;;
    esac
}

manifest() { manifest_from "$chart/weft.yaml"; }

create_secret() {
  ours create secret generic weft --from-literal=secret="$("$programs/weft" secret generate)"
}

# Types the README's lines into a shell that has only a PATH and a kubeconfig.
quick_start() {
  local lines
  lines=$(sed -n '/^### Kubernetes/,/^### /s/^[$>] //p' "$root/README.md")
  grep connectivity-test <<<"$lines" &&
    timeout $((3 * TIMEOUT)) nsenter --net=/run/netns/k8s-node1 env -i --chdir="$root" \
      PATH="$programs:$K/conda/bin" HOME="$K/now" KUBECONFIG="$K/now/etc/admin.conf" \
      /bin/sh -ec "$lines" &&
    soon doctors
}

one_node() {
  manifest | kubectl apply -f - && create_secret && apply "$here/pods.yaml" &&
    ready node/node1 pod/near
}

new_node() {
  cluster start node2 && apply "$here/far.yaml" &&
    soon on node1 curl -sf -m 1 "http://$SERVICES.80/hostname" || return 1
  local started took
  started=$(sed -n '0,/^I/s/^I[0-9]* \([0-9:]*\).*/\1/p' "$K/now/log/node2-kubelet")
  took=$(($(date +%s) - $(date -d "$started" +%s)))
  echo "= $took s"
  in_time "$took <= 10"
}

resolves() {
  on "$1" dig +time=2 +tries=1 "@$SERVICES.10" far.default.svc.cluster.local |
    grep -F "$SERVICES.80"
}

node_without_pods() {
  cluster start node3 --register-with-taints=nobody=here:NoSchedule && ready node/node3 &&
    within 5 on node3 ping -c 1 -W 1 "$(address far)" &&
    within 5 on node3 curl -fsS -m 2 "http://$SERVICES.80/hostname" &&
    soon resolves node3 && within 5 on outside curl -fsS -m 2 http://172.31.7.13:30080/hostname &&
    kubectl taint node node3 nobody-
}

forwards_only_services() { # node3, from its NIC back to its NIC
  local routed
  [ "$(on node3 sysctl -n net.ipv4.ip_forward)" = 0 ] && apply <<'YAML' || return 1
{apiVersion: v1, kind: Pod, metadata: {name: host, labels: {name: host}},
 spec: {nodeName: node2, hostNetwork: true, terminationGracePeriodSeconds: 0,
  containers: [{name: server, image: "local/tools:1", args: ["8090"]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: host},
 spec: {type: NodePort, selector: {name: host}, ports: [{port: 8090, nodePort: 30090}]}}
YAML
  soon on outside curl -fsS -m 2 http://172.31.7.13:30090/hostname &&
    on outside ip route add 172.31.7.12 via 172.31.7.13 || return 1
  on outside ping -c 1 -W 1 172.31.7.12
  routed=$?
  on outside ip route delete 172.31.7.12 && kubectl delete pod,service host && [ $routed != 0 ]
}

sysctl_remedy() { # NODE: prints the command that its error about a sysctl names
  weft "$1" status -o json >"$K/now/status"
  jq -er '.problems[] | select(.code == "sysctl" and .severity == "error") |
    .remedy.commands[0].argv | @sh' "$K/now/status"
}

without_ipv6_forwarding() {
  on node3 sysctl -w net.ipv6.conf.all.forwarding=0 && soon sysctl_remedy node3 &&
    on node3 sh -c "$(sysctl_remedy node3)" && soon weft node3 doctor
}

is_recorded() { # WORD: sends it over node1's link in plaintext
  on node1 bash -c "echo $1 >/dev/udp/172.31.7.12/9" && grep -aq "$1" "$K/now/wire"
}

unreadable() { # RP_FILTER: a node's traffic to a service whose pod is on another node
  local node
  for node in node1 node2; do on $node sysctl -qw "net.ipv4.conf.all.rp_filter=$1"; done
  rm -f "$K/now/wire"
  cluster spawn outside tcpdump tcpdump -Z root -U -i node1 -w "$K/now/wire" not port 6443
  soon is_recorded BEFORE-IT &&
    soon on node1 curl -fsS -m 2 "http://$SERVICES.80/hostname?NOT-TO-BE-READ" &&
    soon is_recorded AFTER-IT
  local recorded=$?
  cluster signal outside tcpdump KILL
  [ $recorded = 0 ] && ! grep -aq NOT-TO-BE-READ "$K/now/wire"
}

refused() { # by a service without a pod. curl exits with 7 then, and with 28 on a timeout
  local ask="curl -sS -m 3 http://$SERVICES.99; [ \$? = 7 ]"
  pod near sh -c "$ask" && on node1 sh -c "$ask"
}

doctors() {
  local node
  for node in $(nodes); do weft "$node" doctor || return 1; done
}

all_on() { # DATAPATH: do all nodes use it?
  local node
  for node in $(nodes); do
    weft "$node" status -o json | jq -e "all(.peers[]; .datapath == \"$1\")" || return 1
  done
}

routed_machine() { # as docs/kubernetes.md says, with a next hop that has neither pod
  local name worked=0
  ours set env daemonset/weft WEFT_ROUTED_SUBNETS=172.31.7.0/24 &&
    rolled_out &&
    on outside ip route replace "$(weft node1 status ipam -o json | jq -r .range)" \
      via 172.31.7.13 || return 1
  for name in near far; do
    soon on outside curl -fsS -m 2 "http://$(address $name):8080/hostname" &&
      soon pod $name curl -sS -m 2 -o /dev/null http://172.31.7.1:8088/ || worked=1
  done
  on outside ip route flush via 172.31.7.13
  return $worked
}

plain_host() { # as docs/kubernetes.md says
  local cli=$programs/weft container result=0
  ours exec ds/weft -c weft -- weft token | on outside "$cli" join - &&
    on outside ip netns add app &&
    container=$(on outside "$cli" attach app | grep -om1 '^[0-9.]*') &&
    soon on outside ip netns exec app curl -fsS -m 2 "http://$(address far):8080/hostname" &&
    soon pod near ping -c 1 -W 1 "$container" || result=1
  on outside "$cli" uninstall --yes && return $result
}

connectivity_test() {
  nsenter --net=/run/netns/k8s-node1 "$programs/weft" connectivity-test --outside=172.31.7.1:8088 \
    --timeout="${TIMEOUT}s" --kubectl="$K/conda/bin/kubectl" --kubeconfig="$K/now/etc/admin.conf"
}

own_test() {
  local report
  report=$(connectivity_test 2>&1) || { grep -v '^ *ok ' <<<"$report"; return 1; }
  sed -n 's/^Connectivity test passed:/=/p' <<<"$report"
}

failed_installation() { # no file can replace a directory
  local plugin=$CNI_BIN/weft-net reported=0
  on node2 sh -c "rm $plugin && mkdir $plugin" && ours delete "$(router node2)" &&
    soon says "weft-net: Is a directory" problem node2 cni-install-failed || reported=1
  on node2 rmdir "$plugin" && soon lacks_problem node2 cni-install-failed && rolled_out &&
    on node2 test -f "$plugin" && return $reported
}

nothing_left() {
  local node
  for node in $(nodes); do
    on "$node" sh -c "ip -brief link; nft list tables; ls /var/lib /run $CNI_CONF $CNI_BIN;
      [ ! -e /usr/lib/cni ] || ls /usr/lib/cni" >"$K/now/left" &&
      ! grep -e weft -e loopback "$K/now/left" || return 1
  done
}

delete_all() {
  manifest | kubectl delete --ignore-not-found -f - &&
    ours delete --ignore-not-found configmap/weft-cluster configmap/weft-range secret/weft
}

uninstalled() { # as docs/kubernetes.md says
  with_dirs "$chart/uninstall.yaml" | kubectl replace --force --cascade=foreground -f - &&
    rolled_out && delete_all && nothing_left
}
