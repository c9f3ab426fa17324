//! Routed subnets between sites: nothing for them takes the default route.
//!
//! ```text
//!   machine ── segment 0 ── east1 ── internet ── west1 ── segment 1 ── machine
//! ```

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weft_tests::host::settle;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::{Echo, pattern, reaches, tcp_round_trip, wait_reaches};
use weft_tests::wan::Wan;
use weft_tests::{Container, Fabric, Host, deadline, kernel, scenario};

use super::{SECRET, SOON, machine, seen_as, wait_routes};
use crate::policy_gaps::{hears, shell, udp};

const EAST: [&str; 3] = ["--site=east", "--gateway", "--routed-subnets=10.99.0.0/24"];
const WEST: &str = "10.99.1.0/24";

/// Counts the packets that reach the internet from the east with a destination in the west's LAN.
pub(super) fn watch_leaks(fabric: &Fabric) -> Result<impl Fn() -> Result<bool>> {
    let rule = format!("iifname seg0 ip daddr {WEST} fib daddr type != local counter");
    // In one rule, nft 1.0.6 would merge two `!=` on the ports into a single comparison.
    let mesh = "th dport 6783 accept; th sport 6783 accept";
    kernel::nft(
        fabric.netns(),
        &format!(
            "table ip tap {{ chain tap {{ type filter hook forward priority -300; {mesh}; oifname \
             internet {rule}; }}; }}\n"
        ),
    )?;
    Ok(|| Ok(!kernel::nft(fabric.netns(), "list table ip tap\n")?.contains("packets 0")))
}

fn launch_gateway(host: &mut Host, site: &str, east: Ipv4Addr, subnet: Option<&str>) -> Result<()> {
    let target = format!("quic://{east}");
    let mut flags = vec!["--site", site, "--gateway", &target];
    flags.extend(
        subnet
            .into_iter()
            .flat_map(|subnet| ["--routed-subnets", subnet]),
    );
    host.launch(&flags)
}

fn send(clients: &[&Container], to: &Container) -> Result<()> {
    clients
        .iter()
        .try_for_each(|client| reaches(client.netns(), to.address()).map(drop))
}

#[test]
fn a_known_subnet_takes_the_default_route_only_after_a_withdrawal() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        let _wan = Wan::new(fabric, &hosts)?;
        let hub = hosts[0].address();
        shell(
            &hosts[0],
            "sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=2",
        )?;
        hosts[0].launch(&EAST)?;
        launch_gateway(&mut hosts[1], "west", hub, None)?;
        settle(&mut hosts)?;
        let [east, west] = &mut hosts;
        east.expect(&["expose"])?;
        let mut app = fabric.container("app")?;
        east.attach(&mut app)?;
        let near = machine(fabric, 0, hub)?;
        let far = machine(fabric, 1, Ipv4Addr::new(10, 99, 1, 254))?;

        // A flow that is older than the route joins it. The far machine has no return route.
        let client = udp(&app, 0)?;
        let server = udp(&far, 514)?;
        kernel::drop_arriving(
            far.netns(),
            &format!("ip saddr != {} udp dport 514", west.address()),
        )?;
        client.send_to(b"?", (far.address(), 514))?;
        west.terminate()?;
        launch_gateway(west, "west", hub, Some(WEST))?;
        deadline::until_true("the old flow arrives", SOON, || {
            client.send_to(b"?", (far.address(), 514))?;
            Ok(hears(&server))
        })?;
        let has_leaked = watch_leaks(fabric)?;
        wait_reaches(near.netns(), far.address(), SOON)?;
        ensure!(seen_as(&near, &far)? == west.address());

        // The gateway itself replies through the overlay, with more than fits into one packet.
        far.netns()
            .ip(&format!("route add 10.99.0.0/24 via {}", west.address()))?;
        let _server = Echo::start(east.netns())?;
        let file = pattern(1 << 18);
        ensure!(tcp_round_trip(far.netns(), hub, &file)? == file);
        ensure!(!has_leaked()?, "while the router runs");

        east.kill()?;
        for damage in ["nft flush ruleset", "ip link set weft down"] {
            shell(east, damage)?;
            send(&[&app, &near], &far)?;
            ensure!(!has_leaked()?, "after `{damage}`");
        }
        east.launch(&EAST)?;
        wait_reaches(app.netns(), far.address(), SOON)?;

        west.expect(&["reset", "--force"])?;
        wait_routes(east, &["10.99.0.0/24"])?;
        east.terminate()?;
        east.launch(&EAST)?;
        ensure!(wait_problem(east, Code::RouteUnreachable)?.subject == WEST);
        send(&[&app, &near], &far)?;
        ensure!(!has_leaked()?, "without an announcer");

        east.expect(&["route", WEST, "west1", "--remove"])?;
        wait_ended(east, Code::RouteUnreachable)?;
        send(&[&app], &far)?;
        ensure!(has_leaked()?, "the subnet is still blocked");
        Ok(())
    })
}

#[test]
fn one_prefix_in_two_sites_is_two_networks() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("west1", &[1])?,
            fabric.host_on("south1", &[2])?,
        ];
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        let _wan = Wan::new(fabric, &hosts)?;
        let [east, west, south] = &mut hosts;
        east.launch(&EAST[..2])?;
        launch_gateway(west, "west", east.address(), Some(WEST))?;
        wait_routes(east, &[WEST])?;
        launch_gateway(south, "south", east.address(), Some(WEST))?;
        wait_problem(east, Code::RouteConflict)?;
        west.kill()?;
        ensure!(
            wait_problem(east, Code::RouteUnreachable)?
                .message
                .contains("west1")
        );

        launch_gateway(west, "west", east.address(), None)?;
        wait_ended(east, Code::RouteConflict)?;
        east.wait_status("the south has the subnet", SOON, |status| {
            status["routes"][0]["host"] == "south1"
        })
        .map(drop)
    })
}
