# On an announcer, its own route takes precedence over an egress IP. `weft policy test` must allow
# for that.
settings: {salt: 1798624101, datapath: Fastpath, secret: false, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 4, host: 2, runtime: Cni, service: [Job, Default], published: true}}
- {Attach: {id: 5, host: 1, runtime: Attach, service: [Job, Shop], published: false}}
- {Egress: {id: 8, site: East, version: V4, service: [Job, Shop]}}
- {Announce: {host: 1, masquerade: true}}
- {Apply: {id: 13, namespace: Default, selects: null, ingress: [[{Namespace: Shop}, null], [{Outside: {Lan: {Front: East}}}, null]], egress: null}}
- {Disrupt: [2, Reboot]}
- Check
