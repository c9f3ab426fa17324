# The tasks that follow an installation, as docs/kubernetes.md describes them.

recipe() { # HEADING: types the commands of that section
  local lines line
  mapfile -t lines < <(steps kubernetes.md "$1")
  [ ${#lines[@]} -gt 0 ] && mkdir -p "$K/now/reader" &&
    ln -sfn "$root/examples" "$K/now/reader/examples" || return 1
  (
    weft() { "$programs/weft" "$@"; }
    helm() { cluster helm "$@"; }
    cd "$K/now/reader" || exit
    for line in "${lines[@]}"; do eval "${line#'$ '}" || exit; done
  )
}

dual_stack_by_default() {
  local far6
  manifest | kubectl apply -f - && create_secret && apply "$here/pods.yaml" &&
    apply "$here/far.yaml" && ready pod/near pod/far && rolled_out &&
    far6=$(kubectl get pod far -o 'jsonpath={.status.podIPs[1].ip}') &&
    soon pod near curl -fsS -m 2 "http://[$far6]:8080/hostname" && echo "= $far6"
}

logs_are_json() {
  local container
  for container in weft kube plugin; do
    ours logs "$(router node1)" -c $container | jq -se 'length > 0 and all(has("level"))' ||
      return 1
  done
}

captures_by_name() {
  web_pod web web node2 && ready pod/web &&
    pod near sh -c "ping -w $TIMEOUT -i 0.2 $(address web) >/dev/null 2>&1 </dev/null &" &&
    says ICMP recipe "Look at a node" &&
    says ICMP weft node2 capture --container web --count 1 icmp &&
    pod near pkill ping && kubectl delete pod web
}

has_mtu() { says "$2" pod "$1" cat /sys/class/net/eth0/mtu; } # POD MTU
passes_large_pings() { pod near ping -c 3 -i 0.2 -W 1 -s 4000 "$(address far)"; }

undone_mtu() {
  recipe "Change a setting" && rolled_out && soon passes_large_pings &&
    run_on node2 small && ready pod/small && has_mtu small 1400 && kubectl delete pod small &&
    undo && soon passes_large_pings &&
    run_on node2 usual && ready pod/usual && has_mtu usual 1450 && kubectl delete pod usual
}

excluded_node() { # it lacks the label that the DaemonSet selects
  apply <<<'{apiVersion: v1, kind: Node, metadata: {name: bare},
    status: {addresses: [{type: InternalIP, address: 172.31.7.1}]}}' && sleep 15 &&
    lacks_problem node1 target-unreachable && ! says 172.31.7.1: ours logs "$(router node1)" -c kube
  local result=$?
  kubectl delete node bare && return $result
}

has_rate_limit() { on node1 tc qdisc | grep 'tbf.*rate 1Mbit'; }

bandwidth_limit() {
  local limit='annotations: {kubernetes.io/ingress-bandwidth: 1M}'
  web_pod slow slow node1 "$limit" && ready pod/slow &&
    soon says default/slow problem node1 kubernetes-unsupported && kubectl delete pod slow &&
    add_plugins node1 bandwidth && ours delete "$(router node1)" && rolled_out &&
    web_pod slow slow node1 "$limit" && ready pod/slow && has_rate_limit &&
    lacks_problem node1 kubernetes-unsupported && kubectl delete pod slow
}

admin_policy() {
  local crd=$K/now/admin-policy.yaml
  sed 's/clusternetwork/adminnetwork/; s/ClusterNetwork/AdminNetwork/; s/v1alpha2/v1alpha1/' \
    "$here/cluster-network-policy.yaml" >"$crd" && kubectl create -f "$crd" &&
    kubectl wait --for=condition=Established -f "$crd" &&
    apply <<<'{apiVersion: policy.networking.k8s.io/v1alpha1, kind: AdminNetworkPolicy,
      metadata: {name: closed}, spec: {priority: 1}}' &&
    soon says "such as closed" problem node1 kubernetes-unsupported && kubectl delete -f "$crd" &&
    soon lacks_problem node1 kubernetes-unsupported
}

restored_etcd() { # the backup has a policy that was deleted since
  local before
  before=$(incarnations 2>/dev/null)
  apply <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
    spec: {podSelector: {matchLabels: {name: far}}}}' && soon far_is_closed && cluster backup &&
    seq -f '{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "n%g"}}' 500 |
    kubectl create -f - >/dev/null && kubectl delete networkpolicy closed && soon fetches_far &&
    cluster restore && within 30 far_is_closed && soon recipe "Restore etcd" &&
    kubectl delete networkpolicy closed && within 5 fetches_far &&
    run_on node2 later && ready pod/later && kubectl delete pod later &&
    [ "$(incarnations 2>/dev/null)" = "$before" ]
}

adopted_by_helm() {
  mkdir -p "$K/now/reader" &&
    echo 'settings: {WEFT_LOG_FORMAT: json}' >"$K/now/reader/values.yaml" && traffic &&
    recipe "Adopt the manifest with Helm" && rolled_out && helm status weft && arrived 0.5 100
}

moved_namespace() {
  traffic
  recipe "Move to another namespace" && soon has_no_old_pod && [ -z "$(routers -o name)" ] &&
    namespace=network soon has_no_problem && arrived 5 500
}

room_on() { # NODE RESOURCE: what is left to request, in millicores, KiB or pods
  kubectl get nodes,pods --all-namespaces -o json | jq --arg node "$1" --arg name "$2" '
    def amount: capture("(?<number>[0-9]+)(?<unit>.*)") | (.number | tonumber) *
      {"": (if $name == "cpu" then 1000 else 1 end), m: 1, Ki: 1, Mi: 1024}[.unit];
    .items | (.[] | select(.kind == "Node" and .metadata.name == $node) |
      .status.allocatable[$name] | amount) - ([.[].spec | select(.nodeName == $node) |
      if $name == "pods" then 1 else .containers[].resources.requests[$name] // "0" | amount end
    ] | add)'
}

filler() { # NAME NODE REQUESTS
  apply <<YAML
{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {name: filler}},
 spec: {nodeName: $2, terminationGracePeriodSeconds: 0,
   containers: [{name: server, image: local/tools:1, resources: {requests: {$3}}}]}}
YAML
}

count_full() { [ "$(routers -l weft.dev/node-full -o name | wc -l)" = "$1" ]; }
all_pods() { kubectl get pods -A -l 'app.kubernetes.io/name!=weft' -o 'jsonpath={..metadata.uid}'; }

fill_nodes() { # node1 by CPU, node2 by memory, and node3 by the number of pods
  cluster start node3 --max-pods=2 && ready node/node3 && rolled_out && soon count_full 0 &&
    filler cpu node1 "cpu: $(($(room_on node1 cpu) - 100))m" &&
    filler memory node2 "memory: $(($(room_on node2 memory) - 65536))Ki" &&
    filler count node3 '' && ready pods -l name=filler && soon count_full 3
}

full_rollout() {
  local before
  before=$(all_pods)
  traffic
  ours rollout restart daemonset/weft && rolled_out && [ "$(all_pods)" = "$before" ] &&
    arrived 3 600
}

bad_image_on_full_nodes() {
  local before kept
  before=$(all_pods)
  ours set image daemonset/weft '*=weft.invalid/weft:missing' && soon says ImagePull routers &&
    sleep 45 && kept=$(routers | grep -c ' 3/3 ')
  undo && [ "$kept" = 2 ] && [ "$(all_pods)" = "$before" ] && soon fetches_far &&
    kubectl delete pods -l name=filler && soon count_full 0
}

operation_checks() {
  holds "the pods of a dual-stack cluster have IPv6 without a setting" dual_stack_by_default ||
    return
  holds "all three containers log JSON" logs_are_json
  holds "weft capture takes the name of a pod" captures_by_name
  holds "a lower MTU spares running pods, and ends with its setting" undone_mtu
  holds "a node that the DaemonSet excludes is not dialled" excluded_node
  holds "a bandwidth limit is reported until its plugin is there, and then holds" bandwidth_limit
  holds "an AdminNetworkPolicy is reported" admin_policy
  holds "a running cluster is encrypted as the guide says" first_secret
  holds "after a restore of etcd, policies hold and pods start, without a restart" restored_etcd
  holds "helm adopts the manifest as the guide says" adopted_by_helm &&
    holds "Weft moves to another namespace as the guide says" moved_namespace || return
  local namespace=network
  holds "nodes that are full by CPU, memory and pods are labelled" fill_nodes && {
    holds "a rollout over them removes no pod, and pauses traffic for at most 3 s" full_rollout
    holds "a missing image costs one of them its router, until the rollback" \
      bad_image_on_full_nodes
  }
  holds "the chart leaves nothing behind" helm_uninstall
}
