//! `weft ipam`: allocates and releases addresses without attaching anything.

use weft_api::Request;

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
        IpamCommand::Release { allocation, cidr } => Request::IpamRelease {
            id: allocation.id.into(),
            cidr: cidr.map(|cidr| cidr.to_string()),
        },
        IpamCommand::Lookup { allocation, cidr } => Request::IpamLookup {
            id: allocation.id.into(),
            cidr: cidr.map(|cidr| cidr.to_string()),
        },
    };
    context.call_and_show(&request)
}
