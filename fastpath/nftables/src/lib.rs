//! Declarative nftables over netlink, without the `nft` binary or libnftnl.
//!
//! The caller describes the desired [`Table`]. [`Connection::converge`] reads the actual table from
//! the kernel, diffs the two ([`Table::plan`]) and applies the changes. Both tables have the same
//! type, so an up-to-date table causes no writes, and a change to set elements touches only those
//! elements.
//!
//! ```no_run
//! use weft_nftables::{Connection, Family, Hook, Rule, Table, TableId};
//!
//! let mut desired = Table::default();
//! let rules = vec![Rule::new("guests").iifname("guest0").drop()];
//! desired.add_chain("input", Hook::Input.filter(0, rules));
//!
//! let what = "guest filter";
//! let mut connection = Connection::open(TableId {
//!     family: Family::Inet,
//!     name: "guests".into(),
//!     what,
//! });
//! let plan = |actual: Option<&Table>| Table::plan(Some(&desired), actual, what, "one rule");
//! let changes = connection.converge(plan)?;
//! for change in changes {
//!     println!("{change}");
//! }
//! # Ok::<(), weft_nftables::Error>(())
//! ```
//!
//! ```text
//! table change plan   the model: tables, chains, rules, sets, and the diff between two tables
//! prefix              renames the chains and sets of a table, so that several can share one
//! builder             builds a rule from left to right, as `nft` prints it
//! field value         what a rule compares, with the numbers in `ether_type` and `protocol`
//! hook ip_version     base chains, and what differs between IPv4 and IPv6
//! nat                 DNAT maps
//! conntrack           lists and deletes conntrack entries
//! connection          reconciles one table that the caller owns
//! io/revisions        which tables other processes have changed
//! list                lists and deletes the tables of all families
//! chain               edits individual rules in a chain that other software owns
//! trace               predicts whether foreign chains drop a packet
//! module              makes the kernel load br_netfilter
//! encode decode keys  converts between the model and netlink messages
//! wire uapi io        netlink framing, kernel constants, and the socket
//! ```
//!
//! The model covers only the expressions that Weft needs. Any other expression decodes as `Other`,
//! which no desired table contains, so the plan overwrites it.
//!
//! # Why not an existing crate
//!
//! Weft ships as static binaries under MIT or Apache-2.0, in an image that contains nothing else.
//! That rules out:
//!
//! - `nftables` 0.6, which runs the `nft` binary;
//! - `nftnl` 0.9, which links the C library libnftnl;
//! - `rustables` 0.9, which is licensed under the GPL.
//!
//! `netlink-packet-netfilter` 0.4 has none of these problems, but supports 6 expression types,
//! fewer than Weft needs.

#![forbid(unsafe_code)]

mod builder;
mod chain;
mod change;
mod connection;
mod conntrack;
mod decode;
mod elements;
mod encode;
mod error;
pub mod ether_type;
pub mod field;
mod hook;
mod io;
mod ip_version;
mod keys;
mod list;
mod module;
mod nat;
mod plan;
mod prefix;
pub mod protocol;
mod table;
pub mod trace;
mod uapi;
mod value;
mod wire;

pub use builder::RuleBuilder;
pub use chain::{ForeignChain, FoundChain};
pub use change::TableChange;
pub use connection::{Connection, Ownership, Session};
pub use conntrack::{Conntrack, Flow, TcpTimeouts, Tuple};
pub use elements::Elements;
pub use error::Error;
pub use hook::Hook;
pub use io::revisions::NOTIFICATION_GROUPS;
pub use ip_version::{IpVersion, octets};
pub use list::TableList;
pub use module::{has_expression, request_bridge_netfilter};
pub use nat::{NatMap, Translation};
pub use table::{
    Base, Bound, Chain, Count, CtDirection, CtKey, Element, Expression, Family, Header, Key, Limit,
    Meta, Name, Rule, Set, Table, TableId, TableState, state, status,
};
pub use value::{IpPattern, Label, Pattern, Value};
