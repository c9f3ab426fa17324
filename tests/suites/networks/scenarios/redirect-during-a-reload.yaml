# A saved ruleset that predates a route does not suppress ICMP redirects. A container that got one
# would keep sending to the old bridge address of a reinstalled announcer.
settings: {salt: 920018, datapath: Sleeve, secret: true, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: West, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 4, host: 1, runtime: Cni, service: [Web, Default], published: true}}
- {Save: 1}
- {Announce: {host: 2, masquerade: true}}
- Check
- {Disrupt: [1, Reload]}
- {Disrupt: [2, Reinstall]}
- Check
