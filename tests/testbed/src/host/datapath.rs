//! Waits for a host's status to report a given datapath to a peer.

use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::{Host, connection};

/// How long hosts may take to select a datapath once the mesh has formed.
pub const DATAPATH_LIMIT: Duration = Duration::from_secs(15);

impl Host {
    /// Waits until traffic to `peer` uses `datapath`, and returns the connection.
    ///
    /// # Errors
    /// When `limit` passes first; the message holds the last status.
    pub fn wait_datapath(&self, peer: &Self, datapath: &str, limit: Duration) -> Result<Value> {
        let what = format!("{datapath} to {}", peer.name());
        let serves = |status: &Value| {
            connection(status, peer.name())
                .is_some_and(|connection| connection["datapath"] == datapath)
        };
        let status = self.wait_status(&what, limit, serves)?;
        Ok(connection(&status, peer.name())
            .cloned()
            .unwrap_or_default())
    }

    /// Waits until traffic to `peer` uses `datapath` for a reason that contains `words`, and
    /// returns the connection.
    ///
    /// # Errors
    /// When `limit` passes first; the message holds the last status.
    pub fn wait_reason(
        &self,
        peer: &Self,
        datapath: &str,
        words: &str,
        limit: Duration,
    ) -> Result<Value> {
        let what = format!("{datapath} to {} because: {words}", peer.name());
        let serves = |status: &Value| {
            connection(status, peer.name()).is_some_and(|connection| {
                let reason = connection["reason"].as_str().unwrap_or_default();
                connection["datapath"] == datapath && reason.contains(words)
            })
        };
        let status = self.wait_status(&what, limit, serves)?;
        Ok(connection(&status, peer.name())
            .cloned()
            .unwrap_or_default())
    }
}

/// Waits until every host uses `datapath` to every other host.
///
/// # Errors
/// On timeout.
pub fn wait_all_on(hosts: &[Host], datapath: &str) -> Result<()> {
    for host in hosts {
        for peer in hosts.iter().filter(|peer| peer.name() != host.name()) {
            host.wait_datapath(peer, datapath, DATAPATH_LIMIT)?;
        }
    }
    Ok(())
}
