//! A value together with its path in an object, so that every error names its field.

use std::fmt;

use serde_json::Value;

/// A field that is not valid.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Invalid {
    path: String,
    reason: String,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.path.is_empty() { "" } else { ": " };
        write!(f, "{}{separator}{}", self.path, self.reason)
    }
}

/// A field of an object. As in Kubernetes, a field that is absent or `null` reads as an empty map,
/// list or string.
pub(super) struct Field<'a> {
    pub(super) value: &'a Value,
    /// The path from the root, such as `spec.ingress[0].from`.
    path: String,
}

impl<'a> Field<'a> {
    pub(super) fn root(value: &'a Value) -> Self {
        Self {
            value,
            path: String::new(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Self {
        let separator = if self.path.is_empty() { "" } else { "." };
        Self {
            value: &self.value[name],
            path: format!("{}{separator}{name}", self.path),
        }
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    pub(super) fn text(&self) -> Result<&'a str, Invalid> {
        match self.value {
            Value::Null => Ok(""),
            Value::String(text) => Ok(text),
            Value::Bool(_) | Value::Number(_) => {
                Err(self.invalid("must be a string; put the value in quotes"))
            }
            Value::Array(_) | Value::Object(_) => Err(self.invalid("must be a string")),
        }
    }

    pub(super) fn items(&self) -> Result<Vec<Self>, Invalid> {
        self.ensure(!self.is_set() || self.value.is_array(), "must be a list")?;
        let items = self.value.as_array().into_iter().flatten().enumerate();
        let fields = items.map(|(at, value)| Self {
            value,
            path: format!("{}[{at}]", self.path),
        });
        Ok(fields.collect())
    }

    pub(super) fn entries(&self) -> Result<Vec<(&'a str, Self)>, Invalid> {
        self.ensure(!self.is_set() || self.value.is_object(), "must be a map")?;
        let keys = self
            .value
            .as_object()
            .into_iter()
            .flat_map(|map| map.keys());
        Ok(keys.map(|key| (key.as_str(), self.get(key))).collect())
    }

    /// Checks that this is a map without other fields than the `known` ones.
    pub(super) fn has_only(&self, known: &[&str]) -> Result<(), Invalid> {
        for (key, field) in self.entries()? {
            if !known.contains(&key) {
                let expected = known.join(", ");
                return Err(field.invalid(format!("unknown field; expected one of {expected}")));
            }
        }
        Ok(())
    }

    pub(super) fn ensure(&self, condition: bool, reason: impl fmt::Display) -> Result<(), Invalid> {
        if condition {
            Ok(())
        } else {
            Err(self.invalid(reason))
        }
    }

    /// Attributes the error of another check to this field.
    pub(super) fn accept(&self, checked: Result<(), impl fmt::Display>) -> Result<(), Invalid> {
        checked.map_err(|error| self.invalid(error))
    }

    pub(super) fn invalid(&self, reason: impl fmt::Display) -> Invalid {
        Invalid {
            path: self.path.clone(),
            reason: reason.to_string(),
        }
    }
}
