# What an interrupted `helm uninstall` of chart 0.2.0 leaves if its image cannot be pulled.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: weft-uninstall}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weft-uninstall}
  template:
    metadata:
      labels: {app.kubernetes.io/name: weft-uninstall}
    spec:
      hostNetwork: true
      tolerations: [{operator: Exists}]
      terminationGracePeriodSeconds: 5
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app.kubernetes.io/name: weft}}
      containers:
        - {name: done, image: "weft.invalid/weft:mistyped"}
