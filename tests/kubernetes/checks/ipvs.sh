# kube-proxy in IPVS mode. This machine's kernel may lack IPVS, so node2 runs on Debian's, in a
# virtual machine. The server and two clients of the policy check run on it.

emulated_node() {
  cluster emulate node2 && apply "$here/far.yaml" && ready node/node2 pod/far &&
    soon grep -a 'Using ipvs Proxier' "$K/now/log/outside-node2" &&
    soon pod far curl -fsS -m 5 http://far.default/hostname &&
    echo "= Linux $(kubectl get node node2 -o 'jsonpath={.status.nodeInfo.kernelVersion}')"
}

has_loaded_module() {
  says "requested loading of the kernel module br_netfilter" ours logs "$(router node2)" -c weft
}

ipvs_checks() {
  local WEFT_TIMED='' TIMEOUT=900
  holds "the manifest gives a cluster of one node its network" one_node &&
    holds "a node with IPVS joins, and its pod reaches a service by its name" emulated_node ||
    return
  holds "its router has loaded br_netfilter" has_loaded_module
  holds "pods have the range that suits this cluster" has_range "$PODS"
  holds "weft doctor finds nothing on any node" soon doctors
  holds "weft connectivity-test finds nothing wrong" own_test
  holds "network policies hold, also through services" policies
}
