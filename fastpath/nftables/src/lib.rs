//! Writes nftables tables without the `nft` program: whole tables in one transaction, then only what changes in their sets.
//!
//! A caller describes the [`Table`] that it wants. [`Connection::converge`] reads what the kernel has, asks for the
//! difference ([`Table::plan`]) and writes it. The wanted table and the one that was read have the same type, so they can
//! be compared: when nothing is to be done, nothing is written, and when only elements of sets differ, only those are.
//!
//! ```no_run
//! use std::collections::BTreeMap;
//! use weft_nftables::{Connection, Family, Place, Table};
//!
//! let mut connection = Connection::open(Place { family: Family::Inet, name: "mine".into(), what: "my rules" });
//! let wanted = Table { chains: BTreeMap::new(), sets: BTreeMap::new(), flags: 0 };
//! let changes = connection.converge(|found| Table::plan(Some((&wanted, "nothing yet")), found, "my rules"))?;
//! for change in changes {
//!     println!("{change}");
//! }
//! # Ok::<(), weft_nftables::Error>(())
//! ```
//!
//! ```text
//! table change       the language: tables, chains, rules, sets, and the steps from one table to another
//! words nat          the small pieces that rules are made of, and destination NAT
//! conntrack          the kernel's records of connections
//! connection         one table of ours in the kernel
//! chain              a chain that belongs to somebody else, in which we keep single marked rules
//! trace              what the chains of others do with a packet
//! module             has the kernel load br_netfilter
//! encode decode      the language as netlink messages
//! wire number socket netlink messages as bytes, the kernel's numbers, and the socket
//! ```
//!
//! It knows the expressions that its callers need, not all of nftables. What it does not know becomes `Other` when it is
//! read; since nobody wants that, such a table is replaced.

#![forbid(unsafe_code)]

mod chain;
mod change;
mod connection;
mod conntrack;
mod decode;
mod encode;
mod error;
mod io;
mod keys;
mod module;
mod nat;
mod number;
mod plan;
mod table;
pub mod trace;
mod wire;
pub mod words;

pub use chain::{ForeignChain, FoundChain};
pub use change::TableChange;
pub use connection::{Connection, NEWS_GROUPS, OwnTransactions};
pub use conntrack::{Conntrack, Flow};
pub use error::Error;
pub use module::request_bridge_netfilter;
pub use nat::{NatMap, Translation};
pub use table::{
    Base, Bound, Chain, Count, Element, Expression, Family, Header, Key, Limit, Meta, Place, Rule, Set,
    Table, TableState, Tracked, state,
};
