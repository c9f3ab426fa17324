apiVersion: weft.dev/v1
kind: Cluster
egress:
  smtp.edge: host1
  web.shop:
    - 10.99.0.51
names:
  "*.lab.example":
    - 192.168.1.60
    - fd00::60
  nas: 192.168.1.50
publish:
  10.99.0.50:443: web.shop:8443 --local
  host1:25: smtp.edge:25
  host1:27015-27020/udp: game.edge:27015-27020
routes:
  192.168.1.0/24: host2
withdrawnRoutes:
  192.168.2.0/24: 0102030405060a0b
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: closed
  namespace: shop
spec:
  podSelector: {}
