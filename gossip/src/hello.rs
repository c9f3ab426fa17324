//! Version negotiation and peer authentication at the start of a session.
//!
//! Both sides first send a plaintext hello of 12 bytes, whose layout never changes:
//!
//! ```text
//!  0      4         6          8          12
//!  | WEFT | lowest  | highest  | features |      numbers big endian
//! ```
//!
//! The session uses the highest version that both sides support. Both hellos are part of the Noise prologue, which
//! prevents downgrade attacks. The introduction is encrypted: the initiator sends it in its last handshake message,
//! the responder in the first message of the session.

use serde::{Deserialize, Serialize};

use crate::cluster_entries::ClusterEntry;
use crate::cluster_id::ClusterId;
use crate::identity::{Identity, Scheme};
use crate::peer::{BootId, PeerName};
use crate::record::{Location, Record, Signature, keep_session};

/// The length of a hello, in bytes.
pub(crate) const HELLO_LENGTH: usize = 12;
const MAGIC: [u8; 4] = *b"WEFT";
/// The version of the protocol that this build speaks.
pub(crate) const VERSION: u16 = 9;

/// The plaintext hello: the protocol versions and features of one side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) lowest: u16,
    pub(crate) highest: u16,
    /// Feature flags. None are defined yet.
    pub(crate) features: u32,
}

/// Why a hello is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("the remote side is not a weft router")]
    Magic,
    #[error(
        "the other router runs an older weft (protocol {theirs}, minimum supported is {ours}): upgrade the other host"
    )]
    Older { theirs: u16, ours: u16 },
    #[error(
        "the other router runs a newer weft (protocol {theirs} or higher, maximum supported is {ours}): upgrade this host"
    )]
    Newer { theirs: u16, ours: u16 },
}

impl Hello {
    /// The hello of this build.
    pub(crate) const OURS: Self = Self { lowest: VERSION, highest: VERSION, features: 0 };

    pub(crate) fn encode(self) -> [u8; HELLO_LENGTH] {
        let mut bytes = [0; HELLO_LENGTH];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&self.lowest.to_be_bytes());
        bytes[6..8].copy_from_slice(&self.highest.to_be_bytes());
        bytes[8..].copy_from_slice(&self.features.to_be_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8; HELLO_LENGTH]) -> Result<Self, HelloError> {
        let [m0, m1, m2, m3, l0, l1, h0, h1, f0, f1, f2, f3] = *bytes;
        if [m0, m1, m2, m3] != MAGIC {
            return Err(HelloError::Magic);
        }
        Ok(Self {
            lowest: u16::from_be_bytes([l0, l1]),
            highest: u16::from_be_bytes([h0, h1]),
            features: u32::from_be_bytes([f0, f1, f2, f3]),
        })
    }

    /// Returns whether `bytes` can be the prefix of a hello, so that a port scan is dropped at its first byte.
    pub(crate) fn may_begin(bytes: &[u8]) -> bool {
        bytes.iter().zip(MAGIC).all(|(byte, magic)| *byte == magic)
    }

    /// The highest version that both sides support.
    pub(crate) fn common(self, theirs: Self) -> Result<u16, HelloError> {
        if theirs.highest < self.lowest {
            return Err(HelloError::Older { theirs: theirs.highest, ours: self.lowest });
        }
        if self.highest < theirs.lowest {
            return Err(HelloError::Newer { theirs: theirs.lowest, ours: self.highest });
        }
        Ok(self.highest.min(theirs.highest))
    }
}

/// A router's identity, sent as its first encrypted payload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    signing_key: [u8; 32],
    /// Binds the key of the Noise handshake to the signing key.
    signature: Signature,
    /// Distinguishes a restarted router from another machine with the same identity.
    pub(crate) boot: BootId,
    /// The sender's TCP listen port. The sender can be dialled on this port at the connection's source address.
    pub(crate) listen_port: u16,
    /// The sender's site and, if it is a gateway, its QUIC port. Both are copied from its record.
    pub(crate) site: String,
    pub(crate) gateway: Option<u16>,
    /// The sender's authorizations, one per CA key. The receiver may not have learned them by gossip yet.
    pub(crate) authorizations: Vec<ClusterEntry>,
    /// The sender's cluster; `None` until it has founded or joined one.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The sender's nickname, for error messages.
    nickname: String,
}

impl Introduction {
    pub(crate) fn new(identity: &Identity, record: &Record, listen_port: u16) -> Self {
        let signature = Signature::new(identity, &session_key(identity.noise_key()));
        Self {
            signing_key: record.signing_key,
            signature,
            boot: record.boot,
            listen_port,
            site: record.site.clone(),
            gateway: record.gateway,
            authorizations: Vec::new(),
            cluster_id: None,
            nickname: record.nickname.clone(),
        }
    }

    pub(crate) fn signing_key(&self) -> &[u8; 32] {
        &self.signing_key
    }

    pub(crate) fn name(&self) -> PeerName {
        PeerName::of_key(&self.signing_key)
    }

    pub(crate) fn location(&self) -> Location<'_> {
        (&self.site, self.gateway)
    }

    /// Returns the reason to refuse the peer `other`, if any. `denial_reason` is set if it lacks CA authorization.
    pub(crate) fn refusal_of(&self, other: &Self, denial_reason: Option<String>) -> Option<SessionRefusal> {
        let refusal = |code, text| Some(SessionRefusal { code, text, cluster_id: self.cluster_id });
        if other.name() == self.name() && other.boot == self.boot {
            return refusal(RefusalCode::Ourselves, "the target is this router itself".to_owned());
        }
        if other.name() == self.name() {
            return Some(SessionRefusal::of_clone(other.name()));
        }
        if let Some(text) = denial_reason {
            return refusal(RefusalCode::NotAuthorized, text);
        }
        if !keep_session(other.location(), self.location()) {
            let (one, two) = (&self.site, &other.site);
            let text = format!(
                "the sites {one:?} and {two:?} are joined only by gateways: launch one router of each site with \
                 --gateway, and configure one gateway with the other's address as a quic:// peer"
            );
            return refusal(RefusalCode::OtherSite, text);
        }
        if self.cluster_id? == other.cluster_id? {
            return None;
        }
        // The names are sorted, so that the text is the same whichever router has dialled.
        let (one, two) = (&self.nickname, &other.nickname);
        let (one, two) = (one.min(two), one.max(two));
        let text = format!("{one} and {two} belong to different clusters, which cannot be joined");
        refusal(RefusalCode::OtherCluster, text)
    }

    /// Verifies that the signing key has signed this Noise key.
    pub(crate) fn is_valid(&self, scheme: Scheme, noise_key: &[u8; 32]) -> bool {
        self.signature.verifies(scheme, &self.signing_key, &session_key(noise_key))
    }
}

/// Returns the bytes that an introduction's signature covers: a fixed label and the Noise public key.
fn session_key(noise_key: &[u8; 32]) -> Vec<u8> {
    [b"weft session key", &noise_key[..]].concat()
}

/// Why a router is refused although it knows the cluster secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RefusalCode {
    /// The router has dialled its own address.
    Ourselves,
    /// Another machine uses the identity of the refused router.
    Clone,
    /// The two routers are in different sites, and at least one of them is not a gateway.
    OtherSite,
    /// The two routers belong to different clusters.
    OtherCluster,
    /// The cluster's CA has not authorized the router, or has revoked it.
    NotAuthorized,
}

/// Why a session is refused: a machine-readable code and a human-readable text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionRefusal {
    pub(crate) code: RefusalCode,
    pub(crate) text: String,
    /// The cluster of the refusing router, for which the refused one needs an authorization.
    pub(crate) cluster_id: Option<ClusterId>,
}

impl SessionRefusal {
    /// The refusal for a clone: a machine that uses the identity of a running router.
    pub(crate) fn of_clone(name: PeerName) -> Self {
        let text = format!(
            "cloned machine: the identity {name} is in use by a running router; \
             run `weft reset --force` on the copy, and start it again"
        );
        Self { code: RefusalCode::Clone, text, cluster_id: None }
    }

    /// The close reason to report.
    pub(crate) fn reason(&self) -> String {
        format!("refused: {}", self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;

    fn speaks(lowest: u16, highest: u16) -> Hello {
        Hello { lowest, highest, features: 0 }
    }

    #[test]
    fn a_hello_is_these_twelve_bytes() {
        let hello = Hello { lowest: 1, highest: 2, features: 0x0102_0304 };
        assert_eq!(hello.encode(), [b'W', b'E', b'F', b'T', 0, 1, 0, 2, 1, 2, 3, 4]);
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }

    #[test]
    fn mixed_versions_meet_at_the_highest_that_both_speak() {
        assert_eq!(speaks(1, 3).common(speaks(2, 5)), Ok(3));
        assert_eq!(speaks(2, 5).common(speaks(1, 3)), Ok(3));
    }

    #[test]
    fn without_a_common_version_both_ends_say_which_host_to_upgrade() {
        let old = speaks(1, 1);
        let here = Hello::OURS.common(old).unwrap_err().to_string();
        assert!(here.contains("older weft (protocol 1") && here.contains("upgrade the other host"), "{here}");
        let there = old.common(Hello::OURS).unwrap_err().to_string();
        assert!(there.contains("newer weft (protocol") && there.contains("upgrade this host"), "{there}");
    }

    #[test]
    fn what_is_not_weft_is_known_from_its_first_byte() {
        assert!(Hello::may_begin(b"") && Hello::may_begin(b"WE"));
        assert!(!Hello::may_begin(b"G") && !Hello::may_begin(b"WEB"));
        assert_eq!(Hello::decode(b"GET / HTTP/1"), Err(HelloError::Magic));
    }

    #[test]
    fn an_introduction_is_valid_only_with_the_noise_key_it_was_signed_for() {
        let (one, two) = (Identity::from_secret([1; 32]), Identity::from_secret([2; 32]));
        let introduction = Introduction::new(&one, &record(&one), 1);
        assert_eq!(introduction.name(), one.name());
        assert!(introduction.is_valid(Scheme::Real, one.noise_key()));
        assert!(!introduction.is_valid(Scheme::Real, two.noise_key()), "it cannot be replayed");
    }
}
