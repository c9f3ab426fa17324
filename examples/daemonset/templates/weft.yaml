{{- /* Renders the chart's top-level weft.yaml with the values applied. */ -}}
{{- $settings := dict -}}
{{- range $name, $value := .Values.settings -}}
  {{- if kindIs "float64" $value -}}{{- $value = int64 $value -}}{{- end -}}
  {{- if not (kindIs "invalid" $value) -}}{{- $_ := set $settings $name (toString $value) -}}{{- end -}}
{{- end -}}
{{- $admissionPolicyNeeds := dict "weft" ">=1.30.0-0" "weft-services" ">=1.31.0-0" -}}

{{- range $text := splitList "\n---\n" (.Files.Get "weft.yaml") -}}
  {{- if and $.Values.uninstall (eq (fromYaml $text).kind "DaemonSet") -}}
    {{- $text = last (splitList "\n---\n" ($.Files.Get "uninstall.yaml")) -}}
  {{- end -}}
  {{- $text = replace "namespace: kube-system" (printf "namespace: %q" $.Release.Namespace) $text -}}
  {{- $object := fromYaml $text -}}
  {{- if eq $object.kind "ConfigMap" -}}
    {{- $_ := set $object "data" (pick $settings "WEFT_SERVICE_POOL") -}}
  {{- else if eq $object.kind "DaemonSet" -}}
    {{- if and $.Values.updateStrategy (not $.Values.uninstall) -}}
      {{- $_ := set $object.spec "updateStrategy" $.Values.updateStrategy -}}
    {{- end -}}
    {{- include "weft.pod" (dict "template" $object.spec.template "values" $.Values "settings" $settings) -}}
  {{- end -}}
  {{- $needs := ternary (get $admissionPolicyNeeds $object.metadata.name) ">=1.0.0-0" (hasPrefix "ValidatingAdmissionPolicy" $object.kind) -}}
  {{- if semverCompare $needs $.Capabilities.KubeVersion.Version }}
---
{{ toYaml $object }}
  {{- end -}}
{{- end }}
