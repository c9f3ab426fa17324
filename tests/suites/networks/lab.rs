//! Takes the steps of a scenario on real hosts, with the commands of a user.

mod manifest;
mod node;
mod ruleset;
pub(crate) mod station;
pub(crate) mod underlay;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weft_tests::{Fabric, Founding, Netns, deadline};

use crate::flows::{Address, Local, PORTS, Party, VIP_PORT};
use crate::network::Network;
use crate::scenario::{
    Block, Container, Disruption, Host, Id, Lan, Policy, Settings, Step, Version, Vip,
};
use manifest::{qualified, word};
use node::Node;
use station::Station;
use underlay::{LANS, MACHINE, Underlay};

/// Sends traffic in the middle of a disruption.
type Meanwhile<'a> = &'a mut dyn FnMut(&Lab<'_>) -> Result<()>;

pub(crate) struct Lab<'a> {
    pub(crate) network: Network,
    pub(crate) stations: BTreeMap<Party, Station>,
    pub(crate) nodes: BTreeMap<Id, Node<'a>>,
    /// The link behind each interface of the fabric, by ifindex.
    pub(crate) links: BTreeMap<usize, Lan>,
    underlay: Underlay<'a>,
}

impl<'a> Lab<'a> {
    pub(crate) fn new(fabric: &'a Fabric, settings: Settings) -> Result<Self> {
        let underlay = Underlay { fabric, settings };
        let stranger = Station::open(&underlay.add_lan(Lan::Internet, None)?)?;
        Ok(Self {
            network: Network::new(settings),
            stations: [(Party::Machine(Lan::Internet), stranger)].into(),
            nodes: BTreeMap::new(),
            links: BTreeMap::new(),
            underlay,
        })
    }

    pub(crate) fn take(&mut self, step: &Step, meanwhile: Meanwhile<'_>) -> Result<()> {
        ensure!(
            self.network.admits(step),
            "the network lacks what this step needs"
        );
        let before = self.network.clone();
        self.network.apply(step);
        match *step {
            Step::Check => self.settle(),
            Step::Join(host) => self.join(host),
            Step::Attach(container) => self.attach(container),
            Step::Detach(id) => self.detach(before.container(id)),
            Step::Stop(id) => {
                let station = self.stations.remove(&Party::Container(id));
                let netns = station.context("not attached")?.netns;
                netns.ip("link del eth0").map(drop)
            }
            Step::HalfClose => Ok(()),
            Step::Apply(ref policy) => self.apply(policy),
            Step::ApplyWithout(id, ref policy) => {
                self.node(id).host.kill()?;
                self.apply(policy)?;
                self.launch(id)?;
                meanwhile(self)?;
                self.node(id).host.wait_ready().map(drop)
            }
            Step::Remove(id) => {
                let policy = before
                    .policies
                    .iter()
                    .find(|policy| policy.id == id)
                    .context("no such policy")?;
                self.administer(&format!("policy remove {}/p{id}", word(policy.namespace)))
            }
            Step::Publish(vip) => {
                let local = if vip.local { "--local" } else { "" };
                self.publish(
                    vip,
                    &format!("{}:{} {local}", qualified(vip.service), PORTS[0]),
                )
            }
            Step::Unpublish(id) => self.publish(before.vip(id), "--remove"),
            Step::Egress(egress) => {
                let address = underlay::address(Lan::Front(egress.site), egress.id, egress.version);
                self.administer(&format!("egress {} {address}", qualified(egress.service)))
            }
            Step::Announce(announcement) => {
                self.node(announcement.host).host.terminate()?;
                self.launch(announcement.host)?;
                self.node(announcement.host).host.wait_ready()?;
                self.approve(announcement.host)?;
                self.route_machines()
            }
            Step::Save(id) => self.nodes[&id].ruleset.save(),
            Step::Disrupt(id, disruption) => self.disrupt(id, disruption, meanwhile),
        }
    }

    /// Returns the real address, as the kernels had it at the last check.
    pub(crate) fn resolve(&self, address: Address, version: Version) -> Result<IpAddr> {
        let interfaces = |party| &self.stations[&party].interfaces;
        let on_overlay = |party| {
            interfaces(party)
                .values()
                .find_map(|interface| interface.on_overlay(version))
        };
        let found = match address {
            Address::Container(id) => on_overlay(Party::Container(id)),
            Address::Bridge(id) => on_overlay(Party::Host(id)),
            Address::Nic(id, lan) | Address::Vip(id, lan) => {
                Some(underlay::address(lan, id, version))
            }
            Address::Machine(lan) => Some(underlay::address(lan, MACHINE, version)),
            Address::Local(_, Local::Loopback) => Some(Ipv4Addr::LOCALHOST.into()),
            Address::Local(_, Local::NameServer) => Some(Ipv4Addr::new(169, 254, 32, 53).into()),
            Address::Local(id, Local::DockerGateway) => interfaces(Party::Host(id))
                .get("docker_gwbridge")
                .and_then(|bridge| bridge.addresses.first().copied()),
            Address::Broadcast if version == Version::V4 => Some(Ipv4Addr::BROADCAST.into()),
            Address::Broadcast => Some(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1).into()),
        };
        found.with_context(|| format!("{address:?} has no {version:?} address"))
    }

    /// Saves what explains a failure that does not repeat.
    pub(crate) fn dump(&self, directory: &Path) -> Result<()> {
        std::fs::create_dir_all(directory)?;
        for (id, node) in &self.nodes {
            let file = directory.join(format!("host{id}"));
            std::fs::write(&file, node.host.log()?)?;
            let listings =
                "ip -br address; ip rule; ip route show table all; nft list ruleset; conntrack -L";
            node.shell(&format!("({listings}) >> '{}'", file.display()))?;
        }
        Ok(())
    }

    /// Waits until every router knows of the last step, and reads the addresses.
    fn settle(&mut self) -> Result<()> {
        self.nodes
            .values()
            .try_for_each(|node| node.wait_informed(&self.network))?;
        // The status lists a route before the reconciler has written its rules.
        if !self.network.announcements.is_empty() {
            self.nodes.values().try_for_each(Node::wait_reconciled)?;
        }
        for station in self.stations.values_mut() {
            station.interfaces = station::interfaces(&station.netns)?;
        }
        Ok(())
    }

    fn join(&mut self, host: Host) -> Result<()> {
        for lan in host.lans() {
            if self.network.next_hop(lan) == Some(host) {
                self.listen(
                    Party::Machine(lan),
                    &self.underlay.add_lan(lan, Some(host.id))?,
                )?;
            }
        }
        self.boot(host.id)?;
        self.launch(host.id)?;
        if self.nodes.len() == 1 && !self.network.settings.secret {
            Founding::OneHost.found_on(&self.nodes[&host.id].host)?;
        }
        self.nodes[&host.id].shell(&node::no_forwarding("delete"))?;
        self.set_up(host.id)
    }

    fn boot(&mut self, id: Id) -> Result<()> {
        self.nodes.insert(
            id,
            Node::boot(self.underlay, self.network.host(id), &self.network)?,
        );
        for (name, interface) in station::interfaces(self.underlay.fabric.netns())? {
            // A switch itself gets only what is for the internet's router.
            let lan = match name.split_once('-') {
                Some((_, number)) => LANS[number.parse::<usize>()?],
                None => Lan::Internet,
            };
            self.links
                .extend(interface.link.map(|link| (link.ifindex(), lan)));
        }
        self.nodes[&id].ruleset.boot()
    }

    fn launch(&mut self, id: Id) -> Result<()> {
        let network = self.network.clone();
        let is_new = network.settings.secret && !self.nodes[&id].host.is_set_up();
        let admin = network.admins().find(|admin| is_new && *admin != id);
        let command = if network.is_admin(id) {
            "token --admin"
        } else {
            "token"
        };
        let token = admin
            .map(|admin| self.nodes[&admin].weft(command))
            .transpose()?;
        self.node(id).launch(&network, token.as_deref())
    }

    /// Approves the subnets that a member announces.
    fn approve(&self, id: Id) -> Result<()> {
        let Some(announcement) = self
            .network
            .announcement(id)
            .filter(|_| !self.network.is_admin(id))
        else {
            return Ok(());
        };
        let peer = self.nodes[&id].host.peer_name()?;
        for version in self.network.settings.versions() {
            let subnet = underlay::subnet(Block::Lan(self.network.lan_of(announcement)), *version);
            self.administer(&format!("route {subnet} {peer}"))?;
        }
        Ok(())
    }

    /// Gives the machines the routes of the guide, once both front LANs are announced.
    fn route_machines(&self) -> Result<()> {
        if !self.network.has_guide_layout() {
            return Ok(());
        }
        for announcement in self
            .network
            .announcements
            .iter()
            .filter(|announcement| announcement.front)
        {
            let machine = &self.stations[&Party::Machine(self.network.lan_of(*announcement))];
            self.underlay
                .route_through(self.network.host(announcement.host), &machine.netns)?;
        }
        Ok(())
    }

    fn set_up(&mut self, id: Id) -> Result<()> {
        self.node(id).set_up()?;
        self.listen(Party::Host(id), &self.nodes[&id].host.netns().clone())
    }

    fn attach(&mut self, container: Container) -> Result<()> {
        self.listen(
            Party::Container(container.id),
            &self.nodes[&container.host].attach(container)?,
        )
    }

    fn detach(&mut self, container: Container) -> Result<()> {
        let station = self
            .stations
            .remove(&Party::Container(container.id))
            .context("not attached")?;
        self.nodes[&container.host].detach(container, &station.netns)
    }

    fn apply(&self, policy: &Policy) -> Result<()> {
        let file = self.underlay.fabric.home().join("policy.json");
        std::fs::write(&file, manifest::policy(policy).to_string())?;
        self.administer(&format!("policy apply {}", file.display()))
    }

    fn publish(&self, vip: Vip, arguments: &str) -> Result<()> {
        let address = SocketAddr::new(underlay::address(vip.lan, vip.id, vip.version), VIP_PORT);
        ["", "/udp"].iter().try_for_each(|protocol| {
            self.administer(&format!("publish {address}{protocol} {arguments}"))
        })
    }

    fn disrupt(&mut self, id: Id, disruption: Disruption, meanwhile: Meanwhile<'_>) -> Result<()> {
        self.settle()?;
        if matches!(disruption, Disruption::Flush | Disruption::Flushes) {
            self.nodes[&id].wait_for_new_pods()?;
        }
        match disruption {
            Disruption::Conntrack => {
                self.nodes[&id].shell("conntrack -F")?;
                meanwhile(self)?;
            }
            Disruption::Restart | Disruption::Flush | Disruption::Wreck => {
                self.node(id).host.kill()?;
                if disruption == Disruption::Wreck {
                    self.nodes[&id].shell("nft flush ruleset; conntrack -F; ip link del weft")?;
                } else if disruption == Disruption::Flush {
                    self.nodes[&id].shell("nft flush ruleset")?;
                }
                meanwhile(self)?;
                self.launch(id)?;
                meanwhile(self)?;
                self.node(id).host.wait_ready()?;
            }
            Disruption::Flushes => {
                let flushes = self.nodes[&id].ruleset.keep_flushing();
                meanwhile(self)?;
                meanwhile(self)?;
                flushes.finish()?;
            }
            Disruption::Reload => {
                self.nodes[&id].ruleset.wait_released()?;
                // This stretches the moment before the router repairs its tables.
                self.node(id).host.freeze()?;
                self.nodes[&id].ruleset.reload()?;
                meanwhile(self)?;
                self.node(id).host.thaw()?;
            }
            Disruption::Reboot | Disruption::Reinstall => self.reboot(id, disruption, meanwhile)?,
        }
        self.nodes[&id].wait_reconciled()
    }

    fn reboot(&mut self, id: Id, disruption: Disruption, meanwhile: Meanwhile<'_>) -> Result<()> {
        let former = self.node(id).host.peer_name()?;
        self.underlay.unplug(self.network.host(id))?;
        self.node(id).host.kill()?;
        meanwhile(self)?;
        if disruption == Disruption::Reinstall {
            std::fs::remove_dir_all(self.node(id).host.state_dir())?;
            if self.network.settings.secret {
                std::fs::remove_dir_all(self.node(id).host.config_dir())?;
            }
            self.nodes[&id].ruleset.erase()?;
        }
        self.boot(id)?;
        if disruption == Disruption::Reboot {
            meanwhile(self)?;
        }
        self.launch(id)?;
        self.node(id).host.wait_ready()?;
        if disruption == Disruption::Reinstall {
            self.nodes[&id].shell(&node::no_forwarding("delete"))?;
        }
        meanwhile(self)?;
        if disruption == Disruption::Reinstall {
            self.administer(&format!("peer remove --force {former}"))?;
            self.approve(id)?;
        }
        self.set_up(id)?;
        for container in Vec::from_iter(self.network.containers_on(id)) {
            self.detach(container)?;
            self.attach(container)?;
        }
        Ok(())
    }

    fn listen(&mut self, party: Party, netns: &Netns) -> Result<()> {
        self.stations.insert(party, Station::open(netns)?);
        Ok(())
    }

    /// Repeats a refused command. On a busy machine, the hosts of another site may answer too late
    /// for a new VIP.
    pub(crate) fn administer(&self, command: &str) -> Result<()> {
        let admin = self.nodes.values().next().context("no host")?;
        deadline::until(command, node::LIMIT, || admin.weft(command).map(Some)).map(drop)
    }

    fn node(&mut self, id: Id) -> &mut Node<'a> {
        self.nodes
            .get_mut(&id)
            .expect("only admitted steps are taken")
    }
}
