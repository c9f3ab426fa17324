# The ruleset was saved while a policy protected Weft's tables, and loads after the boot guard.
settings: {salt: 1, datapath: Fastpath, secret: true, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: false, exposed: false, forwards: false, docker: false, member: false, rp_filter: 1}}
- {Attach: {id: 2, host: 1, runtime: Attach, service: [Job, Default], published: false}}
- {Apply: {id: 3, namespace: Default, selects: Job, ingress: null, egress: []}}
- Check
- {Save: 1}
- {Disrupt: [1, Reboot]}
- Check
