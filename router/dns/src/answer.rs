//! Builds the response to a DNS query, or decides that the query must be forwarded to the host's
//! resolvers.
//!
//! The server runs on the same host as its clients, so caching gains nothing. The TTL is zero, and
//! the name of a stopped container disappears at once.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AdditionalBuilder, PushError, StaticCompressor};
use domain::base::{Message, MessageBuilder, Name, RecordData as _, Rtype, Serial, Ttl};
use domain::rdata::{A, Aaaa, AllRecordData, Ns, Ptr, Soa, ZoneRecordData};

use super::zone::Found;
use super::{Scope, Zone};

/// The maximum UDP response size in bytes, which avoids IP fragmentation (DNS Flag Day 2020).
const MAX_UDP_SIZE: u16 = 1232;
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
pub fn reply(zone: &Zone, scope: Scope<'_>, query: &[u8], transport: Transport) -> Reply {
    let Ok(query) = Message::from_octets(query) else {
        return Reply::Ignore;
    };
    if query.header().qr() {
        return Reply::Ignore;
    }
    if query.header().opcode() != Opcode::QUERY {
        return Reply::Answer(error(&query, OptRcode::NOTIMP));
    }
    let Ok(asked) = query.sole_question() else {
        return Reply::Answer(error(&query, OptRcode::FORMERR));
    };

    let name = asked.qname().to_string().to_ascii_lowercase();
    let kind = asked.qtype();
    let found = match zone.find_tasks(&name, scope) {
        None if matches!(kind, Rtype::A | Rtype::AAAA) => zone.find_addresses(&name, scope),
        found => found,
    };
    let Some(found) = found else {
        return Reply::Forward;
    };

    // These checks follow the lookup, so that they do not apply to forwarded queries.
    if query.opt().is_some_and(|opt| opt.version() != 0) {
        return Reply::Answer(error(&query, OptRcode::BADVERS));
    }
    let is_zone_transfer = matches!(kind, Rtype::AXFR | Rtype::IXFR);
    if is_zone_transfer || !matches!(asked.qclass(), Class::IN | Class::ANY) {
        return Reply::Answer(error(&query, OptRcode::REFUSED));
    }

    let answer = authoritative(&query, &name, kind, &found, transport);
    Reply::Answer(answer.unwrap_or_else(|_| error(&query, OptRcode::SERVFAIL)))
}

/// Builds the response with the records of the type `kind` that were found for `name`.
fn authoritative(
    query: &Message<&[u8]>,
    name: &str,
    kind: Rtype,
    found: &Found<'_>,
    transport: Transport,
) -> Result<Vec<u8>, EncodeError> {
    let mut records = records(name, found)?;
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
    compose(query, rcode, &records, Some(found.zone), max_size)
}

/// Builds the SERVFAIL response for a query that could not be forwarded or got no upstream
/// response.
#[must_use]
pub fn failure(query: &[u8]) -> Vec<u8> {
    Message::from_octets(query)
        .map(|query| error(&query, OptRcode::SERVFAIL))
        .unwrap_or_default()
}

/// Builds the REFUSED response for a client whose network policies deny access to the host's
/// resolvers.
#[must_use]
pub(crate) fn refusal(query: &[u8]) -> Vec<u8> {
    Message::from_octets(query)
        .map(|query| error(&query, OptRcode::REFUSED))
        .unwrap_or_default()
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
    finish(answer.additional(), &query, whole.opt_rcode()).ok()
}

/// A response could not be encoded. This does not happen with valid container names.
#[derive(Debug)]
struct EncodeError;

impl From<PushError> for EncodeError {
    fn from(_: PushError) -> Self {
        Self
    }
}

/// Returns all records of a name.
fn records(name: &str, found: &Found<'_>) -> Result<Vec<Data>, EncodeError> {
    let mut records: Vec<Data> = Vec::new();
    records.extend(found.addresses.iter().map(|address| match address {
        IpAddr::V4(ipv4) => Data::A(A::new(*ipv4)),
        IpAddr::V6(ipv6) => Data::Aaaa(Aaaa::new(*ipv6)),
    }));
    if let Some(target) = &found.name {
        records.push(Ptr::new(parse(target)?).into());
    }
    // Only the apex of a zone has SOA and NS records.
    if name == found.zone {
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

/// Builds an error response without records.
fn error(query: &Message<&[u8]>, rcode: OptRcode) -> Vec<u8> {
    compose(query, rcode, &[], None, MIN_UDP_SIZE.into()).unwrap_or_default()
}

/// Encodes a response. Without records, it carries the zone's SOA in the authority section
/// (RFC 2308). If the records exceed `max_size` bytes, it has those that fit and the TC bit. Most
/// clients then retry over TCP, but musl before 1.2.4 uses what it got. `zone` is `None` for an
/// error response, which is not authoritative.
fn compose(
    query: &Message<&[u8]>,
    rcode: OptRcode,
    records: &[Data],
    zone: Option<&str>,
    max_size: usize,
) -> Result<Vec<u8>, EncodeError> {
    let mut message =
        MessageBuilder::from_target(StaticCompressor::new(Vec::new())).map_err(|_| EncodeError)?;
    let asked = query.header();
    let header = message.header_mut();
    header.set_id(asked.id());
    header.set_qr(true);
    header.set_opcode(asked.opcode());
    header.set_rd(asked.rd());
    header.set_ra(true);
    header.set_aa(zone.is_some());
    header.set_rcode(rcode.rcode());

    let mut questions = message.question();
    // Echo the question only if there is exactly one. Several questions could exceed the maximum
    // response size.
    let asked = query.sole_question().ok();
    if let Some(asked) = &asked {
        questions.push(asked)?;
    }

    let mut answer = questions.answer();
    answer.set_push_limit(max_size + 1); // The limit is exclusive.
    if let Some(asked) = &asked {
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
    finish(authority.additional(), query, rcode)
}

/// Ends a response with an OPT record if the query has one.
fn finish(
    mut additional: AdditionalBuilder<StaticCompressor<Vec<u8>>>,
    query: &Message<&[u8]>,
    rcode: OptRcode,
) -> Result<Vec<u8>, EncodeError> {
    if query.opt().is_some() {
        additional.opt(|opt| {
            opt.set_udp_payload_size(MAX_UDP_SIZE);
            opt.set_rcode(rcode);
            Ok(())
        })?;
    }
    Ok(additional.finish().into_target())
}

#[cfg(test)]
mod tests;
