# A kind cluster without a network, for docs/kubernetes.md.
apiVersion: kind.x-k8s.io/v1alpha4
kind: Cluster
networking: {disableDefaultCNI: true}
nodes: [{role: control-plane}, {role: worker}]
