//! The verbs of `weft-ipam`, which allocates addresses for other CNI plugins that set up the
//! interface themselves.
//!
//! Addresses are leased under the ID `container/interface`.

use weft_api::{CniLease, PendingOperation, Request};

use crate::{
    call::{CniCall, NetConf},
    error::Error,
    io::fault,
    response::Response,
    result::{CniResult, Ip},
    system::System,
    verbs::{ADDRESS_TIMEOUT_MS, remove, unexpected_response},
};

pub(crate) fn add(
    call: &CniCall,
    conf: &NetConf,
    system: &mut impl System,
) -> Result<CniResult, Error> {
    // An earlier DEL may still be pending. Replay it now, so that it cannot undo this ADD.
    let operation = PendingOperation::Release(call.name.clone());
    system.replay_pending(&operation)?;

    // Each address is one request, in which `None` lets the router choose.
    let asked = conf.addresses(&call.arguments.addresses);
    let wanted: Vec<Option<String>> = if asked.is_empty() {
        vec![None]
    } else {
        asked.into_iter().map(Some).collect()
    };
    let mut result = CniResult {
        dns: conf.dns.clone().unwrap_or_default(),
        ..CniResult::default()
    };
    for address in wanted {
        let lease = CniLease {
            name: call.name.clone(),
            network: conf.name.clone(),
            address,
            subnet: conf.ipam.subnet.clone(),
            timeout_ms: ADDRESS_TIMEOUT_MS,
        };
        fault::reached("asking");
        let leased = system.send(&Request::CniLease(lease));
        fault::reached("asked");
        match leased {
            Ok(Response::Addresses(addresses)) => {
                for address in addresses {
                    let mut ip = Ip::new(address, None, None);
                    // The configured gateway applies to IPv4 only.
                    if !ip.is_ipv6() {
                        ip.gateway.clone_from(&conf.ipam.gateway);
                    }
                    result.ips.push(ip);
                }
            }
            Ok(_) => return Err(unexpected_response()),
            Err(error) => {
                // Release the addresses leased so far, including any that the router allocated for
                // the failed request. If that fails too, the first error is the one to report.
                let _ = remove(system, &operation);
                return Err(error.into());
            }
        }
    }
    result.routes = conf.ipam.routes.clone().unwrap_or_default();
    Ok(result)
}

pub(crate) fn del(call: &CniCall, system: &mut impl System) -> Result<(), Error> {
    remove(system, &PendingOperation::Release(call.name.clone()))
}

pub(crate) fn check(call: &CniCall, conf: &NetConf, system: &mut impl System) -> Result<(), Error> {
    let asked = Request::IpamLookup {
        id: call.name.lease_id(),
        cidr: None,
    };
    let Response::Addresses(held) = system.send(&asked)? else {
        return Err(unexpected_response());
    };

    let without_prefix = |address: &str| address.split('/').next().unwrap_or_default().to_owned();
    let held: Vec<String> = held.iter().map(|address| without_prefix(address)).collect();
    let previous = conf.previous()?.unwrap_or_default();
    // `prevResult` may also contain addresses from other plugins, so one match with the router's
    // leases is enough.
    let expected: Vec<String> = previous
        .ips
        .iter()
        .map(|ip| without_prefix(&ip.address))
        .collect();
    if expected.is_empty() || expected.iter().any(|address| held.contains(address)) {
        return Ok(());
    }
    let id = call.name.lease_id();
    let expected = expected.join(", ");
    let held = held.join(", ");
    Err(Error::rejected(format!(
        "{id} has the addresses {held}, but prevResult has {expected}"
    )))
}
