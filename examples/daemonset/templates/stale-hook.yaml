{{- /*
An interrupted `helm uninstall` of chart 0.2.0 leaves the DaemonSet weft-uninstall. Its pods keep the
routers off their nodes, and would reset them. Helm deletes it for this hook of the same name, which
selects no node, and then deletes the hook.
*/ -}}
{{- if lookup "apps/v1" "DaemonSet" .Release.Namespace "weft-uninstall" -}}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft-uninstall
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weft-uninstall}
  template:
    metadata:
      labels: {app.kubernetes.io/name: weft-uninstall}
    spec:
      nodeSelector: {weft.dev/no-such-node: "true"}
      containers:
        - {name: unused, image: {{ include "weft.image" . | quote }}}
{{- end }}
