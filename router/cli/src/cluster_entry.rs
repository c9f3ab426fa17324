//! Builds and signs cluster entries, and submits them to the router. The CA private key never leaves the client.

use std::{fs, io, path::Path};

use anyhow::Context as _;
use weft_api::{ErrorCode, Request, Response, Token};
use weft_gossip::{ClusterEntry, ClusterId, Identity, Membership, RecordEntry};

use super::{Context, args::Signing, error::CliError, secret::read_ca_key};
use crate::exit_code::ExitCode;

/// A change that the router has accepted.
pub(super) struct Submitted {
    entries: Vec<String>,
    pub(super) messages: Vec<String>,
}

impl Submitted {
    /// Returns the router's messages. Fails if the change has meanwhile lost against a concurrent one, so call this
    /// after any wait.
    pub(super) fn verify(self, context: &Context<'_>) -> Result<Vec<String>, CliError> {
        context.call(&Request::VerifyClusterEntries { entries: self.entries })?;
        Ok(self.messages)
    }
}

/// Creates one cluster entry per value (a tombstone for `None`) and submits them to the router as one change.
/// With `--print`, prints the entries instead and returns `None`.
pub(super) fn make<F: RecordEntry>(
    context: &mut Context<'_>,
    signing: &Signing,
    values: &[(F::Id, Option<F>)],
) -> Result<Option<Submitted>, CliError> {
    let mut signer = None;
    if let Some(ca) = signing.key_file.as_deref().map(read_ca_key).transpose()? {
        let (cluster, version) = match signing.cluster_id {
            Some(cluster) => (cluster, signing.entry_version.unwrap_or(1)),
            None => prepare(context, &ca, false)?,
        };
        signer = Some((ca, cluster, version));
    }
    let entries = values.iter().map(|(id, value)| match &signer {
        Some((ca, cluster, version)) => ClusterEntry::new(id, value.as_ref(), *version).signed(ca, *cluster),
        None => ClusterEntry::new(id, value.as_ref(), 0),
    });
    let texts = entries.map(|entry| encode(&entry)).collect();
    if signing.print {
        return context.show(Response::Done(texts)).map(|_| None);
    }
    send(context, texts).map(Some)
}

/// Asks the router which cluster and version a signature must name.
pub(super) fn prepare(
    context: &Context<'_>,
    ca: &Identity,
    authorizes: bool,
) -> Result<(ClusterId, u64), CliError> {
    let state = match context.client.call(&Request::PrepareSignature { authorizes }) {
        Ok(Response::ClusterEntries(state)) => state,
        Ok(_) => return Err(CliError::Unexpected),
        Err(mut error) => {
            if error.code == ErrorCode::NoRouter {
                error
                    .message
                    .push_str("; to sign without one, pass --print and the --cluster-id from `weft entries`");
            }
            return Err(error.into());
        }
    };
    let cluster = state.cluster_id.and_then(|id| id.parse().ok()).ok_or(CliError::Unexpected)?;
    if !state.is_new || state.ca != Some(Token::CaPublicKey.write(ca.signing_key())) {
        return Ok((cluster, state.next_version));
    }
    // A checkpoint tells the routers that will join that this cluster has no unsigned entries to inherit.
    let checkpoint = ClusterEntry::renewal([], state.next_version);
    let entries = checkpoint.into_iter().map(|entry| encode(&entry.signed(ca, cluster))).collect();
    context.call(&Request::RenewClusterEntries { entries, force: false })?;
    Ok((cluster, state.next_version + 1))
}

pub(super) fn encode(entry: &ClusterEntry) -> String {
    Token::ClusterEntry.write(&entry.encode())
}

pub(super) fn decode(text: &str) -> Option<ClusterEntry> {
    ClusterEntry::decode(&Token::ClusterEntry.read(text).ok()?)
}

/// Submits encoded cluster entries to the router, as one change.
pub(super) fn send(context: &Context<'_>, entries: Vec<String>) -> Result<Submitted, CliError> {
    let Response::Done(messages) = context.call(&Request::SetClusterEntries { entries: entries.clone() })?
    else {
        return Err(CliError::Unexpected);
    };
    Ok(Submitted { entries, messages })
}

/// Waits briefly until all hosts enforce the router's policy sets. Returns a message that names those that do not.
pub(super) fn lagging_hosts(context: &Context<'_>) -> Result<Vec<String>, CliError> {
    let Response::Done(lines) = context.call(&Request::PolicyVerify)? else {
        return Err(CliError::Unexpected);
    };
    Ok(lines)
}

/// Runs `weft ca submit`: submits the signed cluster entries in `file` to the router.
pub(super) fn submit(context: &mut Context<'_>, file: &Path, force: bool) -> Result<ExitCode, CliError> {
    let entries: Vec<String> = read_text(file)?.split_whitespace().map(str::to_owned).collect();
    if entries.is_empty() {
        return Err(CliError::Usage(format!(
            "{} contains no signed entry; create one with --print",
            file.display()
        )));
    }
    let mut submitted = Vec::new();
    if entries.last().and_then(|text| decode(text)).is_some_and(|entry| entry.is_checkpoint()) {
        context.call(&Request::RenewClusterEntries { entries, force })?;
    } else {
        for change in entries.chunk_by(|one, next| is_one_change(one, next)) {
            submitted.push(send(context, change.to_vec())?);
        }
    }
    let lagging = lagging_hosts(context)?;
    let mut lines = vec!["signed entries applied to the cluster".to_owned()];
    for change in submitted {
        lines.extend(change.verify(context)?);
    }
    context.show(Response::Done([lines, lagging].concat()))
}

/// Whether two entries of a file take effect together. The router decides about each membership separately.
fn is_one_change(one: &str, next: &str) -> bool {
    [one, next].into_iter().filter_map(decode).all(|entry| entry.kind() != Membership::KIND)
}

/// Reads a file; `-` is stdin.
pub(super) fn read_text(file: &Path) -> Result<String, CliError> {
    let text =
        if file == Path::new("-") { io::read_to_string(io::stdin()) } else { fs::read_to_string(file) };
    Ok(text.with_context(|| format!("cannot read {}", file.display()))?)
}
