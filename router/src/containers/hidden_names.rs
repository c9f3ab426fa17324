//! Reports the names that the DNS server did not forward, because they end in their client's own
//! namespace. A project called `dev` cannot look up `go.dev`, and must be told why.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_api::{Code, Problem};
use weft_dns::Directory as _;

use super::index::NameIndex;

/// How long a name is reported after its last query.
const MEMORY: Duration = Duration::from_secs(300);
/// The most names that are reported.
const LIMIT: usize = 10;

/// The names, each with the time of its last query.
#[derive(Debug, Default)]
pub(crate) struct HiddenNames(BTreeMap<String, Instant>);

impl HiddenNames {
    pub(crate) fn add(&mut self, names: impl IntoIterator<Item = String>, now: Instant) {
        self.0.retain(|_, asked| now < *asked + MEMORY);
        for name in names {
            if self.0.len() < LIMIT || self.0.contains_key(&name) {
                self.0.insert(name, now);
            }
        }
    }

    /// Reports those that no container has taken since.
    pub(crate) fn problems(&self, index: &NameIndex, now: Instant) -> Vec<Problem> {
        let recent = self.0.iter().filter(|(_, asked)| now < **asked + MEMORY);
        recent
            .filter_map(|(name, _)| problem(name, index))
            .collect()
    }
}

fn problem(name: &str, index: &NameIndex) -> Option<Problem> {
    let (short, namespace) = name.split_once('.')?;
    if index
        .holders(short)
        .any(|holder| holder.namespace() == Some(namespace))
    {
        return None;
    }
    let message = format!(
        "a container of the namespace {namespace} has looked up {name}: no container has that \
         name, and Weft does not ask other resolvers for a name in the client's own namespace"
    );
    let remedy = format!(
        "start that container; or, if {name} is an external name, give the project or namespace \
         {namespace} another name"
    );
    Some(Problem::warning(Code::NameWithheld, name, message, remedy))
}
