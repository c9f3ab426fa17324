//! Decodes nf_tables netlink messages into the table model.
//!
//! The kernel dumps a rule as it was written, expression by expression. An expression that `encode`
//! would not produce (for example, with a different register or operator) decodes as `Other`, so
//! the rule differs from any desired rule. `Reject` is an exception: it stands for every kind
//! of rejection, also in the rules of other firewalls.

use std::net::{IpAddr, Ipv4Addr};

use crate::elements::Elements;
use crate::encode::{MILLISECONDS, ct_key, known_states, meta_key, payload_base, register};
use crate::keys::{self, element};
use crate::nat::{self, NatMap, Translation};
use crate::table::{
    Base, Bound, Chain, Count, CtKey, Element, Expression, Header, Key, Limit, Meta, Rule, Set,
};
use crate::uapi::*;
use crate::wire::{attribute, attributes, long, number, text, until_zero};

/// Decodes the ruleset generation.
pub(crate) fn generation(message: &[u8]) -> Option<u32> {
    number(message, NFTA_GEN_ID)
}

/// Decodes the name of the table that a notification is about. Every kind of object has it in the
/// same attribute.
pub(crate) fn table_name(message: &[u8]) -> Option<String> {
    text(message, NFTA_TABLE_NAME)
}

/// Decodes the flags of a table.
pub(crate) fn table(message: &[u8]) -> u32 {
    number(message, NFTA_TABLE_FLAGS).unwrap_or_default()
}

/// Decodes a chain's name and hook, without its rules. `None` if it belongs to another table: the
/// kernel dumps the chains of all tables in a family.
pub(crate) fn chain(message: &[u8], table: &str) -> Option<(String, Chain)> {
    if text(message, NFTA_CHAIN_TABLE)? != table {
        return None;
    }
    let base = attribute(message, NFTA_CHAIN_HOOK).map(|hook| Base {
        kind: text(message, NFTA_CHAIN_TYPE).unwrap_or_default(),
        hook: number(hook, NFTA_HOOK_HOOKNUM).unwrap_or(u32::MAX),
        device: text(hook, NFTA_HOOK_DEV),
        priority: number(hook, NFTA_HOOK_PRIORITY)
            .unwrap_or_default()
            .cast_signed(),
        accepts: number(message, NFTA_CHAIN_POLICY) == Some(NF_ACCEPT),
    });
    let name = text(message, NFTA_CHAIN_NAME)?;
    let rules = Vec::new();
    Some((name, Chain { base, rules }))
}

/// Decodes a rule into its chain's name and the rule. `None` if it belongs to another table.
pub(crate) fn rule(message: &[u8], table: &str) -> Option<(String, Rule)> {
    if text(message, NFTA_RULE_TABLE)? != table {
        return None;
    }
    let list = attribute(message, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
    let parts = || {
        attributes(list)
            .filter(|(kind, _)| *kind == NFTA_LIST_ELEM)
            .map(|(_, part)| part)
    };
    let expressions = parts()
        .filter(|part| iptables_comment(part).is_none())
        .map(expression)
        .collect();
    let comment = comment(message)
        .or_else(|| parts().find_map(iptables_comment))
        .unwrap_or_default();
    let rule = Rule {
        expressions,
        comment: comment.into(),
    };
    Some((text(message, NFTA_RULE_CHAIN)?, rule))
}

/// Decodes only the chain, the comment and the counter of a rule. `None` if it has no counter.
pub(crate) fn rule_counter(message: &[u8]) -> Option<((String, String), Count)> {
    let expressions = attribute(message, NFTA_RULE_EXPRESSIONS)?;
    let count = attributes(expressions).find_map(|(_, part)| count(part))?;
    let chain = text(message, NFTA_RULE_CHAIN)?;
    let comment = comment(message).unwrap_or_default();
    Some(((chain, comment), count))
}

/// Decodes the kernel-assigned handle of a rule.
pub(crate) fn handle(message: &[u8]) -> Option<u64> {
    long(message, NFTA_RULE_HANDLE)
}

/// Decodes a set's name and definition, without its elements. `None` if it belongs to another
/// table.
pub(crate) fn set(message: &[u8], table: &str) -> Option<(String, Set)> {
    if text(message, NFTA_SET_TABLE)? != table {
        return None;
    }
    let key = set_key(message).unwrap_or(Key::Other);
    let flags = number(message, NFTA_SET_FLAGS).unwrap_or_default();
    let timeout = long(message, NFTA_SET_TIMEOUT).unwrap_or_default() / MILLISECONDS;
    let size = attribute(message, NFTA_SET_DESC).and_then(|desc| number(desc, NFTA_SET_DESC_SIZE));
    let set = Set {
        key,
        flags,
        timeout,
        size: size.unwrap_or_default(),
        elements: Elements::default(),
    };
    Some((text(message, NFTA_SET_NAME)?, set))
}

/// Recognises the key of a set by its datatype and length.
fn set_key(message: &[u8]) -> Option<Key> {
    if let Some(map) = NatMap::decode(message) {
        return Some(Key::Nat(map));
    }
    let datatype = number(message, NFTA_SET_KEY_TYPE)?;
    let length = number(message, NFTA_SET_KEY_LEN)?;
    keys::KNOWN.into_iter().find(|key| {
        keys::layout(*key).is_some_and(|known| known.datatype == datatype && known.length == length)
    })
}

/// Decodes the elements in one message of a set dump.
pub(crate) fn elements(message: &[u8], key: Key, flags: u32) -> impl Iterator<Item = Element> {
    let list = attribute(message, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    attributes(list).filter_map(move |(_, found)| {
        let bytes = attribute(attribute(found, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
        let known = match flags & (NFT_SET_MAP | NFT_SET_INTERVAL) {
            0 => Some(element(bytes, key)),
            NFT_SET_MAP if key == Key::Ipv4Mac => next_mac(found, bytes),
            NFT_SET_MAP if matches!(key, Key::Nat(_)) => {
                Translation::decode(found, bytes).map(Element::Translation)
            }
            NFT_SET_MAP => chain_of(found, element(bytes, key)),
            _ => bound(found, bytes),
        };
        Some(known.unwrap_or_else(|| Element::Other(bytes.to_vec())))
    })
}

/// Decodes the elements that have a counter, in one message of a set dump.
pub(crate) fn counted_elements(message: &[u8], key: Key) -> impl Iterator<Item = (Element, Count)> {
    let list = attribute(message, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    attributes(list).filter_map(move |(_, found)| {
        let bytes = attribute(attribute(found, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
        Some((
            element(bytes, key),
            count(attribute(found, NFTA_SET_ELEM_EXPR)?)?,
        ))
    })
}

/// Decodes a verdict map element that jumps to a chain.
fn chain_of(found: &[u8], key: Element) -> Option<Element> {
    let verdict = attribute(attribute(found, NFTA_SET_ELEM_DATA)?, NFTA_DATA_VERDICT)?;
    let chain = text(verdict, NFTA_VERDICT_CHAIN)?.into();
    if number(verdict, NFTA_VERDICT_CODE)? != NFT_JUMP {
        return None;
    }
    if let Element::Mark(mark) = key {
        return Some(Element::MarkChain(mark, chain));
    }
    let Element::Address(address) = key else {
        return None;
    };
    Some(Element::Chain(address, chain))
}

/// Decodes an element of a map whose values are next-hop MAC addresses.
fn next_mac(found: &[u8], bytes: &[u8]) -> Option<Element> {
    let (address, mac) = bytes.split_first_chunk::<4>()?;
    let next = attribute(attribute(found, NFTA_SET_ELEM_DATA)?, NFTA_DATA_VALUE)?;
    Some(Element::NextMac(
        Ipv4Addr::from(*address),
        *mac.first_chunk()?,
        *next.first_chunk()?,
    ))
}

/// Decodes the start or end element of an interval.
fn bound(found: &[u8], bytes: &[u8]) -> Option<Element> {
    let ends =
        number(found, NFTA_SET_ELEM_FLAGS).unwrap_or_default() & NFT_SET_ELEM_INTERVAL_END != 0;
    let bound = if ends { Bound::End } else { Bound::Begin };
    // Only a port has two bytes.
    Some(match bytes.try_into() {
        Ok(port) => Element::PortBound(u16::from_be_bytes(port), bound),
        Err(_) => Element::Bound(address(bytes)?, bound),
    })
}

pub(crate) fn address(bytes: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(bytes) {
        Ok(ipv4) => Some(ipv4.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

fn expression(part: &[u8]) -> Expression {
    let name = text(part, NFTA_EXPR_NAME).unwrap_or_default();
    let data = attribute(part, NFTA_EXPR_DATA).unwrap_or_default();
    let known = match name.as_str() {
        "meta" => meta(data)
            .or_else(|| set_meta(data))
            .or_else(|| concat_mark(data)),
        "numgen" => round_robin(data),
        "payload" => payload(data).or_else(|| write(data)),
        "rt" if number(data, NFTA_RT_KEY) == Some(NFT_RT_TCPMSS) => Some(Expression::RouteMss),
        "byteorder" if number(data, NFTA_BYTEORDER_LEN) == Some(2) => Some(Expression::Htons),
        "exthdr" if attribute(data, NFTA_EXTHDR_TYPE) == Some(&[TCPOPT_MSS]) => {
            number(data, NFTA_EXTHDR_SREG).map(|_| Expression::SetMss)
        }
        "fwd" => fwd(data),
        "hash" => ifindex(data),
        "fib" => fib(data),
        "socket" => (number(data, NFTA_SOCKET_KEY) == Some(NFT_SOCKET_WILDCARD))
            .then_some(Expression::SocketWildcard),
        "nat" => nat::decode(data),
        "ct" => ct(data).or_else(|| ct_address(data)),
        "bitwise" => mask(data),
        "cmp" => comparison(data),
        "masq" => masquerade(data),
        "match" => established(data),
        "lookup" => lookup(data),
        "dynset" => dynamic(data),
        "counter" => Some(Expression::Counter),
        "immediate" => verdict(data).or_else(|| value(data)),
        "reject" => Some(Expression::Reject),
        // An xtables target, as written by iptables-nft.
        "target" => (text(data, NFTA_TARGET_NAME).as_deref() == Some("REJECT"))
            .then_some(Expression::Reject),
        _ => None,
    };
    known.unwrap_or(Expression::Other(name))
}

fn meta(data: &[u8]) -> Option<Expression> {
    let found = (number(data, NFTA_META_DREG)?, number(data, NFTA_META_KEY)?);
    let known = [
        Meta::InterfaceIn,
        Meta::InterfaceOut,
        Meta::GroupIn,
        Meta::GroupOut,
        Meta::IndexIn,
        Meta::KindIn,
        Meta::KindOut,
        Meta::Family,
        Meta::Protocol,
        Meta::EtherType,
        Meta::LinkType,
        Meta::Mark,
        Meta::Priority,
        Meta::User,
        Meta::Length,
        Meta::PacketType,
    ];
    known
        .into_iter()
        .find(|meta| found == (NFT_REG_1, meta_key(*meta)))
        .map(Expression::Meta)
}

fn set_meta(data: &[u8]) -> Option<Expression> {
    let found = (number(data, NFTA_META_SREG)?, number(data, NFTA_META_KEY)?);
    [Meta::Mark, Meta::Priority]
        .into_iter()
        .find(|meta| found == (NFT_REG_1, meta_key(*meta)))
        .map(Expression::SetMeta)
}

/// Decodes a load of the mark into a later field of a concatenated key. The registers hold 64
/// bytes, in words of 4; a load at offset 0 is a plain `Meta::Mark`.
fn concat_mark(data: &[u8]) -> Option<Expression> {
    let found = (number(data, NFTA_META_DREG)?, number(data, NFTA_META_KEY)?);
    (4..64)
        .step_by(4)
        .find(|at| found == (register(*at), NFT_META_MARK))
        .map(Expression::ConcatMark)
}

fn fwd(data: &[u8]) -> Option<Expression> {
    let has_only_device = attributes(data).count() == 1;
    (number(data, NFTA_FWD_SREG_DEV)? == NFT_REG_1 && has_only_device).then_some(Expression::Fwd)
}

/// Decodes a hash modulo 1, which is a constant: see [`Expression::Ifindex`].
fn ifindex(data: &[u8]) -> Option<Expression> {
    let found = (
        number(data, NFTA_HASH_DREG)?,
        number(data, NFTA_HASH_MODULUS)?,
    );
    number(data, NFTA_HASH_OFFSET)
        .filter(|_| found == (NFT_REG_1, 1))
        .map(Expression::Ifindex)
}

fn round_robin(data: &[u8]) -> Option<Expression> {
    let found = (number(data, NFTA_NG_DREG)?, number(data, NFTA_NG_TYPE)?);
    number(data, NFTA_NG_MODULUS)
        .filter(|_| found == (NFT_REG_1, NFT_NG_INCREMENTAL))
        .map(Expression::RoundRobin)
}

/// Decodes the base header, offset and length of a `payload` expression.
fn payload_position(data: &[u8]) -> Option<(Header, u32, u32)> {
    let base = number(data, NFTA_PAYLOAD_BASE)?;
    let known = [Header::Link, Header::Network, Header::Transport];
    let header = known
        .into_iter()
        .find(|header| base == payload_base(*header))?;
    Some((
        header,
        number(data, NFTA_PAYLOAD_OFFSET)?,
        number(data, NFTA_PAYLOAD_LEN)?,
    ))
}

/// Decodes a `payload` expression that writes the TTL, or that writes to the packet without
/// updating checksums.
fn write(data: &[u8]) -> Option<Expression> {
    if number(data, NFTA_PAYLOAD_SREG)? != NFT_REG_1 {
        return None;
    }
    let checksum = [
        NFTA_PAYLOAD_CSUM_TYPE,
        NFTA_PAYLOAD_CSUM_OFFSET,
        NFTA_PAYLOAD_CSUM_FLAGS,
    ]
    .map(|kind| number(data, kind).unwrap_or_default());
    match (payload_position(data)?, checksum) {
        ((header, offset, length), [0, _, 0]) => Some(Expression::Write {
            header,
            offset,
            length,
        }),
        ((Header::Network, IPV4_TTL, 1), [NFT_PAYLOAD_CSUM_INET, IPV4_CHECKSUM, 0]) => {
            Some(Expression::SetTtl)
        }
        _ => None,
    }
}

fn payload(data: &[u8]) -> Option<Expression> {
    let found = number(data, NFTA_PAYLOAD_DREG)?;
    let (header, offset, length) = payload_position(data)?;
    // The registers hold 64 bytes, and a field can begin at every fourth.
    match (0..64).step_by(4).find(|at| register(*at) == found)? {
        0 => Some(Expression::Payload {
            header,
            offset,
            length,
        }),
        at => Some(Expression::ConcatPayload {
            at,
            header,
            offset,
            length,
        }),
    }
}

fn fib(data: &[u8]) -> Option<Expression> {
    let found = (
        number(data, NFTA_FIB_DREG)?,
        number(data, NFTA_FIB_RESULT)?,
        number(data, NFTA_FIB_FLAGS)?,
    );
    match found {
        (NFT_REG_1, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_SADDR) => Some(Expression::SourceType),
        (NFT_REG_1, NFT_FIB_RESULT_ADDRTYPE, NFTA_FIB_F_DADDR) => Some(Expression::DestinationType),
        (NFT_REG_1, NFT_FIB_RESULT_OIF, flags) if flags == NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF => {
            Some(Expression::ReversePath)
        }
        _ => None,
    }
}

/// Decodes a `ct` expression that loads or stores a direction-independent conntrack field.
fn ct(data: &[u8]) -> Option<Expression> {
    let key = number(data, NFTA_CT_KEY)?;
    let known = [
        CtKey::State,
        CtKey::Direction,
        CtKey::Status,
        CtKey::Mark,
        CtKey::Labels,
    ];
    let field = known.into_iter().find(|field| ct_key(*field) == key)?;
    match (number(data, NFTA_CT_DREG), number(data, NFTA_CT_SREG)) {
        (Some(NFT_REG_1), None) => Some(Expression::Ct(field)),
        (None, Some(NFT_REG_1)) => Some(Expression::SetCt(field)),
        _ => None,
    }
}

/// Decodes a load of an address from a conntrack tuple. Direction 1 is `IP_CT_DIR_REPLY`.
fn ct_address(data: &[u8]) -> Option<Expression> {
    let key = number(data, NFTA_CT_KEY)?;
    let reply = attribute(data, NFTA_CT_DIRECTION)? == [1];
    let ipv6 = matches!(key, NFT_CT_SRC_IP6 | NFT_CT_DST_IP6);
    let address = match key {
        NFT_CT_SRC_IP | NFT_CT_SRC_IP6 => Expression::CtSource { reply, ipv6 },
        NFT_CT_DST_IP | NFT_CT_DST_IP6 if !reply => Expression::CtOriginalDestination { ipv6 },
        _ => return None,
    };
    (number(data, NFTA_CT_DREG)? == NFT_REG_1).then_some(address)
}

/// Decodes an `immediate` expression that loads a constant. Register 3 holds only a port of a
/// translation.
fn value(data: &[u8]) -> Option<Expression> {
    let value = attribute(attribute(data, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VALUE)?;
    match number(data, NFTA_IMMEDIATE_DREG)? {
        NFT_REG_1 => Some(Expression::Value(value.to_vec())),
        NFT_REG_3 => Some(Expression::Port(u16::from_be_bytes(value.try_into().ok()?))),
        _ => None,
    }
}

/// Decodes a `bitwise` expression that is a plain AND mask. Returns `None` for shifts and for a
/// non-zero XOR operand.
fn mask(data: &[u8]) -> Option<Expression> {
    let found = (
        number(data, NFTA_BITWISE_SREG)?,
        number(data, NFTA_BITWISE_DREG)?,
    );
    let value = |kind| Some(attribute(attribute(data, kind)?, NFTA_DATA_VALUE)?.to_vec());
    if number(data, NFTA_BITWISE_OP).unwrap_or_default() != 0 || found != (NFT_REG_1, NFT_REG_1) {
        return None;
    }
    let (mask, xor) = (value(NFTA_BITWISE_MASK)?, value(NFTA_BITWISE_XOR)?);
    if xor.iter().all(|byte| *byte == 0) {
        return Some(Expression::Masked(mask));
    }
    (mask == crate::encode::inverted(&xor)).then_some(Expression::Ored(xor))
}

fn masquerade(data: &[u8]) -> Option<Expression> {
    let ports = [NFTA_MASQ_REG_PROTO_MIN, NFTA_MASQ_REG_PROTO_MAX].map(|kind| number(data, kind));
    match (number(data, NFTA_MASQ_FLAGS)?, ports) {
        (NF_NAT_RANGE_PROTO_RANDOM_FULLY, [None, None]) => Some(Expression::Masquerade),
        (flags @ (IN_RANGE | RANDOM_IN_RANGE), [Some(NFT_REG_1), Some(NFT_REG_3)]) => {
            let is_random = flags == RANDOM_IN_RANGE;
            Some(Expression::MasqueradeToPorts { is_random })
        }
        _ => None,
    }
}

/// Decodes the xtables match `-m conntrack --ctstate RELATED,ESTABLISHED,DNAT`, ignoring the
/// kernel's trailing padding.
fn established(data: &[u8]) -> Option<Expression> {
    let info = attribute(data, NFTA_MATCH_INFO)?;
    let ours = text(data, NFTA_MATCH_NAME)? == CONNTRACK
        && number(data, NFTA_MATCH_REV) == Some(CONNTRACK_REVISION)
        && info.get(..CONNTRACK_USED) == known_states().get(..CONNTRACK_USED);
    ours.then_some(Expression::Established)
}

fn comparison(data: &[u8]) -> Option<Expression> {
    let found = (number(data, NFTA_CMP_SREG)?, number(data, NFTA_CMP_OP)?);
    let value = attribute(attribute(data, NFTA_CMP_DATA)?, NFTA_DATA_VALUE)?;
    match found {
        (NFT_REG_1, NFT_CMP_EQ) => Some(Expression::Is(value.to_vec())),
        (NFT_REG_1, NFT_CMP_NEQ) => Some(Expression::IsNot(value.to_vec())),
        (NFT_REG_1, NFT_CMP_GTE) => Some(Expression::AtLeast(value.to_vec())),
        (NFT_REG_1, NFT_CMP_LTE) => Some(Expression::AtMost(value.to_vec())),
        _ => None,
    }
}

fn lookup(data: &[u8]) -> Option<Expression> {
    let set = text(data, NFTA_LOOKUP_SET)?;
    let flags = number(data, NFTA_LOOKUP_FLAGS).unwrap_or_default();
    match (
        number(data, NFTA_LOOKUP_SREG)?,
        number(data, NFTA_LOOKUP_DREG),
        flags,
    ) {
        (NFT_REG_1, None, 0) => Some(Expression::In(set)),
        (NFT_REG_1, None, NFT_LOOKUP_F_INV) => Some(Expression::NotIn(set)),
        (NFT_REG_1, Some(NFT_REG_VERDICT), 0) => Some(Expression::VerdictMap(set)),
        (NFT_REG_1, Some(NFT_REG_1), 0) => Some(Expression::MapLookup(set)),
        _ => None,
    }
}

/// Decodes a `dynset` expression, which may have a counter, a rate limit or a connection limit.
fn dynamic(data: &[u8]) -> Option<Expression> {
    let set = text(data, NFTA_DYNSET_SET_NAME)?;
    let operation = number(data, NFTA_DYNSET_OP)?;
    let plain = number(data, NFTA_DYNSET_SREG_KEY) == Some(NFT_REG_1)
        && [NFTA_DYNSET_SREG_DATA, NFTA_DYNSET_EXPRESSIONS]
            .iter()
            .all(|kind| attribute(data, *kind).is_none());
    match (operation, attribute(data, NFTA_DYNSET_EXPR)) {
        (NFT_DYNSET_OP_UPDATE, None) if plain => Some(Expression::UpdateSet(set)),
        (NFT_DYNSET_OP_ADD, Some(inner)) if plain => {
            Some(Expression::OverConnections(set, connections(inner)?))
        }
        (NFT_DYNSET_OP_UPDATE, Some(inner)) if plain && count(inner).is_some() => {
            Some(Expression::CountIn(set))
        }
        (NFT_DYNSET_OP_UPDATE, Some(inner)) if plain => {
            Some(Expression::OverRate(set, rate_over(inner)?))
        }
        _ => None,
    }
}

/// Returns the attributes of an expression, if it has this name.
fn data_of<'a>(part: &'a [u8], name: &str) -> Option<&'a [u8]> {
    if text(part, NFTA_EXPR_NAME)? != name {
        return None;
    }
    attribute(part, NFTA_EXPR_DATA)
}

/// Decodes `ct count over <count>`.
fn connections(part: &[u8]) -> Option<u32> {
    let data = data_of(part, "connlimit")?;
    if number(data, NFTA_CONNLIMIT_FLAGS)? != NFT_CONNLIMIT_F_INV {
        return None;
    }
    number(data, NFTA_CONNLIMIT_COUNT)
}

/// Decodes `limit rate over <limit>`.
fn rate_over(part: &[u8]) -> Option<Limit> {
    let data = data_of(part, "limit")?;
    let kind = (
        number(data, NFTA_LIMIT_TYPE)?,
        number(data, NFTA_LIMIT_FLAGS)?,
    );
    let limit = Limit {
        packets: long(data, NFTA_LIMIT_RATE)?,
        seconds: long(data, NFTA_LIMIT_UNIT)?,
        burst: number(data, NFTA_LIMIT_BURST)?,
    };
    (kind == (NFT_LIMIT_PKTS, NFT_LIMIT_F_INV)).then_some(limit)
}

fn verdict(data: &[u8]) -> Option<Expression> {
    let verdict = attribute(attribute(data, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?;
    match (
        number(data, NFTA_IMMEDIATE_DREG)?,
        number(verdict, NFTA_VERDICT_CODE)?,
    ) {
        (NFT_REG_VERDICT, NF_DROP) => Some(Expression::Drop),
        (NFT_REG_VERDICT, NF_ACCEPT) => Some(Expression::Accept),
        (NFT_REG_VERDICT, NFT_RETURN) => Some(Expression::Return),
        (NFT_REG_VERDICT, NFT_JUMP) => Some(Expression::Jump(text(verdict, NFTA_VERDICT_CHAIN)?)),
        (NFT_REG_VERDICT, NFT_GOTO) => Some(Expression::Goto(text(verdict, NFTA_VERDICT_CHAIN)?)),
        _ => None,
    }
}

fn count(part: &[u8]) -> Option<Count> {
    if attribute(part, NFTA_EXPR_NAME)? != b"counter\0" {
        return None;
    }
    let data = attribute(part, NFTA_EXPR_DATA)?;
    Some(Count {
        packets: long(data, NFTA_COUNTER_PACKETS)?,
        bytes: long(data, NFTA_COUNTER_BYTES)?,
    })
}

/// Finds the comment in the userdata of a rule, which is a list of TLVs.
fn comment(message: &[u8]) -> Option<String> {
    let mut userdata = attribute(message, NFTA_RULE_USERDATA).unwrap_or_default();
    while let [kind, length, rest @ ..] = userdata {
        let Some((value, rest)) = rest.split_at_checked(usize::from(*length)) else {
            break;
        };
        if *kind == NFTNL_UDATA_COMMENT {
            return Some(until_zero(value));
        }
        userdata = rest;
    }
    None
}

/// Decodes an xtables `comment` match. Our rule comments take this form after
/// `iptables-save | iptables-restore`.
fn iptables_comment(part: &[u8]) -> Option<String> {
    let data = data_of(part, "match")?;
    if text(data, NFTA_MATCH_NAME)? != "comment" {
        return None;
    }
    text(data, NFTA_MATCH_INFO)
}
