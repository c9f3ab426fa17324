//! The effects that the control plane requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, Response};
use weft_fastpath::{ContainerLink, Listener, MacAddr, ProbeDatapath};
use weft_gossip::PeerName;

use crate::api::CallId;
use crate::containers::attachments::LinkKey;
use crate::containers::receivers::Receivers;
use crate::peers::datapath::Size;
use crate::policy::JournalWrite;
use crate::reconcile::{Inspection, KernelUpdate};
use crate::{peers, vip};
use weft_dns::{Clients, Named};
use weft_sleeve::dataplane::Command;

/// An effect that the control plane requests. The daemon executes the outputs in order.
#[derive(Debug)]
pub enum Output {
    /// Dial a peer, or send on or close a connection.
    Transport(weft_gossip::Output),
    /// Send this command to the data plane.
    Data(Command),
    /// Write the state to disk and report with [`super::Node::handle_persisted`].
    Persist,
    /// Write to the journal of pods. [`super::Node::restore_pods`] gets its records at the next
    /// start.
    SavePods(JournalWrite),
    /// Pass this update to the reconciler, which reports
    /// [`Applied`](crate::reconcile::KernelReport::Applied).
    KernelUpdate(KernelUpdate),
    /// Connect a container, using the namespace descriptors that came with the call, and report
    /// [`Attached`](crate::reconcile::KernelReport::Attached). The container's anti-spoofing rules
    /// and policies are in an earlier `KernelUpdate`.
    Connect(CallId, Box<ContainerLink>),
    /// Record that a container was detached, by a call or because its namespace is gone.
    Detached {
        /// The attachment as it was before the detach.
        attachment: Box<weft_api::Attachment>,
        /// Whether this was the last attachment in its network namespace.
        was_last: bool,
    },
    /// Probe a path to a peer. The peer's kernel replies, and the reply is passed to
    /// [`super::Node::handle_probe`].
    Probe {
        /// The MAC address of the peer's VXLAN device.
        mac: MacAddr,
        /// The size of the probe.
        size: Size,
        /// The datapath over which to send the probe.
        datapath: ProbeDatapath,
    },
    /// Look up the route to a peer, and pass its source address and its interface to
    /// [`super::Node::handle_route`].
    FindRoute {
        /// The peer.
        peer: PeerName,
        /// The peer's underlay address.
        address: IpAddr,
    },
    /// Listen for ARP and NDP about exactly these addresses, and report to
    /// [`super::Node::handle_address_claims`].
    Listen(BTreeSet<Listener>),
    /// Send a frame on the NIC of a listener.
    Frame(Listener, Vec<u8>),
    /// Follow the multicast groups of these receivers, and report to
    /// [`super::Node::handle_groups`].
    Snoop(Receivers),
    /// Reattach a container to give it a default route, provided that its namespace can be entered
    /// and [`super::Node::lacking_default_route`] still returns it.
    AttachAgain(LinkKey),
    /// Give the DNS server all named containers of one router, which may be this one.
    Names(PeerName, Vec<Arc<Named>>),
    /// Tell the DNS server whether frames reach the containers of a peer.
    Reachable(PeerName, bool),
    /// Give the DNS server the names of machines.
    Machines(weft_dns::Machines),
    /// Give the DNS server the sites, nearest first.
    Sites(Vec<weft_dns::SiteId>),
    /// Give the DNS server the local containers and their policies.
    DnsClients(Clients),
    /// Pass a diagnostic call to the reconciler, which adds its host checks and sends the reply.
    Inspect(CallId, Inspection),
    /// Answer a call.
    Reply(CallId, Result<Response, ApiError>),
    /// Exit, leaving the kernel and the state file as they are for the next start.
    Stop,
    /// Remove the kernel objects, call [`Node::leave`](super::Node::leave), erase the state and
    /// exit.
    Leave(CallId),
}

impl From<peers::Output> for Output {
    fn from(output: peers::Output) -> Self {
        match output {
            peers::Output::Transport(output) => Self::Transport(output),
            peers::Output::Data(command) => Self::Data(command),
            peers::Output::Sites(sites) => Self::Sites(sites),
            peers::Output::FindRoute { peer, address } => Self::FindRoute { peer, address },
            peers::Output::Probe {
                mac,
                size,
                datapath,
            } => Self::Probe {
                mac,
                size,
                datapath,
            },
        }
    }
}

impl From<vip::Output> for Output {
    fn from(output: vip::Output) -> Self {
        match output {
            vip::Output::Listen(listeners) => Self::Listen(listeners),
            vip::Output::Frame(listener, frame) => Self::Frame(listener, frame),
        }
    }
}
