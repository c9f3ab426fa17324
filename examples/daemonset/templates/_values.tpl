{{- /*
Helm deletes a value that is null, with its default. So the defaults are those of weft.yaml, and a
value replaces one only if it is there.
*/ -}}

{{- /* A value as text. Helm reads every number of a file as a float, and prints it as 2e+07. */ -}}
{{- define "weft.text" -}}
  {{- if kindIs "slice" . -}}
    {{- $items := list -}}
    {{- range . -}}{{- $items = append $items (include "weft.text" .) -}}{{- end -}}
    {{- join "," (compact $items) -}}
  {{- else if kindIs "string" . -}}
    {{- . -}}
  {{- else if not (kindIs "invalid" .) -}}
    {{- toJson . -}}
  {{- end -}}
{{- end -}}

{{- /* A map in JSON, with its values as text, and without those that are null. */ -}}
{{- define "weft.texts" -}}
  {{- $texts := dict -}}
  {{- range $name, $value := default dict . -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- $_ := set $texts $name (include "weft.text" $value) -}}
    {{- end -}}
  {{- end -}}
  {{- toJson $texts -}}
{{- end -}}

{{- /* Whether the routers need the Secret: "true", or nothing. */ -}}
{{- define "weft.needsSecret" -}}
  {{- $settings := include "weft.texts" .Values.settings | fromJson -}}
  {{- if ne (trim (get $settings "WEFT_SECRET_FILE")) "none" -}}true{{- end -}}
{{- end -}}

{{- /* The image of all containers. */ -}}
{{- define "weft.image" -}}
  {{- $given := include "weft.texts" .Values.image | fromJson -}}
  {{- $default := .Files.Get "weft.yaml" | regexFind "image: \\S+" | trimPrefix "image: " -}}
  {{- $tagged := first (splitList "@" $default) -}}
  {{- $tag := last (splitList ":" $tagged) -}}
  {{- $repository := trimSuffix (print ":" $tag) $tagged -}}
  {{- $image := print (default $repository $given.repository) ":" (default $tag $given.tag) -}}
  {{- if $given.digest -}}
    {{- $image }}@{{ $given.digest -}}
  {{- else if and (eq (default $tag $given.tag) $tag) (not (hasKey $given "digest")) -}}
    {{- $image }}{{ trimPrefix $tagged $default -}}
  {{- else -}}
    {{- $image -}}
  {{- end -}}
{{- end -}}

{{- /* The objects of a manifest in the chart, as a list in JSON, in the release's namespace. */ -}}
{{- define "weft.objects" -}}
  {{- $namespace := printf "namespace: %q" .chart.Release.Namespace -}}
  {{- $text := .chart.Files.Get .file | replace "namespace: kube-system" $namespace -}}
  {{- $objects := list -}}
  {{- range regexSplit "(?m)^---\\s*$" $text -1 -}}
    {{- $object := fromYaml . -}}
    {{- with $object.Error -}}{{- fail (printf "%s: %s" $.file .) -}}{{- end -}}
    {{- $objects = append $objects $object -}}
  {{- end -}}
  {{- toJson $objects -}}
{{- end -}}
