//! The simulator's underlays on real hosts: two routers of which one can dial the other get a
//! direct path, and keep it without any third host.
//!
//! ```text
//!  second LAN ── hosts ── LAN ── edge (NAT) ── internet ── edge ── LAN ── hosts
//!                  └────────────────────── VPN, private line ───────────────┘
//! ```

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rayon::iter::{IntoParallelIterator as _, ParallelIterator as _};
use weft_api::Code;
use weft_gossip::DEFAULT_PORT;
use weft_gossip::sim::underlay::{Cloud, Dependence, Edge, Machine, Medium, Underlay};
use weft_tests::host::{attach_each, peer};
use weft_tests::traffic::wait_reaches;
use weft_tests::{Container, Fabric, Host, deadline, kernel, problems, scenario};

use super::{LIMIT, shell, wait_direct};

/// The segments of the fabric. A cloud's LAN has its index.
const SECOND_LANS: u8 = 10;
const VPN: u8 = 20;
const LINE: u8 = 21;
const INTERNET: u8 = 30;

/// Builds the router of a cloud. Like a real one, it drops in silence what it cannot deliver.
/// Linux filters by address and port, whatever the model has drawn.
fn edge(
    fabric: &Fabric,
    index: u8,
    Cloud {
        edge, range, nat, ..
    }: Cloud,
) -> Result<Host> {
    let router = fabric.host_on(&format!("edge{index}"), &[index, INTERNET])?;
    let public = format!("198.18.{index}");
    let lan = if edge == Edge::Public {
        public.clone()
    } else {
        format!("10.0.{range}")
    };
    let inward = format!("dnat ip prefix to ip daddr map {{ {public}.0/24 : {lan}.0/24 }}");
    let outward = format!("snat ip prefix to ip saddr map {{ {lan}.0/24 : {public}.0/24 }}");
    let [inward, outward] = match edge {
        Edge::Public => [String::new(), String::new()],
        Edge::OneToOne => [format!("iifname eth{INTERNET} {inward};"), outward + ";"],
        Edge::Hairpin => [inward + ";", outward + ";"],
        Edge::Nat => {
            let mut rules = String::new();
            if nat.mapping == Dependence::None {
                for number in (1..=5).chain(51..=55) {
                    let port = nat.public_port(number, DEFAULT_PORT, ([0; 4], 0).into());
                    let source = format!("ip saddr {lan}.{number} udp sport {DEFAULT_PORT}");
                    rules += &format!("{source} snat to {public}.200:{port};");
                }
            }
            [
                String::new(),
                format!("{rules} snat to {public}.200 random;"),
            ]
        }
    };
    let script = format!(
        "ip -4 address flush scope global
         ip address add {lan}.254/24 dev eth{index}
         ip address add 2001:db8:{index}::fe/64 dev eth{index} nodad
         ip address add 198.19.0.1{index}/24 dev eth{INTERNET}
         ip address add 2001:db8:ff::1{index}/64 dev eth{INTERNET} nodad
         for other in 0 1 2; do
           [ $other != {index} ] || continue
           ip route add 198.18.$other.0/24 via 198.19.0.1$other
           ip route add 2001:db8:$other::/64 via 2001:db8:ff::1$other
         done
         ip route add blackhole default
         echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
         nft 'table ip edge {{
           chain in {{ type nat hook prerouting priority -100; {inward} }}
           chain out {{ type nat hook postrouting priority 100; {outward} }}
         }}'"
    );
    shell(&router, &script)?;
    Ok(router)
}

/// Names the interface on a segment. Weft takes one with the name of a TAP device for a tunnel.
fn device(underlay: &Underlay, segment: u8) -> String {
    let is_tunnel = segment == VPN && underlay.is_vpn_a_tunnel;
    format!("{}{segment}", if is_tunnel { "tap" } else { "eth" })
}

/// Gives a host the addresses that the model has for it, instead of those that it had.
fn configure(host: &Host, underlay: &Underlay, node: usize) -> Result<()> {
    let cloud = underlay.machines[node].cloud;
    for segment in [cloud, SECOND_LANS + cloud, VPN, LINE] {
        let device = device(underlay, segment);
        host.netns()
            .ip(&format!("address flush dev {device} scope global"))?;
    }
    for (interface, address) in underlay.addresses(node) {
        let segment = match interface {
            "eth0" | "backup" => cloud,
            "eth1" => SECOND_LANS + cloud,
            "line" => LINE,
            _ => VPN,
        };
        let device = device(underlay, segment);
        host.netns()
            .ip(&format!("address add {address} dev {device} nodad"))?;
        if segment == LINE {
            host.netns()
                .ip(&format!("route add 172.16.0.0/16 dev eth{LINE}"))?;
        }
        if interface == "eth0" {
            let gateway = address
                .hosts()
                .nth(if address.addr().is_ipv4() { 253 } else { 254 });
            host.netns().ip(&format!(
                "route replace default via {}",
                gateway.context("no gateway")?
            ))?;
        }
    }
    Ok(())
}

fn build(fabric: &Fabric, underlay: &Underlay) -> Result<(Vec<Host>, Vec<Host>)> {
    let mut hosts = Vec::new();
    for (node, Machine { cloud, .. }) in underlay.machines.iter().enumerate() {
        let host = fabric.host_on(
            &format!("host{node}"),
            &[*cloud, SECOND_LANS + cloud, VPN, LINE],
        )?;
        let vpn = device(underlay, VPN);
        shell(
            &host,
            &format!("ip link set eth{VPN} down; ip link set eth{VPN} name {vpn} mtu 1280 up"),
        )?;
        configure(&host, underlay, node)?;
        hosts.push(host);
    }
    let edges = (0..)
        .zip(&underlay.clouds)
        .map(|(index, cloud)| edge(fabric, index, *cloud));
    Ok((hosts, edges.collect::<Result<_>>()?))
}

/// Sets the hosts up as the README does. The first join needs an address, which is forgotten
/// between sites. Then the targets of the model are named.
fn set_up(hosts: &mut [Host], underlay: &Underlay) -> Result<()> {
    let typed = format!(
        "{}{}",
        if underlay.has_sites { "quic://" } else { "" },
        underlay.public(0)
    );
    for node in 0..hosts.len() {
        let site = underlay.site(node);
        let mut flags = vec!["--site", &site];
        flags.extend(underlay.has_sites.then_some("--gateway"));
        flags.extend((node == 1).then_some(typed.as_str()));
        if node == 0 {
            hosts[0].init(&flags)?;
        } else {
            let token = hosts[0].expect(&["token"])?;
            hosts[node].join_with(&token, &flags)?;
        }
    }
    if underlay.has_sites {
        hosts[1].expect(&["peer", "forget", &typed])?;
    }
    for &(node, address) in &underlay.targets {
        let target = format!("quic://{}", SocketAddr::new(address, DEFAULT_PORT));
        hosts[node].expect(&["peer", "add", &target])?;
    }
    Ok(())
}

fn check(
    hosts: &[Host],
    containers: &[Container],
    underlay: &Underlay,
    pairs: &[(usize, usize, Medium)],
) -> Result<()> {
    for &(one, two, medium) in pairs {
        for (from, to) in [(one, two), (two, one)] {
            let named = underlay.named_paths(from, to);
            wait_direct(&hosts[from], &hosts[to], |address| {
                let is_named = named.iter().any(|path| path[0] == address);
                underlay.medium(from, address) == medium && (is_named || named.is_empty())
            })?;
        }
        wait_reaches(containers[one].netns(), containers[two].address(), LIMIT)?;
    }
    Ok(())
}

/// Returns a host's public address and port behind a NAT with endpoint-independent mapping.
fn mapped(underlay: &Underlay, node: usize) -> SocketAddr {
    let Machine { cloud, number, .. } = underlay.machines[node];
    let nat = underlay.clouds[usize::from(cloud)].nat;
    let port = nat.public_port(number, DEFAULT_PORT, ([0; 4], 0).into());
    SocketAddr::new(underlay.public(node), port)
}

fn wait_no_session(host: &Host, remote: SocketAddr) -> Result<()> {
    let what = format!("{} has no session with {remote}", host.name());
    let ended = host.wait_status(&what, LIMIT, |status| {
        let mut connections = status["connections"].as_array().into_iter().flatten();
        connections.all(|one| one["remote"] != remote.to_string().as_str())
    });
    ended.map(drop)
}

fn run(fabric: &Fabric, seed: u64) -> Result<()> {
    let mut underlay = Underlay::draw(seed);
    let choice = usize::try_from(seed)?;
    let (mut hosts, _edges) = build(fabric, &underlay)?;
    set_up(&mut hosts, &underlay)?;
    let containers = attach_each(fabric, &hosts)?;
    let pairs = underlay.direct_pairs();
    check(&hosts, &containers, &underlay, &pairs).context("after joining")?;

    let moved = 1 + choice % (hosts.len() - 1);
    let old = mapped(&underlay, moved);
    underlay.machines[moved].number += 50;
    configure(&hosts[moved], &underlay, moved)?;
    // Behind a NAT only the port changes, so `check` would accept a dead session.
    for host in &hosts {
        wait_no_session(host, old)?;
    }
    let pairs = underlay.direct_pairs();
    check(&hosts, &containers, &underlay, &pairs)
        .context(format!("after renumbering host{moved}"))?;

    if underlay.has_sites {
        // The config file brings back the address of the first join.
        underlay.targets.push((1, underlay.public(0)));
    }
    let pairs = underlay.direct_pairs();
    let pair @ (one, two, _) = pairs[choice % pairs.len()];
    Host::kill_all(&mut hosts)?;
    hosts[one].launch(&[])?;
    hosts[two].launch(&[])?;
    check(&hosts, &containers, &underlay, &[pair]).context("alone after a restart")
}

#[test]
fn hosts_that_can_dial_each_other_get_the_best_direct_path() -> Result<()> {
    let seeds = weft_tests::seeds(0..3);
    let failure = |seed| {
        let error = scenario(|fabric| run(fabric, seed)).err()?;
        Some(format!(
            "seed {seed}, {:?}: {error:#}",
            Underlay::draw(seed)
        ))
    };
    let failures: Vec<String> = seeds.into_par_iter().filter_map(failure).collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn offices_whose_nats_change_ports_talk_directly_and_spend_little_on_a_dead_hub() -> Result<()> {
    const SAMPLE: Duration = Duration::from_secs(20);
    scenario(|fabric| {
        let underlay = Underlay::offices();
        let (mut hosts, edges) = build(fabric, &underlay)?;
        set_up(&mut hosts, &underlay)?;
        let containers = attach_each(fabric, &hosts)?;
        check(&hosts, &containers, &underlay, &underlay.direct_pairs())?;

        fabric.silence(&hosts[0])?;
        deadline::pause(LIMIT); // Sleeve gives up within this time.
        let chain = "chain c { type filter hook forward priority 0; }";
        let rule = format!("ip daddr {} counter name hub", underlay.public(0));
        let table = format!("table ip sent {{ counter hub {{}}; {chain}; }}");
        kernel::nft(
            edges[1].netns(),
            &format!("{table}\nadd rule ip sent c {rule}\n"),
        )?;
        let start = deadline::now();
        deadline::pause(SAMPLE);
        let counter: serde_json::Value =
            shell(&edges[1], "nft -j list counter ip sent hub")?.parse()?;
        let bytes = counter["nftables"][1]["counter"]["bytes"].as_u64();
        let daily = bytes.context("no counter")? * 86_400 / (deadline::now() - start).as_secs();
        println!("{daily} bytes a day");
        ensure!((1..10_000_000).contains(&daily), "{daily} bytes a day");
        check(&hosts, &containers, &underlay, &[(1, 2, Medium::Routed)])?;

        fabric.heal()?;
        check(&hosts, &containers, &underlay, &underlay.direct_pairs())
    })
}

#[test]
fn offices_take_a_vpn_only_while_their_hub_cannot_relay() -> Result<()> {
    scenario(|fabric| {
        let mut underlay = Underlay::offices();
        for node in 1..3 {
            underlay.clouds[node].nat.mapping = Dependence::AddressAndPort;
            underlay.machines[node].has_vpn = true;
        }
        let (mut hosts, _edges) = build(fabric, &underlay)?;
        set_up(&mut hosts, &underlay)?;
        let containers = attach_each(fabric, &hosts)?;
        let is_relayed = || {
            hosts[1].wait_status("the hub relays", LIMIT, |status| {
                let peer = peer(status, hosts[2].name());
                peer.is_some_and(|peer| peer["reachable"] == true && peer["address"].is_null())
            })?;
            wait_reaches(containers[1].netns(), containers[2].address(), LIMIT)
        };
        is_relayed()?;
        fabric.silence(&hosts[0])?;
        check(&hosts, &containers, &underlay, &[(1, 2, Medium::Tunnel)])?;
        fabric.heal()?;
        is_relayed().map(drop)
    })
}

#[test]
fn traffic_between_sites_returns_to_a_private_line_and_the_log_says_why() -> Result<()> {
    scenario(|fabric| {
        let mut underlay = Underlay::offices();
        underlay.machines.truncate(2);
        for cloud in &mut underlay.clouds {
            cloud.has_line = true;
        }
        let (mut hosts, _edges) = build(fabric, &underlay)?;
        set_up(&mut hosts, &underlay)?;
        let containers = attach_each(fabric, &hosts)?;
        let takes = |medium| check(&hosts, &containers, &underlay, &[(0, 1, medium)]);
        takes(Medium::Line)?;
        let logged = hosts[1].log()?.len();

        let chain = format!("type filter hook input priority 0; iif eth{LINE} drop;");
        shell(
            &hosts[0],
            &format!("nft 'table ip fault {{ chain c {{ {chain} }}; }}'"),
        )?;
        takes(Medium::Routed)?;
        shell(&hosts[0], "nft delete table ip fault")?;
        takes(Medium::Line)?;

        let log = hosts[1].log()?.split_off(logged);
        for decision in [
            "path failed",
            "the previous path has failed",
            "better than the previous path",
        ] {
            ensure!(log.matches(decision).count() == 1, "{decision}: {log}");
        }
        Ok(())
    })
}

#[test]
fn a_token_with_only_private_addresses_says_so_and_the_command_helps() -> Result<()> {
    let mut underlay = Underlay::offices();
    underlay.machines.truncate(2);
    for cloud in &mut underlay.clouds {
        cloud.edge = Edge::OneToOne;
    }
    scenario(|fabric| {
        let (mut hosts, _edges) = build(fabric, &underlay)?;
        hosts[0].init(&["--site=paris", "--gateway"])?;
        let token = hosts[0].expect(&["token"])?;
        let office = &mut hosts[1];
        let error = office
            .join_with(&token, &["--site=office", "--gateway"])
            .err()
            .context("it has joined")?;
        let said = format!("{error:#}");
        ensure!(
            said.contains("yet: the token has only private")
                && said.contains("peer add quic://ADDRESS"),
            "{said}"
        );

        // The hints outlive a restart, although they are no configuration.
        ensure!(
            !std::fs::read_to_string(office.config_dir().join("weft.toml"))?.contains("10.0.0.1:")
        );
        office.launch(&[])?;
        problems::wait_problem(office, Code::TargetUnreachable)?;
        ensure!(
            problems::in_status(office)?[0].code == Code::TargetUnreachable,
            "{:?}",
            problems::in_status(office)
        );
        office.expect(&["peer", "add", &format!("quic://{}", underlay.public(0))])?;
        office.expect(&["status", "--wait=25s"]).map(drop)
    })
}
