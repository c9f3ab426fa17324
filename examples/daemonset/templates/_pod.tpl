{{- /* Applies the values to the DaemonSet's pod template in place. Renders nothing. */ -}}
{{- define "weft.pod" -}}
  {{- $values := .values -}}
  {{- $pod := .template.spec -}}
  {{- $image := printf "%s:%v" $values.image.repository $values.image.tag -}}
  {{- with $values.image.digest -}}{{- $image = printf "%s@%s" $image . -}}{{- end -}}
  {{- $mesh := int (default 6783 .settings.WEFT_PORT) -}}
  {{- $metrics := int (regexFind "[0-9]+$" (default "6782" .settings.WEFT_METRICS)) -}}
  {{- if not $metrics -}}{{- fail "settings.WEFT_METRICS must end with a port, which the kubelet's probes use" -}}{{- end -}}
  {{- $ports := dict "metrics" $metrics "mesh" $mesh "sleeve" $mesh "vxlan" (int (default (add1 $mesh) .settings.WEFT_VXLAN_PORT)) -}}

  {{- /* Routers read their settings only at startup, so a checksum annotation triggers a rollout. */ -}}
  {{- $_ := set .template.metadata "annotations" (dict "weft.dev/settings" (toJson .settings | sha256sum)) -}}
  {{- $_ = set $pod "nodeSelector" $values.nodeSelector -}}
  {{- with $values.imagePullSecrets -}}{{- $_ = set $pod "imagePullSecrets" . -}}{{- end -}}

  {{- range $container := concat $pod.containers (default list $pod.initContainers) -}}
    {{- $_ = set $container "image" $image -}}
    {{- $_ = set $container "imagePullPolicy" $values.image.pullPolicy -}}
    {{- $_ = set $container "resources" (dig $container.name dict (default dict $values.resources)) -}}
    {{- range $port := $container.ports -}}
      {{- $_ = set $port "containerPort" (get $ports $port.name) -}}
      {{- $_ = set $port "hostPort" (get $ports $port.name) -}}
    {{- end -}}
    {{- range $probe := pick $container "startupProbe" "livenessProbe" "readinessProbe" -}}
      {{- $_ = set $probe.httpGet "port" $metrics -}}
    {{- end -}}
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
