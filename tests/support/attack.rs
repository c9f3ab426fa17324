//! Attacks on a router from the underlay (half-open connections, junk, replays), and by a container
//! on its neighbours.

mod connection_flood;
mod junk;
mod relay;
mod slowloris;
mod storm;
mod wiretap;

pub use connection_flood::ConnectionFlood;
pub use junk::{Noise, flood, send_junk};
pub use relay::{Conversation, Relay};
pub use slowloris::{Slowloris, SlowlorisReport};
pub use storm::{Amount, Storm};
pub use wiretap::{Datagram, Wiretap, forge};
