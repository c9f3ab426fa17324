//! `weft route`: lists the subnet routes, and approves announcements in a cluster with a CA.

use weft_api::{Request, Response, Status};
use weft_gossip::PeerName;
use weft_router::routes::entries::{RouteApproval, id_of};

use super::args::Route;
use super::table::Table;
use super::{Context, cluster_entry, error::CliError, status, vip};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, arguments: &Route) -> Result<ExitCode, CliError> {
    let Some((subnet, host)) = arguments.subnet.zip(arguments.peer.as_deref()) else {
        let status = status::get(context)?;
        return vip::list(context, &serde_json::json!({ "routes": status.routes }), &text(&status));
    };
    if arguments.signing.key_file.is_none() {
        let advice =
            "specify the CA private key with --key-file; without a CA, `routed-subnets` needs no approval";
        return Err(CliError::Usage(advice.to_owned()));
    }
    let subnet = subnet.trunc();
    let approval = ((peer_name(context, host)?, id_of(subnet)), (!arguments.remove).then_some(RouteApproval));
    let Some(submitted) = cluster_entry::make(context, &arguments.signing, &[approval])? else {
        return Ok(ExitCode::Done);
    };
    let verb = if arguments.remove { "may no longer" } else { "may" };
    let mut lines = vec![format!("{host} {verb} announce {subnet}")];
    lines.extend(submitted.verify(context)?);
    context.show(Response::Done(lines))
}

/// Resolves a nickname. A peer name needs no router, so that the CA can sign offline.
fn peer_name(context: &Context<'_>, host: &str) -> Result<PeerName, CliError> {
    if let Ok(name) = host.parse() {
        return Ok(name);
    }
    let Response::Done(lines) = context.call(&Request::PeerKey { name: Some(host.to_owned()) })? else {
        return Err(CliError::Unexpected);
    };
    let key = lines.first().and_then(|line| <[u8; 32]>::try_from(hex::decode(line).ok()?).ok());
    key.map(|key| PeerName::of_key(&key)).ok_or(CliError::Unexpected)
}

fn text(status: &Status) -> String {
    if status.routes.is_empty() {
        return "no routed subnets; a host announces those in its `routed-subnets`\n".to_owned();
    }
    let mut table = Table::new(["SUBNET", "HOST"]);
    for route in &status.routes {
        table.row([route.subnet.clone(), route.host.clone()]);
    }
    table.render(&[])
}
