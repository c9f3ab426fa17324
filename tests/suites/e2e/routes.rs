//! Subnet routes: machines without a router, behind the hosts that announce their subnets.

mod forwarding;
mod hosts;
mod private;
mod sites;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::docker::IMAGE;
use weft_tests::host::{attach_each, settle};
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::{Echo, TcpFlow, pattern, reaches, tcp_round_trip, wait_reaches};
use weft_tests::wan::Wan;
use weft_tests::{Container, Docker, Fabric, Host, deadline, ensure_in_time, kernel, scenario};

use crate::policy_gaps::{hears, shell, udp};

const SOON: Duration = Duration::from_secs(30);
const SECRET: &str = "a secret of some length";

/// Adds a machine to a segment, with the address `.200` and a default route to `next_hop`.
fn machine(fabric: &Fabric, segment: u8, next_hop: Ipv4Addr) -> Result<Container> {
    let mut machine = fabric.container(&format!("machine{segment}"))?;
    let inside = machine.netns().name();
    fabric.netns().ip(&format!(
        "link add name lan{segment} type veth peer name eth0 netns {inside}"
    ))?;
    fabric
        .netns()
        .ip(&format!("link set dev lan{segment} master seg{segment} up"))?;
    machine.netns().ip("link set dev eth0 gso_max_segs 1 up")?;
    machine
        .netns()
        .ip(&format!("addr add 10.99.{segment}.200/24 dev eth0"))?;
    machine
        .netns()
        .ip(&format!("route add default via {next_hop}"))?;
    machine.set_address(Ipv4Addr::new(10, 99, segment, 200));
    Ok(machine)
}

/// Waits until a datagram arrives, and returns its source address.
fn seen_as(from: &Container, to: &Container) -> Result<IpAddr> {
    let client = udp(from, 0)?;
    let server = udp(to, 0)?;
    deadline::until("a datagram arrives", SOON, || {
        client.send_to(b"?", (to.address(), server.local_addr()?.port()))?;
        Ok(server
            .recv_from(&mut [0; 1])
            .ok()
            .map(|(_, source)| source.ip()))
    })
    .map(|(source, _)| source)
}

/// Waits until a host has exactly these routes.
fn wait_routes(host: &Host, subnets: &[&str]) -> Result<()> {
    let has_them = |status: &serde_json::Value| {
        status["routes"]
            .as_array()
            .is_some_and(|routes| routes.iter().map(|route| &route["subnet"]).eq(subnets))
    };
    host.wait_status("it has its routes", SOON, has_them)
        .map(drop)
}

/// ```text
///   machine ── segment 1 ──┬── host1 ──┬── segment 0 ── host3
///                          └── host2 ──┘
/// ```
#[test]
fn a_machine_reaches_every_host_s_containers_with_its_own_address_through_a_stateful_firewall()
-> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("host1", &[0, 1])?,
            fabric.host_on("host2", &[0, 1])?,
            fabric.host("host3")?,
        ];
        let first = hosts[0].address().to_string();
        let strict = "table ip strict { chain forward { type filter hook forward priority 0; ct \
                      state invalid drop; }; }\n";
        for host in &mut hosts[..2] {
            kernel::nft(host.netns(), strict)?;
            host.launch(&[
                "--routed-subnets",
                "10.99.1.0/24",
                "--no-route-masquerade",
                &first,
            ])?;
        }
        hosts[2].launch(&[&first])?;
        settle(&mut hosts)?;
        wait_routes(&hosts[2], &["10.99.1.0/24"])?;
        let containers = attach_each(fabric, &hosts)?;
        let machine = machine(fabric, 1, hosts[0].addresses()[1])?;
        let _servers = containers
            .iter()
            .map(|one| Echo::start(one.netns()))
            .collect::<Result<Vec<_>>>()?;
        let file = pattern(1 << 18);
        for next_hop in &hosts[..2] {
            machine.netns().ip(&format!(
                "route replace default via {}",
                next_hop.addresses()[1]
            ))?;
            for container in &containers {
                wait_reaches(machine.netns(), container.address(), SOON)?;
                ensure!(tcp_round_trip(machine.netns(), container.address(), &file)? == file);
                ensure!(seen_as(&machine, container)? == machine.address());
                ensure!(seen_as(container, &machine)? == container.address());
            }
        }

        hosts[2].expect(&["doctor", "--outside", &first])?;

        // The announcer in use loses its cable to the LAN, and its router keeps running.
        let used = hosts[2].status()?["routes"][0]["host"].clone();
        let unplugged = usize::from(used == hosts[1].name());
        fabric.set_port(&hosts[unplugged], 1, "down")?;
        machine.netns().ip(&format!(
            "route replace default via {}",
            hosts[1 - unplugged].addresses()[1]
        ))?;
        for container in &containers {
            wait_reaches(container.netns(), machine.address(), SOON)?;
        }
        wait_reaches(hosts[2].netns(), machine.address(), SOON)?;
        ensure!(
            wait_problem(&hosts[2], Code::RouteRefused)?
                .message
                .contains("is down")
        );
        fabric.set_port(&hosts[unplugged], 1, "up")?;
        wait_ended(&hosts[2], Code::RouteRefused)?;

        ensure!(
            hosts[2]
                .expect(&["hide"])?
                .contains("accepts no new connections")
        );
        wait_reaches(containers[2].netns(), machine.address(), SOON)?;

        let policy = fabric.home().join("policy.yaml");
        let block = "{from: [{ipBlock: {cidr: 10.99.1.201/32}}]}";
        let spec =
            format!("spec: {{podSelector: {{}}, policyTypes: [Ingress], ingress: [{block}]}}");
        std::fs::write(
            &policy,
            format!(
                "apiVersion: networking.k8s.io/v1\n\
                 kind: NetworkPolicy\n\
                 metadata: {{name: lan}}\n\
                 {spec}"
            ),
        )?;
        hosts[0].expect(&[
            "policy",
            "apply",
            policy.to_str().context("a path of ours")?,
        ])?;
        let far = containers[2].address();
        deadline::until_true("the policy applies", SOON, || {
            Ok(!reaches(machine.netns(), far)?)
        })?;
        machine.netns().ip("addr add 10.99.1.201/24 dev eth0")?;
        machine.netns().ip(&format!(
            "route replace default via {} src 10.99.1.201",
            hosts[0].addresses()[1]
        ))?;
        wait_reaches(machine.netns(), far, SOON)?;

        hosts[2].expect(&["reset", "--force"])?;
        ensure!(!shell(&hosts[2], "ip rule")?.contains("fwmark"));
        Ok(())
    })
}

/// Docker gives its containers a default route on another interface, and masquerades what they send
/// there.
#[test]
fn a_container_of_docker_and_a_machine_reach_each_other_with_their_own_addresses() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let docker = Docker::start(fabric, &hosts[1])?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&["--routed-subnets", "10.99.1.0/24", "--no-route-masquerade"])?;
        hosts[1].launch(&[&first])?;
        settle(&mut hosts)?;
        docker.wait()?;
        docker.expect(&[
            "network",
            "create",
            "-d",
            "weft",
            "--ipam-driver",
            "weft",
            "--subnet=10.32.0.0/12",
            "mynet",
        ])?;
        docker.expect(&[
            "run",
            "-d",
            "--name",
            "web",
            "--network",
            "mynet",
            IMAGE,
            "/bin/sleep",
            "1000",
        ])?;
        let format = "{{.NetworkSettings.Networks.mynet.IPAddress}}";
        let web: Ipv4Addr = docker
            .expect(&["inspect", "-f", format, "web"])?
            .trim()
            .parse()?;
        let machine = machine(fabric, 1, hosts[0].addresses()[1])?;
        kernel::drop_arriving(machine.netns(), &format!("ip saddr != {web}"))?;
        let ping = [
            "exec",
            "web",
            "/bin/ping",
            "-c",
            "1",
            "-W",
            "1",
            "10.99.1.200",
        ];
        deadline::until_true("web reaches the machine", SOON, || {
            Ok(docker.docker(&ping)?.code == 0)
        })?;
        wait_reaches(machine.netns(), web, SOON)?;
        docker.expect(&["rm", "-f", "web"]).map(drop)
    })
}

#[test]
fn a_host_reaches_its_own_link_without_the_announcer_and_is_reached_like_a_machine() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        let first = hosts[0].address().to_string();
        hosts[0].launch(&["--routed-subnets", "10.99.0.0/16", "--no-route-masquerade"])?;
        hosts[1..]
            .iter_mut()
            .try_for_each(|host| host.launch(&[&first]))?;
        settle(&mut hosts)?;
        hosts[2].expect(&["expose"])?;
        hosts
            .iter()
            .try_for_each(|host| wait_routes(host, &["10.99.0.0/16"]))?;
        let containers = attach_each(fabric, &hosts)?;
        let machine = machine(fabric, 0, hosts[0].address())?;
        ensure!(seen_as(&containers[2], &machine)? == hosts[2].address());
        // Without external access, only the announcer leads there.
        ensure!(seen_as(&containers[1], &machine)? == containers[1].address());
        wait_reaches(containers[1].netns(), hosts[2].address(), SOON)?;
        fabric.silence(&hosts[0])?;
        wait_reaches(containers[2].netns(), machine.address(), SOON).map(drop)
    })
}

#[test]
fn an_announcer_that_owns_a_vip_asks_for_a_backend_of_its_own() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [fabric.host_on("host1", &[0, 1])?, fabric.host("host2")?];
        let first = hosts[0].address().to_string();
        hosts[0].launch(&["--routed-subnets", "10.99.1.0/24"])?;
        hosts[1].launch(&[&first])?;
        settle(&mut hosts)?;
        wait_routes(&hosts[1], &["10.99.1.0/24"])?;
        let mut client = fabric.container("client")?;
        hosts[1].attach(&mut client)?;
        let far = fabric.container("far")?;
        hosts[1].expect(&["attach", "--name", "web", far.netns().name()])?;
        hosts[0].expect(&["publish", "10.99.1.50:80/udp", "web:80"])?;
        hosts[0].wait_status("it warns", SOON, |status| {
            status["problems"].to_string().contains("subnet route")
        })?;

        let near = fabric.container("near")?;
        hosts[0].expect(&["attach", "--name", "web", near.netns().name()])?;
        wait_ended(&hosts[0], Code::VipWithoutBackend)?;
        let server = udp(&near, 80)?;
        deadline::until_true("the client is served", SOON, || {
            udp(&client, 0)?.send_to(b"?", "10.99.1.50:80")?;
            Ok(hears(&server))
        })
        .map(drop)
    })
}

/// ```text
///   machine ──┬── east1 ──┬── internet ── west1 ── machine
///             └── east2 ──┘                                   the next hop in the east is a VIP
/// ```
fn survives_the_power_loss_of(
    gateway: impl Fn(&serde_json::Value) -> &serde_json::Value,
) -> Result<()> {
    scenario(|fabric| {
        let mut hosts = [
            fabric.host_on("east1", &[0])?,
            fabric.host_on("east2", &[0])?,
            fabric.host_on("west1", &[1])?,
        ];
        hosts.iter_mut().for_each(|host| host.set_secret(SECRET));
        let wan = Wan::new(fabric, &hosts)?;
        wan.allow_only(&[6783])?;
        wan.set_distance(Duration::from_millis(10), 0);
        let [one, two] = [0, 1].map(|index| hosts[index].address().to_string());
        for host in &mut hosts[..2] {
            host.launch(&[
                "--site",
                "east",
                "--gateway",
                "--routed-subnets",
                "10.99.0.0/24",
                "--no-route-masquerade",
                &one,
                &two,
            ])?;
        }
        let [one, two] = [one, two].map(|address| format!("quic://{address}"));
        hosts[2].launch(&[
            "--site",
            "west",
            "--gateway",
            "--routed-subnets",
            "10.99.1.0/24",
            "--no-route-masquerade",
            &one,
            &two,
        ])?;
        settle(&mut hosts)?;
        for host in &hosts {
            wait_routes(host, &["10.99.0.0/24", "10.99.1.0/24"])?;
        }
        hosts[0].expect(&["egress", "next-hop", "10.99.0.100"])?;
        let east = machine(fabric, 0, Ipv4Addr::new(10, 99, 0, 100))?;
        let west = machine(fabric, 1, hosts[2].address())?;
        wait_reaches(west.netns(), east.address(), SOON)?;
        ensure!(seen_as(&west, &east)? == west.address());
        ensure!(seen_as(&east, &west)? == east.address());

        let stream = TcpFlow::start(&west, &east, Duration::from_millis(50))?;
        deadline::pause(Duration::from_secs(2));
        let status = hosts[2].status()?;
        let lost = hosts
            .iter_mut()
            .find(|host| gateway(&status) == host.name())
            .context("no such gateway")?;
        let began = deadline::now();
        fabric.silence(lost)?;
        lost.kill()?;
        wait_reaches(west.netns(), east.address(), SOON)?;
        deadline::pause(Duration::from_secs(2));
        let ended = deadline::now();
        let gap = stream.finish()?.longest_gap(began, ended);
        ensure_in_time!(
            gap < Duration::from_secs(3),
            "the stream stood still for {gap:?}"
        );
        Ok(())
    })
}

#[test]
fn a_connection_between_two_lans_survives_the_power_loss_of_the_announcer_in_use() -> Result<()> {
    survives_the_power_loss_of(|status| &status["routes"][0]["host"])
}

#[test]
fn a_connection_between_two_lans_survives_the_power_loss_of_the_next_hop() -> Result<()> {
    survives_the_power_loss_of(|status| &status["egress"][0]["host"])
}

#[test]
fn a_members_route_needs_the_approval_of_an_admin_who_cannot_allow_the_default_route() -> Result<()>
{
    scenario(|fabric| {
        let [admin, member] = &crate::membership::cluster(fabric, "")?;
        let host = admin.host();
        member.weft("init --routed-subnets 192.0.2.0/24")?;
        ensure!(wait_problem(host, Code::RouteRefused)?.subject == "192.0.2.0/24");
        wait_routes(host, &[])?;
        admin.weft("route 192.0.2.0/24 host2")?;
        wait_ended(host, Code::RouteRefused)?;
        wait_routes(host, &["192.0.2.0/24"])?;
        ensure!(
            wait_problem(host, Code::RouteUnreachable)?
                .message
                .contains("no working route")
        );
        member
            .host()
            .netns()
            .ip("route add 192.0.2.0/24 dev eth0")?;
        wait_ended(host, Code::RouteUnreachable)?;
        ensure!(member.weft("route 192.0.2.0/24 host2 --remove").is_err());
        admin.weft("route 192.0.2.0/24 host2 --remove")?;
        wait_routes(host, &[])?;

        admin.weft("route 0.0.0.0/0 host2")?;
        let config = member.shell("cat /etc/weft/weft.toml")?;
        for (subnet, reason) in [
            ("0.0.0.0/0", "default route"),
            ("10.33.0.0/24", "container range"),
            ("2001:db8::/64", "IP version"),
        ] {
            member.says(&format!("init --routed-subnets {subnet}"), 1, reason)?;
            ensure!(member.shell("cat /etc/weft/weft.toml")? == config);
        }
        member.shell("sed -i s,192.0.2.0/24,0.0.0.0/0, /etc/weft/weft.toml; ./weft init")?;
        host.wait_status("the refusal", SOON, |status| {
            status["problems"].to_string().contains("default route")
        })?;
        wait_routes(host, &[])
    })
}
