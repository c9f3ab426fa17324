# The first pod of node2. It is given to the node by name, because the scheduler may think for ten
# seconds.
apiVersion: v1
kind: Pod
metadata: {name: far, labels: {name: far}}
spec:
  nodeName: node2
  # Until the node has its network, the kubelet fails to mount the token, and backs off for seconds.
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 0
  containers:
    - {name: server, image: local/tools:1}
