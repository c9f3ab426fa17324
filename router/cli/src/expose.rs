//! `weft expose`: gives the host an address on the bridge that containers may connect to, and makes
//! it the default gateway of attached containers.

use weft_api::Request;

use super::{Context, error::CliError, status};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, cidr: Option<String>) -> Result<ExitCode, CliError> {
    let response = context.call(&Request::Expose { cidr })?;

    // Repeating an attachment adds its default route. The CLI does that, because the path of a
    // network namespace may not be visible to the router.
    for attachment in status::get(context)?.attachments {
        if !attachment.default_route {
            continue;
        }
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
