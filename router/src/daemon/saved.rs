//! Restores the control plane from the saved state and from what an earlier run has left in the
//! kernel.

use ipnet::IpNet;
use weft_api::DNS_ADDRESS;
use weft_fastpath::{Fastpath, PROBE_ADDRESS};
use weft_gossip::{EntryBatch, Identity};

use super::resources::{HostResources, container_mtu};
use super::settings::{identity, log_start, next_state, node_config};
use crate::config::{Config, KernelConfig};
use crate::containers::KernelFindings;
use crate::io::clock;
use crate::node::Node;
use crate::policy::PolicyStart;
use crate::reconcile::io::host;
use crate::store::State;
use crate::store::io::{Loaded, Store};

/// Restores the control plane. Also returns the router's identity.
pub(super) async fn restore(
    config: &Config,
    mut kernel: KernelConfig,
    resources: &mut HostResources,
    store: &Store,
    loaded: &Loaded,
) -> anyhow::Result<(Node, Identity)> {
    if let Some(note) = &loaded.note {
        tracing::warn!(note, "the saved state is damaged");
    }
    let mut state = next_state(config, loaded)?;
    let identity = identity(config, store)?;
    // A missing state does not mean a new cluster if the host has traces of an earlier run, or if
    // `weft-kube` manages the router. The cluster's entries then count as lost, not as empty.
    let only_joins = config.managed && config.range.is_some();
    if loaded.bytes.is_none() && (only_joins || store.was_used() || resources.has_leftovers) {
        state.cluster_entries = EntryBatch::lost();
    }

    // Containers without a saved MTU got theirs from a setting. If that has been removed, the
    // bridge's MTU must not stand in for it.
    if state.host.mtu.is_none()
        && !state.attachments.is_empty()
        && let Ok(mtu) = container_mtu(&resources.fastpath, config, None).await
    {
        kernel.mtu = mtu;
    }

    let mut node_config = node_config(config, identity.clone(), &state, kernel);
    resources.fastpath.firewall.read();
    let found = kernel_findings(&resources.fastpath, &state).await?;
    // After a loss of identity, the bridge's MAC address is the trace of the old peer name. It must
    // be on disk before the reconciler replaces it.
    state.host.note_bridge(found.bridge_mac, identity.name());
    // Save the new incarnation before contacting any peer, so that it is never reused. If the save
    // fails, start anyway: a reused incarnation is raised through gossip, as after restoring a
    // snapshot.
    let is_saved = store.save(&state.encode()).is_ok();
    let incarnation = state.launch.incarnation;

    node_config.datapaths.sleeve = config.sleeve.then_some(resources.listen.port());
    node_config.mesh.directory = store.directory();
    // The stamp identifies the policies that the kernel enforces. Ignore it if there is no bridge:
    // the nftables tables were then loaded at boot, and may be of any age.
    let stamp = found
        .bridge_mac
        .and_then(|_| resources.fastpath.firewall.stamp());
    node_config.policies = PolicyStart {
        awaits_kubernetes: config.managed,
        stamp,
        has_rules: resources.fastpath.firewall.has_policy_rules(),
        isolated: resources.fastpath.firewall.isolated_addresses(),
        private: resources.fastpath.firewall.private_addresses(),
    };

    let mut node = Node::new(node_config, state, clock::now());
    log_start(config, identity.name(), incarnation, node.psk());
    node.set_clock(clock::unix_time(), clock::now());
    node.restore_pods(&store.pods());
    node.adopt_kernel(&found, clock::now());
    adopt_mtus(&mut node, &found, &resources.fastpath).await?;
    let underlay = resources.fastpath.prerequisites.underlay().await?;
    node.handle_underlay(&underlay, clock::now());
    let prerequisites = &resources.fastpath.prerequisites;
    let trusted = prerequisites.trusted_interfaces(&config.trusted_subnets);
    node.handle_trusted_interfaces(trusted.await?);
    node.find_own_addresses(
        |peer| host::address_towards(peer, resources.listen.ip()),
        clock::now(),
    );
    if !is_saved {
        node.handle_unsaved_start();
    }

    node.handle_other_interfaces(&resources.fastpath.discovery.scan(true, None).await?);
    node.handle_nics(resources.fastpath.vips.nics().await?);
    Ok((node, identity))
}

/// Tells the node which running containers have a larger MTU than it would give them. The bridge
/// keeps that MTU for as long as one of them runs.
async fn adopt_mtus(
    node: &mut Node,
    found: &KernelFindings,
    fastpath: &Fastpath,
) -> anyhow::Result<()> {
    if found.links.iter().all(|link| link.mtu <= node.mtu().into()) {
        return Ok(());
    }
    let inner = fastpath.inspector().inner_mtus().await?;
    for link in &found.links {
        // A container that raises its own MTU must not raise that of the bridge.
        let mtu = inner.get(&link.port).map_or(0, |mtu| link.mtu.min(*mtu));
        node.adopt_mtu(&link.port, mtu);
    }
    Ok(())
}

/// Reads the container links and the bridge addresses that an earlier run has left in the kernel.
async fn kernel_findings(fastpath: &Fastpath, state: &State) -> anyhow::Result<KernelFindings> {
    let saved = Vec::from_iter(state.attachments.iter().filter_map(|one| one.key.port()));
    let interfaces = fastpath.observe_links().await?.links;
    let bridge = interfaces.get(fastpath.bridge().as_str());
    let on_bridge = bridge.into_iter().flat_map(|link| &link.addresses);
    let exposed = on_bridge.filter_map(|net| match net {
        IpNet::V4(net) if ![DNS_ADDRESS, PROBE_ADDRESS].contains(&net.addr()) => Some(*net),
        IpNet::V4(_) | IpNet::V6(_) => None,
    });
    Ok(KernelFindings {
        exposed: exposed.collect(),
        is_open: fastpath.firewall.is_host_open(),
        is_outward: fastpath.firewall.masquerades_outward(),
        bridge_mac: bridge.and_then(|link| link.mac),
        links: fastpath
            .confirmed_links(saved.iter().collect(), None)
            .await?,
        interfaces: interfaces.into_keys().collect(),
    })
}
