# Traefik as the ingress controller, at port 30090 of every node, with a route to the service far.
apiVersion: v1
kind: ServiceAccount
metadata: {name: traefik}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: traefik}
rules:
  - {apiGroups: [""], resources: [services, secrets, nodes], verbs: [get, list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
  - {apiGroups: [networking.k8s.io], resources: [ingresses, ingressclasses], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: traefik}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: traefik}
subjects: [{kind: ServiceAccount, name: traefik, namespace: default}]
---
apiVersion: v1
kind: Pod
metadata: {name: traefik, labels: {name: traefik}}
spec:
  nodeName: node3
  serviceAccountName: traefik
  containers:
    - name: traefik
      image: local/traefik:1
      args: [--providers.kubernetesingress, "--entrypoints.web.address=:8000", --global.checknewversion=false]
      ports: [{containerPort: 8000, hostPort: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: traefik}
spec: {type: NodePort, selector: {name: traefik}, ports: [{port: 8000, nodePort: 30090}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: far}
spec:
  rules:
    - host: far.example
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: far, port: {number: 80}}}}]}
---
# A sidecar as Istio and Linkerd insert it: rules in the pod redirect all TCP to a proxy, which asks
# the kernel where each connection was meant to go. The proxy is HAProxy, and it writes into each
# answer that it has passed.
apiVersion: v1
kind: ConfigMap
metadata: {name: sidecar}
data:
  redirect.sh: |
    set -e
    nat() { xtables-nft-multi iptables -t nat "$@"; }
    nat -A PREROUTING -p tcp -j REDIRECT --to-ports 15006
    nat -A OUTPUT -m owner --uid-owner 1337 -j RETURN
    nat -A OUTPUT -o lo -j RETURN
    nat -A OUTPUT -p tcp -j REDIRECT --to-ports 15001
  haproxy.cfg: |
    global
      maxconn 100
    defaults
      mode http
      timeout connect 2s
      timeout client 10s
      timeout server 10s
    listen outbound
      bind :15001
      http-response add-header Via "out:%[hostname]"
      server original 0.0.0.0
    listen inbound
      bind :15006
      http-response add-header Via "in:%[hostname]:%[src]"
      server original 0.0.0.0
---
apiVersion: v1
kind: Service
metadata: {name: meshed}
spec: {selector: {name: meshed-1}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Pod
    metadata: {name: meshed-1, labels: {name: meshed-1}}
    spec:
      nodeName: node1
      initContainers: &sidecar
        - name: redirect
          image: local/sidecar:1
          command: [dash, /sidecar/redirect.sh]
          securityContext: {capabilities: {add: [NET_ADMIN]}}
          volumeMounts: [{name: sidecar, mountPath: /sidecar}]
        - name: proxy
          image: local/sidecar:1
          restartPolicy: Always
          command: [haproxy, -f, /sidecar/haproxy.cfg]
          securityContext: {runAsUser: 1337}
          volumeMounts: [{name: sidecar, mountPath: /sidecar}]
      containers: &server
        - {name: server, image: "local/tools:1", readinessProbe: {httpGet: {port: 8080, path: /hostname}, periodSeconds: 2}}
      volumes: &volumes [{name: sidecar, configMap: {name: sidecar}}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: meshed-2, labels: {name: meshed-2}}
    spec: {nodeName: node2, initContainers: *sidecar, containers: *server, volumes: *volumes}
