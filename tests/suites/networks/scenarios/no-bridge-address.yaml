# A host without a bridge address must not forward packets for containers by its default route.
# After the first route, the remedy in its status connects the older namespaces.
settings: {salt: 5050, datapath: Sleeve, secret: true, ipv6: true}
steps:
- {Join: {id: 1, site: West, second_nic: true, exposed: false, forwards: false, docker: false}}
- {Join: {id: 2, site: West, second_nic: false, exposed: false, forwards: true, docker: false}}
- {Attach: {id: 3, host: 1, runtime: Cni, service: [Web, Default], published: true}}
- {Attach: {id: 4, host: 2, runtime: Attach, service: [Web, Shop], published: false}}
- {Attach: {id: 5, host: 2, runtime: Attach, service: [Db, Default], published: false}}
- {Attach: {id: 7, host: 2, runtime: Attach, service: [Web, Default], published: false}}
- Check
- {Announce: {host: 1, masquerade: true}}
- Check
