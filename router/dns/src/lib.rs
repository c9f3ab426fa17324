//! The DNS server that resolves the names of containers.
//!
//! It is authoritative for `weft.internal` and for the reverse zones of container addresses
//! (`in-addr.arpa`, `ip6.arpa`). It forwards all other queries to the host's resolvers, if the
//! network policies of the client ([`Clients`]) allow that.
//!
//! [`reply`] answers a query from a [`Zone`] without I/O. [`NameServer`] owns the sockets on the
//! bridge, and their thread.
//!
//! # Example
//!
//! The zone answers an A query for a container.
//!
//! ```
//! use weft_dns::{Named, Reply, Scope, Transport, Zone, reply};
//! use weft_gossip::PeerName;
//!
//! let mut zone = Zone::new(vec!["10.32.0.0/12".parse()?]);
//! let addresses = ["10.32.0.7".parse()?].into();
//! let web = Named { names: ["web".to_owned()].into(), addresses, ..Named::default() };
//! zone.replace(PeerName::from_u64(1), vec![web]);
//!
//! let header = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00";
//! let query = [&header[..], b"\x03web\x04weft\x08internal\x00", b"\x00\x01\x00\x01"].concat();
//! let Reply::Answer(answer) = reply(&zone, Scope::default(), &query, Transport::Udp) else {
//!     panic!("the server is authoritative for this name");
//! };
//! assert!(answer.ends_with(&[10, 32, 0, 7]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod answer;
mod clients;
mod io;
mod lookup;
mod resolvers;
mod reverse;
mod scope;
mod slots;
mod zone;

pub use answer::{Reply, Transport, reply};
pub use clients::{Client, Clients};
pub use io::{Event, NameServer, container_resolv_conf};
pub use scope::{Directory, Reach, Scope};
pub use weft_dns_message::failure;
pub use zone::former::FormerName;
pub use zone::machines::Machines;
pub use zone::nearest::SiteId;
pub use zone::{Named, Zone};
