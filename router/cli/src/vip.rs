//! `weft publish` and `weft egress`: ingress and egress through virtual IPs (VIPs) in the hosts'
//! LAN.

use std::net::SocketAddr;
use std::time::Duration;

use weft_api::Status;

use super::args::{Egress, Publish};
use super::table::Table;
use super::value::vip::{FullName, NamedPort, VipAddress, VipPort};
use super::{Context, cluster_entry, error::CliError, status};
use crate::exit_code::ExitCode;
use weft_router::io::clock;
use weft_router::vip::entries;

/// How long a command waits for a VIP to get an owner (the host elected to answer for it), and the
/// polling interval. A timeout is reported, but is no error.
const TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(50);

/// Publishes or removes a port of a VIP. Without an address, lists the published services.
pub(super) fn publish(context: &mut Context<'_>, arguments: Publish) -> Result<ExitCode, CliError> {
    let Some(VipPort(at, protocol)) = arguments.at else {
        let status = status::get(context)?;
        let json = serde_json::json!({ "published": status.published });
        return list(context, &json, &published(&status));
    };
    let to = match (arguments.to, arguments.remove) {
        (_, true) => None,
        (Some(NamedPort(name, port)), false) => Some(entries::Published {
            name,
            port,
            is_local: arguments.local,
        }),
        (None, false) => {
            return Err(CliError::Usage(format!(
                "missing backend NAME:PORT, as in `weft publish {at} web:8443`"
            )));
        }
    };

    let is_this_port = |line: &weft_api::Published| {
        SocketAddr::new(line.address, line.port) == at
            && line.protocol.eq_ignore_ascii_case(protocol.name())
    };
    let shown = port(at, &protocol.name().to_lowercase());
    // Read before the change, after which a removed port looks like one that was never published.
    let is_unknown = to.is_none() && !status::get(context)?.published.iter().any(is_this_port);
    let submitted =
        cluster_entry::submit(context, &arguments.signing, &[((at, protocol), to.clone())])?;

    let mut lines = Vec::new();
    if let Some(backend) = to {
        let host = wait_for(context, |status| {
            status.published.into_iter().find(is_this_port)?.host
        })?;
        lines.push(format!(
            "{shown} forwards to {}:{}{}, {}",
            backend.name,
            backend.port,
            local_mark(backend.is_local),
            owner_text(host)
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
    let address = arguments.address.map(|VipAddress(address)| address);
    let new = if arguments.remove { None } else { address };
    if new.is_none() && !arguments.remove {
        return Err(CliError::Usage(format!(
            "missing egress IP, as in `weft egress {name} 192.0.2.51`"
        )));
    }
    let is_unknown = new.is_none()
        && status::get(context)?
            .egress
            .iter()
            .all(|line| line.name != name);

    // A name has one entry for each IP version. `--remove` without an address deletes both.
    let versions = address.map_or(vec![false, true], |address| vec![address.is_ipv6()]);
    let values: Vec<_> = versions
        .into_iter()
        .map(|is_ipv6| ((name.clone(), is_ipv6), new.map(entries::Egress)))
        .collect();
    let submitted = cluster_entry::submit(context, &arguments.signing, &values)?;

    let mut lines = Vec::new();
    if let Some(address) = new {
        let host = wait_for(context, |status| {
            status
                .egress
                .into_iter()
                .find(|line| line.address == address)?
                .host
        })?;
        lines.push(format!(
            "{name} uses egress IP {address}, {}",
            owner_text(host)
        ));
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

fn owner_text(host: Option<String>) -> String {
    match host {
        Some(host) => format!("VIP owned by {host}"),
        None => "but the VIP has no owner yet; see `weft status`".to_owned(),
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

/// Formats an address and port in command-line syntax, where TCP is implied.
pub(super) fn port(at: SocketAddr, protocol: &str) -> String {
    if protocol == "tcp" {
        at.to_string()
    } else {
        format!("{at}/{protocol}")
    }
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
        let at = port(SocketAddr::new(line.address, line.port), &line.protocol);
        table.row([
            at,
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
            line.address.to_string(),
            status::or_nothing(line.host.as_ref()),
        ]);
    }
    table.render(&[])
}
