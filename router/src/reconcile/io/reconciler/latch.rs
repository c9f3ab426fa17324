//! Keeps the latch, which closes the bridge while a flush has removed our nftables tables.

use tokio::time::Instant;
use weft_fastpath::{
    Component, ContainerLink, Error, Fastpath, Filters, Latch, PortId, Problems,
    check_bridge_netfilter, sees_bridged_packets,
};

use crate::reconcile::{Changed, DesiredKernel};

/// Returns the latch that this host needs.
pub(super) fn desired(desired: &DesiredKernel) -> Latch {
    let host = &desired.local;
    if !host.enforcement.is_empty() {
        // This loads the module, on which the latch depends. `tables::write` reports a failure.
        let _ = check_bridge_netfilter();
    }
    let netfilter = sees_bridged_packets(host.links.needs_netfilter());
    Latch::new(host.links.mac, netfilter, &host.rules, &host.enforcement)
}

/// Removes the tc filters that the latch does not have. Call it before the tables are written,
/// because a filter must never be there without the rules that mark its frames. Returns whether
/// [`add_filters`] is due.
pub(super) async fn remove_filters(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    latch: &Latch,
    changed: &Changed,
    problems: &mut Problems,
) -> bool {
    let host = &desired.local;
    // The previous run's filters stay with its policies.
    if host.enforcement.is_inherited() {
        return false;
    }
    let filters = &mut fastpath.filters;
    filters.end_waits(Instant::now().into_std()).await;
    if !changed.links && !filters.is_due(latch) {
        return false;
    }
    if let Err(error) = filters.remove_obsolete(latch, &host.links).await {
        report(vec![error], problems);
        return false;
    }
    true
}

/// Adds the missing tc filters, if the tables mark their frames.
pub(super) async fn add_filters(
    fastpath: &mut Fastpath,
    desired: &DesiredKernel,
    latch: &Latch,
    problems: &mut Problems,
) {
    if fastpath.firewall.has_latch() && problems.of(Component::Latch).is_none() {
        let errors = fastpath
            .filters
            .add_missing(latch, &desired.local.links)
            .await;
        report(errors, problems);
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
