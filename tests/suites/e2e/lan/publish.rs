//! `weft publish`: a VIP in the LAN that one host owns and forwards to containers.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::problems::{Code, wait_problem};
use weft_tests::{Fabric, deadline, ensure_in_time, scenario};

use super::visits::{Greeter, Greeting, Visitor, ask, visit, wait_greeting};
use super::{SECOND, SOON, Site, VIP, VIP6, WITH_IPV6};

const INGRESS: SocketAddr = SocketAddr::new(VIP, 443);
const PUBLISH: [&str; 3] = ["publish", "10.99.1.50:443", "web:8443"];

/// Hosts with a container each, behind the VIP. Also returns the VIP's owner.
fn published(fabric: &Fabric, size: usize, secret: Option<&str>) -> Result<(Site, usize)> {
    let mut site = Site::new(fabric, size, secret, &[])?;
    site.attach_everywhere(fabric, "web")?;
    site.hosts[0].expect(&PUBLISH)?;
    wait_greeting(site.outside.netns(), INGRESS, |_| true)?;
    let owner = site.first_owner()?;
    Ok((site, owner))
}

#[test]
fn all_containers_of_a_name_share_a_published_address_by_tcp_and_udp_and_both_versions()
-> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 3, Some("words"), &WITH_IPV6)?;
        let before = site
            .hosts
            .iter()
            .map(|host| host.netns().ip("-o addr show dev eth1"))
            .collect::<Result<Vec<_>>>()?;
        site.attach_everywhere(fabric, "web")?;
        let front = site.attach(fabric, 0, "front")?;
        let ports = [INGRESS, SocketAddr::new(VIP6.parse()?, 443)];
        for at in ports {
            for protocol in ["tcp", "udp"] {
                let said =
                    site.hosts[1].expect(&["publish", &format!("{at}/{protocol}"), "web:8443"])?;
                ensure!(
                    said.contains("forwards to web:8443, VIP owned by host"),
                    "{said}"
                );
            }
            wait_greeting(site.outside.netns(), at, |_| true)?;
            // The VIP already had an owner, so the second `publish` has not waited for that host.
            deadline::until_true("the owner forwards UDP too", SOON, || {
                Ok(ask(site.outside.netns(), 0, at)?.is_ok())
            })?;
            let by_tcp = (0..6)
                .map(|_| Ok(visit(site.outside.netns(), at)??.server))
                .collect::<Result<BTreeSet<_>>>()?;
            let by_udp = (0..6)
                .map(|_| Ok(ask(site.outside.netns(), 0, at)??.server))
                .collect::<Result<BTreeSet<_>>>()?;
            ensure!(
                by_tcp.len() == 3 && by_udp.len() == 3,
                "{at}: {by_tcp:?} and {by_udp:?}"
            );
            for inside in site
                .hosts
                .iter()
                .map(weft_tests::Host::netns)
                .chain([0, front].map(|one| site.container(one).netns()))
            {
                (0..3).try_for_each(|_| wait_greeting(inside, at, |_| true).map(drop))?;
            }
        }
        for (at, client) in ports.into_iter().zip([
            IpAddr::from(site.outside.address()),
            "2001:db8:1::4".parse()?,
        ]) {
            for host in &site.hosts {
                wait_greeting(site.outside.netns(), at, |said| {
                    said.server.ends_with(host.name()) && said.client == client
                })?;
            }
        }
        let owner = &site.hosts[site.owner(SOON)?];
        let listed: Value =
            serde_json::from_str(&site.hosts[2].expect(&["publish", "-o", "json"])?)?;
        let first = json!({
            "address": VIP, "port": 443, "protocol": "tcp", "to": "web:8443", "host": owner.name(),
            "peer": owner.status()?["peer"]["name"], "serving": 3, "out_of_rotation": [],
        });
        ensure!(listed["published"][0] == first, "{listed:#}");
        let status = site.hosts[0].expect(&["status"])?;
        ensure!(
            status.contains(&format!("10.99.1.50:443 → web:8443, on {}", owner.name()))
                && status.starts_with("host1 is healthy"),
            "{status}"
        );

        let _own = owner
            .netns()
            .run(|| Ok(TcpListener::bind(("0.0.0.0", 22))?))?;
        let stray = site.outside.netns().run(|| {
            Ok(std::net::TcpStream::connect_timeout(
                &(VIP, 22).into(),
                SECOND,
            ))
        })?;
        ensure!(
            stray.is_err(),
            "a program of the host is reached at the published address"
        );

        for at in ports
            .iter()
            .flat_map(|at| [at.to_string(), format!("{at}/udp")])
        {
            site.hosts[2].expect(&["publish", "--remove", &at])?;
        }
        for (host, before) in site.hosts.iter().zip(before) {
            let count = |text: &str| text.matches("global").count();
            let is_clean = || {
                Ok(
                    count(&host.netns().ip("-o addr show dev eth1")?) == count(&before)
                        && !host.netns().filters()?.contains("published"),
                )
            };
            deadline::until_true("nothing is left", SOON, is_clean)?;
        }
        Ok(())
    })
}

/// A client gets replies again within a second after the VIP's owner loses power.
pub(crate) fn power_loss(fabric: &Fabric, size: usize, secret: Option<&str>) -> Result<()> {
    let (mut site, dead) = published(fabric, size, secret)?;
    let visitor = Visitor::start(site.outside.netns(), INGRESS);
    deadline::pause(SECOND / 2);
    site.power_off(fabric, dead)?;
    deadline::pause(2 * SECOND);
    let end = deadline::now();
    let silence = visitor.finish()?.longest_silence(end);
    println!("{size} hosts, secret {secret:?}: no answer for {silence:?}");
    ensure_in_time!(silence < SECOND, "{size} hosts: no answer for {silence:?}");
    let next = site.owner(SECOND)?;
    fabric.heal()?;
    site.launch_again(dead)?;
    site.stays_on(next, 2 * SECOND)
}

#[test]
fn no_connection_is_refused_or_lost_while_the_router_of_the_owner_is_stopped() -> Result<()> {
    for secret in [None, Some("words")] {
        scenario(|fabric| {
            let (mut site, owner) = published(fabric, 3, secret)?;
            let visitor = Visitor::start(site.outside.netns(), INGRESS);
            site.hosts[owner].kill()?;
            site.stays_on(owner, 4 * SECOND)?;
            for _ in 0..6 {
                visit(site.outside.netns(), INGRESS)??;
            }
            let other = site.hosts[(owner + 1) % 3].status()?;
            ensure!(
                other["published"][0]["host"] == site.hosts[owner].name(),
                "{other:#}"
            );
            site.launch_again(owner)?;
            site.stays_on(owner, SECOND)?;
            let refused = visitor.finish()?.refused();
            ensure!(refused == 0, "{refused} connections were refused");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn a_vip_that_depends_on_its_router_moves_when_the_router_ends() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 3, Some("words"), &[])?;
        site.hosts[2].netns().ip("addr flush dev eth1")?;
        site.attach(fabric, 2, "web")?;
        site.hosts[2].expect(&PUBLISH)?;
        wait_greeting(site.outside.netns(), INGRESS, |_| true)?;
        let owner = site.first_owner()?;
        site.hosts[owner].kill()?;
        wait_greeting(site.outside.netns(), INGRESS, |_| true)?;
        // Only the first two hosts are in the LAN.
        site.wait_owner(|next| next == 1 - owner).map(drop)
    })
}

/// No partition of the LAN or the mesh leaves two owners for two seconds.
pub(crate) fn cuts(fabric: &Fabric) -> Result<()> {
    let (site, owner) = published(fabric, 3, None)?;
    let (one, other) = (&site.hosts[owner], &site.hosts[(owner + 1) % 3]);
    // First two hosts cannot reach each other in the LAN. Then the owner loses the mesh.
    [one, other]
        .iter()
        .try_for_each(|host| fabric.set_port(host, 1, "type bridge_slave isolated on"))?;
    site.stays_on(owner, 2 * SECOND)?;
    [one, other]
        .iter()
        .try_for_each(|host| fabric.set_port(host, 1, "type bridge_slave isolated off"))?;
    fabric.set_port(one, 0, "nomaster")?;
    site.stays_on(owner, 3 * SECOND)?;
    wait_greeting(site.outside.netns(), INGRESS, |_| true)?;

    // Now it has lost both, so there are two owners until its LAN link works again.
    fabric.set_port(one, 1, "nomaster")?;
    deadline::until_true("the others take the address", SOON, || {
        Ok(site.owners()?.len() == 2)
    })?;
    fabric.set_port(one, 1, "master seg1")?;
    let next = site.owner(2 * SECOND)?;
    ensure!(next != owner, "the address has moved back");
    fabric.set_port(one, 0, "master seg0")?;
    weft_tests::host::wait_all_on(&site.hosts, "fastpath")?;

    // The new owner has the mesh, but its LAN link is a black hole.
    fabric.set_port(&site.hosts[next], 1, "nomaster")?;
    deadline::until_true("the address moves", 3 * SECOND, || {
        Ok(!site.owners()?.contains(&next))
    })?;
    let last = site.owner(2 * SECOND)?;
    wait_greeting(site.outside.netns(), INGRESS, |said| {
        said.client == site.outside.address()
    })?;
    fabric.set_port(&site.hosts[next], 1, "master seg1")?;
    site.stays_on(last, 2 * SECOND)
}

#[test]
fn a_local_address_goes_to_a_host_with_a_container_and_udp_follows_it() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 3, None, &[])?;
        let said =
            site.hosts[0].expect(&["publish", "--local", "10.99.1.50:443/udp", "web:8443"])?;
        ensure!(said.contains("no container is called web yet"), "{said}");
        let first = site.first_owner()?;
        ensure!(ask(site.outside.netns(), 5000, INGRESS)?.is_err());
        for at in [(first + 1) % 3, (first + 2) % 3] {
            let web = site.attach(fabric, at, "web")?;
            let expected = Greeting {
                server: format!("web-on-{}", site.hosts[at].name()),
                client: site.outside.address().into(),
            };
            deadline::until_true("the same socket gets there", SOON, || {
                Ok(ask(site.outside.netns(), 5000, INGRESS)?.ok().as_ref() == Some(&expected))
            })?;
            site.wait_owner(|owner| owner == at)?;
            site.hosts[at].expect(&["detach", site.container(web).netns().name()])?;
        }
        Ok(())
    })
}

#[test]
fn with_local_only_the_owner_serves_and_without_it_the_owner_outlasts_its_backend() -> Result<()> {
    scenario(|fabric| {
        let (site, owner) = published(fabric, 2, None)?;
        let outside = site.outside.netns();
        let is_near = |said: &Greeting| said.server.ends_with(site.hosts[owner].name());
        let is_far = |said: &Greeting| !is_near(said) && said.client == site.outside.address();
        wait_greeting(outside, INGRESS, is_far)?;
        site.hosts[owner].expect(&[&PUBLISH[..], &["--local"]].concat())?;
        let serves = || anyhow::Ok(visit(outside, INGRESS)?.is_ok_and(|said| is_near(&said)));
        let serves_all = || (0..10).try_fold(true, |all, _| anyhow::Ok(all && serves()?));
        deadline::until_true("the owner serves ten clients in a row", SOON, serves_all)?;

        site.hosts[owner].expect(&PUBLISH)?;
        site.hosts[owner].expect(&["detach", site.container(owner).netns().name()])?;
        wait_greeting(outside, INGRESS, is_far)?;
        site.stays_on(owner, 3 * SECOND)
    })
}

#[test]
fn an_unusable_vip_is_refused_with_the_reason() -> Result<()> {
    scenario(|fabric| {
        let site = Site::new(fabric, 2, None, &[])?;
        site.hosts[0].netns().ip("addr flush dev eth1")?;
        let mac = |host: &weft_tests::Host| {
            Ok::<_, anyhow::Error>(
                host.netns()
                    .ip("-br link show dev eth1")?
                    .split_whitespace()
                    .nth(2)
                    .unwrap_or("?")
                    .to_owned(),
            )
        };
        let second = "addr add 10.99.1.60/24 dev eth1";
        site.hosts[1].netns().ip(second)?;
        for (address, reason) in [
            (site.outside.address().to_string(), mac(&site.outside)?),
            ("10.99.1.60".to_owned(), "an address of host2".to_owned()),
            (
                "10.99.1.255".to_owned(),
                "network or broadcast address".to_owned(),
            ),
            ("10.32.0.9".to_owned(), "range of containers".to_owned()),
            (
                "198.51.100.7".to_owned(),
                "has an interface in its subnet".to_owned(),
            ),
            (format!("[{VIP6}]"), "--ipv6-prefix".to_owned()),
        ] {
            let refused =
                site.hosts[0].weft(&["publish", &format!("{address}:443"), "web:8443"])?;
            ensure!(
                refused.code == 1 && refused.stderr.contains(&reason),
                "{address}: {refused:?}"
            );
        }
        let status = site.hosts[1].status()?;
        ensure!(
            status["published"] == json!([]) && status["exposed"] == json!([]),
            "{status:#}"
        );

        // A device that takes the address later keeps it, and the conflict is reported.
        site.hosts[0].expect(&PUBLISH)?;
        site.outside
            .netns()
            .ip(&format!("addr add {VIP}/24 dev eth1"))?;
        let intruder = mac(&site.outside)?;
        ensure!(
            wait_problem(&site.hosts[0], Code::VipInUse)?
                .message
                .contains(&intruder)
        );
        deadline::until_true("no host has the address", SOON, || {
            Ok(site.owners()?.is_empty())
        })
        .map(drop)
    })
}

#[test]
fn a_published_port_does_not_open_an_isolated_container_to_processes_on_other_hosts() -> Result<()>
{
    scenario(|fabric| {
        let (site, owner) = published(fabric, 2, None)?;
        let (other, web) = (
            &site.hosts[1 - owner],
            (site.container(owner).address(), 8443),
        );
        wait_greeting(other.netns(), web, |_| true)?;
        apply(
            fabric,
            &site.hosts[0],
            &WEB.replace("port: 80", "port: 8443"),
        )?;
        let is_refused = || Ok(visit(other.netns(), web)?.is_err());
        deadline::until_true(
            "a host that could hold the address is refused",
            SOON,
            is_refused,
        )?;
        wait_greeting(site.hosts[owner].netns(), web, |_| true)?;

        let (mut two, flags) = (
            fabric.container("two")?,
            [
                "--name",
                "web",
                "--address",
                "10.32.9.1/12",
                "--address",
                "10.32.9.2/12",
            ],
        );
        let _greeter = Greeter::start(two.netns(), "two")?;
        site.hosts[owner].attach_with(&mut two, &flags)?;
        let second: SocketAddr = "10.32.9.2:8443".parse()?;
        wait_greeting(site.hosts[owner].netns(), second, |_| true)?;
        ensure!(
            visit(other.netns(), second)?.is_err(),
            "the second address of a container is open"
        );

        // Without a link to the LAN, the other host no longer evaluates policies for external
        // clients.
        fabric.set_port(other, 1, "down")?;
        deadline::pause(2 * SECOND);
        deadline::until_true(
            "a host that cannot hold the address is refused",
            SOON,
            is_refused,
        )
        .map(drop)
    })
}

#[test]
fn a_vip_whose_only_backend_is_on_a_dead_host_is_a_problem() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 2, Some("words"), &[])?;
        site.attach(fabric, 1, "web")?;
        site.hosts[0].expect(&PUBLISH)?;
        site.hosts[1].kill()?;
        ensure!(
            wait_problem(&site.hosts[0], Code::VipWithoutBackend)?
                .message
                .contains("host2")
        );
        Ok(())
    })
}
