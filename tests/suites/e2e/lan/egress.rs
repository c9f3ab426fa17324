//! `weft egress`: traffic from containers on any host is source-translated to one VIP in the LAN.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weft_tests::problems::{Code, follow_remedy};
use weft_tests::{Fabric, deadline, ensure_in_time, scenario};

use super::visits::{Greeter, PORT, Visitor, ask, visit, wait_greeting};
use super::{SECOND, SOON, Site, VIP, VIP6, WITH_IPV6};

/// Three hosts whose `web` containers use the VIP for egress, and an external server.
fn with_egress(
    fabric: &Fabric,
    secret: Option<&str>,
    flags: &[&'static str],
) -> Result<(Site, Greeter, SocketAddr)> {
    let mut site = Site::new(fabric, 3, secret, flags)?;
    site.attach_everywhere(fabric, "web")?;
    let (greeter, server) = (
        Greeter::start(site.outside.netns(), "outside")?,
        SocketAddr::from((site.outside.address(), PORT)),
    );
    let said = site.hosts[0].expect(&["egress", "web", &VIP.to_string()])?;
    ensure!(
        said.starts_with("web uses egress IP 10.99.1.50, VIP owned by host"),
        "{said}"
    );
    for (web, _) in &site.containers {
        wait_greeting(web.netns(), server, |said| said.client == VIP)?;
    }
    Ok((site, greeter, server))
}

#[test]
fn the_containers_of_a_name_use_the_egress_vip_and_others_their_host_address() -> Result<()> {
    for secret in [None, Some("words")] {
        scenario(|fabric| {
            let (mut site, _greeter, server) = with_egress(fabric, secret, &WITH_IPV6)?;
            let (owner, vip6) = (site.first_owner()?, VIP6.parse::<IpAddr>()?);
            let elsewhere = (owner + 1) % 3;
            site.hosts[1].expect(&["egress", "web", VIP6])?;
            for (web, _) in &site.containers {
                wait_greeting(
                    web.netns(),
                    ("2001:db8:1::4".parse::<IpAddr>()?, PORT),
                    |said| said.client == vip6,
                )?;
                ensure!(ask(web.netns(), 5000, server)??.client == VIP);
            }
            let (late, other) = (
                site.attach(fabric, elsewhere, "web")?,
                site.attach(fabric, elsewhere, "other")?,
            );
            let first = wait_greeting(site.container(late).netns(), server, |_| true)?;
            ensure!(
                first.client == VIP,
                "a new container has appeared as {}",
                first.client
            );
            let own = IpAddr::from(site.hosts[elsewhere].addresses()[1]);
            ensure!(visit(site.container(other).netns(), server)??.client == own);
            ensure!(
                visit(site.hosts[owner].netns(), server)??.client
                    == site.hosts[owner].addresses()[1]
            );
            let inside = wait_greeting(
                site.container(late).netns(),
                (site.container(owner).address(), PORT),
                |_| true,
            )?;
            ensure!(inside.client == site.container(late).address());

            let listed: Value =
                serde_json::from_str(&site.hosts[2].expect(&["egress", "-o", "json"])?)?;
            ensure!(
                listed["egress"][0]
                    == json!({
                        "name": "web",
                        "address": VIP,
                        "host": site.hosts[owner].name(),
                        "peer": site.hosts[owner].peer_name()?,
                    }),
                "{listed:#}"
            );
            ensure!(
                site.hosts[elsewhere]
                    .expect(&["hide"])?
                    .contains("keep their external access")
            );
            site.hosts[2].expect(&["egress", "--remove", "web"])?;
            let is_own = || {
                Ok(ask(site.container(elsewhere).netns(), 5000, server)?
                    .is_ok_and(|said| said.client == own))
            };
            deadline::until_true("the same socket appears as its host", SOON, is_own)?;
            for host in &site.hosts {
                let left = || {
                    Ok(host.netns().ip("rule")?
                        + &host.netns().ip("-6 rule")?
                        + &host.netns().filters()?)
                };
                deadline::until_true("nothing is left", SOON, || {
                    left().map(|left: String| !left.contains("fwmark") && !left.contains("egress"))
                })?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Egress works again within two seconds after the VIP's owner loses power, and never uses another
/// source address.
pub(crate) fn power_loss(fabric: &Fabric, secret: Option<&str>) -> Result<()> {
    let (mut site, _greeter, server) = with_egress(fabric, secret, &[])?;
    let dead = site.first_owner()?;
    let visitors =
        [1, 2].map(|offset| Visitor::start(site.container((dead + offset) % 3).netns(), server));
    deadline::pause(SECOND / 2);
    site.power_off(fabric, dead)?;
    deadline::pause(5 * SECOND / 2);
    let end = deadline::now();
    for visitor in visitors {
        let visits = visitor.finish()?;
        let silence = visits.longest_silence(end);
        println!("secret {secret:?}: no egress for {silence:?}");
        ensure!(
            visits.answers().all(|(_, said)| said.client == VIP),
            "{silence:?}"
        );
        ensure_in_time!(silence < 2 * SECOND, "{silence:?}");
    }
    let next = site.owner(SECOND)?;
    fabric.heal()?;
    site.launch_again(dead)?;
    ensure!(wait_greeting(site.container(dead).netns(), server, |_| true)?.client == VIP);
    site.stays_on(next, SECOND)
}

#[test]
fn egress_survives_the_router_of_its_owner_and_a_lan_partition() -> Result<()> {
    scenario(|fabric| {
        let (mut site, _greeter, server) = with_egress(fabric, None, &[])?;
        let owner = site.first_owner()?;
        site.hosts[owner].kill()?;
        site.stays_on(owner, 2 * SECOND)?;
        for (web, _) in &site.containers {
            ensure!(visit(web.netns(), server)??.client == VIP);
        }
        site.launch_again(owner)?;
        fabric.set_port(&site.hosts[owner], 1, "down")?;
        for (web, _) in &site.containers {
            ensure!(wait_greeting(web.netns(), server, |_| true)?.client == VIP);
        }
        site.wait_owner(|next| next != owner).map(drop)
    })
}

#[test]
fn a_router_that_cannot_enter_a_container_says_how_to_give_it_a_route() -> Result<()> {
    scenario(|fabric| {
        let mut site = Site::new(fabric, 1, None, &[])?;
        site.hosts[0].terminate()?;
        site.hosts[0].set_under(&["setpriv", "--bounding-set", "-sys_admin"]);
        site.hosts[0].launch(&[])?;
        site.hosts[0].wait_ready()?;
        let web = site.attach(fabric, 0, "web")?;
        let _greeter = Greeter::start(site.outside.netns(), "outside")?;
        site.hosts[0].expect(&["egress", "web", &VIP.to_string()])?;
        follow_remedy(&site.hosts[0], Code::EgressWithoutRoute)?;
        let server = SocketAddr::from((site.outside.address(), PORT));
        wait_greeting(site.container(web).netns(), server, |said| {
            said.client == VIP
        })
        .map(drop)
    })
}
