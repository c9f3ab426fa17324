{{- /*
The hooks of `helm uninstall`: the objects of uninstall.yaml under another name, and a Job that
waits for them. `helm template` has no cluster to look up, and must not render them, because
`kubectl apply` would run them at once.
*/ -}}
{{- if and (not .Values.uninstall) (lookup "v1" "Namespace" "" "kube-system") -}}
{{- $name := "weft-uninstall" -}}
{{- $objects := include "weft.objects" (dict "chart" . "file" "uninstall.yaml") | fromJsonArray -}}
{{- $kinds := dict -}}
{{- range $objects -}}{{- $_ := set $kinds .kind . -}}{{- end -}}

{{- $binding := $kinds.ClusterRoleBinding -}}
{{- $_ := set $binding.roleRef "name" $name -}}
{{- $_ = set (first $binding.subjects) "name" $name -}}
{{- $_ = set $kinds.ClusterRole "rules" (concat $kinds.ClusterRole.rules (include "weft.jobRules" $name | fromYamlArray)) -}}

{{- $daemonSet := $kinds.DaemonSet -}}
{{- $template := $daemonSet.spec.template -}}
{{- range list $daemonSet.metadata.labels $daemonSet.spec.selector.matchLabels $template.metadata.labels -}}
  {{- $_ = set . "app.kubernetes.io/name" $name -}}
{{- end -}}
{{- $_ = set $template.spec "serviceAccountName" $name -}}
{{- $_ = set $template.spec "affinity" (include "weft.afterTheRouter" . | fromYaml) -}}
{{- include "weft.pod" (dict "chart" . "template" $template) -}}

{{- $api := list -}}
{{- range $template.spec.volumes -}}{{- if eq .name "api" -}}{{- $api = list . -}}{{- end -}}{{- end -}}
{{- $container := deepCopy (first $template.spec.containers) -}}
{{- $_ = set $container "command" (list "/usr/local/bin/weft-kube" "await-cleanup" $name) -}}
{{- $_ = set $container "volumeMounts" (list (dict "name" "api" "mountPath" "/var/run/secrets/kubernetes.io/serviceaccount")) -}}
{{- $job := include "weft.job" . | fromYaml -}}
{{- $_ = merge $job.spec.template.spec (dict "containers" (list $container) "volumes" $api) (pick $template.spec "serviceAccountName" "automountServiceAccountToken" "hostNetwork" "nodeSelector" "imagePullSecrets" "priorityClassName" "securityContext") -}}

{{- range $weight, $object := append $objects $job -}}
  {{- $_ = set $object.metadata "name" $name -}}
  {{- $_ = set $object.metadata "annotations" (dict "helm.sh/hook" "post-delete" "helm.sh/hook-weight" (toString $weight) "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded") }}
---
{{ toYaml $object }}
{{- end -}}
{{- end -}}

{{- /* The router outlives its DaemonSet by some seconds, and would undo the clean-up. */ -}}
{{- define "weft.afterTheRouter" -}}
podAntiAffinity:
  requiredDuringSchedulingIgnoredDuringExecution:
    - topologyKey: kubernetes.io/hostname
      labelSelector: {matchLabels: {app.kubernetes.io/name: weft}}
{{- end -}}

{{- define "weft.jobRules" -}}
- {apiGroups: [""], resources: [nodes, pods], verbs: [list]}
- {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ . }}], verbs: [get, delete]}
{{- end -}}

{{- define "weft.job" -}}
apiVersion: batch/v1
kind: Job
metadata: {namespace: {{ quote .Release.Namespace }}}
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      # The nodes turn NotReady meanwhile. The last entry matches no taint: it keeps Kubernetes from
      # adding one that admits a dead node.
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/unreachable, value: never, effect: NoExecute}
{{- end -}}
