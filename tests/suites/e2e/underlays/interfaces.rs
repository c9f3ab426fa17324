//! Hosts with more interfaces than the one that carries the overlay.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::host::{attach_each, cluster, wait_all_on};
use weft_tests::problems::{Code, in_doctor, wait_problem};
use weft_tests::traffic::{carry, pattern};
use weft_tests::{Fabric, Host, Machine, deadline, scenario};

use super::{LIMIT, shell};

const TRUST: &str = "--trusted-subnets=10.99.0.0/24";

/// Returns the MTU of a founder's bridge. Its default route has 1500 bytes, and `eth1` has `mtu`.
fn founders_mtu(fabric: &Fabric, name: &str, mtu: u32, flag: &str) -> Result<String> {
    let mut host = fabric.host_on(name, &[0, 1])?;
    let script = format!("ip link set eth1 mtu {mtu}; ip route add default via 10.99.0.254");
    shell(&host, &script)?;
    let flag = flag.replace("ADDRESS", &host.addresses()[1].to_string());
    host.init(&[&flag])?;
    let problems = in_doctor(&host)?;
    ensure!(
        problems.iter().all(|one| one.code != Code::MtuTooLarge),
        "{problems:#?}"
    );
    let first = bridge_mtu(&host)?;

    host.netns().ip("link set eth1 mtu 1300")?;
    host.terminate()?;
    host.launch(&[])?;
    host.wait_ready()?;
    ensure!(bridge_mtu(&host)? == first, "a restart has changed the MTU");
    Ok(first)
}

fn bridge_mtu(host: &Host) -> Result<String> {
    let link: serde_json::Value = host.netns().ip("-j link show weft")?.parse()?;
    Ok(link[0]["mtu"].to_string())
}

#[test]
fn a_founder_takes_the_mtu_of_the_interfaces_that_its_settings_name() -> Result<()> {
    scenario(|fabric| {
        let cases = [
            (1450, "--trusted-subnets=10.99.1.0/24", "1400"),
            (9000, "--trusted-subnets=10.99.1.0/24", "8950"),
            (9000, "--trusted-subnets=10.99.0.0/16", "1450"),
            (1450, "--listen=ADDRESS", "1400"),
            (1450, "--trusted-subnets=192.0.2.0/24", "1450"),
        ];
        for (number, (mtu, flag, expected)) in (1..).zip(cases) {
            let found = founders_mtu(fabric, &format!("host{number}"), mtu, flag)?;
            ensure!(found == expected, "{flag} beside {mtu} bytes gives {found}");
        }
        Ok(())
    })
}

#[test]
fn a_public_host_dials_a_discovered_private_address_only_by_a_narrower_route() -> Result<()> {
    scenario(|fabric| {
        let office = fabric.host_on("office", &[0])?;
        let provider = fabric.host_on("provider", &[0, 1])?;
        let rented = fabric.host_on("rented", &[1])?;
        let gateway = provider.address();
        shell(&office, &format!("ip route add default via {gateway}"))?;
        shell(
            &provider,
            "echo 1 > /proc/sys/net/ipv4/ip_forward
             ip address add 203.0.113.1/24 dev eth1
             nft 'table ip seen { chain in { type filter hook prerouting priority 0
               iifname eth1 ip daddr 10.0.0.0/8 counter; }; }'",
        )?;
        shell(
            &rented,
            "ip -4 address flush dev eth1
             ip address add 203.0.113.10/24 dev eth1
             ip route add default via 203.0.113.1",
        )?;
        let office = Machine::start(fabric, office)?;
        let rented = Machine::start(fabric, rented)?;
        office.shell("./weft init")?;
        let refused = rented.run("./weft join -", &office.shell("./weft token")?)?;
        ensure!(
            refused.code == 4 && refused.stderr.contains("not dialled"),
            "{refused:?}"
        );
        let seen = shell(&provider, "nft list table ip seen")?;
        ensure!(seen.contains("packets 0 "), "{seen}");

        rented.shell("ip route add 10.99.0.0/16 via 203.0.113.1")?;
        rented.host().wait_reaches(&["office"], LIMIT).map(drop)
    })
}

/// The hypervisor's own NIC and the port of its bridge are on one switch.
#[test]
fn guests_keep_fastpath_through_a_bridge_without_a_trusted_address() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let hypervisor = hosts[0].netns();
        let [own, switch] = [hypervisor.name(), fabric.netns().name()];
        hypervisor.ip("link add vmbr1 up type bridge nf_call_iptables 1")?;
        hypervisor.ip(&format!(
            "link add eth1 up master vmbr1 type veth peer name uplink netns {switch}"
        ))?;
        fabric.netns().ip("link set uplink master seg0 up")?;
        shell(&hosts[0], "sysctl -w net.ipv4.conf.all.arp_ignore=1")?;
        for guest in &hosts[1..] {
            let (tap, address) = (guest.name(), guest.address());
            guest.netns().ip("link del eth0")?;
            guest.netns().ip(&format!(
                "link add eth0 up type veth peer name {tap} netns {own}"
            ))?;
            guest
                .netns()
                .ip(&format!("address add {address}/24 dev eth0"))?;
            hypervisor.ip(&format!("link set {tap} master vmbr1 up"))?;
        }
        cluster(&mut hosts, &[TRUST])?;
        wait_all_on(&hosts[1..], "fastpath")?;
        let guests = attach_each(fabric, &hosts[1..])?;
        carry(&guests[0], &guests[1], &pattern(100_000))?;
        wait_all_on(&hosts[1..], "fastpath")
    })
}

#[test]
fn the_interface_is_named_on_which_the_vxlan_of_a_peer_is_dropped() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        cluster(&mut hosts, &[TRUST])?;
        wait_all_on(&hosts, "fastpath")?;

        // A second NIC on the same switch has answered the peer's ARP request.
        let switch = fabric.netns().name();
        let mac = "02:00:00:00:00:99";
        hosts[0].netns().ip(&format!(
            "link add eth7 address {mac} up type veth peer name second netns {switch}"
        ))?;
        fabric.netns().ip("link set second master seg0 up")?;
        shell(
            &hosts[0],
            "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth7.rp_filter=0",
        )?;
        let address = hosts[0].address();
        hosts[1].netns().ip(&format!(
            "neighbour replace {address} lladdr {mac} dev eth0"
        ))?;

        let problem = wait_problem(&hosts[0], Code::FramesForbidden)?;
        ensure!(problem.subject == "eth7", "{problem:?}");
        deadline::until_true("the drops have their own reason", LIMIT, || {
            Ok(hosts[0].expect(&["status"])?.contains("untrusted-arrival"))
        })?;
        wait_all_on(&hosts, "sleeve")
    })
}

/// The guest sends with the address of a peer, which the host's other rules let pass.
#[test]
fn vxlan_is_not_routed_from_an_interface_without_a_trusted_address() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        cluster(&mut hosts, &[TRUST])?;
        wait_all_on(&hosts, "fastpath")?;
        let guest = fabric.container("guest")?;
        let (forged, victim) = (hosts[1].address(), hosts[2].address());
        let script = format!(
            "ip link add tap0 up type veth peer name eth0 netns {guest}
            ip address add 172.17.0.1/24 dev tap0
            sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0
            sysctl -w net.ipv4.conf.tap0.rp_filter=0
            ip -n {guest} link set eth0 up
            ip -n {guest} address add 172.17.0.2/24 dev eth0
            ip -n {guest} address add {forged} dev eth0
            ip -n {guest} route add default via 172.17.0.1",
            guest = guest.netns().name()
        );
        shell(&hosts[0], &script)?;
        let socket = guest.netns().run(|| Ok(UdpSocket::bind((forged, 600))?))?;
        let receiver = hosts[2]
            .netns()
            .run(|| Ok(UdpSocket::bind((victim, 7000))?))?;
        receiver.set_read_timeout(Some(Duration::from_millis(200)))?;
        deadline::until_true("only the VXLAN is dropped", LIMIT, || {
            for port in [6784, 7000] {
                socket.send_to(&[8, 0, 0, 0, 0, 0, 1, 0], (victim, port))?;
            }
            let is_dropped = hosts[0].status()?["drops"]["forwarded-vxlan"].is_number();
            Ok(receiver.recv(&mut [0; 8]).is_ok() && is_dropped)
        })
        .map(drop)
    })
}
