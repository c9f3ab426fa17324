//! What a host forwards from its LAN into the bridge: replies, published ports and
//! `--routed-subnets`, and no more.
//!
//! ```text
//!   web ── host1 ──┬── lan, with a route to the containers through host1
//!   far ── host2 ──┘
//! ```

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::frames::send_datagram;
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Fabric, Host, deadline, host, scenario};

use crate::policy_gaps::{hears, shell};

const SOON: Duration = Duration::from_secs(20);
const NOT_ROUTED: &str = "inbound-not-routed";
const SPOOFED: &str = "inbound-spoofed";
const PORT: u16 = 5432;

/// Returns the IPv4 and IPv6 addresses of a container, in a cluster with the prefix `fd00:32::/96`.
pub(super) fn both(address: Ipv4Addr) -> [IpAddr; 2] {
    [
        address.into(),
        Ipv6Addr::from_bits((0xfd00_0032 << 96) + u128::from(address.to_bits())).into(),
    ]
}

struct Site {
    hosts: Vec<Host>,
    lan: Host,
    web: Container,
    far: Container,
}

impl Site {
    fn new(fabric: &Fabric, flags: &[&str]) -> Result<Self> {
        let (mut hosts, lan) = (fabric.hosts(2)?, fabric.host("lan")?);
        let forwards = "sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1";
        let loose = "sysctl -w net.ipv4.conf.all.rp_filter=2";
        shell(
            &hosts[0],
            &format!("ip addr add fd99::1/64 dev eth0 nodad; {forwards}; {loose}"),
        )?;
        host::mesh(
            &mut hosts,
            &[&["--ipv6-prefix", "fd00:32::/96"], flags].concat(),
        )?;
        let (mut web, mut far) = (fabric.container("web")?, fabric.container("far")?);
        hosts[0].attach_with(&mut web, &["--name", "web"])?;
        hosts[1].attach(&mut far)?;
        wait_reaches(web.netns(), far.address(), SOON)?;
        lan.netns().ip("addr add fd99::9/64 dev eth0 nodad")?;
        lan.netns().ip(&format!(
            "route add 10.32.0.0/12 via {}",
            hosts[0].address()
        ))?;
        lan.netns().ip("route add fd00:32::/96 via fd99::1")?;
        Ok(Self {
            hosts,
            lan,
            web,
            far,
        })
    }

    fn lan_addresses(&self) -> Result<[IpAddr; 2]> {
        Ok([self.lan.address().into(), "fd99::9".parse()?])
    }

    /// Sends from the LAN until host1 counts a drop for `reason`, and checks that `server` has
    /// received nothing.
    fn drops(
        &self,
        source: IpAddr,
        to: SocketAddr,
        server: &UdpSocket,
        reason: &str,
    ) -> Result<()> {
        let count = || {
            self.hosts[0]
                .status()
                .map(|status| status["drops"][reason].as_u64())
        };
        let before = count()?;
        deadline::until_true(
            &format!("a drop from {source} to {to} is counted"),
            SOON,
            || {
                send_datagram(self.lan.netns(), (source, 0).into(), to, b"?")?;
                ensure!(!hears(server), "a datagram from {source} has reached {to}");
                Ok(count()? > before)
            },
        )
        .map(drop)
    }

    /// Sends from the LAN until `server` receives a datagram, and then empties the server's queue.
    fn delivers(&self, source: IpAddr, to: SocketAddr, server: &UdpSocket) -> Result<()> {
        deadline::until_true(
            &format!("a datagram from {source} reaches {to}"),
            SOON,
            || {
                send_datagram(self.lan.netns(), (source, 0).into(), to, b"?")?;
                Ok(hears(server))
            },
        )?;
        while hears(server) {}
        Ok(())
    }

    /// Gives the LAN machine the addresses of `far`, and returns them.
    fn impersonate(&self) -> Result<[IpAddr; 2]> {
        let addresses = both(self.far.address());
        self.lan
            .netns()
            .ip(&format!("addr add {} dev lo", addresses[0]))?;
        self.lan
            .netns()
            .ip(&format!("addr add {} dev lo nodad", addresses[1]))?;
        Ok(addresses)
    }
}

fn listen(container: &Container, port: u16) -> Result<UdpSocket> {
    let socket = container
        .netns()
        .run(|| Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?))?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    Ok(socket)
}

#[test]
fn a_published_port_exposes_that_port_only() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &[])?;
        let vips: [SocketAddr; 2] = ["10.99.0.50:80".parse()?, "[fd99::50]:80".parse()?];
        let published = listen(&site.web, 80)?;
        for (vip, source) in vips.into_iter().zip(site.lan_addresses()?) {
            site.hosts[0].expect(&["publish", &format!("{vip}/udp"), "web:80"])?;
            site.delivers(source, vip, &published)?;
        }
        for container in [&site.web, &site.far] {
            let server = listen(container, PORT)?;
            for (to, source) in both(container.address())
                .into_iter()
                .zip(site.lan_addresses()?)
            {
                site.drops(source, (to, PORT).into(), &server, NOT_ROUTED)?;
            }
        }
        for (vip, source) in vips.into_iter().zip(site.impersonate()?) {
            site.drops(source, vip, &published, SPOOFED)?;
        }
        // The stand-in for an external client, which the policies of a backend admit.
        site.lan.netns().ip("addr add 192.0.0.7 dev lo")?;
        site.hosts[0].netns().ip("route add 192.0.0.7 dev eth0")?;
        site.drops("192.0.0.7".parse()?, vips[0], &published, SPOOFED)
    })
}

#[test]
fn a_host_that_is_not_exposed_forwards_nothing_even_with_a_route() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &[])?;
        site.hosts[0]
            .netns()
            .ip(&format!("route add {} dev weft", site.web.address()))?;
        let server = listen(&site.web, PORT)?;
        site.drops(
            site.lan.address().into(),
            (site.web.address(), PORT).into(),
            &server,
            NOT_ROUTED,
        )
    })
}

#[test]
fn routed_subnets_reach_containers_but_never_with_the_address_of_one() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &["--routed-subnets", "10.0.0.0/8,fd00::/8"])?;
        site.hosts[0].expect(&["expose"])?;
        let server = listen(&site.web, PORT)?;
        let targets = both(site.web.address()).map(|address| SocketAddr::from((address, PORT)));
        for (to, source) in targets.into_iter().zip(site.lan_addresses()?) {
            site.delivers(source, to, &server)?;
        }
        for (to, source) in targets.into_iter().zip(site.impersonate()?) {
            site.drops(source, to, &server, SPOOFED)?;
        }
        site.lan.netns().ip("addr add 198.51.100.7 dev lo")?;
        site.hosts[0]
            .netns()
            .ip(&format!("route add default via {}", site.lan.address()))?;
        site.drops("198.51.100.7".parse()?, targets[0], &server, NOT_ROUTED)
    })
}

#[test]
fn a_server_of_the_host_takes_no_machine_for_a_container() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &[])?;
        let host = &site.hosts[0];
        host.expect(&["expose"])?;
        let server = host
            .netns()
            .run(|| Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PORT))?))?;
        server.set_read_timeout(Some(Duration::from_millis(200)))?;
        let own: [IpAddr; 2] = [host.address().into(), "fd99::1".parse()?];
        let [honest, forged] = [site.lan_addresses()?, site.impersonate()?];
        for ((to, honest), forged) in own.into_iter().zip(honest).zip(forged) {
            site.delivers(honest, (to, PORT).into(), &server)?;
            site.drops(forged, (to, PORT).into(), &server, SPOOFED)?;
        }

        // The administrator may route an unused part of the range elsewhere.
        site.lan.netns().ip("addr add 10.47.200.9/32 dev lo")?;
        let via = site.lan.address();
        host.netns()
            .ip(&format!("route add 10.47.200.0/24 via {via}"))?;
        site.delivers("10.47.200.9".parse()?, (own[0], PORT).into(), &server)?;

        // Or only some of the host's traffic, by a rule. That admits the addresses that it is for.
        let remote = "10.47.201.9".parse()?;
        site.lan.netns().ip("addr add 10.47.201.9/32 dev lo")?;
        shell(
            host,
            &format!(
                "ip route add default via {via} table 50; ip rule add pref 9 dport 9 table 50"
            ),
        )?;
        site.drops(remote, (own[0], PORT).into(), &server, SPOOFED)?;
        let client = host.netns().run(|| Ok(UdpSocket::bind((own[0], 0))?))?;
        client.send_to(b"?", (remote, 9))?;
        site.delivers(remote, (own[0], PORT).into(), &server)
    })
}
