{{- /*
An interrupted `helm uninstall` of chart 0.2.0 leaves the DaemonSet weft-uninstall. Its pods keep the
routers off their nodes, and would reset them. Helm deletes it for this hook of the same name, which
selects no node, and then deletes the hook.

The Job then gives those pods time to end. The scheduler would take minutes to look again at a
router that they have kept off.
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
---
apiVersion: batch/v1
kind: Job
metadata:
  name: weft-uninstall
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  template:
    spec:
      restartPolicy: Never
      hostNetwork: true
      automountServiceAccountToken: false
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute, tolerationSeconds: 120}
      {{- if kindIs "map" .Values.nodeSelector }}
      nodeSelector: {{ include "weft.texts" .Values.nodeSelector }}
      {{- else }}
      nodeSelector: {kubernetes.io/os: linux}
      {{- end }}
      affinity: {{ toJson (pick (default dict .Values.affinity) "nodeAffinity") }}
      imagePullSecrets: {{ toJson (default list .Values.imagePullSecrets) }}
      containers:
        - name: wait
          image: {{ include "weft.image" . | quote }}
          imagePullPolicy: {{ default "IfNotPresent" (default dict .Values.image).pullPolicy }}
          command: [/usr/local/bin/weft-kube, wait, --timeout, 15s]
{{- end }}
