//! Who reaches a private network: Weft's own commands do, and the machines of a subnet do not.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_api::{Client, Registration, Request};
use weft_tests::host::{attach_each, settle};
use weft_tests::traffic::{Echo, reaches, wait_reaches};
use weft_tests::{Host, deadline, scenario};

use super::{SOON, machine, wait_routes};

/// Puts a host's only container on a private network, as a runtime would.
fn make_private(host: &Host) -> Result<()> {
    let status = host.status()?;
    let id = status["attachments"][0]["id"].as_str().context("no id")?;
    let registration = Registration {
        network: Some("back".to_owned()),
        is_private: true,
        ..Registration::default()
    };
    let id = id.to_owned();
    Client::new(host.socket()).call(&Request::Register { id, registration })?;
    Ok(())
}

/// ```text
///   machine ── segment 1 ── host1 ── segment 0 ── host2
/// ```
#[test]
fn a_private_network_admits_ping_and_doctor_but_no_machine_of_a_routed_subnet() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let first = hosts[0].address().to_string();
        hosts[0].launch(&["--routed-subnets", "10.99.1.0/24", &first])?;
        hosts[1].launch(&[&first])?;
        settle(&mut hosts)?;
        wait_routes(&hosts[1], &["10.99.1.0/24"])?;
        let containers = attach_each(fabric, &hosts)?;
        let machine = machine(fabric, 1, hosts[0].addresses()[1])?;
        let all = containers.iter().chain([&machine]);
        let _servers = all
            .map(|one| Echo::start(one.netns()))
            .collect::<Result<Vec<_>>>()?;

        for (host, container) in hosts.iter().zip(&containers) {
            let address = container.address();
            wait_reaches(machine.netns(), address, SOON)?;
            make_private(host)?;
            let is_closed = || Ok(!reaches(machine.netns(), address)?);
            deadline::until_true("the machine is refused", SOON, is_closed)?;
            wait_reaches(container.netns(), machine.address(), SOON)?;
            deadline::throughout("it stays so", Duration::from_secs(1), is_closed)?;
            let [from, to] = [machine.address(), address].map(|one| one.to_string());
            let tested = host.weft(&["policy", "test", &from, &to, "80"])?;
            ensure!(tested.stdout.contains("network back"), "{tested:?}");
            for host in &hosts {
                let pings = || Ok(host.weft(&["ping", "-c", "1", &to])?.code == 0);
                deadline::until_true("weft ping gets a reply", SOON, pings)?;
            }
        }
        wait_reaches(containers[0].netns(), containers[1].address(), SOON)?;
        deadline::until_true("weft doctor tests the peer", SOON, || {
            let doctor = hosts[0].weft(&["doctor"])?.stdout;
            ensure!(doctor.contains("on host2, and TCP passes"), "{doctor}");
            Ok(true)
        })
        .map(drop)
    })
}
