//! `weft peer authorize` and `weft peer revoke`: the client signs with the CA key and submits only the signed entry.
//!
//! The CA private key never reaches a router, and need not be on any cluster host: `--print` outputs a signed entry
//! that the same command accepts on any host.

use weft_api::{Request, Response};
use weft_gossip::{ClusterEntry, ClusterId, Identity, Membership};

use super::{Context, args::MembershipChange, cluster_entry, error::CliError, secret::read_ca_key};
use crate::exit_code::ExitCode;
use weft_api::Token;

pub(super) fn change(
    context: &mut Context<'_>,
    arguments: &MembershipChange,
    authorizes: bool,
) -> Result<ExitCode, CliError> {
    let membership = if authorizes { Membership::Authorized } else { Membership::Revoked };
    let ca = arguments.key_file.as_deref().map(read_ca_key).transpose()?;
    let mut routers: Vec<Option<&str>> =
        arguments.routers.iter().map(|router| Some(router.as_str())).collect();
    if routers.is_empty() && authorizes {
        routers.push(None);
    }
    if routers.is_empty() {
        return Err(CliError::Usage("specify the router to revoke".to_owned()));
    }
    let mut lines = Vec::new();
    for router in routers {
        let entry = entry(context, ca.as_ref(), arguments.cluster_id, router, membership)?;
        if arguments.print {
            lines.push(entry);
        } else {
            lines.extend(cluster_entry::send(context, vec![entry])?.messages);
        }
    }
    context.show(Response::Done(lines))
}

/// Signs a membership entry for a router, or validates one that was signed offline.
fn entry(
    context: &Context<'_>,
    ca: Option<&Identity>,
    cluster: Option<ClusterId>,
    router: Option<&str>,
    membership: Membership,
) -> Result<String, CliError> {
    if let Some(text) = router.filter(|router| Token::ClusterEntry.is_named(router)) {
        let signed = ClusterEntry::decode(&Token::ClusterEntry.read(text)?);
        if signed.and_then(|signed| signed.read()?.1.readable()) != Some(membership) {
            return Err(CliError::Usage(
                "the signed entry does not match this command; check whether it authorizes or revokes"
                    .to_owned(),
            ));
        }
        return Ok(text.to_owned());
    }
    let missing = || CliError::Usage("specify the CA private key with --key-file".to_owned());
    let ca = ca.ok_or_else(missing)?;
    let key = router.and_then(key);
    let key = match key {
        Some(key) => key,
        None => {
            let asked = context.call(&Request::PeerKey { name: router.map(str::to_owned) })?;
            let Response::Done(lines) = asked else { return Err(CliError::Unexpected) };
            lines.first().and_then(|line| self::key(line)).ok_or(CliError::Unexpected)?
        }
    };
    let cluster = match cluster {
        Some(cluster) => cluster,
        None => cluster_entry::prepare(context, ca, membership == Membership::Authorized)?.0,
    };
    Ok(cluster_entry::encode(&membership.of(&key, ca, cluster)))
}

/// Parses a router's public key from hex.
fn key(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}
