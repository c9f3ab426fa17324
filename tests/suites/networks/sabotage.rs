//! Breaks each law on purpose, to show that the check notices.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::flows::PORTS;
use crate::lab::Lab;
use crate::laws::{Laws, Symptom};
use crate::scenario::{Scenario, Step};

/// `web` is closed, and `db` is open. Host 2 announces its back LAN.
const NETWORK: &str = "
settings: {salt: 1, datapath: Sleeve, secret: true, ipv6: false}
steps:
- {Join: {id: 1, site: East, second_nic: false, exposed: true, forwards: false, docker: false}}
- {Join: {id: 2, site: West, second_nic: true, exposed: true, forwards: false, docker: false}}
- {Announce: {host: 2, masquerade: true}}
- {Attach: {id: 3, host: 1, runtime: Attach, service: [Web, Default], published: false}}
- {Attach: {id: 4, host: 2, runtime: Attach, service: [Db, Default], published: false}}
- {Apply: {id: 5, namespace: Default, selects: Web, ingress: [], egress: []}}
";

fn expect(symptoms: &[Symptom], sabotage: impl FnOnce(&Lab<'_>) -> Result<()>) -> Result<()> {
    expect_after(NETWORK, symptoms, sabotage)
}

fn expect_after(
    network: &str,
    symptoms: &[Symptom],
    sabotage: impl FnOnce(&Lab<'_>) -> Result<()>,
) -> Result<()> {
    let scenario = Scenario::parse(network)?;
    weft_tests::sys::raise_descriptor_limit();
    weft_tests::scenario(|fabric| {
        let mut lab = Lab::new(fabric, scenario.settings)?;
        let mut laws = Laws::new(fabric, Duration::from_secs(10))?;
        scenario
            .steps
            .iter()
            .try_for_each(|step| laws.take(&mut lab, step))?;
        sabotage(&lab)?;
        laws.take(&mut lab, &Step::Check)?;
        for symptom in symptoms {
            ensure!(
                laws.violations.keys().any(|(found, _)| found == symptom),
                "unnoticed: {symptom}"
            );
        }
        Ok(())
    })
}

#[test]
fn a_lost_policy_breaks_laws_1_2_and_4() -> Result<()> {
    expect(
        &[Symptom::WrongVerdict, Symptom::Escaped, Symptom::Opened],
        |lab| lab.administer("policy remove --all"),
    )
}

#[test]
fn a_rule_before_the_guard_breaks_laws_3_and_4() -> Result<()> {
    expect(&[Symptom::Unencrypted, Symptom::Broken], |lab| {
        lab.nodes[&1].shell("ip rule add priority 1 iif lo lookup main")
    })
}

/// The SYN is sent between two checks, from a port that no attempt has.
#[test]
fn one_stray_syn_breaks_law_3_and_a_rule_that_needs_an_interface_law_5() -> Result<()> {
    let mut lines = Vec::from_iter(NETWORK.lines().filter(|line| !line.contains("Apply")));
    lines.push("- Check");
    let symptoms = [Symptom::Unencrypted, Symptom::Unloadable];
    expect_after(&lines.join("\n"), &symptoms, |lab| {
        let node = &lab.nodes[&1];
        let to = SocketAddr::from(([10, 32, 77, 5], PORTS[0]));
        node.shell("ip route add 10.32.77.5 $(ip route show default | grep -o 'via [^ ]*')")?;
        let connect = || Ok(TcpStream::connect_timeout(&to, Duration::from_millis(1)));
        ensure!(node.host.netns().run(connect)?.is_err(), "{to} answers");
        node.shell("ip route del 10.32.77.5")?;

        let add = "nft 'table ip other { chain c { iif weft; }; }'";
        lab.nodes.values().try_for_each(|node| node.shell(add))
    })
}
