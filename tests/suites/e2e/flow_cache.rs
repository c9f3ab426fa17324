//! The flow cache under real routers. `fastpath/cache/tests` has its rules in detail.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weft_tests::counters::Counters;
use weft_tests::host::{cluster, mesh, wait_all_on};
use weft_tests::policies::file::{WEB, apply};
use weft_tests::traffic::{pattern, wait_reaches};
use weft_tests::{Container, Fabric, Host, deadline, scenario};

use super::policy_gaps::shell;

const LIMIT: Duration = Duration::from_secs(30);
const HITS: &str = r#"weft_flow_cache_packets_total{result="hit"}"#;
const BYTES: &str = "weft_datapath_bytes_total";
const EXCHANGES: u32 = 200;
const PIECE: u32 = 1000;

/// Sends pieces there and back.
fn chat(client: &TcpStream, server: &TcpStream) -> Result<()> {
    let piece = pattern(PIECE as usize);
    for _ in 0..EXCHANGES {
        for (mut from, mut to) in [(client, server), (server, client)] {
            let mut arrived = vec![0; piece.len()];
            from.write_all(&piece)?;
            to.read_exact(&mut arrived)?;
            ensure!(arrived == piece);
        }
    }
    Ok(())
}

/// Waits until most packets of both directions hit on every host, and are counted.
fn wait_for_hits(hosts: &[Host], client: &TcpStream, server: &TcpStream) -> Result<()> {
    for host in hosts {
        deadline::until_true(&format!("it hits on {}", host.name()), LIMIT, || {
            let before = Counters::of(host)?;
            chat(client, server)?;
            let after = Counters::of(host)?;
            let added = |name| after.sum(name) - before.sum(name);
            Ok(added(HITS) > 1.8 * f64::from(EXCHANGES)
                && added(BYTES) > f64::from(2 * EXCHANGES * PIECE)
                && after.sum("weft_flow_cache_entries") >= 2.0)
        })?;
    }
    Ok(())
}

/// Returns two containers and the ends of their connection, which a policy has stopped and resumed.
fn obeys_policies(fabric: &Fabric, hosts: &[Host]) -> Result<([Container; 2], [TcpStream; 2])> {
    let mut web = fabric.container("web")?;
    let mut front = fabric.container("front")?;
    hosts[0].attach_with(&mut web, &["--name", "web"])?;
    hosts[1].attach_with(&mut front, &["--name", "front"])?;
    wait_reaches(front.netns(), web.address(), LIMIT)?;
    apply(fabric, &hosts[0], WEB)?;
    let listener = web.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let connect = || Ok(TcpStream::connect((web.address(), 80))?);
    let mut client = front.netns().run(connect)?;
    let mut server = listener.accept()?.0;
    for end in [&client, &server] {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(LIMIT))?;
    }
    wait_for_hits(hosts, &client, &server)?;

    // The connection stays busy, so that its entries are there when the policy comes.
    let denied = WEB.replace("port: 80", "port: 81");
    std::thread::scope(|scope| {
        let applying = scope.spawn(|| apply(fabric, &hosts[0], &denied));
        while !applying.is_finished() {
            client.write_all(b".")?;
            deadline::pause(Duration::from_millis(2));
        }
        applying.join().expect("it does not panic").map(drop)
    })?;
    client.write_all(b"!")?;
    let mut arrived = Vec::new();
    server.set_read_timeout(Some(Duration::from_secs(1)))?;
    ensure!(server.read_to_end(&mut arrived).is_err());
    ensure!(!arrived.contains(&b'!'), "it has passed the policy");

    apply(fabric, &hosts[0], WEB)?;
    server.set_read_timeout(Some(LIMIT))?;
    let mut byte = [0];
    while byte != *b"!" {
        server.read_exact(&mut byte)?;
    }
    wait_for_hits(hosts, &client, &server)?;
    Ok(([front, web], [client, server]))
}

#[test]
fn a_cached_connection_obeys_policies_and_outlives_its_routers_on_fastpath() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, "fastpath")?;
        let (_containers, [client, server]) = obeys_policies(fabric, &hosts)?;
        // The second level, on the NIC that the router has found.
        deadline::until_true("frames skip the VXLAN device", LIMIT, || {
            chat(&client, &server)?;
            let sent = hosts[0].status()?["flow_cache"]["sent_frames"].as_u64();
            Ok(sent > Some(0) || !has_tcx()?)
        })?;
        Host::kill_all(&mut hosts)?;
        chat(&client, &server)
    })
}

fn has_tcx() -> Result<bool> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let numbers = release
        .split(['.', '-'])
        .map_while(|part| part.parse::<u32>().ok());
    Ok(Vec::from_iter(numbers) >= vec![6, 6])
}

/// Returns a container on each of two hosts, and the ends of a connection between them.
fn connected(fabric: &Fabric, hosts: [&Host; 2]) -> Result<([Container; 2], [TcpStream; 2])> {
    let mut near = fabric.container("near")?;
    let mut far = fabric.container("far")?;
    hosts[0].attach(&mut near)?;
    hosts[1].attach(&mut far)?;
    wait_reaches(near.netns(), far.address(), LIMIT)?;
    let listener = far.netns().run(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let client = near
        .netns()
        .run(|| Ok(TcpStream::connect((far.address(), 80))?))?;
    let ends = [client, listener.accept()?.0];
    for end in &ends {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(LIMIT))?;
    }
    Ok(([near, far], ends))
}

/// `make e2e-cache-kernels` runs this on the kernels that users have, as they boot them.
#[test]
fn packets_hit_with_the_capabilities_of_the_unit_and_no_thread_keeps_those_for_loading()
-> Result<()> {
    let unit = include_str!("../../../packages/weft.service");
    let granted = unit
        .lines()
        .find_map(|line| line.strip_prefix("CapabilityBoundingSet="));
    let granted = granted.context("no capabilities")?.to_lowercase();
    let bounds = format!(
        "--bounding-set=-all,{}",
        granted.replace("cap_", "+").replace(' ', ",")
    );
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        hosts[0].set_under(&["setpriv", &bounds, "--inh-caps=-all"]);
        mesh(&mut hosts, &[])?;
        let state = &hosts[0].status()?["flow_cache"];
        ensure!(state["enabled"] == true, "{state}");
        // `CAP_PERFMON` and `CAP_BPF`.
        let loading = 1 << 38 | 1 << 39;
        for task in std::fs::read_dir(format!("/proc/{}/task", hosts[0].running()?.pid()))? {
            let status = std::fs::read_to_string(task?.path().join("status")).unwrap_or_default();
            let held = status
                .lines()
                .find_map(|line| line.strip_prefix("CapPrm:\t"));
            ensure!(
                u64::from_str_radix(held.unwrap_or("0"), 16)? & loading == 0,
                "{status}"
            );
        }

        let (_containers, [client, server]) = connected(fabric, [&hosts[0]; 2])?;
        deadline::until_true("packets hit", LIMIT, || {
            chat(&client, &server)?;
            Ok(hosts[0].status()?["flow_cache"]["hits"].as_u64() > Some(EXCHANGES.into()))
        })?;
        Ok(())
    })
}

#[test]
fn every_port_has_the_filters_until_the_cache_is_turned_off() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(1)?;
        mesh(&mut hosts, &[])?;
        let mut containers = Vec::new();
        for number in 0..20 {
            containers.push(fabric.container(&format!("c{number}"))?);
            hosts[0].attach(&mut containers[number])?;
        }
        let on_all_ports = |command: &str| {
            format!(
                "for port in $(ip -br link show master weft | sed 's/[@ ].*//'); do
                 for hook in ingress egress; do {command}; done; done"
            )
        };
        let count =
            on_all_ports("tc filter show dev $port $hook pref 65535 | grep -c handle || true");
        let wait_for = |host: &Host, expected: &str| {
            deadline::until_true(&format!("each hook has {expected}"), LIMIT, || {
                let counts = shell(host, &count)?;
                Ok(counts.lines().count() > 40 && counts.lines().all(|found| found == expected))
            })
        };
        wait_for(&hosts[0], "1")?;
        shell(
            &hosts[0],
            &on_all_ports("tc filter del dev $port $hook pref 65535"),
        )?;
        wait_for(&hosts[0], "1")?;

        Host::kill_all(&mut hosts)?;
        wait_for(&hosts[0], "1")?;
        hosts[0].set_environment("WEFT_FLOW_CACHE", "false");
        hosts[0].launch(&[])?;
        wait_for(&hosts[0], "0").map(drop)
    })
}

/// The commands that add a rule, and what the status must then say that its verdict depends on.
const RULES: &[(&str, Option<&str>)] = &[
    (
        "nft add rule inet own forward udp dport 27015 limit rate over 9/second drop",
        LIMITED,
    ),
    (
        "nft add rule inet own forward limit rate 3/minute log",
        None,
    ),
    (
        "nft add rule inet own forward tcp dport 80 quota over 9 mbytes drop",
        Some("a quota"),
    ),
    (
        "nft add rule inet own forward limit rate 3/minute jump logs",
        None,
    ),
    (
        "nft add rule inet own forward udp dport 53 @th,96,32 7 drop",
        Some("the payload"),
    ),
    (
        "nft add rule inet own forward iifname eth9 limit rate 9/second accept",
        None,
    ),
    (
        "nft 'add rule inet own forward tcp dport vmap { 80 : jump limits }'",
        LIMITED,
    ),
    (
        "nft add rule inet own forward ct state new jump limits",
        None,
    ),
    (
        "nft 'add rule inet own forward update @rates { ip saddr limit rate over 9/second } drop'",
        LIMITED,
    ),
    (
        "nft add rule inet own forward tcp flags syn jump limits",
        None,
    ),
    (
        "nft add rule inet own forward limit name slow drop",
        LIMITED,
    ),
    (
        "nft 'table inet own { chain forward { ct state established accept; jump limits; }; }'",
        None,
    ),
    (
        "nft add rule inet own input udp dport 6784 limit rate over 9999/second drop",
        LIMITED,
    ),
    ("nft add rule inet own input tcp dport 22 jump limits", None),
    (
        "nft add rule bridge own forward limit rate over 99 mbytes/second drop",
        LIMITED,
    ),
    (
        "nft add rule bridge own forward iifname vnet0 limit rate over 9/second drop",
        None,
    ),
    (
        "nft add rule netdev own ingress ip protocol udp limit rate over 9999/second drop",
        LIMITED,
    ),
    (
        "iptables-nft -t mangle -A FORWARD -m limit --limit 3/min -j LOG",
        None,
    ),
    (
        "iptables-nft -t mangle -A FORWARD -m string --algo bm --string evil -j DROP",
        Some("the payload"),
    ),
    (
        "iptables-legacy -t mangle -A FORWARD -p tcp --syn -m limit --limit 9/s -j ACCEPT",
        None,
    ),
    (
        "iptables-legacy -t mangle -A FORWARD -m hashlimit --hashlimit-above 9999/s \
           --hashlimit-name a -j DROP",
        LIMITED,
    ),
];
const LIMITED: Option<&str> = Some("a rate limit");

/// Writes the tables for [`RULES`], without any of them.
const OWN_TABLES: &str = "
    echo 1 >/proc/sys/net/bridge/bridge-nf-call-iptables
    iptables-nft -t mangle -F; iptables-legacy -t mangle -F
    for family in inet bridge netdev
    do nft \"add table $family own; delete table $family own\"; done
    nft 'table inet own {
           limit slow { rate over 9/second; }
           set rates { type ipv4_addr; flags dynamic; }
           chain logs { counter log; }
           chain limits { limit rate over 9999/second drop; }
           chain forward { type filter hook forward priority 0; }
           chain input { type filter hook input priority 0; }; }
         table bridge own { chain forward { type filter hook forward priority 0; }; }
         table netdev own { chain ingress { type filter hook ingress device eth0 priority 0; }; }'";

#[test]
fn the_cache_is_off_while_another_firewall_must_see_every_packet() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        mesh(&mut hosts, &[])?;
        wait_all_on(&hosts, "fastpath")?;
        let (_containers, [client, server]) = connected(fabric, [&hosts[0], &hosts[1]])?;
        wait_for_hits(&hosts, &client, &server)?;
        let state = || Ok::<_, anyhow::Error>(hosts[0].status()?["flow_cache"].clone());

        // The two kinds of rules alternate, so each must change the status.
        for (command, cause) in RULES {
            shell(&hosts[0], &format!("{OWN_TABLES}\n{command}"))?;
            let has_the_status = || {
                let state = state()?;
                let reason = state["reason"].as_str().unwrap_or_default();
                Ok(cause.map_or(state["enabled"] == true, |cause| {
                    reason.starts_with("rule 1 of chain ") && reason.ends_with(cause)
                }))
            };
            deadline::until_true(command, LIMIT, has_the_status)?;
            deadline::throughout(command, Duration::from_millis(500), has_the_status)?;
        }
        let before = state()?;
        chat(&client, &server)?;
        let after = state()?;
        for counter in ["hits", "sent_frames", "received_frames"] {
            ensure!(
                before[counter] == after[counter],
                "{before} and then {after}"
            );
        }
        shell(&hosts[0], OWN_TABLES)?;
        wait_for_hits(&hosts, &client, &server)
    })
}

#[test]
fn a_cached_connection_obeys_policies_on_sleeve() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(2)?;
        cluster(&mut hosts, &[])?;
        wait_all_on(&hosts, "sleeve")?;
        obeys_policies(fabric, &hosts).map(drop)
    })
}

#[test]
fn the_status_says_why_there_is_no_cache_which_is_no_problem() -> Result<()> {
    scenario(|fabric| {
        let mut hosts = fabric.hosts(3)?;
        hosts[1].set_environment("WEFT_FLOW_CACHE", "false");
        hosts[2].set_under(&["setpriv", "--bounding-set=-bpf", "--inh-caps=-bpf"]);
        mesh(&mut hosts, &[])?;
        let expected = ["on", "off: the setting flow-cache", "off: it needs CAP_BPF"];
        for (host, expected) in hosts.iter().zip(expected) {
            let status = host.status()?;
            ensure!(!status["problems"].to_string().contains("cache"));
            ensure!(status["flow_cache"]["enabled"] == (expected == "on"));
            let text = host.weft(&["status"])?.stdout;
            let row = text
                .lines()
                .find_map(|line| line.trim().strip_prefix("Cache"));
            ensure!(
                row.is_some_and(|row| row.trim().starts_with(expected)),
                "{text}"
            );
        }
        Ok(())
    })
}
