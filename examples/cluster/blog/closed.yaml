# The containers of the project blog take connections only from each other.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: blog}
spec:
  podSelector: {}
  ingress: [{from: [{podSelector: {}}]}]
