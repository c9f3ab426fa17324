{{- if (default dict .Values.podMonitor).enabled -}}
{{- $address := toString (default "none" (default dict .Values.settings).WEFT_METRICS) -}}
{{- if not (or (hasPrefix "0.0.0.0:" $address) (hasPrefix "[::]:" $address)) -}}
  {{- fail "podMonitor.enabled needs metrics on the node's address: set settings.WEFT_METRICS=0.0.0.0:6782" -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: weft
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "weft.texts" .Values.podMonitor.labels }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weft}
  podMetricsEndpoints:
    # The pod declares no port, because that would block its rollout.
    - relabelings:
        - {sourceLabels: [__meta_kubernetes_pod_container_name], regex: weft, action: keep}
        - sourceLabels: [__meta_kubernetes_pod_host_ip]
          targetLabel: __address__
          replacement: "$1:{{ last (splitList ":" $address) }}"
        - sourceLabels: [__meta_kubernetes_pod_host_ip]
          regex: "(.*:.*)"
          targetLabel: __address__
          replacement: "[$1]:{{ last (splitList ":" $address) }}"
        - {sourceLabels: [__meta_kubernetes_pod_node_name], targetLabel: instance}
        - {targetLabel: job, replacement: weft}
        # Both pods of a rollout are then one target, and no label hides one of the router's.
        - {regex: pod|container|namespace, action: labeldrop}
{{- end }}
