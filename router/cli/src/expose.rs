//! `weft expose`: opens the host's address on the bridge, and makes it the default gateway of
//! attached containers.

use weft_api::Request;

use super::{Context, error::CliError, status};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, cidr: Option<String>) -> Result<ExitCode, CliError> {
    let response = context.call(&Request::Expose { cidr })?;
    for attachment in status::get(context)?
        .attachments
        .iter()
        .filter(|attachment| attachment.default_route)
    {
        let again = attachment
            .again()
            .and_then(|(request, descriptors)| context.client.call_with(&request, &descriptors));
        if let Err(error) = again {
            let id = &attachment.id;
            context.output.error(&format!(
                "{id} may have no default route; run `weft attach` for it again: {error}"
            ));
        }
    }
    context.show(response)
}
