apiVersion: v2
name: weft
description: An encrypted overlay network for pods, with gossip-based IPAM and network policies.
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.22.0-0"
