# Without route masquerade, a machine sees the overlay address of a Docker container on the
# announcer too.
settings: {salt: 6072, datapath: Fastpath, secret: false, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: true, exposed: true, forwards: false, docker: true}}
- {Join: {id: 2, site: East, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Attach: {id: 5, host: 1, runtime: Docker, service: [Web, Shop], published: true}}
- {Announce: {host: 1, masquerade: false}}
- Check
