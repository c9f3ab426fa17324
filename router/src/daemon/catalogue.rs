//! The metrics page of an idle router, from which the reference of the metrics is generated.

use weft_fastpath::BridgeName;
use weft_gossip::Identity;

use super::settings::{node_config, reserved_ports};
use crate::config::{Config, KernelConfig};
use crate::io::clock;
use crate::node::Node;
use crate::status::io::http::metrics::encode;
use crate::store::State;

/// Returns the `/metrics` page of a control plane that has not started. Nothing on the host is
/// touched.
///
/// # Errors
/// If the page cannot be encoded.
pub fn idle_metrics(config: &Config) -> anyhow::Result<String> {
    let kernel = KernelConfig {
        bridge: BridgeName::default(),
        mtu: 1500,
        is_mtu_configured: false,
        offloads: false,
        sleeve: config.sleeve,
        dns: config.dns,
        reserved: reserved_ports(config),
        limits: weft_fastpath::PortLimits::default(),
        routed_subnets: Vec::new(),
        route_masquerade: true,
        host_boot: None,
    };
    let state = State::default();
    let now = clock::now();
    let config = node_config(config, Identity::from_secret([0; 32]), &state, kernel);
    let node = Node::new(config, state, now);

    let mut metrics = node.metrics(now);
    metrics
        .counters
        .extend(crate::status::counters::on_demand());
    Ok(encode(metrics, Vec::new())?)
}
