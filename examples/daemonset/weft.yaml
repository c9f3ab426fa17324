# Weft on every node of a cluster. The secret encrypts everything that leaves a node:
#   kubectl apply -f weft.yaml
#   kubectl -n weft create secret generic weft --from-literal=secret="$(weft secret generate)"
#
# If your runtime has folders of its own for CNI, as on k3s and MicroK8s, README.md says which two lines to change.
# `kustomization.yaml` and the Helm chart beside this file are made of it.
apiVersion: v1
kind: Namespace
metadata:
  name: weft
  labels:
    # The host's network and some of its folders are what this level stands for; nothing in here is privileged.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: weft
  namespace: weft
automountServiceAccountToken: false
---
# Only weft-kube asks the API server: which nodes there are, and which network policies with the pods and namespaces that they
# select. Into its own node it writes the name of its peer, and that the network is available; both are covered by the right to
# change a node's status, which the admission policy at the end of this file limits.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: weft
rules:
  - {apiGroups: [""], resources: [nodes, pods, namespaces], verbs: [list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  - {apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], verbs: [list, watch]}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]}
  # The addresses of services, which pods must not get. Before Kubernetes 1.33, only the first one can be known.
  - {apiGroups: [networking.k8s.io], resources: [servicecidrs], verbs: [list]}
  - {apiGroups: [""], resources: [services], resourceNames: [kubernetes], verbs: [get]}
  # Services of the type LoadBalancer. The last admission policy lets weft-kube write only addresses of WEFT_SERVICE_POOL.
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  - {apiGroups: [""], resources: [services/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: weft
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: weft}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: weft}
---
# The first node chooses the range of pods, and records it for the others in a ConfigMap that cannot be changed.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: weft
  namespace: weft
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [weft-range], verbs: [get, create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: weft
  namespace: weft
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: weft}
subjects:
  - {kind: ServiceAccount, name: weft, namespace: weft}
---
# Every flag of `weft launch` has its variable: WEFT_MTU, WEFT_TRUSTED_SUBNETS, … Without WEFT_RANGE, a new cluster gets a range that
# collides with nothing. After a change:
#   kubectl -n weft rollout restart daemonset weft
apiVersion: v1
kind: ConfigMap
metadata:
  name: weft
  namespace: weft
data:
  WEFT_SECRET_FILE: "/etc/weft/secret"
  # Free addresses of the nodes' LAN for services of the type LoadBalancer:
  # WEFT_SERVICE_POOL: "192.0.2.50-192.0.2.59"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: weft
  namespace: weft
  labels: {app.kubernetes.io/name: weft}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: weft}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # Traffic goes on while a router restarts; only new pods of that node wait.
      maxUnavailable: 10%
  template:
    metadata:
      labels: {app.kubernetes.io/name: weft}
    spec:
      # No container has to wait for another: encrypted traffic is silent until the router is back.
      serviceAccountName: weft
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      hostPID: false
      hostIPC: false
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      # A node without a network is not ready, and an unready node must get its network all the same.
      tolerations:
        - {operator: Exists, effect: NoSchedule}
        - {operator: Exists, effect: NoExecute}
      nodeSelector: {kubernetes.io/os: linux}
      terminationGracePeriodSeconds: 5
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: weft
          image: weft.invalid/weft:latest
          imagePullPolicy: IfNotPresent
          # Starts `weft launch` with the settings that the next container saves.
          command: [/usr/local/bin/weft-kube, launch]
          envFrom:
            - configMapRef: {name: weft}
          env:
            - name: WEFT_NICKNAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # These two are in the file that weft-kube writes, for each node.
            - {name: WEFT_PEERS, value: ""}
            - {name: WEFT_SITE, value: ""}
            # Pods ask the cluster's DNS.
            - {name: WEFT_NO_DNS, value: "true"}
          # The scheduler keeps pods away that ask for one of these as a hostPort. Change them together with WEFT_PORT.
          ports:
            - {name: metrics, containerPort: 6782, hostPort: 6782, protocol: TCP}
            - {name: mesh, containerPort: 6783, hostPort: 6783, protocol: TCP}
            - {name: sleeve, containerPort: 6783, hostPort: 6783, protocol: UDP}
            - {name: vxlan, containerPort: 6784, hostPort: 6784, protocol: UDP}
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # NET_ADMIN: links, addresses, filters. NET_RAW: frames are captured and injected.
              add: [NET_ADMIN, NET_RAW]
          resources:
            requests: {cpu: 50m, memory: 32Mi}
            limits: {memory: 256Mi}
          # The address is the node's own loopback: nothing of this listens on the network.
          startupProbe:
            httpGet: {host: 127.0.0.1, port: 6782, path: /healthz}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {host: 127.0.0.1, port: 6782, path: /healthz}
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {host: 127.0.0.1, port: 6782, path: /readyz}
            periodSeconds: 5
          volumeMounts:
            # The plugin finds the router's sockets here.
            - {name: run, mountPath: /run/weft}
            # Identity and addresses: a pod keeps its address when the router restarts.
            - {name: state, mountPath: /var/lib/weft}
            - {name: secret, mountPath: /etc/weft, readOnly: true}
        # Saves what the router must know of this node at its start, and tells it about nodes that come and go.
        - name: kube
          image: weft.invalid/weft:latest
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft-kube, run]
          envFrom:
            - configMapRef: {name: weft}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: run, mountPath: /run/weft}
            - {name: state, mountPath: /var/lib/weft}
            - {name: api, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        # Installs the CNI plugin and its configuration, and tells firewalld to trust the bridge.
        - name: plugin
          image: weft.invalid/weft:latest
          imagePullPolicy: IfNotPresent
          command: [/usr/local/bin/weft, cni, install, --stay]
          args: [--bin-dir=/host/opt/cni/bin, --conf-dir=/host/etc/cni/net.d]
          envFrom:
            - configMapRef: {name: weft}
          securityContext:
            privileged: false
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 1m, memory: 8Mi}
            limits: {memory: 64Mi}
          volumeMounts:
            - {name: cni-bin, mountPath: /host/opt/cni/bin}
            # The runtimes of Debian look for plugins in the folder cni of this one.
            - {name: usr-lib, mountPath: /host/usr/lib}
            - {name: cni-conf, mountPath: /host/etc/cni/net.d}
            # The router finds a note here that this host will have pods.
            - {name: run, mountPath: /run/weft}
            - {name: dbus, mountPath: /run/dbus, readOnly: true}
      volumes:
        - name: dbus
          hostPath: {path: /run/dbus, type: DirectoryOrCreate}
        - name: cni-bin
          hostPath: {path: /opt/cni/bin, type: DirectoryOrCreate}
        - name: usr-lib
          hostPath: {path: /usr/lib}
        - name: cni-conf
          hostPath: {path: /etc/cni/net.d, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/weft, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: /var/lib/weft, type: DirectoryOrCreate}
        # The pods wait until there is one.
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
# The rest needs Kubernetes 1.30. An older cluster refuses these objects, and Weft works without them.
# A role cannot say "only its own node", and the right to change a node's status also covers its labels and addresses. With this
# policy, a token that was stolen from one node changes only what weft-kube writes, and only on that node.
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
    - name: weft-kube
      expression: request.userInfo.username == 'system:serviceaccount:weft:weft'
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
# This needs Kubernetes 1.31. kube-proxy leads all that pods send to the address of a service to that service. So a stolen token must not
# be able to give a service just any address.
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
      expression: request.userInfo.username == 'system:serviceaccount:weft:weft'
  variables:
    - name: pool
      expression: params.?data.?WEFT_SERVICE_POOL.orValue('').split(',').map(part, part.trim()).filter(part, part != '')
    - name: pairs
      expression: "[[dyn(object), dyn(oldObject)], [dyn(oldObject), dyn(object)]]"
  validations:
    - message: weft-kube may change only services without a class or of the class weft.dev/lan, and only if there is a pool
      expression: variables.pool.size() > 0 && object.spec.?loadBalancerClass.orValue('weft.dev/lan') == 'weft.dev/lan'
    - message: weft-kube may change only the status of a service
      expression: |-
        variables.pairs.all(pair,
          pair[0].metadata.all(key, key == 'managedFields' || pair[0].metadata[?key] == pair[1].metadata[?key]))
    # In a range, the first and the last address and the one between are each turned into a number.
    - message: weft-kube may change only to addresses of WEFT_SERVICE_POOL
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
  paramRef: {name: weft, namespace: weft, parameterNotFoundAction: Allow}
