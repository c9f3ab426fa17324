//! `weft ipam`: allocates and releases addresses without attaching anything.

use weft_api::{Request, Response};

use super::{Context, args::IpamCommand, error::CliError};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, command: IpamCommand) -> Result<ExitCode, CliError> {
    let request = match command {
        IpamCommand::Allocate {
            allocation,
            cidr,
            wait,
        } => Request::IpamAllocate {
            id: allocation.id.into(),
            cidr: cidr.map(|cidr| cidr.to_string()),
            timeout_ms: wait.timeout.as_millis(),
        },
        IpamCommand::Claim {
            allocation,
            cidr,
            wait,
        } => Request::IpamClaim {
            id: allocation.id.into(),
            cidr: cidr.to_string(),
            timeout_ms: wait.timeout.as_millis(),
        },
        IpamCommand::Release { allocation, cidr } => {
            let cidr = cidr.map(|cidr| cidr.to_string());
            return release(context, allocation.id.into(), cidr);
        }
        IpamCommand::Lookup { allocation, cidr } => Request::IpamLookup {
            id: allocation.id.into(),
            cidr: cidr.map(|cidr| cidr.to_string()),
        },
    };
    context.call_and_show(&request)
}

fn release(
    context: &mut Context<'_>,
    id: String,
    cidr: Option<String>,
) -> Result<ExitCode, CliError> {
    let lookup = Request::IpamLookup {
        id: id.clone(),
        cidr: None,
    };
    // The lookup fails for an ID without addresses.
    let before = context.call(&lookup).ok();
    let Response::Done(messages) = context.call(&Request::IpamRelease { id, cidr })? else {
        return Err(CliError::Unexpected);
    };
    let changed = before.is_some() && context.call(&lookup).ok() != before;
    context.show(Response::Written { changed, messages })
}
