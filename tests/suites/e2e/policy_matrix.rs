//! The policy matrix: every way to or from an isolated container, with every kind of packet, at
//! every moment in the life of a cluster. `site` builds the cluster, `cells` lists the ways and
//! kinds, and `probe` sends the packets.
//!
//! Without policies every cell must arrive, so that no cell passes by being broken. With policies
//! no forbidden packet may arrive, apart from the two documented cases of [`Gap`].

mod cells;
mod probe;
mod site;

use anyhow::Result;
use weft_tests::{Fabric, Host, scenario};

use cells::Gap;
use probe::Expect;
use site::{HOLDER, Site};

/// Builds the cluster, and checks that all cells arrive without policies.
fn open_site<'a>(fabric: &'a Fabric, secret: Option<&str>) -> Result<Site<'a>> {
    let site = Site::new(fabric, secret)?;
    site.check("without policies", Expect::Everything, None)?;
    Ok(site)
}

#[test]
fn network_policies_hold_for_a_reused_address_and_after_a_lost_state() -> Result<()> {
    scenario(|fabric| {
        let mut site = open_site(fabric, None)?;
        site.apply(&[])?;
        site.check("steady", Expect::Allowed, None)?;
        site.replace_web()?;
        site.check(
            "a new container has the same address",
            Expect::Allowed,
            None,
        )?;
        site.lose_state(0)?;
        site.check(
            "a router has lost its state",
            Expect::NothingForbidden,
            None,
        )
    })
}

#[test]
fn network_policies_hold_except_on_a_host_that_is_named_as_lagging() -> Result<()> {
    scenario(|fabric| {
        let mut site = open_site(fabric, Some("the secret of the matrix"))?;
        site.apply(&[])?;
        site.check("steady, over sleeve", Expect::Allowed, None)?;
        site.cut_off_holder()?;
        site.check("the holder is cut off", Expect::NothingForbidden, None)?;
        site.reconnect_holder()?;

        site.remove()?;
        site.cut_off_holder()?;
        apply_without_holder(&site)?;
        site.reconnect_holder()?;
        site.apply(&[])?;
        site.check("the holder is reconnected", Expect::Allowed, None)?;

        site.remove()?;
        site.hosts[HOLDER].kill()?;
        apply_without_holder(&site)?;
        site.launch(&[HOLDER])?;
        site.apply(&[])?;
        site.check("the holder has restarted", Expect::Allowed, None)
    })
}

fn apply_without_holder(site: &Site<'_>) -> Result<()> {
    site.apply(&[HOLDER])?;
    site.check(
        "applied without the holder",
        Expect::NothingForbidden,
        Some(Gap::LaggingHolder),
    )
}

#[test]
fn deny_rules_hold_except_at_the_host_ports_of_other_nodes() -> Result<()> {
    scenario(|fabric| {
        let mut site = open_site(fabric, None)?;
        site.deny()?;
        site.check("steady", Expect::Allowed, Some(Gap::RemoteHostPort))?;
        Host::kill_all(&mut site.hosts)?;
        site.launch(&[0, 1, HOLDER])?;
        site.check(
            "all routers have restarted",
            Expect::Allowed,
            Some(Gap::RemoteHostPort),
        )
    })
}
