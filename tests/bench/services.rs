//! Measures the applications where the flow cache has another path: behind a service's address,
//! and within one host. All hosts have rules like Docker's.

use std::net::Ipv4Addr;

use anyhow::Result;

use crate::applications::{print_rows, serve_warm, with_docker_rules};
use crate::clock::heading;
use crate::stage::{Stage, run};
use crate::system::{System, enforce};

const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);

pub(crate) fn compare(rounds: usize) -> Result<()> {
    let [cached, uncached] = [behind_dnat(true)?, behind_dnat(false)?];
    heading("fastpath through DNAT / no cache");
    print_rows([&cached, &uncached], rounds)?;
    drop((cached, uncached));

    let [weft, bridge] = [on_one_host()?, on_a_bridge()?];
    heading("one host with a policy / a bridge");
    print_rows([&weft, &bridge], rounds)
}

/// The client's host translates a service's address, as kube-proxy does.
fn behind_dnat(has_cache: bool) -> Result<Stage> {
    let mut stage = System::Fastpath.build(with_docker_rules(has_cache)?)?;
    enforce(&stage, 1)?;
    // This gives the client its default route.
    stage.hosts[0].expect(&["expose"])?;
    let server = stage.containers[1].address();
    let rule = format!("nft add rule ip docker in ip daddr {SERVICE} dnat to {server}");
    run(&stage.hosts[0], &rule, "")?;
    stage.containers[1].set_address(SERVICE);
    serve_warm(stage)
}

fn on_one_host() -> Result<Stage> {
    let mut stage = System::Fastpath.build(with_docker_rules(true)?)?;
    stage.containers[1] = stage.fabric.container("c3")?;
    stage.hosts[0].attach(&mut stage.containers[1])?;
    enforce(&stage, 1)?;
    serve_warm(stage)
}

/// Both containers are on a plain bridge, like those of Docker's own driver.
fn on_a_bridge() -> Result<Stage> {
    let mut stage = with_docker_rules(false)?;
    stage.plug_in(0, "10.77.0.1", 1500)?;
    stage.plug_in(1, "10.77.0.2", 1500)?;
    let [host, other] = [0, 1].map(|index| stage.hosts[index].netns());
    other.ip(&format!("link set dev port netns {} name far", host.name()))?;
    host.ip("link add name br0 up type bridge")?;
    host.ip("link set dev port master br0")?;
    host.ip("link set dev far master br0 up")?;
    serve_warm(stage)
}
