# The migration guides for Flannel and Weave, on two nodes, under a policy and with requests
# running. Every command runs once. After each, all pods must reach each other and a service, by
# address and by name, so that a reader can stop at any step.

old_daemonset() { # NAMESPACE NAME COMMAND
  cat <<YAML
{apiVersion: v1, kind: Namespace, metadata: {name: $1}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: $2, namespace: $1}
spec:
  selector: {matchLabels: {name: $2}}
  template:
    metadata: {labels: {name: $2}}
    spec:
      hostNetwork: true
      terminationGracePeriodSeconds: 0
      containers: [{name: old, image: "local/tools:1", command: [bash, -c, "$3"]}]
YAML
}

old_network() { # flannel|weave, with three pods, their service, a client and an ingress
  local node daemonset=(kube-flannel kube-flannel-ds "sleep infinity")
  # Weave's stand-in listens on the ports of its router.
  [ "$1" = flannel ] || daemonset=(kube-system weave-net "nc -kl 6782 & nc -kl 6783 & nc -ukl 6783")
  for node in node1 node2; do
    add_plugins $node bandwidth bridge host-local loopback portmap &&
      on $node "$here/old-network.sh" "$1" || return 1
  done
  old_daemonset "${daemonset[@]}" | apply && ready node --all &&
    kubectl -n "${daemonset[0]}" rollout status --timeout="${TIMEOUT}s" \
      "daemonset/${daemonset[1]}" &&
    apply <<'YAML'
{apiVersion: v1, kind: Service, metadata: {name: web},
  spec: {selector: {name: web}, ports: [{port: 80, targetPort: 8080}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {name: web}}
  template:
    metadata: {labels: {name: web}}
    spec:
      terminationGracePeriodSeconds: 3
      containers: [{name: server, image: "local/tools:1",
        lifecycle: {preStop: {exec: {command: [sleep, "2"]}}}}]
---
{apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: web},
  spec: {minAvailable: 1, selector: {matchLabels: {name: web}}}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: ours},
  spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector: {matchLabels: {name: client}}
  template:
    metadata: {labels: {name: client}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: client
          image: local/tools:1
          command: [bash, -c, 'curl -fs -m 2 --rate 10/s -w "%{stderr}%{exitcode}\n"
            "http://$WEB_SERVICE_HOST/hostname?[1-100000]" >/dev/null 2>>/log/requests']
          volumeMounts: [{name: log, mountPath: /log}]
      volumes: [{name: log, hostPath: {path: /run/client, type: DirectoryOrCreate}}]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: ingress, namespace: kube-system}
spec:
  selector: {matchLabels: {name: ingress}}
  template:
    metadata: {labels: {name: ingress}}
    spec:
      terminationGracePeriodSeconds: 1
      # Nothing listens on the second port.
      containers: [{name: server, image: "local/tools:1",
        ports: [{containerPort: 8080, hostPort: 80}, {containerPort: 8443, hostPort: 443}]}]
YAML
}

host_ports_answer() {
  local node name
  for node in 1 2; do
    name=$(ours get pods -l name=ingress --field-selector spec.nodeName=node$node -o name) &&
      [ -n "$name" ] && answers "$LAN.1$node/hostname" "${name#pod/}" || return 1
  done
}

web_pods() { # prints the name and the address of each, if all three run
  kubectl get pods -l name=web -o json |
    jq -er '.items | select(length == 3 and all(.status.phase == "Running"))[] |
      "\(.metadata.name) \(.status.podIP)"'
}

all_talk() { # the service is asked several times, because each connection gets one of its pods
  local pods name
  pods=$(web_pods) || return 1
  for name in $(cut -d' ' -f1 <<<"$pods"); do
    # shellcheck disable=SC2046 # one argument for each pod
    pod "$name" bash -c \
      'for to; do curl -fsS -m 3 -o /dev/null "http://$to/hostname" || exit 1; done' \
      - web{,,,,,} $(sed 's/.* //; s/$/:8080/' <<<"$pods") || return 1
  done
}

is_mixed() { # does one of the pods have the old network, and one Weft?
  [ "$(web_pods | awk -F '[ .]' '{ print $2, int($3 / 16) }' | sort -u | wc -l)" = 2 ]
}

mix() { # a drain has moved all pods to the old node. One of them now goes to the new one
  kubectl cordon node2 && kubectl delete pod "$(web_pods | sed -n '1s/ .*//p')" && soon is_mixed &&
    kubectl uncordon node2 && soon all_talk
}

steps() { # PAGE HEADING: prints each command of that section on one line, with its prompt
  sed -n "/^## $2/,/^## /s/^ *//p" "$root/docs/$1" | sed -n '/^```console/,/^```$/{/^```/!p}' |
    sed -z 's/\\\?\n> / /g; s/host\([12]\)/node\1/g'
}

typed() { # LINE
  local node
  mkdir -p "$K/now/reader" && ln -sfn "$root/examples" "$K/now/reader/examples"
  # Without a deadline, a drain or a rollout could wait for ever.
  [[ $1 != *" drain "* && $1 != *" rollout status "* ]] || set -- "$1 --timeout=${TIMEOUT}s"
  case $1 in
    '$ weft connectivity-test') own_test ;;
    '$ '*) (weft() { "$programs/weft" "$@"; } && cd "$K/now/reader" && eval "${1#'$ '}") ;;
    'each # '*) for node in $(nodes); do on "$node" sh -c "${1#*# }" || return 1; done ;;
    *) on "${1%% #*}" sh -c "${1#*# }" ;;
  esac
}

clear_cluster_cidr() { # of kube-proxy, as the guide says
  local node
  soon problem node1 outside-cluster-cidr || return 1
  sed 's|^clusterCIDR: .*|clusterCIDR: ""|' "$K/now/etc/proxy.yaml" >"$K/now/proxy.yaml"
  for node in $(nodes); do cluster signal "$node" kube-proxy KILL; done
  mv "$K/now/proxy.yaml" "$K/now/etc/"
  for node in $(nodes); do cluster proxy "$node"; done
}

reports_old_network() { # no node has switched yet
  local node name
  read -r node name < <(kubectl get pods -l name=web \
    -o 'jsonpath={.items[0].spec.nodeName} {.items[0].metadata.name}{"\n"}')
  soon problem "$node" cni-config-shadowed && soon problem "$node" pod-on-other-network &&
    soon says "no verdict" weft "$node" policy test "default/$name" "default/$name" 8080
}

follow() { # LINE...
  local line
  for line; do
    echo "$line"
    typed "$line" && soon all_talk || return 1
    echo "$(requests | grep -cvx 0) requests have failed so far"
  done
}

has_no_test_pod() { ! says weft-test- kubectl get pods --all-namespaces >/dev/null; }

# These lines switch node1. It returns to the old network, and then switches again.
there_and_back() { # LINE...
  local back
  mapfile -t back < <(steps migrate-from-flannel.md "Go back")
  follow "$@" && soon host_ports_answer && mix && soon lacks_problem node1 cni-config-shadowed &&
    ! connectivity_test >"$K/now/early" 2>&1 &&
    grep "on another network" "$K/now/early" && soon has_no_test_pod && follow "${back[@]}" &&
    soon host_ports_answer && soon problem node1 cni-config-shadowed &&
    follow "$@" && soon host_ports_answer && mix
}

# These lines switch node2. The reader skips the flush, until the check names the dead host port.
late_flush() { # LINE...
  local line flush=()
  for line; do
    if [[ $line = *CNI-HOSTPORT* ]]; then flush+=("$line"); else follow "$line" || return 1; fi
  done
  ours rollout status --timeout="${TIMEOUT}s" daemonset/ingress &&
    ! connectivity_test >"$K/now/early" 2>&1 &&
    grep "kube-system/ingress-.*$LAN.12:80" "$K/now/early" && follow "${flush[@]}" &&
    soon host_ports_answer
}

requests() { # [forget]
  for node in $(nodes); do
    on "$node" sh -c \
      'cat /run/client/requests 2>/dev/null; [ -z "$0" ] || : >/run/client/requests' "${1:-}"
  done
}

move() { # NETWORK PAGE HEADING
  local at lines attached name all failures
  old_network "$1" && soon all_talk && soon host_ports_answer && ready pod -l name=client ||
    return 1
  requests forget >/dev/null 2>&1
  mapfile -t lines < <(steps "$2" "$3")
  for ((at = 0; at < ${#lines[@]}; at++)); do
    case ${lines[at]} in
      *"table ip migration"*)
        reports_old_network && { [ -z "$PODS" ] || clear_cluster_cidr; } && follow "${lines[at]}"
        ;;
      *"drain node1"*) there_and_back "${lines[@]:at:6}" && at=$((at + 5)) ;;
      *"drain node2"*) late_flush "${lines[@]:at:6}" && at=$((at + 5)) ;;
      *) follow "${lines[at]}" ;;
    esac || return 1
  done
  soon host_ports_answer && attached=$(local_status node1 && local_status node2) || return 1
  for name in $(kubectl get pods -A -o json |
    jq -r '.items[] |
      select(.spec.hostNetwork != true and .metadata.deletionTimestamp == null) |
      .metadata.name'); do
    grep -q "$name" <<<"$attached" || { echo "$name has not moved"; return 1; }
  done
  on node1 cmp - "$CNI_BIN/loopback" </usr/lib/cni/loopback || return 1
  read -r all failures < <(requests | awk '$1 { failed++ } END { print NR, failed + 0 }')
  echo "= ${#lines[@]} commands; $failures of $all requests failed"
  [ "$(on node1 ls "$CNI_CONF")" = 10-weft.conflist ] && [ $((failures * 100)) -lt "$all" ]
}
