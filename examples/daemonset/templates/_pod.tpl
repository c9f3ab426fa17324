{{- /* Applies the values to the DaemonSet's pod template in place. Renders nothing. */ -}}
{{- define "weft.pod" -}}
  {{- $values := .values -}}
  {{- $pod := .template.spec -}}
  {{- $image := printf "%s:%v" $values.image.repository $values.image.tag -}}
  {{- with $values.image.digest -}}{{- $image = printf "%s@%s" $image . -}}{{- end -}}

  {{- $_ := set .template.metadata "annotations" (default dict $values.podAnnotations) -}}
  {{- /* The selector's label wins. */ -}}
  {{- $_ = merge .template.metadata.labels (default dict $values.podLabels) -}}
  {{- $_ = set $pod "priorityClassName" $values.priorityClassName -}}
  {{- $_ = set $pod "nodeSelector" $values.nodeSelector -}}
  {{- if hasKey $values "tolerations" -}}{{- $_ = set $pod "tolerations" $values.tolerations -}}{{- end -}}
  {{- with $values.affinity -}}{{- $_ = set $pod "affinity" . -}}{{- end -}}
  {{- with $values.imagePullSecrets -}}{{- $_ = set $pod "imagePullSecrets" . -}}{{- end -}}

  {{- range $container := concat $pod.containers (default list $pod.initContainers) -}}
    {{- $_ = set $container "image" $image -}}
    {{- $env := list -}}
    {{- range $name, $value := $.settings -}}{{- $env = append $env (dict "name" $name "value" $value) -}}{{- end -}}
    {{- range $container.env -}}
      {{- if not (or (hasKey $.settings .name) (eq .name "WEFT_SECRET_FILE")) -}}{{- $env = append $env . -}}{{- end -}}
    {{- end -}}
    {{- if not $values.uninstall -}}{{- $_ = set $container "env" $env -}}{{- end -}}
    {{- $_ = set $container "imagePullPolicy" $values.image.pullPolicy -}}
    {{- $_ = set $container "resources" (dig $container.name dict (default dict $values.resources)) -}}
  {{- end -}}

  {{- range $volume := $pod.volumes -}}
    {{- if eq $volume.name "cni-bin" -}}
      {{- $_ = set $volume.hostPath "path" $values.cni.binDir -}}
    {{- else if eq $volume.name "usr-lib" -}}
      {{- $_ = set $volume.hostPath "path" (empty $values.cni.debianBinDir | ternary $values.cni.binDir (dir (default "" $values.cni.debianBinDir))) -}}
    {{- else if eq $volume.name "cni-conf" -}}
      {{- $_ = set $volume.hostPath "path" $values.cni.confDir -}}
    {{- else if and (eq $volume.name "secret") (not $.settings.WEFT_SECRET_FILE) -}}
      {{- $_ = set $volume.secret "optional" true -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
