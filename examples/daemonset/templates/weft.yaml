{{- /* Renders the chart's top-level weft.yaml with the values applied. */ -}}
{{- $settings := include "weft.texts" .Values.settings | fromJson -}}
{{- if not (trim (get $settings "WEFT_SECRET_FILE")) -}}
  {{- $_ := set $settings "WEFT_SECRET_FILE" "/etc/weft/secret" -}}
{{- end -}}
{{- $admissionPolicyNeeds := dict "weft" ">=1.30.0-0" "weft-pods" ">=1.30.0-0" "weft-services" ">=1.31.0-0" -}}

{{- range $object := include "weft.objects" (dict "chart" . "file" "weft.yaml") | fromJsonArray -}}
  {{- if eq $object.kind "ConfigMap" -}}
    {{- $_ := set $object "data" (pick $settings "WEFT_SERVICE_POOL") -}}
  {{- else if and (eq $object.kind "DaemonSet") $.Values.uninstall -}}
    {{- $object = include "weft.objects" (dict "chart" $ "file" "uninstall.yaml") | fromJsonArray | last -}}
    {{- include "weft.pod" (dict "chart" $ "template" $object.spec.template) -}}
  {{- else if eq $object.kind "DaemonSet" -}}
    {{- include "weft.strategy" (dict "strategy" $object.spec.updateStrategy "given" (default dict $.Values.updateStrategy)) -}}
    {{- include "weft.pod" (dict "chart" $ "template" $object.spec.template "settings" $settings) -}}
  {{- end -}}
  {{- $needs := ternary (get $admissionPolicyNeeds $object.metadata.name) ">=1.0.0-0" (hasPrefix "ValidatingAdmissionPolicy" $object.kind) -}}
  {{- if semverCompare $needs $.Capabilities.KubeVersion.Version }}
---
{{ toYaml $object }}
  {{- end -}}
{{- end }}
