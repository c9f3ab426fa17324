//! Builds the networks of [`super::world`], with the clients' machines.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use super::traffic::KNOWN;
use super::world::{Addresses, Client, Host, UPLINK, VISITOR, World};
use crate::dns::Resolver;
use crate::{Fabric, Netns};

/// The segments of the fabric. A machine's NIC on segment N is `ethN`.
const LAN: u8 = 0;
const SECOND_SUBNET: u8 = 1;
const LINE: u8 = 2;
const FIRST_CLOUD: u8 = 3;
const SECOND_CLOUD: u8 = 4;
const ABROAD: u8 = 5;

const FORWARD: &str = "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1\n";

/// The office's router forwards the published ports, and nothing else.
const OFFICE_FIREWALL: &str = "nft -f - <<END
table inet router {
  set ports {
    type inet_proto . inet_service
    elements = { tcp . 25, tcp . 443, udp . 5003, udp . 27018 }
  }
  chain inward {
    type nat hook prerouting priority dstnat
    ip daddr 198.18.1.0/24 dnat ip prefix to 192.168.1.0/24
  }
  chain outward {
    type nat hook postrouting priority srcnat
    oifname eth2 ip saddr 192.168.1.0/24 snat ip prefix to 198.18.1.0/24
  }
  chain forward {
    type filter hook forward priority filter
    iifname eth2 ct state new meta l4proto . th dport != @ports drop
  }
}
END\n";

const FORWARD_WEFT: &str = "nft add element inet router ports { udp . 6783 }\n";

const CLOUD_NAT: &str = "nft -f - <<END
table ip cloud {
  chain inward {
    type nat hook prerouting priority dstnat
    ip daddr 192.0.2.20 dnat to 10.0.0.20
  }
  chain outward {
    type nat hook postrouting priority srcnat
    ip saddr 10.0.0.20 snat to 192.0.2.20
  }
}
END\n";

/// All machines that run no Weft.
#[derive(Debug)]
pub(super) struct Underlay {
    pub(super) clients: BTreeMap<Client, crate::Host>,
    _routers: [crate::Host; 2],
    _resolver: Resolver,
}

impl Underlay {
    pub(super) fn build(fabric: &Fabric, world: &World) -> Result<Self> {
        let mut clients = BTreeMap::new();
        for (client, segment) in Client::ALL.into_iter().zip([ABROAD, LAN, SECOND_SUBNET]) {
            let machine = fabric.host_on(client.name(), &[segment])?;
            run(machine.netns(), &plug_in(segment, world.client(client)))?;
            clients.insert(client, machine);
        }
        let camera = &clients[&Client::Camera];
        let resolver = world.resolver();
        camera
            .netns()
            .ip(&format!("address add {resolver} dev lo"))?;
        Ok(Self {
            _resolver: Resolver::start(camera, resolver, KNOWN)?,
            _routers: [office_router(fabric, world)?, internet(fabric, world)?],
            clients,
        })
    }
}

fn office_router(fabric: &Fabric, world: &World) -> Result<crate::Host> {
    let router = fabric.host_on("router", &[LAN, SECOND_SUBNET, LINE])?;
    let camera = world.client(Client::Camera);
    let script = [
        FORWARD,
        &assign(LAN, world.host(Host::Office1).gateway()),
        &assign(SECOND_SUBNET, camera.gateway()),
        &plug_in(LINE, UPLINK),
        &format!("ip route add 198.18.20.53 via {}\n", camera.0),
        OFFICE_FIREWALL,
        if world.only_office_dials {
            ""
        } else {
            FORWARD_WEFT
        },
    ];
    run(router.netns(), &script.concat())?;
    Ok(router)
}

fn internet(fabric: &Fabric, world: &World) -> Result<crate::Host> {
    let internet = fabric.host_on("internet", &[LINE, FIRST_CLOUD, SECOND_CLOUD, ABROAD])?;
    let script = [
        FORWARD,
        &assign(LINE, UPLINK.gateway()),
        &assign(FIRST_CLOUD, world.host(Host::Vps1).gateway()),
        &assign(SECOND_CLOUD, world.host(Host::Vps2).gateway()),
        &assign(ABROAD, VISITOR.gateway()),
        &format!("ip route add 198.18.1.0/24 via {}\n", UPLINK.0),
        &format!("ip route add 2001:db8:a::/64 via {}\n", UPLINK.1),
        if world.has_cloud_nat { CLOUD_NAT } else { "" },
    ];
    run(internet.netns(), &script.concat())?;
    Ok(internet)
}

/// Returns the segment of a host.
pub(super) fn segment(host: Host) -> u8 {
    match host {
        Host::Office1 | Host::Office2 => LAN,
        Host::Vps1 | Host::Twin => FIRST_CLOUD,
        Host::Vps2 => SECOND_CLOUD,
    }
}

/// Returns the script with which a host sets up its network at each boot.
pub(super) fn network_of(world: &World, host: Host) -> String {
    let own = world.host(host);
    let mut script = plug_in(segment(host), own);
    script += &rp_filter(world, "");
    // Before Linux 6.17, IPv6 can be forwarded only by all interfaces or none.
    let can_choose = Path::new("/proc/sys/net/ipv6/conf/all/force_forwarding").exists();
    let forwards = u8::from(world.forwards_ipv6 || !can_choose);
    script += &format!(" net.ipv6.conf.all.forwarding={forwards}\n");
    if host.is_in_office() && world.has_static_route {
        let [a, b, c] = world.second_subnet();
        script += &format!("ip route add {a}.{b}.{c}.0/24 via {}\n", own.gateway().0);
    }
    script
}

/// Returns the command that sets `rp_filter`, after these words.
pub(super) fn rp_filter(world: &World, prefix: &str) -> String {
    let value = world.rp_filter;
    format!(
        "{prefix} sysctl -qw net.ipv4.conf.all.rp_filter={value} \
         net.ipv4.conf.default.rp_filter={value}"
    )
}

/// Returns the script that gives a NIC these addresses, and no others.
fn assign(segment: u8, Addresses(four, six): Addresses) -> String {
    format!(
        "ip address flush dev eth{segment} scope global
        ip address add {four}/24 dev eth{segment}
        ip address add {six}/64 dev eth{segment} nodad\n"
    )
}

/// Returns the script that gives a NIC these addresses, and the default routes.
fn plug_in(segment: u8, own: Addresses) -> String {
    let Addresses(four, six) = own.gateway();
    let routes = format!("ip route replace default via {four}; ip route replace ::/0 via {six}\n");
    assign(segment, own) + &routes
}

fn run(netns: &Netns, script: &str) -> Result<()> {
    let mut shell = Command::new("sh");
    let outcome = netns.execute(shell.args(["-ec", script]), "", Duration::from_secs(30))?;
    outcome.success(script).map(drop)
}
