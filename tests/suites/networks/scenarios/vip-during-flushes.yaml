# While a flush has removed the rules of the VIPs, their owner's own sockets must not answer there.
settings: {salt: 1799164697, datapath: Sleeve, secret: true, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: West, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Apply: {id: 6, namespace: Default, selects: null, ingress: null, egress: [[{Named: Job}, 80]]}}
- {Publish: {id: 7, lan: {Back: West}, version: V4, service: [Job, Default], local: true}}
- {Announce: {host: 1, masquerade: true}}
- {Announce: {host: 2, masquerade: true}}
- {Attach: {id: 10, host: 2, runtime: Attach, service: [Job, Shop], published: false}}
- {Attach: {id: 11, host: 2, runtime: Cni, service: [Web, Default], published: true}}
- {Publish: {id: 12, lan: {Front: West}, version: V4, service: [Db, Default], local: false}}
- {Publish: {id: 13, lan: {Back: West}, version: V4, service: [Job, Default], local: false}}
- Check
- {Disrupt: [2, Flushes]}
- {Disrupt: [2, Flushes]}
- {Disrupt: [2, Flushes]}
- {Disrupt: [2, Flushes]}
