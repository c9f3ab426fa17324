# Machines leave the cluster, come back, and are replaced.

has_joined() { # NODE...
  kubectl wait --for=condition=NetworkUnavailable=false --timeout="${TIMEOUT}s" node "$@"
}

remove_node() { # NODE: powers it off and deletes its objects
  cluster gone "$1" && kubectl delete node "$1" &&
    ours delete pod -l app.kubernetes.io/name=weft --force --field-selector "spec.nodeName=$1"
}

has_nothing() { # NODE: do the routers of both other nodes say that it owns no addresses?
  local node owners
  for node in node1 node2; do
    owners=$(weft $node status ipam -o json) || return 1
    jq -e "any(.owners[]; .nickname == \"$1\" and .addresses > 0) | not" <<<"$owners" || return 1
  done
}

deleted() { # its machine is gone as well. The two remaining routers reclaim its addresses
  remove_node node3 && within 10 has_nothing node3
}

has_router() { # NODE: has Kubernetes created one for it?
  router "$1" | grep .
}

# The same machine again, under the same name and with its old disk. Kubernetes' controllers may
# create its router more than a minute late: after a long time without the API server, they back off
# for that long.
returned() {
  cluster start node3 && soon has_router node3 && ready node/node3 &&
    soon on node3 ping -c 1 -W 1 "$(address far)"
}

replaced() { # MACHINES: three at a time join, get addresses, and are destroyed with their disks
  local left node
  for ((left = $1; left > 0; left -= 3)); do
    for node in node{4..6}; do cluster start $node & done
    wait
    has_joined node{4..6} || return 1
    for node in node{4..6}; do remove_node $node && rm -rf "$K/now/nodes/$node" || return 1; done
    for node in node{4..6}; do within 10 has_nothing $node || return 1; done
  done
  local status owned bits
  status=$(weft node1 status ipam -o json)
  owned=$(jq '[.owners[].addresses] | add' <<<"$status") \
    bits=$(jq -r '.range | split("/")[1]' <<<"$status")
  echo "= the three nodes that are left own $owned addresses"
  [ "$owned" = $((1 << (32 - bits))) ]
}
