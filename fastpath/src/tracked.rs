//! Reconciles routes, routing rules, VIP addresses and tc filters: computes the changes from the
//! observed state to the desired state.
//!
//! The observed side is always read from the kernel, and holds only Weft's own objects. So nothing
//! is trusted because it was once written, and no step removes an object of another program.

use std::collections::BTreeMap;
use std::fmt;

/// Something that Weft puts into the kernel.
pub(crate) trait Object: Clone + PartialEq + fmt::Display {
    /// What the kernel knows it by. Objects are added in this order, and removed in the reverse.
    type Key: Ord;

    fn key(&self) -> Self::Key;
}

/// One change of the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step<T> {
    Add(T),
    /// The kernel has another object with this one's key.
    Replace(T),
    Remove(T),
}

impl<T: fmt::Display> fmt::Display for Step<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(object) => write!(f, "add the {object}"),
            Self::Replace(object) => write!(f, "replace the {object}"),
            Self::Remove(object) => write!(f, "delete the {object}"),
        }
    }
}

/// The desired objects of one owner. Of two with the same key, the later one counts.
pub(crate) struct Tracked<T: Object>(BTreeMap<T::Key, T>);

impl<T: Object> FromIterator<T> for Tracked<T> {
    fn from_iter<I: IntoIterator<Item = T>>(objects: I) -> Self {
        Self(objects.into_iter().map(|one| (one.key(), one)).collect())
    }
}

impl<T: Object> Tracked<T> {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.values()
    }

    pub(crate) fn has_key_of(&self, object: &T) -> bool {
        self.0.contains_key(&object.key())
    }

    /// Returns the steps from `observed` to these objects. Nothing is removed before all that may
    /// take its place is there.
    pub(crate) fn difference(&self, observed: impl IntoIterator<Item = T>) -> Vec<Step<T>> {
        let Self(mut observed) = observed.into_iter().collect();
        let mut steps = Vec::new();
        for (key, desired) in &self.0 {
            match observed.remove(key) {
                None => steps.push(Step::Add(desired.clone())),
                Some(found) if found != *desired => steps.push(Step::Replace(desired.clone())),
                Some(_) => {}
            }
        }
        steps.extend(observed.into_values().rev().map(Step::Remove));
        steps
    }

    /// Returns the [`Self::difference`] as lines for `weft doctor --plan`.
    pub(crate) fn plan(&self, observed: impl IntoIterator<Item = T>) -> Vec<String> {
        let steps = self.difference(observed);
        steps.iter().map(ToString::to_string).collect()
    }
}
