//! Keeps the latch, which closes the bridge while a flush has removed our nftables tables.

use tokio::time::Instant;
use weft_fastpath::{
    Component, ContainerLink, Error, Fastpath, Filters, Latch, PortId, Problems,
    sees_bridged_packets,
};

use crate::reconcile::{Changed, DesiredKernel};

/// Opens the latch, and keeps its tc filters. Call it after all other tables have been written.
pub(super) async fn keep(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    changed: &Changed,
    wrote_tables: bool,
    problems: &mut Problems,
) {
    let host = &desired.local;
    // The previous run's latch stays with its policies.
    if host.enforcement.is_inherited() {
        return;
    }
    let netfilter = sees_bridged_packets(host.links.needs_netfilter());
    let latch = Latch::new(host.links.mac, netfilter, &host.rules, &host.enforcement);
    let now = Instant::now().into_std();
    let Fastpath {
        firewall, filters, ..
    } = fastpath;
    filters.end_waits(now).await;
    let compares = changed.links || filters.is_due(&latch);
    if !compares && !wrote_tables {
        return;
    }

    // A filter must never be there without the rules that mark its frames.
    if compares && let Err(error) = filters.remove_obsolete(&latch, &host.links).await {
        return report(vec![error], problems);
    }
    match firewall.open_latch(&latch) {
        Ok(true) if compares => report(filters.add_missing(&latch, &host.links).await, problems),
        Ok(_) => {}
        Err(error) => problems.set(Component::Latch, [error]),
    }
}

/// Reports the first error of each kind, because all ports usually fail alike.
fn report(errors: Vec<Error>, problems: &mut Problems) {
    problems.set(
        Component::FilterSupport,
        errors.iter().find_map(Filters::warning),
    );
    let transient = errors
        .into_iter()
        .find(|error| Filters::warning(error).is_none());
    problems.set(Component::Filters, transient);
}

/// Gives a container that has just been attached its tc filters, at once or after its CNI chain.
pub(super) async fn cover_port(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    link: &ContainerLink,
) {
    let Ok(port) = PortId::new(&link.id, &link.ifname) else {
        return;
    };
    let host_veth = fastpath.bridge().host_veth(&port);
    if desired.local.rules.chained.contains(&host_veth) {
        let now = Instant::now().into_std();
        fastpath.filters.wait_for_chain(host_veth, now);
    } else {
        fastpath.filters.add_container(&host_veth).await;
    }
}
