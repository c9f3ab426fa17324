//! Draws containers, their networks and changes to them, over three hosts. After each change, every
//! interface sends every kind of datagram to all others, and what arrives must be what the model
//! says. So must the answers of DNS. The last host has no private network.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use socket2::SockRef;
use weft_api::Registration;
use weft_tests::traffic::bind_udp;
use weft_tests::{Container, Fabric, Host, deadline, dns, host, scenario};

use super::{SOON, register};
use crate::inbound::both;

const SHARED: &str = "weft";
const NETWORKS: [&str; 4] = [SHARED, "front", "back", "blog"];
const SERVICES: [&str; 3] = ["db", "web", "cache"];
const FLAGS: [&str; 2] = ["--ipv6-prefix", "fd00:32::/96"];
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 1, 1);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
const PORT: u16 = 9000;
const HOSTS: usize = 3;
const CONTAINERS: usize = 5;
const CHANGES: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Unicast4,
    Unicast6,
    Multicast4,
    Multicast6,
    Broadcast,
}

const KINDS: [Kind; 5] = [
    Kind::Unicast4,
    Kind::Unicast6,
    Kind::Multicast4,
    Kind::Multicast6,
    Kind::Broadcast,
];

/// A datagram that has arrived, as the kind, the sending interface and the receiving one.
type Arrival = (String, String, String);

struct Interface {
    namespace: Container,
    network: &'static str,
    index: u32,
    receiver: UdpSocket,
    /// They stay open, so that a change also meets flows that were allowed before.
    senders: [UdpSocket; 2],
}

/// A container, with its interfaces in Docker's order.
struct Member {
    id: String,
    host: usize,
    service: &'static str,
    interfaces: Vec<Interface>,
}

impl Member {
    fn is_on(&self, network: &str) -> bool {
        self.interfaces.iter().any(|one| one.network == network)
    }
}

impl Interface {
    fn new(namespace: Container, network: &'static str) -> Result<Self> {
        let (index, receiver, senders) = namespace.netns().run(|| {
            let receiver = bind_udp(Ipv6Addr::UNSPECIFIED, PORT)?;
            receiver.join_multicast_v4(&GROUP, &namespace.address())?;
            receiver.set_nonblocking(true)?;
            let four = bind_udp(namespace.address(), 0)?;
            four.set_broadcast(true)?;
            SockRef::from(&four).set_multicast_if_v4(&namespace.address())?;
            let six = bind_udp(Ipv6Addr::UNSPECIFIED, 0)?;
            Ok((
                nix::net::if_::if_nametoindex("eth0")?,
                receiver,
                [four, six],
            ))
        })?;
        Ok(Self {
            namespace,
            network,
            index,
            receiver,
            senders,
        })
    }

    fn send(&self, kind: Kind, to: &Self, round: usize) -> Result<()> {
        let [four, six] = both(to.namespace.address());
        let to = match kind {
            Kind::Unicast4 => SocketAddr::new(four, PORT),
            Kind::Unicast6 => SocketAddr::new(six, PORT),
            Kind::Multicast4 => (GROUP, PORT).into(),
            Kind::Multicast6 => SocketAddrV6::new(ALL_NODES, PORT, 0, self.index).into(),
            Kind::Broadcast => (Ipv4Addr::BROADCAST, PORT).into(),
        };
        let text = format!("{round} {kind:?} {}", self.namespace.name());
        self.senders[usize::from(to.is_ipv6())].send_to(text.as_bytes(), to)?;
        Ok(())
    }

    fn arrivals(&self, round: usize) -> Vec<Arrival> {
        let mut arrivals = Vec::new();
        let mut buffer = [0; 64];
        while let Ok(length) = self.receiver.recv(&mut buffer) {
            let text = String::from_utf8_lossy(&buffer[..length]);
            if let [sent_in, kind, from] = Vec::from_iter(text.split(' '))[..]
                && sent_in == round.to_string()
            {
                arrivals.push((kind.into(), from.into(), self.namespace.name().into()));
            }
        }
        arrivals
    }
}

struct Lab<'a> {
    fabric: &'a Fabric,
    hosts: Vec<Host>,
    members: Vec<Member>,
    rng: StdRng,
    /// Counts the containers, the interfaces and the rounds.
    serial: usize,
}

impl Lab<'_> {
    fn next(&mut self) -> usize {
        self.serial += 1;
        self.serial
    }

    fn start(&mut self, host: usize) -> Result<()> {
        let member = Member {
            id: format!("c{}", self.next()),
            host,
            service: SERVICES.choose(&mut self.rng).context("no service")?,
            interfaces: Vec::new(),
        };
        self.members.push(member);
        for _ in 0..self.rng.random_range(1..=2) {
            self.connect(self.members.len() - 1)?;
        }
        Ok(())
    }

    fn connect(&mut self, at: usize) -> Result<()> {
        let serial = self.next();
        let member = &mut self.members[at];
        let mut free = Vec::from(NETWORKS);
        free.retain(|one| !member.is_on(one) && (member.host < HOSTS - 1 || *one == SHARED));
        let Some(&network) = free.choose(&mut self.rng) else {
            return Ok(());
        };
        let name = format!("{}-{network}-{serial}", member.id);
        let mut namespace = self.fabric.container(&name)?;
        let arguments = ["--id", &name, "--name", member.service];
        self.hosts[member.host].attach_with(&mut namespace, &arguments)?;
        member.interfaces.push(Interface::new(namespace, network)?);
        self.register(at)
    }

    fn disconnect(&mut self, at: usize) -> Result<()> {
        let member = &mut self.members[at];
        let which = self.rng.random_range(0..member.interfaces.len());
        let Interface { namespace, .. } = member.interfaces.remove(which);
        let detach = ["detach", "--id", namespace.name(), namespace.netns().name()];
        self.hosts[member.host].expect(&detach)?;
        self.register(at)?;
        self.members.retain(|one| !one.interfaces.is_empty());
        Ok(())
    }

    fn register(&self, at: usize) -> Result<()> {
        let member = &self.members[at];
        let has_several = member.interfaces.len() > 1;
        let networks = member.interfaces.iter().filter(|_| has_several);
        let networks = Vec::from_iter(networks.map(|one| one.network.to_owned()));
        for interface in &member.interfaces {
            let is_private = interface.network != SHARED;
            let registration = Registration {
                network: Some(interface.network.to_owned()),
                is_private,
                networks: networks.clone(),
                also_shared: is_private && member.is_on(SHARED),
                container: has_several.then(|| member.id.clone()),
                ..Registration::default()
            };
            register(&self.hosts[member.host], &interface.namespace, registration)?;
        }
        Ok(())
    }

    fn change(&mut self) -> Result<()> {
        let host = self.rng.random_range(0..HOSTS);
        let member = self.rng.random_range(0..self.members.len());
        match self.rng.random_range(0..6) {
            0 | 1 if self.members.len() > 2 => self.disconnect(member),
            2 | 3 => self.connect(member),
            4 => {
                self.hosts[host].terminate()?;
                self.hosts[host].launch(&FLAGS)?;
                self.hosts[host].wait_ready().map(drop)
            }
            _ => self.start(host),
        }
    }

    fn interfaces(&self) -> impl Iterator<Item = (&Member, &Interface)> {
        let members = self.members.iter();
        members.flat_map(|member| member.interfaces.iter().map(move |one| (member, one)))
    }

    /// The model: a datagram to an address arrives if the sender's container is on the network of
    /// that address. One to a group stays on the network on which it is sent.
    fn expected(&self) -> BTreeSet<Arrival> {
        let mut arrivals = BTreeSet::new();
        for (sender, from) in self.interfaces() {
            for (_, to) in self.interfaces() {
                let arrives = |kind: &Kind| match kind {
                    Kind::Unicast4 | Kind::Unicast6 => sender.is_on(to.network),
                    Kind::Multicast4 | Kind::Multicast6 | Kind::Broadcast => {
                        from.network == to.network
                    }
                };
                let [from, to] = [from, to].map(|one| one.namespace.name().to_owned());
                let kinds = KINDS.into_iter().filter(arrives);
                arrivals.extend(kinds.map(|kind| (format!("{kind:?}"), from.clone(), to.clone())));
            }
        }
        arrivals
    }

    fn check_datagrams(&mut self) -> Result<()> {
        let round = self.next();
        for (_, from) in self.interfaces() {
            for (_, to) in self.interfaces() {
                from.send(Kind::Unicast4, to, round)?;
                from.send(Kind::Unicast6, to, round)?;
            }
            for kind in [Kind::Multicast4, Kind::Multicast6, Kind::Broadcast] {
                from.send(kind, from, round)?;
            }
        }
        deadline::pause(Duration::from_millis(200));
        let arrived = self.interfaces().flat_map(|(_, one)| one.arrivals(round));
        let arrived: BTreeSet<Arrival> = arrived.collect();
        let expected = self.expected();
        let (missing, leaked) = (&expected - &arrived, &arrived - &expected);
        ensure!(
            arrived == expected,
            "missing: {missing:?}\nleaked: {leaked:?}"
        );
        Ok(())
    }

    /// The model: a name leads to its holders on the first of the client's networks that has any.
    fn check_names(&self) -> Result<()> {
        for (client, from) in self.interfaces() {
            for service in SERVICES {
                let holders = client.interfaces.iter().map(|own| {
                    let all = self.interfaces();
                    let on =
                        all.filter(|(one, to)| one.service == service && to.network == own.network);
                    BTreeSet::from_iter(on.map(|(_, to)| to.namespace.address()))
                });
                let expected = holders.into_iter().find(|all| !all.is_empty());
                let name = format!("{service}.weft.internal");
                let found = BTreeSet::from_iter(dns::addresses(from.namespace.netns(), &name)?);
                let from = from.namespace.name();
                ensure!(
                    found == expected.unwrap_or_default(),
                    "{from} gets {found:?} for {name}"
                );
            }
        }
        Ok(())
    }

    fn check(&mut self) -> Result<()> {
        deadline::until("the model holds", SOON, || {
            self.check_datagrams()?;
            self.check_names().map(Some)
        })
        .map(drop)
    }
}

fn run(fabric: &Fabric, seed: u64) -> Result<()> {
    let mut hosts = fabric.hosts(HOSTS)?;
    host::mesh(&mut hosts, &FLAGS)?;
    let mut lab = Lab {
        fabric,
        hosts,
        members: Vec::new(),
        rng: StdRng::seed_from_u64(seed),
        serial: 0,
    };
    for number in 0..CONTAINERS {
        lab.start(number % HOSTS)?;
    }
    lab.check()?;
    for change in 1..=CHANGES {
        lab.change()?;
        lab.check()
            .with_context(|| format!("after change {change}"))?;
    }
    Ok(())
}

#[test]
fn only_containers_that_share_a_network_reach_and_resolve_each_other() -> Result<()> {
    for seed in weft_tests::seeds(1..3) {
        scenario(|fabric| run(fabric, seed)).with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}
