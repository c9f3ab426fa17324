//! The numbers of the kinds of record entries and cluster entries.
//!
//! "Kinds of entry" in `docs/protocol.md` gives the ID of each kind, and says which are cluster
//! entries. A number is never changed or reused, so do not fill the gaps.

/// The number of each kind. Numbers from 0xff00 up belong to `weft_gossip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Kind {
    Offer = 1,
    Endpoint = 2,
    Container = 3,
    LinkQuality = 4,
    RelayedPeer = 5,
    AllocatorSummary = 6,
    Segment = 7,
    Query = 8,
    Denial = 9,
    RemoveAfter = 10,
    RemovalVote = 11,
    AppliedPolicy = 12,
    Published = 13,
    Egress = 14,
    Candidate = 15,
    Inquiry = 16,
    EgressUsers = 17,
    Denied = 19,
    Reservation = 20,
    PolicyState = 21,
    VxlanSource = 22,
    Lease = 25,
    Software = 27,
    HostProblems = 28,
    Registration = 32,
    ContainerMtu = 38,
    RoutedSubnet = 39,
    RouteApproval = 40,
    HostPorts = 41,
    RouteWithdrawal = 44,
    MulticastGroups = 46,
    LinkRates = 48,
    MachineName = 49,
    PublishedPorts = 50,
    HostEgress = 51,
    Forwarder = 52,
    PortInquiry = 53,
    HostEgressUsers = 54,
    HostNetworks = 55,
    Listing = 60,
}
