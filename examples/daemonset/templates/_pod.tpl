{{- /* Applies the values to a DaemonSet's pod template in place. Renders nothing. */ -}}
{{- define "weft.pod" -}}
  {{- $values := .chart.Values -}}
  {{- $metadata := .template.metadata -}}
  {{- $pod := .template.spec -}}

  {{- $_ := set $metadata "annotations" (include "weft.texts" $values.podAnnotations | fromJson) -}}
  {{- /* The selector's label wins. */ -}}
  {{- $_ = merge $metadata.labels (include "weft.texts" $values.podLabels | fromJson) -}}
  {{- if kindIs "map" $values.nodeSelector -}}
    {{- $_ = set $pod "nodeSelector" (include "weft.texts" $values.nodeSelector | fromJson) -}}
  {{- end -}}
  {{- range $field := list "priorityClassName" "tolerations" -}}
    {{- $value := index $values $field -}}
    {{- if not (kindIs "invalid" $value) -}}{{- $_ = set $pod $field $value -}}{{- end -}}
  {{- end -}}
  {{- with $values.imagePullSecrets -}}{{- $_ = set $pod "imagePullSecrets" . -}}{{- end -}}
  {{- with $values.affinity -}}
    {{- /* The manifest's terms stay beside the user's. */ -}}
    {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" -}}
    {{- $affinity := deepCopy . -}}
    {{- with dig "affinity" "podAntiAffinity" $required list $pod -}}
      {{- $given := default dict $affinity.podAntiAffinity -}}
      {{- $_ = set $given $required (concat . (default list (get $given $required))) -}}
      {{- $_ = set $affinity "podAntiAffinity" $given -}}
    {{- end -}}
    {{- $_ = set $pod "affinity" $affinity -}}
  {{- end -}}

  {{- range $container := concat $pod.containers (default list $pod.initContainers) -}}
    {{- $_ = set $container "image" (include "weft.image" $.chart) -}}
    {{- with (default dict $values.image).pullPolicy -}}
      {{- $_ = set $container "imagePullPolicy" . -}}
    {{- end -}}
    {{- if $.settings -}}
      {{- $env := list -}}
      {{- range $name, $value := $.settings -}}
        {{- $env = append $env (dict "name" $name "value" $value) -}}
      {{- end -}}
      {{- range $container.env -}}
        {{- if not (hasKey $.settings .name) -}}{{- $env = append $env . -}}{{- end -}}
      {{- end -}}
      {{- $_ = set $container "env" $env -}}
    {{- end -}}
    {{- $given := get (default dict $values.resources) $container.name -}}
    {{- if and $container.resources (kindIs "map" $given) -}}
      {{- $requests := include "weft.texts" $given.requests | fromJson -}}
      {{- $resources := omit $given "limits" -}}
      {{- $_ = set $resources "requests" (merge $requests $container.resources.requests) -}}
      {{- with include "weft.texts" $given.limits | fromJson -}}
        {{- $_ = set $resources "limits" . -}}
      {{- end -}}
      {{- $_ = set $container "resources" $resources -}}
    {{- end -}}
  {{- end -}}

  {{- $volumes := dict -}}
  {{- range $pod.volumes -}}{{- $_ = set $volumes .name (default .secret .hostPath) -}}{{- end -}}
  {{- $cni := include "weft.texts" $values.cni | fromJson -}}
  {{- with $cni.binDir -}}{{- $_ = set (get $volumes "cni-bin") "path" . -}}{{- end -}}
  {{- with $cni.confDir -}}{{- $_ = set (get $volumes "cni-conf") "path" . -}}{{- end -}}
  {{- if $cni.debianBinDir -}}
    {{- $_ = set (get $volumes "usr-lib") "path" (dir $cni.debianBinDir) -}}
  {{- else if hasKey $cni "debianBinDir" -}}
    {{- $_ = set (get $volumes "usr-lib") "path" (get $volumes "cni-bin").path -}}
  {{- end -}}
  {{- if and $volumes.secret (not (include "weft.needsSecret" .chart)) -}}
    {{- $_ = set $volumes.secret "optional" true -}}
  {{- end -}}
{{- end -}}

{{- /* Applies the value `updateStrategy` to the manifest's in place. Renders nothing. */ -}}
{{- define "weft.strategy" -}}
  {{- $_ := set .strategy "type" (default .strategy.type .given.type) -}}
  {{- $given := default dict .given.rollingUpdate -}}
  {{- /* Kubernetes takes only one of the two limits. */ -}}
  {{- if $given.maxUnavailable -}}{{- $_ = unset .strategy.rollingUpdate "maxSurge" -}}{{- end -}}
  {{- range $name, $value := $given -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- $_ = set $.strategy.rollingUpdate $name $value -}}
    {{- end -}}
  {{- end -}}
  {{- if ne .strategy.type "RollingUpdate" -}}{{- $_ = unset .strategy "rollingUpdate" -}}{{- end -}}
{{- end -}}
