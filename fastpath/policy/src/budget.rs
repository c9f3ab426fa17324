//! Limits the CPU time and memory spent on resolving the policies of one namespace.
//!
//! Work is measured in label comparisons. Memory is charged in the same unit. The limits trade the
//! size of the largest usable policy against how long one tenant can delay all others. A policy
//! over its budget still isolates its pods, but allows nothing (see `resolve.rs`).

use serde_json::Value;

/// The work budget per policy and per namespace, in label comparisons.
const POLICY_LIMIT: usize = 12_000_000;
const NAMESPACE_LIMIT: usize = 32_000_000;

/// What each pod or identity and each namespace of the cluster adds to the budget of a policy. That
/// pays for two selectors that match them all, with eight comparisons each. The budget of a
/// namespace grows by twice as much.
const PER_OBJECT: usize = 2 * (MEMBER + 8);

/// The work charged per policy, per JSON value, per byte of text, and per pod that a selector
/// matches.
const POLICY: usize = 8192;
pub(crate) const VALUE: usize = 512;
pub(crate) const BYTE: usize = 16;
pub(crate) const MEMBER: usize = 64;

/// Returns the work charged to the budget for parsing and storing a JSON value.
pub(crate) fn charge_for(value: &Value) -> usize {
    let inside = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => BYTE * text.len(),
        Value::Array(values) => values.iter().map(charge_for).sum(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| BYTE * name.len() + charge_for(value))
            .sum(),
    };
    VALUE + inside
}

/// Whether this much of a limit calls for a warning: more than 80 %.
pub(crate) fn is_near(used: usize, limit: usize) -> bool {
    used > limit / 5 * 4
}

/// The work done for the current policy and for its namespace, and their limits.
#[derive(Default)]
pub(crate) struct Budget {
    policy_limit: usize,
    namespace_limit: usize,
    policy: usize,
    namespace: usize,
    /// Whether the current policy ran out of budget, and so is incomplete.
    pub(crate) exceeded: bool,
}

impl Budget {
    pub(crate) fn unlimited() -> Self {
        Self {
            policy_limit: usize::MAX,
            namespace_limit: usize::MAX,
            ..Self::default()
        }
    }

    /// Returns the budget of one namespace, in a cluster with this many pods and namespaces
    /// together.
    pub(crate) fn for_namespace(objects: usize) -> Self {
        let growth = PER_OBJECT * objects;
        Self {
            policy_limit: POLICY_LIMIT + growth,
            namespace_limit: NAMESPACE_LIMIT + 2 * growth,
            ..Self::default()
        }
    }

    /// Resets the per-policy budget and charges it for parsing `spec`. Returns `false` if that
    /// exceeds the budget.
    pub(crate) fn begin_policy(&mut self, spec: &Value) -> bool {
        self.policy = 0;
        self.exceeded = false;
        self.spend(POLICY + charge_for(spec))
    }

    /// Deducts `more` from the budget, and returns `false` if too little is left. After one
    /// failure, all calls fail until the next policy starts.
    pub(crate) fn spend(&mut self, more: usize) -> bool {
        self.exceeded |=
            more > self.policy_limit - self.policy || more > self.namespace_limit - self.namespace;
        if !self.exceeded {
            self.policy += more;
            self.namespace += more;
        }
        !self.exceeded
    }

    /// Whether the current policy or its namespace has used enough to call for a warning.
    pub(crate) fn is_near_limit(&self) -> bool {
        is_near(self.policy, self.policy_limit) || is_near(self.namespace, self.namespace_limit)
    }
}
