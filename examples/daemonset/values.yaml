# A value that is null or missing has its default. Only a limit, or an entry of `nodeSelector`, is
# removed by `null`.

# The image of all containers; by default that of weft.yaml, so that it follows the chart under
# `--reuse-values` too. A digest (sha256:…) pins it regardless of the tag, and "" unpins it.
image:
  repository: null
  tag: null
  digest: null
  pullPolicy: IfNotPresent

# Pull secrets in the release namespace, as in a pod spec: [{name: registry}]
imagePullSecrets: []

# Every flag of `weft launch` has an environment variable: WEFT_MTU, WEFT_RANGE,
# WEFT_TRUSTED_SUBNETS, … A list is joined with commas. Changing or rolling back a setting restarts
# the routers.
settings:
  # Only `none` turns encryption off. Any machine that reaches a node can then join.
  WEFT_SECRET_FILE: /etc/weft/secret
  # Machines in these subnets may connect to pod addresses through the nodes. Others reach only
  # services and host ports.
  # WEFT_ROUTED_SUBNETS: 192.0.2.0/24

# The host directories in which the container runtime looks for CNI plugins and their configuration.
cni:
  binDir: /opt/cni/bin
  # A second directory for the plugin, which Debian's runtimes use. Its parent is mounted, unless
  # you set it to "".
  debianBinDir: /usr/lib/cni
  confDir: /etc/cni/net.d

# The nodes that run a router.
nodeSelector:
  kubernetes.io/os: linux
affinity: {}
# A node is NotReady until its router works, so keep tolerating node.kubernetes.io/not-ready.
tolerations:
  - {operator: Exists, effect: NoSchedule}
  - {operator: Exists, effect: NoExecute}

podAnnotations: {}
podLabels: {}

# For the Prometheus Operator, with the labels by which your Prometheus selects monitors. It needs
# the setting WEFT_METRICS: 0.0.0.0:6782.
podMonitor:
  enabled: false
  labels: {}

# Only with this class does the kubelet protect the router from eviction and from the OOM killer.
priorityClassName: system-node-critical

# Without `maxSurge`, a node's encrypted traffic stops until its new pod runs.
updateStrategy:
  type: RollingUpdate
  rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}

# Per container: the router, weft-kube (which may cache every pod), and the CNI plugin installer.
# The memory requests suit 300 nodes of 100 pods, and the limits 1,000 nodes: see
# docs/performance.md.
resources:
  weft:
    # On a busy node, the CPU request bounds encrypted throughput. A kill at a memory limit would
    # cut off all pods.
    requests: {cpu: 250m, memory: 96Mi}
  kube:
    requests: {cpu: 20m, memory: 32Mi}
    limits: {memory: 192Mi}
  plugin:
    requests: {cpu: 1m, memory: 8Mi}
    limits: {memory: 64Mi}

# Replaces the routers with cleanup pods; running pods lose their network. `helm uninstall` alone
# cleans no node.
uninstall: false
