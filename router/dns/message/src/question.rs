//! The question of a query, and whether Weft may answer it.

use domain::base::{Message, Rtype};
use weft_api::DNS_DOMAIN;

/// The domains of reverse lookups.
const REVERSE_DOMAINS: [&str; 2] = ["in-addr.arpa", "ip6.arpa"];

/// What a query asks.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// The name in lower case, without the final dot.
    pub name: String,
    /// The type of the records.
    pub kind: Rtype,
    /// The UDP payload size of its OPT record, if it has one.
    payload_size: Option<u16>,
}

impl Question {
    /// Reads the question; `None` unless the message has exactly one.
    pub fn of(query: &[u8]) -> Option<Self> {
        let query = Message::from_octets(query).ok()?;
        let asked = query.sole_question().ok()?;
        Some(Self {
            name: asked.qname().to_string().to_ascii_lowercase(),
            kind: asked.qtype(),
            payload_size: query.opt().map(|opt| opt.udp_payload_size()),
        })
    }

    /// Whether the type is A or AAAA.
    pub fn is_for_addresses(&self) -> bool {
        matches!(self.kind, Rtype::A | Rtype::AAAA)
    }

    /// Whether the type is PTR.
    pub fn is_for_name(&self) -> bool {
        self.kind == Rtype::PTR
    }

    /// Whether Docker's resolver answers this type for a container's name. It does so for MX with
    /// no record, which makes a mail client use the addresses (RFC 5321, section 5.1).
    pub fn is_for_container(&self) -> bool {
        self.is_for_addresses() || self.kind == Rtype::MX
    }

    /// Whether the name is [`DNS_DOMAIN`], or lies below it.
    pub fn is_in_domain(&self) -> bool {
        self.is_in(DNS_DOMAIN)
    }

    /// Whether the name lies in a domain in which Weft has zones, with SOA and NS records.
    pub fn is_in_zone(&self) -> bool {
        self.is_in_domain() || REVERSE_DOMAINS.iter().any(|domain| self.is_in(domain))
    }

    /// Whether Weft leaves the question to the outside even if a container has the name. A name
    /// with dots may be a public one, whose zone keeps its SOA, TXT and all other records.
    pub fn is_public(&self) -> bool {
        self.name.contains('.') && !self.is_in_zone() && !self.is_for_container()
    }

    fn is_in(&self, domain: &str) -> bool {
        let rest = self.name.strip_suffix(domain);
        rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }
}

/// Whether a message has a header, and is no response.
pub fn is_query(message: &[u8]) -> bool {
    Message::from_octets(message).is_ok_and(|message| !message.header().qr())
}
