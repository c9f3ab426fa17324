//! Breaks each law on purpose, to show that the check notices.

use std::time::Duration;

use anyhow::{Result, ensure};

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
    let scenario = Scenario::parse(NETWORK)?;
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

#[test]
fn a_rule_that_needs_an_interface_breaks_law_5() -> Result<()> {
    let add = "nft 'table ip other { chain c { iif weft; }; }'";
    expect(&[Symptom::Unloadable], |lab| {
        lab.nodes.values().try_for_each(|node| node.shell(add))
    })
}
