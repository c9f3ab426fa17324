//! `weft attach` and `weft detach`. The CLI opens the network namespace itself, because the path
//! may not be visible to the router.
//!
//! The CLI also writes and removes the files in `/etc/netns/NAME`, because the router may be unable
//! to write to `/etc`. Both commands remove the files that deleted namespaces have left behind.

use weft_api::{
    ApiError, Attachment, Namespace, NetnsError, Request, Response, Status, attachment_id,
    default_name, full_name,
};

use super::{
    Context,
    args::{Attach, Detach},
    error::CliError,
};
use crate::exit_code::ExitCode;
use weft_router::containers::io::resolver::{self, ResolverFiles};

pub(super) fn attach(context: &mut Context<'_>, arguments: Attach) -> Result<ExitCode, CliError> {
    let netns = arguments.netns;
    let opened = Namespace::open(&netns).map_err(|error| with_hint(error, &netns))?;
    let typed = NetnsArgument {
        netns,
        id: attachment_id(opened.inode()),
    };

    let namespace = arguments.namespace.map(String::from);
    let mut names: Vec<String> = arguments.names.into_iter().map(String::from).collect();
    if names.is_empty() && namespace.is_some() {
        // `--namespace` is a scope for DNS names, not the network namespace. It reaches the router
        // only as the suffix in `NAME.NAMESPACE`, so there must be at least one name.
        names.push(default_name(opened.path()).unwrap_or_else(|| typed.id.clone()));
    }
    let addresses = arguments.addresses.iter().map(ToString::to_string);
    let request = Request::Attach(weft_api::Attach {
        id: arguments.id.map(String::from),
        addresses: addresses.collect(),
        ifname: arguments.ifname.to_string(),
        default_route: !arguments.no_default_route,
        no_spoof_check: arguments.no_spoof_check,
        netns: opened.path().display().to_string(),
        netns_inode: opened.inode(),
        timeout_ms: arguments.wait.timeout.as_millis(),
        names: names
            .iter()
            .map(|name| full_name(name, namespace.as_deref()))
            .collect(),
        labels: arguments
            .labels
            .into_iter()
            .map(|label| (label.key, label.value))
            .collect(),
    });
    let resolver = ResolverFiles::of(opened.path());
    let descriptors = opened.into_descriptors()?;
    let response = context
        .client
        .call_with(&request, &descriptors)
        .map_err(|error| typed.explain(error))?;

    if let Some(resolver) = resolver
        && answers_names(context)
        && let Err(error) = resolver.write()
    {
        // Not fatal: the container is already attached.
        context.output.error(&format!(
            "cannot configure DNS in {}, so container names will not resolve: {error}",
            typed.netns
        ));
    }
    if let Response::Addresses(given) = &response {
        for address in arguments.addresses {
            if !given.contains(&format!("{address}/32")) {
                continue;
            }
            context.output.error(&format!(
                "{address} is outside the IPAM range, so it was added as a /32 with no subnet \
                 route; to change that, detach and attach with a prefix length, such as \
                 {address}/24"
            ));
        }
    }
    resolver::remove_orphans();
    context.show(response)
}

/// Explains a missing namespace whose name may be that of a container.
fn with_hint(error: NetnsError, name: &str) -> ApiError {
    if !matches!(error, NetnsError::Missing(_)) || name.contains(['/', ':']) {
        return error.into();
    }
    ApiError::failed(format!(
        "{error}; for a Docker container, pass `pid:$(docker inspect -f '{{{{.State.Pid}}}}' \
         {name})`"
    ))
}

/// Whether the router's DNS server works. The status says so too, but grows with the host.
fn answers_names(context: &Context<'_>) -> bool {
    let answer = context.client.call(&Request::DockerHost);
    matches!(answer, Ok(Response::DockerHost(host)) if host.has_dns)
}

/// Returns the status for a step that can do without it.
fn status(context: &Context<'_>) -> Option<Box<Status>> {
    let Ok(Response::Status(status)) = context.client.call(&Request::Status) else {
        return None;
    };
    Some(status)
}

/// A namespace argument as the user typed it, and the default attachment ID derived from it.
struct NetnsArgument {
    netns: String,
    id: String,
}

impl NetnsArgument {
    /// Replaces the derived ID in an error message with the user's argument.
    fn explain(&self, error: ApiError) -> ApiError {
        ApiError {
            message: error.message.replace(&self.id, &self.netns),
            ..error
        }
    }
}

/// Finds a local container by name or ID, and returns one of its attachments. Returns `None` if
/// `name` is also the name of a namespace, which takes precedence.
fn find_container(context: &Context<'_>, name: &str) -> Result<Option<Attachment>, CliError> {
    let path = Namespace::locate(name)?;
    if path.exists() {
        return Ok(None);
    }
    let mut found = status(context)
        .map(|status| status.attachments)
        .unwrap_or_default();
    if found
        .iter()
        .any(|one| path.as_os_str() == one.netns.as_str())
    {
        return Ok(None); // The namespace was just deleted, but is still attached.
    }
    found
        .retain(|one| one.id == name || one.names.iter().any(|own| own.eq_ignore_ascii_case(name)));
    let Some(one) = found.pop() else {
        return Ok(None);
    };
    if found.iter().any(|other| other.id != one.id) {
        return Err(CliError::Usage(format!(
            "several local containers are named {name}; specify a namespace from `weft status \
             attachments`"
        )));
    }
    Ok(Some(one))
}

pub(super) fn detach(context: &mut Context<'_>, arguments: Detach) -> Result<ExitCode, CliError> {
    let mut id = arguments.id.map(String::from);
    let mut typed = arguments.netns;
    if id.is_none()
        && let Some(attachment) = find_container(context, &typed)?
    {
        id = Some(attachment.id);
        typed = attachment.netns;
    }

    let path = Namespace::locate(&typed)?;
    let netns_inode = match Namespace::open(&typed) {
        Ok(namespace) => Some(namespace.inode()),
        // The namespace is usually gone because the container has exited. The router then looks it
        // up by path.
        Err(NetnsError::Missing(_) | NetnsError::NotOne(_)) => None,
        Err(error) => return Err(error.into()),
    };
    let request = Request::Detach {
        id,
        netns: path.display().to_string(),
        netns_inode,
    };
    let response = context.call(&request)?;

    // Another attachment of the same namespace still needs the files.
    let netns = path.display().to_string();
    let is_attached = |status: &Status| status.attachments.iter().any(|one| one.netns == netns);
    if let Some(resolver) = ResolverFiles::of(&path).filter(ResolverFiles::exists)
        && !status(context).is_some_and(|status| is_attached(&status))
    {
        resolver.remove();
    }
    resolver::remove_orphans();
    let Response::Done(messages) = response else {
        return Err(CliError::Unexpected);
    };
    // The router has a message only if nothing was attached.
    let changed = messages.is_empty();
    context.show(Response::Written { changed, messages })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_container_as_the_user_did() {
        let typed = NetnsArgument {
            netns: "c2".to_owned(),
            id: attachment_id(4_026_532_861),
        };
        let error = typed.explain(ApiError::failed(
            "netns-4026532861 is attached with 10.32.0.1/12 already",
        ));
        assert_eq!(error.message, "c2 is attached with 10.32.0.1/12 already");
    }
}
