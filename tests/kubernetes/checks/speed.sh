# How long pods take to start.

bridge() { # the network of the reference plugins, with an address range of its own on this node
  cat <<'JSON'
{"cniVersion": "0.4.0", "name": "bridge", "plugins": [
  {"type": "bridge", "bridge": "reference0", "isGateway": true, "ipMasq": true, "hairpinMode": true,
   "ipam": {"type": "host-local", "ranges": [[{"subnet": "10.200.0.0/24"}]],
     "routes": [{"dst": "0.0.0.0/0"}]}},
  {"type": "portmap", "capabilities": {"portMappings": true}}]}
JSON
}

pods() { # COUNT: as many pods on node2
  local number
  for ((number = 1; number <= $1; number++)); do
    printf '%s\n' --- 'apiVersion: v1' 'kind: Pod' \
      "metadata: {name: quick$number, labels: {is: quick}}" 'spec:' \
      '  nodeName: node2' '  terminationGracePeriodSeconds: 0' \
      '  containers: [{name: pause, image: "local/tools:1", command: [sleep, infinity]}]'
  done
}

# Five pods at once on one node, nine times, alternating between Weft and the reference bridge
# plugin.
started() {
  local file=$CNI_CONF/00-bridge.conflist way begin took ours=() theirs=() our their
  add_plugins node2 bridge host-local portmap || return 1
  for way in {weft,bridge}{1..9}; do echo "${way: -1} ${way%?}"; done | sort >"$K/now/turns"
  while read -r _ way <&3; do
    if [ "$way" = weft ]; then on node2 rm -f $file; else bridge | on node2 tee $file >/dev/null; fi
    sleep 0.5 # the runtime reads it by itself
    begin=${EPOCHREALTIME/./}
    pods 5 | kubectl create -f - >/dev/null && ready pod -l is=quick >/dev/null || return 1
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
  in_time "$our <= 1.1 * $their"
}
