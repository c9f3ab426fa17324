//! ADD: attaches a pod.
//!
//! ```text
//! open the namespace ─► get addresses from the delegated IPAM plugin, if any ─► router attaches the pod ─► result
//!                       release them ◄───────────────────────────────────────── router rejects the pod
//! ```

use weft_api::{CniAdd, CniAttached, CniName, CniRoute, PendingOperation, container_name};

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
        None => result(call, attach(system, request(call, conf), namespace)?),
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
    let given = system.delegate(plugin, Verb::Add)?.unwrap_or_default();
    fault::reached("delegated");
    match request_with(call, conf, &given).and_then(|request| attach(system, request, namespace)) {
        Ok(attached) => Ok(with_given(result(call, attached), given)),
        Err(error) => Err(match system.delegate(plugin, Verb::Del) {
            Ok(_) => error,
            Err(other) => error.with_details(format!(
                "{plugin} did not release its address: {}",
                other.msg
            )),
        }),
    }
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
    let response = response.inspect_err(|error| remove_if_unanswered(system, &name, error))?;
    let Response::CniAttached(attached) = response else {
        return Err(unexpected_response());
    };
    Ok(*attached)
}

/// Schedules the pod's deletion after a transient error. The router may have attached the pod even
/// though no response arrived.
fn remove_if_unanswered(system: &mut impl System, name: &CniName, error: &Error) {
    if error.code == Error::try_again("").code {
        let _ = system.store_pending(&PendingOperation::Del(name.clone()));
    }
}

/// Builds the attach request for a pod whose addresses come from the router's built-in IPAM.
fn request(call: &CniCall, conf: &NetConf) -> CniAdd {
    let routes = conf.ipam.routes.as_ref();
    CniAdd {
        name: call.name.clone(),
        network: conf.name.clone(),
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
        names: call
            .arguments
            .container
            .as_deref()
            .and_then(container_name)
            .into_iter()
            .collect(),
    }
}

/// Builds the attach request for a pod whose addresses a delegated IPAM plugin has allocated.
fn request_with(call: &CniCall, conf: &NetConf, given: &CniResult) -> Result<CniAdd, Error> {
    if given.ips.is_empty() {
        return Err(Error::configuration("the IPAM plugin returned no address"));
    }
    if let Some(six) = given.ips.iter().find(|ip| ip.is_ipv6()) {
        return Err(Error::configuration(format!(
            "the IPAM plugin returned {}, but only the router assigns IPv6 addresses \
             (--ipv6-prefix)",
            six.address
        )));
    }
    let four = given.routes.iter().filter(|route| !route.is_ipv6());
    Ok(CniAdd {
        addresses: given.ips.iter().map(|ip| ip.address.clone()).collect(),
        subnet: None,
        gateway: given.ips.iter().find_map(|ip| ip.gateway.clone()),
        routes: Some(four.map(cni_route).collect()),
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
    let ips = attached.with_gateways().map(|(address, gateway)| {
        Ip::new(
            address.to_string(),
            gateway.map(|gateway| gateway.to_string()),
            Some(POD_INTERFACE),
        )
    });
    let ips = ips.collect();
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
            extra: [("mtu".to_owned(), attached.mtu.into())]
                .into_iter()
                .collect(),
        },
    ];
    CniResult {
        interfaces,
        ips,
        routes: attached.routes.into_iter().map(route).collect(),
        dns: Dns::default(),
    }
}

/// Merges the delegated IPAM plugin's result (`given`) with the router's (`ours`). IPv6 addresses
/// and routes come from `ours`, because the router derives them from the IPv4 addresses.
fn with_given(ours: CniResult, given: CniResult) -> CniResult {
    let given_ips = given.ips.into_iter().map(|ip| Ip {
        interface: Some(POD_INTERFACE),
        ..ip
    });
    CniResult {
        interfaces: ours.interfaces,
        ips: given_ips
            .chain(ours.ips.into_iter().filter(Ip::is_ipv6))
            .collect(),
        routes: given
            .routes
            .into_iter()
            .chain(ours.routes.into_iter().filter(Route::is_ipv6))
            .collect(),
        dns: given.dns,
    }
}
