//! The boundary between a container and its own host.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::frames::{datagram, mac_of, send_frame};
use weft_tests::policies::file::apply;
use weft_tests::traffic::{bind_udp, reaches, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, host, scenario};

use super::inbound::both;
use super::other_interfaces::{BRIDGE, connect};
use super::policy_gaps::{JAIL, hears, shell, udp};

const LIMIT: Duration = Duration::from_secs(20);
/// How long we listen for what must not arrive.
const SILENCE: Duration = Duration::from_millis(200);

/// Returns a dual-stack host, its bridge address, and its container `web`.
fn launch(fabric: &Fabric) -> Result<(Host, Ipv4Addr, Container)> {
    let mut host = fabric.host("host1")?;
    host::mesh(
        std::slice::from_mut(&mut host),
        &["--ipv6-prefix", "fd00:32::/96"],
    )?;
    let gateway = host
        .expect(&["expose"])?
        .split('/')
        .next()
        .context("no address")?
        .parse()?;
    let mut web = fabric.container("web")?;
    host.attach_with(&mut web, &["--name", "web"])?;
    Ok((host, gateway, web))
}

#[test]
fn egress_rules_apply_to_the_own_host_which_still_reaches_the_container() -> Result<()> {
    scenario(|fabric| {
        let (host, gateway, web) = launch(fabric)?;
        let test = |from: &str, to: &str, port| {
            anyhow::Ok(host.weft(&["policy", "test", from, to, port])?.code)
        };
        let addresses: Vec<IpAddr> = both(gateway)
            .into_iter()
            .chain([host.address().into()])
            .collect();
        for address in &addresses {
            wait_reaches(web.netns(), *address, LIMIT)?;
        }
        let listener = host.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
        let mut client = web.netns().run(|| Ok(TcpStream::connect((gateway, 80))?))?;
        let (mut server, _) = listener.accept()?;

        apply(fabric, &host, JAIL)?;
        for address in &addresses {
            ensure!(!reaches(web.netns(), *address)?, "web reaches {address}");
            ensure!(test("web", &address.to_string(), "icmp")? == 1);
            ensure!(test(&address.to_string(), "web", "icmp")? == 0);
        }
        for address in both(web.address()) {
            wait_reaches(host.netns(), address, LIMIT)?;
        }
        let is_listed = || {
            Ok(host
                .expect(&["policy", "drops"])?
                .contains(&host.address().to_string()))
        };
        deadline::until_true("the drop is listed", LIMIT, is_listed)?;
        let name_server = SocketAddr::from((weft_api::DNS_ADDRESS, 53));
        web.netns()
            .run(|| Ok(TcpStream::connect_timeout(&name_server, LIMIT)?))?;
        ensure!(test("web", &name_server.ip().to_string(), "53")? == 0);

        // Conntrack now takes the host for the client.
        shell(&host, "conntrack -F")?;
        server.write_all(b"?")?;
        client.write_all(b"!")?;
        server.set_read_timeout(Some(SILENCE))?;
        ensure!(
            server.read(&mut [0]).is_err(),
            "an older connection survives"
        );
        Ok(())
    })
}

#[test]
fn the_rule_of_the_guide_opens_a_node_local_resolver() -> Result<()> {
    scenario(|fabric| {
        let (host, _, web) = launch(fabric)?;
        let untracked =
            "table ip cache { chain raw { type filter hook prerouting priority raw; notrack; }; }";
        shell(
            &host,
            &format!("ip address add 169.254.20.10/32 dev lo; nft '{untracked}'"),
        )?;
        let resolver = host.netns().run(|| bind_udp([169, 254, 20, 10], 53))?;
        resolver.set_read_timeout(Some(SILENCE))?;
        let client = udp(&web, 0)?;
        let arrives = || {
            anyhow::Ok(
                client
                    .send_to(b"?", "169.254.20.10:53")
                    .map(|_| hears(&resolver))?,
            )
        };
        apply(fabric, &host, JAIL)?;
        ensure!(!arrives()?, "an untracked packet passes");
        let mut guide = include_str!("../../../docs/network-policy.md").lines();
        let rule = guide
            .find(|line| line.contains("169.254.20.10/32"))
            .context("the guide has no rule")?;
        apply(
            fabric,
            &host,
            &JAIL.replace("Egress]", &format!("Egress], {rule}")),
        )?;
        deadline::until_true("the query arrives", LIMIT, arrives).map(drop)
    })
}

#[test]
fn no_frame_reaches_the_host_on_a_veth() -> Result<()> {
    scenario(|fabric| {
        let (mut host, _, web) = launch(fabric)?;
        shell(&host, BRIDGE)?;
        let second = connect(&host, &web, 18, 2)?;
        let is_found = || Ok(host.netns().filters()?.contains("end18-2"));
        deadline::until_true("the router has found the second interface", LIMIT, is_found)?;
        shell(&host, "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")?;
        let server = host.netns().run(|| bind_udp([0, 0, 0, 0], 9))?;
        server.set_read_timeout(Some(SILENCE))?;
        let interfaces = [("eth0", web.address()), ("eth1", second)];
        let arrives = |(interface, source), groups: &[u8]| {
            let mac = mac_of(web.netns(), interface)?;
            let [from, to] =
                [source, Ipv4Addr::BROADCAST].map(|address| SocketAddrV4::new(address, 9));
            for group in groups {
                send_frame(
                    web.netns(),
                    interface,
                    &datagram([1, 0x80, 0xc2, 0, 0, *group], mac, from, to, b"?"),
                )?;
            }
            anyhow::Ok(hears(&server))
        };
        for interface in interfaces {
            ensure!(
                !arrives(interface, &Vec::from_iter(1..16))?,
                "from {interface:?}"
            );
        }
        host.kill()?;
        shell(&host, "nft flush ruleset")?;
        for interface in interfaces {
            deadline::until_true("a frame arrives without the rules", LIMIT, || {
                arrives(interface, &[3])
            })?;
        }
        Ok(())
    })
}
