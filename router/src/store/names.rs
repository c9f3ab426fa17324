//! The format of the file with the DNS names of the containers that are gone.

use std::sync::Arc;

use weft_dns::{FormerName, Named};
use weft_gossip::schema::Message as _;
use weft_schema::state as wire;

use super::State;

pub(crate) fn encode(names: Vec<FormerName>) -> Vec<u8> {
    let to_wire = |former: FormerName| wire::FormerName {
        name: former.name,
        namespace: former.namespace,
        network: former.network,
        is_private: former.is_private,
        is_alias: former.is_alias,
        hours: former.hours,
    };
    let names = names.into_iter().map(to_wire).collect();
    wire::FormerNames { names }.encode_to_vec()
}

/// Returns the names in the file, and those of the saved containers, which may have ended while the
/// router was away. An unreadable file counts as empty.
pub(crate) fn decode(file: &[u8], state: State) -> Vec<FormerName> {
    let from_wire = |former: wire::FormerName| FormerName {
        name: former.name,
        namespace: former.namespace,
        network: former.network,
        is_private: former.is_private,
        is_alias: former.is_alias,
        hours: former.hours,
    };
    let saved = wire::FormerNames::decode(file).unwrap_or_default().names;
    let mut names = Vec::from_iter(saved.into_iter().map(from_wire));
    for attachment in state.attachments.into_iter().map(Arc::unwrap_or_clone) {
        names.extend(FormerName::all_of(&Named {
            names: attachment.names.into_iter().collect(),
            registration: attachment.registration,
            ..Named::default()
        }));
    }
    names
}
