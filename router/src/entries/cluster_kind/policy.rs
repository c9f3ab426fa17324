//! The entries of `weft policy apply`. Their limits apply to all policies together, so
//! `node/entries.rs` validates those of a change in one step.

use super::{ClusterKind, Origin};
use crate::policy::entries::AppliedPolicy;

impl ClusterKind for AppliedPolicy {
    const ORIGIN: Origin = Origin::Document;

    fn name(id: &String) -> String {
        format!("policy/{}", id.escape_debug())
    }

    fn describe(&self, _: &String) -> Option<String> {
        let policy: weft_policy::Object = serde_json::from_str(&self.0).ok()?;
        Some(policy.name)
    }
}
