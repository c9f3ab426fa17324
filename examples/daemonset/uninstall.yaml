# Removes Weft from every node, by replacing the router DaemonSet with cleanup pods.
#   kubectl replace --force --cascade=foreground -f uninstall.yaml
#   kubectl -n kube-system rollout status daemonset weft
#   kubectl delete --ignore-not-found -f weft.yaml
#   kubectl -n kube-system delete --ignore-not-found \
#     configmap/weft-cluster configmap/weft-range secret/weft
#
# The account is repeated here, in case weft.yaml was deleted first.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft
  namespace: kube-system
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft
rules:
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: kube-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: kube-system
  labels: {app.kubernetes.io/name: weft}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weft}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 100%}
  template:
    metadata:
      labels: {app.kubernetes.io/name: weft}
    spec:
      serviceAccountName: weft
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      priorityClassName: system-node-critical
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute}
      nodeSelector: {kubernetes.io/os: linux}
      terminationGracePeriodSeconds: 5
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # SELinux lets no ordinary container write to host directories.
        seLinuxOptions: {type: spc_t, level: s0}
      initContainers:
        # Removes the CNI plugin and its configuration.
        - name: plugin
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft, cni, uninstall]
          args: [--bin-dir=/host/opt/cni/bin, --conf-dir=/host/etc/cni/net.d]
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
          volumeMounts:
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            - {name: usr-lib, mountPath: /host/usr/lib}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
        # Removes the bridge, the pod interfaces, the firewall rules and the router's state.
        - name: reset
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft, reset, --force, --state-dir=/host/var/lib/weft]
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW]}
          volumeMounts:
            - {name: var-lib, mountPath: /host/var/lib}
            - {name: dbus, mountPath: /run/dbus, readOnly: true}
        # Removes Weft's changes to the Node object, and its two host directories.
        - name: leave
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft-kube, leave]
          args: [--remove=/host/var/lib/weft, --remove=/host/run/weft]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: &unprivileged
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: var-lib, mountPath: /host/var/lib}
            - {name: run, mountPath: /host/run}
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      containers:
        - name: done
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft-kube, wait]
          securityContext: *unprivileged
      volumes:
        - name: dbus
          hostPath: {path: /run/dbus, type: DirectoryOrCreate}
        - name: cni-bin
          hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}
        # Not /usr/lib/cni itself, which the kubelet cannot create if /usr is read-only, as on
        # Flatcar or Talos.
        - name: usr-lib
          hostPath: {path: /usr/lib, type: DirectoryOrCreate}
        - name: cni-conf
          hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}
        - name: var-lib
          hostPath: {path: /var/lib}
        - name: run
          hostPath: {path: /run}
        - name: api
          projected:
            defaultMode: 256
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
