# An egress IP must not close a port that Docker publishes. A project reaches its VIP, and an
# isolated backend itself.
settings: {salt: 1, datapath: Fastpath, secret: false, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: false, exposed: true, forwards: false, docker: true}}
- {Join: {id: 2, site: East, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 3, host: 1, runtime: Docker, service: [Web, Shop], published: true}}
- {Attach: {id: 4, host: 1, runtime: Docker, service: [Job, Shop], published: false}}
- {Publish: {id: 5, lan: {Front: East}, version: V4, service: [Web, Shop], local: false}}
- {Egress: {id: 6, site: East, version: V4, service: [Job, Shop]}}
- Check
- {Apply: {id: 7, namespace: Shop, selects: Web, ingress: [[{Named: Job}, 80]]}}
- Check
