# The Helm chart, with the real helm.

helm() { cluster helm -n "$namespace" "$@"; }

objects() { # prints the objects on stdin in normal form, without the fields that only the chart has
  kubectl create --dry-run=client -o json -f - |
    jq -sS 'map(del(.spec.template.metadata.annotations, .data)) | sort_by(.kind, .metadata.name) |
      if length < 8 then error else . end'
}

renders_the_manifest() {
  local namespace=kube-system manifest
  manifest=$(objects <"$chart/weft.yaml") && helm lint --strict "$chart" &&
    diff <(echo "$manifest") <(helm template weft "$chart" --kube-version=1.31.0 | objects) &&
    diff <(echo "$manifest") <(kubectl kustomize "$chart" | objects) &&
    helm template weft "$chart" --kube-version=1.29.0 >"$K/now/old" &&
    ! grep ValidatingAdmissionPolicy "$K/now/old" &&
    says "'imagePullSecret' not allowed" helm template weft "$chart" --set imagePullSecret=typo
}

overlay_moves_all() {
  local overlay=$K/now/overlay
  mkdir -p "$overlay" && cp -rT "$chart" "$overlay/base" &&
    echo "{namespace: $namespace, resources: [base]}" >"$overlay/kustomization.yaml" &&
    kubectl kustomize "$overlay" >"$overlay/rendered" && ! grep kube-system "$overlay/rendered"
}

renders_a_monitor() {
  local render=(helm template weft "$chart" --set podMonitor.enabled=true)
  says "set settings.WEFT_METRICS" "${render[@]}" &&
    says '"$1:6792"' "${render[@]}" --set settings.WEFT_METRICS=0.0.0.0:6792
}

helm_install() { # the tag does not exist, so only the digest can find the image
  local digest preferred=preferredDuringSchedulingIgnoredDuringExecution
  digest=$(on node1 ctr -n k8s.io images list | awk '$1 ~ "^weft.invalid/weft:[0-9]" { print $3 }')
  kubectl label nodes --all network=weft &&
    "$root/packages/chart.sh" "$K/now/chart.tgz" weft.invalid/by-digest 1 "$digest" &&
    helm install weft "$K/now/chart.tgz" --create-namespace \
      --set "cni.binDir=$CNI_BIN,cni.confDir=$CNI_CONF,imagePullSecrets[0].name=registry" \
      --set nodeSelector.network=weft,resources.kube.limits.memory=200Mi \
      --set podAnnotations.team=network,podLabels.team=network \
      --set "tolerations[0].operator=Exists,updateStrategy.rollingUpdate.maxSurge=1" \
      --set-json "affinity.nodeAffinity.$preferred"='[{"weight": 1, "preference": {}}]' &&
    create_secret && rolled_out && apply "$here/pods.yaml" && apply "$here/far.yaml" &&
    ready pod/near pod/far && soon pod near curl -fsS -m 2 http://far/hostname &&
    soon has_range "$PODS" &&
    ours get "$(router node1)" -o json |
      jq -e '.spec | .imagePullSecrets == [{name: "registry"}] and .nodeSelector.network == "weft"
      and .containers[1].resources.limits.memory == "200Mi"' &&
    ours get daemonset weft -o json |
      jq -e '.spec | .updateStrategy.rollingUpdate.maxSurge == 1 and (.template |
      .metadata.annotations.team == "network" and .metadata.labels.team == "network"
      and .spec.tolerations == [{operator: "Exists"}] and .spec.affinity.nodeAffinity != null)'
}

# The admission policy must know the account in this namespace. (kubectl reads a node first, so it
# needs a group.)
is_limited() {
  local account=--as=system:serviceaccount:$namespace:weft
  says 'weft-kube may change only' kubectl "$account" --as-group=system:masters patch node node1 \
    --subresource=status --dry-run=server -p '{"metadata": {"labels": {"a": "b"}}}' &&
    says immutable ours "$account" patch configmap weft-range \
      -p '{"data": {"range": "10.1.0.0/16"}}' &&
    says forbidden ours "$account" create configmap other
}

metrics_at() { # PORT
  on node1 curl -fsS -m 2 "http://127.0.0.1:$1/readyz" &&
    on node2 curl -fsS -m 2 "http://127.0.0.1:$1/readyz"
}

helm_upgrade() { # a setting changes, and changes back
  traffic
  helm upgrade weft "$chart" --reuse-values --set settings.WEFT_METRICS=127.0.0.1:6792 &&
    rolled_out && soon metrics_at 6792 &&
    helm rollback weft && rolled_out && soon metrics_at 6782 && arrived 0.5 200
}

is_stuck() { # one node has a new pod, which crashes
  ours get pods -o json |
    jq -e 'any(.items[].status.containerStatuses[]?; .restartCount > 1)' >/dev/null &&
    has_one_new_pod
}

helm_bad_upgrade() { # no router starts with this setting
  traffic
  helm upgrade weft "$chart" --reuse-values --set settings.WEFT_MTU=large && soon is_stuck &&
    helm rollback weft && rolled_out && arrived 0.5 0
}

helm_reinstall() { # as a tool does after a failure
  local before
  before=$(address near; address far)
  traffic
  helm get values weft -o yaml >"$K/now/values.yaml" && helm uninstall weft --wait &&
    helm install weft "$chart" -f "$K/now/values.yaml" && rolled_out && arrived 60 6000 &&
    [ "$(address near; address far)" = "$before" ]
}

helm_uninstall() { # as the guide says
  helm upgrade --install weft "$chart" --reuse-values --set uninstall=true && rolled_out &&
    helm uninstall weft && nothing_left
}

chart_checks() {
  local namespace=network
  holds "helm lint finds nothing, and the chart and the kustomize base render the manifest" \
    renders_the_manifest
  holds "a kustomize overlay leaves nothing in kube-system" overlay_moves_all
  holds "the PodMonitor has the port of the metrics, which must be reachable" renders_a_monitor
  holds "helm installs an image by its digest into a new namespace, with other values" \
    helm_install || return
  holds "the token of weft-kube is limited there, too" soon is_limited
  holds "an upgrade and its rollback reach every router, and pause traffic for at most 0.5 s" \
    helm_upgrade
  holds "a bad upgrade stops at the first node, and costs nothing" helm_bad_upgrade
  holds "a failed installation of the plugin is a problem until its cause is gone" \
    failed_installation
  holds "a pool that is not in the ConfigMap is a problem until it is there" misplaced_pool
  holds "pods keep their network and their addresses through an uninstall and an install" \
    helm_reinstall
  holds "the chart leaves nothing behind" helm_uninstall
}

runs_version_of() { # CHART
  local version
  version=$(sed -n 's/^appVersion: //p' "$1/Chart.yaml")
  rolled_out && soon says "$version" weft node1 version && soon says "$version" weft node2 version
}

helm_install_baseline() { # CHART
  "$root/tests/upgrade/baseline-files.sh" examples/daemonset/build.sh "$K/now/baseline.tar" &&
    cluster load "$K/now/baseline.tar" && helm install weft "$1" && create_secret &&
    runs_version_of "$1" && apply "$here/pods.yaml" && apply "$here/far.yaml" &&
    ready pod/near pod/far && soon pod near curl -fsS -m 2 http://far/hostname
}

helm_changes_to() { # CHART HELM-ARGUMENT...
  traffic
  helm "${@:2}" && runs_version_of "$1" && arrived 0.5 200
}

baseline_chart_checks() {
  local before
  before=$("$root/tests/upgrade/baseline.sh")/source/examples/daemonset
  holds "helm installs the chart of the baseline" helm_install_baseline "$before" || return
  holds "an upgrade as in the changelog reaches every router, under traffic" \
    helm_changes_to "$chart" upgrade weft "$chart" --reset-then-reuse-values
  holds "so does its rollback" helm_changes_to "$before" rollback weft
}
