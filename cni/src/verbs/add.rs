//! ADD: attaches a pod.
//!
//! ```text
//! open the namespace ─► get addresses from the delegated ─► router attaches the pod ─► result
//!                       IPAM plugin, if any
//!                       release them ◄───────────────────── router rejects the pod
//! ```

use weft_api::{CniAdd, CniAttached, CniRoute, PendingOperation, container_name};

use super::{ADDRESS_TIMEOUT_MS, unexpected_response};
use crate::{
    call::{CniCall, NetConf, Verb},
    error::Error,
    io::fault,
    response::Response,
    result::{CniResult, Dns, Interface, Ip, Route},
    system::System,
};

/// The index of the pod's interface in the result's `interfaces` list: bridge (0), host veth (1),
/// pod interface (2).
const POD_INTERFACE: usize = 2;

pub(crate) fn add(
    call: &CniCall,
    conf: &NetConf,
    system: &mut impl System,
) -> Result<CniResult, Error> {
    let previous = conf.previous()?;
    // Open the namespace first, so that a missing namespace fails the ADD before anything is
    // changed.
    let namespace = system.open(&call.netns)?;
    fault::reached("opened");
    // An earlier DEL of this interface may still be pending. Replay it now, so that it cannot undo
    // this ADD.
    system.replay_pending(&PendingOperation::Del(call.name.clone()))?;

    let mut ours = match conf.delegate() {
        None => {
            let attached = attach(system, request(call, conf), namespace)?;
            result(call, attached)
        }
        Some(plugin) => add_delegated(plugin, call, conf, system, namespace)?,
    };
    if let Some(dns) = conf.dns.as_ref().filter(|dns| !dns.is_empty()) {
        ours.dns = dns.clone();
    }
    Ok(ours.after(previous.unwrap_or_default()))
}

/// Attaches a pod with addresses from a delegated IPAM plugin, and releases them on failure.
fn add_delegated<S: System>(
    plugin: &str,
    call: &CniCall,
    conf: &NetConf,
    system: &mut S,
    namespace: S::Namespace,
) -> Result<CniResult, Error> {
    let delegated = system.delegate(plugin, Verb::Add)?.unwrap_or_default();
    fault::reached("delegated");
    let attached = match delegated_request(call, conf, &delegated) {
        Ok(request) => attach(system, request, namespace),
        Err(error) => Err(error),
    };
    let error = match attached {
        Ok(attached) => return Ok(merge_delegated(result(call, attached), delegated)),
        Err(error) => error,
    };

    if let Err(release) = system.delegate(plugin, Verb::Del) {
        let details = format!("{plugin} did not release its address: {}", release.msg);
        return Err(error.with_details(details));
    }
    Err(error)
}

/// Asks the router to attach the pod.
pub(crate) fn attach<S: System>(
    system: &mut S,
    add: CniAdd,
    namespace: S::Namespace,
) -> Result<CniAttached, Error> {
    let name = add.name.clone();
    fault::reached("asking");
    let response = system.send_add(add, namespace);
    fault::reached("asked");

    if response.as_ref().is_err_and(Error::is_transient) {
        // The router may have attached the pod even though no response arrived, so its deletion is
        // scheduled. If that fails too, the first error is the one to report.
        let _ = system.store_pending(&PendingOperation::Del(name));
    }
    let Response::CniAttached(attached) = response? else {
        return Err(unexpected_response());
    };
    Ok(*attached)
}

/// Builds the attach request for a pod whose addresses come from the router's built-in IPAM.
fn request(call: &CniCall, conf: &NetConf) -> CniAdd {
    let routes = conf.ipam.routes.as_ref();
    let podman_name = call.arguments.container.as_deref().and_then(container_name);
    CniAdd {
        name: call.name.clone(),
        network: conf.name.clone(),
        runtime: Some(weft_api::Runtime::Cni),
        netns: call.netns.clone(),
        bridge: conf.bridge.clone(),
        mtu: conf.mtu(),
        mac: conf.mac(call.arguments.mac.as_deref()),
        hairpin: conf.hairpin_mode.unwrap_or(true),
        addresses: conf.addresses(&call.arguments.addresses),
        subnet: conf.ipam.subnet.clone(),
        gateway: conf.ipam.gateway.clone(),
        routes: routes.map(|routes| routes.iter().map(cni_route).collect()),
        ip_masq: conf.ip_masq.unwrap_or(true),
        ports: conf.published_ports(),
        timeout_ms: ADDRESS_TIMEOUT_MS,
        pod: call.arguments.pod.clone(),
        pod_uid: call.arguments.pod_uid.clone(),
        names: Vec::from_iter(podman_name),
    }
}

/// Builds the attach request for a pod whose addresses a delegated IPAM plugin has allocated.
fn delegated_request(
    call: &CniCall,
    conf: &NetConf,
    delegated: &CniResult,
) -> Result<CniAdd, Error> {
    if delegated.ips.is_empty() {
        return Err(Error::configuration("the IPAM plugin returned no address"));
    }
    if let Some(ipv6) = delegated.ips.iter().find(|ip| ip.is_ipv6()) {
        return Err(Error::configuration(format!(
            "the IPAM plugin returned {}, but only the router assigns IPv6 addresses \
             (--ipv6-prefix)",
            ipv6.address
        )));
    }
    if let Some(ipv6) = delegated.routes.iter().find(|route| route.is_ipv6()) {
        return Err(Error::configuration(format!(
            "the IPAM plugin returned a route to {}, but only the router adds IPv6 routes; remove \
             it from the plugin's configuration",
            ipv6.dst
        )));
    }
    Ok(CniAdd {
        addresses: delegated.ips.iter().map(|ip| ip.address.clone()).collect(),
        subnet: None,
        gateway: delegated.ips.iter().find_map(|ip| ip.gateway.clone()),
        routes: Some(delegated.routes.iter().map(cni_route).collect()),
        ..request(call, conf)
    })
}

fn cni_route(route: &Route) -> CniRoute {
    CniRoute {
        dst: route.dst.clone(),
        gw: route.gw.clone(),
    }
}

/// Builds the result: the three interfaces, and the pod's addresses and routes.
fn result(call: &CniCall, attached: CniAttached) -> CniResult {
    let mut ips = Vec::new();
    for (address, gateway) in attached.with_gateways() {
        let gateway = gateway.map(|gateway| gateway.to_string());
        ips.push(Ip::new(address.to_string(), gateway, Some(POD_INTERFACE)));
    }
    let route = |CniRoute { dst, gw }| Route {
        dst,
        gw,
        ..Route::default()
    };
    let interfaces = vec![
        Interface::on_host(attached.bridge, attached.bridge_mac),
        Interface::on_host(attached.host_interface, attached.host_mac),
        Interface {
            name: call.name.ifname.clone(),
            mac: attached.mac,
            sandbox: call.netns.clone(),
            extra: serde_json::Map::from_iter([("mtu".to_owned(), attached.mtu.into())]),
        },
    ];
    CniResult {
        interfaces,
        ips,
        routes: attached.routes.into_iter().map(route).collect(),
        dns: Dns::default(),
    }
}

/// Merges the delegated IPAM plugin's result (`delegated`) with the router's (`ours`). IPv6
/// addresses and routes come from `ours`, because the router derives them from the IPv4 addresses.
fn merge_delegated(ours: CniResult, delegated: CniResult) -> CniResult {
    let mut merged = CniResult {
        interfaces: ours.interfaces,
        ..delegated
    };
    for ip in &mut merged.ips {
        ip.interface = Some(POD_INTERFACE);
    }
    merged.ips.extend(ours.ips.into_iter().filter(Ip::is_ipv6));
    let ipv6_routes = ours.routes.into_iter().filter(Route::is_ipv6);
    merged.routes.extend(ipv6_routes);
    merged
}
