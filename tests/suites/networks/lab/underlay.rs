//! The address plan, and the LANs with their machines. The fabric's namespace is the switches and
//! the internet's router.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use ipnet::IpNet;
use weft_tests::{Fabric, Netns};

use crate::scenario::{Block, Host, Id, Lan, Settings, Site, Version};

/// The last byte of the addresses on a LAN. Hosts and VIPs have their numbers there.
pub(crate) const MACHINE: u8 = 200;
pub(crate) const ROUTER: u8 = 254;

/// The LANs by the third byte of their addresses, which is also the last character of their
/// interfaces' names.
pub(crate) const LANS: [Lan; 5] = [
    Lan::Front(Site::East),
    Lan::Front(Site::West),
    Lan::Back(Site::East),
    Lan::Back(Site::West),
    Lan::Internet,
];

pub(super) fn number(lan: Lan) -> u8 {
    (0..)
        .zip(LANS)
        .find(|(_, other)| *other == lan)
        .expect("all LANs are listed")
        .0
}

pub(crate) fn address(lan: Lan, last: u8, version: Version) -> IpAddr {
    match version {
        Version::V4 => Ipv4Addr::new(10, 99, number(lan), last).into(),
        Version::V6 => Ipv6Addr::new(0xfd99, number(lan).into(), 0, 0, 0, 0, 0, last.into()).into(),
    }
}

pub(crate) fn subnet(block: Block, version: Version) -> IpNet {
    match (block, version) {
        (Block::Overlay, Version::V4) => "10.32.0.0/12".parse().expect("a constant"),
        (Block::Overlay, Version::V6) => "fd00:32::/96".parse().expect("a constant"),
        (Block::Lan(lan), _) => with_prefix(lan, 0, version),
        (Block::Machine(lan), _) => address(lan, MACHINE, version).into(),
    }
}

fn with_prefix(lan: Lan, last: u8, version: Version) -> IpNet {
    IpNet::new_assert(
        address(lan, last, version),
        if version == Version::V4 { 24 } else { 64 },
    )
}

#[derive(Clone, Copy)]
pub(super) struct Underlay<'a> {
    pub(super) fabric: &'a Fabric,
    pub(super) settings: Settings,
}

impl Underlay<'_> {
    /// Creates a LAN, and returns its machine.
    pub(super) fn add_lan(self, lan: Lan, next_hop: Option<Id>) -> Result<Netns> {
        let machine = Netns::create("machine")?;
        self.configure(self.fabric.netns(), true, true)?;
        self.configure(&machine, false, false)?;
        let switch = format!("lan{}", number(lan));
        let mac = mac(lan, ROUTER);
        let mut outside = vec![format!(
            "link add {switch} address {mac} up type bridge mcast_snooping 0"
        )];
        outside.push(cable(&machine, lan, MACHINE));
        let mut inside = self.nic(lan, MACHINE);
        for &version in self.settings.versions() {
            let host = next_hop.map(|host| address(lan, host, version));
            inside.extend(host.map(|host| format!("route add default via {host}")));
            if matches!(lan, Lan::Back(_)) {
                continue;
            }
            outside.push(format!(
                "addr add {} dev {switch}",
                with_prefix(lan, ROUTER, version)
            ));
            let router = address(lan, ROUTER, version);
            for public in LANS
                .into_iter()
                .filter(|other| *other != lan && !matches!(other, Lan::Back(_)))
            {
                inside.push(format!(
                    "route add {} via {router}",
                    subnet(Block::Lan(public), version)
                ));
            }
        }
        batch(self.fabric.netns(), &outside)?;
        batch(&machine, &inside)?;
        Ok(machine)
    }

    pub(super) fn plug_in(self, host: Host, netns: &Netns) -> Result<()> {
        self.configure(netns, host.forwards, true)?;
        netns.run(|| {
            Ok(std::fs::write(
                "/proc/sys/net/ipv4/conf/default/rp_filter",
                host.rp_filter.to_string(),
            )?)
        })?;
        batch(
            self.fabric.netns(),
            &Vec::from_iter(host.lans().map(|lan| cable(netns, lan, host.id))),
        )?;
        let mut commands = Vec::from_iter(host.lans().flat_map(|lan| self.nic(lan, host.id)));
        for &version in self.settings.versions() {
            commands.push(format!(
                "route add default via {}",
                address(Lan::Front(host.site), ROUTER, version)
            ));
        }
        batch(netns, &commands)
    }

    /// Makes the machine of a front LAN reach the other one through its site's gateway.
    pub(super) fn route_through(self, gateway: Host, machine: &Netns) -> Result<()> {
        let far = Lan::Front(if gateway.site == Site::East {
            Site::West
        } else {
            Site::East
        });
        let route = |version: &Version| {
            let next_hop = address(Lan::Front(gateway.site), gateway.id, *version);
            format!(
                "route replace {} via {next_hop}",
                subnet(Block::Lan(far), *version)
            )
        };
        batch(
            machine,
            &Vec::from_iter(self.settings.versions().iter().map(route)),
        )
    }

    pub(super) fn unplug(self, host: Host) -> Result<()> {
        let commands = host
            .lans()
            .map(|lan| format!("link del {}", port(lan, host.id)));
        batch(self.fabric.netns(), &Vec::from_iter(commands))
    }

    fn nic(self, lan: Lan, last: u8) -> Vec<String> {
        let nic = format!("eth{}", number(lan));
        let versions = self.settings.versions().iter();
        let addresses = versions
            .map(|version| format!("addr add {} dev {nic}", with_prefix(lan, last, *version)));
        [format!("link set {nic} gso_max_segs 1 up")]
            .into_iter()
            .chain(addresses)
            .collect()
    }

    fn configure(self, netns: &Netns, forwards_ipv4: bool, forwards_ipv6: bool) -> Result<()> {
        let sysctls = [
            ("ipv4/ip_forward", forwards_ipv4),
            (
                "ipv6/conf/all/forwarding",
                forwards_ipv6 && self.settings.ipv6,
            ),
            ("ipv6/conf/default/accept_dad", false),
        ];
        let write = |(name, is_on)| {
            std::fs::write(
                format!("/proc/sys/net/{name}"),
                if is_on { "1" } else { "0" },
            )
        };
        netns.run(|| Ok(sysctls.into_iter().try_for_each(write)?))
    }
}

fn cable(netns: &Netns, lan: Lan, last: u8) -> String {
    let peer = format!(
        "eth{} address {} netns {}",
        number(lan),
        mac(lan, last),
        netns.name()
    );
    format!(
        "link add {} master lan{} up type veth peer name {peer}",
        port(lan, last),
        number(lan)
    )
}

fn port(lan: Lan, last: u8) -> String {
    format!("port{last}-{}", number(lan))
}

/// A NIC keeps its address across a reboot.
fn mac(lan: Lan, last: u8) -> String {
    format!("52:54:00:00:{:02x}:{last:02x}", number(lan))
}

fn batch(netns: &Netns, commands: &[String]) -> Result<()> {
    let input = commands.join("\n") + "\n";
    let outcome = netns.execute(
        Command::new("ip").args(["-batch", "-"]),
        &input,
        Duration::from_secs(10),
    )?;
    outcome.success(&input).map(drop)
}
