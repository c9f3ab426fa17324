//! The wire numbers (kinds) of gossiped entry types. Each feature defines its own entry types, but all numbers are
//! assigned here.
//!
//! The encoding of a kind never changes, and its number is never reused. Kinds 6 to 9 and 32 are defined in
//! [`weft_ipam::published`]. Kinds from 0x100 on occur only in the state file (`store/state.rs`).

/// The wire number of each entry type. Variants are named after the types; the compiler rejects duplicate numbers.
#[repr(u16)]
pub(crate) enum Kind {
    Offer = 1,
    Endpoint = 2,
    ContainerNames = 3,
    LinkQuality = 4,
    RelayedPeer = 5,
    RemoveAfter = 10,
    RemovalVote = 11,
    PolicySet = 12,
    Published = 13,
    Egress = 14,
    Candidate = 15,
    Inquiry = 16,
    EgressUsers = 17,
    ContainerDetails = 18,
    Refused = 19,
    Reservation = 20,
    PolicyState = 24,
    VxlanSource = 28,
    Naming = 29,
    NotServing = 30,
    HostInstallation = 40,
}
