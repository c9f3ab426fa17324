//! The filter chains of a host.
//!
//! Rulesets can be huge: kube-proxy can create 100,000 rules, and a blocklist set can have 100,000
//! elements. So a chain is read only when the simulated packet reaches it, and set elements are
//! queried one at a time.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::expressions::{self, Found};
use super::volatile::{self, Search, Traits};
use super::{Action, BaseChain, Dropped, Effect, Hook, LegacyTable, Packet, Volatile, Walk};
use crate::io::socket::Socket;
use crate::table::Family;
use crate::uapi::*;
use crate::wire::{Attributes, attribute, attributes, number, text};
use crate::{decode, encode};

/// The rules of a chain, in the kernel's encoding.
type Rules = Arc<Vec<Vec<u8>>>;

/// The filter chains of nftables and iptables-legacy in the namespace of the calling thread.
pub struct Ruleset {
    sockets: BTreeMap<Family, Socket>,
    legacy: Vec<LegacyTable>,
    /// The base chains, sorted by hook and priority.
    bases: Vec<BaseChain>,
    /// The chains dumped so far, keyed by family, table and name.
    chains: BTreeMap<(Family, String, String), Rules>,
}

impl Ruleset {
    /// Returns the ruleset generation, which every nftables transaction changes. `None` without
    /// nf_tables.
    pub fn generation() -> Option<u32> {
        let socket = Socket::open(NFPROTO_INET).ok()?;
        let reply = socket.get(NFT_MSG_GETGEN, |_| {}).ok()?;
        decode::generation(&reply)
    }

    /// Finds the base chains of the `legacy` tables and of nftables. `wanted` filters the nftables
    /// tables by name.
    ///
    /// # Errors
    /// The kernel rejects a request. The error is `Interrupted` if the ruleset changes mid-dump.
    pub fn read(legacy: Vec<LegacyTable>, wanted: impl Fn(&str) -> bool) -> io::Result<Self> {
        let mut bases: Vec<BaseChain> = legacy
            .iter()
            .flat_map(|table| table.bases.clone())
            .collect();
        let mut sockets = BTreeMap::new();
        if Self::generation().is_some() {
            for family in [
                Family::Inet,
                Family::Ipv4,
                Family::Ipv6,
                Family::Bridge,
                Family::Device,
            ] {
                let socket = Socket::open(encode::family(family))?;
                let tables = active_tables(&socket, &wanted)?;
                if !tables.is_empty() {
                    socket.dump(
                        NFT_MSG_GETCHAIN,
                        |_| {},
                        |chain| bases.extend(base(family, &tables, chain)),
                    )?;
                    sockets.insert(family, socket);
                }
            }
        }
        bases.sort();
        Ok(Self {
            sockets,
            legacy,
            bases,
            chains: BTreeMap::new(),
        })
    }

    /// Whether there is no base chain.
    pub fn is_empty(&self) -> bool {
        self.bases.is_empty()
    }

    /// Returns every base chain on these hooks that drops the packet, even if an earlier chain
    /// would drop it first.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn trace(&mut self, packet: &Packet, hooks: &[Hook]) -> io::Result<Vec<Dropped>> {
        let bases = self.bases_for(packet, hooks);

        // The chains share one packet, because a mark that one sets is seen by the next.
        let mut packet = packet.clone();
        let mut drops = Vec::new();
        for base in &bases {
            let walk = Walk {
                rules: self,
                base,
                packet: &mut packet,
                outcomes: BTreeMap::new(),
            };
            drops.extend(walk.run()?);
        }
        Ok(drops)
    }

    /// Returns a volatile rule that a [later](Packet::later) packet may reach on these hooks, or on
    /// the interfaces by which it enters and leaves the bridge or the host.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn find_volatile(
        &mut self,
        packet: &Packet,
        hooks: &[Hook],
    ) -> io::Result<Option<Volatile>> {
        let is_on_nic = packet.input.is_none() || packet.output.is_none();
        let is_on_its_way = |base: &&BaseChain| {
            let is_ingress = base.hook == Hook::Prerouting;
            let interface = if is_ingress {
                &packet.input
            } else {
                &packet.output
            };
            base.family == Family::Device
                && interface
                    .as_ref()
                    .is_some_and(|interface| match &base.device {
                        Some(device) => interface.may_be(device),
                        None => is_on_nic,
                    })
        };
        let mut bases = self.bases_for(packet, hooks);
        bases.extend(self.bases.iter().filter(is_on_its_way).cloned());
        for base in &bases {
            if let Some(found) = Search::run(self, base, packet)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn bases_for(&self, packet: &Packet, hooks: &[Hook]) -> Vec<BaseChain> {
        let families: &[Family] = match (&packet.bridge, packet.ipv6) {
            (Some(_), _) => &[Family::Bridge],
            (None, false) => &[Family::Inet, Family::Ipv4],
            (None, true) => &[Family::Inet, Family::Ipv6],
        };
        let mut bases = self.bases.clone();
        bases.retain(|base| hooks.contains(&base.hook) && families.contains(&base.family));
        bases
    }

    fn legacy_table(&self, base: &BaseChain) -> Option<&LegacyTable> {
        self.legacy.iter().find(|table| table.bases.contains(base))
    }

    /// Returns the rules of the chain `name`, which is in the same table as the base chain `base`.
    pub(super) fn chain(&mut self, base: &BaseChain, name: &str) -> io::Result<Rules> {
        if let Some(table) = self.legacy_table(base) {
            return Ok(Arc::new(
                table.chains.get(name).cloned().unwrap_or_default(),
            ));
        }
        let key = (base.family, base.table.clone(), name.to_owned());
        if let Some(rules) = self.chains.get(&key) {
            return Ok(Arc::clone(rules));
        }
        let request = |request: &mut Attributes<'_>| {
            request.text(NFTA_RULE_TABLE, &base.table);
            request.text(NFTA_RULE_CHAIN, name);
        };
        let mut rules = Vec::new();
        let socket = self
            .sockets
            .get(&base.family)
            .ok_or(io::ErrorKind::NotConnected)?;
        socket.dump(NFT_MSG_GETRULE, request, |rule| {
            rules.extend(attribute(rule, NFTA_RULE_EXPRESSIONS).map(<[u8]>::to_vec));
        })?;
        Ok(Arc::clone(
            self.chains.entry(key).or_insert(Arc::new(rules)),
        ))
    }

    /// Evaluates one rule for a packet. The base chain `base` identifies the rule's table.
    pub(super) fn effect(&self, base: &BaseChain, rule: &[u8], packet: &Packet) -> Effect {
        match self.legacy_table(base) {
            Some(table) => table.effect(rule, packet).unwrap_or(Effect {
                is_mismatch: true,
                ..Effect::default()
            }),
            None => expressions::effect(rule, packet, &|set, key| {
                self.look_up(base, set, key).unwrap_or(Found::Unknown)
            }),
        }
    }

    /// Returns the traits of one rule, in the table of the base chain `base`.
    pub(super) fn traits(&self, base: &BaseChain, rule: &[u8], packet: &Packet) -> Traits {
        match self.legacy_table(base) {
            Some(table) => Traits {
                cause: table.cause(rule),
                adds: false,
            },
            None => volatile::traits(rule, packet, &|set| self.describe(base, set)),
        }
    }

    /// Returns the verdicts of all elements of a map.
    pub(super) fn verdicts(&self, base: &BaseChain, map: &str) -> io::Result<Vec<Action>> {
        let socket = self.sockets.get(&base.family);
        let request = |request: &mut Attributes<'_>| {
            request.text(NFTA_SET_ELEM_LIST_TABLE, &base.table);
            request.text(NFTA_SET_ELEM_LIST_SET, map);
        };
        let mut verdicts = Vec::new();
        let socket = socket.ok_or(io::ErrorKind::NotConnected)?;
        socket.dump(NFT_MSG_GETSETELEM, request, |message| {
            let list = attribute(message, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
            verdicts.extend(attributes(list).filter_map(|(_, element)| {
                let data = attribute(element, NFTA_SET_ELEM_DATA)?;
                expressions::action(attribute(data, NFTA_DATA_VERDICT)?)
            }));
        })?;
        Ok(verdicts)
    }

    /// Returns the kernel's description of a set.
    fn describe(&self, base: &BaseChain, set: &str) -> Option<Vec<u8>> {
        let about = self
            .sockets
            .get(&base.family)?
            .get(NFT_MSG_GETSET, |request| {
                request.text(NFTA_SET_TABLE, &base.table);
                request.text(NFTA_SET_NAME, set);
            });
        about.ok()
    }

    /// Asks the kernel for one element of a set. Returns `None` if the key has an unknown byte, or
    /// the request fails.
    fn look_up(&self, base: &BaseChain, set: &str, key: &[Option<u8>]) -> Option<Found> {
        let socket = self.sockets.get(&base.family)?;
        let length = usize::try_from(number(&self.describe(base, set)?, NFTA_SET_KEY_LEN)?).ok()?;
        let key: Vec<u8> = key.get(..length)?.iter().copied().collect::<Option<_>>()?;
        let get = |which: &dyn Fn(&mut Attributes<'_>)| {
            socket.get(NFT_MSG_GETSETELEM, |request| {
                request.text(NFTA_SET_ELEM_LIST_TABLE, &base.table);
                request.text(NFTA_SET_ELEM_LIST_SET, set);
                request.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                    list.nest(NFTA_LIST_ELEM, which)
                });
            })
        };

        let exact =
            get(&|element| element.nest(NFTA_SET_ELEM_KEY, |data| data.put(NFTA_DATA_VALUE, &key)));
        let reply = match exact {
            Ok(reply) => Ok(reply),
            // The set may still have a catch-all element (`*`).
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                get(&|element| element.number(NFTA_SET_ELEM_FLAGS, NFT_SET_ELEM_CATCHALL))
            }
            Err(_) => return None,
        };
        let Ok(reply) = reply else {
            return Some(Found::Nothing);
        };
        let list = attribute(&reply, NFTA_SET_ELEM_LIST_ELEMENTS)?;
        let element = attribute(list, NFTA_LIST_ELEM)?;
        let data = attribute(element, NFTA_SET_ELEM_DATA).unwrap_or_default();
        Some(Found::Element(data.to_vec()))
    }
}

/// Lists the `wanted` tables of the socket's family that are not dormant.
fn active_tables(socket: &Socket, wanted: impl Fn(&str) -> bool) -> io::Result<Vec<String>> {
    let mut tables = Vec::new();
    let add = |table: &[u8]| {
        let is_active = decode::table(table) & NFT_TABLE_F_DORMANT == 0;
        if let Some(name) = text(table, NFTA_TABLE_NAME)
            && is_active
            && wanted(&name)
        {
            tables.push(name);
        }
    };
    socket.dump(NFT_MSG_GETTABLE, |_| {}, add)?;
    Ok(tables)
}

/// Decodes a chain message. Returns `None` unless it describes a non-NAT base chain in one of
/// `tables`.
fn base(family: Family, tables: &[String], message: &[u8]) -> Option<BaseChain> {
    let table = text(message, NFTA_CHAIN_TABLE).filter(|table| tables.contains(table))?;
    let (name, chain) = decode::chain(message, &table)?;
    let base = chain.base.filter(|base| base.kind != "nat")?;
    let hook = *Hook::ALL.get(usize::try_from(base.hook).ok()?)?;
    Some(BaseChain {
        hook,
        priority: base.priority,
        family,
        table,
        name,
        legacy: false,
        accepts: base.accepts,
        device: base.device,
    })
}
