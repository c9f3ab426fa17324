//! Interprets one nftables rule as the kernel does, but with registers whose bytes may be unknown.

use std::cmp::Ordering;

use super::packet::{Bytes, known, name_of, padded};
use super::{Action, Effect, Interface, Packet, extensions};
use crate::table::status;
use crate::uapi::*;
use crate::wire::{attribute, attributes, number, text};

/// The size of the register file in bytes, including the verdict register.
const REGISTERS: usize = 80;
/// The size of one 128-bit register, in bytes.
const REGISTER: usize = 16;

/// The result of a set lookup.
pub(super) enum Found {
    Unknown,
    Nothing,
    /// An element, with its data if the set is a map.
    Element(Vec<u8>),
}

/// A callback that looks up a key in the named set. The byte slice may be longer than the key; the
/// excess is ignored.
pub(super) type LookUp<'a> = &'a dyn Fn(&str, &[Option<u8>]) -> Found;

/// Evaluates a rule's expressions for a packet.
pub(super) fn effect(expressions: &[u8], packet: &Packet, look_up: LookUp<'_>) -> Effect {
    let mut machine = Machine {
        packet,
        look_up,
        registers: [None; REGISTERS],
        effect: Effect::default(),
    };
    for (_, expression) in attributes(expressions) {
        let name = text(expression, NFTA_EXPR_NAME).unwrap_or_default();
        let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
        let matches = machine.run(&name, data);
        let flow = machine.effect.record(matches);
        if flow.is_break() || machine.effect.action.is_some() {
            break;
        }
    }
    machine.effect
}

struct Machine<'a> {
    packet: &'a Packet,
    look_up: LookUp<'a>,
    registers: [Option<u8>; REGISTERS],
    effect: Effect,
}

impl Machine<'_> {
    /// Evaluates one expression. Returns whether the rule continues, or `None` if that is unknown.
    fn run(&mut self, name: &str, data: &[u8]) -> Option<bool> {
        match name {
            "cmp" => return self.compare(data),
            "range" => return self.range(data),
            "lookup" => return self.lookup(data),
            "match" => {
                let name = text(data, NFTA_MATCH_NAME)?;
                let revision = number(data, NFTA_MATCH_REV)?;
                let info = attribute(data, NFTA_MATCH_INFO)?;
                return extensions::matches(&name, revision, info, self.packet);
            }
            // A single packet never exceeds a rate limit.
            "limit" if self.packet.later.is_none() => {
                return Some(number(data, NFTA_LIMIT_FLAGS)? & NFT_LIMIT_F_INV == 0);
            }
            "counter" | "log" => {}
            "reject" => self.effect.action = Some(Action::Drop),
            // These may still deliver the packet, and only certain drops are reported.
            "queue" | "synproxy" => self.effect.action = Some(Action::Accept),
            "target" => extensions::target(&text(data, NFTA_TARGET_NAME)?, &mut self.effect),
            "immediate" => self.take(
                number(data, NFTA_IMMEDIATE_DREG)?,
                attribute(data, NFTA_IMMEDIATE_DATA)?,
            ),
            "meta" => self.load(number(data, NFTA_META_DREG), meta(data, self.packet)),
            "ct" => self.load(number(data, NFTA_CT_DREG), ct(data, self.packet)),
            "fib" => self.load(number(data, NFTA_FIB_DREG), route(data, self.packet)),
            "payload" => self.store(number(data, NFTA_PAYLOAD_DREG)?, payload(data, self.packet)),
            "bitwise" => self.store(number(data, NFTA_BITWISE_DREG)?, self.bitwise(data)),
            _ => {
                // An unknown expression may have written to any register.
                self.registers.fill(None);
                return None;
            }
        }
        Some(true)
    }

    /// Returns the contents of the register file, starting at `register`.
    fn read(&self, register: u32) -> &[Option<u8>] {
        self.registers.get(position(register)..).unwrap_or_default()
    }

    /// Writes a value, zero-padded to a multiple of 4 bytes. `None` makes 16 bytes unknown.
    fn store(&mut self, register: u32, bytes: Option<Bytes>) {
        let mut bytes = bytes.unwrap_or_else(|| vec![None; REGISTER]);
        bytes.resize(bytes.len().next_multiple_of(4), Some(0));
        let slots = self.registers.iter_mut().skip(position(register));
        for (slot, byte) in slots.zip(bytes) {
            *slot = byte;
        }
    }

    /// Loads packet metadata into `register`. If `register` is `None`, the expression sets metadata
    /// instead of loading it, and the simulation assumes that it sets a mark.
    fn load(&mut self, register: Option<u32>, field: Option<Bytes>) {
        match register {
            Some(register) => self.store(register, field),
            None => self.effect.marks = true,
        }
    }

    /// Applies a verdict, or loads a value into the register.
    fn take(&mut self, register: u32, data: &[u8]) {
        match attribute(data, NFTA_DATA_VERDICT) {
            Some(verdict) => self.effect.action = action(verdict),
            None => self.store(register, attribute(data, NFTA_DATA_VALUE).map(known)),
        }
    }

    /// Compares a register with `value`. Returns `None` if an unknown byte would decide.
    fn order(&self, register: u32, value: &[u8]) -> Option<Ordering> {
        for (found, wanted) in self.read(register).iter().zip(value) {
            if (*found)? != *wanted {
                return Some((*found)?.cmp(wanted));
            }
        }
        Some(Ordering::Equal)
    }

    fn compare(&self, data: &[u8]) -> Option<bool> {
        let order = self.order(number(data, NFTA_CMP_SREG)?, value(data, NFTA_CMP_DATA)?)?;
        match number(data, NFTA_CMP_OP)?.cast_signed() {
            libc::NFT_CMP_EQ => Some(order.is_eq()),
            libc::NFT_CMP_NEQ => Some(order.is_ne()),
            libc::NFT_CMP_LT => Some(order.is_lt()),
            libc::NFT_CMP_LTE => Some(order.is_le()),
            libc::NFT_CMP_GT => Some(order.is_gt()),
            libc::NFT_CMP_GTE => Some(order.is_ge()),
            _ => None,
        }
    }

    fn range(&self, data: &[u8]) -> Option<bool> {
        let order = |end| self.order(number(data, NFTA_RANGE_SREG)?, value(data, end)?);
        let inside = order(NFTA_RANGE_FROM_DATA)?.is_ge() && order(NFTA_RANGE_TO_DATA)?.is_le();
        Some(inside == (number(data, NFTA_RANGE_OP)?.cast_signed() == libc::NFT_RANGE_EQ))
    }

    fn bitwise(&self, data: &[u8]) -> Option<Bytes> {
        let mask = value(data, NFTA_BITWISE_MASK)?;
        let xor = value(data, NFTA_BITWISE_XOR)?;
        let source = self.read(number(data, NFTA_BITWISE_SREG)?);
        let bytes = source.iter().zip(mask).zip(xor);
        let result = bytes.map(|((byte, mask), xor)| byte.map(|byte| byte & mask ^ xor));
        Some(result.collect())
    }

    fn lookup(&mut self, data: &[u8]) -> Option<bool> {
        let set = text(data, NFTA_LOOKUP_SET)?;
        let found = (self.look_up)(&set, self.read(number(data, NFTA_LOOKUP_SREG)?));
        let inverted = number(data, NFTA_LOOKUP_FLAGS).unwrap_or_default() & NFT_LOOKUP_F_INV != 0;
        match (&found, number(data, NFTA_LOOKUP_DREG)) {
            (Found::Element(data), Some(register)) => self.take(register, data),
            // The verdict map may accept the packet, so no later drop is certain.
            (Found::Unknown, Some(NFT_REG_VERDICT)) => {
                self.effect.action = Some(Action::Accept);
                self.effect.unknown_map = Some(set);
            }
            (Found::Unknown, Some(register)) => self.store(register, None),
            (Found::Nothing, _) | (_, None) => {}
        }
        match found {
            Found::Unknown => None,
            Found::Nothing => Some(inverted),
            Found::Element(_) => Some(!inverted),
        }
    }
}

/// Returns the byte offset of a register in the register file. Registers 0 to 4 have 16 bytes each.
/// Registers 8 and above have 4 bytes each, and overlay registers 1 to 4.
fn position(register: u32) -> usize {
    let register = usize::from(u8::try_from(register).unwrap_or(u8::MAX));
    if register <= 4 {
        register * REGISTER
    } else {
        (register - 4) * 4
    }
}

fn value(data: &[u8], kind: u16) -> Option<&[u8]> {
    attribute(attribute(data, kind)?, NFTA_DATA_VALUE)
}

fn word(number: u32) -> Bytes {
    known(&number.to_ne_bytes())
}

pub(super) fn action(verdict: &[u8]) -> Option<Action> {
    match number(verdict, NFTA_VERDICT_CODE)? {
        NF_DROP => Some(Action::Drop),
        NF_ACCEPT => Some(Action::Accept),
        NFT_RETURN => Some(Action::Return),
        NFT_JUMP => text(verdict, NFTA_VERDICT_CHAIN).map(Action::Jump),
        NFT_GOTO => text(verdict, NFTA_VERDICT_CHAIN).map(Action::Goto),
        _ => None,
    }
}

fn meta(data: &[u8], packet: &Packet) -> Option<Bytes> {
    let input = packet.input.as_ref();
    let output = packet.output.as_ref();
    Some(match number(data, NFTA_META_KEY)?.cast_signed() {
        libc::NFT_META_PROTOCOL => known(&packet.ether_type()),
        libc::NFT_META_NFPROTO if packet.ipv6 => known(&[NFPROTO_IPV6]),
        libc::NFT_META_NFPROTO => known(&[NFPROTO_IPV4]),
        libc::NFT_META_L4PROTO => known(&[packet.transport as u8]),
        libc::NFT_META_MARK if !packet.marked => word(0),
        libc::NFT_META_PKTTYPE if packet.bridge.is_none() => known(&[libc::PACKET_HOST]),
        libc::NFT_META_PKTTYPE if packet.later.is_some() => known(&[libc::PACKET_OTHERHOST]),
        libc::NFT_META_IIF => word(input.map_or(Some(0), Interface::known_index)?),
        libc::NFT_META_OIF => word(output.map_or(Some(0), Interface::known_index)?),
        libc::NFT_META_IIFNAME => name_of(input),
        libc::NFT_META_OIFNAME => name_of(output),
        libc::NFT_META_IIFGROUP => word(input?.group?),
        libc::NFT_META_OIFGROUP => word(output?.group?),
        libc::NFT_META_BRI_IIFNAME => padded(input.and(packet.bridge.as_ref())?),
        libc::NFT_META_BRI_OIFNAME => padded(output.and(packet.bridge.as_ref())?),
        _ => return None,
    })
}

fn ct(data: &[u8], packet: &Packet) -> Option<Bytes> {
    match number(data, NFTA_CT_KEY)?.cast_signed() {
        libc::NFT_CT_STATE => Some(word(packet.state())),
        _ if packet.later.is_some() => None,
        libc::NFT_CT_DIRECTION => Some(known(&[packet.is_reply.into()])),
        libc::NFT_CT_STATUS if !packet.is_reply => {
            Some(word(if packet.translated { status::DNAT } else { 0 }))
        }
        libc::NFT_CT_MARK if !packet.marked => Some(word(0)),
        _ => None,
    }
}

/// Evaluates `fib`: an address type or a reverse-path check.
fn route(data: &[u8], packet: &Packet) -> Option<Bytes> {
    let flags = number(data, NFTA_FIB_FLAGS)?;
    let of_source = flags & NFTA_FIB_F_SADDR != 0;
    match number(data, NFTA_FIB_RESULT)? {
        NFT_FIB_RESULT_ADDRTYPE => {
            let [source, destination] = packet.address_types();
            let address_type = if of_source { source } else { destination };
            Some(word(address_type.into()))
        }
        NFT_FIB_RESULT_OIF
            if of_source && flags & NFTA_FIB_F_IIF != 0 && !packet.has_route_back =>
        {
            Some(word(0))
        }
        _ => None,
    }
}

fn payload(data: &[u8], packet: &Packet) -> Option<Bytes> {
    let header = match number(data, NFTA_PAYLOAD_BASE)? {
        NFT_PAYLOAD_LL_HEADER => packet.link_header(),
        NFT_PAYLOAD_NETWORK_HEADER => packet.network_header(),
        NFT_PAYLOAD_TRANSPORT_HEADER => packet.transport_header(),
        _ => return None,
    };
    let offset = usize::try_from(number(data, NFTA_PAYLOAD_OFFSET)?).ok()?;
    let length = usize::try_from(number(data, NFTA_PAYLOAD_LEN)?).ok()?;
    Some(header.get(offset..)?.get(..length)?.to_vec())
}
