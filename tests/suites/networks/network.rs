//! What the steps of a scenario have built so far.

use std::collections::BTreeSet;

use crate::scenario::{
    Announcement, Container, Datapath, Disruption, Egress, Host, Id, Lan, Namespace, Policy,
    Runtime, Service, Settings, Site, Step, Vip,
};

#[derive(Clone, Debug)]
pub(crate) struct Network {
    pub(crate) settings: Settings,
    /// In the order in which they have joined.
    pub(crate) hosts: Vec<Host>,
    pub(crate) containers: Vec<Container>,
    pub(crate) detached: Vec<Container>,
    pub(crate) policies: Vec<Policy>,
    pub(crate) vips: Vec<Vip>,
    pub(crate) egress: Vec<Egress>,
    pub(crate) announcements: Vec<Announcement>,
}

impl Network {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            hosts: Vec::new(),
            containers: Vec::new(),
            detached: Vec::new(),
            policies: Vec::new(),
            vips: Vec::new(),
            egress: Vec::new(),
            announcements: Vec::new(),
        }
    }

    /// Whether all that the step needs is there.
    pub(crate) fn admits(&self, step: &Step) -> bool {
        let host = |id| self.hosts.iter().find(|host| host.id == id);
        let has = |lan, version| {
            self.next_hop(lan).is_some() && self.settings.versions().contains(&version)
        };
        match *step {
            Step::Check | Step::HalfClose | Step::Apply(_) => !self.hosts.is_empty(),
            // The first host applies it.
            Step::ApplyWithout(id, _) => host(id).is_some_and(|host| *host != self.hosts[0]),
            Step::Stop(id) => {
                let mut containers = self.containers.iter();
                containers.any(|one| one.id == id && one.runtime == Runtime::Attach)
            }
            Step::Join(new) => {
                self.settings.secret || self.hosts.iter().all(|host| host.site == new.site)
            }
            Step::Attach(new) => host(new.host).is_some_and(|host| match new.runtime {
                Runtime::Attach => !new.published,
                Runtime::Cni => new.service.1 == Namespace::Default,
                Runtime::Docker => {
                    host.docker && self.replicas(new.service).all(|old| old.host != new.host)
                }
            }),
            Step::Detach(id) => self.containers.iter().any(|container| container.id == id),
            Step::Remove(id) => self.policies.iter().any(|policy| policy.id == id),
            Step::Publish(vip) => has(vip.lan, vip.version),
            Step::Unpublish(id) => self.vips.iter().any(|vip| vip.id == id),
            Step::Egress(new) => {
                has(Lan::Front(new.site), new.version)
                    && self.egress.iter().all(|old| old.service != new.service)
            }
            Step::Announce(new) => {
                let is_able = host(new.host).is_some_and(|host| match new.front {
                    true => new.masquerade && self.next_hop(Lan::Front(host.site)) == Some(*host),
                    false => host.second_nic,
                });
                is_able && self.announcement(new.host).is_none()
            }
            Step::Save(id) | Step::Disrupt(id, Disruption::Restart | Disruption::Conntrack) => {
                host(id).is_some()
            }
            Step::Disrupt(id, Disruption::Reinstall) if self.admins().all(|admin| admin == id) => {
                false
            }
            // Docker does not restore its own rules.
            Step::Disrupt(id, _) => host(id).is_some_and(|host| !host.docker),
        }
    }

    pub(crate) fn apply(&mut self, step: &Step) {
        match step.clone() {
            Step::Join(host) => self.hosts.push(host),
            Step::Attach(container) => self.containers.push(container),
            Step::Detach(id) | Step::Stop(id) => self.detached.extend(
                self.containers
                    .extract_if(.., |container| container.id == id),
            ),
            Step::Apply(policy) | Step::ApplyWithout(_, policy) => self.policies.push(policy),
            Step::Remove(id) => self.policies.retain(|policy| policy.id != id),
            Step::Publish(vip) => self.vips.push(vip),
            Step::Unpublish(id) => self.vips.retain(|vip| vip.id != id),
            Step::Egress(egress) => self.egress.push(egress),
            Step::Announce(announcement) => self.announcements.push(announcement),
            Step::Check | Step::HalfClose | Step::Save(_) | Step::Disrupt(..) => {}
        }
    }

    pub(crate) fn host(&self, id: Id) -> Host {
        *self
            .hosts
            .iter()
            .find(|host| host.id == id)
            .expect("only admitted steps are taken")
    }

    pub(crate) fn container(&self, id: Id) -> Container {
        *self
            .containers
            .iter()
            .find(|container| container.id == id)
            .expect("only admitted steps are taken")
    }

    pub(crate) fn vip(&self, id: Id) -> Vip {
        *self
            .vips
            .iter()
            .find(|vip| vip.id == id)
            .expect("only admitted steps are taken")
    }

    pub(crate) fn replicas(&self, service: Service) -> impl Iterator<Item = Container> {
        self.containers
            .iter()
            .copied()
            .filter(move |container| container.service == service)
    }

    pub(crate) fn containers_on(&self, host: Id) -> impl Iterator<Item = Container> {
        self.containers
            .iter()
            .copied()
            .filter(move |container| container.host == host)
    }

    pub(crate) fn lans(&self) -> BTreeSet<Lan> {
        self.hosts
            .iter()
            .flat_map(|host| host.lans())
            .chain([Lan::Internet])
            .collect()
    }

    /// Returns the host that the machine of a LAN routes through. On a front LAN, that is the
    /// site's gateway.
    pub(crate) fn next_hop(&self, lan: Lan) -> Option<Host> {
        self.hosts.iter().copied().find(|host| host.is_on(lan))
    }

    pub(crate) fn announcement(&self, host: Id) -> Option<Announcement> {
        self.announcements
            .iter()
            .copied()
            .find(|announcement| announcement.host == host)
    }

    pub(crate) fn announcements_of(&self, lan: Lan) -> impl Iterator<Item = Announcement> {
        let all = self.announcements.iter().copied();
        all.filter(move |announcement| lan == self.lan_of(*announcement))
    }

    pub(crate) fn lan_of(&self, announcement: Announcement) -> Lan {
        let site = self.host(announcement.host).site;
        if announcement.front {
            Lan::Front(site)
        } else {
            Lan::Back(site)
        }
    }

    pub(crate) fn is_announced(&self, lan: Lan) -> bool {
        self.announcements_of(lan).next().is_some()
    }

    /// Whether the machines of the front LANs reach each other through their gateways.
    pub(crate) fn has_guide_layout(&self) -> bool {
        [Site::East, Site::West]
            .into_iter()
            .all(|site| self.is_announced(Lan::Front(site)))
    }

    pub(crate) fn is_admin(&self, id: Id) -> bool {
        !self.settings.secret || self.hosts[0].id == id || !self.host(id).member
    }

    pub(crate) fn admins(&self) -> impl Iterator<Item = Id> {
        self.hosts
            .iter()
            .map(|host| host.id)
            .filter(|id| self.is_admin(*id))
    }

    /// Whether the overlay may cross this LAN unencrypted.
    pub(crate) fn trusts(&self, lan: Lan) -> bool {
        !self.settings.secret
            || (matches!(lan, Lan::Front(_)) && self.settings.datapath != Datapath::Sleeve)
    }
}
