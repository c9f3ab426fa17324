# The owner of an egress IP takes a subnet route, so a policy on the announcer sees the container's
# own address.
settings: {salt: 1798687958, datapath: Fastpath, secret: true, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: true, exposed: true, forwards: true, docker: false}}
- {Join: {id: 2, site: West, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Join: {id: 3, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 4, host: 3, runtime: Attach, service: [Web, Default], published: false}}
- {Attach: {id: 5, host: 1, runtime: Cni, service: [Web, Default], published: true}}
- {Egress: {id: 8, site: West, version: V4, service: [Web, Default]}}
- {Announce: {host: 1, masquerade: true}}
- {Apply: {id: 11, namespace: Default, selects: null, ingress: [[{Named: Web}, 80]], egress: null}}
- Check
