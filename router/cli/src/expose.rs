//! `weft expose`: gives the host an address on the bridge that containers may connect to, and makes
//! it the default gateway of attached containers.

use std::thread;

use weft_api::{ApiError, Attachment, Client, Request};

use super::{Context, error::CliError, status};
use crate::exit_code::ExitCode;

pub(super) fn run(context: &mut Context<'_>, cidr: Option<String>) -> Result<ExitCode, CliError> {
    let response = context.call(&Request::Expose { cidr })?;

    // Repeating an attachment adds its default route. The CLI does that, because the path of a
    // network namespace may not be visible to the router.
    let mut attachments = status::get(context)?.attachments;
    attachments.retain(|attachment| attachment.default_route);
    for batch in attachments.chunks(Attachment::BATCH) {
        for (id, error) in attach_again(&context.client, batch) {
            context.output.error(&format!(
                "{id} may have no default route; run `weft attach` for it again: {error}"
            ));
        }
    }
    context.show(response)
}

/// Repeats these attachments at the same time. Returns the ids of those that failed, and why.
fn attach_again<'a>(client: &Client, batch: &'a [Attachment]) -> Vec<(&'a str, ApiError)> {
    let repeat = |attachment: &'a Attachment| {
        let result = attachment
            .again()
            .and_then(|(request, descriptors)| client.call_with(&request, &descriptors));
        Some((attachment.id.as_str(), result.err()?))
    };
    thread::scope(|scope| {
        let threads = Vec::from_iter(batch.iter().map(|one| scope.spawn(move || repeat(one))));
        let join = |thread: thread::ScopedJoinHandle<'_, _>| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().filter_map(join).collect()
    })
}
