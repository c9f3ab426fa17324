# Routers and the API server restart, while pings, requests and TCP streams run from the pod near to
# the pod far.

# Starts 20 streams of numbered lines, HTTP requests, and a ping each 10 ms. The pod third gets
# pings too, if it exists.
traffic() {
  local rate=10
  [ -z "${WEFT_TIMED:-}" ] || rate=50
  pod far bash -c 'pkill -x nc; rm -f /tmp/in.*
    for port in {9001..9020}; do nc -l $port >/tmp/in.$port </dev/null 2>&1 & done
    until [ "$(netstat -ltn | grep -c ":90[0-2]")" = 20 ]; do sleep 0.1; done'
  pod near bash -s "$(address far)" "$(address third --ignore-not-found)" $rate <<'SH'
    pkill -x "nc|tail|ping|curl"
    [ ! -e /tmp/writer ] || kill "$(cat /tmp/writer)"
    rm -f /tmp/pings.*
    : >/tmp/lines
    for line in {1..50000}; do echo $line; sleep 0.05; done >/tmp/lines </dev/null 2>&1 &
    echo $! >/tmp/writer
    for port in {9001..9020}; do
      tail -f -n +1 /tmp/lines </dev/null 2>&1 | nc "$1" $port >/dev/null 2>&1 &
    done
    for to in $1 $2; do ping -D -i 0.01 "$to" >"/tmp/pings.$to" </dev/null 2>&1 & done
    curl -fs -m 2 --rate "$3/s" -w '%{stderr}%{exitcode}\n' "http://$1:8080/hostname?[1-100000]" \
      2>/tmp/requests >/dev/null </dev/null &
SH
}

has_enough_requests() { in_time "$(pod near grep -c . /tmp/requests) >= 2000" || ! sleep 3; }

all_whole() { # has each stream carried all lines?
  local sum
  sum=$(pod near md5sum /tmp/lines | cut -c1-32)
  whole=$(pod far sh -c 'md5sum /tmp/in.*' | grep -c "${sum:-none}")
  [ "$whole" = 20 ]
}

# Stops the traffic. No stream may break, and the pings to each pod must be within these limits.
# With a limit of 0.5 s or less, no request may fail. Even a busy machine may add only 10 s.
arrived() { # SILENCE LOST
  local whole silence lost requests failures
  soon has_enough_requests || return 1
  pod near bash -c \
    'kill "$(cat /tmp/writer)"; rm /tmp/writer; pkill -INT ping; pkill -x curl; sleep 0.5'
  soon all_whole # after a long outage, TCP's backoff is longer still
  read -r silence lost < <(pod near sh -c 'cat /tmp/pings.*' | awk -F '[][ =]' '
    function note(silent) { if (silent > most) most = silent }
    /^PING/ { last = answered = 0 }
    # From the first ping without a reply to the next reply. While ping itself was starved of CPU,
    # it sent nothing.
    /bytes from/ { took = $13 / 1000
      note(!last ? ($9 - 1) * 0.01 + took : $9 > last + 1 ? $2 - sent - 0.01 : took)
      sent = $2 - took; last = $9; answered++ }
    /transmitted/ { note(($1 - last) * 0.01); if (last - answered > lost) lost = last - answered }
    END { print most, lost + 0 }')
  read -r requests failures \
    < <(pod near awk '$1 { failed++ } END { print NR, failed + 0 }' /tmp/requests)
  echo "= $whole of 20 streams whole, $lost pings lost, longest silence $silence s," \
    "$failures of $requests requests failed"
  [ "$whole" = 20 ] && jq -ne "$silence <= $1 + 10 and $failures < $requests" >/dev/null &&
    in_time "$silence <= $1 and $lost <= $2 and ($failures == 0 or $1 > 0.5)"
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

kill_router() { # NODE
  on "$1" kill -KILL "$(on "$1" ss -Hlntp 'sport 6783' | sed -n '1s/.*pid=\([0-9]*\).*/\1/p')"
}

killed() { # SILENCE LOST
  local crash
  traffic
  for crash in {1..5}; do
    sleep 2
    kill_router node1 &&
      soon says "weft_router_crashes_total $crash" \
        on node1 curl -sS -m 2 http://127.0.0.1:6782/metrics &&
      soon pod near ping -c 1 -W 1 "$(address far)" || return 1
  done
  soon says "SIGKILL)), which is crash" ours describe "$(router node1)" && arrived "$@"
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

update() { # SILENCE LOST
  traffic
  ours rollout restart daemonset/weft && rolled_out && arrived "$@"
}

exchanged() { # IMAGE.tar MANIFEST SILENCE LOST: replaces the running build with this one
  local name
  name=$(tar -xOf "$1" manifest.json | jq -r '.[0].RepoTags[0]')
  cluster load "$1" && traffic
  manifest_from "$2" | sed "s|image: .*|image: $name|" |
    kubectl create --dry-run=client -o json -f - |
    jq 'select(.kind == "DaemonSet") | del(.metadata.namespace)' | ours apply -f - && rolled_out &&
    arrived "${@:3}"
}

secret() { # LINE...: replaces the Secret
  ours create secret generic weft --from-literal=secret="$(printf '%s\n' "$@")" \
    --dry-run=client -o yaml |
    kubectl apply -f -
}

# Does every router use this secret, and no other? --key-file takes only the current secret.
all_use() { # SECRET
  local node
  for node in $(nodes); do
    ours exec -i "$(router "$node")" -c weft -- weft peer authorize --key-file - <<<"$1" &&
      jq -ne \
        'input | all(.problems[]; .code != "rotation-unfinished" and .code != "secret-mismatch")' \
        <<<"$(weft "$node" status -o json)" || return 1
  done
}

router_ids() {
  routers -o 'jsonpath={.items[*].status.containerStatuses[?(@.name=="weft")].containerID}'
}

replaced_secret() { # each kubelet delivers it at a time of its own
  local new before figure followed=0
  new=$("$programs/weft" secret generate)
  before=$(incarnations)
  traffic
  secret "$new" && soon all_use "$new" || followed=1
  figure=$(arrived 1 0) && [ $followed = 0 ] && [[ $figure = *", 0 pings lost"* ]] &&
    [ "$(incarnations)" = "$before" ] &&
    ours delete "$(router node2)" && rolled_out && soon all_use "$new" &&
    soon pod near ping -c 1 -W 1 "$(address far)"
  local result=$?
  echo "$figure"
  return $result
}

first_secret() { # from then on, pods need their routers
  traffic
  ours delete --ignore-not-found secret weft && recipe "Encrypt a running cluster" &&
    soon all_use "$(ours get secret weft -o 'jsonpath={.data.secret}' | base64 -d)" &&
    soon all_on sleeve && arrived 1 300
}
