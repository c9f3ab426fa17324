# One Kubernetes cluster is one Weft cluster.

recorded_id() { ours get configmap weft-cluster -o 'jsonpath={.data.id}'; }
id_on() { weft "$1" status -o json | jq -er .cluster_id; } # NODE
is_in() { [ "$(id_on "$2")" = "$1" ]; }                    # ID NODE

run_on() { # NODE POD
  kubectl run "$2" --image=local/tools:1 \
    --overrides="{\"spec\": {\"nodeName\": \"$1\", \"terminationGracePeriodSeconds\": 0}}"
}

reaches_near() { pod "$1" ping -c 1 -W 1 "$(address near)"; } # POD

network_reason() {
  kubectl get node "$1" -o 'jsonpath={.status.conditions[?(@.type=="NetworkUnavailable")].reason}'
}

record_returns() { # as after an upgrade from a version without it
  local id
  id=$(id_on node1) && ours delete configmap weft-cluster && soon says "$id" recorded_id &&
    is_in "$id" node2
}

reinstalled() { # with a new secret
  local id before
  id=$(recorded_id) && before=$(address far) && delete_all && soon says "No resources" routers &&
    manifest | kubectl apply -f - && create_secret && rolled_out && soon says "$id" recorded_id &&
    is_in "$id" node2 && soon reaches_near far && [ "$(address far)" = "$before" ]
}

record_id() { # ID: replaces the record. Meanwhile the routers may not record theirs
  ours patch role weft --type=json \
    --patch '[{"op": "replace", "path": "/rules/0/verbs", "value": ["get"]}]' &&
    ours delete configmap weft-cluster &&
    ours create configmap weft-cluster --from-literal="id=$1" &&
    ours patch configmap weft-cluster --patch '{"immutable": true}' &&
    ours patch role weft --type=json \
      --patch '[{"op": "replace", "path": "/rules/0/verbs", "value": ["get", "create", "patch"]}]'
}

# The record names another cluster for a while. node4 has no pods, so it moves there, and later
# back.
other_cluster() {
  local id other=0123456789abcdef0123456789abcdef
  id=$(recorded_id) && cluster start node4 --register-with-taints=nobody=here:NoSchedule &&
    has_joined node4 && record_id $other &&
    soon is_in $other node4 && soon says WeftIsInAnotherCluster network_reason node2 &&
    soon says "node2 takes no new pods" weft node2 status && run_on node2 held && sleep 5 &&
    [ -z "$(address held)" ] &&
    is_in "$id" node2 && reaches_near far && record_id "$id" && ready pod/held &&
    soon is_in "$id" node4 &&
    soon on node4 ping -c 1 -W 1 "$(address far)" && kubectl delete pod held && remove_node node4 &&
    rm -rf "$K/now/nodes/node4"
}

has_no_ring() { weft "$1" status -o json | jq -e '(.ready | not) and .ipam.owners == []'; } # NODE

closed_port() { # as many nodes as there are, and one more, cannot reach the old ones at first
  local node new=(node{4..7})
  for node in node{1..3}; do
    on $node nft -f - <<'NFT'
table inet closed {
  chain input {
    type filter hook input priority -300
    ip saddr 172.31.7.14-172.31.7.17 tcp dport 6783 drop
    ip saddr 172.31.7.14-172.31.7.17 tcp sport 6783 drop
  }
}
NFT
  done
  for node in "${new[@]}"; do cluster start "$node" & done
  wait
  local waited=0
  for node in "${new[@]}"; do soon has_no_ring "$node" || waited=1; done
  sleep 10
  has_no_ring node4 || waited=1
  for node in node{1..3}; do on $node nft delete table inet closed; done
  [ $waited = 0 ] && has_joined "${new[@]}" && soon on node4 ping -c 1 -W 1 "$(address far)" ||
    return 1
  for node in "${new[@]}"; do remove_node "$node" && rm -rf "$K/now/nodes/$node" || return 1; done
}

scaled_to_zero() { # the routers of all nodes are replaced by that of a new one
  local id node
  id=$(recorded_id) &&
    ours patch daemonset weft \
      --patch '{"spec": {"template": {"spec": {"nodeSelector": {"new": "true"}}}}}' || return 1
  for node in node2 node3; do remove_node $node || return 1; done
  ours wait --for=delete pod -l app.kubernetes.io/name=weft --timeout="${TIMEOUT}s" &&
    cluster signal node1 kubelet KILL && rm -rf "$K/now/nodes/node4" &&
    cluster start node4 --node-labels=new=true && soon has_no_ring node4 && sleep 5 &&
    has_no_ring node4 &&
    kubectl delete node node1 && has_joined node4 && is_in "$id" node4 && run_on node4 first &&
    ready pod/first
}

membership_checks() {
  holds "a running cluster records its ID again" record_returns
  holds "a cluster keeps its ID and its pods if all objects are deleted and installed again" \
    reinstalled
  holds "a node of another cluster joins if it has no pods, and otherwise takes none" other_cluster
  holds "a majority of new nodes behind a closed port founds no second cluster" closed_port
  holds "a cluster that was scaled to zero is founded again" scaled_to_zero
}
