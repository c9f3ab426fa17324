# A cluster's configuration, as CI applies it: see docs/configuration.md. host1 has a public
# address, and host2 was set up with --routed-subnets 192.168.1.0/24.
apiVersion: weft.dev/v1
kind: Cluster
publish:
  host1:25: smtp.edge:25
  host1:27015-27020/udp: game.edge:27015
egress:
  smtp.edge: host1
names:
  nas: 192.168.1.50
routes:
  192.168.1.0/24: host2
