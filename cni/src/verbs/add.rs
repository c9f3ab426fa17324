//! ADD: connects a pod.
//!
//! ```text
//! open the namespace ─► get addresses from another plugin, if one is configured ─► router connects the pod ─► result
//!                       release them ◄──────────────────────────────────────────── router refuses
//! ```

use weft_api::{CniAdd, CniAttached, CniNote, CniRoute, Response, container_name};

use super::{ADDRESS_TIMEOUT_MS, unexpected_response};
use crate::{
    call::{Call, Verb},
    error::Error,
    io::fault,
    netconf::NetConf,
    result::{Dns, Interface, Ip, Outcome, Route},
    system::System,
};

pub(super) fn add(call: &Call, conf: &NetConf, system: &mut impl System) -> Result<Outcome, Error> {
    let previous = conf.previous()?;
    // First, because without a namespace there is nothing to do.
    system.open(&call.netns)?;
    fault::reached("opened");
    system.carry_out(&CniNote::Del(call.name.clone()))?;
    let Some(plugin) = conf.delegate() else {
        let attached = attach(system, request(call, conf))?;
        return Ok(outcome(call, conf, previous, &attached, None));
    };
    let given = system.delegate(plugin, Verb::Add)?.unwrap_or_default();
    fault::reached("delegated");
    match request_with(call, conf, &given).and_then(|request| attach(system, request)) {
        Ok(attached) => Ok(outcome(call, conf, previous, &attached, Some(given))),
        Err(error) => Err(match system.delegate(plugin, Verb::Del) {
            Ok(_) => error,
            Err(other) => error.with_details(format!("{plugin} did not release its address: {}", other.msg)),
        }),
    }
}

/// Asks the router to connect the pod. Without an answer the pod may be connected or not, so a note removes it later.
fn attach(system: &mut impl System, add: CniAdd) -> Result<CniAttached, Error> {
    let note = CniNote::Del(add.name.clone());
    fault::reached("asking");
    let attached = system.attach(add);
    fault::reached("asked");
    match attached {
        Ok(Response::CniAttached(attached)) => Ok(*attached),
        Ok(_) => Err(unexpected_response()),
        Err(error) => {
            if error.code == Error::later("").code {
                let _ = system.store_note(&note);
            }
            Err(error)
        }
    }
}

/// The request if the router allocates the addresses.
fn request(call: &Call, conf: &NetConf) -> CniAdd {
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
        outward: conf.ip_masq.unwrap_or(true),
        ports: conf.published_ports(),
        timeout_ms: ADDRESS_TIMEOUT_MS,
        pod: call.arguments.pod.clone(),
        pod_uid: call.arguments.pod_uid.clone(),
        names: call.arguments.container.as_deref().and_then(container_name).into_iter().collect(),
    }
}

/// The request if another plugin has allocated the addresses.
fn request_with(call: &Call, conf: &NetConf, given: &Outcome) -> Result<CniAdd, Error> {
    if given.ips.is_empty() {
        return Err(Error::configuration("the IPAM plugin returned no address"));
    }
    if let Some(six) = given.ips.iter().find(|ip| ip.is_ipv6()) {
        return Err(Error::configuration(format!(
            "the IPAM plugin returned {}, but only the router gives out IPv6 addresses (--ipv6-prefix)",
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
    CniRoute { dst: route.dst.clone(), gw: route.gw.clone() }
}

/// An address of the pod, with the gateway of its family.
fn ip(address: &str, attached: &CniAttached) -> Ip {
    let gateway = if address.contains(':') { &attached.gateway6 } else { &attached.gateway };
    Ip::new(address.to_owned(), gateway.clone(), None)
}

/// The result: that of the previous plugins, extended by our interfaces, addresses and routes.
fn outcome(
    call: &Call,
    conf: &NetConf,
    previous: Option<Outcome>,
    attached: &CniAttached,
    given: Option<Outcome>,
) -> Outcome {
    let mut outcome = previous.unwrap_or_default();
    let inside = outcome.interfaces.len() + 2;
    outcome.interfaces.extend([
        Interface::on_host(attached.bridge.clone(), attached.bridge_mac.clone()),
        Interface::on_host(attached.host_interface.clone(), attached.host_mac.clone()),
        Interface {
            name: call.name.ifname.clone(),
            mac: attached.mac.clone(),
            sandbox: call.netns.clone(),
            more: [("mtu".to_owned(), attached.mtu.into())].into_iter().collect(),
        },
    ]);
    let mut ips: Vec<Ip> = attached.addresses.iter().map(|address| ip(address, attached)).collect();
    let route = |route: &CniRoute| Route { dst: route.dst.clone(), gw: route.gw.clone(), ..Route::default() };
    let mut routes: Vec<Route> = attached.routes.iter().map(route).collect();
    let mut dns = Dns::default();
    if let Some(given) = given {
        // The other plugin has not heard of the IPv6 addresses, which follow from those that it has given.
        ips = given.ips.into_iter().chain(ips.into_iter().filter(Ip::is_ipv6)).collect();
        routes = given.routes.into_iter().chain(routes.into_iter().filter(Route::is_ipv6)).collect();
        dns = given.dns;
    }
    outcome.ips.extend(ips.into_iter().map(|ip: Ip| Ip { interface: Some(inside), ..ip }));
    outcome.routes.extend(routes);
    match &conf.dns {
        Some(dns) if !dns.is_empty() => outcome.dns = dns.clone(),
        Some(_) | None if !dns.is_empty() => outcome.dns = dns,
        Some(_) | None => {}
    }
    outcome
}
