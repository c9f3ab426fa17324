//! Submits cluster entries to the router, which signs them.
//!
//! Cluster entries are the items of cluster-wide state, such as policies and VIPs. They form a
//! gossiped last-writer-wins map, so an accepted write can still lose to one on another host.

use weft_api::{Request, Response};
use weft_gossip::{ClusterEntry, RecordEntry};

use super::{Context, args::Signing, error::CliError};
use crate::exit_code::ExitCode;

/// A change that the router has accepted.
pub(super) struct Submitted {
    /// The encoded entries, in hex.
    entries: Vec<String>,
    /// Whether the cluster had other values.
    pub(super) changed: bool,
    messages: Vec<String>,
}

impl Submitted {
    /// Prints `lines`, and then the router's messages. Fails if the change has meanwhile lost
    /// against a concurrent one, so call this after any wait.
    pub(super) fn finish(
        self,
        context: &mut Context<'_>,
        lines: Vec<String>,
    ) -> Result<ExitCode, CliError> {
        let changed = self.changed;
        let messages = [lines, self.verify(context)?].concat();
        context.show(Response::Written { changed, messages })
    }

    /// Returns the router's messages, unless the change has lost against a concurrent one.
    pub(super) fn verify(self, context: &Context<'_>) -> Result<Vec<String>, CliError> {
        context.call(&Request::VerifyClusterEntries {
            entries: self.entries,
        })?;
        Ok(self.messages)
    }
}

/// Creates one cluster entry per value (a tombstone for `None`) and submits them to the router as
/// one change.
pub(super) fn submit<F: RecordEntry>(
    context: &Context<'_>,
    signing: &Signing,
    values: &[(F::Id, Option<F>)],
) -> Result<Submitted, CliError> {
    let entries = values
        .iter()
        .map(|(id, value)| ClusterEntry::new(id, value.as_ref()));
    submit_all(context, signing, entries)
}

/// Returns an entry, after the tombstones of those that cannot be in force together with it.
pub(super) fn with_exclusions(entry: ClusterEntry) -> Vec<ClusterEntry> {
    let mut change = weft_router::entries::excluded_by(&entry);
    change.push(entry);
    change
}

/// Encodes entries as the API carries them.
pub(super) fn encode(entries: impl Iterator<Item = ClusterEntry>) -> Vec<String> {
    entries.map(|entry| hex::encode(entry.encode())).collect()
}

/// Submits entries of any kinds as one change.
pub(super) fn submit_all(
    context: &Context<'_>,
    signing: &Signing,
    entries: impl Iterator<Item = ClusterEntry>,
) -> Result<Submitted, CliError> {
    let entries = encode(entries);
    let request = signing.read()?.wrap(Request::SetClusterEntries {
        entries: entries.clone(),
    });
    let Response::Written { changed, messages } = context.call(&request)? else {
        return Err(CliError::Unexpected);
    };
    Ok(Submitted {
        entries,
        changed,
        messages,
    })
}

/// Waits briefly until all hosts enforce the same policies from `weft policy apply` as this router.
/// Returns a message that names those that do not.
pub(super) fn lagging_hosts(context: &Context<'_>) -> Result<Vec<String>, CliError> {
    let Response::Done(lines) = context.call(&Request::PolicyVerify)? else {
        return Err(CliError::Unexpected);
    };
    Ok(lines)
}
