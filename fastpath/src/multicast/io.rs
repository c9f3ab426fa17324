//! The packet sockets that receive IGMP and MLD reports on the bridge, and send queries to single
//! containers.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, recv, send, setsockopt, socket, sockopt,
};
use tokio::io::unix::AsyncFd;

use super::{HOP_BY_HOP, IGMP, IPV4, IPV6, Interest, Report, igmp_query, listed_groups, mld_query};
use crate::MacAddr;
use crate::io::bpf::{ACCEPT, BYTE_AT, DROP, EQUAL, SHORT_AT, step};
use crate::io::sys;
use crate::names::BridgeName;

/// `ETH_P_ALL`. Only a socket of this protocol sees the reports that the host itself sends.
const EVERY_PROTOCOL: u16 = 3;
/// `PACKET_STATISTICS`: the frames received and dropped since the last call.
const STATISTICS: i32 = 6;
/// The size of the receive buffer, in bytes. It holds a few thousand reports.
const BUFFER: usize = 2 << 20;
/// The maximum number of frames that one call reads.
const BATCH: usize = 256;

/// Returns a BPF program that accepts IGMP, and IPv6 with hop-by-hop options, which includes MLD.
fn igmp_or_hop_by_hop() -> [libc::sock_filter; 9] {
    // The offsets of these fields in an Ethernet frame.
    const ETHER_TYPE: u32 = 12;
    const IPV4_PROTOCOL: u32 = 23;
    const IPV6_NEXT_HEADER: u32 = 20;
    [
        step(SHORT_AT, 0, 0, ETHER_TYPE),
        step(EQUAL, 0, 2, IPV4.into()),
        step(BYTE_AT, 0, 0, IPV4_PROTOCOL),
        step(EQUAL, 3, 4, IGMP.into()),
        step(EQUAL, 0, 3, IPV6.into()),
        step(BYTE_AT, 0, 0, IPV6_NEXT_HEADER),
        step(EQUAL, 0, 1, HOP_BY_HOP.into()),
        ACCEPT,
        DROP,
    ]
}

/// Receives the reports that reach the host through its bridge. They have passed anti-spoofing, so
/// their source is true.
#[derive(Debug)]
pub struct ReportSocket {
    reports: AsyncFd<OwnedFd>,
    /// Bound to one host veth after the other. It receives nothing.
    queries: OwnedFd,
    ifindex: u32,
    mac: MacAddr,
    buffer: Vec<u8>,
}

impl ReportSocket {
    /// Starts to listen on the bridge, whose MAC address is `mac`.
    ///
    /// # Errors
    /// Fails if the bridge does not exist, or without `CAP_NET_RAW`.
    pub fn open(bridge: &BridgeName, mac: MacAddr) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let reports = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
        let queries = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
        sys::filter(&reports, &igmp_or_hop_by_hop())?;
        // This fails in a user namespace, which then keeps the default size.
        let _ = setsockopt(&reports, sockopt::RcvBufForce, &BUFFER);
        let ifindex = sys::index(reports.as_fd(), &bridge.to_string())?;
        sys::bind_packet(reports.as_fd(), ifindex, EVERY_PROTOCOL)?;
        Ok(Self {
            reports: sys::watch(reports)?,
            queries,
            ifindex,
            mac,
            buffer: vec![0; 1 << 16],
        })
    }

    /// Waits for frames, and returns the reports among them. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the bridge was deleted or set down. The caller should open a new socket.
    pub async fn receive(&mut self) -> io::Result<Vec<Report>> {
        let mut ready = self
            .reports
            .ready(tokio::io::Interest::READABLE | tokio::io::Interest::ERROR)
            .await?;
        let mut reports = Vec::new();
        for _ in 0..BATCH {
            match recv(
                self.reports.as_raw_fd(),
                &mut self.buffer,
                MsgFlags::MSG_DONTWAIT,
            ) {
                Ok(length) => reports.extend(self.buffer.get(..length).and_then(Report::read)),
                Err(Errno::EAGAIN) => {
                    ready.clear_ready();
                    break;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(reports)
    }

    /// Whether the receive buffer has overflowed since the last call.
    ///
    /// # Errors
    /// Returns the kernel's error.
    pub fn has_lost_reports(&self) -> io::Result<bool> {
        let mut received_and_dropped = [0; 8];
        sys::query_option(
            self.reports.as_fd(),
            libc::SOL_PACKET,
            STATISTICS,
            &mut received_and_dropped,
        )?;
        Ok(received_and_dropped[4..] != [0; 4])
    }

    /// Asks one container for its groups. The queries bypass the bridge, so they cannot win the
    /// querier election and silence a real multicast router.
    ///
    /// # Errors
    /// Fails if the host veth does not exist or is down.
    pub fn query(&self, host_veth: &str) -> io::Result<()> {
        let ifindex = sys::index(self.queries.as_fd(), host_veth)?;
        sys::bind_packet(self.queries.as_fd(), ifindex, 0)?;
        // Binding to an interface that is down sets `SO_ERROR`. Reading clears it, or it would fail
        // a later send on another interface.
        nix::sys::socket::getsockopt(&self.queries, sockopt::SocketError)?;
        for frame in [igmp_query(self.mac), mld_query(self.mac)] {
            send(self.queries.as_raw_fd(), &frame, MsgFlags::MSG_DONTWAIT)?;
        }
        Ok(())
    }

    /// Returns what the host itself would answer to a query on the bridge. This reads `/proc`,
    /// because the host's firewall may drop a real query or its answer.
    ///
    /// # Errors
    /// Fails if `/proc` cannot be read.
    pub fn own_report(&self) -> io::Result<Report> {
        let igmp = std::fs::read_to_string("/proc/thread-self/net/igmp")?;
        // A kernel without IPv6 lacks the file.
        let igmp6 = std::fs::read_to_string("/proc/thread-self/net/igmp6").unwrap_or_default();
        let groups = listed_groups(self.ifindex, &igmp, &igmp6).into_iter();
        Ok(Report {
            sender: self.mac,
            groups: groups.map(|group| (group, Interest::Confirmed)).collect(),
        })
    }
}
