# A saved ruleset that predates a route must send neither the clients of an egress IP nor the
# replies of a bridge address to the default route.
settings: {salt: 5071, datapath: Fastpath, secret: true, ipv6: true}
steps:
- {Join: {id: 1, site: West, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: East, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 4, host: 2, runtime: Cni, service: [Db, Default], published: true}}
- {Egress: {id: 7, site: East, version: V4, service: [Db, Default]}}
- Check
- {Save: 2}
- {Announce: {host: 1, masquerade: true}}
- Check
- {Disrupt: [2, Reload]}
