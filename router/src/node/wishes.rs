//! What the control half wishes of the kernel, and how much of it has come true.
//!
//! ```text
//!  containers, policies, peers ──► Wishes ──► Wish 7 ──► DesiredKernel: the sum of all wishes
//!                                    ▲                   Changed: the parts of it that the kernel may not have yet
//!                                    │                      │ kernel task
//!                                    └────────────────── Outcome: 7 is applied, with these problems
//! ```
//!
//! Wishes are numbered. A call that must not be answered before the kernel has changed remembers the number of its wish.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weft_api::{ApiError, DoctorLine, Response};
use weft_fastpath::lan::Cards;
use weft_fastpath::{
    Card, Desired, Direct, Filter, Forwarding, HostRules, Isolation, MacAddr, Needs, News, OtherInterfaces,
    OwnTable, Part, PortId, Problem, Problems, Remote, RemoteId, Shares, StandingLink, Vxlan, tables,
};
use weft_gossip::PeerName;

use super::CallId;
use super::output::Reply;
use crate::config::Ports;

/// What the kernel must look like from now on, as far as it differs from the wish before.
#[derive(Clone, Debug, Default)]
pub struct Wish {
    /// Counts the wishes of this run, from 1.
    pub number: u64,
    /// The links and the firewall of this host; `None` if they are as before.
    pub host: Option<Box<DesiredHost>>,
    /// The peers that have changed; `None` for one that is gone.
    pub remotes: BTreeMap<PeerName, Option<Remote>>,
    /// Container links that must be removed. No other link ever is, because the state may have been lost while its container runs.
    pub gone: BTreeSet<PortId>,
}

/// What the kernel task has achieved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The number of the newest wish that was applied.
    pub applied: u64,
    /// Everything that is not as Weft needs it.
    pub problems: Problems,
    /// Whether the VXLAN device is set up.
    pub has_vxlan: bool,
    /// The network card for packets without a tunnel, if one is in use.
    pub card: Option<Card>,
    /// The interfaces that containers have besides ours.
    pub others: OtherInterfaces,
    /// The network cards of the host, while they matter.
    pub cards: Option<Cards>,
    /// All container links that exist; `None` if they were not read this time.
    pub links: Option<Vec<StandingLink>>,
}

impl Outcome {
    /// Returns the lines for `weft doctor` and `weft status`. The bridge, policies and `--direct` have theirs elsewhere.
    pub(crate) fn lines(&self) -> Vec<DoctorLine> {
        let mut lines = Vec::new();
        if self.has_vxlan {
            lines.push(DoctorLine::fine("fastpath", "VXLAN and its source filter are set up"));
        }
        for (part, Problem { what, advice, is_serious }) in self.problems.iter() {
            if matches!(part, Part::Bridge | Part::Policies | Part::Direct) {
                continue;
            }
            lines.push(if *is_serious {
                DoctorLine::error(part.name(), what, advice)
            } else {
                DoctorLine::warning(part.name(), what, advice)
            });
        }
        lines
    }

    /// Returns whether VXLAN works, or why not; `None` if it is not wanted or could not be tried.
    pub(super) fn fastpath(&self) -> Option<Result<(), String>> {
        self.problems.check(Part::Fastpath).map(|()| self.has_vxlan.then_some(())).transpose()
    }

    /// Returns the card for packets without a tunnel, or why there is none; `None` if it is not wanted or could not be tried.
    pub(super) fn direct(&self) -> Option<Result<Card, String>> {
        self.problems.check(Part::Direct).map(|()| self.card.clone()).transpose()
    }
}

/// The answer to a call that waits for the kernel.
#[derive(Debug)]
pub(super) enum Pending {
    /// It is this, whatever the kernel says.
    Answer(Result<Response, ApiError>),
    /// It has these lines if the network policies are in force, and is an error otherwise.
    Policies(Vec<String>),
}

impl Pending {
    /// Returns the answer after this outcome. A call that has brought policies also hears the `caveats` about them.
    fn answer(self, outcome: &Outcome, caveats: impl Fn() -> Vec<String>) -> Result<Response, ApiError> {
        match (self, outcome.problems.check(Part::Policies)) {
            (Self::Answer(answer), _) => answer,
            (Self::Policies(lines), Ok(())) => Ok(Response::Done([lines, caveats()].concat())),
            (_, Err(why)) => Err(ApiError::failed(format!("the policies are kept, but not in force: {why}"))),
        }
    }
}

/// The next wish, the calls that wait for one, and the last outcome.
#[derive(Debug, Default)]
pub(super) struct Wishes {
    /// The number of the last wish that was sent.
    sent: u64,
    /// Whether links or firewall may have changed since then.
    host_changed: bool,
    next: Wish,
    waiting: Vec<(u64, CallId, Pending)>,
    outcome: Option<Outcome>,
}

impl Wishes {
    /// Notes that links or firewall may have changed.
    pub(super) fn change_host(&mut self) {
        self.host_changed = true;
    }

    /// Notes that a peer has changed or is gone.
    pub(super) fn change_remote(&mut self, peer: PeerName, remote: Option<Remote>) {
        self.next.remotes.insert(peer, remote);
    }

    /// Notes that a container link must be removed.
    pub(super) fn remove_link(&mut self, port: PortId) {
        self.next.gone.insert(port);
        self.change_host();
    }

    /// Causes a wish with the links and rules of this host, and keeps a call until the kernel task has applied it.
    pub(super) fn answer_when_applied(&mut self, call: CallId, answer: Pending) {
        self.waiting.push((self.sent + 1, call, answer));
        self.change_host();
    }

    /// Has the calls that brought policies wait for one more wish.
    pub(super) fn postpone_policies(&mut self) {
        for (wish, _, pending) in &mut self.waiting {
            if matches!(pending, Pending::Policies(_)) {
                *wish = self.sent + 1;
            }
        }
        self.change_host();
    }

    /// Whether the next wish needs the links and the firewall.
    pub(super) fn needs_host(&self) -> bool {
        self.host_changed
    }

    /// Returns the next wish, with the peers that have changed; `None` if nothing has.
    pub(super) fn finish_next(&mut self, host: Option<DesiredHost>) -> Option<Wish> {
        if host.is_none() && self.next.remotes.is_empty() {
            return None;
        }
        self.sent += 1;
        self.host_changed = false;
        Some(Wish { number: self.sent, host: host.map(Box::new), ..std::mem::take(&mut self.next) })
    }

    /// Takes over an outcome. Returns the answers to the calls that have waited for it.
    pub(super) fn applied(&mut self, outcome: Outcome, caveats: impl Fn() -> Vec<String>) -> Vec<Reply> {
        self.log_new_problems(&outcome);
        let due = self.waiting.extract_if(.., |(wish, ..)| *wish <= outcome.applied);
        let answers = due.map(|(_, call, pending)| (call, pending.answer(&outcome, &caveats))).collect();
        self.outcome = Some(outcome);
        answers
    }

    fn log_new_problems(&self, outcome: &Outcome) {
        for (part, problem) in outcome.problems.iter().filter(|(_, problem)| !self.knows(problem)) {
            tracing::warn!(part = part.name(), advice = problem.advice, "{}", problem.what);
        }
    }

    /// Whether the last outcome had this problem.
    pub(super) fn knows(&self, problem: &Problem) -> bool {
        self.outcome.iter().flat_map(|outcome| outcome.problems.iter()).any(|(_, known)| known == problem)
    }

    /// Returns the last outcome; `None` before the first.
    pub(super) fn outcome(&self) -> Option<&Outcome> {
        self.outcome.as_ref()
    }

    /// Returns whether a part works, or why not; `None` before the first outcome.
    pub(super) fn check(&self, part: Part) -> Option<Result<(), String>> {
        Some(self.outcome.as_ref()?.problems.check(part))
    }
}

/// The VXLAN settings, which do not change while the router runs.
#[derive(Clone, Copy, Debug)]
pub struct Tunnel {
    /// The name of this router.
    pub me: PeerName,
    /// The ports of the mesh. Containers may not reach them.
    pub ports: Ports,
    /// The address to send from and to listen on; `None` for all addresses.
    pub listen: Option<IpAddr>,
    /// The VXLAN network identifier, the same on every host; `None` with `--no-fastpath`.
    pub vni: Option<u32>,
}

/// The desired links and firewall of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredHost {
    /// Bridge, sleeve port, container ports and addresses.
    pub links: Desired,
    /// What containers need in the host's firewall, and what they may not send.
    pub rules: HostRules,
    /// Which connections network policies allow them.
    pub isolation: Arc<Isolation>,
}

impl DesiredHost {
    /// Whether the bridge, its addresses or its settings differ. A container link that comes or goes needs no comparison of all others.
    fn needs_other_bridge(&self, other: &Self) -> bool {
        let bridge = |links: &Desired| Desired { ports: BTreeMap::new(), ..links.clone() };
        bridge(&self.links) != bridge(&other.links)
            || self.isolation.is_empty() != other.isolation.is_empty()
            || self.rules.lan.leads_to_containers() != other.rules.lan.leads_to_containers()
            || self.rules.nat.uses_loopback() != other.rules.nat.uses_loopback()
    }
}

/// The desired state of the kernel.
#[derive(Clone, Debug)]
pub struct DesiredKernel {
    /// The VXLAN settings.
    pub tunnel: Tunnel,
    /// The links and the firewall.
    pub local: DesiredHost,
    /// The peers that have forwarding entries.
    pub remotes: BTreeMap<PeerName, Remote>,
    /// The forwarding entries that an earlier run has left for peers that are not known yet.
    pub inherited: Forwarding,
    /// The way without a tunnel, with the neighbours from whom an earlier run has accepted packets; `None` without `--direct`.
    pub direct: Option<Direct>,
}

/// The parts of the kernel that may differ from the desired state, because of a wish or because others have changed them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Container links that must be removed.
    pub gone: BTreeSet<PortId>,
    /// Container links that must be taken down.
    pub down: BTreeSet<PortId>,
    /// Our nftables tables.
    pub tables: bool,
    /// The rules of other programs.
    pub other_firewalls: bool,
    /// Any interface, address or forwarding entry.
    pub links: bool,
    /// Floating addresses, the routes to their holders, and attached cards.
    pub lan: bool,
    /// The routes that affect containers.
    pub routes: bool,
    /// Settings, and the room in the kernel's tables.
    pub settings: bool,
    /// The forwarding entries of single peers: as they were, and as they must be.
    pub peers: BTreeMap<RemoteId, (Option<Remote>, Option<Remote>)>,
}

impl Changed {
    /// Marks everything, for the first comparison and the regular ones.
    #[must_use]
    pub fn everything() -> Self {
        Self {
            tables: true,
            other_firewalls: true,
            links: true,
            routes: true,
            settings: true,
            ..Self::default()
        }
    }

    /// Whether the rules for packets without a tunnel may differ.
    #[must_use]
    pub fn direct(&self) -> bool {
        let mut peers = self.peers.values().flat_map(|(before, after)| [before, after]).flatten();
        self.links || self.other_firewalls || peers.any(|remote| remote.direct.is_some())
    }
}

impl DesiredKernel {
    /// Adds a wish to those before, and notes in `changed` which parts of the kernel it concerns.
    pub fn add(&mut self, wish: Wish, changed: &mut Changed) {
        changed.gone.extend(wish.gone);
        if let Some(host) = wish.host {
            self.replace_host(*host, changed);
        }
        for (peer, remote) in wish.remotes {
            self.replace_remote(peer, remote, changed);
        }
    }

    fn replace_host(&mut self, host: DesiredHost, changed: &mut Changed) {
        let (before, after) = (std::mem::replace(&mut self.local, host), &self.local);
        changed.tables |= before.rules != after.rules || before.isolation != after.isolation;
        changed.lan |= before.rules.lan != after.rules.lan;
        changed.links |= before.needs_other_bridge(after);
        changed.settings |= Needs::of(&before.links, &before.rules) != self.needs();
        let down = after.links.ports.iter().filter(|(_, port)| !port.up);
        changed.down.extend(down.map(|(id, _)| id.clone()));
    }

    fn replace_remote(&mut self, peer: PeerName, after: Option<Remote>, changed: &mut Changed) {
        let id = RemoteId(peer.as_u64());
        let before = self.remotes.remove(&peer);
        if let Some(remote) = &after {
            self.inherited.forget(id, remote);
            self.remotes.insert(peer, remote.clone());
        }
        if before == after {
            return;
        }
        // The source filter in our tables lets in VXLAN from the addresses of these peers.
        let source = |remote: &Remote| (remote.probed, remote.address);
        changed.tables |= before.as_ref().map(source) != after.as_ref().map(source);
        let (_, newest) = changed.peers.entry(id).or_insert((before, None));
        *newest = after;
    }

    /// Adds to `changed` what may no longer be as desired after this news of the kernel.
    pub fn note(&self, news: News, changed: &mut Changed) {
        match news {
            News::Links => changed.links = true,
            News::Firewall => (changed.tables, changed.other_firewalls) = (true, true),
            News::Route(destination) => changed.routes |= self.needs().is_affected_by(destination),
            News::RoutingRule => (changed.routes, changed.lan) = (true, true),
            // We remove entries ourselves whenever a container of another host ends.
            News::EntryRemoved(mac) => changed.links = changed.links || self.needs_entry(mac),
            News::NeighbourRemoved(address) => changed.links = changed.links || self.is_remote(address),
            News::Lost => *changed = Changed::everything(),
        }
    }

    /// Whether the kernel needs a forwarding entry for a MAC address. The entries for broadcasts have the address zero.
    fn needs_entry(&self, mac: MacAddr) -> bool {
        let has_it = |(peer, remote): (&PeerName, &Remote)| {
            MacAddr::vxlan_of(peer.as_u64()) == mac || remote.endpoints.contains_key(&mac)
        };
        mac == MacAddr::ZERO || self.remotes.iter().any(has_it)
    }

    fn is_remote(&self, address: IpAddr) -> bool {
        self.remotes
            .values()
            .flat_map(|remote| remote.endpoints.values())
            .any(|addresses| addresses.contains(&address))
    }

    /// Returns what all this relies on in the host.
    #[must_use]
    pub fn needs(&self) -> Needs {
        Needs::of(&self.local.links, &self.local.rules)
    }

    /// Gives up what an earlier run has left for peers that are still unknown.
    pub fn forget_inherited(&mut self) {
        self.inherited = Forwarding::default();
        if let Some(direct) = &mut self.direct {
            direct.neighbours.clear();
        }
    }

    /// Returns the desired links and forwarding entries. Without a source filter (`guarded` is false) there is no
    /// VXLAN device, because an open VXLAN port would accept frames from anybody.
    #[must_use]
    pub fn links(&self, guarded: bool) -> Desired {
        let vxlan = self.tunnel.vni.filter(|_| guarded).map(|vni| Vxlan {
            local: self.tunnel.listen,
            ..Vxlan::new(self.tunnel.ports.vxlan, vni, MacAddr::vxlan_of(self.tunnel.me.as_u64()))
        });
        let remotes = self.remotes.iter().map(|(peer, remote)| (RemoteId(peer.as_u64()), remote.clone()));
        let inherited = self.inherited.clone();
        // Policies see the packets between containers only if the bridge passes them to the firewall.
        let netfilter = !self.local.isolation.is_empty();
        // Loopback addresses are routed only with the source filter, which keeps containers away from them.
        let routes_loopback = guarded && self.local.rules.nat.uses_loopback();
        Desired {
            vxlan,
            routes_loopback,
            remotes: remotes.collect(),
            inherited,
            netfilter,
            ..self.local.links.clone()
        }
    }

    /// Returns the rules for packets without a tunnel.
    #[must_use]
    pub fn direct(&self) -> Option<Direct> {
        let mut direct = self.direct.clone()?;
        for (peer, remote) in &self.remotes {
            direct.add(RemoteId(peer.as_u64()), remote);
        }
        Some(direct)
    }

    /// Returns our nftables tables, given the source [`Self::filter`].
    #[must_use]
    pub fn tables<'a>(&'a self, filter: &'a Filter, shares: Option<Shares>) -> Vec<OwnTable<'a>> {
        tables(&self.local.links.bridge, Some(filter), &self.local.rules, &self.local.isolation, shares)
    }

    /// Returns the source filter, which accepts VXLAN only from peers that may send unencrypted frames.
    #[must_use]
    pub fn filter(&self) -> Filter {
        let Tunnel { ports, listen, vni, .. } = self.tunnel;
        let mut filter = Filter::new(ports.vxlan);
        filter.mesh_tcp.insert(ports.mesh);
        filter.mesh_udp.extend([ports.mesh, ports.vxlan]);
        filter.sources = weft_fastpath::sources(self.remotes.values(), &self.inherited);
        filter.destination = listen;
        filter.vxlan_port = filter.vxlan_port.filter(|_| vni.is_some());
        filter
    }
}
