//! Containers with a second interface, as under Docker. Policies are enforced on it or reported as
//! not enforced, and it gives no access to the mesh ports.
//!
//! ```text
//!  web 172.18.0.2 ── bridge "second" 172.18.0.1 ── host ── 172.19.0.1 ── outside 172.19.0.2
//!  neighbour 172.18.0.3 ──┘
//! ```

use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_tests::frames::{datagram, mac_of, send_frame};
use weft_tests::policies::file::apply;
use weft_tests::problems::{Code, find, wait_problem};
use weft_tests::traffic::{reaches, wait_reaches};
use weft_tests::{Container, Host, deadline, scenario};

use super::policy_gaps::{JAIL, hears, shell, udp};
use super::policy_limits::launch;

const LIMIT: Duration = Duration::from_secs(10);
pub(super) const BRIDGE: &str = "ip link add second up type bridge; ip address add 172.18.0.1/16 \
                                 dev second; echo 1 > /proc/sys/net/ipv4/ip_forward";

/// Gives a container the interface `eth1` with the address 172.NETWORK.0.LAST. Network 18 is the
/// bridge, others are routed.
pub(super) fn connect(
    host: &Host,
    container: &Container,
    network: u8,
    last: u8,
) -> Result<Ipv4Addr> {
    let (end, inside) = (format!("end{network}-{last}"), container.netns());
    host.netns().ip(&format!(
        "link add {end} up type veth peer name eth1 netns {}",
        inside.name()
    ))?;
    host.netns().ip(&match network {
        18 => format!("link set {end} master second"),
        _ => format!("address add 172.{network}.0.1/16 dev {end}"),
    })?;
    inside.ip(&format!("address add 172.{network}.0.{last}/16 dev eth1"))?;
    inside.ip("link set eth1 up")?;
    inside.ip(&format!("route replace default via 172.{network}.0.1"))?;
    Ok(Ipv4Addr::new(172, network, 0, last))
}

#[test]
fn a_policy_holds_on_another_bridge_of_the_host() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, _front, _other] = launch(fabric, &mut host)?;
        let [neighbour, outside] = [fabric.container("neighbour")?, fabric.container("outside")?];
        shell(&host, BRIDGE)?;
        let (own, near, far) = (
            connect(&host, &web, 18, 2)?,
            connect(&host, &neighbour, 18, 3)?,
            connect(&host, &outside, 19, 2)?,
        );
        let ways = [
            (&web, far),
            (&web, near),
            (&outside, own),
            (&neighbour, own),
        ];
        let server = udp(&outside, 9000)?;
        let (to, from) = (
            mac_of(host.netns(), "second")?,
            mac_of(web.netns(), "eth1")?,
        );
        let forged = datagram(
            to,
            from,
            "172.18.0.99:9000".parse()?,
            "172.19.0.2:9000".parse()?,
            b"?",
        );
        let forges = || send_frame(web.netns(), "eth1", &forged).map(|()| hears(&server));
        for (from, to) in ways {
            wait_reaches(from.netns(), to, LIMIT)?;
        }
        ensure!(forges()?);

        ensure!(!apply(fabric, &host, JAIL)?.contains("are not enforced"));
        for (from, to) in ways {
            ensure!(!reaches(from.netns(), to)?, "{} reaches {to}", from.name());
        }
        ensure!(!forges()?, "a spoofed address bypasses the policy");
        wait_reaches(neighbour.netns(), far, LIMIT)?;

        // An interface that comes after the policy.
        web.netns().ip("link del eth1")?;
        apply(
            fabric,
            &host,
            &JAIL.replace(
                "Egress]",
                "Egress], egress: [{to: [{ipBlock: {cidr: 172.19.0.0/16}}]}]",
            ),
        )?;
        connect(&host, &web, 18, 4)?;
        let holds = || Ok(!reaches(web.netns(), near)? && reaches(web.netns(), far)?);
        deadline::until_true("only the external host is reached", LIMIT, holds)?;
        host.kill()?;
        host.launch(&[])?;
        host.wait_ready()?;
        ensure!(holds()?, "after a restart");
        Ok(())
    })
}

#[test]
fn a_container_is_the_same_client_of_a_vip_on_its_second_interface() -> Result<()> {
    const VIP: &str = "10.99.0.50";
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let lan = fabric.host("lan")?;
        let [web, front, other] = launch(fabric, &mut host)?;
        host.expect(&["publish", &format!("{VIP}:90/udp"), "web:9000"])?;
        host.expect(&["expose"])?;
        shell(&host, BRIDGE)?;
        let alias = connect(&host, &front, 18, 2)?;
        connect(&host, &other, 18, 3)?;
        let server = udp(&web, 9000)?;
        let arrives = |client: &Container| {
            while hears(&server) {}
            udp(client, 0)?.send_to(b"?", (VIP, 90))?;
            anyhow::Ok(hears(&server))
        };
        let test = |from, port| anyhow::Ok(host.weft(&["policy", "test", from, VIP, port])?.code);
        for peer in [
            format!(
                "ipBlock: {{cidr: 0.0.0.0/0, except: [{}/32]}}",
                other.address()
            ),
            format!("ipBlock: {{cidr: {}/32}}", front.address()),
            "podSelector: {matchLabels: {name: front}}".to_owned(),
        ] {
            let rule = format!("{{from: [{{{peer}}}], ports: [{{port: 9000, protocol: UDP}}]}}");
            apply(
                fabric,
                &host,
                &JAIL.replace("Egress]", &format!("Egress], ingress: [{rule}]")),
            )?;
            deadline::until_true(&peer, LIMIT, || Ok(arrives(&front)? && !arrives(&other)?))?;
            ensure!(
                [
                    test("front", "90/udp")?,
                    test("other", "90/udp")?,
                    test("front", "9000/udp")?
                ] == [0, 1, 1]
            );
        }
        let is_listed = || Ok(host.expect(&["policy", "drops"])?.contains("other"));
        deadline::until_true("the drop names the container", LIMIT, is_listed)?;

        shell(&host, "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")?;
        let [to, from] = [mac_of(host.netns(), "eth0")?, mac_of(lan.netns(), "eth0")?];
        let forged = datagram(
            to,
            from,
            format!("{alias}:9").parse()?,
            format!("{VIP}:90").parse()?,
            b"?",
        );
        send_frame(lan.netns(), "eth0", &forged)?;
        ensure!(!hears(&server), "the LAN passes for front");
        Ok(())
    })
}

#[test]
fn where_a_policy_does_not_hold_apply_test_and_doctor_say_so() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, _front, _other] = launch(fabric, &mut host)?;
        let all_say = |words: &str| {
            let applied = apply(fabric, &host, JAIL)?;
            let tested = host
                .weft(&["policy", "test", "web", "192.0.2.1", "80"])?
                .stdout;
            for said in [
                applied,
                tested,
                wait_problem(&host, Code::PolicyBypassed)?.message,
            ] {
                ensure!(
                    said.contains("policies are not enforced for web") && said.contains(words),
                    "{said}"
                );
            }
            web.netns().ip("link del eth1")?;
            apply(fabric, &host, "")
        };
        connect(&host, &web, 19, 2)?;
        all_say("end19-2")?;
        web.netns().ip(&format!(
            "link add eth1 type veth peer name past netns {}",
            fabric.netns().name()
        ))?;
        web.netns().ip("address add 172.20.0.2/16 dev eth1")?;
        all_say("172.20.0.2")?;
        shell(
            &host,
            &format!("{BRIDGE}; echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables"),
        )?;
        connect(&host, &web, 18, 2)?;
        all_say("bridge-nf-call-iptables").map(drop)
    })
}

#[test]
fn a_second_weft_interface_that_no_policy_selects_is_reported() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [mut web, _front, _other] = launch(fabric, &mut host)?;
        apply(fabric, &host, JAIL)?;
        for (name, is_reported) in [("back-door", true), ("web", false)] {
            host.attach_with(
                &mut web,
                &["--ifname", "eth1", "--no-default-route", "--name", name],
            )?;
            let is_right = || Ok(find(&host, Code::PolicyBypassed)?.is_some() == is_reported);
            deadline::until_true(&format!("doctor is right about {name}"), LIMIT, is_right)?;
        }
        Ok(())
    })
}

#[test]
fn no_other_interface_gives_a_container_access_to_the_mesh() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [bridged, routed, hiding] = launch(fabric, &mut host)?;
        let peer = fabric.container("peer")?;
        shell(&host, BRIDGE)?;
        for (container, network, last) in [
            (&bridged, 18, 2),
            (&routed, 19, 2),
            (&peer, 18, 3),
            (&hiding, 18, 4),
        ] {
            connect(&host, container, network, last)?;
        }
        hiding.netns().ip("link del eth0")?;
        let mesh = (host.address(), 6783).into();
        let connects = |from: &Container| {
            from.netns()
                .run(|| Ok(TcpStream::connect_timeout(&mesh, LIMIT / 20).is_ok()))
        };
        for container in [&bridged, &routed, &hiding] {
            wait_reaches(container.netns(), host.address(), LIMIT)?;
            deadline::until_true("the port is closed", LIMIT, || Ok(!connects(container)?))?;
        }
        deadline::until_true("a peer on the same bridge connects", LIMIT, || {
            connects(&peer)
        })
        .map(drop)
    })
}

#[test]
fn another_interface_gives_no_access_to_a_loopback_address() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        let [web, _front, _other] = launch(fabric, &mut host)?;
        let stranger = fabric.container("stranger")?;
        shell(
            &host,
            &format!("{BRIDGE}; echo 1 > /proc/sys/net/ipv4/conf/all/route_localnet"),
        )?;
        connect(&host, &web, 18, 2)?;
        connect(&host, &stranger, 18, 3)?;
        let service = host
            .netns()
            .run(|| Ok(std::net::UdpSocket::bind("127.0.0.1:9000")?))?;
        service.set_read_timeout(Some(Duration::from_millis(300)))?;
        let arrives = |sender: &Container| -> Result<bool> {
            let (to, from) = (
                mac_of(host.netns(), "second")?,
                mac_of(sender.netns(), "eth1")?,
            );
            let frame = datagram(
                to,
                from,
                "172.18.0.9:9000".parse()?,
                "127.0.0.1:9000".parse()?,
                b"?",
            );
            send_frame(sender.netns(), "eth1", &frame)?;
            Ok(service.recv(&mut [0]).is_ok())
        };
        let only_for_strangers = || Ok(arrives(&stranger)? && !arrives(&web)?);
        deadline::until_true(
            "the path is closed to our container",
            LIMIT,
            only_for_strangers,
        )
        .map(drop)
    })
}
