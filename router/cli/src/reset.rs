//! `weft reset`: makes the router leave the cluster and remove its state. If the router is not
//! running, `--force` makes the CLI clean up the host itself.
//!
//! Running containers lose their interface, so the command asks for confirmation. Without a
//! terminal, it fails unless `--yes` or `--force` is given.

use std::{
    io::{self, IsTerminal},
    time::Duration,
};

use anyhow::Context as _;
use weft_api::{ApiError, Attachment, ErrorCode, Request, Response, Role, Status};

use super::{
    Context,
    args::{Consent, RouterFlags},
    error::CliError,
    table::{printable, spaced},
};
use crate::exit_code::ExitCode;
use weft_router::containers::io::resolver;
use weft_router::daemon;

/// Maximum time for the router to exit after leaving the cluster.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

const LAST_ADMIN: &str = "warning: this is the last admin. Without one, hosts, policies and VIPs \
                          cannot be changed. Make another first, with `weft token --admin`, or run \
                          `weft secret rotate` on a member afterwards.";

pub(super) fn run(
    context: &mut Context<'_>,
    consent: Consent,
    router: &RouterFlags,
) -> Result<ExitCode, CliError> {
    if !confirm(context, consent, "reset")? {
        context.output.text("nothing was changed\n")?;
        return Ok(ExitCode::Failed);
    }
    let response = leave(context, consent.force, router, "reset")?;
    context.show(response)
}

/// Leaves the cluster without asking. Errors suggest `--force` for the given `command`.
pub(super) fn leave(
    context: &Context<'_>,
    force: bool,
    router: &RouterFlags,
    command: &str,
) -> Result<Response, CliError> {
    match context.client.call(&Request::Reset { force }) {
        Ok(response) => {
            // Wait for the router to exit, so that an immediately following `weft launch` does not
            // find it still running.
            if !context.client.wait_for_end(EXIT_TIMEOUT) {
                return Err(anyhow::anyhow!(
                    "the router has left the cluster but is still running"
                )
                .into());
            }
            resolver::remove_unused();
            Ok(response)
        }
        Err(error) if error.code == ErrorCode::NoRouter && force => {
            let lines = daemon::offline_reset(&router.state_dir, &router.bridge)?;
            resolver::remove_unused();
            Ok(Response::Done(lines))
        }
        Err(error) if error.code == ErrorCode::NoRouter => {
            Err(CliError::Api(ApiError::no_router(format!(
                "{}; `weft {command} --force` cleans up this host without it",
                error.message
            ))))
        }
        Err(error) if error.code == ErrorCode::NotNow && !force => {
            Err(CliError::Api(ApiError::not_now(format!(
                "{error}; `weft {command} --force` leaves without telling the cluster"
            ))))
        }
        Err(error) => Err(error.into()),
    }
}

/// Lists the containers that would be detached, and asks for confirmation, unless a flag of
/// `command` has given it.
pub(super) fn confirm(
    context: &mut Context<'_>,
    consent: Consent,
    command: &str,
) -> Result<bool, CliError> {
    let status = context.client.call(&Request::Status);
    if matches!(&status, Ok(Response::Status(status)) if is_last_admin(status)) {
        context.output.error(LAST_ADMIN);
    }
    if consent.yes || consent.force {
        return Ok(true);
    }
    if !io::stdin().is_terminal() {
        return Err(CliError::Usage(format!(
            "this removes the host from the cluster, and there is no terminal to ask on; confirm \
             with `weft {command} --yes`"
        )));
    }

    let question = match status {
        Ok(Response::Status(status)) => prompt(&status.peer.nickname, &status.attachments),
        // No need to ask: without a router and without `--force`, the caller refuses to touch a
        // host that has state, and tells the user what to do.
        Err(error) if error.code == ErrorCode::NoRouter => return Ok(true),
        Ok(_) | Err(_) => prompt("this host", &[]),
    };
    context.output.text(&question)?;
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .context("cannot read the confirmation from stdin")?;
    Ok(matches!(answer.trim(), "y" | "yes"))
}

/// Whether members would be left without an admin that runs.
fn is_last_admin(status: &Status) -> bool {
    status.peer.role == Role::Admin
        && status.peers.iter().any(|peer| peer.role == Role::Member)
        && !status
            .peers
            .iter()
            .any(|peer| peer.role == Role::Admin && peer.reachable)
}

fn prompt(host: &str, attachments: &[Attachment]) -> String {
    let mut lost = String::new();
    if !attachments.is_empty() {
        lost.push_str("These containers will lose their interface and IP address:\n");
    }
    for attachment in attachments {
        let name = attachment.display_name();
        let addresses = spaced(&attachment.addresses);
        let line = format!("  {name} {} {addresses}", attachment.interface);
        lost.push_str(&printable(&line));
        lost.push('\n');
    }
    format!(
        "{lost}Remove {} from the cluster permanently? [y/N] ",
        printable(host)
    )
}

#[cfg(test)]
mod tests {
    use weft_api::AttachmentState;

    use super::*;

    #[test]
    fn the_prompt_lists_the_containers_that_will_be_detached() {
        let attachment = Attachment {
            id: "netns-1".to_owned(),
            netns: "/run/netns/c1".to_owned(),
            interface: "eth0".to_owned(),
            mac: String::new(),
            addresses: vec!["10.32.0.1/12".parse().unwrap()],
            state: AttachmentState::Ok,
            spoof_check: true,
            default_route: false,
            pod: None,
            names: Vec::new(),
            labels: weft_api::ContainerLabels::new(),
            health: weft_api::Health::Ready,
            network: None,
            is_private: false,
            networks: Vec::new(),
        };
        let names = vec!["web.shop".to_owned(), "0c97fabc4ac4.shop".to_owned()];
        let in_docker = Attachment {
            netns: "docker/78c48b79aea2".to_owned(),
            names,
            ..attachment.clone()
        };
        let expected = "These containers will lose their interface and IP address:
  /run/netns/c1 eth0 10.32.0.1/12
  web.shop eth0 10.32.0.1/12
Remove host1 from the cluster permanently? [y/N] ";
        assert_eq!(prompt("host1", &[attachment, in_docker]), expected);
        assert_eq!(
            prompt("host1", &[]),
            "Remove host1 from the cluster permanently? [y/N] "
        );
    }
}
