//! The netavark plugin, through which Podman 5 attaches containers:
//! `weft-net netavark SOCKET COMMAND [NETNS]`.
//!
//! ```text
//! podman network create    create      checks the options; returns the network that Podman stores
//! a container starts       setup       as CNI's ADD; returns the addresses and the DNS server
//! a container exits        teardown    as CNI's DEL
//! ```

mod network;

use std::net::Ipv4Addr;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_api::{
    CniAdd, CniAttached, CniName, PendingOperation, Registration, Request, RuntimeNames,
    network_name,
};

use crate::{
    Document,
    error::Error,
    response::{Response, Status},
    system::System,
    verbs,
};
use network::Network;

/// How long a starting container waits for the router. After a reboot, Podman tries to start it
/// only once.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The input of `setup` and `teardown`.
#[derive(Deserialize)]
struct Container {
    container_id: String,
    container_name: String,
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: Connection,
}

/// A container's settings for one network.
#[derive(Deserialize)]
struct Connection {
    interface_name: String,
    /// The values of `--network-alias`, the short container ID, and the value of `--hostname`, in
    /// this order.
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<String>>,
    static_mac: Option<String>,
    options: Option<serde_json::Map<String, Value>>,
}

/// `range` consecutive published ports, for a comma-separated list of protocols.
#[derive(Deserialize)]
struct PortMapping {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    protocol: String,
    range: u16,
}

impl PortMapping {
    /// Returns each port in the router's syntax.
    fn texts(&self) -> Vec<String> {
        let host_ip = &self.host_ip;
        let colon = if host_ip.is_empty() { "" } else { ":" };
        let mut texts = Vec::new();
        for protocol in self.protocol.split(',') {
            // The sums may exceed a `u16`. The router validates them.
            for offset in 0..u32::from(self.range.max(1)) {
                let host = u32::from(self.host_port) + offset;
                let container = u32::from(self.container_port) + offset;
                texts.push(format!("{host_ip}{colon}{host}:{container}/{protocol}"));
            }
        }
        texts
    }
}

impl Container {
    fn parse(input: &[u8]) -> Result<Self, Error> {
        serde_json::from_slice(input).map_err(|error| Error::undecodable(&error))
    }

    fn interface(&self) -> CniName {
        CniName {
            container: self.container_id.clone(),
            ifname: self.network_options.interface_name.clone(),
        }
    }

    fn names(&self) -> Result<RuntimeNames, Error> {
        let aliases = self
            .network_options
            .aliases
            .iter()
            .flatten()
            .map(String::as_str);
        let short_id = self.container_id.get(..12);
        // The host name is the alias that follows the short ID.
        let hostname = aliases
            .clone()
            .skip_while(|alias| Some(*alias) != short_id)
            .skip(1);
        let own = hostname.chain([self.container_name.as_str()]);
        let names = RuntimeNames::new(own, aliases, self.network.namespace());
        if let Some(name) = names.unusable.first() {
            return Err(Error::configuration(format!(
                "{name:?} would not resolve: use at most {} names, with 1 to 63 letters, digits, \
                 hyphens and underscores between dots",
                Registration::ALIAS_LIMIT
            )));
        }
        // Only the name and the ID resolve from other networks.
        Ok(names.confine_except(&[Some(&self.container_name), short_id]))
    }

    fn request(&self, netns: &str, names: Vec<String>) -> Result<CniAdd, Error> {
        let connection = &self.network_options;
        if let Some((key, _)) = connection.options.iter().flatten().next() {
            return Err(Error::configuration(format!(
                "remove {key} from --network: Weft has no such option"
            )));
        }
        let addresses = connection.static_ips.clone().unwrap_or_default();
        if addresses.first().is_some_and(|first| first.contains(':')) {
            return Err(Error::configuration(
                "remove --ip6: the router derives the IPv6 address from the IPv4 one",
            ));
        }
        Ok(CniAdd {
            name: self.interface(),
            network: weft_api::PODMAN_NETWORK.to_owned(),
            runtime: Some(weft_api::Runtime::Podman),
            netns: netns.to_owned(),
            bridge: None,
            mtu: self.network.mtu()?,
            mac: connection.static_mac.clone(),
            hairpin: true,
            addresses: addresses
                .iter()
                .map(|address| self.network.with_prefix(address))
                .collect(),
            subnet: self.network.subnet().map(str::to_owned),
            gateway: None,
            routes: None,
            ip_masq: true,
            ports: self
                .port_mappings
                .iter()
                .flatten()
                .flat_map(PortMapping::texts)
                .collect(),
            timeout_ms: verbs::ADDRESS_TIMEOUT_MS,
            pod: None,
            pod_uid: None,
            names,
        })
    }
}

/// Runs a command of the plugin API (1.0.0). `read` returns the JSON document on stdin.
pub(crate) fn run(
    words: &[&str],
    read: impl FnOnce() -> Result<Vec<u8>, Error>,
    system: &mut impl System,
) -> Result<Document, Error> {
    let output = match words {
        ["info"] => json!({"version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0"}),
        ["create"] => network::create(&read()?)?,
        ["setup", netns] => setup(&Container::parse(&read()?)?, netns, system)?,
        ["teardown", _] => {
            let interface = Container::parse(&read()?)?.interface();
            verbs::remove(system, &PendingOperation::Del(interface))?;
            return Ok(None);
        }
        _ => {
            return Err(Error::environment(
                "expected info, create, setup NETNS or teardown NETNS",
            ));
        }
    };
    Ok(Some(output.to_string()))
}

/// Attaches a container. Transient errors are retried until the system's timeout.
fn setup(container: &Container, netns: &str, system: &mut impl System) -> Result<Value, Error> {
    let names = container.names()?;
    let add = container.request(netns, Vec::from_iter(names.full))?;
    let registration = Registration {
        aliases: names.aliases,
        network: container.network.name.as_deref().map(network_name),
        network_only: names.network_only,
        is_private: container.network.is_isolated()?,
        ..Registration::default()
    };

    let mut cause = None;
    loop {
        match attach(&add, &registration, system) {
            Err(error) if error.is_transient() => {
                if !system.wait_for_router() {
                    // The deadline has cut this attempt short, so its error may be a mere timeout.
                    // Prefer that of the previous attempt.
                    return Err(cause.unwrap_or(error));
                }
                cause = Some(error);
            }
            Err(error) => return Err(error),
            Ok((attached, status)) => {
                let dns = status.dns.filter(|_| container.network.dns_enabled);
                return Ok(status_block(&add.name.ifname, &attached, dns));
            }
        }
    }
}

/// Makes one attempt. Also returns the router's status, which names its DNS server.
fn attach(
    add: &CniAdd,
    registration: &Registration,
    system: &mut impl System,
) -> Result<(CniAttached, Status), Error> {
    let namespace = system.open(&add.netns)?;
    // An earlier teardown may still be pending, and must not undo this setup.
    system.replay_pending(&PendingOperation::Del(add.name.clone()))?;

    let Response::Status(status) = system.send(&Request::Status)? else {
        return Err(verbs::unexpected_response());
    };
    let name = &add.name;
    let has_other_interface = status
        .attachments
        .iter()
        .any(|other| other.id == name.container && other.interface != name.ifname);
    if has_other_interface {
        return Err(Error::configuration(
            "a container can join only one Weft network, because all of them share one layer 2 \
             segment: use one network, and separate its services with `weft policy apply`",
        ));
    }

    let attached = verbs::attach(system, add.clone(), namespace)?;
    let register = Request::Register {
        id: name.container.clone(),
        registration: registration.clone(),
    };
    if let Err(error) = system.send(&register) {
        // netavark does not tear down a network whose setup has failed.
        verbs::remove(system, &PendingOperation::Del(name.clone()))?;
        return Err(error.into());
    }
    Ok((attached, status))
}

/// Returns what Podman shows in `podman inspect`, and writes into the container's `resolv.conf`.
fn status_block(interface: &str, attached: &CniAttached, dns: Option<Ipv4Addr>) -> Value {
    let subnets: Vec<Value> = attached
        .with_gateways()
        .map(|(address, gateway)| json!({"ipnet": address, "gateway": gateway}))
        .collect();
    json!({
        "dns_server_ips": Vec::from_iter(dns),
        "dns_search_domains": [],
        "interfaces": {interface: {"mac_address": attached.mac, "subnets": subnets}},
    })
}
