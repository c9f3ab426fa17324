# Rollouts that go wrong, and nodes that lack the API server or their peers. `traffic` and `arrived`
# are in restarts.sh.

has_one_new_pod() { [ "$(routers -o name | wc -l)" = $(($(nodes | wc -w) + 1)) ]; }
undo() { ours rollout undo daemonset/weft && rolled_out; }
local_status() { on "$1" "$programs/weft" status -o json; } # NODE: needs no API server

problem() { # NODE CODE
  jq -ner "input.problems[] | select(.code == \"$2\") | .message" <<<"$(local_status "$1")"
}

lacks_problem() { # NODE CODE
  jq -ne "input | all(.problems[]; .code != \"$2\")" <<<"$(local_status "$1")"
}

fetches_far() { pod near curl -fsS -m 2 "http://$(address far):8080/hostname"; }
far_is_closed() { says "timed out" fetches_far || says "Timeout" fetches_far; }

# Once the command says this, the rollout stays at one node, and its rollback keeps all old pods.
stalls() { # TEXT COMMAND...
  local stayed=0
  soon says "$@" && sleep 20 && has_one_new_pod || stayed=1
  undo && [ $stayed = 0 ] && [ "$(router_ids)" = "$old_routers" ]
}

deleted_pod() { # as the remedies in `weft status` say
  traffic
  ours delete "$(router node2)" && rolled_out && arrived 0.5 50
}

missing_image() {
  old_routers=$(router_ids)
  traffic
  ours set image daemonset/weft '*=weft.invalid/weft:missing' && stalls ImagePull routers &&
    arrived 0.5 0
}

# `kubectl describe` must show the text, and the rollback must undo the setting.
bad_setting() { # NAME VALUE TEXT SILENCE LOST
  local stalled=0
  old_routers=$(router_ids)
  traffic
  ours set env daemonset/weft "$1=$2" &&
    stalls "$3" ours describe pods -l app.kubernetes.io/name=weft || stalled=1
  ! says "$1" ours set env daemonset/weft --list && arrived "${@:4}" && return $stalled
}

unreachable_port() {
  local node result=0
  for node in $(nodes); do
    on "$node" nft 'table inet port { chain input { type filter hook input priority raw;
      th dport 7000 drop; }; }'
  done
  bad_setting WEFT_PORT 7000 "has given the node back: the router reaches no peer" 18 1800 ||
    result=1
  for node in $(nodes); do on "$node" nft delete table inet port; done
  return $result
}

overlay_webhook() { # it runs in the network of the pod far, and exempts no namespace
  local far netns figure result=0 pem=$K/now/webhook.pem
  far=$(address far)
  netns=$(weft node2 status attachments -o json |
    jq -r '.. | select(.pod?.name? == "far") | .netns')
  openssl req -x509 -newkey rsa:2048 -nodes -keyout "$pem.key" -out "$pem" -subj /CN=webhook \
    -addext "subjectAltName=IP:$far" 2>/dev/null
  cluster spawn node2 webhook nsenter --net="$netns" socat \
    "OPENSSL-LISTEN:8443,fork,reuseaddr,verify=0,cert=$pem,key=$pem.key" "EXEC:$here/webhook.sh"
  apply <<YAML
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: overlay}
webhooks:
  - name: overlay.weft.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    failurePolicy: Fail
    rules: [{operations: [CREATE, DELETE], apiGroups: [""], apiVersions: [v1], resources: [pods]}]
    clientConfig: {url: "https://$far:8443", caBundle: $(base64 -w0 "$pem")}
YAML
  soon says "admitted over the overlay" ours run any --image=any --dry-run=server &&
    figure=$(update 0.5 100) || result=1
  kubectl delete validatingwebhookconfiguration overlay
  cluster signal node2 webhook KILL
  echo "${figure:-}"
  return $result
}

incarnations() { for node in node{1..3}; do local_status $node | jq .peer.incarnation; done; }
has_handed_over() { [ "$(incarnations)" != "$1" ]; } # INCARNATIONS

outage_in_rollout() { # from the moment at which the first old router stops
  local before
  before=$(incarnations)
  traffic
  ours rollout restart daemonset/weft && soon has_handed_over "$before" &&
    cluster signal node1 apiserver KILL && sleep "${AWAY:-15}" &&
    cluster apiserver && rolled_out && arrived 0.5 100
}

has_surge_pod() {
  routers -o json |
    jq -er '.items[].spec | select(.nodeName == null) |
      .affinity | .. | strings | select(startswith("node"))'
}

absent_node() { # while the first new router is on trial, another node is off the network
  local away=node3 result=0
  cluster signal node1 scheduler STOP # fixes the order of the two events
  ours rollout restart daemonset/weft && soon has_surge_pod || result=1
  [ "$(has_surge_pod)" != node3 ] || away=node2
  on outside ip link set $away down
  cluster signal node1 scheduler CONT
  sleep 25
  on outside ip link set $away up
  rolled_out && return $result
}

stale_view() { # the last known policy stays, although it was deleted
  local result=0
  apply <<<'{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
    spec: {podSelector: {matchLabels: {name: far}}}}' &&
    soon far_is_closed && lacks_problem node2 kubernetes-stale && deafen node2 || return 1
  kubectl delete networkpolicy closed && within 55 problem node2 kubernetes-stale &&
    far_is_closed && soon says "not in force on node2" weft node1 status -o json &&
    lacks_problem node1 kubernetes-stale || result=1
  undeafen node2
  soon lacks_problem node2 kubernetes-stale && soon fetches_far && return $result
}

forbidden_watch() {
  local result=0
  may_list '["list"]' &&
    soon says "networkpolicies.networking.k8s.io is forbidden" problem node1 kubernetes-stale ||
    result=1
  manifest | kubectl apply -f - && soon lacks_problem node1 kubernetes-stale && return $result
}

# The CRD is replaced under the running routers. The last version is one that Weft does not know.
policy_versions() {
  local version
  for version in v1alpha2 v1beta1 v1; do
    sed "s/v1alpha2/$version/" "$here/cluster-network-policy.yaml" | kubectl create -f - &&
      kubectl wait --for=condition=Established -f "$here/cluster-network-policy.yaml" &&
      apply <<<"{apiVersion: policy.networking.k8s.io/$version, kind: ClusterNetworkPolicy,
        metadata: {name: closed},
        spec: {tier: Admin, priority: 1, subject: {namespaces: {}},
          ingress: [{action: Deny, from: [{namespaces: {}}]}]}}" &&
      soon far_is_closed && kubectl delete -f "$here/cluster-network-policy.yaml" &&
      soon fetches_far || return 1
  done
}

# node4 is behind a closed port, and at first shares its address with the Node of a machine that is
# gone.
never_joined() {
  local node result=0
  for node in node{1..3}; do
    on $node nft 'table inet closed { chain input { type filter hook input priority raw
      ip saddr 172.31.7.14 tcp dport 6783 drop; ip saddr 172.31.7.14 tcp sport 6783 drop; }; }'
  done
  apply <<<'{apiVersion: v1, kind: Node, metadata: {name: twin},
    status: {addresses: [{type: InternalIP, address: 172.31.7.14}]}}' &&
    cluster start node4 && soon says "InternalIP 172.31.7.14" problem node4 node-address-shared &&
    kubectl delete node twin && soon lacks_problem node4 node-address-shared && sleep 10 &&
    says NotReady kubectl get node node4 || result=1
  for node in node{1..3}; do on $node nft delete table inet closed; done
  ready node/node4 && remove_node node4 && rm -rf "$K/now/nodes/node4" && return $result
}

broken_router() { # only the router of node3 reads this setting, because only that node reboots
  local result=0
  ours patch configmap weft --patch '{"data": {"WEFT_MTU": "large"}}' && cluster gone node3 &&
    cluster start node3 && soon says WeftIsDown kubectl get node node3 -o json &&
    soon says network-unavailable kubectl get node node3 -o json || result=1
  ours patch configmap weft --patch '{"data": {"WEFT_MTU": null}}'
  ours delete "$(router node3)" && has_joined node3 && rolled_out && return $result
}

deleted_first() { manifest | kubectl delete -f - && uninstalled; }
third_pod() { run_on node3 third && ready pod/third && rolled_out; }

rollout_checks() {
  holds "every node has a pod" third_pod || return
  holds "a rollout pauses traffic for at most 0.5 s, and fails no request" update 0.5 100
  holds "the same if a router's pod is deleted" deleted_pod
  holds "the same if every pod needs a webhook on the overlay" overlay_webhook
  holds "a missing image stops the rollout, and costs nothing" missing_image
  holds "the same for an invalid setting" bad_setting WEFT_MTU large "invalid value 'large'" 0.5 0
  holds "a router that reaches no peer stops the rollout, and the old one returns" unreachable_port
  holds "the outage of another node does not stop it" absent_node
  holds "five kills in a row cost at most 1 s each, and show in the events and the metrics" \
    killed 1 500
  holds "a node that loses the API server keeps its policies, and reports that" stale_view
  holds "a forbidden watch is reported" forbidden_watch
  holds "ClusterNetworkPolicy holds in whichever version is served" policy_versions
  holds "a node is not Ready before it has joined, and reports an address that it shares" \
    never_joined
  holds "a rollout that loses the API server pauses traffic for at most 0.5 s" outage_in_rollout
  holds "a node whose router cannot start takes no pods" broken_router
  holds "uninstall.yaml leaves nothing behind, although the manifest was deleted first" \
    deleted_first
}
