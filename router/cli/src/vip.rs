//! `weft publish` and `weft egress`: ingress and egress through a host's own addresses, or through
//! virtual IPs (VIPs) in the hosts' LAN.

use std::time::Duration;

use weft_api::Status;
use weft_gossip::ClusterEntry;

use super::args::{Egress, Publish};
use super::table::Table;
use super::{Context, cluster_entry, error::CliError, status};
use crate::exit_code::ExitCode;
use weft_router::entries::arguments::{FullName, VipOrHost, VipPort};
use weft_router::entries::places;
use weft_router::io::clock;
use weft_router::vip::binding::FixedHost;
use weft_router::vip::entries;
use weft_router::vip::ports::{Place, Ports};

/// How long a command waits for a VIP to get an owner (the host elected to answer for it), and the
/// polling interval. A timeout is reported, but is no error.
const TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(50);

/// Publishes or removes ports. Without any, lists the published services.
pub(super) fn publish(context: &mut Context<'_>, arguments: Publish) -> Result<ExitCode, CliError> {
    let Some(VipPort(ports)) = arguments.at else {
        let status = status::get(context)?;
        let json = serde_json::json!({ "published": status.published });
        return list(context, &json, &published(&status));
    };
    let to = match (arguments.to, arguments.remove) {
        (_, true) => None,
        (Some(backend), false) => {
            Some(places::backend(&ports, backend, arguments.local).map_err(CliError::Usage)?)
        }
        (None, false) => {
            return Err(CliError::Usage(format!(
                "missing backend NAME:PORT, as in `weft publish {ports} web:8443`"
            )));
        }
    };

    // Read before the change, after which a removed port looks like one that was never published.
    let before = status::get(context)?;
    let (at, peer) = match to {
        Some(_) => places::resolve_published(&ports.at, &before)?,
        None => places::resolve(&ports.at, &before)?,
    };
    let to = to.map(|to| entries::Published { peer, ..to });
    let ports = Ports { at, ..ports };
    let shown = ports.to_string();
    let is_this_port = |line: &weft_api::Published| line.ports() == shown;
    let is_unknown = to.is_none() && !before.published.iter().any(is_this_port);
    let entry = [ports.entry(to.clone())].into_iter();
    let submitted = cluster_entry::submit_all(context, &arguments.signing, entry)?;

    let mut lines = Vec::new();
    if let Some(backend) = to {
        let host = wait_for(context, |status| {
            status.published.into_iter().find(is_this_port)?.host
        })?;
        lines.push(format!(
            "{shown} forwards to {}{}{}",
            ports.target(&backend),
            local_mark(backend.is_local),
            owner_text(&ports.at, host)
        ));
    }
    if is_unknown {
        lines.push(format!(
            "nothing was published at {shown}; `weft publish` lists published services"
        ));
    }
    submitted.finish(context, lines)
}

pub(super) fn egress(context: &mut Context<'_>, arguments: Egress) -> Result<ExitCode, CliError> {
    let Some(FullName(name)) = arguments.name else {
        let status = status::get(context)?;
        let json = serde_json::json!({ "egress": status.egress });
        return list(context, &json, &egress_text(&status));
    };
    if arguments.address.is_none() && !arguments.remove {
        return Err(CliError::Usage(format!(
            "missing host or egress IP, as in `weft egress {name} 192.0.2.51`"
        )));
    }
    let before = status::get(context)?;
    let typed = arguments.address.map(|VipOrHost(at)| at);
    let resolved = typed.map(|at| places::resolve(&at, &before)).transpose()?;
    let (given, peer) = resolved.unzip();
    let new = given.clone().filter(|_| !arguments.remove);
    let own = Vec::from_iter(before.egress.iter().filter(|line| line.name == name));
    let is_unknown = new.is_none() && own.is_empty();

    let host = own.iter().find_map(|line| line.fixed_host.as_ref());
    if let (Some(Place::Host(named)), Some(host), true) = (&given, host, arguments.remove)
        && named != host
    {
        let text = format!("{name} leaves through {host}, not {named}; specify {host}, or no host");
        return Err(anyhow::anyhow!(text).into());
    }
    let of_host = |host: Option<entries::HostEgress>| ClusterEntry::new(&name, host.as_ref());
    let of_vip = |is_ipv6: bool, vip: Option<entries::Egress>| {
        ClusterEntry::new(&(name.clone(), is_ipv6), vip.as_ref())
    };
    let change = match (given, arguments.remove) {
        (None, _) => vec![of_host(None), of_vip(false, None), of_vip(true, None)],
        (Some(Place::Vip(vip)), true) => vec![of_vip(vip.is_ipv6(), None)],
        (Some(Place::Host(_)), true) => vec![of_host(None)],
        (Some(Place::Vip(vip)), false) => {
            cluster_entry::with_exclusions(of_vip(vip.is_ipv6(), Some(entries::Egress(vip))))
        }
        (Some(Place::Host(nickname)), false) => {
            let peer = peer.flatten();
            let host = entries::HostEgress(FixedHost { nickname, peer });
            cluster_entry::with_exclusions(of_host(Some(host)))
        }
    };
    let submitted = cluster_entry::submit_all(context, &arguments.signing, change.into_iter())?;

    let mut lines = Vec::new();
    if let Some(at) = new {
        let source = at.to_string();
        let host = wait_for(context, |status| {
            let mut all = status.egress.into_iter();
            all.find(|line| line.source() == source)?.host
        })?;
        let what = match at {
            Place::Vip(_) => "egress IP",
            Place::Host(_) => "the address of",
        };
        lines.push(format!("{name} uses {what} {at}{}", owner_text(&at, host)));
    }
    if is_unknown {
        lines.push(format!(
            "{name} had no egress IP; `weft egress` lists egress IPs"
        ));
    }
    submitted.finish(context, lines)
}

/// Polls the status until `found` returns a value or the timeout expires.
fn wait_for<T>(
    context: &Context<'_>,
    found: impl Fn(Status) -> Option<T>,
) -> Result<Option<T>, CliError> {
    let deadline = clock::now() + TIMEOUT;
    loop {
        let result = found(status::get(context)?);
        if result.is_some() || deadline <= clock::now() {
            return Ok(result);
        }
        clock::pause(INTERVAL);
    }
}

/// Returns what follows the backend of a port, to show `--local`.
pub(super) fn local_mark(is_local: bool) -> &'static str {
    if is_local { " (local)" } else { "" }
}

/// Returns the end of a sentence about `place`, whose connections `host` forwards.
fn owner_text(place: &Place, host: Option<String>) -> String {
    match (place, host) {
        (Place::Vip(_), Some(host)) => format!(", VIP owned by {host}"),
        (Place::Vip(_), None) => ", but the VIP has no owner yet; see `weft status`".to_owned(),
        (Place::Host(_), Some(_)) => String::new(),
        (Place::Host(host), None) => format!(", but {host} has not begun; see `weft status`"),
    }
}

/// Prints a listing in the selected output format.
pub(super) fn list(
    context: &mut Context<'_>,
    json: &serde_json::Value,
    text: &str,
) -> Result<ExitCode, CliError> {
    if context.json {
        context.output.json(json)?;
    } else {
        context.output.text(text)?;
    }
    Ok(ExitCode::Done)
}

fn published(status: &Status) -> String {
    if status.published.is_empty() {
        return "no published services; add one with `weft publish ADDRESS:PORT NAME:PORT`\n"
            .to_owned();
    }
    let mut table = Table::new(["ADDRESS", "TO", "HOST", "SERVING", "OUT OF ROTATION"]);
    for line in &status.published {
        let idle = line
            .out_of_rotation
            .iter()
            .map(|idle| format!("{} on {} ({})", idle.address, idle.host, idle.reason));
        table.row([
            line.ports(),
            format!("{}{}", line.to, local_mark(line.is_local)),
            status::or_nothing(line.host.as_ref()),
            status::or_nothing(line.serving),
            Vec::from_iter(idle).join(", "),
        ]);
    }
    if status
        .published
        .iter()
        .all(|line| line.out_of_rotation.is_empty())
    {
        table.hide(&["SERVING", "OUT OF ROTATION"]);
    }
    table.render(&[])
}

fn egress_text(status: &Status) -> String {
    if status.egress.is_empty() {
        return "no egress IPs; add one with `weft egress NAME ADDRESS`\n".to_owned();
    }
    let mut table = Table::new(["NAME", "ADDRESS", "HOST"]);
    for line in &status.egress {
        table.row([
            line.name.clone(),
            line.source(),
            status::or_nothing(line.host.as_ref()),
        ]);
    }
    table.render(&[])
}
