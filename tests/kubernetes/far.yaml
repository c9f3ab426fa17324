# The first pod of node2. It is given to the node by name, because the scheduler may think for ten seconds.
apiVersion: v1
kind: Pod
metadata: {name: far, labels: {name: far}}
spec:
  nodeName: node2
  terminationGracePeriodSeconds: 0
  containers:
    - {name: server, image: local/tools:1}
