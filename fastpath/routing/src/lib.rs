//! Routes and routing rules as values, and their netlink messages. The router writes them on the
//! host, and the Docker plugin in containers.
//!
//! All that Weft writes has the protocol `kernel`, because systemd-networkd deletes the routes and
//! rules of every other.

#![forbid(unsafe_code)]
#![expect(clippy::wildcard_enum_match_arm, reason = "newer kernels send more")]

mod route;
mod rule;

use netlink_packet_route::AddressFamily;

pub use route::{Route, RouteKind};
pub use rule::{Action, RoutingRule};

/// The kernel's table for ordinary routes.
pub const MAIN_TABLE: u32 = 254;
/// The kernel's table for a namespace's own addresses.
pub const LOCAL_TABLE: u32 = 255;

fn family(is_ipv4: bool) -> AddressFamily {
    if is_ipv4 {
        AddressFamily::Inet
    } else {
        AddressFamily::Inet6
    }
}
