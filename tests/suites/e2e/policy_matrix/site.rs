//! The cluster of the matrix, its policies, and what happens to it.
//!
//! ```text
//!              web twin jail1        jail2
//!              front1 other1     front2 other2     front3 other3
//!                  host1             host2             host3, the holder
//!   segment 0 ───────┴─────────────────┴──────┬─────────┘ │      VIPs for web and other2
//!                                            lan          │
//!   segment 1 ───────────────────────────────── outer ────┘      a VIP for web, and the egress VIP
//!                                                                of jail1
//! ```
//!
//! The policies isolate the ingress of `web` and `twin`, and the egress of the jails. They allow
//! port 80 with the fronts and with the address .200 of `lan` and `outer`, but nothing with the
//! others or with .201.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weft_policy::{Kind, Object, Objects, Pod, labels};
use weft_tests::cni::{Attachment, Conflist, addresses, network_with, runtime};
use weft_tests::policies::Kube;
use weft_tests::{Container, Fabric, Host, deadline, host};

use super::cells::{self, Gap};
use super::probe::{self, Expect, Server};
use crate::inbound::both;
use crate::policy_gaps::shell;

const SOON: Duration = Duration::from_secs(60);
const FLAGS: [&str; 4] = [
    "--ipv6-prefix",
    "fd00:32::/96",
    "--routed-subnets",
    "10.99.0.0/24",
];

/// The index of the only host on segment 1. It holds the VIPs there, and so enforces the ingress
/// policies of `web`.
pub(super) const HOLDER: usize = 2;
/// The VIPs that lead to `web`, on segment 0 and on segment 1, and the one that leads to `other2`.
pub(super) const NEAR_VIPS: [&str; 2] = ["10.99.0.50", "fd99::50"];
pub(super) const FAR_VIP: &str = "10.99.1.50";
pub(super) const OTHER_VIP: &str = "10.99.0.52";
/// The host ports of `web` and of the others.
pub(super) const WEB_PORT: u16 = 8080;
pub(super) const OTHER_PORT: u16 = 8081;
/// The second address of `twin`.
pub(super) const SECOND_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 33, 0, 2);
/// The allowed and the forbidden addresses outside the cluster: two of `lan`, and one of `outer`.
pub(super) const FRIENDS: [&str; 3] = ["10.99.0.200", "fd99::200", "10.99.1.200"];
pub(super) const STRANGERS: [&str; 3] = ["10.99.0.201", "fd99::201", "10.99.1.201"];

pub(super) struct Site<'a> {
    fabric: &'a Fabric,
    pub(super) hosts: Vec<Host>,
    /// The hosts' addresses on their bridges.
    pub(super) gateways: Vec<Ipv4Addr>,
    pub(super) containers: BTreeMap<String, Container>,
    /// `lan` and `outer`.
    pub(super) machines: [Host; 2],
    servers: BTreeMap<String, Server>,
}

impl<'a> Site<'a> {
    pub(super) fn new(fabric: &'a Fabric, secret: Option<&str>) -> Result<Self> {
        let mut hosts = fabric.hosts(2)?;
        hosts.push(fabric.host_on("host3", &[0, 1])?);
        for (number, host) in (1..).zip(&mut hosts) {
            secret
                .into_iter()
                .for_each(|secret| host.set_secret(secret));
            host.netns()
                .ip(&format!("addr add fd99::{number}/64 dev eth0 nodad"))?;
            shell(host, "sysctl -w net.ipv6.conf.all.forwarding=1")?;
        }
        let [lan, outer] = [fabric.host("lan")?, fabric.host_on("outer", &[1])?];
        for [four, six, far] in [FRIENDS, STRANGERS] {
            lan.netns().ip(&format!("addr add {four}/24 dev eth0"))?;
            lan.netns()
                .ip(&format!("addr add {six}/64 dev eth0 nodad"))?;
            outer.netns().ip(&format!("addr add {far}/24 dev eth1"))?;
        }
        lan.netns().ip(&format!(
            "route add 10.32.0.0/12 via {}",
            hosts[0].address()
        ))?;
        host::mesh(&mut hosts, &FLAGS)?;
        let expose = |host: &Host| host::first_address(&host.expect(&["expose"])?);
        let gateways = hosts.iter().map(expose).collect::<Result<_>>()?;
        let mut servers = BTreeMap::new();
        for machine in [&lan, &outer] {
            servers.insert(
                machine.name().to_owned(),
                Server::open(machine.netns(), machine.address())?,
            );
        }
        let mut site = Self {
            fabric,
            hosts,
            gateways,
            containers: BTreeMap::new(),
            machines: [lan, outer],
            servers,
        };
        site.attach_all()?;
        site.publish()?;
        Ok(site)
    }

    fn attach_all(&mut self) -> Result<()> {
        let mut twin = self.fabric.container("twin")?;
        let second = format!("{SECOND_ADDRESS}/12");
        self.hosts[0].attach_with(
            &mut twin,
            &[
                "--name",
                "twin",
                "--address",
                "10.33.0.1/12",
                "--address",
                &second,
            ],
        )?;
        self.serve("twin", twin)?;
        self.add_pod(0, "web", Some(WEB_PORT), None)?;
        for (at, number) in (0..).zip(1..=3) {
            self.add_pod(at, &format!("front{number}"), None, None)?;
            self.add_pod(at, &format!("other{number}"), Some(OTHER_PORT), None)?;
        }
        self.add_pod(0, "jail1", None, None)?;
        self.add_pod(1, "jail2", None, None)
    }

    fn publish(&self) -> Result<()> {
        let [four, six] = NEAR_VIPS;
        for (vip, backend) in [
            (four, "web:80"),
            (&format!("[{six}]"), "web:80"),
            (FAR_VIP, "web:80"),
            (OTHER_VIP, "other2:80"),
        ] {
            self.hosts[0].expect(&["publish", &format!("{vip}:80"), backend])?;
            self.hosts[0].expect(&["publish", &format!("{vip}:80/udp"), backend])?;
        }
        self.hosts[0]
            .expect(&["egress", "jail1", "10.99.1.51"])
            .map(drop)
    }

    fn network(&self, at: usize) -> Result<Conflist> {
        network_with(
            &self.hosts[at],
            "1.0.0",
            json!({"capabilities": {"portMappings": true, "ips": true}}),
        )
    }

    /// Attaches a container through CNI, which alone has host ports.
    fn add_pod(
        &mut self,
        at: usize,
        name: &str,
        port: Option<u16>,
        address: Option<Ipv4Addr>,
    ) -> Result<()> {
        let mut container = self.fabric.container(name)?;
        let mut attachment = Attachment::new(name, container.netns()).arg("K8S_POD_NAME", name);
        if let Some(port) = port {
            let mapping =
                |protocol| json!({"hostPort": port, "containerPort": 80, "protocol": protocol});
            attachment = attachment.capability("portMappings", json!(["tcp", "udp"].map(mapping)));
        }
        if let Some(address) = address {
            attachment = attachment.capability("ips", json!([format!("{address}/12")]));
        }
        let added = runtime(self.fabric, &self.hosts[at])?.add(&self.network(at)?, &attachment)?;
        container.set_address(addresses(&added.result)?[0].0.to_string().parse()?);
        self.serve(name, container)
    }

    fn serve(&mut self, name: &str, container: Container) -> Result<()> {
        self.servers.insert(
            name.to_owned(),
            Server::open(container.netns(), container.address())?,
        );
        self.containers.insert(name.to_owned(), container);
        Ok(())
    }

    /// Probes all cells, except those of the `tolerated` gap.
    pub(super) fn check(&self, moment: &str, expect: Expect, tolerated: Option<Gap>) -> Result<()> {
        let mut cells = cells::all(self)?;
        cells.retain(|cell| cell.gap.is_none() || cell.gap != tolerated);
        probe::check(&cells, &self.servers, expect).with_context(|| moment.to_owned())
    }

    /// Applies the policies as `NetworkPolicy`, and returns everything that the command has
    /// printed.
    fn try_apply(&self) -> Result<String> {
        let named = |names: &[&str]| {
            json!({
                "matchExpressions": [{"key": "name", "operator": "In", "values": names}],
            })
        };
        let mut peers = vec![json!({"podSelector": named(&["front1", "front2", "front3"])})];
        peers.extend(FRIENDS.map(|address| json!({"ipBlock": {"cidr": single(address)}})));
        let ports = json!([{"port": 80}, {"port": 80, "protocol": "UDP"}]);
        let policy = |name: &str, spec: Value| {
            let header = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy";
            format!("{header}\nmetadata: {{name: {name}}}\nspec: {spec}\n")
        };
        let ingress = json!({
            "podSelector": named(&["web", "twin"]),
            "ingress": [{"from": peers, "ports": ports}],
        });
        let egress = json!({
            "podSelector": named(&["jail1", "jail2"]),
            "policyTypes": ["Egress"],
            "egress": [{"to": peers, "ports": ports}],
        });
        let file = self.fabric.home().join("matrix.yaml");
        std::fs::write(
            &file,
            [policy("in", ingress), policy("out", egress)].join("---\n"),
        )?;
        let outcome = self.hosts[0].weft(&["policy", "apply", &file.display().to_string()])?;
        Ok(outcome.stdout + &outcome.stderr)
    }

    /// Applies the policies, and checks that the command names exactly the `lagging` hosts. On a
    /// busy machine it may name others too, and is then repeated.
    pub(super) fn apply(&self, lagging: &[usize]) -> Result<()> {
        deadline::until_true("no other host lags", SOON, || {
            let said = self.try_apply()?;
            let is_named = |at: &usize| said.contains(self.hosts[*at].name());
            ensure!(
                said.contains("2 policies") && lagging.iter().all(is_named),
                "{said}"
            );
            Ok((0..self.hosts.len()).filter(is_named).count() == lagging.len())
        })
        .map(drop)
    }

    /// Removes the policies, and waits until all cells arrive again.
    pub(super) fn remove(&self) -> Result<()> {
        self.hosts[0].expect(&["policy", "remove", "--all"])?;
        self.check("the policies are removed", Expect::Everything, None)
    }

    /// Gives every router the policies as `Deny` rules of `ClusterNetworkPolicy`, as `weft-kube`
    /// does.
    pub(super) fn deny(&self) -> Result<()> {
        let pod = |(name, container): (&String, &Container)| {
            let second = (name == "twin").then_some(SECOND_ADDRESS);
            Pod {
                namespace: "matrix".to_owned(),
                name: name.clone(),
                labels: labels([("role", name.trim_end_matches(char::is_numeric))]),
                addresses: [container.address()]
                    .into_iter()
                    .chain(second)
                    .flat_map(both)
                    .collect(),
                ..Pod::default()
            }
        };
        let pods = |roles: &[&str]| {
            let selector =
                json!({"matchExpressions": [{"key": "role", "operator": "In", "values": roles}]});
            json!({"pods": {"namespaceSelector": {}, "podSelector": selector}})
        };
        let policy = |direction: &str, end: &str, subject: Value| {
            let holder = format!("{}/32", self.gateways[HOLDER]);
            let strangers = [&STRANGERS.map(single)[..], &[holder]].concat();
            let closed = ["tcp", "udp"].map(|protocol| {
                json!({
                    protocol: {"destinationPort": {"range": {"start": 81, "end": 82}}},
                })
            });
            let rules = json!([
                {"action": "Deny", end: [pods(&["other"]), {"networks": strangers}]},
                {"action": "Deny", end: [{"networks": ["0.0.0.0/0", "::/0"]}], "protocols": closed},
            ]);
            let spec =
                json!({"tier": "Admin", "priority": 1, "subject": subject, direction: rules});
            Object {
                kind: Kind::ClusterNetworkPolicy,
                namespace: String::new(),
                name: direction.to_owned(),
                spec,
            }
        };
        let objects = Objects {
            pods: self.containers.iter().map(pod).collect(),
            namespaces: [("matrix".to_owned(), labels([("name", "matrix")]))].into(),
            policies: vec![
                policy("ingress", "from", pods(&["web", "twin"])),
                policy("egress", "to", pods(&["jail"])),
            ],
            ..Objects::default()
        };
        self.hosts
            .iter()
            .try_for_each(|host| Kube::default().send(host, &objects))
    }

    /// Replaces `web` with a new container that has the same name and address.
    pub(super) fn replace_web(&mut self) -> Result<()> {
        let old = self.containers.remove("web").context("web is attached")?;
        runtime(self.fabric, &self.hosts[0])?
            .del(&self.network(0)?, &Attachment::new("web", old.netns()))?;
        self.add_pod(0, "web", Some(WEB_PORT), Some(old.address()))
    }

    /// Launches the routers of these hosts again, and waits for the mesh.
    pub(super) fn launch(&mut self, stopped: &[usize]) -> Result<()> {
        let peers: Vec<String> = self
            .hosts
            .iter()
            .map(|host| host.address().to_string())
            .collect();
        let arguments: Vec<&str> = FLAGS
            .into_iter()
            .chain(peers.iter().map(String::as_str))
            .collect();
        stopped
            .iter()
            .try_for_each(|at| self.hosts[*at].launch(&arguments))?;
        host::settle(&mut self.hosts)
    }

    /// Restarts a router with nothing but its identity.
    pub(super) fn lose_state(&mut self, at: usize) -> Result<()> {
        self.hosts[at].kill()?;
        let directory = self.hosts[at].state_dir();
        shell(
            &self.hosts[at],
            &format!(
                "find {} -type f ! -name '*identity*' -delete",
                directory.display()
            ),
        )?;
        self.launch(&[at])
    }

    /// Blocks the holder's gossip. Its containers' frames still travel.
    pub(super) fn cut_off_holder(&self) -> Result<()> {
        let chain = "type filter hook input priority 0; tcp dport 6783 drop; tcp sport 6783 drop;";
        shell(
            &self.hosts[HOLDER],
            &format!("nft 'table inet cut {{ chain input {{ {chain} }}; }}'"),
        )
        .map(drop)
    }

    pub(super) fn reconnect_holder(&mut self) -> Result<()> {
        shell(&self.hosts[HOLDER], "nft delete table inet cut")?;
        host::settle(&mut self.hosts)
    }
}

/// Returns the network that contains only this address.
fn single(address: &str) -> String {
    ipnet::IpNet::from(address.parse::<IpAddr>().expect("a constant")).to_string()
}
