# A pod that a node starts without being told to by the API server.
apiVersion: v1
kind: Pod
metadata: {name: static}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: server
      image: local/tools:1
      ports: [{containerPort: 8080, hostPort: 8099}]
