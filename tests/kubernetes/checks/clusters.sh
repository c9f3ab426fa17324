# Two clusters share one pod network, as docs/kubernetes.md says.
#
#   paris: node1 (gateway), node2 ── outside ── tokyo: node8 (gateway), node9
#                            (forwards only UDP 6783)

second() { CLUSTER=second "$@"; } # COMMAND...: in the second cluster

in_context() { # what the guide's reader runs as kubectl
  if [ "$2" = tokyo ]; then second cluster kubectl "${@:3}"; else cluster kubectl "${@:3}"; fi
}

limit_link() { # RULE: for what passes between the data centres
  on outside nft -f - <<NFT
table inet wan
delete table inet wan
table inet wan {
  chain forward {
    type filter hook forward priority 0; policy drop
    ip saddr 172.31.7.0/24 ip daddr 172.31.7.0/24 accept
    ip saddr 172.31.8.0/24 ip daddr 172.31.8.0/24 accept
    $1
  }
}
NFT
}

open_link() { limit_link 'udp dport 6783 accept; udp sport 6783 accept'; }
fetches() { pod "$1" curl -fsS -m 2 "http://$2:8080/hostname"; } # POD ADDRESS
is_denied_to() { ! second fetches remote "$(address "$1")"; }    # POD

clusters_are_joined() {
  local commands
  commands=$(steps kubernetes.md "Connect two clusters" |
    sed -e 's/^\$ kubectl/in_context/; s/^\$ //; s/kubectl/in_context/g' \
    -e 's/paris1/node1/; s/tokyo1/node8/; s/203.0.113.1/172.31.7.11/')
  second cluster second node8 node9 && open_link &&
    (cd "$root" && eval "${commands//$'\n'/ && }") &&
    second run_on node9 remote && second ready pod/remote &&
    [ "$(second recorded_id)" = "$(recorded_id)" ] &&
    soon second fetches remote "$(address far)" && soon fetches far "$(second address remote)"
}

starts_without_link() {
  limit_link '' && second run_on node9 later && second ready pod/later && is_denied_to far
  local started=$?
  open_link && soon fetches far "$(second address later)" && return $started
}

denies_other_cluster() { # POLICY: it applies to the pod far
  local to
  to=$(address far)
  soon second fetches remote "$to" && apply <<<"$1" && soon is_denied_to far &&
    second fetches remote "$(address near)" &&
    kubectl delete -f - <<<"$1" && soon second fetches remote "$to"
}

two_clusters_checks() {
  local far='podSelector: {matchLabels: {name: far}}'
  holds "the manifest gives a cluster of one node its network" one_node &&
    holds "others reach the first pod of a new node" new_node &&
    holds "a second cluster joins as the guide says, and pods talk both ways" clusters_are_joined ||
    return
  holds "a NetworkPolicy that admits all namespaces denies the other cluster" denies_other_cluster \
    "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: ours},
      spec: {$far, ingress: [{from: [{namespaceSelector: {}}]}]}}"
  kubectl apply -f "$here/cluster-network-policy.yaml" >/dev/null &&
    kubectl wait --for=condition=Established crd --all >/dev/null
  holds "a ClusterNetworkPolicy that denies all pods denies the other cluster" \
    denies_other_cluster \
    "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
      metadata: {name: none}, spec: {tier: Admin, priority: 1,
      subject: {pods: {namespaceSelector: {}, $far}},
      ingress: [{action: Deny, from: [{namespaces: {}}]}]}}"
  holds "the second cluster starts pods while the link is down" starts_without_link
}
