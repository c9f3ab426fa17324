# The migration guides for Flannel and Weave, on two nodes. Every command runs twice. After each, all pods must reach
# each other and a service, by address and by name, so that a reader can stop at any step.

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

old_network() { # flannel|weave, with three pods and their service
  local daemonset=(kube-flannel kube-flannel-ds "sleep infinity")
  [ "$1" = flannel ] || daemonset=(kube-system weave-net "nc -kl 6782 & nc -kl 6783 & nc -ukl 6783") # the ports of its router
  on node1 "$here/old-network.sh" "$1" && on node2 "$here/old-network.sh" "$1" && old_daemonset "${daemonset[@]}" | apply &&
    ready node --all && kubectl -n "${daemonset[0]}" rollout status --timeout="${TIMEOUT}s" "daemonset/${daemonset[1]}" && apply <<'YAML'
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {name: web}, ports: [{port: 80, targetPort: 8080}]}}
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
      terminationGracePeriodSeconds: 0
      containers: [{name: server, image: "local/tools:1"}]
YAML
}

web_pods() { # prints the name and the address of each, if all three run
  kubectl get pods -l name=web -o json |
    jq -er '.items | select(length == 3 and all(.status.phase == "Running"))[] | "\(.metadata.name) \(.status.podIP)"'
}

all_talk() {
  local pods name
  pods=$(web_pods) || return 1
  for name in $(cut -d' ' -f1 <<<"$pods"); do
    # shellcheck disable=SC2046 # one argument for each pod
    pod "$name" bash -c 'for to; do curl -fsS -m 3 -o /dev/null "http://$to/hostname" || exit 1; done' - web $(sed 's/.* //; s/$/:8080/' <<<"$pods") ||
      return 1
  done
}

is_mixed() { # does one of the pods have the old network, and one Weft?
  [ "$(web_pods | awk -F '[ .]' '{ print $2, int($3 / 16) }' | sort -u | wc -l)" = 2 ]
}

mix() { # a drain has moved all pods to the old node. One of them now goes to the new one
  kubectl cordon node2 && kubectl delete pod "$(web_pods | sed -n '1s/ .*//p')" && soon is_mixed && kubectl uncordon node2 && soon all_talk
}

steps() { # PAGE HEADING: prints each command of that section on one line, with its prompt
  sed -n "/^## $2/,/^## /s/^ *//p" "$root/docs/$1" | sed -n '/^```console/,/^```$/{/^```/!p}' | sed -z 's/\\\?\n> / /g; s/host\([12]\)/node\1/g'
}

typed() { # LINE
  local node
  mkdir -p "$K/now/reader" && ln -sfn "$root/examples" "$K/now/reader/examples"
  # Without a deadline, a drain or a rollout could wait for ever.
  [[ $1 != *" drain "* && $1 != *" rollout status "* ]] || set -- "$1 --timeout=${TIMEOUT}s"
  case $1 in
    '$ '*) (weft() { "$programs/weft" "$@"; } && cd "$K/now/reader" && eval "${1#'$ '}") ;;
    'each # '*) for node in $(nodes); do on "$node" sh -c "${1#*# }" || return 1; done ;;
    *) on "${1%% #*}" sh -c "${1#*# }" ;;
  esac
}

configure_kube_proxy() { # as the guide and `weft status` say
  local range node
  range=$(weft node1 status ipam -o json | jq -r .range)
  soon says "set clusterCIDR of kube-proxy to $range" weft node1 status -o json || return 1
  sed "s|^clusterCIDR: .*|clusterCIDR: $range|" "$K/now/etc/proxy.yaml" >"$K/now/proxy.yaml"
  for node in $(nodes); do cluster signal "$node" kube-proxy KILL; done
  mv "$K/now/proxy.yaml" "$K/now/etc/"
  for node in $(nodes); do cluster proxy "$node"; done
}

move() { # NETWORK PAGE HEADING
  local line lines
  old_network "$1" && soon all_talk || return 1
  mapfile -t lines < <(steps "$2" "$3")
  for line in "${lines[@]}"; do
    echo "$line"
    if [[ $line = *"delete --ignore-not-found daemonset"* && $PODS ]]; then configure_kube_proxy || return 1; fi
    typed "$line" && typed "$line" && soon all_talk || return 1
    if [[ $line = *"uncordon node1" ]]; then mix || return 1; fi
  done
  local attached pods name
  attached=$(weft node1 status attachments -o json && weft node2 status attachments -o json) && pods=$(web_pods) || return 1
  for name in $(cut -d' ' -f1 <<<"$pods"); do grep -q "$name" <<<"$attached" || { echo "$name has not moved"; return 1; }; done
  [ "$(on node1 ls "$CNI_CONF")" = 10-weft.conflist ] && own_test &&
    echo "= ${#lines[@]} commands; pods now have $(weft node1 status ipam -o json | jq -r .range)"
}
