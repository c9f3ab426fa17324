//! The whole ruleset of five kinds of host, as `nft` lists it, and what happens if the kernel
//! rejects a part.
//!
//! The files in `rulesets/` change with the code. `WEFT_GOLDEN=write` regenerates them; review the
//! diff afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;

use ipnet::IpNet;
use serde_json::json;
use weft_fastpath::nat::{HostPort, NatTarget, Protocol, PublishedPort};
use weft_fastpath::vip::{
    Backend, Egress, ExternalAddress, Frontend, IpVersion, ReturnPath, Senders, Service, Site,
    Source, VipOwner,
};
use weft_fastpath::{
    BridgeName, Compiler, Component, Enforcement, Fact, Filter, Grant, Hidden, HostRules, Inbound,
    Latch, LocalPorts, MacAddr, Marks, Masquerade, Member, NextHop, OwnSubnet, Permits,
    PrivatePort, Ruleset, SpoofCheck, pipeline,
};
use weft_nftables::{Connection, Ownership, Table};
use weft_policy::{DNS_ADDRESS, Kind, Membership, Networks, Object, Objects, Pod, labels};

use crate::filter::{filter, ip, run};
use crate::world::{Namespace, fastpath};

const WEB: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 2);
const PORT: &str = "wv48b0000000001";

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn range() -> IpNet {
    net("10.32.0.0/12")
}

/// The desired state of a host with one container, `web`.
struct Host {
    bridge: BridgeName,
    filter: Filter,
    rules: HostRules,
    enforcement: Enforcement,
    has_br_netfilter: bool,
}

impl Host {
    /// A host with a secret, which is not exposed.
    fn plain() -> Self {
        let bridge = BridgeName::default();
        let mut filter = filter();
        filter.inbound = Inbound::new(&bridge, &[range()].into(), &BTreeSet::new(), &[]);
        filter.outbound.hidden = Some(Hidden {
            name_server: Some(DNS_ADDRESS),
            subnets: Vec::new(),
            vips: BTreeSet::new(),
            others: BTreeSet::new(),
            serves_containers: false,
        });
        let mut rules = HostRules {
            is_hidden: true,
            local_ports: Some(LocalPorts {
                name_server: Some(DNS_ADDRESS),
                mtu: 1450,
                ..LocalPorts::default()
            }),
            spoof_checks: [(PORT.to_owned(), spoof_check(WEB))].into(),
            local_addresses: [WEB].into(),
            ..HostRules::default()
        };
        rules.leaks.ranges = vec![range()];
        rules.nat.reserved.mesh = vec![host_port(6783)];
        Self {
            bridge,
            filter,
            rules,
            enforcement: Enforcement::default(),
            has_br_netfilter: false,
        }
    }

    /// `web` is on a private network, and on Docker's gateway bridge.
    fn docker() -> Self {
        let mut host = Self::plain();
        host.has_br_netfilter = true;
        let other = Ipv4Addr::new(172, 18, 0, 2);
        host.rules.other_ingress = ["veth1".to_owned()].into();
        host.rules.gateway_checks = [("veth1".to_owned(), spoof_check(other))].into();
        host.rules.gateway_bridge.subnets = vec![net("172.18.0.1/16")];

        let membership = Arc::new(Membership {
            network: "shop".to_owned(),
            is_private: true,
            networks: ["shop".to_owned()].into(),
            is_confined: true,
            is_internal: false,
        });
        let private = PrivatePort {
            addresses: [WEB.into()].into(),
            membership,
        };
        let gateway = [(PORT.to_owned(), [other.into()].into())].into();
        host.enforce(Some(private), Vec::new(), Some(gateway));
        host
    }

    /// `web` has a host port, and a policy for both directions.
    fn kubernetes() -> Self {
        let mut host = Self::plain();
        host.has_br_netfilter = true;
        host.add_address(&[]);
        host.rules.is_hidden = false;
        host.filter.outbound.hidden = None;
        let target = NatTarget {
            addresses: [WEB.into()].into(),
            ports: vec![PublishedPort {
                host: host_port(8080),
                container: 80,
            }],
        };
        host.rules.nat.containers = [(PORT.to_owned(), target)].into();

        let web = json!({"matchLabels": {"name": "web"}});
        let policy = Object {
            kind: Kind::NetworkPolicy,
            namespace: String::new(),
            name: "web".to_owned(),
            spec: json!({
                "podSelector": web,
                "ingress": [{"from": [{"podSelector": web}], "ports": [{"port": 80}]}],
                "egress": [{"to": [{"ipBlock": {"cidr": "198.51.100.0/24"}}]}],
            }),
        };
        host.enforce(None, vec![policy], None);
        host
    }

    /// It has trusted subnets, publishes `web` and a remote backend at a VIP, gives `web` an egress
    /// IP, announces one subnet, and routes to another.
    fn gateway() -> Self {
        let mut host = Self::plain();
        let (own, remote) = (net("192.0.2.0/24"), net("203.0.113.0/24"));
        host.add_address(&[own]);
        host.filter.interfaces = Some(["eth0".to_owned()].into());
        host.rules
            .vxlan_interfaces
            .clone_from(&host.filter.interfaces);
        host.filter.outbound.exits = vec![own];

        let vip = ip("192.0.2.50");
        let backend = |address: &str, is_local: bool| Backend {
            address: address.parse().unwrap(),
            is_local,
            uses_snat_address: !is_local,
            needs_router: !is_local,
        };
        let backends = vec![
            backend("10.32.0.2:80", true),
            backend("10.40.0.2:80", false),
        ];
        let frontend = Frontend {
            address: ExternalAddress::Vip(vip),
            protocol: Protocol::Tcp,
            first: 80,
            last: 80,
        };
        let egress = Egress {
            range: range(),
            clients: [(WEB.into(), WEB.into())].into(),
            owner: VipOwner::Here,
            site: Site::Same,
            direct: BTreeSet::new(),
        };
        let vips = &mut host.rules.vips;
        vips.closed = [vip].into();
        vips.transparent = [ip("10.40.0.2")].into();
        vips.snat_addresses = [ip("10.32.0.3")].into();
        vips.ingress = [(frontend, backends)].into();
        vips.egress = [(Source::Vip(vip), egress)].into();
        host.filter.snat_addresses.clone_from(&vips.snat_addresses);

        let announcer = MacAddr::from_peer(2);
        let announced = OwnSubnet {
            is_approved: true,
            is_admitted: true,
            had_route: true,
        };
        let subnets = &mut host.rules.subnets;
        subnets.ranges = vec![range()];
        subnets.masquerades = true;
        subnets.own = [(own, announced)].into();
        subnets.routes = [
            (own, NextHop::Here),
            (remote, NextHop::Announcer(announcer)),
        ]
        .into();
        subnets.announcers = [(announcer, vec![ip("10.40.0.1")])].into();
        host
    }

    /// `web` is the backend of two other hosts and of a shifted range of this one, and has an
    /// egress host in another site. The host cannot forward IPv6.
    fn backend() -> Self {
        let mut host = Self::plain();
        host.has_br_netfilter = true;
        host.add_address(&[]);
        host.filter.inbound.has_remote_clients = true;
        let vips = &mut host.rules.vips;
        vips.ranges = [range()].into();
        let service = Service {
            addresses: [WEB.into(), ip("fd00:32::a20:2")].into(),
            ports: [(Protocol::Tcp, 25, 25), (Protocol::Udp, 7000, 7001)].into(),
        };
        let entrances = [(2, "10.40.0.1"), (3, "10.44.0.1")];
        vips.return_path = ReturnPath {
            services: [("web".to_owned(), service)].into(),
            entrances: entrances
                .map(|(peer, address)| (MacAddr::from_peer(peer), vec![ip(address)]))
                .into(),
            routeless: [WEB.into()].into(),
            bridges_ipv6: true,
            is_confined: true,
            ..ReturnPath::default()
        };
        let frontend = Frontend {
            address: ExternalAddress::Host(IpVersion::V4),
            protocol: Protocol::Udp,
            first: 5000,
            last: 5001,
        };
        vips.ingress = [(frontend, Vec::new())].into();
        let senders = Senders {
            port: 7000,
            addresses: [WEB.into()].into(),
        };
        vips.senders = [(frontend, senders)].into();
        let egress = Egress {
            range: range(),
            clients: [(ip("172.18.0.2"), WEB.into())].into(),
            owner: VipOwner::At(ip("10.40.0.1")),
            site: Site::Other([net("10.99.0.0/24")].into()),
            direct: [net("192.0.2.0/24")].into(),
        };
        vips.egress = [(Source::Host(IpVersion::V4, "vps".to_owned()), egress)].into();
        vips.confined = [("docker_gwbridge".to_owned(), [ip("172.18.0.2")].into())].into();
        host
    }

    /// Gives the host an address on the bridge, and its containers external access.
    fn add_address(&mut self, routed: &[IpNet]) {
        let addresses = [net("10.32.0.1/12")].into();
        self.filter.inbound = Inbound::new(&self.bridge, &[range()].into(), &addresses, routed);
        self.rules.masquerade = Some(Masquerade::new(range()));
        if let Some(hidden) = &mut self.filter.outbound.hidden {
            hidden.serves_containers = true;
        }
    }

    fn enforce(
        &mut self,
        private: Option<PrivatePort>,
        policies: Vec<Object>,
        gateway: Option<BTreeMap<String, BTreeSet<IpAddr>>>,
    ) {
        let pod = Pod {
            name: "web".to_owned(),
            labels: labels([("name", "web")]),
            addresses: [WEB.into()].into(),
            ..Pod::default()
        };
        let member = Member {
            addresses: pod.addresses.clone(),
            other_ports: Vec::new(),
            endpoints: vec![0],
        };
        let objects = Objects {
            pods: vec![pod],
            policies,
            ..Objects::default()
        };
        let mut facts = vec![Fact::Local(PORT.to_owned(), member)];
        let mut networks = Networks {
            ranges: vec![range()],
            ..Networks::default()
        };
        if let Some(port) = private {
            networks.members = [(WEB.into(), Arc::clone(&port.membership))].into();
            facts.push(Fact::Private(PORT.to_owned(), port));
        }
        let permits = Permits {
            ports: [PORT.to_owned()].into(),
            gateway,
            ..Permits::default()
        };
        let (policies, marks) = (objects.resolve(), Marks::new(0));
        let compiler = Compiler::new(&self.bridge, &networks, &policies, &facts, &marks);
        self.enforcement = compiler
            .enforcement()
            .clone()
            .with_permits(Some(permits.into()))
            .with_protection(true);
    }

    fn with_ruleset<T>(&self, work: impl FnOnce(Ruleset<'_>) -> T) -> T {
        let netfilter = [self.has_br_netfilter; 2];
        let latch = Latch::new(
            MacAddr::from_peer(1),
            netfilter,
            &self.rules,
            &self.enforcement,
        );
        work(Ruleset {
            bridge: &self.bridge,
            filter: Some(&self.filter),
            rules: &self.rules,
            enforcement: &self.enforcement,
            latch: Some(&latch),
        })
    }

    /// Writes all parts as a router that has just started would, and lists the result.
    fn write(&self) -> String {
        let mut fastpath = fastpath();
        self.with_ruleset(|ruleset| {
            let parts = ruleset.parts(Grant::All);
            fastpath.firewall.converge(&parts).unwrap();
            assert_eq!(fastpath.firewall.plan(&parts).unwrap(), []);
        });
        listing()
    }

    /// Writes the ruleset as the reconciler does. Returns the components that have failed.
    fn failures(&self, fastpath: &mut weft_fastpath::Fastpath) -> Vec<Component> {
        let mut errors = self.with_ruleset(|ruleset| fastpath.firewall.write(ruleset));
        errors.retain(|_, errors| !errors.is_empty());
        errors.into_keys().collect()
    }
}

fn spoof_check(address: Ipv4Addr) -> SpoofCheck {
    SpoofCheck {
        mac: MacAddr::from_ip(address),
        addresses: [address.into()].into(),
    }
}

fn host_port(port: u16) -> HostPort {
    HostPort {
        protocol: Protocol::Tcp,
        address: None,
        port,
    }
}

/// Lists the chains of all tables by name, with the base chains first. It leaves out what differs
/// between two writes of the same rules: their order, counters, and sets.
fn listing() -> String {
    let mut tables = BTreeMap::<String, BTreeSet<(bool, String)>>::new();
    let shown = run("nft", "--stateless --terse list ruleset");
    for table in shown.split_terminator("\n}\n") {
        let (name, body) = table.split_once('\n').unwrap();
        let chains = body.split("\tchain ").skip(1).map(|chain| {
            let chain = without_hashes(chain.trim_end());
            (!chain.contains(" hook "), format!("\tchain {chain}\n"))
        });
        tables.insert(name.to_owned(), chains.collect());
    }
    let mut text = Vec::new();
    for (name, chains) in tables {
        let chains: String = chains.into_iter().map(|(_, chain)| chain).collect();
        text.push(format!("{name}\n{chains}}}\n"));
    }
    text.concat().replace('\t', "  ")
}

/// Replaces the version of the policies, and the hashes in their names, which follow the compiler.
fn without_hashes(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let words = text.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        if word.len() == 16 && word.chars().all(|c| c.is_ascii_hexdigit()) {
            piece.replace(word, "HASH")
        } else if word.starts_with("0x700000") && word != "0x70000000" {
            piece.replace(word, "VERSION")
        } else {
            piece.to_owned()
        }
    });
    words.collect()
}

fn hosts() -> [(&'static str, Host); 5] {
    [
        ("plain", Host::plain()),
        ("docker", Host::docker()),
        ("kubernetes", Host::kubernetes()),
        ("gateway", Host::gateway()),
        ("backend", Host::backend()),
    ]
}

#[test]
fn each_kind_of_host_has_the_rules_in_its_file() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kernel/rulesets");
    for (name, host) in hosts() {
        let listed = Namespace::new().block_on(|| async { host.write() });
        let file = directory.join(format!("{name}.txt"));
        if std::env::var_os("WEFT_GOLDEN").is_some() {
            std::fs::write(&file, &listed).unwrap();
        }
        let expected = std::fs::read_to_string(&file).unwrap();
        let differing = listed.lines().zip(expected.lines()).find(|(a, b)| a != b);
        assert!(listed == expected, "{name}.txt differs: {differing:#?}");
    }
}

/// The tc filters take any mark as proof of all rules.
#[test]
fn marks_count_only_in_a_table_that_has_its_latch() {
    let gates = |part: &str| {
        let maps = run("nft", "list ruleset");
        let maps = maps
            .split("\n\n")
            .filter(|map| map.contains(&format!("map {part}")));
        let gates = maps.filter(|map| map.contains("mark : verdict"));
        Vec::from_iter(gates.map(|map| map.contains("jump")))
    };
    let host = Host::gateway();
    Namespace::new().block_on(|| async {
        let mut fastpath = fastpath();
        for has_latch in [false, true] {
            host.with_ruleset(|ruleset| {
                let mut parts = ruleset.parts(Grant::All);
                parts.retain(|part| has_latch || part.component != Component::Latch);
                fastpath.firewall.converge(&parts).unwrap();
                // A write of some parts changes nothing about it.
                parts.retain(|part| part.component != Component::Latch);
                assert_eq!(fastpath.firewall.plan(&parts).unwrap(), []);
            });
            for part in ["ports/", "egress/", "subnets/"] {
                assert_eq!(gates(part), [has_latch], "{part}");
            }
        }
    });
}

#[test]
fn any_kind_of_host_turns_into_any_other_without_a_trace() {
    for (name, host) in hosts() {
        Namespace::new().block_on(|| async {
            let fresh = host.write();
            let sets =
                || BTreeSet::from_iter(run("nft", "--terse list sets").lines().map(str::to_owned));
            let fresh_sets = sets();
            for (before, other) in hosts() {
                other.write();
                assert!(host.write() == fresh, "from {before} to {name}");
                assert_eq!(sets(), fresh_sets, "from {before} to {name}");
            }
        });
    }
}

#[test]
fn a_rejected_part_keeps_its_last_rules_and_stops_no_other() {
    Namespace::new().block_on(|| async {
        let mut fastpath = fastpath();
        let mut host = Host::kubernetes();
        let working = host.rules.local_ports;
        let mut rejected = working.unwrap();
        rejected.limits.dns = 0;

        host.rules.local_ports = Some(rejected);
        assert_eq!(host.failures(&mut fastpath), [Component::PortRules]);
        assert!(listing().contains("jump masquerade/postrouting"));
        assert!(
            !fastpath.firewall.has_latch(),
            "it vouches for missing rules"
        );

        host.rules.local_ports = working;
        assert_eq!(host.failures(&mut fastpath), []);
        let complete = listing();
        host.rules.local_ports = Some(rejected);
        assert_eq!(host.failures(&mut fastpath), [Component::PortRules]);
        assert!(listing() == complete);
        assert!(fastpath.firewall.has_latch());
    });
}

#[test]
fn a_container_whose_first_policy_cannot_be_written_has_no_permit() {
    Namespace::new().block_on(|| async {
        let host = Host::kubernetes();
        let mut other = Connection::open(pipeline::PACKETS.id(&host.bridge));
        other.protect(Ownership::Transient).unwrap();
        let empty = Table::default();
        other
            .converge(|found| Table::plan(Some(&empty), found, "", ""))
            .unwrap();

        let mut fastpath = fastpath();
        assert!(host.failures(&mut fastpath).contains(&Component::Policies));
        let permits = run("nft", "list set bridge weft_latch-weft permit/permits");
        assert!(!permits.contains(PORT), "{permits}");
    });
}
