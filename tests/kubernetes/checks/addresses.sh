# Stable addresses: LoadBalancer VIPs in the LAN, static pod IPs, and egress IPs.

LAN=172.31.7 LAN6=fd00:31:7:

balancer() { # NAME POD [FIELDS]: a service of the type LoadBalancer for the pods with this name
  apply <<YAML
{apiVersion: v1, kind: Service, metadata: {name: $1, labels: {check: balancer}},
 spec: {type: LoadBalancer, selector: {name: $2}, ports: [{port: 80, targetPort: 8080}], ${3:-}}}
YAML
}

addresses_of() { kubectl get service "$1" -o 'jsonpath={.status.loadBalancer.ingress[*].ip}'; }
has_addresses() { [ "$(addresses_of "$1")" = "$2" ]; } # SERVICE ADDRESSES

lacks() { # SERVICE REASON
  says "$2" kubectl get service "$1" -o 'jsonpath={.status.conditions[*].message}' &&
    has_addresses "$1" ""
}

answers() { [ "$(on outside curl -gfsS -m 2 "http://$1")" = "$2" ]; } # URL TEXT

owner() { # ADDRESS
  weft node1 status -o json |
    jq -er "first((.published + .egress)[] | select(.address == \"$1\")).host"
}

is_on() { # ADDRESS NODE
  [ "$(owner "$1")" = "$2" ]
}

is_free() { # ADDRESS
  ! on outside ping -c 1 -W 1 "$1" && ! weft node1 status -o json | grep -F "\"$1\""
}

balancers() {
  balancer any far && soon has_addresses any $LAN.50 && soon answers $LAN.50/hostname far &&
    soon pod near curl -fsS -m 2 http://$LAN.50/hostname || return 1
  # Only the service's port is open on the VIP, not the ports of the node that owns it.
  ! on outside curl -ksS -m 1 https://$LAN.50:10250 || return 1
  balancer local far \
    "externalTrafficPolicy: Local, loadBalancerIP: $LAN.52, loadBalancerClass: weft.dev/lan" &&
    soon answers $LAN.52/cgi-bin/client $LAN.1 && is_on $LAN.52 node2 || return 1
  kubectl patch service local -p '{"spec": {"selector": {"name": "near"}}}' &&
    soon answers $LAN.52/hostname near && is_on $LAN.52 node1 || return 1
  balancer foreign far "loadBalancerClass: example.com/other" &&
    balancer late far "loadBalancerIP: $LAN.52" &&
    soon lacks late "another service has $LAN.52" && has_addresses foreign "" &&
    kubectl delete service local && soon has_addresses late $LAN.52 &&
    soon answers $LAN.52/hostname far || return 1
  if [ "$mode" = dual ]; then
    balancer both far "ipFamilyPolicy: RequireDualStack, externalTrafficPolicy: Local" &&
      soon has_addresses both "$LAN.51 $LAN6:50" &&
      soon answers "[$LAN6:50]/cgi-bin/client" $LAN6:1 || return 1
  fi
  token_is_limited && kubectl delete service -l check=balancer && soon is_free $LAN.50
}

misplaced_pool() { # the admission policy does not see the DaemonSet's variables
  ours set env daemonset/weft WEFT_SERVICE_POOL=$LAN.50 && rolled_out && balancer any far &&
    soon says "the ConfigMap weft" problem node1 service-address-rejected &&
    ours patch configmap weft -p "data: {WEFT_SERVICE_POOL: $LAN.50}" &&
    soon answers $LAN.50/hostname far && soon lacks_problem node1 service-address-rejected &&
    kubectl delete service any && ours set env daemonset/weft WEFT_SERVICE_POOL- && rolled_out
}

token_is_limited() { # (kubectl reads a service first, so it needs a group.)
  local write=(kubectl "--as=system:serviceaccount:$namespace:weft" --as-group=system:masters
    patch service --subresource=status --dry-run=server)
  local address
  for address in $LAN.49 $LAN.54 8.8.8.8 $LAN6:1; do
    says 'to addresses in WEFT_SERVICE_POOL' "${write[@]}" any \
      -p "status: {loadBalancer: {ingress: [{ip: '$address'}]}}" || return 1
  done
  says 'only services without a class' "${write[@]}" foreign \
    -p "status: {loadBalancer: {ingress: [{ip: $LAN.53}]}}" &&
    says 'only the status' "${write[@]}" any -p 'metadata: {labels: {a: b}}'
}

web_pod() { # NAME LABEL NODE [METADATA]
  apply <<YAML
{apiVersion: v1, kind: Pod, metadata: {name: $1, labels: {name: $2}, ${4:-}},
 spec: {nodeName: $3, terminationGracePeriodSeconds: 0,
   containers: [{name: server, image: local/tools:1}]}}
YAML
}

longest_silence() { # ADDRESS: connects each 10 ms for five seconds, and prints the longest outage
  on outside python3 -c '
import socket, sys, time
last = begin = time.monotonic()
longest = 0
while time.monotonic() < begin + 5:
    try:
        socket.create_connection((sys.argv[1], 80), 0.05).close()
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
    except OSError:
        pass
    time.sleep(0.01)
print(round(max(longest, time.monotonic() - last), 2))' "$1"
}

owner_dies() {
  local node silence
  web_pod twin2 twin node2 && web_pod twin3 twin node3 && ready pod/twin2 pod/twin3 &&
    balancer twins twin "externalTrafficPolicy: Local, loadBalancerIP: $LAN.53" &&
    soon on outside curl -fsS -m 1 http://$LAN.53/hostname &&
    sleep 3 && node=$(owner $LAN.53) || return 1
  longest_silence $LAN.53 >"$K/now/silence" &
  sleep 1 && cluster gone "$node" && wait $! && silence=$(<"$K/now/silence") || return 1
  cluster start "$node" && soon doctors && ready pod/far && ! is_on $LAN.53 "$node" &&
    kubectl delete service/twins pod/twin2 pod/twin3 || return 1
  echo "= $silence s"
  jq -ne "$silence < 3.5" >/dev/null && in_time "$silence <= 1"
}

members() {
  kubectl get pods -l name=db \
    -o 'jsonpath={range .items[*]}{.status.podIP} {.metadata.name}{"\n"}{end}'
}

all_members_run() {
  [ "$(kubectl get pods -l name=db --no-headers | grep -c ' 1/1 *Running')" = 3 ]
}

members_answer() { # MEMBERS: a client that knows only these addresses reaches each of them
  local address name
  while read -r address name; do
    [ "$(pod near curl -fsS -m 2 "http://$address:8080/hostname" </dev/null)" = "$name" ] ||
      return 1
  done <<<"$1"
}

stateful_set() { # the nodes are drained one after the other, and other pods come meanwhile
  local before node
  apply <<YAML
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db},
 spec: {replicas: 3, podManagementPolicy: Parallel, selector: {matchLabels: {name: db}},
   template: {metadata: {labels: {name: db}},
   spec: {terminationGracePeriodSeconds: 0, containers: [{name: server, image: local/tools:1}]}}}}
YAML
  soon all_members_run && before=$(members) && soon members_answer "$before" || return 1
  for node in $(nodes); do
    kubectl drain "$node" --pod-selector name=db --timeout="${TIMEOUT}s" && soon all_members_run &&
      kubectl uncordon "$node" &&
      diff <(echo "$before") <(members) && within 2 members_answer "$before" || return 1
  done
  kubectl delete statefulset db
}

all_pods_are_watched_by() { # NODE...: by these, and no others
  local node log found=()
  for node in $(nodes); do
    log=$(ours logs "$(router "$node")" -c kube) || return 1
    [[ $log != *"watching the pods of all nodes"* ]] || found+=("$node")
  done
  [ "${found[*]}" = "$*" ]
}

pod_watches() { # in a cluster that has had no policy
  all_pods_are_watched_by "" &&
    web_pod fixed fixed node2 'annotations: {weft.dev/fixed-address: "true"}' && ready pod/fixed &&
    soon all_pods_are_watched_by node1 && kubectl delete pod fixed
}

# Its replacement has another name and node, and starts while the old pod still runs.
annotated_pod() {
  local fixed='annotations: {weft.dev/fixed-address: cache}' before
  web_pod first cache node2 "$fixed" && ready pod/first && before=$(address first) &&
    web_pod second cache node3 "$fixed" &&
    soon says "the static IP $before" kubectl get events \
      --field-selector involvedObject.name=second &&
    kubectl delete pod first && ready pod/second && [ "$(address second)" = "$before" ] &&
    within 2 members_answer "$before second" && kubectl delete pod second
}

appears_as() { # POD ADDRESS
  [ "$(pod "$1" curl -fsS -m 2 http://$LAN.1:8089/cgi-bin/client)" = "$2" ]
}

egress_address() {
  mkdir -p "$K/now/www/cgi-bin"
  install /dev/stdin "$K/now/www/cgi-bin/client" \
    <<<$'#!/bin/sh\nprintf "Content-Type: text/plain\\n\\n$REMOTE_ADDR"'
  cluster spawn outside echo busybox httpd -f -p $LAN.1:8089 -h "$K/now/www"
  soon appears_as far $LAN.12 &&
    kubectl annotate namespace default "weft.dev/egress=$LAN.61 for name=far; $LAN.60" &&
    soon appears_as far $LAN.61 && soon appears_as near $LAN.60 || return 1
  # Even a new pod's first connection uses the egress IP, and services stay reachable.
  kubectl run first-word --image=local/tools:1 --restart=Never \
    --overrides='{"spec": {"nodeName": "node3"}}' --command -- \
    curl -fsS -m 20 http://$LAN.1:8089/cgi-bin/client &&
    soon says $LAN.60 kubectl logs first-word && pod near curl -fsS -m 5 http://far/hostname &&
    pod near curl -ksS -m 5 "https://$SERVICES.1/readyz" || return 1
  kubectl annotate --overwrite namespace default weft.dev/egress=$LAN &&
    soon says invalid-annotation weft node2 doctor -o json &&
    kubectl annotate namespace default weft.dev/egress- && soon appears_as far $LAN.12 &&
    kubectl delete pod first-word
}
