#!/bin/bash
# e2e.sh [encrypted] [clear] [dual] [direct]: Weft's DaemonSet on a real cluster that grows from one node to three, and what it
# must hold there; then Kubernetes' own network tests. Prints a table, and exits 1 if anything fails. `dual` is encrypted, with
# IPv6. `direct` is in clear, and packets between nodes travel without a tunnel.
#   SUITE=no   without the tests of Kubernetes; SUITE=conformance: only those; SUITE=policies: only those, which take 20 minutes
#   AWAY=600   so many seconds without an API server, in place of 15
#   REPLACED=60   so many machines are replaced, in place of 3
#   BEFORE=weft.tar   changes to this image of an earlier build, which needs a tag of its own, and back
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
K=${WEFT_KUBERNETES:-$HOME/.cache/weft-kubernetes}
target=${CARGO_TARGET_DIR:-$root/target}
image_file=$target/image/weft.tar programs=$target/debug
ROUTER=":1A7F 0+:0000 0A" # a socket that listens on TCP 6783, in /proc/net/tcp
passed=0 failed=0
exec </dev/null

encrypts() { [ "$mode" != clear ] && [ "$mode" != direct ]; } # are frames between nodes encrypted?
cluster() { "$here/cluster.sh" "$@"; }
kubectl() { cluster kubectl "$@"; }
on() { cluster in "$@"; }
pod() { kubectl exec -i "$1" -- "${@:2}"; }
address() { kubectl get pod "$1" -o 'jsonpath={.status.podIP}'; }

# One line of the table: does COMMAND succeed? A last line that begins with = is a figure worth reading. All that it prints
# is shown if it fails.
holds() { # WHAT COMMAND...
  local output figure word=ok start=$SECONDS
  if output=$("${@:2}" 2>&1); then passed=$((passed + 1)); else word=FAILED failed=$((failed + 1)); fi
  figure=$(sed -n '$s/^= \(.*\)/: \1/p' <<<"$output")
  echo "$mode $word: $1$figure ($((SECONDS - start)) s)"
  [ "$word" = ok ] || uniq <<<"$output" | tail -40 | sed 's/^/    | /'
}

within() { # SECONDS COMMAND...: tries until it succeeds
  local end=$((SECONDS + $1))
  until "${@:2}"; do [ $SECONDS -lt $end ] || return 1; done
}

# --- pings and TCP streams from near to far, for as long as something else happens ---

traffic() { # starts a ping each 10 ms, and 20 streams of numbered lines
  rm -f "$K"/now/absent.*
  for node in node1 node2; do absence $node >/dev/null 2>&1 & done
  pod far bash -c 'pkill -x nc; rm -f /tmp/in.*
    for port in {9001..9020}; do nc -l $port >/tmp/in.$port </dev/null 2>&1 & done'
  pod near bash -s "$(address far)" <<'SH'
    pkill -x "nc|tail"
    rm -f /tmp/stop
    : >/tmp/lines
    (while [ ! -e /tmp/stop ]; do echo $((line += 1)); sleep 0.05; done) >/tmp/lines </dev/null 2>&1 &
    for port in {9001..9020}; do tail -f -n +1 /tmp/lines </dev/null 2>&1 | nc "$1" $port >/dev/null 2>&1 & done
    ping -D -i 0.01 "$1" >/tmp/pings </dev/null 2>&1 &
SH
}

absence() { # NODE: writes down the longest time in which no router ran there, because the kubelet had to start another
  on "$1" bash -c 'echo 0 >"$0"; most=0 last=${EPOCHREALTIME/./}
    while [ -e "$0" ]; do
      now=${EPOCHREALTIME/./}
      grep -qE "$1" /proc/net/tcp /proc/net/tcp6 && last=$now
      [ $((now - last)) -le $most ] || { most=$((now - last)); echo "0.000001 * $most" >"$0"; }
      sleep 0.02
    done' "$K/now/absent.$1" "$ROUTER"
}

all_whole() { # has each stream carried all lines?
  local sum
  sum=$(pod near md5sum /tmp/lines | cut -c1-32)
  whole=$(pod far sh -c 'md5sum /tmp/in.*' | grep -c "${sum:-none}")
  [ "$whole" = 20 ]
}

arrived() { # SILENCE LOST: ends that; no stream may be broken, no silence longer, and no more pings may be lost. Where frames are
  # encrypted, nothing passes without a router, so the time in which none ran does not count
  local whole silence lost absent
  absent=$(jq -n "[$(cat "$K"/now/absent.* | paste -sd,)] | max * 100 | round / 100")
  rm "$K"/now/absent.*
  pod near sh -c 'touch /tmp/stop; pkill -INT ping; sleep 0.5'
  within 90 all_whole # after a long silence, TCP tries again only after a longer one
  read -r silence lost < <(pod near cat /tmp/pings | awk -F '[][ =]' '
    # From the first ping without an answer until the next answer. When ping itself had no processor, it sent nothing.
    /bytes from/ { took = $13 / 1000; silent = last && $9 > last + 1 ? $2 - sent - 0.01 : took; if (silent > most) most = silent
      sent = $2 - took; last = $9; answered++ }
    END { print most, last - answered }')
  echo "= $whole of 20 streams whole, $lost pings lost, longest silence $silence s; longest time without a router $absent s"
  encrypts || absent=0
  jq -ne "$whole == 20 and $silence - $absent <= $1 and $lost - 100 * $absent <= $2" >/dev/null
}

# --- the checks, in the order in which they run ---

manifest() { # without the setting that names the secret's file, nothing is encrypted. There, all routers also have a list of peers
  case $mode in
    encrypted) sed 's|^  WEFT_RANGE: .*|&\n  WEFT_THREADS: "4"|' ;; # as on a node with four processors
    clear) sed 's|^  WEFT_SECRET_FILE: .*|  WEFT_PEERS: "172.31.7.11"|' ;; # this is the first node itself
    direct) sed 's|^  WEFT_SECRET_FILE: .*|  WEFT_PEERS: "172.31.7.11"\n  WEFT_DIRECT: "eth0"|' ;;
    dual) sed 's|^  WEFT_RANGE: .*|&\n  WEFT_IPV6_PREFIX: "fd00:32::/96"|' ;;
    *) cat ;;
  esac <"$root/examples/daemonset/weft.yaml"
}

one_node() { # as README says
  manifest | kubectl apply -f - &&
    kubectl -n weft create secret generic weft --from-literal=secret="$("$programs/weft" secret generate)" &&
    kubectl apply -f "$here/pods.yaml" && kubectl wait --for=condition=Ready --timeout=60s node/node1 pod/near
}

new_node() {
  cluster start node2 && kubectl apply -f "$here/far.yaml" && within 60 on node1 curl -s -m 1 http://10.96.0.80/hostname ||
    return 1
  local started took
  started=$(sed -n '0,/^I/s/^I[0-9]* \([0-9:]*\).*/\1/p' "$K/now/log/node2-kubelet")
  took=$(($(date +%s) - $(date -d "$started" +%s)))
  printf '\n= %s s\n' "$took" # the output of curl has no newline at its end
  [ $took -le 10 ]
}

node_without_pods() {
  cluster start node3 --register-with-taints=nobody=here:NoSchedule &&
    kubectl wait --for=condition=Ready --timeout=60s node/node3 && within 5 on node3 ping -c 1 -W 1 "$(address far)" &&
    on node3 curl -sS -m 2 http://10.96.0.80/hostname &&
    on node3 dig +time=2 @10.96.0.10 far.default.svc.cluster.local | grep 10.96.0.80 &&
    on outside curl -sS -m 2 http://172.31.7.13:30080/hostname
}

unreadable() { # RP_FILTER: what a node says to a service whose pod is on another node
  local node
  for node in node1 node2; do on $node sysctl -qw "net.ipv4.conf.all.rp_filter=$1"; done
  on outside timeout 3 tcpdump -i node1 -w "$K/now/wire" &
  sleep 1
  on node1 bash -c 'echo TO-BE-READ >/dev/udp/172.31.7.12/9'
  on node1 curl -sS -m 1 "http://10.96.0.80/echo?msg=NOT-TO-BE-READ" | grep NOT-TO-BE-READ || return 1
  wait
  [ "$(grep -aoE '(NOT-)?TO-BE-READ' "$K/now/wire" | sort -u)" = TO-BE-READ ]
}

refused() { # by a service without a pod. curl exits with 7 then, and with 28 when it has waited in vain
  local ask='curl -sS -m 3 http://10.96.0.99; [ $? = 7 ]'
  pod near sh -c "$ask" && on node1 sh -c "$ask"
}

own_test() { # with something outside that takes connections
  nsenter --net=/run/netns/k8s-net "$K/bin/agnhost" netexec --http-port=8088 --udp-port=8088 &
  local outside=$!
  nsenter --net=/run/netns/k8s-node1 "$programs/weft" connectivity-test --outside=172.31.7.1:8088 \
    --kubectl="$K/bin/kubectl" --kubeconfig="$K/now/etc/admin.conf"
  local worked=$?
  kill $outside
  return $worked
}

doctors() {
  local router
  for router in $(kubectl -n weft get pods -o name); do
    kubectl -n weft exec "$router" -c weft -- weft doctor || return 1
  done
}

all_on() { # CARRIER: do frames between all nodes take it?
  local router
  for router in $(kubectl -n weft get pods -o name); do
    kubectl -n weft exec "$router" -c weft -- weft status -o json | jq -e "all(.peers[]; .carrier == \"$1\")" || return 1
  done
}

has_no_peer() { # NODE: does its router reach nobody?
  local router
  router=$(kubectl -n weft get pods --field-selector "spec.nodeName=$1" -o name)
  kubectl -n weft exec "$router" -c weft -- weft status -o json | jq -e 'all(.peers[]; .reachable | not)'
}

cut_off() { # no router reaches that of node2, as if the other machines were gone. containerd 2 asks all the time whether the network
  # is ready; if it were not, Kubernetes would start nothing there any more
  local ready='{.status.conditions[?(@.type=="Ready")]}' before after started=0 joined=0
  before=$(kubectl get node node2 -o "jsonpath=$ready" | jq -c '[.status, .lastTransitionTime]')
  on node2 nft -f - <<'NFT'
table inet cut {
  chain input {
    type filter hook input priority -300
    tcp dport 6783 drop
    tcp sport 6783 drop
    udp dport 6783-6784 drop
  }
}
NFT
  within 30 has_no_peer node2 && pods 1 | kubectl create -f - &&
    kubectl wait --for=condition=Ready --timeout=30s pod/quick1 || started=1
  sleep 6 # the kubelet asks the runtime every five seconds
  after=$(kubectl get node node2 -o "jsonpath=$ready" | jq -c '[.status, .lastTransitionTime]')
  on node2 nft delete table inet cut
  within 20 pod near ping -c 1 -W 1 "$(address quick1)" || joined=1
  kubectl delete pod quick1 --now
  echo "node2 was $before and is $after"
  [ "$started$joined$before" = "00$after" ] && [[ $after = *True* ]]
}

killed() {
  traffic
  sleep 1
  local id
  id=$(kubectl -n weft get pods --field-selector spec.nodeName=node1 \
    -o 'jsonpath={.items[0].status.containerStatuses[?(@.name=="weft")].containerID}')
  on node1 ctr -n k8s.io task kill -s SIGKILL "${id#containerd://}"
  sleep 1
  within 30 on node1 grep -qE "$ROUTER" /proc/net/tcp /proc/net/tcp6
  sleep 2
  arrived "$@"
}

bridge() { # the network of the reference plugins, with an address range of its own on this node
  cat <<'JSON'
{"cniVersion": "0.4.0", "name": "bridge", "plugins": [
  {"type": "bridge", "bridge": "reference0", "isGateway": true, "ipMasq": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.98.0.0/24"}]], "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
JSON
}

pods() { # COUNT: as many pods on node2
  local number
  for ((number = 1; number <= $1; number++)); do
    printf '%s\n' --- 'apiVersion: v1' 'kind: Pod' "metadata: {name: quick$number, labels: {is: quick}}" 'spec:' \
      '  nodeName: node2' '  terminationGracePeriodSeconds: 0' \
      '  containers: [{name: pause, image: "local/tools:1", args: [pause]}]'
  done
}

started() { # five pods at once on one node, nine times by Weft and in turn by the reference bridge plugin
  local file=/etc/cni/net.d/00-bridge.conflist way begin took ours=() theirs=() our their
  for way in {weft,bridge}{1..9}; do echo "${way: -1} ${way%?}"; done | sort >"$K/now/turns"
  while read -r _ way <&3; do
    if [ "$way" = weft ]; then on node2 rm -f $file; else bridge | on node2 tee $file >/dev/null; fi
    sleep 0.5 # the runtime reads it by itself
    begin=${EPOCHREALTIME/./}
    pods 5 | kubectl create -f - >/dev/null && kubectl wait --for=condition=Ready --timeout=60s pod -l is=quick >/dev/null || return 1
    took=$(((${EPOCHREALTIME/./} - begin) / 1000))
    kubectl get pod -l is=quick -o 'jsonpath={.items[*].status.podIP}' && echo " $way $took ms"
    if [ "$way" = weft ]; then ours+=("$took"); else theirs+=("$took"); fi
    kubectl delete pod -l is=quick --now >/dev/null
  done 3<"$K/now/turns"
  on node2 rm -f $file
  on node2 ip link delete reference0
  median() { printf '%s\n' "$@" | sort -n | sed -n 5p; }
  our=$(median "${ours[@]}") their=$(median "${theirs[@]}")
  echo "= five pods are ready after $our ms, and with the reference bridge plugin after $their ms"
  [ "$our" -le $((their * 11 / 10)) ]
}

alone() { # without the API server, pods talk, and a node starts one that its own disk names
  traffic
  cluster stop node1 apiserver
  on node1 cp "$here/static.yaml" /etc/kubernetes/manifests/
  local started=0
  within 40 on outside curl -sS -m 1 http://172.31.7.11:8099/hostname || started=1
  sleep "${AWAY:-15}"
  cluster apiserver
  kubectl wait --for=condition=Ready --timeout=10s node --all && arrived 1 5 && return $started
}

has_nothing() { # NODE: do the routers of both other nodes say that it owns no addresses?
  local node router owners
  for node in node1 node2; do
    router=$(kubectl -n weft get pods --field-selector spec.nodeName=$node -o name)
    owners=$(kubectl -n weft exec "$router" -c weft -- weft status ipam -o json) || return 1
    jq -e "any(.owners[]; .nickname == \"$1\" and .addresses > 0) | not" <<<"$owners" || return 1
  done
}

deleted() { # its machine is gone as well. The two routers that are left have its addresses
  cluster gone node3 && kubectl delete node node3 && kubectl -n weft delete pod --force --field-selector spec.nodeName=node3
  within 10 has_nothing node3
}

has_router() { # NODE: has Kubernetes created one for it?
  kubectl -n weft get pod --field-selector "spec.nodeName=$1" -o name | grep .
}

returned() { # the same machine again, under the same name and with its old disk. Kubernetes' controllers may create its router more
  # than a minute late: after a long time without the API server, they pause for so long before they ask it again
  cluster start node3 && within 180 has_router node3 && kubectl wait --for=condition=Ready --timeout=60s node/node3 &&
    within 20 on node3 ping -c 1 -W 1 "$(address far)"
}

replaced() { # MACHINES: three at a time join, get addresses, and are gone for good, disk and all
  local left node
  for ((left = $1; left > 0; left -= 3)); do
    for node in node{4..6}; do cluster start $node & done
    wait
    kubectl wait --for=condition=Ready --timeout=60s node/node{4..6} || return 1
    for node in node{4..6}; do
      cluster gone $node
      rm -rf "$K/now/nodes/$node"
    done
    kubectl delete node node{4..6} || return 1
    for node in node{4..6}; do within 10 has_nothing $node || return 1; done
  done
  local router owned
  router=$(kubectl -n weft get pods --field-selector spec.nodeName=node1 -o name)
  owned=$(kubectl -n weft exec "$router" -c weft -- weft status ipam -o json | jq '[.owners[].addresses] | add')
  echo "= the three nodes that are left own $owned addresses"
  [ "$owned" = $((1 << 20)) ]
}

uninstalled() { # as README says. Nothing of ours is left on any node
  kubectl replace -f "$root/examples/daemonset/uninstall.yaml" && kubectl -n weft rollout status --timeout=120s daemonset weft &&
    manifest | kubectl delete -f - || return 1
  local node
  for node in node1 node2 node3; do
    on $node sh -c 'ip -brief link | grep weft; nft list tables | grep weft; ls -d /var/lib/weft /run/weft /etc/cni/net.d/*weft* \
      /opt/cni/bin/weft* /usr/lib/cni/weft*' 2>/dev/null && return 1
  done
  return 0
}

update() {
  traffic
  kubectl -n weft rollout restart daemonset/weft && kubectl -n weft rollout status --timeout=180s daemonset/weft
  arrived "$@"
}

exchanged() { # IMAGE.tar SILENCE LOST: the running build for this one
  local name
  name=$(tar -xOf "$1" manifest.json | jq -r '.[0].RepoTags[0]')
  cluster load "$1" && traffic
  kubectl -n weft set image daemonset/weft "*=$name" && kubectl -n weft rollout status --timeout=180s daemonset/weft
  arrived "${@:2}"
}

secret() { # LINE...: what the routers find in their file when they start again
  kubectl -n weft create secret generic weft --from-literal=secret="$(printf '%s\n' "$@")" --dry-run=client -o yaml | kubectl apply -f -
  kubectl -n weft rollout restart daemonset/weft && kubectl -n weft rollout status --timeout=180s daemonset/weft
}

first_secret() { # in two rounds, as docs/upgrading.md says. From then on, pods need their routers
  local mode=encrypted new
  new=$("$programs/weft" secret generate)
  traffic
  manifest | kubectl apply -f - && secret "$new" none && secret "$new" && all_on sleeve && arrived 1 300
}

suite() { # NAME FOCUS: the tests of Kubernetes with this in their names; their output is in the log NAME-MODE
  local skipped='\[(Serial|Disruptive)\]'
  [ -e /proc/net/sctp ] || skipped+='|SCTP' # their pods need a kernel that has it
  nsenter --net=/run/netns/k8s-node1 "$K/bin/ginkgo" --nodes=6 --no-color --focus="$2" \
    --skip="$skipped" "$K/bin/e2e.test" -- --provider=skeleton --kubeconfig="$K/now/etc/admin.conf" \
    --kubectl-path="$K/bin/kubectl" --disable-log-dump >"$K/now/log/$1-$mode" 2>&1
  local worked=$?
  grep -aE '^(\[Fail\]|Ran |Passed|FAIL!|SUCCESS!)' "$K/now/log/$1-$mode"
  return $worked
}

checks() {
  if [ "$mode" = dual ]; then export DUAL_STACK=1; fi
  cluster up node1 && cluster load "$image_file" || exit 1
  holds "the manifest, as it is, gives a cluster of one node its network" one_node
  holds "others reach the first pod of a new node within 10 s of its kubelet's start" new_node
  holds "a node without pods reaches pods, services and names, and serves node ports" node_without_pods
  if encrypts; then
    holds "nobody can read what a node says to a service" unreadable 0
    holds "the same, with strict source checks" unreadable 1
  fi
  [ "$mode" != direct ] || holds "packets between nodes travel without a tunnel" within 10 all_on direct
  holds "a service without pods refuses at once" refused
  holds "weft doctor finds nothing on any node" doctors
  kubectl taint node node3 nobody- >/dev/null
  holds "weft connectivity-test finds nothing wrong" own_test
  holds "a node that no other router reaches stays ready, starts pods, and joins again" cut_off
  if encrypts; then
    holds "a killed router breaks no stream, and pods talk again within a second of its next start" killed 1 100
    holds "a rolling update breaks no stream, and pods talk again within a second of each start" update 1 200
  else
    holds "a killed router costs pods nothing" killed 0.2 0
    holds "a rolling update costs pods nothing" update 0.2 0
  fi
  if [ -n "${BEFORE:-}" ]; then
    holds "the same for a change to the build before" exchanged "$BEFORE" 1 200
    holds "and for the update from it" exchanged "$image_file" 1 200
  fi
  holds "pods start as fast as with the reference bridge plugin" started
  holds "pods go on without the API server, and new ones start" alone
  holds "a node is deleted and its machine is gone: within 10 s others have its addresses" deleted
  holds "the machine comes back under its old name and joins" returned
  holds "after ${REPLACED:-3} replaced machines nothing is lost" replaced "${REPLACED:-3}"
  [ "${SUITE:-conformance}" != conformance ] ||
    holds "Kubernetes' conformance tests of the network" suite conformance '\[sig-network\].*\[Conformance\]'
  [ "${SUITE:-policies}" != policies ] || holds "Kubernetes' tests of network policies" suite policies NetworkPolicy
  [ "$mode" != clear ] || holds "a cluster in clear gets its first secret, and pods go on talking" first_secret
  holds "uninstall.yaml leaves nothing behind" uninstalled
}

trap 'cluster down' EXIT
[ $# -gt 0 ] || set -- encrypted clear dual
for mode in "$@"; do
  checks
  cluster down
done
echo "$passed passed, $failed failed"
[ $failed = 0 ]
