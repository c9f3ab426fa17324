//! `weft route`: lists the subnet routes, and approves or withdraws announcements.
//!
//! A host *announces* the subnets in its `--routed-subnets`. Peers use the announcement of a member
//! only once an admin (a host with the cluster secret) has approved it.

use weft_api::{Request, Response, Status};
use weft_gossip::{ClusterEntry, PeerName};
use weft_router::routes::entries::{RouteApproval, RouteWithdrawal, id_of};

use super::args::Route;
use super::table::Table;
use super::{Context, cluster_entry, error::CliError, status, vip};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, arguments: &Route) -> Result<ExitCode, CliError> {
    let Some((subnet, host)) = arguments.subnet.zip(arguments.peer.as_deref()) else {
        let status = status::get(context)?;
        let json = serde_json::json!({ "routes": status.routes });
        return vip::list(context, &json, &text(&status));
    };

    let subnet = subnet.trunc();
    let id = (peer_name(context, host)?, id_of(subnet));
    // Deleting the approval would not stop an admin, which needs none.
    let entries = cluster_entry::with_exclusions(if arguments.remove {
        ClusterEntry::new(&id, Some(&RouteWithdrawal))
    } else {
        ClusterEntry::new(&id, Some(&RouteApproval))
    });
    let submitted = cluster_entry::submit_all(context, &arguments.signing, entries.into_iter())?;
    let verb = if arguments.remove {
        "may no longer"
    } else {
        "may"
    };
    let lines = vec![format!("{host} {verb} announce {subnet}")];
    submitted.finish(context, lines)
}

/// Resolves a nickname. A peer name is taken without asking the router, so that the route of a host
/// that is gone can be withdrawn.
fn peer_name(context: &Context<'_>, host: &str) -> Result<PeerName, CliError> {
    if let Ok(name) = host.parse() {
        return Ok(name);
    }
    let name = host.to_owned();
    let Response::PeerName(name) = context.call(&Request::PeerResolve { name })? else {
        return Err(CliError::Unexpected);
    };
    name.parse().map_err(|_| CliError::Unexpected)
}

fn text(status: &Status) -> String {
    if status.routes.is_empty() {
        return "no routed subnets; a host announces those in its `routed-subnets`\n".to_owned();
    }
    let mut table = Table::new(["SUBNET", "HOST"]);
    for route in &status.routes {
        table.row([route.subnet.to_string(), route.host.clone()]);
    }
    table.render(&[])
}
