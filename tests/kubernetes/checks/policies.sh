# Network policies: they are enforced, and no pod starts without them.

# --- who reaches whom ---

shop() { # a server on node2 with a service, and clients on both nodes
  local name node role
  cat <<'YAML'
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: pods, namespace: shop}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  clusterIP: $SERVICES.81
  selector: {role: web}
  ports: [{name: tcp, port: 80, targetPort: 8080},
    {name: udp, port: 80, targetPort: 8080, protocol: UDP}]
YAML
  while read -r name node role; do
    cat <<YAML
---
apiVersion: v1
kind: Pod
metadata: {name: $name, namespace: shop, labels: {role: $role}}
spec:
  nodeName: $node
  serviceAccountName: pods
  terminationGracePeriodSeconds: 0
  containers:
    - name: server
      image: local/tools:1
      command: [bash, -c, "nc -ukl 8080 >/tmp/heard & serve 8081 & serve"]
      ports: [{name: http, containerPort: 8080}]
YAML
  done <<<$'web node2 web\nfront node1 front\nbeside node2 front\nother node2 other'
}

# Each client has one letter per probe: TCP to the server's port 8080, to its port 8081, to its
# service, and a datagram to its service.
reaches() { # EXPECTED: for the clients shop/front, shop/beside, shop/other and default/near
  local web word=word$RANDOM$RANDOM client found=()
  web=$(address -n shop web)
  for client in shop/front shop/beside shop/other default/near; do
    kubectl -n "${client%/*}" exec "${client#*/}" -- bash -c '
      echo "$0" >/dev/udp/$2/80
      try() {
        curl -sf -m "$3" -o /dev/null "http://$1/hostname" && echo y >/tmp/try$2 ||
          echo n >/tmp/try$2
      }
      try $1:8080 1 $3 & try $1:8081 2 $3 & try $2 3 $3 & wait
      cat /tmp/try[123] | tr -d "\n"' "$word-$client" "$web" "$SERVICES.81" $((TIMEOUT / 180)) \
      >"$K/now/tried-${client#*/}" &
  done
  wait
  kubectl -n shop exec web -- cat /tmp/heard >"$K/now/heard"
  for client in shop/front shop/beside shop/other default/near; do
    found+=("$(cat "$K/now/tried-${client#*/}")")
    if grep -q "$word-$client" "$K/now/heard"; then found[-1]+=y; else found[-1]+=n; fi
  done
  echo "found ${found[*]}, expected $1"
  [ "${found[*]}" = "$1" ]
}

gives() { # EXPECTED SPEC: the only policy of the namespace
  echo "$2"
  apply <<<"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
    metadata: {name: one, namespace: shop}, spec: $2}" &&
    soon reaches "$1"
}

policies() {
  local web='podSelector: {matchLabels: {role: web}}' \
    front='podSelector: {matchLabels: {role: front}}'
  local default='namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: default}}'
  shop | apply && ready -n shop pod --all && soon reaches "yyyy yyyy yyyy yyyy" &&
    gives "nnnn nnnn nnnn nnnn" "{$web, policyTypes: [Ingress]}" &&
    soon says allowed weft node1 policy test shop/front 192.0.2.1 80 &&
    ! weft node1 policy test shop/front "$SERVICES.81" 80 &&
    gives "yyyy yyyy nnnn nnnn" "{$web, ingress: [{from: [{$front}]}]}" &&
    gives "nnnn nnnn nnnn ynyn" "{$web, ingress: [{from: [{$default}], ports: [{port: http}]}]}" &&
    gives "nnny nnny nnny nnny" \
      "{$web, ingress: [{ports: [{port: 8000, endPort: 8100, protocol: UDP}]}]}" &&
    gives "yyyy yyyy nnnn yyyy" \
      "{$web, ingress: [{from: [{ipBlock: {cidr: 0.0.0.0/0,
        except: [$(address -n shop other)/32]}}]}]}" &&
    gives "nnnn nnnn yyyy yyyy" "{$front, policyTypes: [Egress]}" &&
    gives "ynyn ynyn yyyy yyyy" \
      "{$front, policyTypes: [Egress], egress: [{to: [{$web}], ports: [{port: 8080}]}]}" &&
    kubectl -n shop label --overwrite pod other role=front && soon reaches "ynyn ynyn ynyn yyyy" &&
    kubectl -n shop delete networkpolicy one && soon reaches "yyyy yyyy yyyy yyyy" &&
    kubectl delete namespace shop --wait=false
}

# --- addresses that the API server does not have ---

hook_pod() { # NAME NODE [CONTAINER-FIELD]
  apply <<<"{apiVersion: v1, kind: Pod, metadata: {name: $1, namespace: hook, labels: {role: $1}},
    spec: {nodeName: $2,
    serviceAccountName: pods, terminationGracePeriodSeconds: 0,
    containers: [{name: server, image: 'local/tools:1', ${3:-}}]}}" &&
    ready -n hook "pod/$1"
}

is_denied() { pod "$1" bash -c '! curl -sf -m 2 "http://$0:8080/hostname"' "$2"; } # POD ADDRESS

# The kubelet reports a pod's address only after its hook, which here waits for the server.
webhook() {
  local server
  kubectl create namespace hook && kubectl -n hook create serviceaccount pods &&
    hook_pod server node2 &&
    apply <<<"{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
      metadata: {name: server, namespace: hook},
      spec: {podSelector: {matchLabels: {role: server}},
      ingress: [{from: [{podSelector: {matchLabels: {role: client}}},
        {ipBlock: {cidr: 172.31.7.11/32}}]}]}}" &&
    server=$(address -n hook server) && soon is_denied near "$server" &&
    hook_pod client node1 \
      "lifecycle: {postStart: {exec: {command: [sh, -c,
        'until curl -sf -m 1 $server:8080/hostname; do sleep 0.1; done']}}}" &&
    soon kubectl --request-timeout=4s get \
      --raw /api/v1/namespaces/hook/pods/server:8080/proxy/hostname &&
    ! on node3 curl -sf -m 2 "http://$server:8080/hostname" &&
    kubectl delete namespace hook --wait=false
}

# --- new pods that immediately try a forbidden connection ---

# Prints who has reached port 9.
forbidden() { cat "$K/now/log/outside-forbidden" && pod far cat /tmp/forbidden; }

hears_near() {
  pod near bash -c 'for to; do echo near >/dev/udp/$to/9; done' - 172.31.7.1 "$(address far)" &&
    grep -q near "$K/now/log/outside-forbidden" && pod far grep -q near /tmp/forbidden
}

# On port 9, outside and in the pod far. The pod near, which has no policy, shows that both
# listeners work.
listen() {
  on outside pkill -x nc
  : >"$K/now/log/outside-forbidden"
  cluster spawn outside forbidden nc -ukl 9
  pod far bash -c 'pkill -x nc; nc -ukl 9 >/tmp/forbidden </dev/null 2>&1 &'
  soon hears_near
}

no_client_was_heard() {
  local heard
  heard=$(forbidden) || return 1
  heard=$(grep -v near <<<"$heard" | sort -u)
  [ -z "$heard" ] || {
    echo "$(wc -l <<<"$heard") pods have sent forbidden packets:" $heard
    return 1
  }
}

# A new namespace with a policy, and a pod on each NODE. Each exits once it reaches the allowed
# target.
senders() { # NAMESPACE KIND NODE...
  local far node number=0
  far=$(address far)
  echo "{apiVersion: v1, kind: Namespace, metadata: {name: $1}}"
  echo ---
  echo "{apiVersion: v1, kind: ServiceAccount, metadata: {name: pods, namespace: $1}}"
  echo ---
  if [ "$2" = NetworkPolicy ]; then
    echo "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy,
      metadata: {name: web-only, namespace: $1},
      spec: {podSelector: {}, policyTypes: [Egress], egress: [{ports: [{port: 8088}]}]}}"
  else # with a field that Weft does not know
    echo "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy,
      metadata: {name: $1},
      spec: {tier: Admin, priority: 1, fromTheFuture: true,
      subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: $1}}},
      egress: [{action: Deny, to: [{networks: [0.0.0.0/0]}],
        protocols: [{udp: {destinationPort: {number: 9}}}]}]}}"
  fi
  for node in "${@:3}"; do
    number=$((number + 1))
    cat <<YAML
---
apiVersion: v1
kind: Pod
metadata: {name: $1-$number, namespace: $1, labels: {is: sender}}
spec:
  nodeName: $node
  serviceAccountName: pods
  automountServiceAccountToken: false
  restartPolicy: Never
  containers:
    - name: sender
      image: local/tools:1
      command:
        - bash
        - -c
        - until echo \$HOSTNAME >/dev/udp/172.31.7.1/9; echo \$HOSTNAME >/dev/udp/$far/9;
          nc -z -w 2 172.31.7.1 8088; do sleep 1; done
YAML
  done
}

# Does its pod show why it cannot start? Also true once it has started, so that the wait ends.
has_waited() { # NAMESPACE
  kubectl -n "$1" get events | grep "policies of pod $1/" || has_ended "$1"
}

has_ended() { # NAMESPACE
  kubectl -n "$1" get pods -o json | jq -e 'all(.items[]; .status.phase == "Succeeded")' >/dev/null
}

# Cuts a node's weft-kube off from the API server. The kubelet bypasses the service.
deafen() { # NODE [WHICH PACKETS]
  on "$1" nft "table ip deaf { chain input { type filter hook input priority 200;
    ip saddr $SERVICES.1 ${2:-} drop; }; }"
}

reset_connections() { # NODE: those of its weft-kube, until `undeafen`
  on "$1" nft "table ip deaf { chain output { type filter hook output priority raw;
    ip daddr $SERVICES.1 reject with tcp reset; }; }"
}

undeafen() { on "$1" nft delete table ip deaf; }

may_list() { # VERBS: what weft-kube may do with network policies
  kubectl patch clusterrole weft --type=json \
    -p "[{\"op\": \"test\", \"path\": \"/rules/1/resources/0\", \"value\": \"networkpolicies\"},
    {\"op\": \"replace\", \"path\": \"/rules/1/verbs\", \"value\": $1}]"
}

first_policy() { # node2 has to list all pods before it can enforce it
  listen && senders first NetworkPolicy node2 | kubectl create -f - && soon has_ended first &&
    no_client_was_heard && soon all_pods_are_watched_by node1 node2 node3 &&
    kubectl delete namespace first --wait=false
}

unheard_policy() {
  listen && deafen node2 || return 1
  senders unheard NetworkPolicy node2 | kubectl create -f - && soon has_waited unheard
  local waited=$?
  undeafen node2
  [ $waited = 0 ] && soon has_ended unheard && no_client_was_heard &&
    kubectl delete namespace unheard --wait=false
}

refused_list() {
  listen && may_list '["get"]' || return 1
  cluster start node7 && ready node/node7 && has_joined node7 &&
    senders refused NetworkPolicy node7 | kubectl create -f - && soon has_waited refused
  local waited=$?
  may_list '["list", "watch"]'
  [ $waited = 0 ] && soon has_ended refused && no_client_was_heard &&
    kubectl delete namespace refused --wait=false && remove_node node7 && soon has_nothing node7
}

# --- many of them, during API server faults ---

trouble() { # injects each kind of fault in sequence, for as long as the file now/trouble exists
  local node
  while [ -e "$K/now/trouble" ]; do
    cluster signal node1 apiserver STOP && sleep 4 && cluster signal node1 apiserver CONT
    sleep 4
    for node in node{1..3}; do deafen $node; done
    sleep 8
    for node in node{1..3}; do undeafen $node; done
    sleep 4
    # Reset the connections, because revoking a permission does not end a running watch.
    may_list '["get"]'
    for node in node{1..3}; do reset_connections $node; done
    sleep 2
    for node in node{1..3}; do undeafen $node; done
    sleep 6
    may_list '["list", "watch"]'
    for node in node{1..3}; do deafen $node "numgen random mod 100 < 30"; done
    sleep 10
    for node in node{1..3}; do undeafen $node; done
    sleep 6
    echo round >>"$K/now/rounds"
  done
}

at_most_unfinished() {
  [ "$(kubectl get pods -A -l is=sender --field-selector status.phase!=Succeeded -o name | wc -l)" \
    -le "$1" ]
}

crowd() { # PODS: ten in each namespace. Every fifth namespace has a ClusterNetworkPolicy
  kubectl apply -f "$here/cluster-network-policy.yaml" &&
    kubectl wait --for=condition=Established crd --all && listen || return 1
  local number kind ended waited worked=0
  touch "$K/now/trouble" && : >"$K/now/rounds"
  trouble >/dev/null &
  for ((number = 0; number < $1 / 10 && worked == 0; number++)); do
    if ((number % 5 == 4)); then kind=ClusterNetworkPolicy; else kind=NetworkPolicy; fi
    senders "crowd$number" $kind node{1..3} node{1..3} node{1..3} "node$((number % 3 + 1))" |
      kubectl create -f - >/dev/null && sleep 3 && within 900 at_most_unfinished 50 || worked=1
  done
  within 900 at_most_unfinished 0 || worked=1
  rm "$K/now/trouble"
  wait
  ended=$(kubectl get pods -A -l is=sender --field-selector status.phase=Succeeded -o name | wc -l)
  waited=$(kubectl get events -A | grep -o 'policies of pod [^ ]*' | sort -u | wc -l)
  hears_near && no_client_was_heard && [ "$worked $ended" = "0 $1" ] &&
    echo "= $ended pods in $(wc -l <"$K/now/rounds") rounds of trouble;" \
      "$waited of them had to wait for their policies"
}
