# The migration guides for Flannel and Weave, on two nodes, under a policy and with requests
# running. Every command runs once. After each, all pods must reach each other and a service, by
# address and by name, and pods on both nodes a `Local` LoadBalancer, so that a reader can stop at
# any step.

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
        command: [bash, -c, "nc -dukl 5514 >>/tmp/syslog & exec serve"],
        ports: [{containerPort: 8080, hostPort: 80}, {containerPort: 8443, hostPort: 443},
          {containerPort: 5514, hostPort: 514, protocol: UDP}]}]
---
{apiVersion: v1, kind: Service, metadata: {name: portal, namespace: kube-system},
  spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {name: portal},
    ports: [{port: 8080}]}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: portal, namespace: kube-system}
spec:
  selector: {matchLabels: {name: portal}}
  template:
    metadata: {labels: {name: portal}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: server, image: "local/tools:1"}]
YAML
}

surroundings() { # kubeadm's ConfigMap, another load balancer's address, and a sender of syslog
  ours create configmap kube-proxy --from-file=config.conf="$K/now/etc/proxy.yaml" &&
    ours patch service portal --subresource=status \
      -p "status: {loadBalancer: {ingress: [{ip: $LAN.60}]}}" &&
    cluster spawn outside syslog python3 -c '
import socket, sys, time
udp = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(36000):
    for node in sys.argv[1:]:
        udp.sendto(b"line", (node, 514))
    time.sleep(0.2)' "$LAN.11" "$LAN.12"
}

ingress_on() { ours get pods -l name=ingress --field-selector "spec.nodeName=$1" -o name | grep .; }

host_ports_answer() {
  local node name
  for node in 1 2; do
    name=$(ingress_on node$node) && answers "$LAN.1$node/hostname" "${name#pod/}" &&
      ours exec "$name" -- sh -c ': >/tmp/syslog; sleep 0.5; test -s /tmp/syslog' || return 1
  done
}

portal_answers() { # it has one pod, so one of the two clients has no backend on its node
  local names name
  names=$(ours get pods -l name=ingress -o name) && [ "$(wc -l <<<"$names")" = 2 ] || return 1
  for name in $names; do
    ours exec "$name" -- curl -fsS -m 3 -o /dev/null "http://$LAN.60:8080/hostname" || return 1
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
  portal_answers
}

is_mixed() { # does one of the pods have the old network, and one Weft?
  [[ $(web_pods | grep -cF " ${PODS%0.0/*}") = [12] ]]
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
    *'restart daemonset kube-proxy') restart_proxy node1 && restart_proxy node2 ;;
    *'status daemonset kube-proxy'*) ;; # `restart_proxy` has waited
    '$ '*) (weft() { "$programs/weft" "$@"; } && cd "$K/now/reader" && eval "${1#'$ '}") ;;
    'each # '*) for node in $(nodes); do on "$node" sh -c "${1#*# }" || return 1; done ;;
    *) on "${1%% #*}" sh -c "${1#*# }" ;;
  esac
}

restart_proxy() { # NODE [CLUSTER-CIDR]: from the ConfigMap, and waits for its rules
  local config=$K/now/etc/proxy-$1.yaml
  cluster signal "$1" kube-proxy KILL &&
    ours get configmap kube-proxy -o 'jsonpath={.data.config\.conf}' |
    sed "${2:+/clusterCIDR/s|\".*\"|\"$2\"|}" >"$config" && cluster proxy "$1" "$config" &&
    soon has_cluster_cidr "$1" "$(sed -n 's/^clusterCIDR: "\(.*\)"/\1/p' "$config")"
}

has_cluster_cidr() { # NODE CIDR
  says "-s $2 -m comment --comment \"pod traffic" on "$1" iptables-save -t nat
}

new_range() { jq -er .ipam.range <<<"$(local_status node1)"; }

cidr_by_node() { # the guide's alternative to a wider CIDR, while only node1 has switched
  restart_proxy node1 "$(new_range)" && restart_proxy node2 "$PODS" && soon all_talk &&
    restart_proxy node1 && restart_proxy node2
}

reports_old_network() { # no node has switched yet
  local node name
  read -r node name < <(kubectl get pods -l name=web \
    -o 'jsonpath={.items[0].spec.nodeName} {.items[0].metadata.name}{"\n"}')
  soon problem "$node" outside-cluster-cidr &&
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
  mapfile -t back < <(steps migration.md "Go back")
  follow "$@" && soon host_ports_answer && mix && soon lacks_problem node1 cni-config-shadowed &&
    ! connectivity_test >"$K/now/early" 2>&1 &&
    grep "on another network" "$K/now/early" && soon has_no_test_pod && follow "${back[@]}" &&
    soon host_ports_answer && soon problem node1 cni-config-shadowed &&
    follow "$@" && soon host_ports_answer && mix && cidr_by_node
}

# These lines switch node2. The reader skips the flush, until the check names the dead host port.
late_flush() { # LINE...
  local line flush=()
  for line; do
    if [[ $line = *CNI-HOSTPORT* ]]; then flush+=("$line"); else follow "$line" || return 1; fi
    [[ $line != *"delete pods"* ]] || flush+=("$line")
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

changes_for() { # NETWORK: the guide's table of replacements, as a script for sed
  [ "$1" = flannel ] ||
    sed -n '/^## Changes for Weave/,/^## /s/^| `\(.*\)` | `\(.*\)` |$/s,\1,\2,g/p' \
      "$root/docs/migration.md"
}

move() { # NETWORK
  local at lines attached name all failures
  old_network "$1" && surroundings && soon all_talk && soon host_ports_answer &&
    ready pod -l name=client || return 1
  requests forget >/dev/null 2>&1
  mapfile -t lines < <(steps migration.md "Migrate Kubernetes" | sed "$(changes_for "$1")")
  for ((at = 0; at < ${#lines[@]}; at++)); do
    case ${lines[at]} in
      *"clusterCIDR/s|$PODS|"*) reports_old_network && follow "${lines[at]}" ;;
      *"table ip migration"*)
        follow "${lines[at]}" && soon lacks_problem node1 outside-cluster-cidr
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
  has_cluster_cidr node1 "$(new_range)" || return 1
  on node1 cmp - "$CNI_BIN/loopback" </usr/lib/cni/loopback || return 1
  read -r all failures < <(requests | awk '$1 { failed++ } END { print NR, failed + 0 }')
  echo "= ${#lines[@]} commands; $failures of $all requests failed"
  [ "$(on node1 ls "$CNI_CONF")" = 10-weft.conflist ] && [ $((failures * 100)) -lt "$all" ]
}
