//! Finds the *volatile* rules: those whose verdict can differ between two packets of one flow.
//!
//! The search is the opposite of a trace. It follows every path that a packet may take, and stops
//! only where a verdict is certain.

use std::collections::BTreeMap;
use std::{fmt, io};

use super::{Action, BaseChain, DEPTH_LIMIT, Packet, Ruleset, Transport};
use crate::uapi::*;
use crate::wire::{attribute, attributes, number, text};

/// Constants from `linux/netfilter/nf_tables.h`.
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFTA_OBJREF_SET_NAME: u16 = 4;
const NFTA_SET_OBJ_TYPE: u16 = 15;
const NFTA_SET_EXPR: u16 = 17;
const NFTA_SET_EXPRESSIONS: u16 = 18;
const NFT_OBJECT_QUOTA: u32 = 2;
const NFT_OBJECT_LIMIT: u32 = 4;
/// The length of the UDP and VXLAN headers, of which only UDP's length differs within a flow.
const VXLAN_HEADERS: u32 = 16;

/// What the verdict of a volatile rule depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The rate of packets.
    Limit,
    /// Their number or their bytes so far.
    Quota,
    /// A packet's payload, or its length.
    Payload,
    /// A random or counted number.
    Chance,
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Limit => "a rate limit",
            Self::Quota => "a quota",
            Self::Payload => "the payload",
            Self::Chance => "chance",
        })
    }
}

/// A volatile rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volatile {
    /// The base chain through which a packet reaches it.
    pub base: BaseChain,
    /// Its chain.
    pub chain: String,
    /// Its position in that chain, from 1.
    pub position: usize,
    /// What its verdict depends on.
    pub cause: Cause,
}

/// What a rule's expressions depend on and do, whichever packet it sees.
#[derive(Debug, Default)]
pub(super) struct Traits {
    pub(super) cause: Option<Cause>,
    /// It adds to a set, which another rule's verdict may depend on.
    pub(super) adds: bool,
}

/// What a chain may do with a packet.
#[derive(Debug, Clone, Default)]
struct Reach {
    volatile: Option<Volatile>,
    /// It may give a verdict, or set a mark.
    may_decide: bool,
    /// It gives a verdict for certain.
    is_final: bool,
}

/// The search through one base chain.
pub(super) struct Search<'a> {
    rules: &'a mut Ruleset,
    base: &'a BaseChain,
    packet: &'a Packet,
    seen: BTreeMap<String, Reach>,
}

impl<'a> Search<'a> {
    pub(super) fn run(
        rules: &'a mut Ruleset,
        base: &'a BaseChain,
        packet: &'a Packet,
    ) -> io::Result<Option<Volatile>> {
        let mut search = Self {
            rules,
            base,
            packet,
            seen: BTreeMap::new(),
        };
        Ok(search.enter(&base.name, 0)?.volatile)
    }

    fn enter(&mut self, chain: &str, depth: usize) -> io::Result<Reach> {
        if let Some(reach) = self.seen.get(chain) {
            return Ok(reach.clone());
        }
        if depth >= DEPTH_LIMIT {
            return Ok(Reach::default());
        }
        let reach = self.follow(chain, depth)?;
        self.seen.insert(chain.to_owned(), reach.clone());
        Ok(reach)
    }

    fn follow(&mut self, chain: &str, depth: usize) -> io::Result<Reach> {
        let mut reach = Reach::default();
        let mut may_have_returned = false;
        for (at, rule) in self.rules.chain(self.base, chain)?.iter().enumerate() {
            let effect = self.rules.effect(self.base, rule, self.packet);
            if effect.is_mismatch {
                continue;
            }
            let actions = match &effect.unknown_map {
                Some(map) => self.rules.verdicts(self.base, map)?,
                None => Vec::from_iter(effect.action),
            };
            let mut decides = effect.marks;
            let mut returns = false;
            let mut is_final = false;
            for action in actions {
                returns |= matches!(action, Action::Return | Action::Goto(_));
                let target = match action {
                    Action::Jump(next) | Action::Goto(next) => self.enter(&next, depth + 1)?,
                    Action::Accept | Action::Drop => Reach {
                        volatile: None,
                        may_decide: true,
                        is_final: true,
                    },
                    Action::Return => Reach::default(),
                };
                if target.volatile.is_some() {
                    return Ok(target);
                }
                decides |= target.may_decide;
                is_final = target.is_final;
            }

            let traits = self.rules.traits(self.base, rule, self.packet);
            if let Some(cause) = traits.cause.filter(|_| decides || returns || traits.adds) {
                reach.volatile = Some(Volatile {
                    base: self.base.clone(),
                    chain: chain.to_owned(),
                    position: at + 1,
                    cause,
                });
                break;
            }
            reach.may_decide |= decides;
            if !effect.uncertain && (is_final || returns) {
                reach.is_final = is_final && !may_have_returned;
                break;
            }
            may_have_returned |= returns && !is_final;
        }
        Ok(reach)
    }
}

/// Returns the traits of an nftables rule. `describe` returns the kernel's description of a set.
pub(super) fn traits(
    expressions: &[u8],
    packet: &Packet,
    describe: &dyn Fn(&str) -> Option<Vec<u8>>,
) -> Traits {
    let of_set = |name: Option<String>| {
        let set = describe(&name?)?;
        of_object(number(&set, NFTA_SET_OBJ_TYPE))
            .or_else(|| of_nested(&set, NFTA_SET_EXPR, NFTA_SET_EXPRESSIONS))
    };
    let mut traits = Traits::default();
    for (_, expression) in attributes(expressions) {
        let name = text(expression, NFTA_EXPR_NAME).unwrap_or_default();
        let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
        let key = |kind| number(data, kind).map(u32::cast_signed);
        let cause = match name.as_str() {
            "match" => of_name(text(data, NFTA_MATCH_NAME)),
            "target" => of_name(text(data, NFTA_TARGET_NAME)),
            "lookup" => of_set(text(data, NFTA_LOOKUP_SET)),
            "dynset" => of_nested(data, NFTA_DYNSET_EXPR, NFTA_DYNSET_EXPRESSIONS)
                .or_else(|| of_set(text(data, NFTA_DYNSET_SET_NAME))),
            "objref" => of_object(number(data, NFTA_OBJREF_IMM_TYPE))
                .or_else(|| of_set(text(data, NFTA_OBJREF_SET_NAME))),
            "payload" if reads_payload(data, packet) == Some(true) => Some(Cause::Payload),
            "meta" => match key(NFTA_META_KEY) {
                Some(libc::NFT_META_LEN) => Some(Cause::Payload),
                Some(libc::NFT_META_PRANDOM) => Some(Cause::Chance),
                _ => None,
            },
            "ct" => {
                let counted = [libc::NFT_CT_PKTS, libc::NFT_CT_BYTES, libc::NFT_CT_AVGPKT];
                let is_counted = key(NFTA_CT_KEY).is_some_and(|key| counted.contains(&key));
                is_counted.then_some(Cause::Quota)
            }
            _ => of_name(Some(name.clone())),
        };
        traits.adds |= name == "dynset" && cause.is_none();
        traits.cause = traits.cause.or(cause);
    }
    traits
}

/// Judges an nftables expression, or an xtables match or target, by its name.
pub(super) fn of_name(name: Option<String>) -> Option<Cause> {
    match name?.as_str() {
        "limit" | "hashlimit" | "recent" | "rateest" => Some(Cause::Limit),
        "quota" | "connbytes" | "nfacct" => Some(Cause::Quota),
        "inner" | "queue" | "NFQUEUE" | "string" | "u32" | "bpf" | "length" => Some(Cause::Payload),
        "numgen" | "statistic" => Some(Cause::Chance),
        _ => None,
    }
}

/// Judges the expressions that the elements of a set have: a single one, or a list.
fn of_nested(data: &[u8], single: u16, list: u16) -> Option<Cause> {
    let listed = attributes(attribute(data, list).unwrap_or_default());
    let listed = listed.map(|(_, expression)| expression);
    let mut all = listed.chain(attribute(data, single));
    all.find_map(|expression| of_name(text(expression, NFTA_EXPR_NAME)))
}

fn of_object(kind: Option<u32>) -> Option<Cause> {
    match kind? {
        NFT_OBJECT_LIMIT => Some(Cause::Limit),
        NFT_OBJECT_QUOTA => Some(Cause::Quota),
        _ => None,
    }
}

/// Whether a `payload` expression loads a length field, or bytes behind the headers.
fn reads_payload(data: &[u8], packet: &Packet) -> Option<bool> {
    number(data, NFTA_PAYLOAD_DREG)?;
    let start = number(data, NFTA_PAYLOAD_OFFSET)?;
    let end = start.saturating_add(number(data, NFTA_PAYLOAD_LEN)?);
    let is_outer = packet.input.is_none() || packet.output.is_none();
    let (header, length_field) = match (number(data, NFTA_PAYLOAD_BASE)?, packet.transport) {
        (NFT_PAYLOAD_LL_HEADER, _) => (18, None),
        (NFT_PAYLOAD_NETWORK_HEADER, _) if packet.ipv6 => (40, Some(4)),
        (NFT_PAYLOAD_NETWORK_HEADER, _) => (20, Some(2)),
        (NFT_PAYLOAD_TRANSPORT_HEADER, Transport::Tcp) => (20, None),
        (NFT_PAYLOAD_TRANSPORT_HEADER, Transport::Udp) if is_outer => (VXLAN_HEADERS, Some(4)),
        (NFT_PAYLOAD_TRANSPORT_HEADER, Transport::Udp) => (8, Some(4)),
        _ => return Some(true),
    };
    Some(end > header || length_field == Some(start))
}
