//! Limits on the time and memory that it takes to resolve the policies of one namespace.
//!
//! The unit is one comparison of a label. Policies for the whole cluster have no limit: only its operator writes them.

use serde_json::Value;

/// What one policy may take, and what all of one namespace may take together.
pub(crate) const POLICY_LIMIT: usize = 12_000_000;
pub(crate) const NAMESPACE_LIMIT: usize = 32_000_000;

/// The effort for a policy as such, for each value and each byte of text in it, and for each pod that a selector finds.
pub(crate) const POLICY: usize = 8192;
pub(crate) const VALUE: usize = 512;
pub(crate) const BYTE: usize = 16;
pub(crate) const MEMBER: usize = 64;

/// The effort of reading and keeping a part of an object.
pub(crate) fn of(value: &Value) -> usize {
    let inside = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => BYTE * text.len(),
        Value::Array(values) => values.iter().map(of).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| BYTE * name.len() + of(value)).sum(),
    };
    VALUE + inside
}

/// What has been spent on one policy.
#[derive(Default)]
pub(crate) struct Effort {
    limit: usize,
    pub(crate) spent: usize,
    /// Whether something was left undone.
    pub(crate) exceeded: bool,
}

impl Effort {
    pub(crate) fn up_to(limit: usize) -> Self {
        Self { limit, ..Self::default() }
    }

    /// Returns whether this much more may be done, and counts it if so. After the first refusal, nothing may.
    pub(crate) fn spend(&mut self, more: usize) -> bool {
        self.exceeded |= more > self.limit - self.spent;
        if !self.exceeded {
            self.spent += more;
        }
        !self.exceeded
    }
}
