//! Limits on the time and memory that it takes to resolve the policies of one namespace.
//!
//! The unit is one comparison of a label.

use serde_json::Value;

/// What one policy may take, and what all of one namespace may take together.
const POLICY_LIMIT: usize = 12_000_000;
const NAMESPACE_LIMIT: usize = 32_000_000;

/// The effort for a policy as such, for each value and each byte of text in it, and for each pod that a selector finds.
const POLICY: usize = 8192;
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

/// How much effort is left.
pub(crate) struct Effort {
    for_namespace: usize,
    for_policy: usize,
    /// Whether something of the current policy was left undone.
    pub(crate) exceeded: bool,
}

impl Effort {
    pub(crate) fn unlimited() -> Self {
        Self { for_namespace: usize::MAX, for_policy: usize::MAX, exceeded: false }
    }

    pub(crate) fn for_namespace() -> Self {
        Self { for_namespace: NAMESPACE_LIMIT, for_policy: 0, exceeded: false }
    }

    /// Goes on to the next policy of the namespace. Returns whether enough is left to read its spec.
    pub(crate) fn begin_policy(&mut self, spec: &Value) -> bool {
        self.for_policy = self.for_namespace.min(POLICY_LIMIT);
        self.exceeded = false;
        self.spend(POLICY + of(spec))
    }

    /// Returns whether this much more may be done, and counts it if so. After the first refusal, nothing may.
    pub(crate) fn spend(&mut self, more: usize) -> bool {
        self.exceeded |= more > self.for_policy;
        if !self.exceeded {
            self.for_policy -= more;
            self.for_namespace -= more;
        }
        !self.exceeded
    }
}
