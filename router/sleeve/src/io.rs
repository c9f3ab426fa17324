//! The threads, UDP sockets and captures that drive the data plane. No other module of this crate
//! does I/O.

pub mod capture;
pub mod dataplane;
pub mod pcap;
#[expect(
    unsafe_code,
    reason = "socket options and mapped structures; nothing else in this crate is unsafe"
)]
mod sys;
pub mod udp;
mod vnet;
