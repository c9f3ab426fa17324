//! The IDs by which Docker and the router know an endpoint.

use weft_api::{DOCKER_ID, DOCKER_NETNS};

/// Returns the ID under which the router stores an attachment and its address lease. The ID is
/// based on the MAC address, because Docker passes the endpoint ID to the network driver but not to
/// the IPAM driver.
pub(crate) fn attachment_id(mac: &str) -> String {
    format!("{DOCKER_ID}{mac}")
}

/// Returns a placeholder that the router stores instead of a namespace path for a Docker endpoint.
/// The router shows the placeholder in its status and uses it to look up the attachment.
pub(crate) fn netns(endpoint: &str) -> String {
    format!("{DOCKER_NETNS}{}", short(endpoint))
}

/// The 12-character short form of an ID, as Docker displays it.
pub(crate) fn short(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}
