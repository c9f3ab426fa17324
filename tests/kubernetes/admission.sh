#!/bin/bash
# Shows on a real API server what the token of weft-kube may change. It needs no nodes, and runs in
# a network namespace of its own.
#   admission.sh TARGET      cargo's target directory
set -euo pipefail
here=$(dirname "$(realpath "$0")")
target=$(realpath "$1")
manifests=$here/../../examples/daemonset

if [ $# = 1 ]; then
  PATH=$PATH:$target/api-server/bin:/usr/sbin
  if ! hash etcd kube-apiserver kubectl 2>/dev/null; then
    hash micromamba 2>/dev/null || {
      echo "install etcd, kube-apiserver and kubectl, or micromamba" >&2
      exit 1
    }
    micromamba create -q -y -p "$target/api-server" \
      -c conda-forge etcd kubernetes-server kubernetes-client
  fi
  exec "$here/../scripts/as-root.sh" unshare --net env "PATH=$PATH" "$0" "$target" inside
fi

work=$(mktemp -d)
trap '{ kill -KILL $(jobs -p) && wait; } 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
export KUBECONFIG=$work/admin.conf KUBECACHEDIR=$work/cache

fail() { echo "FAILED: $*" >&2; exit 1; }

# Repeats a command until it succeeds, for three minutes at most.
eventually() {
  local end=$((SECONDS + 180))
  until "$@" >last 2>&1; do
    ((SECONDS < end)) || fail "$*: $(tail -n 5 last server.log)"
    sleep 1
  done
}

# account NAME TOKEN
account() {
  echo "Authorization: Bearer $2" >"$1.header"
  cat >"$1.conf" <<END
{"apiVersion": "v1", "kind": "Config", "current-context": "test",
 "clusters": [{"name": "test", "cluster": {"server": "https://127.0.0.1:6443",
   "certificate-authority": "$work/apiserver.crt"}}],
 "users": [{"name": "test", "user": {"token": "$2"}}],
 "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}]}
END
}

# These take: ACCOUNT NAME PATCH. (kubectl would read the object first, which weft-kube may not.)
collection=nodes
change() {
  curl -sS --fail-with-body --max-time 60 --noproxy '*' --cacert apiserver.crt -H "@$1.header" \
    -X PATCH --data "$3" -H 'Content-Type: application/strategic-merge-patch+json' \
    "https://127.0.0.1:6443/api/v1/$collection/$2/status?${4:-}" 2>&1
}

is_denied() { [[ $(change "$@" dryRun=All) == *"weft-kube may change only"* ]]; }
allowed() { change "$@" >last || fail "$*: $(cat last)"; echo "allowed  $*"; }
denied() { is_denied "$@" || fail "$*: $(change "$@")"; echo "denied   $*"; }

ip link set lo up
openssl genrsa -out accounts.key 2048 2>/dev/null
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" >tokens
account admin "$token"
etcd --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --bind-address 127.0.0.1 \
  --advertise-address 192.0.2.1 \
  --authorization-mode RBAC --token-auth-file tokens --service-cluster-ip-range 10.96.0.0/24 \
  --service-account-issuer test \
  --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
  >server.log 2>&1 &
eventually kubectl get --raw /readyz
kube-apiserver --version

kubectl apply -f "$manifests/weft.yaml"
for node in own other; do
  kubectl create -f - <<END
{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "$node", "labels": {"zone": "a"}},
 "status": {"conditions": [{"type": "Ready", "status": "True"}],
   "addresses": [{"type": "InternalIP", "address": "192.0.2.2"}]}}
END
done
kubectl -n kube-system run weft --image weft \
  --overrides '{"spec": {"nodeName": "own", "serviceAccountName": "weft"}}'
account pod \
  "$(kubectl -n kube-system create token weft --bound-object-kind Pod --bound-object-name weft)"
account unbound "$(kubectl -n kube-system create token weft)"

peer='{"metadata": {"annotations": {"weft.dev/peer": "a"}}}'
available='{"status": {"conditions": [{"type": "NetworkUnavailable", "status": "False"}]}}'
eventually is_denied pod other "$peer"
allowed pod own "$peer"
allowed pod own "$available"
allowed admin own '{"metadata": {"annotations": {"note": "a"}}}'

other_nodes_and_fields_are_denied() {
  denied pod other "$peer"
  denied pod other "$available"
  denied unbound own "$peer"
  denied pod own '{"metadata": {"labels": {"weft.dev/site": "b"}}}'
  denied pod own '{"metadata": {"labels": null}}'
  denied pod own '{"metadata": {"annotations": {"note": "b"}}}'
  denied pod own '{"metadata": {"annotations": null}}'
  denied pod own '{"metadata": {"finalizers": ["example.com/stay"]}}'
  denied pod own '{"metadata": {"ownerReferences":
    [{"apiVersion": "v1", "kind": "Node", "name": "x", "uid": "1"}]}}'
  denied pod own '{"status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.9"}]}}'
  denied pod own '{"status": {"capacity": {"cpu": "999"}}}'
  denied pod own '{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}'
  denied pod own '{"status": {"conditions": null}}'
}
other_nodes_and_fields_are_denied

daemon_pod() { # NAME ACCOUNT NODE
  kubectl -n kube-system create -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  serviceAccountName: $2
  containers: [{name: weft, image: weft}]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchFields: [{key: metadata.name, operator: In, values: [$3]}]}]
END
}

only_one_label_of_the_weft_pods_of_its_node_is_allowed() {
  local collection=namespaces/kube-system/pods
  local full='{"metadata": {"labels": {"weft.dev/node-full": "true"}}}'
  kubectl -n kube-system create serviceaccount proxy
  daemon_pod here weft own
  daemon_pod there weft other
  daemon_pod proxy proxy own
  eventually is_denied pod there "$full"
  allowed pod here "$full"
  allowed pod here '{"metadata": {"labels": {"weft.dev/node-full": null}}}'
  denied pod proxy "$full"
  denied unbound here "$full"
  denied unbound weft "$full"
  denied pod here '{"metadata": {"labels": {"k8s-app": "kube-dns"}}}'
  denied pod here '{"metadata": {"annotations": {"note": "b"}}}'
  denied pod here '{"status": {"podIP": "192.0.2.9"}}'
}
only_one_label_of_the_weft_pods_of_its_node_is_allowed

# The uninstaller works under the policy, and the policy is removed with the manifest.
kubectl replace -f "$manifests/uninstall.yaml"
KUBECONFIG=pod.conf "$target/debug/weft-kube" --node own leave
left=$(kubectl get node own -o json)
[[ $left != *weft.dev/peer* && $left != *NetworkUnavailable* ]] ||
  fail "weft-kube has not cleaned its node: $left"
kubectl delete --wait=false -f "$manifests/weft.yaml"
left=$(kubectl get validatingadmissionpolicies,validatingadmissionpolicybindings -o name)
[ -z "$left" ] || fail "not removed: $left"
echo "the rights of weft-kube end at its own node"
