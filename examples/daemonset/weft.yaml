# Runs Weft on every node of a cluster. The secret encrypts all overlay traffic between nodes:
#   kubectl apply -f weft.yaml
#   kubectl -n kube-system create secret generic weft \
#     --from-literal=secret="$(weft secret generate)"
#
# If your runtime uses other CNI directories, as k3s and MicroK8s do, README.md says which two lines
# to change. `kustomization.yaml` and the Helm chart in this directory are both built on this file.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft
  namespace: kube-system
automountServiceAccountToken: false
---
# Only weft-kube talks to the API server. It watches nodes, network policies, and the pods and
# namespaces that they select. On its own node it sets the peer name annotation and the
# NetworkUnavailable condition. Both need `patch` on nodes/status, which the admission policy at the
# end of this file restricts.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft
rules:
  - {apiGroups: [""], resources: [nodes, pods, namespaces], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  # The service CIDRs, which the pod range must avoid. Before Kubernetes 1.33, only the first
  # service IP is known.
  - {apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list]}
  - {apiGroups: [""], resources: [services], resourceNames: [kubernetes], verbs: [get]}
  # LoadBalancer services. The last admission policy limits weft-kube to addresses from
  # WEFT_SERVICE_POOL.
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services/status], verbs: [patch]}
  # Weft enforces neither kind, and reports them.
  - apiGroups: [policy.networking.k8s.io]
    resources: [adminnetworkpolicies, baselineadminnetworkpolicies]
    verbs: [list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: kube-system}
---
# The first node chooses the cluster ID and the pod range, and records them for the others in
# immutable ConfigMaps.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft
  namespace: kube-system
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [weft-cluster, weft-range], verbs: [get, create, patch]}
  # For the label weft.dev/node-full on its node's Weft pods. An admission policy allows no more.
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft
  namespace: kube-system
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: kube-system}
---
# The pool is here because an admission policy reads it too. The other settings are in the
# DaemonSet. After a change:
#   kubectl -n kube-system rollout restart daemonset weft
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft
  namespace: kube-system
data:
  # Unused addresses in the nodes' LAN, to be assigned as VIPs to LoadBalancer services:
  # WEFT_SERVICE_POOL: "192.0.2.50-192.0.2.59"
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
    rollingUpdate:
      # Encrypted traffic needs a router, so the old pod stays until the new one has taken over and
      # works.
      maxSurge: 10%
      maxUnavailable: 0
  # The trial in the readiness probe replaces minReadySeconds, with which the controller may
  # overlook the last old pod.
  template:
    metadata:
      labels: {app.kubernetes.io/name: weft}
    spec:
      # No ports are declared: the scheduler would not put the new pod of a rollout beside the old
      # one.
      serviceAccountName: weft
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      hostPID: false
      hostIPC: false
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      # The scheduler would preempt other pods for the second pod of a rollout. So on a full node
      # the old pod has this label, and ends before the new one starts.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {weft.dev/node-full: "true"}}
      # A node is NotReady until it has a network, so the router must tolerate all such taints.
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute}
      nodeSelector: {kubernetes.io/os: linux}
      # A deleted pod keeps its router for up to 10 s, until its replacement takes over.
      terminationGracePeriodSeconds: 20
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # SELinux lets no ordinary container write to host directories.
        seLinuxOptions: {type: spc_t, level: s0}
      containers:
        - name: weft
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          # Runs `weft launch` with the settings that the `kube` container saves, and restarts it if
          # it crashes or hangs.
          command: [/usr/local/bin/weft-kube, launch]
          terminationMessagePolicy: FallbackToLogsOnError
          envFrom:
            - configMapRef: {name: weft}
          # Every flag of `weft launch` has an environment variable: WEFT_MTU, WEFT_RANGE,
          # WEFT_TRUSTED_SUBNETS, … All containers need them. `kubectl rollout undo` takes back a
          # change such as this one:
          #   kubectl -n kube-system set env daemonset/weft WEFT_MTU=1400
          env: &settings
            - {name: WEFT_SECRET_FILE, value: /etc/weft/secret}
            - {name: WEFT_POD_DIR, value: /run/pod}
            # The remedies in `weft status` name this pod.
            - name: WEFT_POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: WEFT_POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: WEFT_NICKNAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Pods use the cluster DNS instead of the router's.
            - {name: WEFT_NO_DNS, value: "true"}
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # NET_ADMIN: links, addresses and nftables. NET_RAW: capturing and injecting frames.
              # SYS_NICE, which is optional: encrypting in SCHED_RR while the router is starved.
              # BPF and PERFMON: loading the flow cache, after which the router drops them.
              add: [NET_ADMIN, NET_RAW, SYS_NICE, BPF, PERFMON]
          # The router encrypts the traffic of all pods, so on a busy node this request bounds their
          # throughput. It has no memory limit, because a kill would cut all of them off.
          resources:
            requests: {cpu: 250m, memory: 96Mi}
          # An HTTP probe could reach the router of the node's other pod.
          readinessProbe:
            exec: {command: [/usr/local/bin/weft-kube, ready]}
            periodSeconds: 5
            timeoutSeconds: 10
          volumeMounts:
            - {name: pod, mountPath: /run/pod}
            # The plugin finds the router's sockets here.
            - {name: run, mountPath: /run/weft}
            # The router's identity and IPAM state, so that pods keep their addresses across a
            # router restart.
            - {name: state, mountPath: /var/lib/weft}
            - {name: secret, mountPath: /etc/weft, readOnly: true}
        # Saves the router's startup settings for this node, and notifies it when nodes are added or
        # deleted.
        - name: kube
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft-kube, run]
          envFrom:
            - configMapRef: {name: weft}
          env: *settings
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # To read a CNI directory that belongs to another user, as with Kubespray.
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
          resources:
            requests: {cpu: 20m, memory: 32Mi}
            limits: {memory: 192Mi}
          volumeMounts:
            - {name: pod, mountPath: /run/pod}
            - {name: run, mountPath: /run/weft}
            - {name: state, mountPath: /var/lib/weft}
            # `weft status` reports the configuration of another network that sorts first.
            - {name: cni-conf, mountPath: /etc/cni/net.d, readOnly: true}
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        # Installs the CNI plugin and its configuration once the router works, and makes firewalld
        # trust the bridge.
        - name: plugin
          image: weft.invalid/weft:0.4.0
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft, cni, install, --stay, --when=/run/pod/serving]
          args: [--bin-dir=/host/opt/cni/bin, --conf-dir=/host/etc/cni/net.d]
          envFrom:
            - configMapRef: {name: weft}
          env: *settings
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            # To write to CNI directories that belong to another user.
            capabilities: {drop: [ALL], add: [DAC_OVERRIDE]}
          resources:
            requests: {cpu: 1m, memory: 8Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: pod, mountPath: /run/pod}
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            # Debian's container runtimes look for plugins in /usr/lib/cni. It is used only if it
            # exists.
            - {name: usr-lib, mountPath: /host/usr/lib}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            # The installer leaves a marker file here, so the router prepares the host for pods.
            - {name: run, mountPath: /run/weft}
            - {name: dbus, mountPath: /run/dbus, readOnly: true}
      volumes:
        # Tells the containers whether the node's router is this pod's.
        - name: pod
          emptyDir: {medium: Memory}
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
        - name: run
          hostPath: {path: /run/weft, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: /var/lib/weft, type: DirectoryOrCreate}
        # The pod does not start until this Secret exists.
        - name: secret
          secret: {secretName: weft, defaultMode: 256}
        # The token is mounted only where it is used.
        - name: api
          projected:
            defaultMode: 256
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
---
# The remaining objects need Kubernetes 1.30. Older clusters reject them, and Weft works without
# them. RBAC cannot limit a token to its own node, and nodes/status also covers a node's labels and
# addresses. With this policy, a token stolen from a node can change only the fields that weft-kube
# writes, and only on that node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weft
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, nodes/status]}
  matchConditions:
    # In any namespace, because kustomize cannot change one inside an expression.
    - name: weft-kube
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:weft$')
  variables:
    # Each comparison is made in both directions, to find what was added and what was removed.
    - name: pairs
      expression: "[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]"
  validations:
    - message: weft-kube may change only the node on which its pod runs
      expression: |-
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([]) == [object.metadata.name]
    - message: in the metadata of its node, weft-kube may change only the annotation weft.dev/peer
      expression: |-
        variables.pairs.all(pair,
          pair[0].metadata.all(key,
            key in ['annotations', 'managedFields'] || pair[0].metadata[?key] == pair[1].metadata[?key]) &&
          pair[0].metadata.?annotations.orValue({}).all(key,
            key == 'weft.dev/peer' || pair[0].metadata.annotations[?key] == pair[1].metadata.?annotations[?key]))
    - message: in the status of its node, weft-kube may change only the condition NetworkUnavailable
      expression: |-
        variables.pairs.all(pair,
          pair[0].status.all(key, key == 'conditions' || pair[0].status[?key] == pair[1].status[?key]) &&
          pair[0].status.?conditions.orValue([]).all(condition,
            condition.type == 'NetworkUnavailable' || condition in pair[1].status.?conditions.orValue([])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weft
spec:
  policyName: weft
  validationActions: [Deny]
---
# Likewise, pods/status covers the labels and the addresses of all pods in the namespace.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weft-pods
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/status]}
  matchConditions:
    - name: weft-kube
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:weft$')
  variables:
    - name: pairs
      expression: "[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]"
  validations:
    # A DaemonSet names the node in each pod's affinity, before the pod is scheduled.
    - message: weft-kube may change only the Weft pods of its node
      expression: |-
        object.spec.?serviceAccountName.orValue('') == 'weft' &&
        object.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution
          .?nodeSelectorTerms[?0].?matchFields[?0].?values.orValue(['']) ==
        request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - message: in a pod, weft-kube may change only the label weft.dev/node-full
      expression: |-
        object.status == oldObject.status && variables.pairs.all(pair,
          pair[0].metadata.all(key,
            key in ['labels', 'managedFields'] || pair[0].metadata[?key] == pair[1].metadata[?key]) &&
          pair[0].metadata.?labels.orValue({}).all(key,
            key == 'weft.dev/node-full' || pair[0].metadata.labels[?key] == pair[1].metadata.?labels[?key]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weft-pods
spec:
  policyName: weft-pods
  validationActions: [Deny]
---
# This needs Kubernetes 1.31. kube-proxy redirects all pod traffic for a service's address to that
# service, so a stolen token that could assign arbitrary addresses could hijack traffic.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: weft-services
spec:
  failurePolicy: Fail
  paramKind: {apiVersion: v1, kind: ConfigMap}
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [services/status]}
  matchConditions:
    - name: weft-kube
      expression: request.userInfo.username.matches('^system:serviceaccount:[^:]+:weft$')
  variables:
    - name: pool
      expression: params.?data.?WEFT_SERVICE_POOL.orValue('').split(',').map(part, part.trim()).filter(part, part != '')
    - name: pairs
      expression: "[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]"
  validations:
    - message: weft-kube may change only services without a class or of the class weft.dev/lan, and only if the ConfigMap weft has WEFT_SERVICE_POOL
      expression: variables.pool.size() > 0 && object.spec.?loadBalancerClass.orValue('weft.dev/lan') == 'weft.dev/lan'
    - message: weft-kube may change only the status of a service
      expression: |-
        variables.pairs.all(pair,
          pair[0].metadata.all(key, key == 'managedFields' || pair[0].metadata[?key] == pair[1].metadata[?key]))
    # For a FIRST-LAST range, both bounds and the address are converted to integers and compared.
    - message: weft-kube may change only the load balancer IPs, to addresses in WEFT_SERVICE_POOL of the ConfigMap weft
      expression: |-
        object.status.?loadBalancer.?ingress.orValue([]).all(one, has(one.ip) && !has(one.hostname) &&
          variables.pool.exists(part,
            part.contains('/') ? cidr(part).containsIP(one.ip) :
            !part.contains('-') ? ip(part) == ip(one.ip) :
            one.ip.contains('.') && [
              (part.split('-') + [one.ip]).map(text, text.split('.').map(byte, int(byte)))
                .map(bytes, ((bytes[0] * 256 + bytes[1]) * 256 + bytes[2]) * 256 + bytes[3])
            ].all(numbers, numbers[0] <= numbers[2] && numbers[2] <= numbers[1])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: weft-services
spec:
  policyName: weft-services
  validationActions: [Deny]
  paramRef: {name: weft, namespace: kube-system, parameterNotFoundAction: Allow}
