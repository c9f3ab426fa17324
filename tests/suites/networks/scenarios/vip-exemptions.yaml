# A VIP must not open its backend to other hosts, neither with `--local` nor at a host port. Each
# way to the backend evaluates the real client, and a host without a backend reaches a `--local` VIP
# through its owner.
settings: {salt: 1, datapath: Native, secret: false, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 3, host: 1, runtime: Cni, service: [Web, Default], published: true}}
- {Attach: {id: 4, host: 2, runtime: Attach, service: [Job, Default], published: false}}
- {Attach: {id: 5, host: 2, runtime: Attach, service: [Db, Default], published: false}}
- {Publish: {id: 6, lan: {Front: East}, version: V4, service: [Web, Default], local: true}}
- Check
- {Apply: {id: 7, namespace: Default, selects: Web, ingress: [[{Named: Job}, 80], [{Inside: {Machine: {Front: East}}}, 80]]}}
- Check
- {Publish: {id: 8, lan: {Back: East}, version: V4, service: [Web, Default], local: false}}
- Check
- {Apply: {id: 9, namespace: Default, selects: Web, ingress: [[{Inside: {Machine: {Back: East}}}, 80]]}}
- Check
