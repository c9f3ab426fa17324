//! A host that stands in for a VIP: it forwards ports of its own addresses, and needs no election.
//!
//! Entries name such a *fixed owner* as `binding.rs` says. It describes itself in a `Forwarder`
//! entry. Before a port is published, the router that got the call asks the owner whether it is
//! free:
//!
//! ```text
//!  API call ──► PortInquiry ──gossip──► the owner lists its sockets ──► Forwarder::answers
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weft_api::{ApiError, Code, DNS_ADDRESS, Problem};
use weft_fastpath::nat::HostPort;
use weft_fastpath::vip::{ExternalAddress, Frontend, IpVersion};
use weft_gossip::{Mesh, PeerName, is_private};

use super::binding::FixedHost;
use super::entries::{Forwarder, HostEgressUsers, PortInquiry};
use super::ports::{Place, Ports};
use super::{INQUIRY_LIFETIME, Outdated, VipController, replace_entry};
use crate::api::Failure;
use crate::containers::Containers;
use crate::containers::attachments::Attachment;
use crate::peers::network::Network;

/// The most inquiries of one router that a host answers at a time.
const INQUIRY_LIMIT: usize = 64;

/// A host with a `Forwarder` entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FixedOwner {
    nickname: String,
    pub(super) is_reachable: bool,
    /// Its public addresses.
    pub(super) public: Vec<IpAddr>,
    pub(super) entry: Forwarder,
}

/// A host through which local containers leave.
pub(super) struct EgressHost<'a> {
    /// Its nickname in the entries, with a suffix if that alone would be ambiguous.
    pub(super) name: String,
    /// Its peer name; `None` while it does not forward.
    pub(super) owner: Option<PeerName>,
    pub(super) users: Vec<&'a Attachment>,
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
        outdated.bindings = true;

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
        // Our record lists an egress host's users under its present nickname.
        let before = self.owners.get(&peer).map(|known| &known.nickname);
        let is_renamed = before != owner.as_ref().map(|owner| &owner.nickname);
        outdated.everything |= is_renamed && !is_ours;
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

    /// The hosts that an entry may mean. An unbound one means all that have its nickname.
    pub(super) fn called(&self, host: &FixedHost) -> impl Iterator<Item = (PeerName, &FixedOwner)> {
        let named = self.owners.iter();
        let named = named.filter(move |(peer, owner)| host.means(**peer, &owner.nickname));
        named.map(|(peer, owner)| (*peer, owner))
    }

    pub(super) fn get(&self, peer: PeerName) -> Option<&FixedOwner> {
        self.owners.get(&peer)
    }

    /// Returns the host that an entry means; `None` if it means several that are up. The router of
    /// that host may be stopped while its kernel still forwards.
    pub(super) fn owner(&self, host: &FixedHost, network: &Network) -> Option<PeerName> {
        let mut reachable = self.called(host).filter(|(_, one)| one.is_reachable);
        match [reachable.next(), reachable.next()] {
            [Some((peer, _)), None] => Some(peer),
            [Some(_), Some(_)] => None,
            [None, _] => {
                let mut all = self.called(host).map(|(peer, _)| peer);
                all.find(|peer| network.is_reached_by_kernel(*peer))
            }
        }
    }

    /// Returns the [owner](Self::owner) of an entry, unless it reports an obstacle.
    pub(super) fn forwarder(&self, host: &FixedHost, network: &Network) -> Option<PeerName> {
        let owner = self.owner(host, network)?;
        self.get(owner)?.entry.obstacle.is_none().then_some(owner)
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
    /// Each by its ports and the arrival time of its call.
    open: BTreeMap<(Ports, Instant), OpenInquiry>,
    count: u64,
}

#[derive(Debug)]
struct OpenInquiry {
    number: u64,
    expiry: Instant,
    /// Whether the host has found the ports free. The inquiry then leaves our record, so that the
    /// host gets to the others of its call.
    is_free: bool,
}

impl PortInquiries {
    /// Drops the expired ones. Returns whether there were any.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        let expired = self.open.extract_if(.., |_, inquiry| inquiry.expiry <= now);
        expired.count() > 0
    }

    pub(super) fn expiries(&self) -> impl Iterator<Item = Instant> {
        self.open.values().map(|inquiry| inquiry.expiry)
    }
}

impl VipController {
    /// Stores which of the ports in `DesiredVips::probes` a socket has.
    pub(crate) fn set_bound_ports(&mut self, bound: &BTreeMap<u64, Option<u16>>) {
        self.outdated.everything |= self.bound_ports != *bound;
        self.bound_ports.clone_from(bound);
    }

    /// Returns the ports at which the reconciler must look for sockets: those of inquiries, and
    /// those that this host has published.
    pub(super) fn probes(&self) -> BTreeMap<u64, Frontend> {
        let mut probes = self.fixed.probes();
        probes.extend(
            self.own_ports().map(|(number, ports)| {
                (number, ports.frontend(ExternalAddress::Host(IpVersion::V4)))
            }),
        );
        probes
    }

    /// Returns the published ports of this host, each with the number of its probe.
    fn own_ports(&self) -> impl Iterator<Item = (u64, &Ports)> {
        let own = self.config.published.iter().filter(|(ports, to)| {
            let host = ports.at.host(to.peer);
            host.is_some_and(|host| self.is_meant_by(&host))
        });
        own.map(|(ports, _)| {
            let [protocol, first, last] =
                [ports.protocol as u16, ports.first, ports.last].map(u64::from);
            (protocol << 32 | first << 16 | last, ports)
        })
    }

    /// Reports the programs that have bound a published port of this host.
    pub(super) fn shadowed_port_problems(&self) -> impl Iterator<Item = Problem> {
        self.own_ports().filter_map(|(number, ports)| {
            let port = (*self.bound_ports.get(&number)?)?;
            let text = format!(
                "a program uses port {port} (see `ss -lnp sport {port}`), but {ports} is \
                 published, so its clients reach a container instead"
            );
            let remedy = format!(
                "give the program another port or a loopback address, or run `weft publish \
                 --remove {ports}` on an admin"
            );
            Some(Problem::warning(Code::PortShadowed, ports, text, remedy))
        })
    }

    /// Whether an entry names this host in place of a VIP.
    pub(super) fn is_fixed_owner(&self) -> bool {
        self.config.hosts.iter().any(|host| self.is_meant_by(host))
    }

    /// Whether an entry means this host, alone or among others of its nickname.
    pub(super) fn is_meant_by(&self, host: &FixedHost) -> bool {
        host.means(self.settings.me, &self.settings.nickname)
    }

    /// Whether this host is the egress of any name.
    pub(super) fn is_egress_host(&self, network: &Network) -> bool {
        let mut hosts = self.config.host_egress.values();
        hosts.any(|host| self.fixed.owner(host, network) == Some(self.settings.me))
    }

    /// Returns the hosts through which local containers leave. This host may be among them.
    pub(super) fn egress_hosts<'a>(
        &self,
        containers: &'a Containers,
        network: &Network,
    ) -> Vec<EgressHost<'a>> {
        let mut taken = BTreeSet::from([self.settings.nickname.clone()]);
        let mut hosts = Vec::new();
        for (host, users) in self.config.host_egress_users(containers) {
            let mut name = host.nickname.clone();
            while !taken.insert(name.clone()) {
                name.push('/');
            }
            let owner = self.fixed.owner(host, network);
            hosts.push(EgressHost { name, owner, users });
        }
        hosts
    }

    /// Returns the local containers that leave through each host, by the nickname under which that
    /// host looks for them in our record.
    pub(super) fn users_by_nickname<'a>(
        &self,
        containers: &'a Containers,
    ) -> BTreeMap<&str, Vec<&'a Attachment>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for (host, users) in self.config.host_egress_users(containers) {
            let other = host.peer.filter(|peer| *peer != self.settings.me);
            let owner = other.and_then(|peer| self.fixed.get(peer));
            let nickname = owner.map_or(&host.nickname, |owner| &owner.nickname);
            all.entry(nickname.as_str()).or_default().extend(users);
        }
        all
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
        let open = open
            .filter(|(_, inquiry)| !inquiry.is_free)
            .map(|((ports, _), inquiry)| ((inquiry.number, ports.clone()), PortInquiry));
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

    /// Succeeds once the host of `ports` has found them free. `since` is the arrival time of the
    /// API call, which is retried until then.
    pub(super) fn check_host_ports(
        &mut self,
        ports: &Ports,
        host: &FixedHost,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        let reject = |reason| ApiError::failed(format!("{ports} cannot be published: {reason}"));
        let peer = Self::find_host(host, network).map_err(reject)?;
        let mesh = &network.mesh;
        let nickname = &mesh.record(peer).unwrap_or(mesh.own_record()).nickname;
        // A host answers the inquiries with its present nickname.
        let asked = Ports {
            at: Place::Host(nickname.clone()),
            ..*ports
        };

        let PortInquiries { open, count } = &mut self.port_inquiries;
        let inquiry = open.entry((asked, since)).or_insert_with(|| {
            self.outdated.everything = true;
            *count += 1;
            let run = mesh.own_record().incarnation.0 << 32;
            OpenInquiry {
                number: self.settings.me.as_u64() ^ run ^ *count,
                expiry: now,
                is_free: false,
            }
        });
        inquiry.expiry = now + INQUIRY_LIFETIME;
        if inquiry.is_free {
            return Ok(());
        }

        let owner = self.fixed.get(peer);
        match owner.and_then(|owner| owner.entry.answers.get(&inquiry.number)) {
            Some(reason) if reason.is_empty() => {
                inquiry.is_free = true;
                self.outdated.everything = true;
                Ok(())
            }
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
