//! A host that stands in for a VIP: it forwards ports of its own addresses, and needs no election.
//!
//! Entries name such a *fixed owner* by its nickname, so they outlive a new installation. It
//! describes itself in a `Forwarder` entry. Before a port is published, the router that got the
//! call asks the owner whether it is free:
//!
//! ```text
//!  API call ──► PortInquiry ──gossip──► the owner lists its sockets ──► Forwarder::answers
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_api::{ApiError, DNS_ADDRESS};
use weft_fastpath::nat::HostPort;
use weft_fastpath::vip::{ExternalAddress, Frontend, IpVersion};
use weft_gossip::{Mesh, PeerName, is_private};

use super::entries::{Forwarder, HostEgressUsers, PortInquiry};
use super::ports::{Place, Ports};
use super::{INQUIRY_LIFETIME, Outdated, VipController, replace_entry};
use crate::api::Failure;
use crate::containers::Containers;
use crate::peers::network::Network;

/// The most inquiries of one router that a host answers at a time.
const INQUIRY_LIMIT: usize = 64;

/// A host with a `Forwarder` entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FixedOwner {
    nickname: String,
    is_reachable: bool,
    /// Its public addresses.
    pub(super) public: Vec<IpAddr>,
    pub(super) entry: Forwarder,
}

/// The entries about fixed owners in all records, including this router's.
#[derive(Debug, Default)]
pub(super) struct FixedOwners {
    owners: BTreeMap<PeerName, FixedOwner>,
    /// The inquiries about this host's ports, by the router that asks.
    inquiries: BTreeMap<PeerName, Vec<(u64, Ports)>>,
    /// The containers of other routers that leave through this host.
    pub(super) users: BTreeMap<PeerName, HostEgressUsers>,
}

impl FixedOwners {
    /// Rereads the record of `peer`, and marks what depends on the entries that have changed.
    pub(super) fn read(&mut self, peer: PeerName, mesh: &Mesh, outdated: &mut Outdated) {
        let own = mesh.own_record();
        let is_ours = peer == mesh.name();
        let record = if is_ours {
            Some(own)
        } else {
            mesh.record(peer)
        };
        let record = record.filter(|_| !mesh.is_of_other_cluster(peer));
        let is_reachable = is_ours || mesh.reaches(peer);

        let owner = record.and_then(|record| {
            Some(FixedOwner {
                entry: record.entries.get(&()).readable()?,
                nickname: record.nickname.clone(),
                public: record
                    .contacts()
                    .iter()
                    .map(SocketAddr::ip)
                    .filter(|address| !is_private(*address))
                    .collect(),
                is_reachable,
            })
        });
        outdated.plan |= replace_entry(&mut self.owners, peer, owner);

        let other = record.filter(|_| !is_ours);
        let users = other.and_then(|record| record.entries.get(&own.nickname).readable());
        outdated.plan |= replace_entry(&mut self.users, peer, users);

        let asking = record.filter(|_| is_reachable).into_iter();
        let inquiries: Vec<_> = asking
            .flat_map(|record| record.entries.readable())
            .map(|(id, PortInquiry)| id)
            .filter(|(_, ports)| matches!(&ports.at, Place::Host(host) if *host == own.nickname))
            .take(INQUIRY_LIMIT)
            .collect();
        let inquiries = (!inquiries.is_empty()).then_some(inquiries);
        outdated.everything |= replace_entry(&mut self.inquiries, peer, inquiries);
    }

    /// The hosts with this nickname. One that was installed anew has two records for a while.
    pub(super) fn called(&self, nickname: &str) -> impl Iterator<Item = (PeerName, &FixedOwner)> {
        let named = self.owners.iter();
        let named = named.filter(move |(_, owner)| owner.nickname == nickname);
        named.map(|(peer, owner)| (*peer, owner))
    }

    pub(super) fn get(&self, peer: PeerName) -> Option<&FixedOwner> {
        self.owners.get(&peer)
    }

    /// Returns the host that a nickname means; `None` if several that are up have it. The router of
    /// that host may be stopped while its kernel still forwards.
    pub(super) fn owner(&self, nickname: &str, network: &Network) -> Option<PeerName> {
        let mut reachable = self.called(nickname).filter(|(_, one)| one.is_reachable);
        match [reachable.next(), reachable.next()] {
            [Some((peer, _)), None] => Some(peer),
            [Some(_), Some(_)] => None,
            [None, _] => {
                let mut all = self.called(nickname).map(|(peer, _)| peer);
                all.find(|peer| network.is_reached_by_kernel(*peer))
            }
        }
    }

    /// Returns the ports of this host that any router asks about, by the number of the inquiry.
    pub(super) fn probes(&self) -> BTreeMap<u64, Frontend> {
        let all = self.inquiries.values().flatten();
        all.map(|(number, ports)| {
            (
                *number,
                ports.frontend(ExternalAddress::Host(IpVersion::V4)),
            )
        })
        .collect()
    }
}

/// The inquiries of this router's API calls.
#[derive(Debug, Default)]
pub(super) struct PortInquiries {
    /// The number and the expiry of each, by its ports and the arrival time of its call.
    open: BTreeMap<(Ports, Instant), (u64, Instant)>,
    count: u64,
}

impl PortInquiries {
    /// Drops the expired ones. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let expired = self.open.extract_if(.., |_, (_, expiry)| *expiry <= now);
        expired.count() > 0
    }

    pub(super) fn expiries(&self) -> impl Iterator<Item = Instant> {
        self.open.values().map(|(_, expiry)| *expiry)
    }
}

impl VipController {
    /// Stores which of the ports in `DesiredVips::probes` a socket has.
    pub(crate) fn set_bound_ports(&mut self, bound: &BTreeMap<u64, Option<u16>>) {
        self.outdated.everything |= self.bound_ports != *bound;
        self.bound_ports.clone_from(bound);
    }

    /// Whether an entry names this host in place of a VIP.
    pub(super) fn is_fixed_owner(&self) -> bool {
        self.config.hosts().contains(&*self.settings.nickname)
    }

    /// Returns why this host must not forward its own ports.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        if self.is_locked_out {
            Some("the host was removed from the cluster")
        } else if !self.has_policies {
            Some("the network policies are not known")
        } else {
            None
        }
    }

    /// Publishes this router's inquiries, and its `Forwarder` entry.
    pub(super) fn publish_fixed(&self, containers: &Containers, mesh: &mut Mesh, now: Instant) {
        let open = self.port_inquiries.open.iter();
        let open = open.map(|((ports, _), (number, _))| ((*number, ports.clone()), PortInquiry));
        mesh.set_all(open, now);

        let probes = self.fixed.probes();
        let has_rules = |address: &IpAddr| {
            let own = ExternalAddress::Host(IpVersion::of(*address));
            self.forwards(own) && self.written.contains(&own)
        };
        let answer = |(number, frontend): (&u64, &Frontend)| {
            Some((*number, self.answer(*number, frontend, containers)?))
        };
        let entry = (self.is_fixed_owner() || !probes.is_empty()).then(|| Forwarder {
            obstacle: self.obstacle().map(str::to_owned).or(self.failure.clone()),
            snat_addresses: self.snat_addresses(containers).filter(has_rules).collect(),
            answers: probes.iter().filter_map(answer).collect(),
        });
        mesh.set(&(), entry.as_ref(), now);
    }

    /// Says why some ports of this host are not free; `None` until the reconciler has looked.
    fn answer(&self, number: u64, ports: &Frontend, containers: &Containers) -> Option<String> {
        let bound = self.bound_ports.get(&number)?;
        let is_among =
            |port: &&HostPort| port.protocol == ports.protocol && ports.has_port(port.port);
        let reserved = &self.settings.kernel.reserved;
        let own = reserved.mesh.iter().chain(&reserved.local);
        let mut own = own.filter(|port| port.address != Some(DNS_ADDRESS.into()));
        if let Some(port) = own.find(is_among) {
            return Some(format!("Weft itself uses port {}", port.port));
        }
        for container in containers.iter() {
            let mut published = container.ports().iter().map(|port| &port.host);
            if let Some(port) = published.find(is_among) {
                return Some(format!("{} publishes port {}", container.name(), port.port));
            }
        }
        let by_program = |port| format!("a program uses port {port} (see `ss -lnp sport {port}`)");
        Some(bound.map(by_program).unwrap_or_default())
    }

    /// Returns the one reachable host with a nickname, or else what is wrong.
    pub(crate) fn find_host(nickname: &str, network: &Network) -> Result<PeerName, String> {
        let mesh = &network.mesh;
        let records = [mesh.own_record()].into_iter().chain(mesh.records());
        let named: BTreeSet<PeerName> = records
            .filter(|record| record.nickname == nickname && !network.is_other_cluster(record.name))
            .map(|record| record.name)
            .collect();
        let is_up = |peer: &&PeerName| **peer == mesh.name() || mesh.reaches(**peer);
        let shown = format!("{nickname:.64}").escape_debug().to_string();
        match Vec::from_iter(named.iter().filter(is_up))[..] {
            [only] => Ok(*only),
            [] if named.is_empty() => Err(format!(
                "no host is called {shown}; `weft peer list` has the nicknames"
            )),
            [] => Err(format!("{shown} is unreachable; start its router")),
            [..] => Err(format!(
                "several hosts are called {shown}; give each its own nickname"
            )),
        }
    }

    /// Succeeds once the host of `ports` has found them free. `since` is the arrival time of the
    /// API call, which is retried until then.
    pub(super) fn check_host_ports(
        &mut self,
        ports: &Ports,
        nickname: &str,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        let reject = |reason| ApiError::failed(format!("{ports} cannot be published: {reason}"));
        let host = Self::find_host(nickname, network).map_err(reject)?;

        let PortInquiries { open, count } = &mut self.port_inquiries;
        let (number, expiry) = open.entry((ports.clone(), since)).or_insert_with(|| {
            self.outdated.everything = true;
            *count += 1;
            let run = network.mesh.own_record().incarnation.0 << 32;
            (self.settings.me.as_u64() ^ run ^ *count, now)
        });
        *expiry = now + INQUIRY_LIFETIME;

        let owner = self.fixed.get(host);
        match owner.and_then(|owner| owner.entry.answers.get(number)) {
            Some(reason) if reason.is_empty() => Ok(()),
            Some(reason) => Err(reject(format!(
                "on {nickname}, {}; free it, or choose another port",
                shown(reason)
            ))
            .into()),
            None => Err(Failure::NotYet(format!(
                "{nickname} has not said whether {ports} is free"
            ))),
        }
    }
}

/// Returns a text of another router in a form that is safe to print.
pub(super) fn shown(text: &str) -> String {
    format!("{:.200}", text.replace(char::is_control, " "))
}
