# The image of all containers. With a digest (sha256:…), nodes run exactly that image, whatever the tag points to later.
image:
  repository: weft.invalid/weft
  tag: latest
  digest: ""
  pullPolicy: IfNotPresent

# Secrets in the namespace of the release, as in a pod: [{name: registry}]
imagePullSecrets: []

# Every flag of `weft launch` has its variable: WEFT_MTU, WEFT_RANGE, WEFT_TRUSTED_SUBNETS, … `null` removes one.
# A change restarts the routers, and so does its rollback.
settings:
  WEFT_SECRET_FILE: /etc/weft/secret

# The folders in which the runtime of the nodes looks for CNI plugins and their configuration.
cni:
  binDir: /opt/cni/bin
  confDir: /etc/cni/net.d

# The nodes that get a router. For a new cluster to give out its first address, these must be more than half of its Linux nodes.
nodeSelector:
  kubernetes.io/os: linux

# For each container: the router, weft-kube (it keeps every pod of the cluster in memory), and the installer of the plugin.
resources:
  weft:
    requests: {cpu: 50m, memory: 32Mi}
    limits: {memory: 256Mi}
  kube:
    requests: {cpu: 10m, memory: 16Mi}
    limits: {memory: 128Mi}
  plugin:
    requests: {cpu: 1m, memory: 8Mi}
    limits: {memory: 64Mi}

# Replaces the routers by pods that remove Weft from their nodes. Running pods lose their network. Then run `helm uninstall`.
uninstall: false
