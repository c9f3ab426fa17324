//! A cluster has one MTU. Hosts and containers that differ are reported by name.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use weft_api::Diagnosis;
use weft_tests::problems::{Code, wait_ended, wait_problem};
use weft_tests::traffic::ping;
use weft_tests::{Host, Machine, Netns, deadline, host, scenario};

/// Checks that `weft doctor` names these containers, and passes the check of the MTU only if there
/// are none.
fn doctor_names(host: &Host, containers: Option<&str>) -> Result<()> {
    let found: Diagnosis = serde_json::from_str(&host.weft(&["doctor", "-o", "json"])?.stdout)?;
    let problem = found
        .problems
        .iter()
        .find(|problem| problem.code == Code::ContainerMtu);
    ensure!(
        problem.map(|problem| problem.subject.as_str()) == containers,
        "{found:#?}"
    );
    ensure!(
        found.checks.iter().any(|check| check.check == "mtu") == containers.is_none(),
        "{found:#?}"
    );
    Ok(())
}

#[test]
fn containers_with_another_mtu_are_named_whichever_side_has_changed() -> Result<()> {
    scenario(|fabric| {
        let mut host = fabric.host("host1")?;
        host.launch(&["--mtu", "1400"])?;
        host.wait_ready()?;
        let (mut db, mut web) = (fabric.container("db")?, fabric.container("web")?);
        host.attach_with(&mut db, &["--name", "db"])?;
        host.attach_with(&mut web, &["--name", "web"])?;
        for mtu in ["1300", "1450"] {
            host.terminate()?;
            host.launch(&["--mtu", mtu])?;
            host.wait_ready()?;
            ensure!(wait_problem(&host, Code::ContainerMtu)?.subject == "db, web");
        }
        host.attach_with(&mut db, &["--name", "db"])?;
        doctor_names(&host, Some("web"))?;
        host.attach_with(&mut web, &["--name", "web"])?;
        wait_ended(&host, Code::ContainerMtu)?;
        doctor_names(&host, None)?;
        db.netns().ip("link set eth0 mtu 9000")?;
        doctor_names(&host, Some("db"))?;

        // The host has never run without the setting.
        host.terminate()?;
        host.launch(&["--mtu", "1300"])?;
        host.wait_ready()?;
        host.attach_with(&mut db, &["--name", "db"])?;
        host.attach_with(&mut web, &["--name", "web"])?;
        host.terminate()?;
        host.launch(&[])?;
        host.wait_ready()?;
        host.attach_with(&mut db, &["--name", "db"])?;
        ensure!(has_mtu(db.netns(), "eth0", "1450")?);
        Ok(())
    })
}

fn has_mtu(netns: &Netns, link: &str, mtu: &str) -> Result<bool> {
    let shown = netns.ip(&format!("link show {link}"))?;
    Ok(shown.contains(&format!("mtu {mtu} ")))
}

#[test]
fn a_lower_mtu_spares_running_containers_and_ends_with_its_setting() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        host::mesh(&mut hosts, &[])?;
        let mut old = host::attach_each(fabric, &hosts)?;
        let mut new = fabric.container("new")?;
        let first = hosts[0].address().to_string();
        for (setting, mtu) in [(&["--mtu=1300"][..], "1300"), (&[], "1450")] {
            for host in &mut hosts {
                host.terminate()?;
                host.launch(&[setting, &[first.as_str()]].concat())?;
                host.wait_ready()?;
            }
            let passes = || Ok(ping(old[0].netns(), old[1].address(), 1, 4_000)?.received == 1);
            deadline::until_true("a large ping is answered", Duration::from_secs(30), passes)?;
            hosts[0].attach(&mut new)?;
            ensure!(has_mtu(new.netns(), "eth0", mtu)?);
        }

        // The bridge follows the setting once no container needs more.
        hosts[1].terminate()?;
        hosts[1].launch(&["--mtu=1300", &first])?;
        hosts[1].wait_ready()?;
        hosts[1].attach(&mut old[1])?;
        let is_lowered = || has_mtu(hosts[1].netns(), "weft", "1300");
        deadline::until_true("the bridge follows", Duration::from_secs(30), is_lowered)?;
        Ok(())
    })
}

#[test]
fn a_host_with_a_smaller_underlay_inherits_the_jumbo_frames_of_the_founder() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        let founder = hosts[0].address().to_string();
        hosts[0].netns().ip("link set eth0 mtu 9000")?;
        hosts[0].netns().ip("route add default dev eth0")?;
        fabric.set_port(&hosts[0], 0, "mtu 9000")?;
        hosts[0].launch(&[])?;
        hosts[0].found()?;
        // This capture is opened for one frame size.
        hosts[1].set_capture("pcap");
        hosts[1].launch(&[&founder])?;
        host::settle(&mut hosts)?;
        let containers = host::attach_each(fabric, &hosts)?;
        for (from, to) in [(0, 1), (1, 0)] {
            ensure!(
                containers[from]
                    .netns()
                    .ip("link show eth0")?
                    .contains("mtu 8950")
            );
            let passes = || {
                Ok(ping(
                    containers[from].netns(),
                    containers[to].address(),
                    1,
                    20_000,
                )?
                .received
                    == 1)
            };
            deadline::until_true("a large ping is answered", Duration::from_secs(30), passes)?;
        }

        hosts[1].terminate()?;
        hosts[1].launch(&["--mtu", "1400", &founder])?;
        let problem = wait_problem(&hosts[0], Code::ContainerMtu)?;
        ensure!(
            problem.is_error() && problem.subject == "host2",
            "{problem:?}"
        );
        Ok(())
    })
}

/// Returns the MSS with which the client and the server send. Timestamps must be off.
fn segment_sizes(client: &Netns, server: &Netns, address: IpAddr) -> Result<[u32; 2]> {
    let listener = server.run(|| Ok(TcpListener::bind((address, 0))?))?;
    let to = listener.local_addr()?;
    let (stream, _) = deadline::until("a connection", Duration::from_secs(30), || {
        client.run(|| {
            Ok(Some(TcpStream::connect_timeout(
                &to,
                Duration::from_secs(1),
            )?))
        })
    })?;
    let (accepted, _) = listener.accept()?;
    let mss = |stream: &TcpStream| socket2::SockRef::from(stream).tcp_mss();
    Ok([mss(&stream)?, mss(&accepted)?])
}

#[test]
fn the_mss_of_tcp_that_leaves_the_overlay_fits_the_bridge() -> Result<()> {
    scenario(|fabric| {
        let machines = Machine::several(fabric, 2)?;
        let [host, outside] = [0, 1].map(|at| &machines[at]);
        host.shell(
            "set -e; sysctl net.ipv6.conf.all.forwarding=1
            ip address add fd99::1/64 dev eth0 nodad
            ./weft init --mtu 1400 --ipv6-prefix fd00:32::/96 \
                --routed-subnets 192.0.2.0/24,fd99::/64
            ./weft expose; ip netns add app",
        )?;
        let four = host::first_address(&host.shell("./weft attach app")?)?;
        outside.shell(
            "set -e; sysctl net.ipv4.tcp_timestamps=0; ip address add fd99::2/64 dev eth0 nodad
            ip route add 10.32.0.0/12 via 192.0.2.1; ip route add fd00:32::/96 via fd99::1",
        )?;
        let app = host.netns("app")?;
        let machine = outside.host().netns();
        let versions = [
            ("-4", four.to_string(), "192.0.2.2", 1360),
            ("-6", format!("fd00:32::{four}"), "fd99::2", 1340),
        ];
        for (version, inner, outer, fitting) in versions {
            // The container offers the MSS of a guest. A small one must not be raised.
            for offered in [1440, 1250] {
                let default = app.ip(&format!("{version} route show default"))?;
                let route = Vec::from_iter(default.split(' ').take(5)).join(" ");
                app.ip(&format!("{version} route change {route} advmss {offered}"))?;
                let [_, as_server] = segment_sizes(&app, machine, outer.parse()?)?;
                let [as_client, _] = segment_sizes(machine, &app, inner.parse()?)?;
                let found = [as_server, as_client];
                ensure!(
                    found == [fitting.min(offered); 2],
                    "{version} {offered}: {found:?}"
                );
            }
        }
        Ok(())
    })
}
