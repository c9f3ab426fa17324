# Routers and the API server restart, while pings and TCP streams run from the pod near to the pod far.

ROUTER=":1A7F 0+:0000 0A" # a socket that listens on TCP 6783, in /proc/net/tcp

traffic() { # starts a ping each 10 ms, and 20 streams of numbered lines
  rm -f "$K"/now/absent.*
  for node in node1 node2; do absence $node >/dev/null 2>&1 & done
  pod far bash -c 'pkill -x nc; rm -f /tmp/in.*
    for port in {9001..9020}; do nc -l $port >/tmp/in.$port </dev/null 2>&1 & done
    until [ "$(netstat -ltn | grep -c ":90[0-2]")" = 20 ]; do sleep 0.1; done'
  pod near bash -s "$(address far)" <<'SH'
    pkill -x "nc|tail"
    rm -f /tmp/stop
    : >/tmp/lines
    (while [ ! -e /tmp/stop ]; do echo $((line += 1)); sleep 0.05; done) >/tmp/lines </dev/null 2>&1 &
    for port in {9001..9020}; do tail -f -n +1 /tmp/lines </dev/null 2>&1 | nc "$1" $port >/dev/null 2>&1 & done
    ping -D -i 0.01 "$1" >/tmp/pings </dev/null 2>&1 &
SH
}

absence() { # NODE: records the longest time without a router there while the kubelet restarted it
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

arrived() { # SILENCE LOST: stops the traffic. No stream may break, and outage and loss must be within these limits.
# Encrypted traffic needs a router, so in that case the router's downtime does not count
  local whole silence lost absent
  absent=$(jq -n "[$(cat "$K"/now/absent.* | paste -sd,)] | max * 100 | round / 100")
  rm "$K"/now/absent.*
  pod near bash -c 'touch /tmp/stop; pkill -INT ping; sleep 0.5'
  soon all_whole # after a long outage, TCP's backoff is longer still
  read -r silence lost < <(pod near cat /tmp/pings | awk -F '[][ =]' '
    # From the first ping without a reply to the next reply. While ping itself was starved of CPU, it sent nothing.
    /bytes from/ { took = $13 / 1000; silent = last && $9 > last + 1 ? $2 - sent - 0.01 : took; if (silent > most) most = silent
      sent = $2 - took; last = $9; answered++ }
    END { print most, last - answered }')
  echo "= $whole of 20 streams whole, $lost pings lost, longest silence $silence s; longest time without a router $absent s"
  encrypts || absent=0
  [ "$whole" = 20 ] && in_time "$silence - $absent <= $1 and $lost - 100 * $absent <= $2"
}

has_no_peer() { # NODE: does its router have no reachable peer?
  weft "$1" status -o json | jq -e 'all(.peers[]; .reachable | not)'
}

cut_off() { # no router reaches that of node2, as if the other machines were gone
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
  soon has_no_peer node2 && pods 1 | kubectl create -f - && ready pod/quick1 || started=1
  sleep 6 # the kubelet asks the runtime every five seconds
  after=$(kubectl get node node2 -o "jsonpath=$ready" | jq -c '[.status, .lastTransitionTime]')
  on node2 nft delete table inet cut
  soon pod near ping -c 1 -W 1 "$(address quick1)" || joined=1
  kubectl delete pod quick1 --now
  echo "node2 was $before and is $after"
  [ "$started$joined$before" = "00$after" ] && [[ $after = *True* ]]
}

killed() {
  traffic
  sleep 1
  local id
  id=$(ours get pods --field-selector spec.nodeName=node1 \
    -o 'jsonpath={.items[0].status.containerStatuses[?(@.name=="weft")].containerID}')
  on node1 ctr -n k8s.io task kill -s SIGKILL "${id#containerd://}"
  sleep 1
  soon on node1 grep -qE "$ROUTER" /proc/net/tcp /proc/net/tcp6
  sleep 2
  arrived "$@"
}

alone() { # without the API server, pods stay connected, and a node starts a static pod
  traffic
  cluster signal node1 apiserver KILL
  on node1 cp "$here/static.yaml" /etc/kubernetes/manifests/
  local started=0
  soon on outside curl -sS -m 1 http://172.31.7.11:8099/hostname || started=1
  sleep "${AWAY:-15}"
  cluster apiserver
  ready node --all && arrived 1 5 && return $started
}

update() {
  traffic
  ours rollout restart daemonset/weft && rolled_out
  arrived "$@"
}

exchanged() { # IMAGE.tar SILENCE LOST: replaces the running build with this one
  local name
  name=$(tar -xOf "$1" manifest.json | jq -r '.[0].RepoTags[0]')
  cluster load "$1" && traffic
  ours set image daemonset/weft "*=$name" && rolled_out
  arrived "${@:2}"
}

secret() { # LINE...: replaces the Secret
  ours create secret generic weft --from-literal=secret="$(printf '%s\n' "$@")" --dry-run=client -o yaml | kubectl apply -f -
}

all_use() { # SECRET: does every router use it, and no other? --key-file takes only the current secret
  local node
  for node in $(nodes); do
    ours exec -i "$(router "$node")" -c weft -- weft peer authorize --key-file - <<<"$1" &&
      jq -ne 'input | all(.problems[]; .code != "rotation-unfinished" and .code != "secret-mismatch")' \
        <<<"$(weft "$node" status -o json)" || return 1
  done
}

router_ids() { ours get pods -o 'jsonpath={.items[*].status.containerStatuses[?(@.name=="weft")].containerID}'; }

replaced_secret() { # each kubelet delivers it at a time of its own
  local new before figure followed=0
  new=$("$programs/weft" secret generate)
  before=$(router_ids)
  traffic
  secret "$new" && soon all_use "$new" || followed=1
  figure=$(arrived 1 0) && [ $followed = 0 ] && [[ $figure = *", 0 pings lost"* ]] && [ "$(router_ids)" = "$before" ] &&
    ours delete "$(router node2)" && rolled_out && soon all_use "$new" && soon pod near ping -c 1 -W 1 "$(address far)"
  local result=$?
  echo "$figure"
  return $result
}

first_secret() { # the restart is for the setting that names the file. From then on, pods need their routers
  local mode=encrypted new
  new=$("$programs/weft" secret generate)
  traffic
  manifest | kubectl apply -f - && secret "$new" none && ours rollout restart daemonset/weft && rolled_out &&
    secret "$new" && soon all_use "$new" && soon all_on sleeve && arrived 1 300
}
