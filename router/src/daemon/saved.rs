//! Makes the control half from what the last run has saved. A part with which two starts have failed is left out.

use anyhow::Context as _;
use weft_gossip::Identity;

use super::resources::HostResources;
use super::settings::{identity, log_start, next_state, node_config};
use crate::config::Config;
use crate::io::store::{Attempt, Loaded, Part, Store};
use crate::io::{clock, host};
use crate::ipam::Snapshot;
use crate::node::{KernelConfig, Node};

/// Returns the control half, its identity, and the attempt to start with the policies, which lasts until the kernel has them.
pub(super) async fn restore(
    config: &Config,
    kernel: KernelConfig,
    resources: &mut HostResources,
    store: &Store,
    loaded: &Loaded,
) -> anyhow::Result<(Node, Identity, Attempt)> {
    let mut left_out = Vec::new();

    let attempt = Attempt::begin(store, Part::Identity)?;
    let identity = identity(store)?;
    left_out.extend(attempt.succeeded()?);

    let attempt = Attempt::begin(store, Part::State)?;
    let nothing = Loaded { bytes: None, note: None };
    let state = next_state(config, if attempt.left_out.is_some() { &nothing } else { loaded })?;
    left_out.extend(attempt.succeeded()?);
    resources.check_range(config, state.ipam.as_ref().map(Snapshot::range)).await?;
    let mut node_config = node_config(config, identity.clone(), &state, kernel)?;
    // This comes before any contact with a peer, so that an incarnation is not used twice. But containers need their router
    // even with a full disk. Peers then raise its incarnation, as they do after a restored snapshot.
    let saved = store.save(&state.encode());
    if !resources.has_containers {
        saved.context("the state directory cannot be written")?;
    }
    log_start(config, &node_config, &state);

    let attempt = Attempt::begin(store, Part::Directory)?;
    node_config.carriers.sleeve = config.sleeve.then_some(resources.listen.port());
    node_config.mesh.directory = store.expendable(Part::Directory);
    let mut node = Node::new(node_config, state, clock::now());
    node.find_own_addresses(|peer| host::address_towards(peer, resources.listen.ip()), clock::now());
    left_out.extend(attempt.succeeded()?);

    let attempt = Attempt::begin(store, Part::Pods)?;
    node.load_pod_names(&store.expendable(Part::Pods));
    left_out.extend(attempt.succeeded()?);

    let attempt = Attempt::begin(store, Part::Names)?;
    node.load_names(&store.expendable(Part::Names), clock::now());
    left_out.extend(attempt.succeeded()?);

    node.handle_other_interfaces(&resources.fastpath.survey.look(true).await?);
    let attempt = Attempt::begin(store, Part::Policies)?;
    if let Some(policies) = store.policies()? {
        node.load_policies(&policies, clock::now()).context("the saved network policies cannot be used")?;
    }
    if config.await_policies {
        node.wait_for_policies();
    }
    node.started_without(left_out, attempt.left_out.clone());
    Ok((node, identity, attempt))
}
