//! Weft's part of the host's firewall: the nftables rules of all features, and a diagnosis of
//! other programs' rules.
//!
//! ```text
//! boundary          who may send VXLAN, and what may pass between the overlay and the host
//! host_rules        masquerade, anti-spoofing, rate limits, and the host's FORWARD chain
//! conntrack_limits  conntrack limits for each container
//! invalid           protects translated connections from packets that conntrack calls invalid
//! latch             keeps what the rules forbid forbidden while a flush has removed them
//! leaks             drops the packets for the overlay that a foreign route sends elsewhere
//! parts             the list of all features' parts of the ruleset
//! saved             copies of our tables in the host's saved ruleset
//! diagnosis         finds the chains of other programs that drop Weft's packets
//! io                reads and writes the tables, and deletes stale conntrack entries
//! ```

pub mod boundary;
pub(crate) mod conntrack_limits;
pub mod diagnosis;
pub mod host_rules;
mod invalid;
pub(crate) mod io;
pub(crate) mod latch;
pub(crate) mod leaks;
pub(crate) mod parts;
mod saved;
