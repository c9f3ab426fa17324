//! Brings the changed parts of the kernel to the desired state, always in this order:
//!
//! 1. Container links are removed or taken down, while their locks and policies are still in force.
//! 2. Floating addresses move, because clients wait for that. Their rules were written long before.
//! 3. Our tables are written: the source filter before there is VXLAN, and the rules of a container before its link.
//! 4. Interfaces, addresses and forwarding entries.
//! 5. The way without a tunnel, which needs these interfaces.
//! 6. What belongs to others.

use std::collections::BTreeMap;

use weft_fastpath::{
    Error, Fastpath, Part, Problem, Problems, Shares, Underlay, check_bridge_netfilter, tables,
};

use crate::node::{Changed, DesiredKernel, Outcome};

const WITHOUT_VXLAN: &str = "sleeve is used in place of VXLAN, and the router keeps trying; choose another port with \
                             --vxlan-port, or switch VXLAN off with --no-fastpath";

/// Applies what has changed, and updates the outcome for these parts. A part that fails does not stop the others.
pub async fn apply(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    outcome: &mut Outcome,
) {
    cut_off(fastpath, changed, &mut outcome.problems).await;
    if changed.lan && !changed.links {
        write_lan(fastpath, desired, outcome).await;
    }
    let mut compare_links = changed.links;
    let other_shares = changed.settings && fastpath.firewall.update_shares();
    fastpath.survey.is_due |= other_shares;
    if changed.tables || changed.links || other_shares {
        write_tables(fastpath, desired, &mut outcome.problems);
        if let Err(error) =
            fastpath.firewall.flows.delete_stale(&desired.local.rules.nat, &desired.local.rules.lan).await
        {
            tracing::warn!(%error, "connections may outlive their container");
        }
        compare_links |= outcome.has_vxlan && outcome.problems.of(Part::SourceFilter).is_some();
    }
    // While the VXLAN device is missing, each attempt to make it also writes the entries.
    if !changed.peers.is_empty() && outcome.problems.of(Part::Fastpath).is_none() {
        compare_links |= fastpath.change_remotes(&changed.peers).await.is_err();
    }
    if compare_links {
        write_links(fastpath, desired, outcome).await;
        write_lan(fastpath, desired, outcome).await;
    }
    survey(fastpath, desired, changed, outcome).await;
    if changed.direct() {
        write_direct(fastpath, desired, outcome).await;
    }
    let policy = &desired.local.rules;
    if changed.other_firewalls {
        outcome.problems.set(Part::OtherFirewalls, fastpath.firewall.forward.converge(policy).await.unmet);
    }
    keep_surroundings(fastpath, desired, changed, &mut outcome.problems).await;
}

/// Looks for other interfaces of containers when links have changed. Policies, shares and floating addresses need their addresses, which come later,
/// so it then looks again at the next poll.
async fn survey(fastpath: &mut Fastpath, desired: &DesiredKernel, changed: &Changed, outcome: &mut Outcome) {
    let has_rules = !desired.local.isolation.is_empty() || desired.local.rules.lan.leads_to_containers();
    let needs_addresses = has_rules || fastpath.firewall.shares().is_some();
    let survey = &mut fastpath.survey;
    if changed.links || (changed.settings && std::mem::take(&mut survey.is_due)) {
        match survey.look(needs_addresses).await {
            Ok(found) => outcome.others = found,
            Err(error) => tracing::warn!(%error, "the other interfaces of containers cannot be read"),
        }
    }
    survey.is_due |= needs_addresses && (changed.links || changed.tables);
}

async fn keep_surroundings(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    problems: &mut Problems,
) {
    let (surroundings, needs) = (&mut fastpath.surroundings, desired.needs());
    let or_error = |found: Result<Vec<Problem>, Error>| found.unwrap_or_else(|error| vec![error.into()]);
    if changed.links {
        problems.set(Part::OtherAddresses, or_error(surroundings.keep_addresses(&needs).await));
    }
    // The kernel sends no news of IPv4 routes that go with their interface.
    if changed.routes || (changed.links && problems.of(Part::Routes).is_some()) {
        problems.set(Part::Routes, or_error(surroundings.keep_routes(&needs).await));
    }
    if changed.settings || changed.links {
        let crowded = fastpath.firewall.shares().map(Shares::warning);
        problems.set(Part::Settings, surroundings.keep_settings(&needs).await.into_iter().chain(crowded));
    }
}

/// Removes container links, and takes others down. One that cannot be removed is a leftover that `weft doctor` names.
async fn cut_off(fastpath: &mut Fastpath, changed: &Changed, problems: &mut Problems) {
    problems.set(Part::Removal, fastpath.detach_all(&changed.gone).await.into_values());
    for port in changed.down.difference(&changed.gone) {
        if let Err(error) = fastpath.set_port_up(&port.id, &port.ifname, false).await {
            tracing::warn!(%port, %error, "the port of a container cannot be taken down");
        }
    }
}

fn write_tables(fastpath: &mut Fastpath, desired: &DesiredKernel, problems: &mut Problems) {
    let host = &desired.local;
    let mut errors: BTreeMap<Part, Vec<Error>> = BTreeMap::new();
    for table in tables(
        &host.links.bridge,
        Some(&desired.filter()),
        &host.rules,
        &host.isolation,
        fastpath.firewall.shares(),
    ) {
        errors.entry(table.part).or_default().extend(fastpath.firewall.converge(&table).err());
    }
    if !host.isolation.is_empty() {
        errors.entry(Part::Policies).or_default().extend(check_bridge_netfilter().err());
    }
    for (part, errors) in errors {
        problems.set(part, errors);
    }
}

async fn write_links(fastpath: &mut Fastpath, desired: &DesiredKernel, outcome: &mut Outcome) {
    let no_filter = outcome.problems.check(Part::SourceFilter).err();
    let result = fastpath.converge(&desired.links(no_filter.is_none())).await;
    if let Ok(report) = &result
        && desired.tunnel.vni.is_some()
    {
        let obstacle = no_filter.or_else(|| report.no_vxlan.get(&Underlay::V4).map(ToString::to_string));
        outcome.has_vxlan = obstacle.is_none();
        outcome.problems.set(Part::Fastpath, obstacle.map(|what| Problem::error(what, WITHOUT_VXLAN)));
        if let Some(error) = report.no_vxlan.get(&Underlay::V6)
            && outcome.has_vxlan
        {
            tracing::warn!(%error, "VXLAN to IPv6 peers does not work");
        }
    }
    outcome.problems.set(Part::Bridge, result.err());
    outcome.links = fastpath.adopt().await.ok().map(Vec::from_iter);
}

async fn write_lan(fastpath: &mut Fastpath, desired: &DesiredKernel, outcome: &mut Outcome) {
    let result = fastpath.lan.converge(&desired.local.rules.lan).await;
    outcome.cards = match &result {
        Ok(cards) => cards.clone(),
        Err(_) => fastpath.lan.cards().await.ok(),
    };
    outcome.problems.set(Part::Lan, result.err());
}

/// Writes or removes the rules for packets without a tunnel. They need VXLAN, which carries all other packets.
async fn write_direct(fastpath: &mut Fastpath, desired: &DesiredKernel, outcome: &mut Outcome) {
    match desired.direct() {
        Some(direct) if outcome.has_vxlan => {
            let card = fastpath.direct.converge(&direct).await;
            outcome.card = card.clone().ok();
            outcome.problems.set(Part::Direct, card.err());
        }
        Some(_) => {}
        None => {
            if let Err(error) = fastpath.direct.remove() {
                tracing::warn!(%error, "packets without a tunnel are still accepted");
            }
        }
    }
}
