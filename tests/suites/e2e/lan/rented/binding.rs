//! A published port and an egress belong to a peer, and not to a nickname.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Result, ensure};
use weft_tests::problems::{Code, wait_problem};
use weft_tests::{Container, Fabric, Host, scenario};

use super::{Company, PUBLIC, VISITOR, socket};
use crate::lan::visits::{PORT, visit, wait_greeting};
use crate::lan::{SOON, WITH_IPV6};

/// Starts a further server that is called `vps`, at this public address.
fn rent(fabric: &Fabric, company: &Company, name: &str, public: &str) -> Result<Host> {
    let machine = fabric.host_on(name, &[0, 1])?;
    machine.netns().ip("-4 addr flush dev eth1")?;
    machine
        .netns()
        .ip(&format!("addr add {public}/24 dev eth1"))?;
    machine
        .netns()
        .ip(&format!("route add default via {}", VISITOR[0]))?;
    let mut server = machine.again("vps")?;
    launch(&mut server, company)?;
    Ok(server)
}

fn launch(server: &mut Host, company: &Company) -> Result<()> {
    let office = company.hosts[1].address().to_string();
    server.launch(&[WITH_IPV6[0], WITH_IPV6[1], &office])?;
    server.wait_ready()?;
    let name = server.peer_name()?;
    let is_known = |status: &serde_json::Value| {
        let mut peers = status["peers"].as_array().into_iter().flatten();
        peers.any(|peer| peer["name"] == name && peer["reachable"] == true)
    };
    company.hosts[1]
        .wait_status("the server is known", SOON, is_known)
        .map(drop)
}

/// Checks that port 443 is open only at `entrance`, and that `web` leaves by `exit`.
fn check(company: &Company, web: &Container, entrance: &str, exit: &str) -> Result<()> {
    let visitor = company.internet.netns();
    wait_greeting(visitor, socket(entrance, 443)?, |said| said.server == "web")?;
    wait_greeting(web.netns(), socket(VISITOR[0], PORT)?, |said| {
        said.client.to_string() == exit
    })?;
    for other in SERVERS.into_iter().filter(|other| *other != entrance) {
        let is_closed = || Ok(visit(visitor, socket(other, 443)?)?.is_err());
        weft_tests::deadline::until_true(&format!("{other} is closed"), SOON, is_closed)?;
    }
    Ok(())
}

const SERVERS: [&str; 3] = [PUBLIC[0], "203.0.113.20", "203.0.113.30"];

#[test]
fn entries_move_only_when_an_admin_removes_their_peer_or_publishes_again() -> Result<()> {
    scenario(|fabric| {
        let [first, second, third] = SERVERS;
        let mut company = Company::new(fabric, None)?;
        let (web, _greeter) = company.start_web(fabric, 2, "web")?;
        company.weft("publish vps:443 web.:8443")?;
        company.weft("egress web. vps")?;
        check(&company, &web, first, first)?;

        let twin = rent(fabric, &company, "twin", second)?;
        check(&company, &web, first, first)?;
        let again = company.weft("publish vps:443 web:8443 -o json")?;
        ensure!(again.contains("\"changed\": false"), "{again}");
        let unclear = company.hosts[1].weft(&["publish", "vps:444", "web:8443"])?;
        ensure!(unclear.stderr.contains("several hosts"), "{unclear:?}");

        company.weft(&format!("publish {second}:443 web:8443"))?;
        check(&company, &web, second, first)?;

        // The twin is the only `vps` that runs, and still does not get the egress.
        let old = company.hosts[0].peer_name()?;
        company.hosts[0].kill()?;
        company.hosts[0].netns().ip("link set eth0 down")?;
        company.hosts[0].netns().ip("link set eth1 down")?;
        let problem = wait_problem(&company.hosts[1], Code::VipWithoutOwner)?;
        ensure!(problem.remedy.to_string().contains(&old), "{problem:?}");
        ensure!(visit(web.netns(), socket(VISITOR[0], PORT)?)?.is_err());
        company.weft("peer remove vps")?;
        check(&company, &web, second, second)?;

        // Without a successor, the entries wait for the next `vps`, and then stay with it.
        let gone = twin.peer_name()?;
        twin.expect(&["reset", "--yes"])?;
        let removed = company.weft(&format!("peer remove --force {gone}"))?;
        ensure!(removed.contains("the next host called vps"), "{removed}");
        let _next = rent(fabric, &company, "next", third)?;
        check(&company, &web, third, third)?;
        let _late = rent(fabric, &company, "late", first)?;
        check(&company, &web, third, third)?;
        Ok(())
    })
}

#[test]
fn entries_stay_with_a_host_that_is_renamed() -> Result<()> {
    scenario(|fabric| {
        let mut company = Company::new(fabric, None)?;
        let (web, _greeter) = company.start_web(fabric, 2, "web")?;
        company.weft("publish vps:443 web:8443")?;
        company.weft("egress web vps")?;
        company.hosts[0].terminate()?;
        let mut renamed = company.hosts[0].again("mail")?;
        std::fs::rename(company.hosts[0].state_dir(), renamed.state_dir())?;
        launch(&mut renamed, &company)?;
        company.hosts[1].wait_status("mail forwards", SOON, |status| {
            status["published"][0]["host"] == "mail" && status["egress"][0]["host"] == "mail"
        })?;
        check(&company, &web, PUBLIC[0], PUBLIC[0])?;

        let twice = company.hosts[1].weft(&["publish", "mail:440-450", "web:8443"])?;
        ensure!(twice.stderr.contains("overlaps vps:443"), "{twice:?}");
        company.weft("publish vps:443 web:8443")?;
        company.weft("publish mail:25 web:8443")?;
        let visitor = company.internet.netns();
        wait_greeting(visitor, socket(PUBLIC[0], 25)?, |said| said.server == "web").map(drop)
    })
}

#[test]
fn the_routers_sending_sockets_block_no_range_and_a_later_program_is_reported() -> Result<()> {
    scenario(|fabric| {
        let company = Company::new(fabric, Some("a secret of the test"))?;
        let _web = company.start_web(fabric, 2, "web")?;
        // These are all of the kernel's ephemeral ports.
        company.weft("publish vps:32768-65535/udp web:32768")?;
        company.weft("publish vps:20-30 web:8443")?;

        let server = &company.hosts[0];
        let bind = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 25))?);
        let _program = server.netns().run(bind)?;
        let problem = wait_problem(server, Code::PortShadowed)?;
        ensure!(problem.subject == "vps:20-30", "{problem:?}");
        ensure!(problem.message.contains("port 25"), "{problem:?}");
        Ok(())
    })
}
