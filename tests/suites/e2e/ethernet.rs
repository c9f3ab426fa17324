//! Without the spoof check, a container does what a machine does on an Ethernet switch.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weft_tests::attack::{Amount, Storm};
use weft_tests::host::{attach_each, mesh, wait_all_on};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, frames, kernel, scenario, unpacked};

const SOON: Duration = Duration::from_secs(10);

/// Two hosts, each with an ordinary container and one without a spoof check.
struct Site {
    hosts: Vec<Host>,
    clients: Vec<Container>,
    unchecked: [Container; 2],
}

impl Site {
    fn new(fabric: &Fabric, flags: &[&str]) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, flags)?;
        wait_all_on(
            &hosts,
            if flags.contains(&"--no-fastpath") {
                "sleeve"
            } else {
                "fastpath"
            },
        )?;
        let clients = attach_each(fabric, &hosts)?;
        let mut unchecked = [fabric.container("u1")?, fabric.container("u2")?];
        for (host, container) in hosts.iter().zip(&mut unchecked) {
            host.attach_with(container, &["--no-spoof-check"])?;
        }
        wait_reaches(unchecked[0].netns(), unchecked[1].address(), SOON)?;
        Ok(Self {
            hosts,
            clients,
            unchecked,
        })
    }

    fn all_reach(&self, address: Ipv4Addr) -> Result<()> {
        self.clients
            .iter()
            .try_for_each(|client| wait_reaches(client.netns(), address, SOON).map(drop))
    }

    /// Waits until the clients reach an address with an empty ARP cache.
    fn all_resolve(&self, address: Ipv4Addr) -> Result<()> {
        for client in &self.clients {
            deadline::until_true(
                &format!("{} resolves {address}", client.name()),
                SOON,
                || {
                    client.netns().flush_neighbours()?;
                    reaches(client.netns(), address)
                },
            )?;
        }
        Ok(())
    }
}

/// Runs `ip` commands that are separated by semicolons.
fn ip(container: &Container, commands: &str) -> Result<()> {
    commands
        .split("; ")
        .try_for_each(|words| container.netns().ip(words).map(drop))
}

/// Creates a bridge in a container, and a machine whose port on it is named after the machine.
fn machine_behind(fabric: &Fabric, outer: &Container, name: &str) -> Result<Container> {
    let machine = fabric.container(name)?;
    let netns = machine.netns().name();
    ip(
        outer,
        "link add br0 up type bridge; link set eth0 master br0",
    )?;
    ip(
        outer,
        &format!("link add {name} up master br0 type veth peer name eth0 netns {netns}"),
    )?;
    ip(&machine, "link set eth0 up")?;
    Ok(machine)
}

fn dhcp_and_migration(flags: &[&str]) -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, flags)?;
        let server = machine_behind(fabric, &site.unchecked[0], "server")?;
        let guest = machine_behind(fabric, &site.unchecked[1], "guest")?;
        ip(
            &server,
            &format!(
                "addr add {}/12 dev eth0",
                site.hosts[0].allocated("server")?
            ),
        )?;
        let lease = site.hosts[0].allocated("guest")?;
        let options = "--no-daemon --conf-file=/dev/null --port=0 --no-ping --leasefile-ro";
        let _dnsmasq = unpacked::start(
            fabric,
            &server,
            &format!("dnsmasq {options} --dhcp-range={lease},{lease}"),
        )?;
        deadline::until_true("dnsmasq grants the lease", SOON, || {
            let mut client = Command::new("busybox");
            client.args("udhcpc -i eth0 -f -q -n -t 2 -T 1 -s /bin/true".split(' '));
            let outcome = guest.netns().execute(&mut client, "", 3 * SOON)?;
            Ok(outcome
                .stderr
                .contains(&format!("lease of {lease} obtained")))
        })?;
        ip(&guest, &format!("addr add {lease}/12 dev eth0"))?;
        wait_reaches(server.netns(), lease, SOON)?;
        site.all_reach(lease)?;

        // The guest migrates and returns. As under QEMU, only a broadcast reveals where it is.
        let hello = frames::frame(
            frames::BROADCAST,
            frames::mac_of(guest.netns(), "eth0")?,
            b"here",
        );
        for (from, to) in [(1, 0), (0, 1)] {
            ip(
                &site.unchecked[from],
                &format!("link set guest netns {}", site.unchecked[to].netns().name()),
            )?;
            ip(&site.unchecked[to], "link set guest master br0 up")?;
            deadline::until_true("the guest is reached after its migration", SOON, || {
                frames::send_frame(guest.netns(), "eth0", &hello)?;
                reaches(site.clients[from].netns(), lease)
            })?;
            site.all_reach(lease)?;
        }
        Ok(())
    })
}

#[test]
fn a_machine_behind_a_bridge_gets_a_lease_from_dnsmasq_and_migrates_on_fastpath() -> Result<()> {
    dhcp_and_migration(&[])
}

#[test]
fn a_machine_behind_a_bridge_gets_a_lease_from_dnsmasq_and_migrates_on_sleeve() -> Result<()> {
    dhcp_and_migration(&["--no-fastpath"])
}

/// Runs keepalived on both hosts with two VIPs, of which the second has a virtual MAC address.
fn vrrp(flags: &[&str]) -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, flags)?;
        let vips = [
            site.hosts[0].allocated("plain")?,
            site.hosts[0].allocated("vmac")?,
        ];
        let start = |container, priority: u8| {
            let instance = |(id, vip, option)| {
                format!(
                    "vrrp_instance v{id} {{\n interface eth0\n version 3\n virtual_router_id \
                     {id}\n priority {priority}\n advert_int 0.3\n garp_master_refresh 1\n \
                     {option}\n virtual_ipaddress {{\n {vip}/32\n }}\n\
                     }}\n"
                )
            };
            let config = [(1, vips[0], ""), (2, vips[1], "use_vmac")]
                .map(instance)
                .concat();
            let keepalived = "keepalived --dont-fork --log-console --no-syslog --vrrp -f /run/conf";
            unpacked::start(
                fabric,
                container,
                &format!("echo '{config}' > /run/conf; {keepalived}"),
            )
        };
        let [first, second] = &site.unchecked;
        let _routers = [start(first, 200)?, start(second, 100)?];
        let held = |container: &Container| -> Result<usize> {
            let shown = container.netns().ip("-4 addr")?;
            Ok(vips
                .iter()
                .filter(|vip| shown.contains(&format!(" {vip}/")))
                .count())
        };
        for (link, expected) in [("up", (2, 0)), ("down", (0, 2)), ("up", (2, 0))] {
            ip(first, &format!("link set eth0 {link}"))?;
            deadline::until_true("one router has both VIPs", SOON, || {
                Ok((held(first)?, held(second)?) == expected)
            })?;
            vips.iter()
                .try_for_each(|vip| site.all_reach(*vip))
                .with_context(|| format!("link {link}"))?;
        }
        Ok(())
    })
}

#[test]
fn keepalived_fails_over_and_back_on_fastpath() -> Result<()> {
    vrrp(&[])
}

#[test]
fn keepalived_fails_over_and_back_on_sleeve() -> Result<()> {
    vrrp(&["--no-fastpath"])
}

#[test]
fn an_assigned_address_is_found_at_another_mac_address_and_on_another_host() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &[])?;
        let [first, second] = &site.unchecked;
        let address = first.address();
        // The other host now has an ARP entry of its own, which no gratuitous ARP will correct.
        site.hosts[1].expect(&["expose"])?;
        wait_reaches(site.hosts[1].netns(), address, SOON)?;
        first.netns().run(|| {
            Ok(std::fs::write(
                "/proc/sys/net/ipv4/conf/eth0/arp_notify",
                "0",
            )?)
        })?;
        ip(first, "link set eth0 address 52:54:00:00:00:07")?;
        site.all_resolve(address)?;

        ip(first, "addr flush dev eth0")?;
        ip(second, &format!("addr add {address}/12 dev eth0"))?;
        site.all_resolve(address)
    })
}

#[test]
fn a_mac_flood_without_a_limit_leaves_the_routers_working_and_is_withdrawn() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, &["--mac-limit", "1000000"])?;
        let (flooder, to) = (
            site.unchecked[0].netns(),
            frames::mac_of(site.clients[0].netns(), "eth0")?,
        );
        Storm::send(
            flooder,
            "eth0",
            Amount {
                frames: 10_000,
                per_second: 50_000,
            },
            |number| {
                let [.., a, b] = number.to_be_bytes();
                frames::frame(to, [2, 0x99, 0, 0, a, b], b"new")
            },
        )?;
        let announced = || -> Result<usize> {
            let entries = kernel::forwarding(site.hosts[1].netns())?;
            let flooded = entries
                .iter()
                .filter(|entry| entry.starts_with("02:99:00") && entry.contains(" dst "));
            // The dump of a table that grows meanwhile repeats entries.
            Ok(flooded
                .map(|entry| entry.split(' ').next())
                .collect::<BTreeSet<_>>()
                .len())
        };
        let mut late = fabric.container("late")?;
        site.all_reach(site.hosts[0].attach(&mut late)?)?;
        deadline::until_true("the addresses are announced", SOON, || {
            Ok(announced()? > 4000)
        })?;
        ensure!(announced()? <= 4096);
        // The kernel removes all entries at once, which overflows the socket for notifications.
        flooder.ip("link set eth0 down")?;
        deadline::until_true(
            "the addresses are withdrawn",
            SOON,
            || Ok(announced()? == 0),
        )
        .map(drop)
    })
}
