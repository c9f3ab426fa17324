//! VIPs as the API reports them: conflict checks for new ones, their owners, and the checks of `weft doctor`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_api::{ApiError, Code, Egress, Finding, Published};

use super::election::CandidateState;
use super::{PlanContext, VipController};
use crate::api::Failure;
use crate::peers::network::Network;

/// The maximum number of VIPs. Each causes about a dozen small frames a second on the LAN.
const ADDRESS_LIMIT: usize = 256;
/// How long to wait for any candidate to respond to an inquiry.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(2);

impl VipController {
    /// Succeeds if `address` is already a VIP or is free to become one. `since` is the arrival time of the API call.
    pub(crate) fn check_address(
        &mut self,
        address: IpAddr,
        since: Instant,
        network: &Network,
        now: Instant,
    ) -> Result<(), Failure> {
        let reject =
            |reason: String| Err(ApiError::failed(format!("{address} cannot be used: {reason}")).into());
        if self.config.has(address) {
            return Ok(());
        }
        if self.config.addresses().count() >= ADDRESS_LIMIT {
            return reject(format!(
                "the cluster has {ADDRESS_LIMIT} VIPs already; use more ports on an existing VIP"
            ));
        }
        if self
            .settings
            .with_ipv6(self.settings.range.as_slice())
            .iter()
            .any(|range| range.contains(&address))
        {
            return reject(
                "it is in the range of containers; specify an unused address in the hosts' LAN".to_owned(),
            );
        }
        self.inquire(address, now);
        if let Some(mac) = self.advertisements.foreign_owner(address) {
            return reject(format!(
                "it is in use by the device with the MAC address {mac}; specify an unused LAN address"
            ));
        }
        let states: Vec<&CandidateState> =
            self.advertisements.reachable(address).map(|(_, candidate)| &candidate.state).collect();
        if states.contains(&&CandidateState::Silent) {
            return Ok(());
        }
        if now < since + INQUIRY_TIMEOUT
            || states.iter().any(|state| !matches!(state, CandidateState::Ineligible(_)))
        {
            return Err(Failure::NotYet(format!(
                "the hosts in the LAN of {address} have not finished probing it"
            )));
        }
        reject(self.obstacles(address, network))
    }

    /// Explains why no host can own a VIP.
    fn obstacles(&self, address: IpAddr, network: &Network) -> String {
        let mut hosts: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (peer, candidate) in self.advertisements.reachable(address) {
            if let CandidateState::Ineligible(reason) = &candidate.state {
                hosts.entry(reason).or_default().push(network.nickname(peer));
            }
        }
        if hosts.is_empty() {
            return "no reachable host has an interface in its subnet".to_owned();
        }
        let reasons: Vec<String> =
            hosts.iter().map(|(reason, hosts)| format!("on {}, {reason}", hosts.join(" and "))).collect();
        reasons.join("; ")
    }

    fn host(&self, address: IpAddr, network: &Network) -> Option<String> {
        self.advertisements.owner(address, network).map(|peer| network.nickname(peer))
    }

    pub(crate) fn published(&self, network: &Network) -> Vec<Published> {
        let line = |address, port, protocol: &str, to| Published {
            address,
            port,
            protocol: protocol.to_lowercase(),
            to,
            host: self.host(address, network),
        };
        let mut lines = Vec::new();
        for ((address, protocol), to) in &self.config.ingress {
            lines.push(line(
                address.ip(),
                address.port(),
                protocol.name(),
                format!("{}:{}", to.name, to.port),
            ));
        }
        for service in &self.config.kubernetes.services {
            lines.extend(
                service
                    .ports
                    .iter()
                    .map(|(port, protocol)| line(service.address, *port, protocol, service.name.clone())),
            );
        }
        lines
    }

    pub(crate) fn egress(&self, network: &Network) -> Vec<Egress> {
        let of_pods =
            self.config.kubernetes.egress.iter().map(|egress| (egress.name.clone(), egress.address));
        let all = self.config.egress.iter().cloned().chain(of_pods);
        all.map(|(name, address)| Egress { name, address, host: self.host(address, network) }).collect()
    }

    /// Checks that each VIP has an owner, that each published port has a backend, and that each container with an
    /// egress VIP has a default route.
    pub(crate) fn doctor(&self, context: &PlanContext<'_>) -> Vec<Finding> {
        let mut lines: Vec<Finding> =
            self.config.addresses().map(|address| self.address_line(address, context.network)).collect();
        let names: BTreeSet<&String> = self.config.ingress.values().map(|to| &to.name).collect();
        for name in names.into_iter().filter(|name| !context.names.has(name)) {
            let text = format!("no container is called {name}, so its published port has no backend");
            lines.push(Finding::warning(
                Code::Other,
                "lan",
                text,
                "start a container with that name; `weft status names` lists the existing names",
            ));
        }
        for (address, users) in self.config.egress_users(context.containers) {
            for user in users.into_iter().filter(|user| user.lacks_default_route() && user.is_connected) {
                let text =
                    format!("{} has no default route, so it cannot use the egress VIP {address}", user.netns);
                lines.push(Finding::error(Code::Other, "lan", text, "run `weft expose` on this host"));
            }
        }
        lines
    }

    fn address_line(&self, address: IpAddr, network: &Network) -> Finding {
        if let Some(host) = self.host(address, network) {
            return Finding::passed("lan", format!("{address} is on {host}"));
        }
        if let Some(mac) = self.advertisements.foreign_owner(address) {
            let text = format!(
                "VIP {address} has no owner, because it is in use by the device with the MAC address {mac}"
            );
            return Finding::error(
                Code::Other,
                "lan",
                text,
                "change the address of that device, or choose a different VIP",
            );
        }
        if self.advertisements.reachable(address).any(|(_, candidate)| candidate.is_eligible()) {
            let advice = "if this persists, check `weft status` on the hosts in that LAN";
            return Finding::warning(Code::Other, "lan", format!("VIP {address} has no owner yet"), advice);
        }
        let text = format!("no host can own {address}: {}", self.obstacles(address, network));
        Finding::error(
            Code::Other,
            "lan",
            text,
            "`weft publish` and `weft egress` show where the VIP is used; see docs/virtual-ips.md for host requirements",
        )
    }
}
