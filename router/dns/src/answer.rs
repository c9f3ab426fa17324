//! Builds the response to a DNS query, or decides that the query must be forwarded to the host's
//! resolvers.
//!
//! The server runs on the same host as its clients, so caching gains nothing. The TTL is zero, and
//! the name of a stopped container disappears at once.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{PushError, StaticCompressor};
use domain::base::{Message, MessageBuilder, Name, RecordData as _, Rtype, Serial, Ttl};
use domain::rdata::{A, Aaaa, AllRecordData, Ns, Ptr, Soa, ZoneRecordData};
use weft_dns_message::{MAX_UDP_SIZE, Question, error, finish, start};

use super::zone::Found;
use super::{Scope, Zone};

/// The maximum UDP response size without EDNS, in bytes (RFC 1035).
const MIN_UDP_SIZE: u16 = 512;
/// The length of an OPT record without options, in bytes (RFC 6891).
const OPT_LENGTH: usize = 11;
const TTL: Ttl = Ttl::from_secs(0);

/// The transport over which a query arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP. A response that is too long is truncated, and the client retries over TCP.
    Udp,
    /// TCP, which carries responses of up to 65,535 bytes.
    Tcp,
}

/// How to handle a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Send this response.
    Answer(Vec<u8>),
    /// The server is not authoritative for the name: forward the query to the host's resolvers.
    Forward,
    /// The message is not a query: send nothing.
    Ignore,
}

/// The data (RDATA) of a resource record.
type Data = ZoneRecordData<Vec<u8>, Name<Vec<u8>>>;

/// Answers a wire-format query from the zone, for a client in `scope`.
#[must_use]
pub fn reply(zone: &Zone, scope: Scope<'_>, bytes: &[u8], transport: Transport) -> Reply {
    let Ok(query) = Message::from_octets(bytes) else {
        return Reply::Ignore;
    };
    if query.header().qr() {
        return Reply::Ignore;
    }
    if query.header().opcode() != Opcode::QUERY {
        return Reply::Answer(error(bytes, OptRcode::NOTIMP));
    }
    let (Ok(asked), Some(question)) = (query.sole_question(), Question::of(bytes)) else {
        return Reply::Answer(error(bytes, OptRcode::FORMERR));
    };
    if question.is_public() {
        return Reply::Forward;
    }

    let name = &question.name;
    let found = match zone.find_tasks(name, scope) {
        None if question.is_for_addresses() => zone.find_addresses(name, scope),
        found => found,
    };
    let Some(found) = found else {
        return Reply::Forward;
    };

    // These checks follow the lookup, so that they do not apply to forwarded queries.
    if query.opt().is_some_and(|opt| opt.version() != 0) {
        return Reply::Answer(error(bytes, OptRcode::BADVERS));
    }
    let is_zone_transfer = matches!(question.kind, Rtype::AXFR | Rtype::IXFR);
    if is_zone_transfer || !matches!(asked.qclass(), Class::IN | Class::ANY) {
        return Reply::Answer(error(bytes, OptRcode::REFUSED));
    }

    let answer = authoritative(&query, &question, &found, transport);
    Reply::Answer(answer.unwrap_or_else(|_| error(bytes, OptRcode::SERVFAIL)))
}

/// Builds the response with the records that were found for a question.
fn authoritative(
    query: &Message<&[u8]>,
    question: &Question,
    found: &Found<'_>,
    transport: Transport,
) -> Result<Vec<u8>, EncodeError> {
    // A container's name outside Weft's zones is no zone, and has no SOA or NS record.
    let zone = question.is_in_zone().then_some(found.zone);
    let kind = question.kind;
    let mut records = records(found, zone == Some(question.name.as_str()))?;
    records.retain(|record| kind == Rtype::ANY || kind == record.rtype());
    if matches!(kind, Rtype::A | Rtype::AAAA) && !records.is_empty() {
        // Most clients use the first address. Query IDs are random, so rotating by the ID spreads
        // the load evenly.
        let first = usize::from(query.header().id()) % records.len();
        records.rotate_left(first);
    }

    let rcode = if found.exists {
        OptRcode::NOERROR
    } else {
        OptRcode::NXDOMAIN
    };
    let max_size = max_size(query, transport);
    compose(query, rcode, &records, zone, max_size)
}

/// Builds the REFUSED response for a client whose network policies deny access to the host's
/// resolvers.
#[must_use]
pub(crate) fn refusal(query: &[u8]) -> Vec<u8> {
    error(query, OptRcode::REFUSED)
}

/// Whether a message from an upstream resolver is the response to this query.
#[must_use]
pub(crate) fn is_answer(message: &[u8], query: &[u8]) -> bool {
    let Ok(message) = Message::from_octets(message) else {
        return false;
    };
    let Ok(query) = Message::from_octets(query) else {
        return false;
    };
    // Some error responses omit the question section.
    if message.header_counts().qdcount() == 0 {
        return message.header().qr() && message.header().id() == query.header().id();
    }
    message.is_answer(&query)
}

/// Whether an upstream response ends the lookup. Like glibc, the server tries the next resolver
/// after SERVFAIL, NOTIMP or REFUSED, and after an empty response from a server that is neither
/// recursive nor authoritative.
pub(crate) fn is_conclusive(response: &[u8]) -> bool {
    let Ok(response) = Message::from_octets(response) else {
        return false;
    };
    let header = response.header();
    match header.rcode() {
        Rcode::SERVFAIL | Rcode::NOTIMP | Rcode::REFUSED => false,
        Rcode::NOERROR => {
            header.ra() || header.aa() || header.tc() || response.header_counts().ancount() > 0
        }
        _ => true,
    }
}

/// Whether a response has the TC bit.
pub(crate) fn is_truncated(response: &[u8]) -> bool {
    Message::from_octets(response).is_ok_and(|response| response.header().tc())
}

/// Truncates a complete response to the answer records that fit the UDP size of `query`; `None` if
/// either is malformed.
pub(crate) fn truncate(response: &[u8], query: &[u8]) -> Option<Vec<u8>> {
    let whole = Message::from_octets(response).ok()?;
    let query = Message::from_octets(query).ok()?;
    let builder = MessageBuilder::from_target(StaticCompressor::new(Vec::new())).ok()?;
    let mut answer = builder.start_answer(&query, whole.header().rcode()).ok()?;
    *answer.header_mut() = whole.header();
    answer.header_mut().set_tc(true);

    answer.set_push_limit(max_size(&query, Transport::Udp) + 1); // The limit is exclusive.
    for record in whole.answer().ok()?.limit_to::<AllRecordData<_, _>>() {
        if answer.push(record.ok()?).is_err() {
            break;
        }
    }
    answer.clear_push_limit();
    finish(answer.additional(), &query, whole.opt_rcode())
}

/// A response could not be encoded. This does not happen with valid container names.
#[derive(Debug)]
struct EncodeError;

impl From<PushError> for EncodeError {
    fn from(_: PushError) -> Self {
        Self
    }
}

/// Returns all records of a name. Only the apex of a zone has SOA and NS records.
fn records(found: &Found<'_>, is_apex: bool) -> Result<Vec<Data>, EncodeError> {
    let mut records: Vec<Data> = Vec::new();
    records.extend(found.addresses.iter().map(|address| match address {
        IpAddr::V4(ipv4) => Data::A(A::new(*ipv4)),
        IpAddr::V6(ipv6) => Data::Aaaa(Aaaa::new(*ipv6)),
    }));
    if let Some(target) = &found.name {
        records.push(Ptr::new(parse(target)?).into());
    }
    if is_apex {
        records.extend([
            start_of_authority(found.zone)?,
            Ns::new(parse(found.zone)?).into(),
        ]);
    }
    Ok(records)
}

/// Returns the SOA record of a zone, with the values that RFC 6303 gives for locally served zones.
fn start_of_authority(zone: &str) -> Result<Data, EncodeError> {
    let primary = parse(zone)?;
    let mailbox = parse("nobody.invalid")?;
    let refresh = Ttl::from_secs(3600);
    let retry = Ttl::from_secs(1200);
    let expire = Ttl::from_secs(604_800);
    Ok(Soa::new(primary, mailbox, Serial(1), refresh, retry, expire, TTL).into())
}

fn parse(name: &str) -> Result<Name<Vec<u8>>, EncodeError> {
    Name::vec_from_str(name).map_err(|_| EncodeError)
}

/// Returns the maximum size of a response in bytes, excluding its OPT record.
fn max_size(query: &Message<&[u8]>, transport: Transport) -> usize {
    match (transport, query.opt()) {
        (Transport::Tcp, _) => usize::from(u16::MAX) - OPT_LENGTH,
        (Transport::Udp, None) => MIN_UDP_SIZE.into(),
        (Transport::Udp, Some(opt)) => {
            usize::from(opt.udp_payload_size().clamp(MIN_UDP_SIZE, MAX_UDP_SIZE)) - OPT_LENGTH
        }
    }
}

/// Encodes an authoritative response. Without records, it carries the SOA of the `zone`, if there
/// is one, in the authority section (RFC 2308). If the records exceed `max_size` bytes, it has
/// those that fit and the TC bit. Most clients then retry over TCP, but musl before 1.2.4 uses what
/// it got.
fn compose(
    query: &Message<&[u8]>,
    rcode: OptRcode,
    records: &[Data],
    zone: Option<&str>,
    max_size: usize,
) -> Result<Vec<u8>, EncodeError> {
    let mut answer = start(query, rcode).ok_or(EncodeError)?;
    answer.header_mut().set_aa(true);
    answer.set_push_limit(max_size + 1); // The limit is exclusive.
    if let Ok(asked) = query.sole_question() {
        for record in records {
            match answer.push((asked.qname(), TTL, record)) {
                Err(PushError::LimitExceeded) => {
                    answer.header_mut().set_tc(true);
                    break;
                }
                pushed => pushed?,
            }
        }
    }
    answer.clear_push_limit();

    let mut authority = answer.authority();
    if records.is_empty()
        && let Some(zone) = zone
    {
        authority.push((parse(zone)?, TTL, start_of_authority(zone)?))?;
    }
    finish(authority.additional(), query, rcode).ok_or(EncodeError)
}

#[cfg(test)]
mod tests;
