#!/bin/bash
# Tests Weft's DaemonSet on a real cluster. Prints a line for each check, and exits 1 if any fails.
#
#   e2e.sh [MODE...]                 for each mode a new cluster; tests/README.md lists
#                                    the modes
#   e2e.sh up [MODE]                 three nodes with Weft and the pods near and far, which stay
#                                    until `cluster.sh down`
#   e2e.sh check FUNCTION [WORD...]  one check on that cluster, with its full output
#
#   AWAY=600          this many seconds without an API server, in place of 15
#   REPLACED=60       this many machines are replaced, in place of 3
#   BEFORE=weft.tar   downgrades to this earlier image, which needs a tag of its own and its
#                     manifest in weft.yaml, and upgrades again
#   CASES=Cyclonus/^1 in the mode upstream, only the cases that match this pattern of `go test -run`
#   DEBIAN=12         in the mode ipvs, the kernel of this release, in place of 13
#   WEFT_TIMED=1      enforces wall-clock limits; otherwise times are only printed
#
# To add a check, write a function in a file of checks/, and name it with `holds` in a list below.
set -uo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
K=${WEFT_KUBERNETES:-$HOME/.cache/weft-kubernetes}
target=${CARGO_TARGET_DIR:-$root/target}
image_file=${WEFT_IMAGE:-$target/image/weft.tar}
# shellcheck disable=SC2034 # the checks use it
programs=$(dirname "${WEFT_BIN:-$target/debug/weft}")
chart=$root/examples/daemonset
namespace=kube-system
# The timeout in seconds for steps whose duration is not under test.
TIMEOUT=180
passed=0 failed=0
exec </dev/null

# --- functions for checks ---

cluster() { DEADLINE=$((3 * TIMEOUT)) "$here/cluster.sh" "$@"; }
kubectl() { cluster kubectl "$@"; }
ours() { kubectl -n "$namespace" "$@"; }
on() { cluster in "$@"; }
pod() { kubectl exec -i "$1" -- "${@:2}"; }
address() { kubectl get pod "$@" -o 'jsonpath={.status.podIP}'; }
routers() { ours get pods -l app.kubernetes.io/name=weft "$@"; }
router() { routers --field-selector "spec.nodeName=$1" -o name; }
weft() { ours exec "$(router "$1")" -c weft -- weft "${@:2}"; } # NODE WORD...
nodes() { kubectl get nodes -o 'jsonpath={.items[*].metadata.name}'; }
apply() { sed "s/\$SERVICES/$SERVICES/" "$@" | kubectl apply -f -; } # [FILE]
ready() { kubectl wait --for=condition=Ready --timeout="${TIMEOUT}s" "$@"; }

add_plugins() { # NODE NAME...: installs these reference plugins, as another network would
  tar -C /usr/lib/cni -c "${@:2}" | on "$1" sh -c "mkdir -p $CNI_BIN && tar -C $CNI_BIN -x" &&
    on "$1" env -C "$CNI_BIN" cp "${@:2}" /usr/lib/cni
}

has_no_old_pod() {
  jq -ne 'input | all(.items[]; .metadata.deletionTimestamp == null)' \
    <<<"$(routers -o json)" >/dev/null
}

rolled_out() {
  ours rollout status --timeout=$((2 * TIMEOUT))s daemonset/weft && soon has_no_old_pod
}

encrypts() { [ "$mode" != clear ] && [ "$mode" != native ]; } # are frames between nodes encrypted?
in_time() { [ -z "${WEFT_TIMED:-}" ] || jq -ne "$1" >/dev/null; } # CONDITION about measured times

says() { # TEXT COMMAND...: whether it fails or not
  grep -F -- "$1" <<<"$("${@:2}" 2>&1)"
}

soon() { within "$TIMEOUT" "$@"; }

within() { # SECONDS COMMAND...: tries until it succeeds
  local end=$((SECONDS + $1))
  [ -n "${WEFT_TIMED:-}" ] || end=$((SECONDS + TIMEOUT))
  until "${@:2}"; do
    [ $SECONDS -lt $end ] || { echo "timed out waiting for: ${*:2}"; return 1; }
    sleep 0.2
  done
}

# One line of the table: does COMMAND succeed? A last line that begins with = is shown as a
# measurement. The full output is shown on failure.
holds() { # WHAT COMMAND...
  local output figure word=ok start=$SECONDS
  if output=$("${@:2}" 2>&1); then
    passed=$((passed + 1))
  else
    word=FAILED failed=$((failed + 1))
  fi
  figure=$(sed -n '$s/^= \(.*\)/: \1/p' <<<"$output")
  echo "$mode $word: $1$figure ($((SECONDS - start)) s)"
  [ "$word" != ok ] || return 0
  {
    uniq <<<"$output" | tail -60
    kubectl get pods --all-namespaces -o wide | head -30
    ours logs -l app.kubernetes.io/name=weft --all-containers --prefix --tail=5 | cut -c1-250
  } 2>&1 | sed 's/^/    | /'
  return 1
}

for file in "$here"/checks/*.sh; do . "$file"; done

# --- lists of checks ---

three_nodes() {
  holds "the manifest gives a cluster of one node its network" one_node &&
    holds "others reach the first pod of a new node within 10 s of its kubelet's start" new_node &&
    holds "a node without pods reaches pods, services and names, and serves node ports" \
      node_without_pods
}

basics() {
  holds "pods have the range that suits this cluster" soon has_range "${PODS:-10.32.0.0/12}"
  if encrypts; then
    holds "traffic from a node to a service is encrypted" unreadable 0
    holds "the same, with strict source checks" unreadable 1
  fi
  [ "$mode" != native ] || holds "packets between nodes travel without a tunnel" soon all_on native
  holds "a service without pods refuses at once" soon refused
  holds "a node without ip_forward forwards a node port to another node, but nothing else" \
    forwards_only_services
  [ "$mode" != dual ] ||
    holds "a node without IPv6 forwarding reports an error with its fix" without_ipv6_forwarding
  holds "weft doctor finds nothing on any node" soon doctors
  holds "no node watches all pods, until the oldest does for a static IP" pod_watches
  holds "a pod that comes with the first policy sends no forbidden packet" first_policy
  holds "weft connectivity-test finds nothing wrong" own_test
  holds "network policies hold, also through services" policies
  holds "a policy admits a remote pod's postStart hook, and the API server by its node's address" \
    webhook
  holds "services of the type LoadBalancer get addresses of the pool, and answer there" balancers
  holds "the pods of a StatefulSet keep their addresses while each node is drained" stateful_set
  holds "pods appear outside as the address that their namespace names" egress_address
  holds "a pod waits for a policy that its node has not heard of" unheard_policy
  holds "a pod on a new node waits while the API server refuses the list of policies" refused_list
  if encrypts; then
    holds "a rolling update breaks no stream, and pauses traffic for at most 0.5 s" update 0.5 100
  else
    holds "a rolling update costs pods nothing" update 0.2 0
  fi
}

faults() {
  holds "a node that no other router reaches stays ready, starts pods, and joins again" cut_off
  if encrypts; then
    holds "five kills of a router break no stream, and cost at most 1 s each" killed 1 500
  else
    holds "a killed router costs pods nothing" killed 0.2 0
  fi
  if [ -n "${BEFORE:-}" ]; then
    holds "a rollback to the build before pauses traffic for at most 0.5 s" \
      exchanged "$BEFORE" "${BEFORE%.tar}.yaml" 0.5 100
    holds "the update from it pauses traffic for at most 0.5 s" \
      exchanged "$image_file" "$chart/weft.yaml" 0.5 100
  fi
  holds "a pod with the annotation waits for the address of its predecessor, and gets it" \
    annotated_pod
  holds "the node that holds the address of a service loses its power: answers within 1 s" \
    owner_dies
  holds "pods start as fast as with the reference bridge plugin" started
  holds "pods go on without the API server, and a static pod starts" alone
  holds "a node is deleted and its machine is gone: within 10 s others have its addresses" deleted
  holds "the machine comes back under its old name and joins" returned
  holds "after ${REPLACED:-3} replaced machines nothing is lost" replaced "${REPLACED:-3}"
  [ "$mode" != encrypted ] ||
    holds "a routed machine and the pods of every node reach each other" routed_machine
  [ "$mode" != encrypted ] ||
    holds "all routers follow a replaced Secret, without a restart or a lost ping" replaced_secret
  [ "$mode" != encrypted ] ||
    holds "a plain host joins with a token, and its container and the pods reach each other" \
      plain_host
  [ "$mode" != clear ] ||
    holds "an unencrypted cluster gets its first secret, and pods go on talking" first_secret
}

removal() { holds "uninstall.yaml leaves nothing behind" uninstalled; }

# --- modes ---

up() { # NODE...: the cluster of this mode, without a network
  local settings=()
  case $mode in
    dual | operations) settings=(DUAL_STACK=1) ;;
    k3s | flannel) settings=("LIKE=$mode") ;;
    readme) settings=(LIKE=flannel) ;;
    rke2) settings=(LIKE=rke2 "PROXY=${PROXY:-nftables}" CNI_OWNER=997) ;;
    weave) settings=(LIKE=weave CNI_OWNER=997) ;;
    helm | ipvs) settings=(LIKE=k3s) ;;
    microk8s) settings=(LIKE=microk8s API=1.31) ;;
  esac
  env "${settings[@]}" "$here/cluster.sh" up "$@" && cluster load "$image_file" || exit 1
  echo "mode=$mode" >>"$K/now/settings"
  # A server outside the cluster.
  cluster spawn outside web busybox httpd -f -p 8088 -h /etc/kubernetes/manifests
}

checks() ( # in a shell of its own, so that the next mode does not inherit these settings
  case $mode in
    readme | helm | helm-upgrade | operations | flannel | weave) up node1 node2 ;;
    *) up node1 ;;
  esac
  . "$K/now/settings"
  case $mode in
    encrypted | clear | dual | native | k3s) three_nodes && { basics; faults; removal; } ;;
    rke2 | microk8s) value_checks; three_nodes && { basics; removal; } ;;
    crowd)
      three_nodes &&
        holds "no new pod sends a forbidden packet while the API server is slow and refuses" \
          crowd "${CROWD:-500}"
      ;;
    readme)
      route_private_networks && holds "the README's quick start works word for word" quick_start &&
        holds "nodes that route 10.0.0.0/8 take the clusterCIDR" soon has_range "$PODS" &&
        holds "they have no warning" soon has_no_problem
      ;;
    ipvs) ipvs_checks ;;
    helm) value_checks; chart_checks ;;
    helm-upgrade) baseline_chart_checks ;;
    operations) operation_checks ;;
    rollout) three_nodes && rollout_checks ;;
    two-clusters) two_clusters_checks ;;
    upstream) upstream_checks ;;
    overlap) range_checks ;;
    membership) three_nodes && membership_checks ;;
    neighbours) three_nodes && neighbour_checks ;;
    flannel)
      route_private_networks &&
        holds "pods move from Flannel as the guide says, on nodes that route 10.0.0.0/8" \
          move flannel
      ;;
    weave)
      holds "pods move from Weave as the guide says" move weave
      ;;
  esac
  echo "$passed $failed" >"$K/now/result"
)

case ${1:-} in
  up)
    mode=${2:-encrypted}
    up node1
    . "$K/now/settings"
    three_nodes
    exit ;;
  check)
    . "$K/now/settings"
    "${@:2}"
    exit ;;
esac
[ $# -gt 0 ] || set -- encrypted clear dual k3s
! on outside true 2>/dev/null || {
  echo "e2e.sh: a cluster is up; end it with: $here/cluster.sh down" >&2
  exit 1
}
trap 'cluster down' EXIT
all_passed=0 all_failed=0
for mode in "$@"; do
  checks && read -r more_passed more_failed <"$K/now/result" || exit 1
  [ $((more_passed + more_failed)) -gt 0 ] || { echo "e2e.sh: there is no mode $mode" >&2; exit 2; }
  all_passed=$((all_passed + more_passed)) all_failed=$((all_failed + more_failed))
  cluster down
  rm -rf "$K/log-$mode" && mv "$K/now/log" "$K/log-$mode"
done
echo "$all_passed passed, $all_failed failed"
[ $all_failed = 0 ]
