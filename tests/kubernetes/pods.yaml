# What the checks talk to: a web server on node1, the service of another one on node2 (far.yaml),
# which every node also serves on port 30080, and a service without any pod.
apiVersion: v1
kind: Pod
metadata: {name: near, labels: {name: near}}
spec:
  nodeSelector: {kubernetes.io/hostname: node1}
  terminationGracePeriodSeconds: 0
  containers:
    - {name: server, image: local/tools:1}
---
apiVersion: v1
kind: Service
metadata: {name: far}
spec:
  type: NodePort
  clusterIP: $SERVICES.80
  selector: {name: far}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
---
apiVersion: v1
kind: Service
metadata: {name: empty}
spec:
  clusterIP: $SERVICES.99
  selector: {name: nobody}
  ports: [{port: 80, targetPort: 8080}]
