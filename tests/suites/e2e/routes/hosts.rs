//! Subnet routes apply to the hosts themselves, except where that would cut a host off.
//!
//! ```text
//!   segment 0 ── east1 ── internet, without NAT ── west1 ── segment 1 ── machine
//! ```

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::{Client, Request};
use weft_tests::dns;
use weft_tests::host::{cluster, first_address};
use weft_tests::problems::{Code, find, follow_remedy, wait_ended, wait_problem};
use weft_tests::traffic::{ECHO_PORT, Echo, reaches, tcp_round_trip, wait_reaches};
use weft_tests::wan::{Edge, Wan};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

use super::sites::watch_leaks;
use super::{SOON, machine, wait_routes};
use crate::policy_gaps::shell;

const EAST: &str = "10.99.0.0/24";
const WEST: &str = "10.99.1.0/24";
/// Prints what Weft changes on a host apart from interfaces and nftables.
const ROUTING: &str =
    "ip rule; ip -4 route show table all | sort; sysctl net.ipv4.conf.eth0.src_valid_mark";

struct Sites {
    east: Host,
    west: Host,
    /// A machine in the west, whose default route is the internet.
    far: Container,
    /// The output of [`ROUTING`] on east1 without Weft.
    pristine: String,
    _wan: Wan,
}

impl Sites {
    /// Both gateways announce their LANs, but west1 is a member, and awaits its approval.
    fn new(fabric: &Fabric) -> Result<Self> {
        let hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        let wan = Wan::new(fabric, &hosts)?;
        wan.set_edge(1, Edge::Public)?;
        let [mut east, mut west] = hosts;
        shell(
            &east,
            "sysctl -w net.ipv4.conf.default.rp_filter=1 net.ipv4.conf.eth0.rp_filter=1",
        )?;
        let pristine = shell(&east, ROUTING)?;
        east.init(&["--site=east", "--gateway", "--routed-subnets", EAST])?;
        west.join(
            &east,
            &["--site=west", "--gateway", "--routed-subnets", WEST],
        )?;
        wait_routes(&west, &[EAST])?;
        let far = machine(fabric, 1, Ipv4Addr::new(10, 99, 1, 254))?;
        Ok(Self {
            east,
            west,
            far,
            pristine,
            _wan: wan,
        })
    }

    fn approve(&self) -> Result<()> {
        self.east.expect(&["route", WEST, "west1"])?;
        deadline::until_true("east1 has the route", SOON, || {
            Ok(self
                .east
                .netns()
                .ip("route get 10.99.1.200")?
                .contains("dev weft"))
        })?;
        wait_reaches(self.east.netns(), self.far.address(), SOON).map(drop)
    }
}

fn passes(mut from: &TcpStream, mut to: &TcpStream) -> Result<()> {
    from.write_all(b"?")?;
    to.set_read_timeout(Some(SOON))?;
    Ok(to.read_exact(&mut [0])?)
}

#[test]
fn a_session_by_a_nic_survives_a_new_route_and_the_loss_of_its_announcer() -> Result<()> {
    scenario(|fabric| {
        let sites = Sites::new(fabric)?;
        let listener = sites
            .east
            .netns()
            .run(|| Ok(TcpListener::bind((sites.east.address(), 22))?))?;
        let connect = || {
            sites
                .far
                .netns()
                .run(|| Ok(TcpStream::connect_timeout(&listener.local_addr()?, SOON)?))
        };
        let client = connect()?;
        let (server, _) = listener.accept()?;

        sites.approve()?;
        passes(&server, &client)?;
        passes(&client, &server)?;

        sites.west.expect(&["reset", "--force"])?;
        wait_routes(&sites.east, &[EAST])?;
        passes(&server, &client)?;
        connect()?;

        sites.east.expect(&["reset", "--force"])?;
        let routing = shell(&sites.east, ROUTING)?;
        ensure!(routing == sites.pristine, "a reset has left\n{routing}");
        Ok(())
    })
}

#[test]
fn without_router_rules_and_bridge_only_the_api_server_is_reached() -> Result<()> {
    scenario(|fabric| {
        let mut sites = Sites::new(fabric)?;
        let far = sites.far.address();
        let _api_server = Echo::start(sites.far.netns())?;
        let addresses = vec![SocketAddr::from((far, ECHO_PORT))];
        Client::new(sites.east.socket()).call(&Request::SetApiServers { addresses })?;
        sites.approve()?;
        // The next router must know the API server by itself.
        sites.east.terminate()?;
        sites.east.launch(&[])?;
        sites.east.wait_ready()?;

        sites.east.kill()?;
        shell(
            &sites.east,
            "nft flush ruleset; conntrack -F; ip link del weft",
        )?;
        let has_leaked = watch_leaks(fabric)?;
        for address in ["10.99.1.200", "10.32.0.77"] {
            ensure!(
                sites
                    .east
                    .netns()
                    .ip(&format!("route get {address}"))
                    .is_err(),
                "{address} has a route"
            );
        }
        ensure!(!matches!(reaches(sites.east.netns(), far), Ok(true)) && !has_leaked()?);
        ensure!(tcp_round_trip(sites.east.netns(), far, b"?")? == b"?");

        sites.east.launch(&[])?;
        wait_reaches(sites.east.netns(), far, SOON).map(drop)
    })
}

#[test]
fn a_gateway_returns_although_the_name_of_its_peer_does_not_resolve() -> Result<()> {
    scenario(|fabric| {
        let mut sites = Sites::new(fabric)?;
        sites.approve()?;
        // East cannot dial a site behind NAT, so west has to remember the address.
        sites.west.terminate()?;
        shell(
            &sites.west,
            "nft 'table ip nat { chain in { type filter hook input priority 0; iifname eth1 ct \
             state new drop; }; }'; conntrack -F",
        )?;
        sites.west.launch(&["quic://east1.invalid"])?;
        wait_reaches(sites.east.netns(), sites.far.address(), SOON).map(drop)
    })
}

#[test]
fn neither_a_bridge_address_nor_an_unapproved_subnet_opens_anything() -> Result<()> {
    scenario(|fabric| {
        let Sites {
            east, west, far, ..
        } = &Sites::new(fabric)?;
        let status = east.wait_status("it has an address", SOON, |status| {
            status["peer"]["bridge_addresses"][0].is_string()
        })?;
        let bridge: std::net::IpAddr = status["peer"]["bridge_addresses"][0]
            .as_str()
            .unwrap_or_default()
            .parse()?;
        let mut app = fabric.container("app")?;
        west.attach(&mut app)?;
        wait_reaches(east.netns(), app.address(), SOON)?;
        ensure!(!reaches(app.netns(), bridge)? && !reaches(west.netns(), bridge)?);
        east.expect(&["expose"])?;
        wait_reaches(west.netns(), bridge, SOON)?;

        far.netns()
            .ip(&format!("route add 10.32.0.0/12 via {}", west.address()))?;
        ensure!(!reaches(far.netns(), app.address())?);
        east.expect(&["route", WEST, "west1"])?;
        wait_reaches(far.netns(), app.address(), SOON).map(drop)
    })
}

/// The rules of wg-quick's full tunnel. They have no priority, so they precede all others.
const VPN_RULES: [&str; 2] = [
    "not fwmark 51820 table 51820",
    "table main suppress_prefixlength 0",
];

fn change_vpn(host: &Host, verb: &str) -> Result<()> {
    let lines = VPN_RULES.map(|rule| format!("ip rule {verb} {rule}"));
    shell(host, &lines.join("; ")).map(drop)
}

fn wait_route(host: &Host, query: &str, expected: &str) -> Result<()> {
    deadline::until(&format!("{query} leads to {expected}"), SOON, || {
        let route = host.netns().ip(&format!("route get {query}"))?;
        ensure!(route.contains(expected), "{route}");
        Ok(Some(()))
    })
    .map(drop)
}

#[test]
fn a_remote_subnet_passes_the_rules_of_a_vpn_and_nothing_else_does() -> Result<()> {
    scenario(|fabric| {
        let mut sites = Sites::new(fabric)?;
        sites.approve()?;
        let east = &mut sites.east;
        shell(
            east,
            "ip route add default via 10.99.0.254 table 51820
            ip rule add to 10.99.1.77 prohibit priority 500",
        )?;
        let before = east.netns().ip("rule")?;
        for restart in 0..12 {
            change_vpn(east, "add")?;
            wait_route(east, "10.99.1.200", "dev weft")?;
            if restart == 0 {
                east.terminate()?;
                east.launch(&[])?;
                wait_reaches(east.netns(), sites.far.address(), SOON)?;
                wait_ended(east, Code::RouteDiverted)?;
            }
            wait_route(east, "198.51.100.1", "table 51820")?;
            wait_route(east, "10.99.1.200 ipproto udp dport 6783", "table 51820")?;
            ensure!(east.netns().ip("route get 10.99.1.77").is_err());
            change_vpn(east, "del")?;
            deadline::until_true("the rules are as before", SOON, || {
                let count = |rules: &str| rules.lines().count();
                Ok(count(&east.netns().ip("rule")?) == count(&before))
            })?;
        }
        Ok(())
    })
}

#[test]
fn a_program_that_insists_on_the_first_rule_is_reported_and_the_command_helps() -> Result<()> {
    scenario(|fabric| {
        let sites = Sites::new(fabric)?;
        sites.approve()?;
        let east = &sites.east;
        shell(east, "ip route add default via 10.99.0.254 table 51820")?;
        change_vpn(east, "add")?;
        deadline::until_true("the router gives way", SOON, || {
            if east.netns().ip("route get 10.99.1.200")?.contains("weft") {
                let first = east.netns().ip("rule show table 51820")?;
                let (priority, _) = first.split_once(':').unwrap_or_default();
                change_vpn(east, "add")?;
                east.netns()
                    .ip(&format!("rule del priority {priority} table 51820"))?;
            }
            // A busy router also has the problem for a moment, before it moves its rules.
            let problem = find(east, Code::RouteDiverted)?;
            if problem.is_none_or(|one| one.subject != WEST) {
                return Ok(false);
            }
            deadline::pause(Duration::from_secs(2));
            Ok(!east.netns().ip("route get 10.99.1.200")?.contains("weft"))
        })?;
        follow_remedy(east, Code::RouteDiverted)?;
        sites.approve()
    })
}

#[test]
fn the_longest_prefix_wins_and_a_vanished_route_falls_back_to_the_overlay() -> Result<()> {
    const INNER: &str = "10.99.1.64/28";
    scenario(|fabric| {
        let mut sites = Sites::new(fabric)?;
        sites.west.terminate()?;
        sites
            .west
            .launch(&["--routed-subnets", &format!("{WEST},{INNER}")])?;
        sites.approve()?;
        let east = &mut sites.east;
        east.expect(&["route", INNER, "west1"])?;
        let wait_device = |host: &Host, last: u8, device: &str| {
            let get = format!("route get 10.99.1.{last}");
            deadline::until_true(&get, SOON, || Ok(host.netns().ip(&get)?.contains(device)))
        };
        // These two lose, so the warnings below end although they stay.
        for covering in ["10.99.0.0/16", "10.99.1.0/24"] {
            let add = format!("route add {covering} via 10.99.0.254 metric 9");
            east.netns().ip(&add)?;
        }
        for route in ["10.99.1.0/25 via 10.99.0.254", "10.99.1.0/24 dev eth0"] {
            east.netns().ip(&format!("route add {route}"))?;
            let problem = wait_problem(east, Code::RouteOverlap)?;
            ensure!(problem.message.contains("take the host's"), "{problem:?}");
            wait_device(east, 9, "eth0")?;
            east.netns().ip(&format!("route del {route}"))?;
            wait_ended(east, Code::RouteOverlap)?;
            wait_device(east, 9, "weft")?;
        }

        east.netns().ip("route add 10.99.1.0/25 via 10.99.0.254")?;
        wait_device(east, 100, "eth0")?;
        wait_device(east, 70, "weft")?;
        east.netns().ip("route add blackhole 10.99.1.240/28")?;
        deadline::until_true("the blackhole wins", SOON, || {
            Ok(east.netns().ip("route get 10.99.1.241").is_err())
        })?;
        east.netns().ip("route del 10.99.1.240/28")?;
        east.kill()?;
        east.netns().ip("route del 10.99.1.0/25")?;
        wait_device(east, 100, "weft")?;

        east.launch(&[])?;
        east.wait_ready()?;
        east.expect(&["reset", "--force"])?;
        shell(east, "ip route del 10.99.0.0/16; ip route del 10.99.1.0/24")?;
        ensure!(shell(east, ROUTING)? == sites.pristine);
        Ok(())
    })
}

#[test]
fn a_guest_takes_a_route_unless_it_may_be_a_stranger_or_a_container_with_a_policy() -> Result<()> {
    scenario(|fabric| {
        let sites = Sites::new(fabric)?;
        let east = &sites.east;
        let mut guest = fabric.container("guest")?;
        let name = guest.netns().name();
        shell(
            east,
            &format!(
                "sysctl net.ipv4.ip_forward=1
                ip link add virbr0 up type bridge; ip address add 172.17.0.1/24 dev virbr0
                ip link add veth0 up master virbr0 type veth peer eth1 netns {name}"
            ),
        )?;
        let netns = guest.netns().clone();
        netns.ip("link set eth1 up")?;
        netns.ip("address add 172.17.0.2/24 dev eth1")?;
        netns.ip("route add default via 172.17.0.1")?;
        sites.approve()?;
        let has_leaked = watch_leaks(fabric)?;
        let wait_until = |what, is_open| {
            deadline::until_true(what, SOON, || {
                Ok(reaches(&netns, sites.far.address())? == is_open)
            })
        };
        wait_until("the guest takes the route", true)?;
        shell(east, "ip link add eth9 master virbr0 type veth peer switch")?;
        wait_until("a NIC closes the bridge", false)?;
        shell(east, "ip link del eth9")?;
        wait_until("the bridge is open again", true)?;
        for iptables in ["iptables-nft", "iptables-legacy"] {
            shell(east, &format!("{iptables} -P FORWARD DROP"))?;
            deadline::until_true("Weft has added its rules", SOON, || {
                Ok(shell(east, &format!("{iptables} -S"))?.contains(&format!("-s {EAST} -o weft")))
            })?;
            wait_ended(east, Code::KernelFailed)?;
            wait_until("the host's firewall stops the guest", false)?;
            shell(east, &format!("{iptables} -P FORWARD ACCEPT"))?;
        }

        let policy = fabric.home().join("policy.yaml");
        std::fs::write(
            &policy,
            "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed},
              spec: {podSelector: {}, policyTypes: [Egress]}}",
        )?;
        east.expect(&["policy", "apply", &policy.to_string_lossy()])?;
        east.attach_with(&mut guest, &["--no-default-route"])?;
        wait_until("the policy applies", false)?;
        netns.ip("address add 172.30.0.9 dev eth1")?;
        netns.ip("route replace default via 172.17.0.1 src 172.30.0.9")?;
        shell(east, "ip route add 172.30.0.9 dev virbr0")?;
        ensure!(!reaches(&netns, sites.far.address())? && !has_leaked()?);
        Ok(())
    })
}

#[test]
fn the_next_vlan_of_a_site_does_not_depend_on_its_announcer() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host("host1")?,
            fabric.host("host2")?,
            fabric.host_on("database", &[1])?,
        ];
        fabric.route(&hosts)?;
        cluster(&mut hosts[..2], &[])?;
        let [announcer, neighbour, database] = &mut hosts;
        announcer.terminate()?;
        announcer.launch(&["--routed-subnets", WEST])?;
        wait_routes(neighbour, &[WEST])?;
        announcer.kill()?;
        neighbour.terminate()?;
        neighbour.launch(&[])?;
        wait_problem(neighbour, Code::PeerUnreachable)?;
        wait_reaches(neighbour.netns(), database.address(), SOON).map(drop)
    })
}

#[test]
fn a_host_has_a_name_only_while_it_is_exposed_and_no_container_has_it() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        cluster(&mut hosts, &[])?;
        let mut client = fabric.container("client")?;
        hosts[0].attach(&mut client)?;
        wait_reaches(hosts[1].netns(), client.address(), SOON)?;
        let wait_answer = |expected| {
            let is_right = || Ok(dns::resolve(client.netns(), "host2.weft.internal")? == expected);
            deadline::until_true(&format!("host2 is {expected:?}"), SOON, is_right).map(drop)
        };
        wait_answer(None)?;
        let bridge = first_address(&hosts[1].expect(&["expose"])?)?;
        wait_answer(Some(bridge))?;
        hosts[1].expect(&["hide"])?;
        wait_answer(None)?;
        ensure!(!reaches(client.netns(), bridge)? && reaches(hosts[1].netns(), client.address())?);

        hosts[1].expect(&["expose"])?;
        wait_answer(Some(bridge))?;
        let mut namesake = fabric.container("namesake")?;
        wait_answer(Some(
            hosts[1].attach_with(&mut namesake, &["--name", "host2"])?,
        ))
    })
}
