{{- /* The chart is the manifest of its folder, with the values in place of what stands there. */ -}}
{{- $settings := "data:\n" -}}
{{- range $name, $value := .Values.settings -}}
{{- $settings = printf "%s  %s: %s\n" $settings $name (quote $value) -}}
{{- end -}}
{{- $manifest := .Files.Get "weft.yaml" -}}
{{- $manifest = regexReplaceAllLiteral "(?m)^data:\n(  .*\n)+" $manifest $settings -}}
{{- if semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version -}}
{{- $manifest = regexReplaceAllLiteral "(?s)---\n# The rest needs Kubernetes 1.30.*" $manifest "" -}}
{{- end -}}
{{ replace "weft.invalid/weft:latest" .Values.image $manifest }}
