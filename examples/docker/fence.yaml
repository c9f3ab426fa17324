# Keeps the containers of all projects, present and future, from the hosts and from the LAN.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata:
  name: fence
spec:
  tier: Admin # no project's own policy can open it
  priority: 20
  subject: {namespaces: {}}
  egress:
    - name: resolvers # a container resolves public names only if it may reach the host's resolver
      action: Pass
      to: [{nodes: {}}, {networks: [192.168.1.0/24]}]
      protocols:
        - udp: {destinationPort: {number: 53}}
        - tcp: {destinationPort: {number: 53}}
    - action: Deny
      to:
        - nodes: {} # every address of every host
        - networks: [192.168.1.0/24] # the LAN
---
# One exception, which its lower number puts first: the project `backup` may reach the NAS.
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata:
  name: nas
spec:
  tier: Admin
  priority: 10
  subject: {namespaces: {matchLabels: {kubernetes.io/metadata.name: backup}}}
  egress:
    - action: Pass # the project's own policies still apply
      to: [{networks: [192.168.1.50/32]}]
      protocols: [{tcp: {destinationPort: {number: 445}}}]
