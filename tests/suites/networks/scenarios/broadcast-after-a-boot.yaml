# An isolated container gets no broadcast. The order of the bridge hooks differs on Linux 6.1, and
# can after a boot.
settings: {salt: 1, datapath: Fastpath, secret: false, ipv6: true}
steps:
- {Join: {id: 1, site: East, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 2, host: 1, runtime: Attach, service: [Web, Default], published: false}}
- {Attach: {id: 3, host: 1, runtime: Attach, service: [Job, Default], published: false}}
- {Apply: {id: 4, namespace: Default, selects: Web, ingress: []}}
- {Disrupt: [1, Reboot]}
- Check
