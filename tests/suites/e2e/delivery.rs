//! An unknown-unicast frame reaches only the container that has the destination address.
//!
//! ```text
//!   sender ── host1 ────── host2 ── target       Each host also has two listeners, one without a
//!                                                spoof check.
//! ```

use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::frames::{self, BROADCAST};
use weft_tests::host::{mesh, wait_all_on};
use weft_tests::sniff::Sniffer;
use weft_tests::traffic::{Copies, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

const LIMIT: Duration = Duration::from_secs(15);
const SECRET: &[u8] = b"for the target only";
const PORT: u16 = 9000;

struct Stage {
    hosts: Vec<Host>,
    sender: Container,
    target: Container,
    listeners: Vec<Container>,
}

impl Stage {
    fn new(fabric: &Fabric, datapath: &str, target: &[&str]) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        mesh(
            &mut hosts,
            if datapath == "sleeve" {
                &["--no-fastpath"]
            } else {
                &[]
            },
        )?;
        let attach = |host: &Host, name: &str, flags: &[&str]| -> Result<Container> {
            let mut container = fabric.container(&format!("{name}-{}", host.name()))?;
            host.attach_with(&mut container, flags)?;
            Ok(container)
        };
        let (sender, target) = (
            attach(&hosts[0], "sender", &[])?,
            attach(&hosts[1], "target", target)?,
        );
        let mut listeners = Vec::new();
        for host in &hosts {
            listeners.extend([
                attach(host, "free", &["--no-spoof-check"])?,
                attach(host, "checked", &[])?,
            ]);
        }
        wait_all_on(&hosts, datapath)?;
        wait_reaches(sender.netns(), target.address(), LIMIT)?;
        Ok(Self {
            hosts,
            sender,
            target,
            listeners,
        })
    }

    /// Sends datagrams to a container through this MAC address until one arrives.
    fn deliver(&self, mac: [u8; 6], to: &Container, payload: &[u8]) -> Result<()> {
        let copies = Copies::start(to, PORT, None)?;
        deadline::until_true(&format!("{} gets a datagram", to.name()), LIMIT, || {
            self.send(mac, to, payload)?;
            Ok(copies.of(payload) > 0)
        })
        .map(drop)
    }

    fn send(&self, mac: [u8; 6], to: &Container, payload: &[u8]) -> Result<()> {
        let [from, to] =
            [&self.sender, to].map(|container| SocketAddrV4::new(container.address(), PORT));
        let own = frames::mac_of(self.sender.netns(), "eth0")?;
        frames::send_frame(
            self.sender.netns(),
            "eth0",
            &frames::datagram(mac, own, from, to, payload),
        )
    }

    /// Checks that no listener receives the secret that `send` sends.
    fn in_private(&self, send: impl FnOnce() -> Result<()>) -> Result<()> {
        let sniffers = self
            .listeners
            .iter()
            .map(|listener| Sniffer::start(listener.netns(), SECRET));
        let sniffers = sniffers.collect::<Result<Vec<_>>>()?;
        send()?;
        for (listener, sniffer) in self.listeners.iter().zip(sniffers) {
            // A broadcast takes the same path, so the secret would have arrived before it.
            self.deliver(BROADCAST, listener, b"for all hosts")?;
            let heard = sniffer.finish()?.marked;
            ensure!(
                heard == 0,
                "{} has read {heard} frames for another container",
                listener.name()
            );
        }
        Ok(())
    }

    /// Puts the bridges in the state they have after five minutes with stopped routers and idle
    /// containers.
    fn forget_all_addresses(&mut self) -> Result<()> {
        Host::kill_all(&mut self.hosts)?;
        self.hosts.iter().try_for_each(|host| {
            host.netns()
                .ip("link set weft type bridge fdb_flush")
                .map(drop)
        })
    }
}

fn target_ends(fabric: &Fabric, datapath: &str) -> Result<()> {
    let stage = Stage::new(fabric, datapath, &[])?;
    let mac = frames::mac_of(stage.target.netns(), "eth0")?;
    stage.in_private(|| {
        stage.deliver(mac, &stage.target, SECRET)?;
        stage.target.netns().ip("link delete eth0")?;
        deadline::until_true("the sender's host has forgotten the target", LIMIT, || {
            let neighbours = stage.hosts[0]
                .netns()
                .ip(&format!("neigh show to {}", stage.target.address()))?;
            stage.send(mac, &stage.target, SECRET)?;
            Ok(neighbours.trim().is_empty())
        })?;
        stage.send(mac, &stage.target, SECRET)
    })
}

#[test]
fn frames_for_an_ended_container_reach_no_other_on_sleeve() -> Result<()> {
    scenario(|fabric| target_ends(fabric, "sleeve"))
}

#[test]
fn frames_for_an_ended_container_reach_no_other_on_fastpath() -> Result<()> {
    scenario(|fabric| target_ends(fabric, "fastpath"))
}

#[test]
fn only_the_idle_container_gets_its_frames_after_a_long_router_outage() -> Result<()> {
    scenario(|fabric| {
        let mut stage = Stage::new(fabric, "fastpath", &[])?;
        let mac = frames::mac_of(stage.target.netns(), "eth0")?;
        stage.forget_all_addresses()?;
        stage.in_private(|| stage.deliver(mac, &stage.target, SECRET))
    })
}

#[test]
fn a_container_without_a_spoof_check_gets_frames_for_addresses_that_it_takes_over() -> Result<()> {
    const OF_WEFT: &str = "0a:58:0a:2f:00:07";
    const OF_VRRP: &str = "00:00:5e:00:01:07";
    scenario(|fabric| {
        let mut stage = Stage::new(fabric, "fastpath", &["--no-spoof-check"])?;
        stage
            .target
            .netns()
            .ip(&format!("link set eth0 address {OF_WEFT}"))?;
        // The bridges answer ARP with the address that the container had when it was attached.
        let target = stage.target.address();
        stage
            .sender
            .netns()
            .ip(&format!("neigh replace {target} lladdr {OF_WEFT} dev eth0"))?;
        wait_reaches(stage.target.netns(), stage.sender.address(), LIMIT)?;
        stage.forget_all_addresses()?;
        stage.in_private(|| stage.deliver(frames::mac(OF_WEFT)?, &stage.target, SECRET))?;
        // It never sends from this address.
        stage.target.netns().ip("link set eth0 arp off")?;
        stage
            .target
            .netns()
            .ip(&format!("link set eth0 address {OF_VRRP}"))?;
        stage.deliver(
            frames::mac(OF_VRRP)?,
            &stage.target,
            b"for a silent machine",
        )
    })
}
