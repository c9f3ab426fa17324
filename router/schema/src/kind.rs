//! The numbers of the kinds of record entries and cluster entries.

/// The number of each kind. Numbers from 0xff00 up belong to `weft_gossip`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Kind {
    Offer = 1,
    Endpoint = 2,
    ContainerNames = 3,
    LinkQuality = 4,
    RelayedPeer = 5,
    AllocatorSummary = 6,
    Segment = 7,
    Query = 8,
    Denial = 9,
    RemoveAfter = 10,
    RemovalVote = 11,
    PolicySet = 12,
    Published = 13,
    Egress = 14,
    Candidate = 15,
    Inquiry = 16,
    EgressUsers = 17,
    ContainerDetails = 18,
    Denied = 19,
    Reservation = 20,
    PolicyState = 21,
    VxlanSource = 22,
    Naming = 23,
    NotServing = 24,
    Lease = 25,
    HostInstallation = 26,
    Software = 27,
    Registration = 32,
}
