//! Encodes table changes as an nfnetlink batch, which the kernel applies atomically.
//!
//! A table is replaced in three steps: add (so that the delete cannot fail), delete, and add with
//! the new contents. Packets never see the table missing. Each message has a label, so that an
//! error can name the rejected object.

use std::collections::{BTreeMap, BTreeSet};

use crate::change::TableChange;
use crate::elements::Elements;
use crate::keys::{bytes, layout, type_of};
use crate::nat;
use crate::table::{
    Bound, Chain, CtKey, Element, Expression, Family, Header, Key, Limit, Meta, Rule, Set, TableId,
};
use crate::uapi::*;
use crate::wire::{Attributes, Head, Writer};

/// The maximum number of set elements per message. An attribute holds 64 KiB, and an element takes
/// up to 100 bytes.
const CHUNK: usize = 500;
/// Milliseconds in a second.
pub(crate) const MILLISECONDS: u64 = 1000;
/// The length of an interface name in a set key, in bytes (`IFNAMSIZ`).
pub(crate) const INTERFACE: usize = 16;

/// `NLM_F_REQUEST`, `NLM_F_ACK`, `NLM_F_CREATE` and `NLM_F_APPEND`.
pub(crate) const REQUEST: u16 = 0x1;
pub(crate) const ACK: u16 = 0x4;
pub(crate) const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;

/// A transaction to be sent.
pub(crate) struct Batch<'a> {
    writer: Writer,
    table_id: &'a TableId,
    /// The name of the nftables object in each message, used in error messages.
    labels: Vec<String>,
}

impl<'a> Batch<'a> {
    /// Starts a transaction on one table.
    pub(crate) fn new(table_id: &'a TableId) -> Self {
        let mut batch = Self {
            writer: Writer::default(),
            table_id,
            labels: Vec::new(),
        };
        batch.frame(NFNL_MSG_BATCH_BEGIN);
        batch
    }

    /// Continues the transaction on another table.
    pub(crate) fn switch_to(&mut self, table_id: &'a TableId) {
        self.table_id = table_id;
    }

    /// Ends the transaction and returns its messages and their labels. Only the last message
    /// requests an ACK, because one per message could overflow the receive buffer. The kernel
    /// reports errors regardless.
    pub(crate) fn into_parts(mut self) -> (Writer, Vec<String>) {
        self.writer.flag_last(ACK);
        self.frame(NFNL_MSG_BATCH_END);
        (self.writer, self.labels)
    }

    fn frame(&mut self, kind: u16) {
        self.labels.push("transaction".to_owned());
        let head = Head {
            kind,
            flags: REQUEST,
            family: 0,
            resource: SUBSYSTEM,
        };
        self.writer.message(&head, |_| {});
    }

    pub(crate) fn message(
        &mut self,
        label: String,
        kind: u16,
        flags: u16,
        fill: impl FnOnce(&mut Attributes<'_>),
    ) {
        self.labels.push(label);
        let head = Head {
            kind: SUBSYSTEM << 8 | kind,
            flags: flags | REQUEST,
            family: family(self.table_id.family),
            resource: 0,
        };
        self.writer.message(&head, fill);
    }

    /// Appends the messages for one change. A table that it writes anew gets `more_flags` besides
    /// its own.
    pub(crate) fn change(&mut self, change: &TableChange, more_flags: u32) {
        match change {
            TableChange::Create { table, .. } | TableChange::Replace { table, .. } => {
                // Adding the table first keeps its deletion from failing.
                self.add_table(None);
                self.delete_table();
                self.add_table(Some(table.flags | more_flags));
                self.contents(&table.chains, &table.sets);
            }
            TableChange::Extend { chains, sets, .. } => self.contents(chains, sets),
            TableChange::Rewrite { chains, .. } => {
                self.remove_rules(chains.keys());
                self.rules(chains);
            }
            TableChange::Shrink { chains, sets, .. } => self.remove(chains, sets),
            TableChange::Add { set, elements, .. } => {
                self.elements(NFT_MSG_NEWSETELEM, CREATE, set, elements);
            }
            TableChange::Remove { set, elements, .. } => {
                self.elements(NFT_MSG_DELSETELEM, 0, set, elements);
            }
            TableChange::Delete { .. } => self.delete_table(),
        }
    }

    /// Creates the table if it is missing. Without `flags`, an existing table keeps its own.
    pub(crate) fn add_table(&mut self, flags: Option<u32>) {
        let TableId { name, what, .. } = self.table_id;
        self.message("table".to_owned(), NFT_MSG_NEWTABLE, CREATE, |message| {
            message.text(NFTA_TABLE_NAME, name);
            if let Some(flags) = flags {
                message.number(NFTA_TABLE_FLAGS, flags);
            }
            message.put(
                NFTA_TABLE_USERDATA,
                &comment(&format!("the {what} of weft")),
            );
        });
    }

    pub(crate) fn delete_table(&mut self) {
        let name = &self.table_id.name;
        self.message("table".to_owned(), NFT_MSG_DELTABLE, 0, |message| {
            message.text(NFTA_TABLE_NAME, name)
        });
    }

    /// Writes sets before the rules that use them, and chains before the rules that jump to them.
    fn contents(&mut self, chains: &BTreeMap<String, Chain>, sets: &BTreeMap<String, Set>) {
        for (id, (name, set)) in (1..).zip(sets) {
            self.set(id, name, set);
        }
        // Create base chains and chains that use conntrack last. They are sometimes added in a
        // later transaction, and `nft`, which lists chains in creation order, should show the same
        // order in both cases.
        let (hooked, others): (Vec<_>, Vec<_>) =
            chains.iter().partition(|(_, chain)| chain.takes_effect());
        for (name, chain) in others.into_iter().chain(hooked) {
            self.chain(name, chain);
        }
        self.rules(chains);
        for (name, set) in sets {
            self.elements(NFT_MSG_NEWSETELEM, CREATE, name, &set.elements);
        }
    }

    fn rules(&mut self, chains: &BTreeMap<String, Chain>) {
        for (name, chain) in chains {
            for rule in &chain.rules {
                self.insert_rule(name, rule, None);
            }
        }
    }

    fn remove_rules<'n>(&mut self, chains: impl Iterator<Item = &'n String>) {
        let table = &self.table_id.name;
        for chain in chains {
            // A request without a handle deletes all rules of the chain.
            let label = format!("rules of chain {chain}");
            self.message(label, NFT_MSG_DELRULE, 0, |message| {
                message.text(NFTA_RULE_TABLE, table);
                message.text(NFTA_RULE_CHAIN, chain);
            });
        }
    }

    /// Removes chains and sets. The chains are flushed first, because an object cannot be deleted
    /// while a rule uses it.
    fn remove(&mut self, chains: &BTreeSet<String>, sets: &BTreeSet<String>) {
        self.remove_rules(chains.iter());
        let table = &self.table_id.name;
        for chain in chains {
            self.message(format!("chain {chain}"), NFT_MSG_DELCHAIN, 0, |message| {
                message.text(NFTA_CHAIN_TABLE, table);
                message.text(NFTA_CHAIN_NAME, chain);
            });
        }
        for set in sets {
            self.message(format!("set {set}"), NFT_MSG_DELSET, 0, |message| {
                message.text(NFTA_SET_TABLE, table);
                message.text(NFTA_SET_NAME, set);
            });
        }
    }

    fn set(&mut self, id: u32, name: &str, set: &Set) {
        // Only `Key::Other` has no layout, and no desired table contains it.
        let Some(key) = layout(set.key) else {
            return;
        };
        let table = &self.table_id.name;
        self.message(format!("set {name}"), NFT_MSG_NEWSET, CREATE, |message| {
            message.text(NFTA_SET_TABLE, table);
            message.text(NFTA_SET_NAME, name);
            message.number(NFTA_SET_FLAGS, set.flags);
            message.number(NFTA_SET_KEY_TYPE, key.datatype);
            message.number(NFTA_SET_KEY_LEN, key.length);
            if set.flags & NFT_SET_MAP != 0 {
                if let Key::Nat(map) = set.key {
                    message.number(NFTA_SET_DATA_TYPE, map.value().datatype);
                    message.number(NFTA_SET_DATA_LEN, map.value().length);
                } else if set.key == Key::Ipv4Mac {
                    message.number(NFTA_SET_DATA_TYPE, TYPE_INTEGER);
                    message.number(NFTA_SET_DATA_LEN, 6);
                } else {
                    message.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT);
                }
            }
            message.number(NFTA_SET_ID, id);
            // `GROWING` is the kernel's default. Stating it would allocate all buckets up front.
            if set.size != 0 && set.size != Set::GROWING {
                message.nest(NFTA_SET_DESC, |inside| {
                    inside.number(NFTA_SET_DESC_SIZE, set.size)
                });
            }
            if set.timeout != 0 {
                message.put(
                    NFTA_SET_TIMEOUT,
                    &(set.timeout * MILLISECONDS).to_be_bytes(),
                );
            }
            let order = userdata(NFTNL_UDATA_SET_KEYBYTEORDER, &key.byte_order.to_ne_bytes());
            message.put(NFTA_SET_USERDATA, &[order, type_of(set.key)].concat());
        });
    }

    pub(crate) fn chain(&mut self, name: &str, chain: &Chain) {
        let table = &self.table_id.name;
        let label = format!("chain {name}");
        self.message(label, NFT_MSG_NEWCHAIN, CREATE, |message| {
            message.text(NFTA_CHAIN_TABLE, table);
            message.text(NFTA_CHAIN_NAME, name);
            let Some(base) = &chain.base else { return };
            message.nest(NFTA_CHAIN_HOOK, |inside| {
                inside.number(NFTA_HOOK_HOOKNUM, base.hook);
                inside.number(NFTA_HOOK_PRIORITY, base.priority.cast_unsigned());
                if let Some(device) = &base.device {
                    inside.text(NFTA_HOOK_DEV, device);
                }
            });
            let policy = if base.accepts { NF_ACCEPT } else { NF_DROP };
            message.number(NFTA_CHAIN_POLICY, policy);
            message.text(NFTA_CHAIN_TYPE, &base.kind);
        });
    }

    /// Deletes the rule with this handle.
    pub(crate) fn delete_rule(&mut self, chain: &str, handle: u64) {
        let table = &self.table_id.name;
        let label = format!("rule {handle} of chain {chain}");
        self.message(label, NFT_MSG_DELRULE, 0, |message| {
            message.text(NFTA_RULE_TABLE, table);
            message.text(NFTA_RULE_CHAIN, chain);
            message.put(NFTA_RULE_HANDLE, &handle.to_be_bytes());
        });
    }

    /// Inserts a rule ahead of the rule whose handle is `before`. If `before` is `None`, appends
    /// the rule.
    pub(crate) fn insert_rule(&mut self, chain: &str, rule: &Rule, before: Option<u64>) {
        let table = &self.table_id.name;
        let flags = if before.is_some() {
            CREATE
        } else {
            CREATE | APPEND
        };
        let label = format!("rule of chain {chain}");
        self.message(label, NFT_MSG_NEWRULE, flags, |message| {
            message.text(NFTA_RULE_TABLE, table);
            message.text(NFTA_RULE_CHAIN, chain);
            if let Some(handle) = before {
                message.put(NFTA_RULE_POSITION, &handle.to_be_bytes());
            }
            message.nest(NFTA_RULE_EXPRESSIONS, |list| {
                for part in rule.expressions.iter() {
                    list.nest(NFTA_LIST_ELEM, |inside| expression(inside, part));
                }
            });
            message.put(NFTA_RULE_USERDATA, &comment(&rule.comment));
        });
    }

    fn elements(&mut self, kind: u16, flags: u16, set: &str, elements: &Elements) {
        let table = &self.table_id.name;
        let elements: Vec<Element> = elements.iter().collect();
        for chunk in elements.chunks(CHUNK) {
            self.message(format!("elements of set {set}"), kind, flags, |message| {
                message.text(NFTA_SET_ELEM_LIST_TABLE, table);
                message.text(NFTA_SET_ELEM_LIST_SET, set);
                message.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    for element in chunk {
                        list.nest(NFTA_LIST_ELEM, |inside| member(inside, element));
                    }
                });
            });
        }
    }
}

/// Encodes one element of a set or a map.
fn member(into: &mut Attributes<'_>, element: &Element) {
    into.nest(NFTA_SET_ELEM_KEY, |data| {
        data.put(NFTA_DATA_VALUE, &bytes(element))
    });
    if let Element::Chain(_, chain) | Element::MarkChain(_, chain) = element {
        into.nest(NFTA_SET_ELEM_DATA, |data| {
            data.nest(NFTA_DATA_VERDICT, |verdict| {
                verdict.number(NFTA_VERDICT_CODE, NFT_JUMP);
                verdict.text(NFTA_VERDICT_CHAIN, chain);
            });
        });
    }
    if let Element::Translation(translation) = element {
        into.nest(NFTA_SET_ELEM_DATA, |data| {
            data.put(NFTA_DATA_VALUE, &translation.value())
        });
    }
    if let Element::NextMac(_, _, next) = element {
        into.nest(NFTA_SET_ELEM_DATA, |data| data.put(NFTA_DATA_VALUE, next));
    }
    if let Element::Bound(_, Bound::End) | Element::PortBound(_, Bound::End) = element {
        into.number(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_INTERVAL_END);
    }
}

fn expression(into: &mut Attributes<'_>, part: &Expression) {
    let mut named = |name: &str, fill: &dyn Fn(&mut Attributes<'_>)| {
        into.text(NFTA_EXPR_NAME, name);
        into.nest(NFTA_EXPR_DATA, fill);
    };
    match part {
        Expression::Meta(meta) => named("meta", &|data| {
            data.number(NFTA_META_KEY, meta_key(*meta));
            data.number(NFTA_META_DREG, NFT_REG_1);
        }),
        Expression::Payload {
            header,
            offset,
            length,
        } => {
            named("payload", &|data| {
                payload(data, NFT_REG_1, *header, *offset, *length)
            });
        }
        Expression::ConcatPayload {
            at,
            header,
            offset,
            length,
        } => {
            named("payload", &|data| {
                payload(data, register(*at), *header, *offset, *length)
            });
        }
        Expression::ConcatMark(at) => named("meta", &|data| {
            data.number(NFTA_META_KEY, NFT_META_MARK);
            data.number(NFTA_META_DREG, register(*at));
        }),
        Expression::RoundRobin(count) => named("numgen", &|data| {
            data.number(NFTA_NG_DREG, NFT_REG_1);
            data.number(NFTA_NG_MODULUS, *count);
            data.number(NFTA_NG_TYPE, NFT_NG_INCREMENTAL);
        }),
        Expression::SetMeta(meta) => named("meta", &|data| {
            data.number(NFTA_META_KEY, meta_key(*meta));
            data.number(NFTA_META_SREG, NFT_REG_1);
        }),
        Expression::SourceType => named("fib", &|data| address_type(data, NFTA_FIB_F_SADDR)),
        Expression::ReversePath => named("fib", &|data| {
            data.number(NFTA_FIB_DREG, NFT_REG_1);
            data.number(NFTA_FIB_RESULT, NFT_FIB_RESULT_OIF);
            data.number(NFTA_FIB_FLAGS, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF);
        }),
        Expression::DestinationType => named("fib", &|data| address_type(data, NFTA_FIB_F_DADDR)),
        Expression::Dnat { version, with_port } => {
            let port = with_port.then(|| register(version.length()));
            named("nat", &|data| {
                nat::encode(data, NFT_NAT_DNAT, *version, port)
            });
        }
        Expression::DnatToPort(version) => named("nat", &|data| {
            nat::encode(data, NFT_NAT_DNAT, *version, Some(NFT_REG_3))
        }),
        Expression::Snat(version) => named("nat", &|data| {
            nat::encode(data, NFT_NAT_SNAT, *version, None)
        }),
        Expression::SnatToPort(version) => named("nat", &|data| {
            nat::encode(data, NFT_NAT_SNAT, *version, Some(NFT_REG_3))
        }),
        Expression::SnatRandom(version) => named("nat", &|data| {
            nat::encode(data, NFT_NAT_SNAT, *version, None);
            data.number(NFTA_NAT_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY);
        }),
        Expression::Ct(field) => named("ct", &|data| {
            data.number(NFTA_CT_DREG, NFT_REG_1);
            data.number(NFTA_CT_KEY, ct_key(*field));
        }),
        Expression::CtSource { reply, ipv6 } => named("ct", &|data| {
            data.number(NFTA_CT_DREG, NFT_REG_1);
            data.number(
                NFTA_CT_KEY,
                if *ipv6 { NFT_CT_SRC_IP6 } else { NFT_CT_SRC_IP },
            );
            data.put(NFTA_CT_DIRECTION, &[u8::from(*reply)]);
        }),
        Expression::CtOriginalDestination { ipv6 } => named("ct", &|data| {
            data.number(NFTA_CT_DREG, NFT_REG_1);
            data.number(
                NFTA_CT_KEY,
                if *ipv6 { NFT_CT_DST_IP6 } else { NFT_CT_DST_IP },
            );
            data.put(NFTA_CT_DIRECTION, &[0]);
        }),
        Expression::Value(value) => named("immediate", &|data| immediate(data, NFT_REG_1, value)),
        Expression::Port(port) => named("immediate", &|data| {
            immediate(data, NFT_REG_3, &port.to_be_bytes())
        }),
        Expression::SetCt(field) => named("ct", &|data| {
            data.number(NFTA_CT_KEY, ct_key(*field));
            data.number(NFTA_CT_SREG, NFT_REG_1);
        }),
        Expression::Masked(mask) => {
            named("bitwise", &|data| bitwise(data, mask, &vec![0; mask.len()]))
        }
        Expression::Ored(bits) => named("bitwise", &|data| bitwise(data, &inverted(bits), bits)),
        Expression::Is(value) => named("cmp", &|data| compare(data, NFT_CMP_EQ, value)),
        Expression::IsNot(value) => named("cmp", &|data| compare(data, NFT_CMP_NEQ, value)),
        Expression::AtLeast(value) => named("cmp", &|data| compare(data, NFT_CMP_GTE, value)),
        Expression::AtMost(value) => named("cmp", &|data| compare(data, NFT_CMP_LTE, value)),
        Expression::In(set) => named("lookup", &|data| lookup(data, set, 0)),
        Expression::NotIn(set) => named("lookup", &|data| lookup(data, set, NFT_LOOKUP_F_INV)),
        Expression::VerdictMap(map) => named("lookup", &|data| {
            lookup(data, map, 0);
            data.number(NFTA_LOOKUP_DREG, NFT_REG_VERDICT);
        }),
        Expression::MapLookup(map) => named("lookup", &|data| {
            lookup(data, map, 0);
            data.number(NFTA_LOOKUP_DREG, NFT_REG_1);
        }),
        Expression::Write {
            header,
            offset,
            length,
        } => named("payload", &|data| {
            data.number(NFTA_PAYLOAD_SREG, NFT_REG_1);
            payload_position(data, *header, *offset, *length);
        }),
        Expression::SetTtl => named("payload", &|data| {
            data.number(NFTA_PAYLOAD_SREG, NFT_REG_1);
            payload_position(data, Header::Network, IPV4_TTL, 1);
            data.number(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET);
            data.number(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM);
        }),
        Expression::RouteMss => named("rt", &|data| {
            data.number(NFTA_RT_DREG, NFT_REG_1);
            data.number(NFTA_RT_KEY, NFT_RT_TCPMSS);
        }),
        Expression::Htons => named("byteorder", &htons),
        Expression::SetMss => named("exthdr", &set_mss),
        Expression::Ifindex(index) => named("hash", &|data| constant_hash(data, *index)),
        Expression::Fwd => named("fwd", &|data| data.number(NFTA_FWD_SREG_DEV, NFT_REG_1)),
        Expression::OverRate(set, limit) => named("dynset", &|data| {
            dynset(data, set, NFT_DYNSET_OP_UPDATE);
            data.nest(NFTA_DYNSET_EXPR, |inside| {
                inside.text(NFTA_EXPR_NAME, "limit");
                inside.nest(NFTA_EXPR_DATA, |data| rate_over(data, limit));
            });
        }),
        Expression::OverConnections(set, count) => named("dynset", &|data| {
            dynset(data, set, NFT_DYNSET_OP_ADD);
            data.nest(NFTA_DYNSET_EXPR, |inside| {
                inside.text(NFTA_EXPR_NAME, "connlimit");
                inside.nest(NFTA_EXPR_DATA, |data| {
                    data.number(NFTA_CONNLIMIT_COUNT, *count);
                    data.number(NFTA_CONNLIMIT_FLAGS, NFT_CONNLIMIT_F_INV);
                });
            });
        }),
        Expression::UpdateSet(set) => {
            named("dynset", &|data| dynset(data, set, NFT_DYNSET_OP_UPDATE));
        }
        Expression::CountIn(set) => named("dynset", &|data| {
            dynset(data, set, NFT_DYNSET_OP_UPDATE);
            data.nest(NFTA_DYNSET_EXPR, |inside| {
                inside.text(NFTA_EXPR_NAME, "counter")
            });
        }),
        Expression::Counter => named("counter", &|_| {}),
        Expression::Drop => named("immediate", &|data| verdict(data, NF_DROP, None)),
        Expression::Accept => named("immediate", &|data| verdict(data, NF_ACCEPT, None)),
        Expression::Goto(chain) => named("immediate", &|data| verdict(data, NFT_GOTO, Some(chain))),
        Expression::Jump(chain) => named("immediate", &|data| verdict(data, NFT_JUMP, Some(chain))),
        Expression::Return => named("immediate", &|data| verdict(data, NFT_RETURN, None)),
        Expression::Masquerade => {
            named("masq", &|data| {
                data.number(NFTA_MASQ_FLAGS, NF_NAT_RANGE_PROTO_RANDOM_FULLY)
            });
        }
        Expression::MasqueradeToPorts { is_random } => named("masq", &|data| {
            let flags = if *is_random {
                RANDOM_IN_RANGE
            } else {
                IN_RANGE
            };
            data.number(NFTA_MASQ_FLAGS, flags);
            data.number(NFTA_MASQ_REG_PROTO_MIN, NFT_REG_1);
            data.number(NFTA_MASQ_REG_PROTO_MAX, NFT_REG_3);
        }),
        Expression::Established => named("match", &established),
        Expression::SocketWildcard => named("socket", &|data| {
            data.number(NFTA_SOCKET_KEY, NFT_SOCKET_WILDCARD);
            data.number(NFTA_SOCKET_DREG, NFT_REG_1);
        }),
        Expression::Reject => named("reject", &|data| {
            data.number(NFTA_REJECT_TYPE, NFT_REJECT_ICMP_UNREACH);
            data.put(NFTA_REJECT_ICMP_CODE, &[ICMP_PORT_UNREACH]);
        }),
        // It comes only from decoding. No desired table contains it, so it is not fully encoded.
        Expression::Other(name) => named(name, &|_| {}),
    }
}

/// Returns the number of the register at byte offset `at` of a concatenated key. Offsets that are
/// multiples of 16 use the 16-byte register numbers, to match what the kernel reports in dumps.
pub(crate) fn register(at: u32) -> u32 {
    if at.is_multiple_of(16) {
        NFT_REG_1 + at / 16
    } else {
        NFT_REG32_00 + at / 4
    }
}

fn immediate(data: &mut Attributes<'_>, register: u32, value: &[u8]) {
    data.number(NFTA_IMMEDIATE_DREG, register);
    data.nest(NFTA_IMMEDIATE_DATA, |inside| {
        inside.put(NFTA_DATA_VALUE, value)
    });
}

/// Encodes a hash modulo 1 plus `value`, which is always `value`: see [`Expression::Ifindex`].
fn constant_hash(data: &mut Attributes<'_>, value: u32) {
    data.number(NFTA_HASH_SREG, NFT_REG_1);
    data.number(NFTA_HASH_DREG, NFT_REG_1);
    data.number(NFTA_HASH_LEN, 4);
    data.number(NFTA_HASH_MODULUS, 1);
    data.number(NFTA_HASH_OFFSET, value);
}

fn payload(data: &mut Attributes<'_>, register: u32, header: Header, offset: u32, length: u32) {
    data.number(NFTA_PAYLOAD_DREG, register);
    payload_position(data, header, offset, length);
}

fn payload_position(data: &mut Attributes<'_>, header: Header, offset: u32, length: u32) {
    data.number(NFTA_PAYLOAD_BASE, payload_base(header));
    data.number(NFTA_PAYLOAD_OFFSET, offset);
    data.number(NFTA_PAYLOAD_LEN, length);
}

fn htons(data: &mut Attributes<'_>) {
    data.number(NFTA_BYTEORDER_SREG, NFT_REG_1);
    data.number(NFTA_BYTEORDER_DREG, NFT_REG_1);
    data.number(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON);
    data.number(NFTA_BYTEORDER_LEN, 2);
    data.number(NFTA_BYTEORDER_SIZE, 2);
}

fn set_mss(data: &mut Attributes<'_>) {
    data.number(NFTA_EXTHDR_SREG, NFT_REG_1);
    data.number(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT);
    data.put(NFTA_EXTHDR_TYPE, &[TCPOPT_MSS]);
    // The value follows the option's kind and length.
    data.number(NFTA_EXTHDR_OFFSET, 2);
    data.number(NFTA_EXTHDR_LEN, 2);
}

fn address_type(data: &mut Attributes<'_>, which: u32) {
    data.number(NFTA_FIB_DREG, NFT_REG_1);
    data.number(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE);
    data.number(NFTA_FIB_FLAGS, which);
}

pub(crate) fn inverted(bits: &[u8]) -> Vec<u8> {
    bits.iter().map(|byte| !byte).collect()
}

/// Encodes `register & mask ^ xor`.
fn bitwise(data: &mut Attributes<'_>, mask: &[u8], xor: &[u8]) {
    data.number(NFTA_BITWISE_SREG, NFT_REG_1);
    data.number(NFTA_BITWISE_DREG, NFT_REG_1);
    data.number(
        NFTA_BITWISE_LEN,
        u32::try_from(mask.len()).expect("a mask is as long as an address"),
    );
    data.nest(NFTA_BITWISE_MASK, |inside| {
        inside.put(NFTA_DATA_VALUE, mask)
    });
    data.nest(NFTA_BITWISE_XOR, |inside| inside.put(NFTA_DATA_VALUE, xor));
}

fn compare(data: &mut Attributes<'_>, operation: u32, value: &[u8]) {
    data.number(NFTA_CMP_SREG, NFT_REG_1);
    data.number(NFTA_CMP_OP, operation);
    data.nest(NFTA_CMP_DATA, |inside| inside.put(NFTA_DATA_VALUE, value));
}

fn established(data: &mut Attributes<'_>) {
    data.text(NFTA_MATCH_NAME, CONNTRACK);
    data.number(NFTA_MATCH_REV, CONNTRACK_REVISION);
    data.put(NFTA_MATCH_INFO, &known_states());
}

/// Returns a `struct xt_conntrack_mtinfo3` that matches only on
/// `--ctstate RELATED,ESTABLISHED,DNAT`.
pub(crate) fn known_states() -> [u8; CONNTRACK_LENGTH] {
    let mut info = [0; CONNTRACK_LENGTH];
    info[CONNTRACK_MATCH_FLAGS..][..2].copy_from_slice(&XT_CONNTRACK_STATE.to_ne_bytes());
    info[CONNTRACK_STATE_MASK..][..2]
        .copy_from_slice(&XT_CONNTRACK_ESTABLISHED_RELATED_DNAT.to_ne_bytes());
    info
}

fn lookup(data: &mut Attributes<'_>, set: &str, flags: u32) {
    data.text(NFTA_LOOKUP_SET, set);
    data.number(NFTA_LOOKUP_SREG, NFT_REG_1);
    data.number(NFTA_LOOKUP_FLAGS, flags);
}

fn dynset(data: &mut Attributes<'_>, set: &str, operation: u32) {
    data.text(NFTA_DYNSET_SET_NAME, set);
    data.number(NFTA_DYNSET_OP, operation);
    data.number(NFTA_DYNSET_SREG_KEY, NFT_REG_1);
}

fn rate_over(data: &mut Attributes<'_>, limit: &Limit) {
    data.put(NFTA_LIMIT_RATE, &limit.packets.to_be_bytes());
    data.put(NFTA_LIMIT_UNIT, &limit.seconds.to_be_bytes());
    data.number(NFTA_LIMIT_BURST, limit.burst);
    data.number(NFTA_LIMIT_TYPE, NFT_LIMIT_PKTS);
    data.number(NFTA_LIMIT_FLAGS, NFT_LIMIT_F_INV);
}

fn verdict(data: &mut Attributes<'_>, code: u32, chain: Option<&str>) {
    data.number(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT);
    data.nest(NFTA_IMMEDIATE_DATA, |inside| {
        inside.nest(NFTA_DATA_VERDICT, |verdict| {
            verdict.number(NFTA_VERDICT_CODE, code);
            if let Some(chain) = chain {
                verdict.text(NFTA_VERDICT_CHAIN, chain);
            }
        });
    });
}

pub(crate) fn meta_key(meta: Meta) -> u32 {
    match meta {
        Meta::InterfaceIn => NFT_META_IIFNAME,
        Meta::InterfaceOut => NFT_META_OIFNAME,
        Meta::GroupIn => NFT_META_IIFGROUP,
        Meta::GroupOut => NFT_META_OIFGROUP,
        Meta::IndexIn => NFT_META_IIF,
        Meta::KindIn => NFT_META_IIFKIND,
        Meta::KindOut => NFT_META_OIFKIND,
        Meta::Family => NFT_META_NFPROTO,
        Meta::Protocol => NFT_META_L4PROTO,
        Meta::EtherType => NFT_META_PROTOCOL,
        Meta::LinkType => NFT_META_IIFTYPE,
        Meta::Mark => NFT_META_MARK,
        Meta::Priority => NFT_META_PRIORITY,
        Meta::User => NFT_META_SKUID,
        Meta::Length => NFT_META_LEN,
        Meta::PacketType => NFT_META_PKTTYPE,
    }
}

pub(crate) fn ct_key(field: CtKey) -> u32 {
    match field {
        CtKey::State => NFT_CT_STATE,
        CtKey::Status => NFT_CT_STATUS,
        CtKey::Direction => NFT_CT_DIRECTION,
        CtKey::Mark => NFT_CT_MARK,
        CtKey::Labels => NFT_CT_LABELS,
    }
}

pub(crate) fn payload_base(header: Header) -> u32 {
    match header {
        Header::Link => NFT_PAYLOAD_LL_HEADER,
        Header::Network => NFT_PAYLOAD_NETWORK_HEADER,
        Header::Transport => NFT_PAYLOAD_TRANSPORT_HEADER,
    }
}

pub(crate) fn family(family: Family) -> u8 {
    match family {
        Family::Inet => NFPROTO_INET,
        Family::Ipv4 => NFPROTO_IPV4,
        Family::Ipv6 => NFPROTO_IPV6,
        Family::Bridge => NFPROTO_BRIDGE,
        Family::Device => NFPROTO_NETDEV,
        Family::Arp => NFPROTO_ARP,
    }
}

/// Encodes a comment as userdata, in the format that `nft` displays.
fn comment(text: &str) -> Vec<u8> {
    userdata(NFTNL_UDATA_COMMENT, &[text.as_bytes(), &[0]].concat())
}

/// Encodes one userdata TLV. The kernel stores it for `nft` without interpreting it.
pub(crate) fn userdata(kind: u8, value: &[u8]) -> Vec<u8> {
    let length = u8::try_from(value.len()).expect("userdata is shorter than 256 bytes");
    [&[kind, length], value].concat()
}
