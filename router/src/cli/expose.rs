//! `weft expose`: gives the host an address on the bridge, and makes it the gateway of the containers that are attached already.

use weft_api::{ApiError, Attach, Attachment, Namespace, Request, attachment_id};

use super::{Context, error::CliError, status};
use crate::exit_code::ExitCode;

/// How long the router may take for one container, in milliseconds.
const TIMEOUT_MS: u64 = 10_000;

pub(super) fn run(context: &mut Context<'_>, cidr: Option<String>) -> Result<ExitCode, CliError> {
    let response = context.call(&Request::Expose { cidr })?;
    for attachment in status::get(context)?.attachments.iter().filter(|attachment| attachment.default_route) {
        if let Err(error) = attach_again(context, attachment) {
            let id = &attachment.id;
            context
                .output
                .error(&format!("{id} may have no default route; run `weft attach` for it again: {error}"));
        }
    }
    context.show(response)
}

/// Attaches a container as it is attached, which adds its default route. The router cannot open a namespace by itself.
fn attach_again(context: &Context<'_>, attachment: &Attachment) -> Result<(), ApiError> {
    let namespace = Namespace::open(&attachment.netns)?;
    if namespace.path().starts_with("/proc") && attachment.id != attachment_id(namespace.inode()) {
        return Err(ApiError::failed(format!("{} may belong to another process by now", attachment.netns)));
    }
    let request = Request::Attach(Attach {
        id: Some(attachment.id.clone()),
        addresses: Vec::new(),
        ifname: attachment.interface.clone(),
        default_route: true,
        unlocked: !attachment.locked,
        netns: attachment.netns.clone(),
        netns_inode: namespace.inode(),
        timeout_ms: TIMEOUT_MS,
        names: Vec::new(),
    });
    context.client.call_with(&request, &namespace.into_descriptors()?).map(drop)
}
